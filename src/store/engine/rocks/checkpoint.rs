//! A point-in-time copy of the database, made of hard links in `db-9.checkpoint`.

use std::fs;
use std::path::PathBuf;

use rocksdb::OptimisticTransactionDB;

use super::dir;
use super::replace::DatabasePlace;
use crate::engine::StorageError;
use crate::engine::pinned::Pinned;

/// A database that shares its files with the node's. It stays until it is removed.
#[derive(Debug)]
pub struct Checkpoint {
    /// RocksDB builds the database in a directory of its own, which is also in this one.
    dir: PathBuf,
    /// The path leads through this.
    _parent: Pinned,
}

impl Checkpoint {
    pub(super) fn beside(place: &DatabasePlace) -> Self {
        Self { dir: place.beside(".checkpoint"), _parent: place.parent.clone() }
    }

    pub(super) fn take(
        database: &OptimisticTransactionDB,
        place: &DatabasePlace,
    ) -> Result<Self, StorageError> {
        let checkpoint = Self::beside(place);
        checkpoint.remove();
        fs::create_dir(&checkpoint.dir).map_err(dir::failed(&checkpoint.dir))?;
        rocksdb::checkpoint::Checkpoint::new(database)
            .and_then(|it| it.create_checkpoint(checkpoint.path()))
            .inspect_err(|_| checkpoint.remove())?;
        Ok(checkpoint)
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir.join("db")
    }

    pub(crate) fn free_bytes(&self) -> Option<u64> {
        dir::free_bytes(&self.dir)
    }

    pub(crate) fn remove(&self) {
        // The next checkpoint or start removes what is left.
        let _ = fs::remove_dir_all(&self.dir);
    }
}
