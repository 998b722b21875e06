//! Replaces a damaged database with a new one that is built beside it.
//!
//! | directory | contents |
//! |---|---|
//! | `db-3.partial` | the new database, until it is complete |
//! | `db-3.new` | the complete one, until the old one is out of the way |
//! | `db-3.damaged-N` | the files of an old one, if some of its data could not be copied |

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::{Directory, Rocks, RocksSettings, dir};
use crate::store::engine::{Engine as _, Fill, StorageError};
use crate::store::lock;

/// Room for the logs and compactions of the new database.
const SPARE_BYTES: u64 = 16 << 20;
/// The new database is written once and flushed at the end.
const NEW: RocksSettings = RocksSettings { cache_bytes: 8 << 20, data_files_max: 64, sync: false };

/// Completes a replacement that was interrupted after the old database was moved away.
pub(super) fn resume(dir: &Path) -> Result<(), StorageError> {
    let new = dir::sibling(dir, "new");
    if !dir.exists() && new.exists() {
        let _unused = dir::lock(&new)?;
        fs::rename(&new, dir).map_err(dir::failed(&new))?;
    }
    Ok(())
}

impl Rocks {
    /// Builds the new database and moves it into place. Returns where the old one is now.
    pub(super) fn swap_in(&self, fill: &mut Fill<'_>) -> Result<PathBuf, StorageError> {
        let [partial, new] = ["partial", "new"].map(|suffix| dir::sibling(&self.dir, suffix));
        for leftover in [&partial, &new] {
            let _ = fs::remove_dir_all(leftover);
        }
        let needed = dir::used_bytes(&self.dir)? + SPARE_BYTES;
        if dir::free_bytes(&self.dir).is_some_and(|free| free < needed) {
            let mib = needed.div_ceil(1 << 20);
            return Err(StorageError::Full(format!(
                "a repair needs {mib} MiB of free space; make room, or save the values with `kvs \
                 export --from` and start with an empty data directory"
            )));
        }
        let built = Self::open_with(&partial, NEW).and_then(|target| {
            fill(&target)?;
            target.flush()
        });
        if let Err(error) = built {
            // Don't leave this to the next attempt, because the disk may be full.
            let _ = fs::remove_dir_all(&partial);
            return Err(error);
        }
        let directory = Directory::lock(&partial)?;
        self.close()?;
        let names = (1..u32::MAX).map(|n| dir::sibling(&self.dir, &format!("damaged-{n}")));
        let old = names.into_iter().find(|path| !path.exists()).unwrap_or_default();
        fs::rename(&partial, &new)
            .and_then(|()| fs::rename(&self.dir, &old))
            .and_then(|()| fs::rename(&new, &self.dir))
            .and_then(|()| File::open(self.dir.join(".."))?.sync_all())
            .map_err(dir::failed(&self.dir))?;
        *lock(&self.directory) = directory;
        Ok(old)
    }
}
