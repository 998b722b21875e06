//! Decides whether this node currently accepts writes from clients, regardless of their content.

use std::sync::atomic::Ordering;

use super::Store;
use crate::format::meta::MODE;
use crate::types::WriteError;
use kvs_core::model::status::NodeMode;

impl Store {
    /// The handle for stopping clients' writes.
    pub fn admission(&self) -> WriteAdmission<'_> {
        WriteAdmission { store: self }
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
