//! Tracks whether storage can accept writes.
//!
//! The disk can fill up or disappear while the node is idle, so it is checked on a timer as well as
//! after heavy writing. Writes stop before the disk is completely full, which leaves space for
//! deletes and for the engine itself.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::engine::StorageError;
use crate::types::StorageFault;
use kvs_runtime::telemetry::Metrics;

pub(crate) const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A node is unready once this many probe reads in a row have failed.
const FAILED_PROBES_MAX: u32 = 3;
/// The writer also checks the disk after writing this much.
pub(crate) const CHECK_AFTER_BYTES: usize = 4 << 20;

/// Disk sizes are reported in this unit. Exact ones would show how well a write compressed, and so
/// reveal the values next to it.
pub(crate) const MIB: u64 = 1 << 20;

pub(crate) fn whole_mib(bytes: u64) -> u64 {
    bytes / MIB * MIB
}

pub(crate) struct DiskState {
    free_bytes_min: u64,
    /// The result of the latest disk check: `Gone` or `Low`.
    checked: Option<StorageFault>,
    /// Set while the writer is reopening storage: `Full`, `Failed` or `Damaged`.
    pub recovering: Option<StorageFault>,
    /// How much more can be stored before the disk counts as low.
    pub headroom: u64,
    /// Set when dead records were dropped to make room, which takes a compaction too.
    pub has_garbage: bool,
    /// How many bytes of large values were dropped, and not made up for by new ones.
    pub shrunk_by: u64,
    /// See `Disk::allow_lossy_repair`.
    pub may_lose_records: bool,
    /// Whether it has damage that only a peer can make up for.
    pub postpones_repair: bool,
    /// When the writer began the batch that it is working on.
    pub busy_since: Option<Instant>,
    /// How long the last batch took that had something to commit.
    pub commit_time: Duration,
    /// How many probe reads in a row have failed.
    pub failed_probes: u32,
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

    pub(crate) fn fault(&self) -> Option<StorageFault> {
        if self.checked == Some(StorageFault::Gone) {
            self.checked
        } else {
            self.recovering.or(self.checked)
        }
    }

    pub(crate) fn low(&self) -> Option<StorageFault> {
        self.checked.filter(|checked| matches!(checked, StorageFault::Low { .. }))
    }

    /// Whether optional work may use a third of the free space, and leave the reserve alone.
    pub(crate) fn has_room_to_spare(&self) -> bool {
        self.fault().is_none() && self.headroom >= self.free_bytes_min
    }

    pub(crate) fn note_values(&mut self, (added, dropped): (u64, u64)) {
        self.shrunk_by = (self.shrunk_by + dropped).saturating_sub(added);
    }

    pub(crate) fn awaits_peer(&self) -> bool {
        self.postpones_repair && !self.may_lose_records
    }

    pub(crate) fn set_recovering(&mut self, why: Option<&StorageError>) {
        self.recovering = why.map(|why| match why {
            StorageError::Full(_) => StorageFault::Full,
            why if why.is_damage() => StorageFault::Damaged,
            _ => StorageFault::Failed,
        });
        let is_damaged = self.postpones_repair || self.recovering == Some(StorageFault::Damaged);
        self.metrics.storage_damaged.set(is_damaged.into());
        self.metrics.storage_writable.set(self.fault().is_none().into());
    }

    pub(crate) fn end_batch(&mut self, has_written: bool, now: Instant) {
        if let Some(since) = self.busy_since.take().filter(|_| has_written) {
            self.commit_time = now - since;
        }
    }

    pub(crate) fn fails_reads(&self) -> bool {
        self.failed_probes >= FAILED_PROBES_MAX
    }

    pub(crate) fn note_probe(&mut self, probe: Result<(), StorageError>) {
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
    pub(crate) fn update(&mut self, free_bytes: Result<Option<u64>, &StorageError>) {
        let was_low = self.low().is_some();
        let free_bytes_min = self.free_bytes_min;
        self.checked = match free_bytes {
            Err(_) => Some(StorageFault::Gone),
            Ok(None) => None,
            Ok(Some(free_bytes)) => {
                let shown = i64::try_from(whole_mib(free_bytes)).unwrap_or(i64::MAX);
                self.metrics.storage_free_bytes.set(shown);
                // The margin keeps the state from flapping around the limit.
                let margin = if was_low { free_bytes_min / 8 } else { 0 };
                let needed = free_bytes_min.saturating_add(margin);
                self.headroom = free_bytes.saturating_sub(needed);
                if free_bytes < needed { Some(StorageFault::Low { free_bytes_min }) } else { None }
            }
        };
        self.metrics.storage_writable.set(self.fault().is_none().into());
        if !was_low && let Some(low) = self.low() {
            tracing::error!("the disk is almost full: {low}");
        } else if was_low && self.checked.is_none() {
            tracing::info!("the disk has room again; accepting writes and merges");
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
        let low = Some(StorageFault::Low { free_bytes_min: 800 });
        for (free, expected) in [(800, None), (799, low), (899, low), (900, None), (800, None)] {
            disk.update(Ok(Some(free)));
            assert_eq!((disk.fault(), disk.low()), (expected, expected), "{free}");
            assert_eq!(metrics.storage_writable.get(), i64::from(expected.is_none()));
        }
        let failed = StorageError::Engine("a test".to_owned());
        disk.set_recovering(Some(&failed));
        assert_eq!(disk.fault(), Some(StorageFault::Failed));
        disk.update(Ok(Some(1)));
        disk.set_recovering(Some(&StorageError::Full("a test".to_owned())));
        assert_eq!(disk.fault(), Some(StorageFault::Full));
        disk.update(Err(&failed));
        assert_eq!((disk.fault(), disk.low()), (Some(StorageFault::Gone), None));
        disk.update(Ok(None));
        disk.set_recovering(None);
        assert_eq!(disk.fault(), None, "an engine without a disk");
    }
}
