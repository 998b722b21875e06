//! Opening the database: its options, and how its memory and its files are bounded.

use std::path::Path;

use rocksdb::properties::{self, PropName};
use rocksdb::statistics::{StatsLevel, Ticker};
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, ColumnFamilyDescriptor, DB, DBCompressionType,
    DBRecoveryMode, ErrorKind, OptimisticTransactionDB, Options, WriteBufferManager, WriteOptions,
};

use super::{Database, Rocks, dir};
use crate::store::engine::{EngineError, Family};
use crate::telemetry::EngineFigures;

/// The memory of each family for writes that are not in a table file yet.
pub(super) const WRITE_BUFFER_BYTES: usize = 16 << 20;
/// How much of that memory tells which keys it does not hold: most reads and writes are of such
/// keys, and searching costs more than all else about them.
const BUFFER_FILTER_PART: f64 = 0.02;
/// The memory of all families for such writes together. Beyond it they are written to files.
pub(super) const WRITE_BUFFERS_BYTES: usize = 48 << 20;
/// How many write buffers of a family wait to be written to files, the one in use included, before
/// writes wait for them.
const WRITE_BUFFERS_MAX: i32 = 2;
/// A transaction compares with written buffers, which RocksDB otherwise keeps in memory for that.
/// There is one writer, so that nothing can come in between, and the smallest number will do.
const WRITTEN_BUFFER_BYTES: i64 = 1;
/// How large the write-ahead logs grow together before their content is written to tables.
pub(super) const LOG_BYTES_MAX: u64 = 64 << 20;
/// Compactions move the live values of this part of the blob files, the oldest ones, to new files;
/// this part of garbage in them begins a compaction for that alone. So dropped values are freed,
/// and values that are seldom written are seldom moved.
const BLOB_GC_AGE_CUTOFF: f64 = 0.5;
const BLOB_GC_GARBAGE_MAX: f64 = 0.5;
/// From this size on, a value that is kept with a report lies in a blob file.
const REPORT_BLOB_BYTES_MIN: u64 = 4096;
/// How many text logs RocksDB keeps about itself, and how large each grows.
const INFO_LOGS_MAX: usize = 3;
const INFO_LOG_BYTES_MAX: usize = 4 << 20;
/// Blocks in the cache have any size.
const ANY_BLOCK_BYTES: usize = 0;
/// The table of open files is split into 2 to the power of this, each with its part of the limit.
const OPEN_FILES_SHARD_BITS: i32 = 3;

/// How a database is opened.
#[derive(Clone, Copy, Debug)]
pub struct RocksSettings {
    /// Memory that caches blocks read from the disk.
    pub cache_bytes: usize,
    /// How many data files may be open at once.
    pub data_files_max: u32,
    /// Whether commits wait for the disk.
    pub sync: bool,
}

impl Rocks {
    /// Locks `dir` and sets up the caches, without opening the database yet.
    pub(super) fn closed(dir: &Path, settings: RocksSettings) -> Result<Self, EngineError> {
        let (lock, inode) = (dir::lock(dir)?, dir::inode(dir)?.into());
        // an LRU cache has many small parts; a filter or index that is larger than one is read and
        // decompressed for each lookup
        let cache = Cache::new_hyper_clock_cache(settings.cache_bytes, ANY_BLOCK_BYTES);
        // writes wait for full buffers of their family; waiting for the sum, RocksDB would wait for
        // buffers that it frees with a later write only
        let buffers = WriteBufferManager::new_write_buffer_manager(WRITE_BUFFERS_BYTES, false);
        let mut statistics = Options::default();
        statistics.enable_statistics();
        // times would cost each read two looks at the clock
        statistics.set_statistics_level(StatsLevel::ExceptHistogramOrTimers);
        let (database, dir) = (Err(EngineError::Reopening).into(), dir.to_owned());
        Ok(Self { database, dir, settings, statistics, cache, buffers, _lock: lock, inode })
    }

    /// A failed write may leave a part of itself at the end of a log. If opening then fails, too,
    /// after that log was written to tables, RocksDB reports a loss at the next attempt although
    /// nothing is lost. It must be told that a log may end like that.
    pub(super) fn open_writable(&self, create: bool) -> Result<Database, EngineError> {
        tolerating_torn_log(|mode| {
            let options = self.options(create, mode);
            let mut write = WriteOptions::default();
            write.set_sync(self.settings.sync);
            OptimisticTransactionDB::open_cf_descriptors(&options, &self.dir, self.families())
                .map(|db| Database::Writable(db, write))
                .map_err(|error| locked_or_failed(&self.dir, error))
        })
    }

    /// Opens the database for reads: nothing is written, so that it works on a full disk. The logs
    /// are read into memory.
    pub(super) fn open_read_only(&self) -> Result<Database, EngineError> {
        tolerating_torn_log(|mode| {
            let options = self.options(false, mode);
            DB::open_cf_descriptors_read_only(&options, &self.dir, self.families(), false)
                .map(Database::ReadOnly)
                .map_err(|error| locked_or_failed(&self.dir, error))
        })
    }

    fn options(&self, create: bool, mode: DBRecoveryMode) -> Options {
        let mut options = self.statistics.clone();
        options.create_if_missing(create);
        options.create_missing_column_families(true);
        options.set_keep_log_file_num(INFO_LOGS_MAX);
        options.set_max_log_file_size(INFO_LOG_BYTES_MAX);
        options.set_max_background_jobs(2);
        options.set_wal_recovery_mode(mode);
        options.set_max_total_wal_size(LOG_BYTES_MAX);
        options.set_max_open_files(i32::try_from(self.settings.data_files_max).unwrap_or(i32::MAX));
        options.set_table_cache_num_shard_bits(OPEN_FILES_SHARD_BITS);
        options.set_write_buffer_manager(&self.buffers);
        // a commit is in one log and in several families. When a log cannot be synced since the
        // disk is full, RocksDB goes on by itself and writes its families to tables, one by one and
        // without that commit; cut short, the remaining families would replay it from the log
        options.set_atomic_flush(true);
        options
    }

    /// What the database tells of itself.
    pub(super) fn figures_of(&self, database: &Database) -> EngineFigures {
        let sum = |name: &PropName| {
            let of = |family: &Family| database.property(*family, name);
            Family::ALL.iter().map(of).sum()
        };
        let counted = |ticker| self.statistics.get_ticker_count(ticker);
        EngineFigures {
            cache_hits: counted(Ticker::BlockCacheHit),
            cache_misses: counted(Ticker::BlockCacheMiss),
            cache_bytes: self.cache.get_usage() as u64,
            buffer_bytes: sum(properties::CUR_SIZE_ALL_MEM_TABLES),
            level0_files: sum(&properties::num_files_at_level(0)),
            pending_compaction_bytes: sum(properties::ESTIMATE_PENDING_COMPACTION_BYTES),
            stalled_micros: counted(Ticker::StallMicros),
            is_stopped: database.property(Family::Records, properties::IS_WRITE_STOPPED) > 0,
        }
    }

    fn families(&self) -> impl Iterator<Item = ColumnFamilyDescriptor> {
        let described = |family: Family| {
            ColumnFamilyDescriptor::new(family.name(), family_options(family, &self.cache))
        };
        Family::ALL.into_iter().map(described)
    }
}

fn tolerating_torn_log(
    open: impl Fn(DBRecoveryMode) -> Result<Database, EngineError>,
) -> Result<Database, EngineError> {
    match open(DBRecoveryMode::PointInTime) {
        Err(EngineError::Failed(error)) if error.contains("Column family inconsistency") => {
            tracing::warn!(error, "a log ends in the middle of a write; opening once more");
            open(DBRecoveryMode::TolerateCorruptedTailRecords)
        }
        opened => opened,
    }
}

fn family_options(family: Family, cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_bloom_filter(10.0, false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // a lookup reads the part of them that it needs, also when all of them are beyond the cache
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_pin_top_level_index_and_filter(true);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_memtable_prefix_bloom_ratio(BUFFER_FILTER_PART);
    options.set_memtable_whole_key_filtering(true);
    options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
    options.set_max_write_buffer_size_to_maintain(WRITTEN_BUFFER_BYTES);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    if matches!(family, Family::Values | Family::Superseded) {
        options.set_enable_blob_files(true);
        options.set_min_blob_size(if family == Family::Values { 0 } else { REPORT_BLOB_BYTES_MIN });
        options.set_blob_compression_type(DBCompressionType::Zstd);
        options.set_enable_blob_gc(true);
        options.set_blob_gc_age_cutoff(BLOB_GC_AGE_CUTOFF);
        options.set_blob_gc_force_threshold(BLOB_GC_GARBAGE_MAX);
    }
    options
}

fn locked_or_failed(dir: &Path, error: rocksdb::Error) -> EngineError {
    let text = error.to_string();
    let locked = error.kind() == ErrorKind::IOError
        && (text.contains("lock hold by current process") || text.contains("While lock file"));
    if locked { EngineError::Locked { path: dir.display().to_string() } } else { error.into() }
}
