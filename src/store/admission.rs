//! Decides whether this node currently accepts writes from clients, regardless of their content.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::time::Instant;

use super::families::meta::MODE;
use super::write::shedding::Cooldown;
use super::{Change, NodeMode, Shared, Store, WriteError};

/// What [`WriteAdmission`] keeps in memory. The mode is not here, because it changes with a commit.
pub(super) struct AdmissionState {
    is_leaving: AtomicBool,
    pub cooldown: Cooldown,
}

impl AdmissionState {
    pub(crate) fn new(now: Instant) -> Self {
        Self { is_leaving: false.into(), cooldown: Cooldown::new(now) }
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }
}

/// The switches that stop clients' writes: overload, leaving the cluster and the node's mode.
#[derive(Clone, Copy, Debug)]
pub struct WriteAdmission<'a> {
    pub(super) store: &'a Store,
}

impl WriteAdmission<'_> {
    /// Whether the store is shedding load ([`WriteError::Overloaded`]). Check this before reading a
    /// request body to avoid wasted work.
    #[must_use]
    pub fn is_shedding(self) -> bool {
        self.store.shared.admission.cooldown.is_active(self.store.shared.clock.instant())
    }

    /// Rejects further client writes, and returns `false` if they were already stopped. A write
    /// that is being decided may still succeed, but it commits no later than any job submitted
    /// after this call.
    #[must_use]
    pub fn stop_writes(self) -> bool {
        !self.store.shared.admission.is_leaving.swap(true, Ordering::Relaxed)
    }

    /// Undoes [`Self::stop_writes`].
    pub fn resume_writes(self) {
        self.store.shared.admission.is_leaving.store(false, Ordering::Relaxed);
    }

    /// The mode as of the last commit.
    #[must_use]
    pub fn mode(self) -> NodeMode {
        self.store.shared.cached_meta().mode
    }

    /// Changes the mode durably. It applies to all later writes.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn set_mode(self, mode: NodeMode) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            batch.pending.cached_meta.mode = mode;
            batch.overlay.put_meta(MODE, &mode);
            Ok(())
        });
        job.await
    }
}

impl Shared {
    /// Rejects changes while the node is leaving or read-only. When disk space is low, only deletes
    /// are allowed.
    pub(super) fn admit<'c>(
        &self,
        mode: NodeMode,
        changes: impl IntoIterator<Item = &'c Change>,
    ) -> Result<(), WriteError> {
        for change in changes {
            if self.admission.is_leaving() {
                return Err(WriteError::ShuttingDown);
            }
            if mode == NodeMode::ReadOnly {
                return Err(WriteError::ReadOnly);
            }
            if !matches!(change, Change::Delete) {
                return self.require_space();
            }
        }
        Ok(())
    }
}
