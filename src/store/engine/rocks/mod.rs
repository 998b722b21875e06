//! The RocksDB engine, built on `OptimisticTransactionDB`.
//!
//! Small records are stored in compressed tables. Large values are stored in blob files, so that
//! routine compactions don't have to rewrite them.

mod background;
mod checkpoint;
mod compact;
mod cuts;
mod database;
mod dir;
mod formats;
mod latency;
mod log_format;
mod modes;
mod open;
mod replace;
mod salvage;
mod settings;
mod tail;
#[cfg(test)]
mod tests;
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
use rocksdb::{Cache, ErrorKind, OptimisticTransactionDB, Options, WriteBufferManager};
use tempfile::TempDir;

use crate::engine::pinned::{Pinned, unpin};
use crate::engine::{
    Changes, Engine, Family, Fill, KeyFilter, LAST_COMMIT, RecordVisitor, ScanStep, ScanVisitor,
    StorageError,
};
pub use checkpoint::Checkpoint;
use compact::BlobCutoffs;
use cuts::cuts;
use database::{Database, commit_number, read_options};
pub use formats::{DATABASE_DIR, DATABASE_DIRS, database_dir, upgrade_database_dir};
use kvs_runtime::blocking;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::EngineStats;
use latency::Latency;
use replace::DatabasePlace;
use salvage::Salvaged;
pub use settings::RocksSettings;
use tail::Tail;
use watermark::Watermark;

/// Closing waits up to five seconds for running reads to finish.
const CLOSE_TRIES: usize = 500;
const CLOSE_AGAIN: Duration = Duration::from_millis(10);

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

impl Rocks {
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
