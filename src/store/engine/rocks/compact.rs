//! Compaction on a disk that is almost full, and after many records were removed.
//!
//! RocksDB only compacts in response to writes, and assumes that there is room for the output.
//! Neither holds once the node has stopped accepting writes for lack of space.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::properties::NUM_DELETES_ACTIVE_MEM_TABLE;
use rocksdb::{BottommostLevelCompaction, CompactOptions, FlushOptions};

use super::{Database, Rocks, dir};
use crate::engine::StorageError;
use crate::engine::{Engine as _, Family};

pub(super) const BLOB_FAMILIES: [Family; 2] = [Family::Values, Family::Reports];
/// A scan steps over the deletion marker of every removed record until a compaction drops it, and
/// an idle database never compacts. This many markers in the memtable of `records` cause a flush.
pub(super) const BUFFERED_MARKERS_MAX: u64 = 8192;
/// Roughly how much table data is compacted between checks for cancellation.
const STEP_BYTES: u64 = 256 << 20;
/// Garbage in blob files is left alone if it would add less than 1/16 to the free space.
const GARBAGE_PART: u64 = 16;
/// On a disk with room, it is collected once it is a quarter of the files.
const WASTE_PART: u64 = 4;
/// Each blob file counts as this much garbage, so that small ones cannot pile up.
const FILE_WASTE_BYTES: u64 = 128 << 10;
/// Less waste than this is not worth a compaction of its own.
const WASTE_BYTES_MIN: u64 = 4 << 20;
/// A compaction moves the values of at most the older half of the files, and uses at most a third of
/// the free space for that.
const BLOB_CUTOFF_MAX: f64 = 0.5;
const MOVED_PART: u64 = 3;
/// A shutdown or recovery has to wait until these have been moved.
const MOVED_BYTES_MAX: u64 = 1 << 30;
/// A change of a cutoff holds up commits, so routine compactions make do with one that is off by
/// this factor.
pub(super) const CUTOFF_TOLERANCE: f64 = 1.5;
/// Each attempt at a change holds them up this much longer, so that even a busy database gets one.
const PATIENCE_STEP: Duration = Duration::from_millis(15);
const PATIENCE_MAX: Duration = Duration::from_secs(2);
/// The pause between the attempts of a manual compaction.
const CUTOFF_PAUSE: Duration = Duration::from_millis(250);
const BLOB_FILES: &str = "rocksdb.num-blob-files";
const BLOB_GARBAGE: &str = "rocksdb.live-blob-file-garbage-size";
const BLOB_BYTES: &str = "rocksdb.live-blob-file-size";

#[derive(Default)]
pub(super) struct BlobCutoffs {
    /// The share of each family's blob files that a compaction may currently rewrite.
    current: [f64; BLOB_FAMILIES.len()],
    patience: Duration,
}

impl Rocks {
    pub(super) fn compact_families(
        &self,
        families: &[Family],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), StorageError> {
        dir::check_space_to_compact(&self.dir())?;
        self.flush_all()?;
        for &family in families {
            self.compact_family(family, BottommostLevelCompaction::Skip, is_cancelled)?;
        }
        self.rewrite_blobs(is_cancelled)?;
        // Compactions return no errors, but a flush fails if one of them has stopped the database.
        self.flush_all()
    }

    /// Blob files that still have live values can only be rewritten oldest first, as many in each
    /// pass as there is room for.
    pub(super) fn rewrite_blobs(
        &self,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), StorageError> {
        for family in BLOB_FAMILIES {
            let files = self.database()?.property(family, BLOB_FILES);
            let mut before = None;
            for _ in 0..files {
                let waste = self.excess_waste(&*self.database()?, family);
                // The waste need not fall in every pass, because the oldest files may have none.
                let newest = dir::numbered(&self.dir(), ".blob").max();
                let is_stuck = before.replace((waste, newest.clone())) == Some((waste, newest));
                if waste < Some(WASTE_BYTES_MIN) || is_stuck || is_cancelled() {
                    break;
                }
                self.compact_family(
                    family,
                    BottommostLevelCompaction::ForceOptimized,
                    is_cancelled,
                )?;
            }
        }
        Ok(())
    }

    pub(super) fn flush_all(&self) -> Result<(), StorageError> {
        let database = self.database()?;
        let db = database.writable()?;
        let families = Family::ALL.map(|family| database.family(family));
        let commit = database.last_commit();
        let _job = self.manual_jobs.read();
        db.flush_cfs_opt(&families, &FlushOptions::default())?;
        // Damage must not keep the rest from being saved.
        self.directory.lock().confirm(commit.unwrap_or_default());
        Ok(())
    }

    /// Moves a pile of deletion markers from memory into a file, which RocksDB then compacts.
    pub(super) fn flush_markers(&self) -> Result<(), StorageError> {
        let markers = self.database()?.property(Family::Records, NUM_DELETES_ACTIVE_MEM_TABLE);
        if markers < BUFFERED_MARKERS_MAX {
            return Ok(());
        }
        // A flush that runs out of space would stop all writes, including deletes.
        dir::check_space_to_compact(&self.dir())?;
        self.flush_all()
    }

    pub(super) fn compact_family(
        &self,
        family: Family,
        last_level: BottommostLevelCompaction,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), StorageError> {
        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(last_level);
        let steps = self.database()?.bytes_before(family, &[u8::MAX]) / STEP_BYTES;
        let cuts = self.cuts(family, usize::try_from(steps).unwrap_or(usize::MAX));
        let mut from = None;
        for to in cuts.iter().map(Some).chain([None]).take_while(|_| !is_cancelled()) {
            dir::check_space_to_compact(&self.dir())?;
            while !self.try_update_blob_cutoffs(1.0)? {
                if is_cancelled() {
                    return Ok(());
                }
                std::thread::sleep(CUTOFF_PAUSE);
            }
            let database = self.database()?;
            let _job = self.manual_jobs.read();
            if let Database::Writable(db) = &*database {
                db.compact_range_cf_opt(database.family(family), from, to, &options);
            }
            from = to;
        }
        Ok(())
    }

    /// The bytes that moving values to new blob files would gain, if that is worthwhile. RocksDB
    /// itself does not ask.
    fn excess_waste(&self, database: &Database, family: Family) -> Option<u64> {
        let garbage = database.property(family, BLOB_GARBAGE);
        let waste = garbage + FILE_WASTE_BYTES * database.property(family, BLOB_FILES);
        let all: u64 = BLOB_FAMILIES.iter().map(|it| database.property(*it, BLOB_BYTES)).sum();
        let is_excess = waste > all / WASTE_PART || garbage > self.free_or_max() / GARBAGE_PART;
        is_excess.then_some(waste)
    }

    fn free_or_max(&self) -> u64 {
        dir::free_bytes(&self.dir()).unwrap_or(u64::MAX)
    }

    /// The share of a family's blob files that a compaction should rewrite. It has room for that many,
    /// whichever they are.
    #[expect(clippy::cast_precision_loss, reason = "an estimate is enough")]
    fn blob_cutoff(&self, database: &Database, family: Family) -> f64 {
        let is_wiping = self.is_wiping.load(Ordering::Relaxed);
        if !is_wiping && BLOB_FAMILIES.iter().all(|it| self.excess_waste(database, *it).is_none()) {
            return 0.0;
        }
        let mut sizes: Vec<_> =
            dir::file_sizes(&self.dir(), ".blob").into_iter().flatten().collect();
        sizes.sort_unstable();
        let room = MOVED_BYTES_MAX.min(self.free_or_max() / MOVED_PART);
        let fitting = sizes
            .iter()
            .rev()
            .scan(room, |room, bytes| room.checked_sub(*bytes).map(|left| *room = left));
        let (most, files) = if is_wiping {
            (1.0, database.property(family, BLOB_FILES))
        } else {
            (BLOB_CUTOFF_MAX, sizes.len() as u64)
        };
        // RocksDB rounds down when it converts the share back to a number of files.
        f64::min(most, (fitting.count() as f64 + 0.9) / files.max(1) as f64)
    }

    /// Keeps compactions from moving values needlessly, or more of them than the disk has room for.
    /// Returns whether each cutoff is now right within the factor `tolerance`.
    pub(super) fn try_update_blob_cutoffs(&self, tolerance: f64) -> Result<bool, StorageError> {
        let database = self.database()?;
        let BlobCutoffs { current, patience } = &mut *self.blob_cutoffs.lock();
        for (family, current) in BLOB_FAMILIES.into_iter().zip(current) {
            let cutoff = self.blob_cutoff(&database, family);
            if database.writable().is_err()
                || cutoff.max(*current) <= tolerance * cutoff.min(*current)
            {
                continue;
            }
            *patience = PATIENCE_MAX.min(*patience + PATIENCE_STEP);
            let option = ("blob_garbage_collection_age_cutoff", &*cutoff.to_string());
            if !self.try_set_option(family, option, *patience)? {
                return Ok(false);
            }
            *current = cutoff;
        }
        *patience = Duration::ZERO;
        Ok(true)
    }
}
