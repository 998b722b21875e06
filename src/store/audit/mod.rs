//! The audit log: who wrote which key, and who was denied access.
//!
//! Each line contains the hash of the previous one ([`chain`]). Lines for accepted writes are
//! queued in the database together with the write (`families::audit`), and `copy` appends them to
//! `files` about once a second. Denied requests (`refusals`) have their own chain and go straight
//! to files, since losing the last second of them in a power cut is acceptable.

pub mod chain;
mod copy;
mod files;
mod refusals;
pub mod verify;

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use serde::Serialize;

use super::Store;
use chain::AuditHead;
pub use refusals::RejectedAccess;
use refusals::RejectionWindow;

/// The client behind a request. All fields are `null` for the node's own writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Author {
    /// The token's subject.
    pub sub: Option<String>,
    /// The token's id.
    pub jti: Option<String>,
    /// The client's address.
    pub address: Option<IpAddr>,
    /// The HTTP method.
    pub method: Option<&'static str>,
    /// The route template.
    pub route: Option<&'static str>,
    /// The site that the write came from, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
}

/// Audit state shared by all handles of a store.
pub(in crate::store) struct AuditLog {
    /// The size limit, which applies separately to the files and to the queue.
    pub bytes_max: u64,
    /// The last line that is known to be in the files.
    copied: AtomicU64,
    refusals: Mutex<RejectionWindow>,
}

impl AuditLog {
    pub fn new(bytes_max: u64, copied: u64) -> Self {
        Self { bytes_max, copied: copied.into(), refusals: Mutex::default() }
    }

    pub fn copied(&self) -> u64 {
        self.copied.load(Ordering::Relaxed)
    }
}

impl Store {
    /// Returns a handle whose writes are attributed to `author` in the audit log.
    #[must_use]
    pub fn by(&self, author: Arc<Author>) -> Self {
        Self { author: Some(author), ..self.clone() }
    }

    /// Whether this node keeps an audit log.
    #[must_use]
    pub fn is_audited(&self) -> bool {
        self.shared.audit.is_some()
    }

    /// The number and hash of the last line, if auditing is enabled.
    #[must_use]
    pub fn audit_head(&self) -> Option<AuditHead> {
        self.is_audited().then(|| self.shared.bookkeeping().audit_head)
    }

    /// The number of lines that have not been copied to the files yet.
    #[must_use]
    pub fn uncopied_lines(&self) -> Option<u64> {
        let log = self.shared.audit.as_ref()?;
        Some(self.shared.bookkeeping().audit_head.n.saturating_sub(log.copied()))
    }

    /// Records a denied request from `address`. `rejection` is only called if it gets its own line.
    pub fn note_rejection(
        &self,
        address: Option<IpAddr>,
        rejection: impl FnOnce() -> RejectedAccess,
    ) {
        if let Some(log) = &self.shared.audit {
            let mut window = log.refusals.lock().unwrap_or_else(PoisonError::into_inner);
            window.note(self.shared.clock.now(), address, rejection);
        }
    }
}
