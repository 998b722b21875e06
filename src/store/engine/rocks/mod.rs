//! The RocksDB engine, on `OptimisticTransactionDB`. No other file knows rocksdb.
//!
//! Small records lie in `records`, compressed on the lower levels. Large values lie in the blob
//! files of `values`, so that compaction does not move them.

mod dir;
mod open;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::properties::PropName;
use rocksdb::{
    Cache, ColumnFamily, DB, DBAccess, DBRawIteratorWithThreadMode, ErrorKind,
    OptimisticTransactionDB, OptimisticTransactionOptions, Options, Range, ReadOptions,
    SingleThreaded, WriteBufferManager, WriteOptions,
};

use crate::store::disk::identity::OpenError;
use crate::store::engine::{Engine, EngineError, Family, Opened, Transaction, Visit};
use crate::telemetry::EngineFigures;
pub use open::RocksSettings;

/// Where a node keeps its database, below its data directory and in a backup. The number is the
/// version of the disk format: no kvs opens a database that it does not know.
pub const DATABASE_DIR: &str = "db-1";
/// How many data files are open at once, unless the settings say otherwise.
const DATA_FILES_MAX: u32 = 1024;
/// How often closing is tried while reads in progress hold the database, and the pause between:
/// five seconds together.
const CLOSE_TRIES: usize = 500;
const CLOSE_AGAIN: Duration = Duration::from_millis(10);

/// A database, as it was opened.
enum Database {
    Writable(OptimisticTransactionDB<SingleThreaded>, WriteOptions),
    /// Used for offline checks, and when the disk is too full to open the database for writing.
    ReadOnly(DB),
}

/// A RocksDB database that can be closed and opened again.
pub struct Rocks {
    /// The open database, or the error to return while it is closed. Readers clone the `Arc`, so
    /// the lock is only held briefly.
    database: RwLock<Result<Arc<Database>, EngineError>>,
    dir: PathBuf,
    settings: RocksSettings,
    /// Base options. Clones share their statistics, so the counters survive a reopen.
    statistics: Options,
    cache: Cache,
    buffers: WriteBufferManager,
    /// Held locked, as a database that is open for reads alone does not lock itself.
    _lock: File,
    /// Which directory it is: device and number.
    inode: Mutex<(u64, u64)>,
}

impl std::fmt::Debug for Rocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Rocks")
    }
}

impl From<rocksdb::Error> for EngineError {
    fn from(error: rocksdb::Error) -> Self {
        let text = error.to_string();
        // RocksDB's kind of error does not tell; the first two are the system's words
        let full = ["No space left on device", "Disk quota exceeded", "Space limit reached"];
        if full.iter().any(|words| text.contains(words)) {
            Self::Full(text)
        } else if text.contains("Too many open files") {
            Self::NoDescriptor(text)
        } else {
            Self::Failed(text)
        }
    }
}

/// The directory of the database in `dir`, a data directory or a backup, whether or not it is there.
///
/// # Errors
/// When there is only one of another format.
pub fn database_dir(dir: &Path) -> Result<PathBuf, OpenError> {
    let ours = dir.join(DATABASE_DIR);
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let is_other = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // the first versions had no number there
        name == "db" || name.strip_prefix("db-").is_some_and(|n| n.parse::<u32>().is_ok())
    };
    match entries.map(|entry| entry.path()).find(is_other) {
        Some(other) if !ours.exists() => Err(OpenError::OtherFormat(other)),
        _ => Ok(ours),
    }
}

impl Rocks {
    /// Opens the database in `dir`, or makes one, with `cache_bytes` of cache. With `sync`, commits
    /// wait for the disk.
    ///
    /// # Errors
    /// As for [`Self::open_with`].
    pub fn open(dir: &Path, cache_bytes: usize, sync: bool) -> Result<Self, EngineError> {
        Self::open_with(dir, RocksSettings { cache_bytes, data_files_max: DATA_FILES_MAX, sync })
    }

    /// Opens the database in `dir`, or makes one. A database on a full disk is opened for reads;
    /// then all writes fail with [`EngineError::Full`] until [`Engine::reopen`] succeeds.
    ///
    /// # Errors
    /// When another process has it open, or RocksDB cannot open it.
    pub fn open_with(dir: &Path, settings: RocksSettings) -> Result<Self, EngineError> {
        let rocks = Self::closed(dir, settings)?;
        dir::remove_probe(dir);
        let database = match dir::check_space(dir).and_then(|()| rocks.open_writable(true)) {
            Err(EngineError::Full(why)) if dir::has_database(dir) => {
                tracing::error!(
                    why,
                    "the disk is full: free space; until then this node serves reads alone"
                );
                rocks.open_read_only()?
            }
            opened => opened?,
        };
        rocks.set_database(Ok(Arc::new(database)));
        Ok(rocks)
    }

    /// Opens the database in `dir` for reads alone, and keeps other processes from it meanwhile.
    /// Changes nothing in the directory.
    ///
    /// # Errors
    /// When there is no database, another process has it open, or RocksDB cannot open it.
    pub fn open_unchanged(dir: &Path, settings: RocksSettings) -> Result<Self, EngineError> {
        if !dir::has_database(dir) {
            let text = format!("{} holds no data of a node", dir.display());
            return Err(EngineError::Failed(text));
        }
        let rocks = Self::closed(dir, settings)?;
        rocks.set_database(Ok(Arc::new(rocks.open_read_only()?)));
        Ok(rocks)
    }

    fn database(&self) -> Result<Arc<Database>, EngineError> {
        self.database.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_database(&self, database: Result<Arc<Database>, EngineError>) {
        *self.database.write().unwrap_or_else(PoisonError::into_inner) = database;
    }

    /// Closes the database once the reads in progress have ended. If they do not end, it stays
    /// open.
    fn close(&self) -> Result<(), EngineError> {
        let database = self.database();
        self.set_database(Err(EngineError::Reopening));
        let Ok(mut database) = database else { return Ok(()) };
        for _ in 0..CLOSE_TRIES {
            match Arc::try_unwrap(database) {
                Ok(_last_reference) => return Ok(()),
                Err(shared) => database = shared,
            }
            std::thread::sleep(CLOSE_AGAIN);
        }
        self.set_database(Ok(database));
        Err(EngineError::Failed("timed out after 5 s waiting for reads to finish".to_owned()))
    }
}

impl Database {
    fn family(&self, family: Family) -> &ColumnFamily {
        let handle = match self {
            Self::Writable(database, _) => database.cf_handle(family.name()),
            Self::ReadOnly(database) => database.cf_handle(family.name()),
        };
        handle.unwrap_or_else(|| unreachable!("a database is opened with all families"))
    }

    /// A number that RocksDB knows of a family; zero where it does not.
    fn property(&self, family: Family, name: &PropName) -> u64 {
        let family = self.family(family);
        let number = match self {
            Self::Writable(database, _) => database.property_int_value_cf(family, name),
            Self::ReadOnly(database) => database.property_int_value_cf(family, name),
        };
        number.ok().flatten().unwrap_or_default()
    }

    /// The number of the latest write of all.
    fn latest_write(&self) -> u64 {
        match self {
            Self::Writable(database, _) => database.latest_sequence_number(),
            Self::ReadOnly(database) => database.latest_sequence_number(),
        }
    }

    /// What the entries of a family before `to` take on the disk, about.
    fn bytes_before(&self, family: Family, to: &[u8]) -> u64 {
        let family = self.family(family);
        let range = [Range::new(&[], to)];
        let sizes = match self {
            Self::Writable(database, _) => database.get_approximate_sizes_cf(family, &range),
            Self::ReadOnly(database) => database.get_approximate_sizes_cf(family, &range),
        };
        sizes.iter().sum()
    }
}

impl Engine for Rocks {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let database = self.database()?;
        let family = database.family(family);
        let value = match &*database {
            Database::Writable(db, _) => db.get_cf(family, key),
            Database::ReadOnly(db) => db.get_cf(family, key),
        };
        Ok(value?.map(Bytes::from))
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), EngineError> {
        let mut options = ReadOptions::default();
        if let Some(to) = to {
            options.set_iterate_upper_bound(to);
        }
        let database = self.database()?;
        let family = database.family(family);
        match &*database {
            Database::Writable(db, _) => {
                visit_all(db.raw_iterator_cf_opt(family, options), from, visit)
            }
            Database::ReadOnly(db) => {
                visit_all(db.raw_iterator_cf_opt(family, options), from, visit)
            }
        }
    }

    fn cuts(&self, family: Family, parts: usize) -> Vec<Vec<u8>> {
        let Ok(database) = self.database() else { return Vec::new() };
        cuts(parts, |to| database.bytes_before(family, to))
    }

    fn opened(&self) -> Result<Box<dyn Opened + '_>, EngineError> {
        let database = self.database()?;
        if matches!(*database, Database::ReadOnly(_)) {
            return Err(EngineError::Full("the database is read-only".to_owned()));
        }
        Ok(Box::new(database))
    }

    /// After a failed write or flush RocksDB refuses writes until it is opened again, even when the
    /// cause is gone. Opening takes room on the disk, since the logs are written to tables. Without
    /// that room the database stays open, or is opened, for reads.
    fn reopen(&self) -> Result<(), EngineError> {
        dir::probe_space(&self.dir)?;
        if !dir::has_database(&self.dir) {
            // a directory that is empty now has lost its disk: do not make a new database in it
            let text = format!("{} holds no database any more", self.dir.display());
            return Err(EngineError::Failed(text));
        }
        self.close()?;
        let opened = self.open_writable(false).map(Arc::new);
        match &opened {
            Ok(_) => {
                *self.inode.lock().unwrap_or_else(PoisonError::into_inner) = dir::inode(&self.dir)?;
                self.set_database(opened.clone());
            }
            Err(full @ EngineError::Full(_)) => {
                self.set_database(self.open_read_only().map(Arc::new).map_err(|_| full.clone()));
            }
            Err(_) => {}
        }
        opened.map(drop)
    }

    fn copy_to(&self, dir: &Path) -> Result<(), EngineError> {
        match &*self.database()? {
            Database::Writable(db, _) => Ok(Checkpoint::new(db)?.create_checkpoint(dir)?),
            // it could be copied only after its logs were written to tables
            Database::ReadOnly(_) => Err(EngineError::Full("the database is read-only".to_owned())),
        }
    }

    fn leave_note(&self, note: &[u8]) -> Result<(), EngineError> {
        let latest = self.database()?.latest_write();
        dir::leave_note(&self.dir, latest, note)
            .map_err(|error| EngineError::Failed(error.to_string()))
    }

    fn take_note(&self) -> Option<Vec<u8>> {
        dir::take_note(&self.dir, self.database().ok()?.latest_write())
    }

    fn free_bytes(&self) -> Result<Option<u64>, EngineError> {
        let found = dir::inode(&self.dir)?;
        if found != *self.inode.lock().unwrap_or_else(PoisonError::into_inner)
            || !dir::has_database(&self.dir)
        {
            let text = format!("{} is not the directory that was opened", self.dir.display());
            return Err(EngineError::Failed(text));
        }
        Ok(dir::free_bytes(&self.dir))
    }

    fn used_bytes(&self) -> Result<Option<u64>, EngineError> {
        dir::used_bytes(&self.dir).map(Some)
    }

    fn figures(&self) -> Option<EngineFigures> {
        self.database().ok().map(|database| self.figures_of(&database))
    }
}

impl Opened for Arc<Database> {
    fn begin(&self) -> Box<dyn Transaction + '_> {
        let options = OptimisticTransactionOptions::default();
        let Database::Writable(open, write) = &**self else {
            unreachable!("only a database that is open for writes is kept open for them")
        };
        let transaction = open.transaction_opt(write, &options);
        Box::new(RocksTransaction { database: self, transaction })
    }
}

struct RocksTransaction<'a> {
    database: &'a Database,
    transaction: rocksdb::Transaction<'a, OptimisticTransactionDB<SingleThreaded>>,
}

impl Transaction for RocksTransaction<'_> {
    fn get_for_update(&mut self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let family = self.database.family(family);
        Ok(self.transaction.get_for_update_cf(family, key, true)?.map(Bytes::from))
    }

    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        Ok(self.transaction.put_cf(self.database.family(family), key, value)?)
    }

    fn delete(&mut self, family: Family, key: &[u8]) -> Result<(), EngineError> {
        Ok(self.transaction.delete_cf(self.database.family(family), key)?)
    }

    fn commit(self: Box<Self>) -> Result<(), EngineError> {
        self.transaction.commit().map_err(|error| {
            assert!(error.kind() != ErrorKind::Busy, "conflict despite a single writer: {error}");
            error.into()
        })
    }
}

/// Visits the entries from `from` on.
fn visit_all<D: DBAccess>(
    mut entries: DBRawIteratorWithThreadMode<'_, D>,
    from: &[u8],
    visit: &mut Visit<'_>,
) -> Result<(), EngineError> {
    entries.seek(from);
    while let Some((key, value)) = entries.item() {
        if visit(key, value).is_break() {
            return Ok(());
        }
        entries.next();
    }
    Ok(entries.status()?)
}

/// What is smaller is not worth cutting.
const PART_BYTES_MIN: u64 = 1 << 20;
/// A cut may be off by this part of all.
const MISS: u64 = 64;
/// No cut is longer: deeper in, the keys of a part are alike.
const CUT_BYTES_MAX: usize = 64;

/// See [`super::Engine::cuts`]; `bytes_before` tells what lies before a key.
fn cuts(parts: usize, bytes_before: impl Fn(&[u8]) -> u64) -> Vec<Vec<u8>> {
    let all = bytes_before(&[u8::MAX]);
    let parts = u64::try_from(parts).unwrap_or(u64::MAX).min(all / PART_BYTES_MIN);
    let mut cuts: Vec<_> = (1..parts).map(|n| cut(all, all / parts * n, &bytes_before)).collect();
    // sizes are estimates, and need not grow from key to key
    cuts.sort_unstable();
    cuts.dedup();
    cuts
}

/// A key with about `wanted` bytes before it, found byte by byte.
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
