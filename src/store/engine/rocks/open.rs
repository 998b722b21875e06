//! RocksDB options, including the limits on memory and open files.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use rocksdb::properties::{self, PropName};
use rocksdb::statistics::{StatsLevel, Ticker};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DB, DBCompressionType,
    DBRecoveryMode, ErrorKind, OptimisticTransactionDB, Options, WriteBufferManager,
};

use super::background::{NO_SPONTANEOUS_JOBS, family_that_prevents_resuming};
use super::compact::{BLOB_FAMILIES, BlobCutoffs};
use super::latency::Latency;
use super::replace::DatabasePlace;
use super::tail::Tail;
use super::{Database, OpenedDirectory, Rocks, RocksSettings, dir, log_format};
use crate::engine::pinned::unpin;
use crate::engine::{Family, StorageError};
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::EngineStats;

/// A put fills three memtables: those of the records, the history and the feed.
const BUSY_FAMILIES: usize = 3;
/// The share of a memtable used for its Bloom filter. Most lookups miss the memtable, and searching
/// it would dominate their cost.
const BUFFER_FILTER_PART: f64 = 0.02;
/// The number of memtables per family, including the active one, before writes stall.
const WRITE_BUFFERS_MAX: i32 = 2;
/// RocksDB retains flushed memtables to detect transaction conflicts. A single writer has no
/// conflicts, so retain as little as possible.
const WRITTEN_BUFFER_BYTES: i64 = 1;
/// The total write-ahead log size that triggers a flush.
pub(super) const LOG_BYTES_MAX: u64 = 64 << 20;
/// Every flush adds to the manifest, which RocksDB would only rewrite at a gigabyte.
const MANIFEST_BYTES_MAX: usize = 16 << 20;
/// RocksDB starts a compaction once the blob files that it may rewrite are half garbage.
const BLOB_GC_GARBAGE_MAX: f64 = 0.5;
/// The default level takes a quarter longer for documents of 1 kB, and saves next to nothing.
const BLOB_LEVEL: &str = "blob_compression_opts={level=1}";
const FILE_BYTES: u64 = 16 << 20;
/// A compaction frees its input only after writing all its output, so it has to fit in the default
/// `storage.free_bytes_min`.
const TABLES: TableSizes =
    TableSizes { file: FILE_BYTES, first_level: 32 << 20, compaction: 48 << 20 };
/// A few megabytes of these point to a hundred in blob files, which a compaction may have to move.
const POINTER_TABLES: TableSizes =
    TableSizes { file: 2 << 20, first_level: 8 << 20, compaction: 16 << 20 };
/// New files go to the disk in steps of this size. A commit would have to wait behind a whole one.
const WRITEBACK_BYTES: u64 = 256 << 10;
/// A file of `records` is compacted if half of this many consecutive entries are deletion markers.
const MARKERS_WINDOW: usize = 4096;
/// Superseded values of at least this size are stored in blob files.
const REPORT_BLOB_BYTES_MIN: u64 = 4096;
/// Limits on the number and size of RocksDB's info logs.
const INFO_LOGS_MAX: usize = 3;
const INFO_LOG_BYTES_MAX: usize = 4 << 20;
/// Makes the cache adapt to the actual block sizes.
const ANY_BLOCK_BYTES: usize = 0;
/// The open-file limit is divided among the table cache's shards, so keep their number small.
const OPEN_FILES_SHARD_BITS: i32 = 3;
/// An open that takes this long is logged, and again whenever its duration has doubled.
const SLOW_OPEN: Duration = Duration::from_secs(10);

/// Limits on the tables of a family, in bytes.
struct TableSizes {
    file: u64,
    /// The level that new files are merged into.
    first_level: u64,
    /// Any other compaction.
    compaction: u64,
}

impl Rocks {
    /// Locks `dir` and sets up the caches, without opening the database yet.
    pub(super) fn closed(dir: &Path, settings: RocksSettings) -> Result<Self, StorageError> {
        let place = DatabasePlace::open(dir)?;
        place.resume()?;
        let directory = OpenedDirectory::lock(&place.beside(""))?.into();
        // An LRU cache has many small shards. A filter or index that doesn't fit in one would be
        // read and decompressed on every lookup.
        let cache = Cache::new_hyper_clock_cache(settings.cache_bytes, ANY_BLOCK_BYTES);
        // Only stall on the per-family limit. Stalling on the total could deadlock, because RocksDB
        // frees some buffers only during a later write.
        let buffers = WriteBufferManager::new_write_buffer_manager(settings.buffer_bytes, false);
        let mut statistics = Options::default();
        statistics.enable_statistics();
        // Timers would add two clock reads to every lookup.
        statistics.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
        let database = Err(StorageError::Reopening).into();
        Ok(Self {
            database,
            place,
            sanitized: None,
            settings,
            statistics,
            cache,
            buffers,
            directory,
            tail: Mutex::default(),
            damage: Mutex::default(),
            manual_jobs: RwLock::default(),
            stalled_micros: 0.into(),
            blob_cutoffs: Mutex::default(),
            is_wiping: false.into(),
            clock: Clock::system(),
            latency: Latency::default(),
        })
    }

    /// Logs that the database is still being opened, until the result is dropped. RocksDB itself
    /// reports no progress.
    pub(super) fn warn_if_slow(&self) -> mpsc::Sender<()> {
        let (timer, dropped) = mpsc::channel();
        let dir = unpin(&self.place.path.display());
        // Without the thread, only the warning is missing.
        let _ = thread::Builder::new().spawn(move || {
            let (mut pause, mut elapsed) = (SLOW_OPEN, Duration::ZERO);
            while dropped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                elapsed += pause;
                pause = elapsed;
                tracing::warn!(
                    dir,
                    ?elapsed,
                    "still opening the database; this can take a while after a crash, but if it \
                     goes on, check the disk"
                );
            }
        });
        timer
    }

    pub(super) fn open_writable(&self, create: bool) -> Result<Database, StorageError> {
        let dir = self.dir();
        if create && !dir::has_database(&dir) {
            self.directory.lock().watermark.begin(&dir)?;
        }
        let dropped = log_format::damaged_end_bytes(&dir);
        let database = self.tolerating_torn_log(|mode| {
            let options = self.options(create, mode);
            let families = self.families(true);
            OptimisticTransactionDB::open_cf_descriptors(&options, &*self.dir(), families)
                .map(Database::Writable)
                .map_err(|error| locked_or_failed(&self.dir(), error))
        })?;
        if dropped > 0 {
            tracing::warn!(
                bytes = dropped,
                "dropped the damaged end of the write-ahead log; a crash or a full disk can leave \
                 an unfinished commit there, but if the disk has corrupted the log, acknowledged \
                 writes are lost unless a peer has them"
            );
        }
        *self.tail.lock() = Tail::default();
        // Opening has flushed the logs.
        let commit = database.last_commit()?;
        self.directory.lock().confirm(commit);
        Ok(database)
    }

    /// This works on a full disk, because the write-ahead logs are only replayed into memory.
    pub(super) fn open_read_only(&self) -> Result<Database, StorageError> {
        self.tolerating_torn_log(|mode| self.replay(&self.options(false, mode)))
    }

    /// Opens the database read-only, even if some of its tables cannot be opened.
    pub(super) fn open_leniently(&self) -> Result<Database, StorageError> {
        let mut options = self.options(false, DBRecoveryMode::TolerateCorruptedTailRecords);
        options.set_paranoid_checks(false);
        self.complete(self.replay(&options)?)
    }

    fn replay(&self, options: &Options) -> Result<Database, StorageError> {
        if !dir::has_database(&self.dir()) {
            return Err(StorageError::Corrupt("the file CURRENT is missing".to_owned()));
        }
        let own = self.dir();
        let dir = self.sanitized.as_ref().map_or(&*own, tempfile::TempDir::path);
        DB::open_cf_descriptors_read_only(options, dir, self.families(false), false)
            .map(Database::ReadOnly)
            .map_err(|error| locked_or_failed(&self.dir(), error))
    }

    /// Calls `open` in a mode that accepts a torn end of the log, but no damage before it.
    fn tolerating_torn_log(
        &self,
        open: impl Fn(DBRecoveryMode) -> Result<Database, StorageError>,
    ) -> Result<Database, StorageError> {
        // This mode only accepts a last record that is too short.
        let damage = match open(DBRecoveryMode::TolerateCorruptedTailRecords) {
            Err(damage @ StorageError::Corrupt(_)) => damage,
            opened => return self.complete(opened?),
        };
        // A power cut can also leave garbage, but without syncs it can leave it anywhere.
        let reach = |mode| self.replay(&self.options(false, mode)).and_then(|db| self.complete(db));
        let before = reach(DBRecoveryMode::PointInTime).map_err(|_| damage.clone())?.sequence();
        if !self.settings.sync {
            tracing::error!(%damage, "the rest of the write-ahead log is lost");
        } else if reach(DBRecoveryMode::SkipAnyCorruptedRecord)?.sequence() > before {
            return Err(damage);
        }
        open(DBRecoveryMode::PointInTime)
    }

    /// Fails if `database` lacks commits that it once had.
    fn complete(&self, database: Database) -> Result<Database, StorageError> {
        let commit = database.last_commit()?;
        self.directory.lock().watermark.check(commit)?;
        Ok(database)
    }

    pub(super) fn options(&self, create: bool, mode: DBRecoveryMode) -> Options {
        let mut options = self.statistics.clone();
        options.create_if_missing(create);
        options.create_missing_column_families(true);
        options.set_keep_log_file_num(INFO_LOGS_MAX);
        options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
        options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
        options.set_max_background_jobs(2);
        // Otherwise the last reader of an obsolete file deletes it, perhaps on a worker thread.
        options.set_avoid_unnecessary_blocking_io(true);
        options.set_bytes_per_sync(WRITEBACK_BYTES);
        // Each blob file is sorted by key, so reading in key order walks through all of them side by
        // side. RocksDB does not notice that, but the kernel does, and reads ahead.
        options.set_advise_random_on_open(false);
        // Don't recycle logs, although that makes syncs faster. After a crash, RocksDB reads on into
        // the file's old contents, where a client's value could pose as a log record.
        options.set_wal_recovery_mode(mode);
        options.set_max_total_wal_size(LOG_BYTES_MAX);
        options.set_max_open_files(i32::try_from(self.settings.data_files_max).unwrap_or(i32::MAX));
        options.set_table_cache_num_shard_bits(OPEN_FILES_SHARD_BITS);
        options.set_write_buffer_manager(&self.buffers);
        // A commit spans several families. If a full disk makes the log sync fail, RocksDB recovers
        // by flushing them one at a time, without that commit. After a crash partway through, only
        // the remaining families would replay it. Atomic flushes prevent that.
        options.set_atomic_flush(true);
        options
    }

    pub(super) fn stats_of(&self, database: &Database) -> EngineStats {
        let sum = |name: &PropName| {
            Family::ALL.iter().map(|family: &Family| database.property(*family, name)).sum()
        };
        let counted = |ticker| self.statistics.get_ticker_count(ticker);
        EngineStats {
            cache_hits: counted(Ticker::BlockCacheHit),
            cache_misses: counted(Ticker::BlockCacheMiss),
            cache_bytes: self.cache.get_usage() as u64,
            buffer_bytes: sum(properties::CUR_SIZE_ALL_MEM_TABLES),
            level0_files: sum(&properties::num_files_at_level(0)),
            pending_compaction_bytes: sum(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            stalled_micros: self.stalled_micros.load(Ordering::Relaxed),
            is_stopped: database.property(Family::Records, properties::IS_WRITE_STOPPED) > 0,
        }
    }

    pub(super) fn families(&self, compacts: bool) -> impl Iterator<Item = ColumnFamilyDescriptor> {
        *self.blob_cutoffs.lock() = BlobCutoffs::default();
        let used = Family::ALL.into_iter().map(move |family| {
            let mut options = family_options(family, &self.cache);
            options.set_write_buffer_size(self.settings.buffer_bytes / BUSY_FAMILIES);
            options.set_disable_auto_compactions(!compacts);
            ColumnFamilyDescriptor::new(family.name(), options)
        });
        used.chain([family_that_prevents_resuming()])
    }
}

/// Returns the options that the C API has no functions for.
fn options_by_name() -> Result<Options, rocksdb::Error> {
    Options::default().get_options_from_string(format!("{BLOB_LEVEL};{NO_SPONTANEOUS_JOBS}"))
}

fn family_options(family: Family, cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_bloom_filter(10.0, false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // With partitioning, a lookup only loads the parts of the index and filter that it needs.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_pin_top_level_index_and_filter(true);
    let mut options = options_by_name().unwrap_or_default();
    options.set_block_based_table_factory(&table);
    options.set_memtable_prefix_bloom_ratio(BUFFER_FILTER_PART);
    options.set_memtable_whole_key_filtering(true);
    options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
    options.set_max_write_buffer_size_to_maintain(WRITTEN_BUFFER_BYTES);
    // With zstd, a read that misses the cache would mostly be decompressing its block.
    options.set_compression_type(DBCompressionType::Lz4);
    if family == Family::Records {
        // The other families are read by key, or from a position past their markers.
        options.add_compact_on_deletion_collector_factory(MARKERS_WINDOW, MARKERS_WINDOW / 2, 0.0);
    }
    let sizes = if family == Family::Values { POINTER_TABLES } else { TABLES };
    options.set_target_file_size_base(sizes.file);
    options.set_max_bytes_for_level_base(sizes.first_level);
    options.set_max_compaction_bytes(sizes.compaction);
    if BLOB_FAMILIES.contains(&family) {
        options.set_blob_file_size(FILE_BYTES);
        // RocksDB must not cache them, or the weekly check would miss damage in the files.
        options.set_enable_blob_files(true);
        options.set_min_blob_size(if family == Family::Values { 0 } else { REPORT_BLOB_BYTES_MIN });
        options.set_blob_compression_type(DBCompressionType::Zstd);
        options.set_enable_blob_gc(true);
        options.set_blob_gc_age_cutoff(0.0);
        options.set_blob_gc_force_threshold(BLOB_GC_GARBAGE_MAX);
    }
    options
}

fn locked_or_failed(dir: &Path, error: rocksdb::Error) -> StorageError {
    let text = error.to_string();
    let locked = error.kind() == ErrorKind::IOError
        && (text.contains("lock hold by current process") || text.contains("While lock file"));
    if locked { StorageError::Locked { path: unpin(&dir.display()) } } else { error.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rocksdb_knows_the_options_that_are_set_by_name() {
        options_by_name().unwrap();
    }
}
