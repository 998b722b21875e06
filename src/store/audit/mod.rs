//! The audit log: who wrote which key, and who was denied access.
//!
//! The writer appends a line for each write just before it commits. Denied requests (`refusals`)
//! have `files` of their own, so that a flood of them cannot push out the writes. Both are synced
//! about once a second.

mod files;
mod refusals;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::pinned::Pinned;
use super::{Maintenance, Store};
use files::AuditFiles;
use kvs_core::model::{Key, NodeId, Timestamp};
pub use refusals::RejectedAccess;
use refusals::RejectionWindow;

const FLUSH_EVERY: Duration = Duration::from_secs(1);
/// The size limit for denied requests is that for writes divided by this.
const REFUSALS_PART: u64 = 8;

/// Where the audit log is kept, and how large it may grow.
#[derive(Clone, Debug)]
pub struct AuditSettings {
    /// The log is in `audit` under this directory.
    pub data_dir: Pinned,
    /// The disk limit for the lines of writes.
    pub bytes_max: u64,
}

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
    /// That site's id. It is the origin of the strong writes that the site asks for.
    #[serde(skip)]
    pub site_id: Option<NodeId>,
}

/// The line for one write.
#[derive(Serialize)]
pub(crate) struct AuditedWrite {
    pub at: String,
    pub kind: &'static str,
    #[serde(flatten)]
    pub author: Arc<Author>,
    pub key: Key,
    pub uuid: Uuid,
    /// Unknown if the replayed answer is that of a transaction which has only deleted keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<Timestamp>,
    /// Whether the request was a retry that got the answer of an earlier attempt.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replayed: bool,
}

/// Audit state shared by all handles of a store.
pub(crate) struct AuditLog {
    writes: Mutex<AuditFiles>,
    refusals: Mutex<AuditFiles>,
    window: Mutex<RejectionWindow>,
}

impl AuditLog {
    pub(crate) fn open(settings: &AuditSettings) -> Self {
        let AuditSettings { data_dir, bytes_max } = settings;
        let writes = AuditFiles::open(data_dir.clone(), "writes", *bytes_max);
        let refusals = AuditFiles::open(data_dir.clone(), "refusals", bytes_max / REFUSALS_PART);
        Self { writes: writes.into(), refusals: refusals.into(), window: Mutex::default() }
    }

    pub(crate) fn append(&self, writes: &[AuditedWrite]) {
        self.writes.lock().append(writes);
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

    /// Records a denied request from `address`. `rejection` is only called if it gets its own line.
    pub fn note_rejection(
        &self,
        address: Option<IpAddr>,
        rejection: impl FnOnce() -> RejectedAccess,
    ) {
        if let Some(log) = &self.shared.audit {
            log.window.lock().note(self.shared.clock.now(), address, rejection);
        }
    }
}

impl Maintenance {
    /// Flushes the audit log regularly, and once more when `stop` is cancelled.
    pub async fn run_audit_log(self, stop: CancellationToken) {
        if !self.store.is_audited() {
            return stop.cancelled().await;
        }
        while stop.run_until_cancelled(self.store.shared.clock.tick(FLUSH_EVERY)).await.is_some() {
            self.store.blocking(flush).await;
        }
        self.store.blocking(flush).await;
    }
}

/// Writes the requests that were denied since the last call, and syncs the files.
fn flush(store: &Store) {
    let Some(log) = &store.shared.audit else { return };
    let window = std::mem::take(&mut *log.window.lock());
    log.refusals.lock().append(&window.into_lines(store.shared.clock.now()));
    for files in [&log.writes, &log.refusals] {
        // The lock is released first, so that the writer does not wait for the sync.
        let Some(file) = files.lock().take_unsynced() else { continue };
        if let Err(error) = file.sync_data() {
            tracing::error!(%error, "cannot sync the audit log; its latest lines may be lost");
        }
    }
}
