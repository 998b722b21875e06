//! The audit log: who wrote which key, and who was denied access.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::{Maintenance, Store};
pub use crate::state::{Author, RejectedAccess};
pub use crate::types::AuditSettings;

const FLUSH_EVERY: Duration = Duration::from_secs(1);

impl Store {
    /// Returns a handle whose writes are attributed to `author` in the audit log.
    #[must_use]
    pub fn with_author(&self, author: Arc<Author>) -> Self {
        Self { author: Some(author), ..self.clone() }
    }

    /// Whether this node keeps an audit log.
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
