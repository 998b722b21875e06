//! Replaces a damaged database with a new one that is built beside it.
//!
//! | directory | contents |
//! |---|---|
//! | `db-9.partial` | the new database, until it is complete |
//! | `db-9.new` | the complete one, until the old one is out of the way |
//! | `db-9.old` | the old one, until it is deleted or kept |
//! | `db-9.damaged` | the last old database that may have data that its replacement lacks |

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::{OpenedDirectory, Rocks, RocksSettings, dir};
use crate::engine::pinned::Pinned;
use crate::engine::{Engine as _, Fill, StorageError};

/// Room for the logs and compactions of the new database.
const SPARE_BYTES: u64 = 16 << 20;
/// The new database is written once and flushed at the end.
const NEW: RocksSettings = RocksSettings { sync: false, ..RocksSettings::OFFLINE };

/// Where a database is: the directory that contains it, and its name there.
pub(super) struct DatabasePlace {
    pub parent: Pinned,
    /// The path that it was opened by. Nothing may be changed through it.
    pub path: PathBuf,
}

impl DatabasePlace {
    pub(super) fn open(path: &Path) -> Result<Self, StorageError> {
        let parent = path.parent().filter(|it| *it != Path::new("")).unwrap_or(Path::new("."));
        let parent = fs::create_dir_all(parent).and_then(|()| Pinned::open(parent));
        Ok(Self { parent: parent.map_err(dir::failed(path))?, path: path.to_owned() })
    }

    /// The directory that has the database's name, followed by `suffix`.
    pub(super) fn beside(&self, suffix: &str) -> PathBuf {
        let mut name = self.path.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        self.parent.join(name)
    }

    /// Completes a replacement that was interrupted after the old database was moved away.
    pub(super) fn resume(&self) -> Result<(), StorageError> {
        let [current, new] = ["", ".new"].map(|suffix| self.beside(suffix));
        if !current.exists() && new.exists() {
            let _unused = dir::lock(&new)?;
            fs::rename(&new, current).map_err(dir::failed(&new))?;
        }
        Ok(())
    }
}

impl Rocks {
    /// Implements [`Engine::replace`](crate::engine::Engine::replace).
    pub(super) fn swap_in(&self, fill: &mut Fill<'_>) -> Result<Option<PathBuf>, StorageError> {
        let [current, partial, new, old, kept] =
            ["", ".partial", ".new", ".old", ".damaged"].map(|suffix| self.place.beside(suffix));
        self.check_directory()?;
        for leftover in [&partial, &new, &old] {
            let _ = fs::remove_dir_all(leftover);
        }
        self.check_space_to_copy()?;
        let built = Self::open_with(&partial, NEW).and_then(|target| {
            let keeps_old = fill(&target)?;
            target.flush()?;
            // Filling can take long.
            self.check_directory()?;
            Ok(keeps_old)
        });
        // Don't leave this to the next attempt, because the disk may be full.
        let keeps_old = built.inspect_err(|_| drop(fs::remove_dir_all(&partial)))?;
        let directory = OpenedDirectory::lock(&partial)?;
        self.close()?;
        fs::rename(&partial, &new)
            .and_then(|()| fs::rename(&current, &old))
            .and_then(|()| fs::rename(&new, &current))
            .and_then(|()| File::open(&*self.place.parent)?.sync_all())
            .map_err(dir::failed(&current))?;
        *self.directory.lock() = directory;
        *self.damage.lock() = None;
        // If these fail, they only waste space. One old copy is enough, or a failing disk fills up.
        let _ = fs::remove_dir_all(if keeps_old { &kept } else { &old });
        if keeps_old && fs::rename(&old, &kept).is_ok() {
            return Ok(Some(self.place.path.with_extension("damaged")));
        }
        Ok(None)
    }

    fn check_space_to_copy(&self) -> Result<(), StorageError> {
        let needed = dir::used_bytes(&self.dir())? + SPARE_BYTES;
        if dir::free_bytes(&self.dir()).is_none_or(|free| free >= needed) {
            return Ok(());
        }
        let mib = needed.div_ceil(1 << 20);
        let data_dir = self.place.path.parent().unwrap_or(&self.place.path).display();
        Err(StorageError::Full(format!(
            "a repair needs {mib} MiB of free space; make room, or stop the node, save its values \
             on another disk with `kvs export --from {data_dir} > FILE` and start it with an empty \
             data directory; once it serves, `kvs import FILE --changed --dry-run` shows what only \
             this node had, and `kvs import FILE` loads the values"
        )))
    }
}
