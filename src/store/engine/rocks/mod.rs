//! The RocksDB engine, on `OptimisticTransactionDB`. No other file knows rocksdb.
//!
//! Small records lie in `records`, compressed on the lower levels. Large values lie in the blob
//! files of `values`, so that compaction does not move them.

mod lock;
mod note;
mod open;
mod room;
mod scan;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::properties::PropName;
use rocksdb::{
    ColumnFamily, DB, ErrorKind, OptimisticTransactionDB, OptimisticTransactionOptions,
    ReadOptions, SingleThreaded, WriteOptions,
};

use crate::store::disk::identity::OpenError;
use crate::store::engine::{Engine, EngineError, Family, Opened, Transaction, Visit};
use crate::telemetry::EngineFigures;
use open::Opening;
pub use open::RocksSettings;
use scan::visit_all;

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
    /// For reads and writes.
    Open(OptimisticTransactionDB<SingleThreaded>),
    /// For reads, as the disk has no room to open it for writes.
    ReadOnly(DB),
}

/// A RocksDB database that can be closed and opened again.
pub struct Rocks {
    access: RwLock<Access>,
    dir: PathBuf,
    opening: Opening,
    sync: bool,
    /// Held locked, as a database that is open for reads alone does not lock itself.
    _lock: File,
    /// Which directory it is: device and number.
    found: Mutex<(u64, u64)>,
}

/// Its lock is held for moments only: each read takes a share of the database along.
enum Access {
    Open(Arc<Database>),
    /// It is being opened, or that failed; `full`: since the disk is full.
    Closed {
        full: bool,
    },
}

impl std::fmt::Debug for Rocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Rocks")
    }
}

fn failed(error: &rocksdb::Error) -> EngineError {
    let text = error.to_string();
    // RocksDB's kind of error does not tell; the first two are the system's words
    let full = ["No space left on device", "Disk quota exceeded", "Space limit reached"];
    if full.iter().any(|words| text.contains(words)) {
        EngineError::Full(text)
    } else if text.contains("Too many open files") {
        EngineError::NoDescriptor(text)
    } else {
        EngineError::Failed(text)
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
        let lock = lock::take(dir)?;
        let found = room::number(dir)?;
        let opening = Opening::new(settings);
        room::clean(dir);
        let database = match room::is_enough(dir).and_then(|()| opening.open(dir, true)) {
            Err(EngineError::Full(why)) if room::holds_database(dir) => {
                tracing::error!(
                    why,
                    "the disk is full: free space; until then this node serves reads alone"
                );
                opening.open_reads(dir)?
            }
            opened => opened?,
        };
        let access = RwLock::new(Access::Open(Arc::new(database)));
        let found = Mutex::new(found);
        let sync = settings.sync;
        Ok(Self { access, dir: dir.to_owned(), opening, sync, _lock: lock, found })
    }

    /// Opens the database in `dir` for reads alone, and keeps other processes from it meanwhile.
    /// Changes nothing in the directory.
    ///
    /// # Errors
    /// When there is no database, another process has it open, or RocksDB cannot open it.
    pub fn open_unchanged(dir: &Path, settings: RocksSettings) -> Result<Self, EngineError> {
        if !room::holds_database(dir) {
            let text = format!("{} holds no data of a node", dir.display());
            return Err(EngineError::Failed(text));
        }
        let (lock, found) = (lock::take(dir)?, room::number(dir)?);
        let opening = Opening::new(settings);
        let access = RwLock::new(Access::Open(Arc::new(opening.open_reads(dir)?)));
        let (dir, sync, found) = (dir.to_owned(), settings.sync, Mutex::new(found));
        Ok(Self { access, dir, opening, sync, _lock: lock, found })
    }

    fn database(&self) -> Result<Arc<Database>, EngineError> {
        match &*self.access.read().unwrap_or_else(PoisonError::into_inner) {
            Access::Open(database) => Ok(Arc::clone(database)),
            Access::Closed { full: true } => {
                Err(EngineError::Full("the database is being opened again".to_owned()))
            }
            Access::Closed { full: false } => Err(EngineError::Reopening),
        }
    }

    fn set_access(&self, access: Access) -> Access {
        let mut held = self.access.write().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut held, access)
    }

    /// Closes the database once the reads in progress have ended. If they do not end, it stays
    /// open.
    fn close(&self) -> Result<(), EngineError> {
        let Access::Open(mut database) = self.set_access(Access::Closed { full: false }) else {
            return Ok(());
        };
        for _ in 0..CLOSE_TRIES {
            match Arc::try_unwrap(database) {
                Ok(last) => {
                    drop(last);
                    return Ok(());
                }
                Err(shared) => database = shared,
            }
            std::thread::sleep(CLOSE_AGAIN);
        }
        self.set_access(Access::Open(database));
        Err(EngineError::Failed(
            "reads that take longer than 5 s keep the database open".to_owned(),
        ))
    }
}

impl Database {
    fn family(&self, family: Family) -> &ColumnFamily {
        let handle = match self {
            Self::Open(database) => database.cf_handle(family.name()),
            Self::ReadOnly(database) => database.cf_handle(family.name()),
        };
        handle.unwrap_or_else(|| unreachable!("a database is opened with all families"))
    }

    /// A number that RocksDB knows of a family; zero where it does not.
    fn number(&self, family: Family, name: &PropName) -> u64 {
        let family = self.family(family);
        let number = match self {
            Self::Open(database) => database.property_int_value_cf(family, name),
            Self::ReadOnly(database) => database.property_int_value_cf(family, name),
        };
        number.ok().flatten().unwrap_or_default()
    }

    /// The number of the latest write of all.
    fn latest_write(&self) -> u64 {
        match self {
            Self::Open(database) => database.latest_sequence_number(),
            Self::ReadOnly(database) => database.latest_sequence_number(),
        }
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let family = self.family(family);
        let value = match self {
            Self::Open(database) => database.get_cf(family, key),
            Self::ReadOnly(database) => database.get_cf(family, key),
        };
        value.map_err(|error| failed(&error))
    }
}

impl Engine for Rocks {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.database()?.get(family, key)?.map(Bytes::from))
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
            Database::Open(db) => visit_all(db.raw_iterator_cf_opt(family, options), from, visit),
            Database::ReadOnly(db) => {
                visit_all(db.raw_iterator_cf_opt(family, options), from, visit)
            }
        }
    }

    fn cuts(&self, family: Family, parts: usize) -> Vec<Vec<u8>> {
        let Ok(database) = self.database() else { return Vec::new() };
        scan::cuts(parts, |to| database.bytes_before(family, to))
    }

    fn opened(&self) -> Result<Box<dyn Opened + '_>, EngineError> {
        let database = self.database()?;
        if matches!(*database, Database::ReadOnly(_)) {
            return Err(EngineError::Full("the database is open for reads alone".to_owned()));
        }
        Ok(Box::new(OpenedDatabase { database, sync: self.sync }))
    }

    /// After a failed write or flush RocksDB refuses writes until it is opened again, even when the
    /// cause is gone. Opening takes room on the disk, since the logs are written to tables. Without
    /// that room the database stays open, or is opened, for reads.
    fn reopen(&self) -> Result<(), EngineError> {
        room::find(&self.dir)?;
        if !room::holds_database(&self.dir) {
            // a directory that is empty now has lost its disk: do not make a new database in it
            let text = format!("{} holds no database any more", self.dir.display());
            return Err(EngineError::Failed(text));
        }
        self.close()?;
        let failure = match self.opening.open(&self.dir, false) {
            Ok(database) => {
                *self.found.lock().unwrap_or_else(PoisonError::into_inner) =
                    room::number(&self.dir)?;
                self.set_access(Access::Open(Arc::new(database)));
                return Ok(());
            }
            Err(error) => error,
        };
        let full = matches!(failure, EngineError::Full(_));
        let reads = if full { self.opening.open_reads(&self.dir).ok() } else { None };
        self.set_access(match reads {
            Some(database) => Access::Open(Arc::new(database)),
            None => Access::Closed { full },
        });
        Err(failure)
    }

    fn copy_to(&self, dir: &Path) -> Result<(), EngineError> {
        match &*self.database()? {
            Database::Open(open) => {
                let checkpoint = Checkpoint::new(open).map_err(|error| failed(&error))?;
                checkpoint.create_checkpoint(dir).map_err(|error| failed(&error))
            }
            // it could be copied only after its logs were written to tables
            Database::ReadOnly(_) => {
                Err(EngineError::Full("the database is open for reads alone".to_owned()))
            }
        }
    }

    fn leave_note(&self, note: &[u8]) -> Result<(), EngineError> {
        let latest = self.database()?.latest_write();
        note::leave(&self.dir, latest, note).map_err(|error| EngineError::Failed(error.to_string()))
    }

    fn take_note(&self) -> Option<Vec<u8>> {
        note::take(&self.dir, self.database().ok()?.latest_write())
    }

    fn free_bytes(&self) -> Result<Option<u64>, EngineError> {
        let found = room::number(&self.dir)?;
        if found != *self.found.lock().unwrap_or_else(PoisonError::into_inner)
            || !room::holds_database(&self.dir)
        {
            let text = format!("{} is not the directory that was opened", self.dir.display());
            return Err(EngineError::Failed(text));
        }
        Ok(room::free_bytes(&self.dir))
    }

    fn used_bytes(&self) -> Result<Option<u64>, EngineError> {
        room::used_bytes(&self.dir).map(Some)
    }

    fn figures(&self) -> Option<EngineFigures> {
        self.database().ok().map(|database| self.opening.figures(&database))
    }
}

struct OpenedDatabase {
    database: Arc<Database>,
    sync: bool,
}

impl Opened for OpenedDatabase {
    fn begin(&self) -> Box<dyn Transaction + '_> {
        let mut write = WriteOptions::default();
        write.set_sync(self.sync);
        let options = OptimisticTransactionOptions::default();
        let Database::Open(open) = &*self.database else {
            unreachable!("only a database that is open for writes is kept open for them")
        };
        let transaction = open.transaction_opt(&write, &options);
        Box::new(RocksTransaction { database: &self.database, transaction })
    }
}

struct RocksTransaction<'a> {
    database: &'a Database,
    transaction: rocksdb::Transaction<'a, OptimisticTransactionDB<SingleThreaded>>,
}

impl Transaction for RocksTransaction<'_> {
    fn get_for_update(&mut self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let family = self.database.family(family);
        let value =
            self.transaction.get_for_update_cf(family, key, true).map_err(|e| failed(&e))?;
        Ok(value.map(Bytes::from))
    }

    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let family = self.database.family(family);
        self.transaction.put_cf(family, key, value).map_err(|e| failed(&e))
    }

    fn delete(&mut self, family: Family, key: &[u8]) -> Result<(), EngineError> {
        let family = self.database.family(family);
        self.transaction.delete_cf(family, key).map_err(|e| failed(&e))
    }

    fn commit(self: Box<Self>) -> Result<(), EngineError> {
        self.transaction.commit().map_err(|error| {
            assert!(
                error.kind() != ErrorKind::Busy,
                "a conflict, though there is one writer only: {error}"
            );
            failed(&error)
        })
    }
}

#[cfg(test)]
mod tests;
