//! The ways to open a database: for a node, for a check, for a repair and from a backup.

use std::path::Path;
use std::sync::Arc;

use super::checkpoint::Checkpoint;
use super::salvage::Salvaged;
use super::settings::RocksSettings;
use super::watermark::Watermark;
use super::{Rocks, dir, log_format};
use crate::engine::{Engine, StorageError};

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
}
