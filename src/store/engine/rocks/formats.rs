//! The name of the database's directory, which says what format it has.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::dir;
use super::replace::DatabasePlace;
use crate::engine::OpenError;

/// The database's subdirectory in a data directory or backup. The number is the disk format
/// version, which keeps kvs from opening a format it doesn't support.
pub const DATABASE_DIR: &str = "db-9";
/// The formats that can be read. A node migrates the older one.
pub const DATABASE_DIRS: [&str; 2] = ["db-8", DATABASE_DIR];

/// Returns the database path in a data directory or backup. The path may not exist yet.
///
/// # Errors
/// Fails if the newest database in `dir` has an unknown format.
pub fn database_dir(dir: &Path) -> Result<PathBuf, OpenError> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // An older one may be a leftover from before an upgrade.
    let newest = entries.filter_map(|path| Some((format_of(&path)?, path))).max();
    let Some((format, path)) = newest else { return Ok(dir.join(DATABASE_DIR)) };
    let known = DATABASE_DIRS.map(|name| dir.join(name));
    known.into_iter().find(|it| format_of(it) == Some(format)).ok_or(OpenError::OtherFormat(path))
}

/// Like [`database_dir`], for a node that is about to change the data. An older database first gets
/// the current name, so that the release which wrote it refuses it from now on.
///
/// # Errors
/// Also fails if the older database is in use, or cannot be renamed.
pub fn upgrade_database_dir(dir: &Path) -> Result<PathBuf, OpenError> {
    let (found, ours) = (database_dir(dir)?, dir.join(DATABASE_DIR));
    if found != ours {
        let place = DatabasePlace::open(&found)?;
        place.resume()?;
        let _unused = dir::lock(&found)?;
        // Nothing would remove these under their old names. None has data of its own.
        for suffix in [".partial", ".new", ".checkpoint"] {
            let _ = fs::remove_dir_all(place.beside(suffix));
        }
        fs::rename(&found, &ours).map_err(dir::failed(&found))?;
    }
    // An earlier start may have been killed between the rename and this.
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(dir::failed(dir))?;
    Ok(ours)
}

fn format_of(database: &Path) -> Option<u32> {
    match database.file_name()?.to_str()? {
        // Early builds used a name without a number.
        "db" => Some(0),
        // An interrupted repair can leave the only database under a name that ends in `.new`.
        name => name.strip_prefix("db-")?.trim_end_matches(".new").parse().ok(),
    }
}
