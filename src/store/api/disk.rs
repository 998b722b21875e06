//! Reports the health of the disk, and checks it regularly.

use std::pin::pin;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::{Maintenance, Store};
use crate::engine::{Family, StorageError};
use crate::format::meta;
use crate::state::disk::{CHECK_EVERY, MIB, whole_mib};
use crate::types::{NotReady, StorageFault, WriteError};
use kvs_core::model::status::StorageRoom;
use kvs_runtime::blocking;
use kvs_runtime::telemetry::EngineStats;

/// The pause after a probe read that has succeeded. One that hangs counts as failed this often.
const PROBE_EVERY: Duration = Duration::from_secs(3);

impl Store {
    /// The handle for the disk.
    pub fn disk(&self) -> Disk<'_> {
        Disk { store: self }
    }
}

/// The health and size of storage, and backups of it.
#[derive(Clone, Copy, Debug)]
pub struct Disk<'a> {
    pub(super) store: &'a Store,
}

impl Disk<'_> {
    /// Returns the reason if storage is not accepting writes.
    pub fn fault(self) -> Option<StorageFault> {
        self.store.shared.disk().fault()
    }

    /// Tells the store whether this member would soon serve again after a repair that loses records.
    pub fn allow_lossy_repair(self, is_allowed: bool) {
        self.store.shared.disk().may_lose_records = is_allowed;
    }

    /// Whether this member has damage that it will repair once it reaches a peer.
    pub fn postpones_repair(self) -> bool {
        self.store.shared.disk().postpones_repair
    }

    /// How long the writer has been working on its current batch.
    pub fn busy_for(self) -> Duration {
        let since = self.store.shared.disk().busy_since;
        since.map_or(Duration::ZERO, |since| self.store.shared.clock.instant() - since)
    }

    /// Estimates how long a commit takes at present.
    pub fn commit_time(self) -> Duration {
        let last = self.store.shared.disk().commit_time;
        last.max(self.busy_for())
    }

    /// Returns the reason if merges are paused for lack of space. A later session catches up on the
    /// missed records.
    pub fn merge_pause_reason(self) -> Option<StorageFault> {
        self.fault().filter(|why| matches!(why, StorageFault::Low { .. } | StorageFault::Full))
    }

    /// Measures disk usage by listing the data directory.
    pub fn space(self) -> StorageRoom {
        let engine = self.store.shared.engine.as_ref();
        let free_bytes = engine.free_bytes();
        let used_bytes = engine.used_bytes();
        StorageRoom {
            writable: self.fault().is_none(),
            free_bytes: free_bytes.unwrap_or_default().map(whole_mib),
            used_bytes: used_bytes.unwrap_or_default().map(|used| used.next_multiple_of(MIB)),
        }
    }

    /// Checks that storage is readable.
    ///
    /// # Errors
    /// Fails on a storage error or while storage is being reopened.
    pub fn check_readable(self) -> Result<(), StorageError> {
        if self.store.shared.disk().fails_reads() {
            return Err(StorageError::Engine(NotReady::Unreadable.to_string()));
        }
        // This only finds out whether the engine is open. The probes judge the disk.
        let read = || self.store.shared.engine.get(Family::Meta, meta::IDENTITY.as_bytes());
        blocking::attempt(read).transpose().map(drop)
    }

    /// Statistics from the storage engine.
    pub fn engine_stats(self) -> Option<EngineStats> {
        self.store.shared.engine.stats()
    }
}

impl Maintenance {
    /// Checks the disk periodically until `stop` is cancelled.
    pub async fn watch_disk(self, stop: CancellationToken) {
        // A commit that hangs holds up the checks, and must not hold up the probes too.
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.run_checks() => {}
            never = self.run_probes() => never,
        }
    }

    async fn run_checks(&self) {
        loop {
            self.store.shared.clock.tick(CHECK_EVERY).await;
            let checked = self.store.blocking(|store| {
                store.shared.engine.fit_to_disk();
                store.shared.check_disk()
            });
            let has_problem = checked.await.is_err() || self.store.shared.engine.damage().is_some();
            if has_problem && self.store.shared.disk().recovering.is_none() {
                // Any job makes the writer notice the problem and start recovery.
                if let Err(WriteError::ShuttingDown) = self.sweep().await {
                    return;
                }
            }
        }
    }

    async fn run_probes(&self) -> ! {
        let shared = &self.store.shared;
        loop {
            let has_failed = shared.disk().failed_probes > 0;
            shared.clock.tick(if has_failed { CHECK_EVERY } else { PROBE_EVERY }).await;
            let mut probe = pin!(self.store.blocking(|store| store.shared.engine.probe_reads()));
            let result = loop {
                let Ok(result) = tokio::time::timeout(PROBE_EVERY, &mut probe).await else {
                    shared.disk().note_probe(Err(StorageError::Engine("a read hangs".to_owned())));
                    continue;
                };
                break result;
            };
            shared.disk().note_probe(result);
        }
    }
}
