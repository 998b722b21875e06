//! The RocksDB engine, built on `OptimisticTransactionDB`.
//!
//! Small records are stored in compressed tables. Large values are stored in blob files, so that
//! routine compactions don't have to rewrite them.

mod background;
mod checkpoint;
mod compact;
mod dir;
mod latency;
mod log_format;
mod open;
mod replace;
mod salvage;
mod settings;
mod tail;
mod watermark;
mod wipe;

use std::fs::File;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rocksdb::{
    CStrLike, Cache, ColumnFamily, DB, DBAccess, DBRawIteratorWithThreadMode, ErrorKind,
    OptimisticTransactionDB, OptimisticTransactionOptions, Options, Range, ReadOptions, ReadTier,
    SingleThreaded, WriteBatchWithTransaction, WriteBufferManager, WriteOptions,
};
use tempfile::TempDir;

use crate::engine::OpenError;
use crate::engine::pinned::{Pinned, unpin};
use crate::engine::{
    Changes, Engine, Family, Fill, KeyFilter, LAST_COMMIT, RecordVisitor, ScanStep, ScanVisitor,
    StorageError, would_block,
};
pub use checkpoint::Checkpoint;
use compact::BlobCutoffs;
use kvs_runtime::blocking;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::EngineStats;
use latency::Latency;
use replace::DatabasePlace;
use salvage::Salvaged;
pub use settings::RocksSettings;
use tail::Tail;
use watermark::Watermark;

/// The database's subdirectory in a data directory or backup. The number is the disk format
/// version, which keeps kvs from opening a format it doesn't support.
pub const DATABASE_DIR: &str = "db-8";
/// A scan on a worker thread gives up at a longer run of deleted or overwritten entries.
const SKIPPED_ENTRIES_MAX: u64 = 32;
/// Closing waits up to five seconds for running reads to finish.
const CLOSE_TRIES: usize = 500;
const CLOSE_AGAIN: Duration = Duration::from_millis(10);

enum Database {
    Writable(OptimisticTransactionDB<SingleThreaded>),
    /// Used for offline checks, and when the disk is too full to open the database for writing.
    ReadOnly(DB),
}

/// A RocksDB database that can be reopened after a failure.
pub struct Rocks {
    /// The open database, or the error to return while it is closed. Readers clone the `Arc`, so
    /// the lock is only held briefly.
    database: RwLock<Result<Arc<Database>, StorageError>>,
    place: DatabasePlace,
    /// What RocksDB reads in place of the directory; see [`log_format::sanitized_copy`].
    sanitized: Option<TempDir>,
    settings: RocksSettings,
    /// Base options. Clones share their statistics, so the counters survive a reopen.
    statistics: Options,
    cache: Cache,
    buffers: WriteBufferManager,
    directory: Mutex<OpenedDirectory>,
    /// Locked during a commit.
    tail: Mutex<Tail>,
    damage: Mutex<Option<StorageError>>,
    /// Read-locked during each call that begins a flush or a compaction, other than a commit.
    manual_jobs: RwLock<()>,
    /// How long commits have waited for flushes and compactions.
    stalled_micros: AtomicU64,
    blob_cutoffs: Mutex<BlobCutoffs>,
    /// Whether blob files are rewritten even if that gains no space.
    is_wiping: AtomicBool,
    clock: Clock,
    /// Of the lookups that were allowed to wait for the disk.
    latency: Latency,
}

/// The directory that was opened, whatever is at its path now.
struct OpenedDirectory {
    pinned: Pinned,
    /// RocksDB does not lock a read-only database, so we lock the directory ourselves.
    locked: File,
    watermark: Watermark,
}

impl OpenedDirectory {
    /// Creates the directory if necessary.
    fn lock(dir: &Path) -> Result<Self, StorageError> {
        let pinned = std::fs::create_dir_all(dir).and_then(|()| Pinned::open(dir));
        let pinned = pinned.map_err(dir::failed(dir))?;
        Ok(Self { locked: dir::lock(&pinned)?, watermark: Watermark::read(&pinned)?, pinned })
    }

    /// Tells the watermark that `commit` is durable.
    fn confirm(&mut self, commit: u64) {
        self.watermark.advance(&self.pinned, commit);
    }
}

impl std::fmt::Debug for Rocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Rocks")
    }
}

impl From<rocksdb::Error> for StorageError {
    fn from(error: rocksdb::Error) -> Self {
        let text = unpin(&error);
        // `ErrorKind` is too coarse, so match on the message. The first two come from the OS.
        let full = ["No space left on device", "Disk quota exceeded", "Space limit reached"];
        let reads = ["While pread", "While reading", "for random read", "for sequentially reading"];
        let lost = ["No such file or directory", "Input/output error"];
        let mentions = |any: &[&str]| any.iter().any(|words| text.contains(words));
        if mentions(&full) {
            Self::Full(text)
        } else if mentions(&["Too many open files"]) {
            Self::NoDescriptor(text)
        } else if mentions(&["Permission denied"]) {
            // RocksDB calls every table that it cannot open corrupt.
            Self::Engine(text)
        } else if matches!(error.kind(), ErrorKind::Corruption | ErrorKind::NotSupported)
            || (mentions(&reads) && mentions(&lost))
            || mentions(&["Column family not found"])
        {
            Self::Corrupt(text)
        } else {
            Self::Engine(text)
        }
    }
}

/// Returns the options for a read on this thread.
fn read_options() -> ReadOptions {
    let mut options = ReadOptions::default();
    if !blocking::may_wait() {
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(SKIPPED_ENTRIES_MAX);
    }
    options
}

fn read_error(error: rocksdb::Error) -> StorageError {
    if error.kind() == ErrorKind::Incomplete { would_block() } else { error.into() }
}

/// Returns the database path in a data directory or backup. The path may not exist yet.
///
/// # Errors
/// Fails if the newest database in `dir` has another format.
pub fn database_dir(dir: &Path) -> Result<PathBuf, OpenError> {
    let ours = dir.join(DATABASE_DIR);
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    // Ours may be a leftover from before an upgrade, so it does not count beside a newer one.
    match entries.map(|entry| entry.path()).max_by_key(|path| format_of(path)) {
        Some(other) if format_of(&other).is_some() && format_of(&other) != format_of(&ours) => {
            Err(OpenError::OtherFormat(other))
        }
        _ => Ok(ours),
    }
}

fn format_of(database: &Path) -> Option<u32> {
    match database.file_name()?.to_str()? {
        // Early builds used a name without a number.
        "db" => Some(0),
        // An interrupted repair can leave the only database under a name that ends in `.new`.
        name => name.strip_prefix("db-")?.trim_end_matches(".new").parse().ok(),
    }
}

impl Rocks {
    /// Opens or creates the database in `dir`. If the disk is full, it is opened read-only and
    /// writes fail with [`StorageError::Full`] until [`Engine::reopen`] succeeds.
    ///
    /// # Errors
    /// Fails if another process is using the database or RocksDB cannot open it. A database that
    /// has lost commits is [`StorageError::Corrupt`].
    pub fn open_with(dir: &Path, settings: RocksSettings) -> Result<Self, StorageError> {
        Self::open_checked(dir, settings, |_| Ok(()))
    }

    /// Like [`Self::open_with`], but loses no file or record unless `check` accepts the existing data.
    ///
    /// # Errors
    /// Also fails if `check` does.
    pub fn open_checked(
        dir: &Path,
        settings: RocksSettings,
        check: impl FnOnce(&dyn Engine) -> Result<(), StorageError>,
    ) -> Result<Self, StorageError> {
        let rocks = Self::closed(dir, settings)?;
        let _timer = rocks.warn_if_slow();
        let dir = &rocks.dir();
        log_format::sanitize(dir)?;
        dir::remove_probe(dir);
        Checkpoint::beside(&rocks.place).remove();
        // Opening for writing deletes the files that the manifest does not list. If commits are
        // missing, a repair needs those, which is worth replaying the logs twice after a crash.
        if dir::has_data(dir) {
            rocks.set_database(Ok(Arc::new(rocks.open_read_only()?)));
            check(&rocks)?;
            rocks.close()?;
        }
        let database = match dir::check_space(dir).and_then(|()| rocks.open_writable(true)) {
            Err(StorageError::Full(why)) if dir::has_database(dir) => {
                tracing::error!(
                    why,
                    "the disk is full: this node is read-only until you free up space"
                );
                rocks.open_read_only()?
            }
            opened => opened?,
        };
        rocks.set_database(Ok(Arc::new(database)));
        Ok(rocks)
    }

    /// Locks the database in `dir` and opens it read-only, without modifying any files.
    ///
    /// # Errors
    /// Fails if the database is missing, in use or unreadable.
    pub fn open_unchanged(dir: &Path, settings: RocksSettings) -> Result<Self, StorageError> {
        Self::existing(dir, settings)?.into_unchanged()
    }

    /// Like [`Self::open_unchanged`], for the database in a backup.
    ///
    /// # Errors
    /// Fails if the database is missing, in use or unreadable.
    pub fn open_backup(dir: &Path, settings: RocksSettings) -> Result<Self, StorageError> {
        let rocks = Self::existing(dir, settings)?;
        rocks.directory.lock().watermark = Watermark::OF_BACKUP;
        rocks.into_unchanged()
    }

    fn into_unchanged(mut self) -> Result<Self, StorageError> {
        let _timer = self.warn_if_slow();
        self.sanitized = log_format::sanitized_copy(&self.dir())?;
        self.set_database(Ok(Arc::new(self.open_read_only()?)));
        Ok(self)
    }

    /// Like [`Self::open_with`], for a verified copy of a backup's files.
    pub(crate) fn open_restored(dir: &Path, settings: RocksSettings) -> Result<Self, StorageError> {
        Watermark::read(dir)?.begin(dir)?;
        Self::open_with(dir, settings)
    }

    /// Opens the database in `dir` read-only, for a repair. Damage only shows when it is read. If the
    /// database cannot be opened at all, every read fails, and only [`Engine::salvaged`] is of use.
    ///
    /// # Errors
    /// Fails if the database is missing, in use or inaccessible.
    pub fn open_damaged(dir: &Path, settings: RocksSettings) -> Result<Self, StorageError> {
        let rocks = Self::existing(dir, settings)?;
        let _timer = rocks.warn_if_slow();
        log_format::sanitize(&rocks.dir())?;
        match rocks.open_leniently() {
            Err(error) if !error.is_damage() => return Err(error),
            opened => rocks.set_database(opened.map(Arc::new)),
        }
        Ok(rocks)
    }

    /// Gathers what is left of a database that cannot be opened, without modifying it or needing
    /// room on its disk. The directory `scratch` is used for as long as the result lives.
    ///
    /// # Errors
    /// Fails if the database is missing, in use or inaccessible.
    pub fn salvage(
        dir: &Path,
        scratch: &Path,
        settings: RocksSettings,
    ) -> Result<Box<dyn Engine>, StorageError> {
        Ok(Box::new(Salvaged::recover(
            &Self::existing(dir, settings)?,
            scratch.to_owned(),
            &|_| true,
        )?))
    }

    fn existing(dir: &Path, settings: RocksSettings) -> Result<Self, StorageError> {
        dir.read_dir().map_err(dir::failed(dir))?;
        if !dir::has_database(dir) && !dir::has_data(dir) {
            let text = format!("{} contains no node data", dir.display());
            return Err(StorageError::Engine(text));
        }
        Self::closed(dir, settings)
    }

    fn dir(&self) -> Pinned {
        debug_assert!(blocking::may_wait(), "the directory is not cached");
        self.directory.lock().pinned.clone()
    }

    /// Saves all commits from memory if the log has lost some. That also starts a new log.
    fn check_log(&self, tail: &mut Tail, must_grow: bool) -> Result<(), StorageError> {
        // An error says nothing about the log, and the next check will catch up.
        if tail.is_lost(&self.dir(), must_grow).unwrap_or(false) {
            self.flush_all()?;
            *tail = Tail::default();
            tracing::error!(
                "the write-ahead log was deleted, renamed or truncated; saved its writes from \
                 memory; keep log rotation and cleanup scripts out of the data directory"
            );
        }
        Ok(())
    }

    /// Fails if the path no longer leads to the directory that was opened.
    fn check_directory(&self) -> Result<(), StorageError> {
        if dir::inode(&self.place.path)? == dir::inode(&self.dir())? {
            return Ok(());
        }
        Err(StorageError::Engine(format!(
            "{} is not the directory that was opened",
            self.place.path.display()
        )))
    }

    /// Remembers it if `result` reveals damage.
    fn note_damage<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        if let Err(error @ StorageError::Corrupt(_)) = &result {
            *self.damage.lock() = Some(error.clone());
        }
        result
    }

    fn database(&self) -> Result<Arc<Database>, StorageError> {
        self.database.read().clone()
    }

    fn set_database(&self, database: Result<Arc<Database>, StorageError>) {
        *self.database.write() = database;
    }

    /// Closes the database once running reads have finished. On timeout, it stays open.
    fn close(&self) -> Result<(), StorageError> {
        let database = self.database();
        self.set_database(Err(StorageError::Reopening));
        let Ok(mut database) = database else { return Ok(()) };
        for _ in 0..CLOSE_TRIES {
            match Arc::try_unwrap(database) {
                Ok(_last_reference) => return Ok(()),
                Err(shared) => database = shared,
            }
            std::thread::sleep(CLOSE_AGAIN);
        }
        self.set_database(Ok(database));
        Err(StorageError::Engine("timed out after 5 s waiting for reads to finish".to_owned()))
    }
}

impl Database {
    /// See [`LAST_COMMIT`].
    fn last_commit(&self) -> Result<u64, StorageError> {
        let (family, key) = LAST_COMMIT;
        Ok(commit_number(self.get(family, key, &ReadOptions::default())?.as_ref()))
    }

    /// The number of the last change.
    fn sequence(&self) -> u64 {
        match self {
            Self::Writable(database) => database.latest_sequence_number(),
            Self::ReadOnly(database) => database.latest_sequence_number(),
        }
    }

    fn writable(&self) -> Result<&OptimisticTransactionDB, StorageError> {
        match self {
            Self::Writable(database) => Ok(database),
            Self::ReadOnly(_) => Err(StorageError::Full("the database is read-only".to_owned())),
        }
    }

    fn family(&self, family: Family) -> &ColumnFamily {
        let handle = match self {
            Self::Writable(database) => database.cf_handle(family.name()),
            Self::ReadOnly(database) => database.cf_handle(family.name()),
        };
        handle.unwrap_or_else(|| unreachable!("a database is opened with all families"))
    }

    /// Reads an integer property, defaulting to zero.
    fn property(&self, family: Family, name: impl CStrLike) -> u64 {
        let family = self.family(family);
        let number = match self {
            Self::Writable(database) => database.property_int_value_cf(family, name),
            Self::ReadOnly(database) => database.property_int_value_cf(family, name),
        };
        number.ok().flatten().unwrap_or_default()
    }

    /// Estimates the on-disk size of the entries before `to`.
    fn bytes_before(&self, family: Family, to: &[u8]) -> u64 {
        let family = self.family(family);
        let range = [Range::new(&[], to)];
        let sizes = match self {
            Self::Writable(database) => database.get_approximate_sizes_cf(family, &range),
            Self::ReadOnly(database) => database.get_approximate_sizes_cf(family, &range),
        };
        sizes.iter().sum()
    }

    fn get(
        &self,
        family: Family,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, StorageError> {
        let family = self.family(family);
        let value = match self {
            Self::Writable(db) => db.get_cf_opt(family, key, options),
            Self::ReadOnly(db) => db.get_cf_opt(family, key, options),
        };
        Ok(value.map_err(read_error)?.map(Bytes::from))
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut options: ReadOptions,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        if let Some(to) = to {
            options.set_iterate_upper_bound(to);
        }
        let family = self.family(family);
        match self {
            Self::Writable(db) => visit_all(db.raw_iterator_cf_opt(family, options), from, visit),
            Self::ReadOnly(db) => visit_all(db.raw_iterator_cf_opt(family, options), from, visit),
        }
    }

    fn commit(&self, changes: &Changes, sync: bool) -> Result<(), StorageError> {
        let db = self.writable()?;
        let options = &mut WriteOptions::default();
        options.set_sync(sync);
        options.set_no_slowdown(true);
        // A transaction indexes and tracks every write, so use one only if it has something to
        // check. Plain writes can race with transactions, but there is only one writer.
        if changes.expected.is_empty() {
            let mut batch = WriteBatchWithTransaction::default();
            for (family, key, value) in &changes.writes {
                match value {
                    Some(value) => batch.put_cf(self.family(*family), key, value),
                    None => batch.delete_cf(self.family(*family), key),
                }
            }
            return Ok(db.write_opt(batch, options)?);
        }
        let transaction = db.transaction_opt(options, &OptimisticTransactionOptions::default());
        changes.check(|family, key| {
            Ok(transaction.get_for_update_cf(self.family(family), key, true)?)
        })?;
        for (family, key, value) in &changes.writes {
            match value {
                Some(value) => transaction.put_cf(self.family(*family), key, value)?,
                None => transaction.delete_cf(self.family(*family), key)?,
            }
        }
        Ok(transaction.commit()?)
    }
}

impl Engine for Rocks {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let began = blocking::may_wait().then(|| self.clock.instant());
        let found = self.database()?.get(family, key, &read_options());
        if let Some(began) = began {
            self.latency.record(self.clock.instant() - began);
        }
        self.note_damage(found)
    }

    fn has_slow_reads(&self) -> bool {
        self.latency.is_high()
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.note_damage(self.database()?.scan(family, from, to, read_options(), visit))
    }

    fn scan_with_values(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<(), StorageError> {
        let database = self.database()?;
        // A read-only database does not change.
        let snapshot = database.writable().ok().map(OptimisticTransactionDB::snapshot);
        let options = || {
            let mut options = read_options();
            if let Some(snapshot) = &snapshot {
                options.set_snapshot(snapshot);
            }
            options
        };
        let of_values = options();
        let values = |at: &[u8]| self.note_damage(database.get(Family::Values, at, &of_values));
        let mut step = ScanStep::Seek(from.to_vec());
        while let ScanStep::Seek(from) = std::mem::replace(&mut step, ScanStep::Stop) {
            self.note_damage(database.scan(
                Family::Records,
                &from,
                to,
                options(),
                &mut |key, record| {
                    step = visit(key, record, &values);
                    if step == ScanStep::Next {
                        ControlFlow::Continue(())
                    } else {
                        ControlFlow::Break(())
                    }
                },
            ))?;
        }
        Ok(())
    }

    fn probe_reads(&self) -> Result<(), StorageError> {
        dir::probe_reads(&self.dir())
    }

    fn cuts(&self, family: Family, parts: usize) -> Vec<Vec<u8>> {
        let Ok(database) = self.database() else { return Vec::new() };
        cuts(parts, |to| database.bytes_before(family, to))
    }

    fn check_writable(&self) -> Result<(), StorageError> {
        self.database()?.writable().map(drop)
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        let sync = self.settings.sync || changes.must_sync;
        let mut tail = self.tail.lock();
        self.note_damage(self.commit_when_ready(changes, sync))?;
        self.check_log(&mut tail, !changes.writes.is_empty())?;
        let last =
            changes.writes.last().filter(|(family, key, _)| (*family, &**key) == LAST_COMMIT);
        if sync && let Some((.., number)) = last {
            self.directory.lock().confirm(commit_number(number.as_ref()));
        }
        Ok(())
    }

    /// After a failed write or flush, RocksDB rejects writes until it is reopened, even if the
    /// cause has been fixed. Reopening flushes the write-ahead logs, which needs disk space. If
    /// there isn't enough, the database remains available for reads.
    fn reopen(&self) -> Result<(), StorageError> {
        // The disk may have been unmounted, or another directory put in this one's place.
        self.free_bytes()?;
        // The probe asks for spare room, which is no reason to leave a database closed.
        match self.database() {
            Ok(_) => dir::probe_space(&self.dir())?,
            Err(_) => dir::check_space(&self.dir())?,
        }
        self.close()?;
        let _timer = self.warn_if_slow();
        log_format::sanitize(&self.dir())?;
        let opened = self.open_writable(false).map(Arc::new);
        match &opened {
            Ok(_) => self.set_database(opened.clone()),
            Err(full @ StorageError::Full(_)) => {
                self.set_database(self.open_read_only().map(Arc::new).map_err(|_| full.clone()));
            }
            Err(damage @ StorageError::Corrupt(_)) => {
                self.set_database(self.open_leniently().map(Arc::new).map_err(|_| damage.clone()));
            }
            Err(_) => {}
        }
        opened.map(drop)
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.flush_all()
    }

    fn release(&self) {
        // Each attempt waits for a while. A step of a compaction can take longer than that.
        while self.close().is_err() {}
        // This only fails if the file system has no locks.
        let _ = self.directory.lock().locked.unlock();
    }

    fn damage(&self) -> Option<StorageError> {
        self.damage.lock().clone()
    }

    fn watermark(&self) -> Option<u64> {
        match self.database().as_deref() {
            // It was checked when it was opened, and has made all later commits itself.
            Ok(open @ Database::Writable(_)) => open.last_commit().ok(),
            _ => self.directory.lock().watermark.commit(),
        }
    }

    fn replace(&self, fill: &mut Fill<'_>) -> Result<Option<PathBuf>, StorageError> {
        self.swap_in(fill)
    }

    fn salvaged(&self, wanted: &KeyFilter<'_>) -> Result<Option<Box<dyn Engine>>, StorageError> {
        Ok(Some(Box::new(Salvaged::recover(self, self.place.beside(".scratch"), wanted)?)))
    }

    fn checkpoint(&self) -> Result<Checkpoint, StorageError> {
        // A checkpoint has to flush the write-ahead logs first.
        let _job = self.manual_jobs.read();
        Checkpoint::take(self.database()?.writable()?, &self.place)
    }

    fn free_bytes(&self) -> Result<Option<u64>, StorageError> {
        self.check_directory()?;
        if !dir::has_database(&self.dir()) {
            let text = format!("{} no longer contains a database", self.place.path.display());
            return Err(StorageError::Engine(text));
        }
        Ok(dir::free_bytes(&self.dir()))
    }

    fn used_bytes(&self) -> Result<Option<u64>, StorageError> {
        dir::used_bytes(&self.dir()).map(Some)
    }

    fn fit_to_disk(&self) {
        if self.check_writable().is_ok()
            && let Err(error) = self.check_log(&mut self.tail.lock(), false)
        {
            tracing::debug!(%error, "cannot save the writes of a lost log");
        }
        if let Err(error) = self.try_update_blob_cutoffs(compact::CUTOFF_TOLERANCE) {
            tracing::debug!(%error, "cannot adapt compactions to the free space");
        }
        if let Err(error) = self.flush_markers() {
            tracing::debug!(%error, "cannot flush deletion markers");
        }
    }

    fn compact(&self, is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        // Start with the families that tend to free the most space for the least work.
        let mut families = Family::ALL;
        families.sort_by_key(|family| !matches!(family, Family::Values | Family::History));
        self.compact_families(&families, is_cancelled)
    }

    fn compact_values(&self, is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        // A voter has a second copy of each strong value.
        self.compact_families(&[Family::Values, Family::Meta], is_cancelled)
    }

    fn defragment(&self, is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        self.rewrite_blobs(is_cancelled)
    }

    fn wipe(&self, is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        self.rewrite_all(is_cancelled)
    }

    fn stats(&self) -> Option<EngineStats> {
        self.database().ok().map(|database| self.stats_of(&database))
    }
}

fn commit_number(entry: Option<&Bytes>) -> u64 {
    entry.and_then(|bytes| bytes.first_chunk()).map_or(0, |number| u64::from_be_bytes(*number))
}

fn visit_all<D: DBAccess>(
    mut entries: DBRawIteratorWithThreadMode<'_, D>,
    from: &[u8],
    visit: &mut ScanVisitor<'_>,
) -> Result<(), StorageError> {
    entries.seek(from);
    while let Some((key, value)) = entries.item() {
        if visit(key, value).is_break() {
            return Ok(());
        }
        entries.next();
    }
    entries.status().map_err(read_error)
}

/// Smaller parts are not worth a thread.
const PART_BYTES_MIN: u64 = 1 << 20;
/// A split point may be off by 1/64 of the total size.
const MISS: u64 = 64;
/// The maximum length of a split key, which bounds the search.
const CUT_BYTES_MAX: usize = 64;

/// Implements [`Engine::cuts`] on top of the size estimate `bytes_before`.
fn cuts(parts: usize, bytes_before: impl Fn(&[u8]) -> u64) -> Vec<Vec<u8>> {
    let all = bytes_before(&[u8::MAX]);
    let parts = u64::try_from(parts).unwrap_or(u64::MAX).min(all / PART_BYTES_MIN);
    let mut cuts: Vec<_> = (1..parts).map(|n| cut(all, all / parts * n, &bytes_before)).collect();
    // Size estimates are not necessarily monotonic.
    cuts.sort_unstable();
    cuts.dedup();
    cuts
}

/// Finds a key with about `wanted` bytes of data before it, by binary search on each key byte.
fn cut(all: u64, wanted: u64, bytes_before: &impl Fn(&[u8]) -> u64) -> Vec<u8> {
    let mut cut = Vec::new();
    let bytes: Vec<u8> = (1..=u8::MAX).collect();
    while cut.len() < CUT_BYTES_MAX && wanted.saturating_sub(bytes_before(&cut)) > all / MISS {
        let fits = |next: &u8| bytes_before(&[&cut[..], &[*next]].concat()) <= wanted;
        let next = bytes.partition_point(fits);
        cut.push(u8::try_from(next).unwrap_or(u8::MAX));
    }
    cut
}

#[cfg(test)]
mod tests;
