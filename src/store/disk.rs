//! Tracks whether storage can accept writes.
//!
//! The disk can fill up or disappear while the node is idle, so it is checked on a timer as well as
//! after heavy writing. Writes stop before the disk is completely full, which leaves space for
//! deletes and for the engine itself.

use std::convert::Infallible;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::MutexGuard;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::engine::Family;
use super::families::meta;
use super::{Maintenance, Shared, StorageError, Store, Unfit, WriteError};
use kvs_core::model::status::StorageRoom;
use kvs_runtime::blocking;
use kvs_runtime::telemetry::{EngineStats, Metrics};

pub(super) const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The pause after a probe read that has succeeded. One that hangs counts as failed this often.
const PROBE_EVERY: Duration = Duration::from_secs(3);
/// A node is unready once this many probe reads in a row have failed.
const FAILED_PROBES_MAX: u32 = 3;
/// The writer also checks the disk after writing this much.
pub(super) const CHECK_AFTER_BYTES: usize = 4 << 20;

/// Disk sizes are reported in this unit. Exact ones would show how well a write compressed, and so
/// reveal the values next to it.
const MIB: u64 = 1 << 20;

fn whole_mib(bytes: u64) -> u64 {
    bytes / MIB * MIB
}

/// Why storage is not accepting writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The data directory is missing or has been replaced. Reads may fail too.
    Gone,
    /// The disk is full.
    Full,
    /// Free space is below the configured reserve. Deletes are still accepted.
    Low {
        /// The configured reserve, in bytes.
        free_bytes_min: u64,
    },
    /// Storage failed and is being reopened.
    Failed,
    /// Storage is damaged. It is being repaired, or cannot be.
    Damaged,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gone => f.write_str(
                "the data directory is gone or has been replaced; put it back or restart the node",
            ),
            Self::Full => {
                f.write_str("the disk is full; this node only serves reads until space is freed")
            }
            // Anybody can read this text, and the free space would reveal the size of each write.
            Self::Low { free_bytes_min } => write!(
                f,
                "the free disk space is less than storage.free_bytes_min ({free_bytes_min}); until \
                 space is freed, this node only serves reads and deletes, and other merges are \
                 paused"
            ),
            Self::Failed => {
                f.write_str("storage failed; writes are rejected until it has been reopened")
            }
            Self::Damaged => f.write_str(
                "the data files are damaged; if this node does not repair itself, its log says why \
                 and how to run `kvs repair`",
            ),
        }
    }
}

pub(super) struct DiskState {
    free_bytes_min: u64,
    /// The result of the latest disk check: `Gone` or `Low`.
    checked: Option<Obstacle>,
    /// Set while the writer is reopening storage: `Full`, `Failed` or `Damaged`.
    recovering: Option<Obstacle>,
    /// How much more can be stored before the disk counts as low.
    pub headroom: u64,
    /// Set when dead records were dropped to make room, which takes a compaction too.
    pub has_garbage: bool,
    /// How many bytes of large values were dropped, and not made up for by new ones.
    pub shrunk_by: u64,
    /// See [`Disk::allow_lossy_repair`].
    pub may_lose_records: bool,
    /// Whether it has damage that only a peer can make up for.
    pub postpones_repair: bool,
    /// When the writer began the batch that it is working on.
    pub busy_since: Option<Instant>,
    /// How long the last batch took that had something to commit.
    commit_time: Duration,
    /// How many probe reads in a row have failed.
    failed_probes: u32,
    metrics: Arc<Metrics>,
}

impl DiskState {
    pub(crate) fn new(free_bytes_min: u64, metrics: Arc<Metrics>) -> Self {
        Self {
            free_bytes_min,
            checked: None,
            recovering: None,
            headroom: u64::MAX,
            has_garbage: false,
            shrunk_by: 0,
            may_lose_records: false,
            postpones_repair: false,
            busy_since: None,
            commit_time: Duration::ZERO,
            failed_probes: 0,
            metrics,
        }
    }

    pub(crate) fn obstacle(&self) -> Option<Obstacle> {
        if self.checked == Some(Obstacle::Gone) {
            self.checked
        } else {
            self.recovering.or(self.checked)
        }
    }

    fn low(&self) -> Option<Obstacle> {
        self.checked.filter(|checked| matches!(checked, Obstacle::Low { .. }))
    }

    /// Whether optional work may use a third of the free space, and leave the reserve alone.
    pub(crate) fn has_room_to_spare(&self) -> bool {
        self.obstacle().is_none() && self.headroom >= self.free_bytes_min
    }

    pub(crate) fn note_values(&mut self, (added, dropped): (u64, u64)) {
        self.shrunk_by = (self.shrunk_by + dropped).saturating_sub(added);
    }

    pub(crate) fn awaits_peer(&self) -> bool {
        self.postpones_repair && !self.may_lose_records
    }

    pub(crate) fn set_recovering(&mut self, why: Option<&StorageError>) {
        self.recovering = why.map(|why| match why {
            StorageError::Full(_) => Obstacle::Full,
            why if why.is_damage() => Obstacle::Damaged,
            _ => Obstacle::Failed,
        });
        let is_damaged = self.postpones_repair || self.recovering == Some(Obstacle::Damaged);
        self.metrics.storage_damaged.set(is_damaged.into());
        self.metrics.storage_writable.set(self.obstacle().is_none().into());
    }

    pub(crate) fn end_batch(&mut self, has_written: bool, now: Instant) {
        if let Some(since) = self.busy_since.take().filter(|_| has_written) {
            self.commit_time = now - since;
        }
    }

    pub(crate) fn fails_reads(&self) -> bool {
        self.failed_probes >= FAILED_PROBES_MAX
    }

    fn note_probe(&mut self, probe: Result<(), StorageError>) {
        let was_failing = self.fails_reads();
        self.failed_probes = if probe.is_ok() { 0 } else { self.failed_probes.saturating_add(1) };
        match probe {
            Err(error) if self.failed_probes == FAILED_PROBES_MAX => {
                tracing::error!(%error, "the disk fails its reads; this node is unready until it recovers");
            }
            Ok(()) if was_failing => tracing::info!("the disk answers reads again"),
            _ => {}
        }
    }

    /// Records the result of a disk check.
    fn update(&mut self, free_bytes: Result<Option<u64>, &StorageError>) {
        let was_low = self.low().is_some();
        let free_bytes_min = self.free_bytes_min;
        self.checked = match free_bytes {
            Err(_) => Some(Obstacle::Gone),
            Ok(None) => None,
            Ok(Some(free_bytes)) => {
                let shown = i64::try_from(whole_mib(free_bytes)).unwrap_or(i64::MAX);
                self.metrics.storage_free_bytes.set(shown);
                // The margin keeps the state from flapping around the limit.
                let margin = if was_low { free_bytes_min / 8 } else { 0 };
                let needed = free_bytes_min.saturating_add(margin);
                self.headroom = free_bytes.saturating_sub(needed);
                if free_bytes < needed { Some(Obstacle::Low { free_bytes_min }) } else { None }
            }
        };
        self.metrics.storage_writable.set(self.obstacle().is_none().into());
        if !was_low && let Some(low) = self.low() {
            tracing::error!("the disk is almost full: {low}");
        } else if was_low && self.checked.is_none() {
            tracing::info!("the disk has room again; accepting writes and merges");
        }
    }
}

impl Shared {
    pub(super) fn disk(&self) -> MutexGuard<'_, DiskState> {
        self.disk.lock()
    }

    /// Fails if free space is below the configured reserve.
    pub(super) fn require_space(&self) -> Result<(), WriteError> {
        self.disk().low().map_or(Ok(()), |low| Err(WriteError::StorageFull(low.to_string())))
    }

    pub(super) fn init_disk_state(&self) {
        // Any error will surface again on the first write.
        let _ = self.check_disk();
        if let Some(full @ StorageError::Full(_)) = self.engine.check_writable().err() {
            self.disk().set_recovering(Some(&full));
        }
    }

    /// Checks free space. Fails if the data directory is missing or inaccessible.
    pub(super) fn check_disk(&self) -> Result<(), StorageError> {
        let free_bytes = self.engine.free_bytes();
        self.disk().update(free_bytes.as_ref().copied());
        free_bytes.map(drop)
    }
}

/// The health and size of storage, and backups of it.
#[derive(Clone, Copy, Debug)]
pub struct Disk<'a> {
    pub(super) store: &'a Store,
}

impl Disk<'_> {
    /// Returns the reason if storage is not accepting writes.
    #[must_use]
    pub fn obstacle(self) -> Option<Obstacle> {
        self.store.shared.disk().obstacle()
    }

    /// Tells the store whether this member would soon serve again after a repair that loses records.
    pub fn allow_lossy_repair(self, is_allowed: bool) {
        self.store.shared.disk().may_lose_records = is_allowed;
    }

    /// Whether this member has damage that it will repair once it reaches a peer.
    #[must_use]
    pub fn postpones_repair(self) -> bool {
        self.store.shared.disk().postpones_repair
    }

    /// How long the writer has been working on its current batch.
    #[must_use]
    pub fn busy_for(self) -> Duration {
        let since = self.store.shared.disk().busy_since;
        since.map_or(Duration::ZERO, |since| self.store.shared.clock.instant() - since)
    }

    /// Estimates how long a commit takes at present.
    #[must_use]
    pub fn commit_time(self) -> Duration {
        let last = self.store.shared.disk().commit_time;
        last.max(self.busy_for())
    }

    /// Returns the reason if merges are paused for lack of space. A later session catches up on the
    /// missed records.
    #[must_use]
    pub fn merge_pause(self) -> Option<Obstacle> {
        self.store
            .shared
            .disk()
            .obstacle()
            .filter(|why| matches!(why, Obstacle::Low { .. } | Obstacle::Full))
    }

    /// Measures disk usage by listing the data directory.
    #[must_use]
    pub fn room(self) -> StorageRoom {
        let engine = self.store.shared.engine.as_ref();
        let free_bytes = engine.free_bytes();
        let used_bytes = engine.used_bytes();
        StorageRoom {
            writable: self.obstacle().is_none(),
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
            return Err(StorageError::Engine(Unfit::Unreadable.to_string()));
        }
        // This only finds out whether the engine is open. The probes judge the disk.
        let read = || self.store.shared.engine.get(Family::Meta, meta::IDENTITY.as_bytes());
        blocking::attempt(read).transpose().map(drop)
    }

    /// Statistics from the storage engine.
    #[must_use]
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
            never = self.run_probes() => match never {},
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

    async fn run_probes(&self) -> Infallible {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_space_has_a_margin_and_a_missing_directory_takes_priority() {
        let metrics = Metrics::new();
        let mut disk = DiskState::new(800, metrics.clone());
        let low = Some(Obstacle::Low { free_bytes_min: 800 });
        for (free, expected) in [(800, None), (799, low), (899, low), (900, None), (800, None)] {
            disk.update(Ok(Some(free)));
            assert_eq!((disk.obstacle(), disk.low()), (expected, expected), "{free}");
            assert_eq!(metrics.storage_writable.get(), i64::from(expected.is_none()));
        }
        let failed = StorageError::Engine("a test".to_owned());
        disk.set_recovering(Some(&failed));
        assert_eq!(disk.obstacle(), Some(Obstacle::Failed));
        disk.update(Ok(Some(1)));
        disk.set_recovering(Some(&StorageError::Full("a test".to_owned())));
        assert_eq!(disk.obstacle(), Some(Obstacle::Full));
        disk.update(Err(&failed));
        assert_eq!((disk.obstacle(), disk.low()), (Some(Obstacle::Gone), None));
        disk.update(Ok(None));
        disk.set_recovering(None);
        assert_eq!(disk.obstacle(), None, "an engine without a disk");
    }
}
