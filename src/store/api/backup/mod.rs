//! Online backups.
//!
//! ```text
//! NAME/backup.json    the manifest, with the size and hash of each file
//! NAME/db-9/          a point-in-time copy of the database
//! ```
//!
//! The manifest is written last, after the copy has been verified, and only then is the directory
//! renamed into place. A directory with a manifest is therefore always a complete backup. It shares
//! no file with the node or with another backup, so one flipped bit spoils at most one of them.

mod close;
mod make;
mod restore;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::engine::rocks::RocksSettings;
use crate::engine::rocks::{DATABASE_DIRS, database_dir};
pub use crate::types::BackupError;
pub use close::closed_key;
use kvs_core::model::Timestamp;
use kvs_runtime::clock::Clock;
pub use make::{Groups, Snapshot};
pub use restore::restore;

const MANIFEST: &str = "backup.json";
/// The manifest's format version.
const FORMAT: u32 = 1;
/// The suffix of a directory that is still being backed up or restored.
const PARTIAL: &str = ".partial";
/// A copy is only read once, so a small cache will do and leaves memory for the running node.
const COPY: RocksSettings = RocksSettings::OFFLINE;

/// A backup's manifest.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    format: u32,
    /// Orders the backups in a directory, since the clock may have been wrong for some of them.
    #[serde(default)]
    sequence: u64,
    /// When the backup was taken, according to the node's clock.
    #[serde(with = "rfc3339")]
    pub made_at: Timestamp,
    /// The node that was backed up.
    pub node: Uuid,
    /// The node's cluster, or `None` if it never joined one.
    pub cluster: Option<Uuid>,
    /// Whether `backup.every` triggered this backup. Only scheduled backups are pruned.
    pub scheduled: bool,
    /// The number of live records.
    pub keys: u64,
    /// Whether the voters did not confirm the strong keys. They may then be out of date, and a group
    /// may have only a part of a transaction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    files: BTreeMap<String, FileSum>,
}

/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FileSum {
    bytes: u64,
    /// BLAKE3, hexadecimal.
    blake3: String,
}

mod rfc3339 {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use kvs_core::model::Timestamp;

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
    pub(super) fn serialize<S: Serializer>(at: &Timestamp, to: S) -> Result<S::Ok, S::Error> {
        at.rfc3339().serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Timestamp, D::Error> {
        let text = String::deserialize(from)?;
        Timestamp::from_rfc3339(&text).ok_or_else(|| D::Error::custom("invalid time"))
    }
}

/// Returns a `map_err` adapter that adds `path` to an I/O error and preserves its kind.
fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

impl Backup {
    /// Returns the files of the backup in `dir` that differ from its manifest. Data files are left
    /// out, because their checksums are verified on every read. A damaged log merely looks shorter.
    pub fn damaged_logs(&self, dir: &Path) -> Vec<PathBuf> {
        let mut damaged = Vec::new();
        let Ok(database) = database_dir(dir) else { return damaged };
        for (name, sum) in &self.files {
            let path = database.join(name);
            if path.extension().is_some_and(|kind| kind == "sst" || kind == "blob") {
                continue;
            }
            if hash(&path).ok().as_ref() != Some(sum) {
                damaged.push(path);
            }
        }
        damaged
    }

    /// The total size of the backup's files.
    pub fn bytes(&self) -> u64 {
        self.files.values().map(|file| file.bytes).sum()
    }

    /// Reads the manifest in `dir`. Returns `None` if it is missing, corrupt or unsupported.
    pub fn of(dir: &Path) -> Option<Self> {
        let text = fs::read(dir.join(MANIFEST)).ok()?;
        serde_json::from_slice(&text).ok().filter(|found: &Self| found.format == FORMAT)
    }
}

/// Whether a directory with this name would be taken for a part of another backup, or for an
/// unfinished one.
pub fn is_reserved(name: &str) -> bool {
    DATABASE_DIRS.contains(&name) || name.ends_with(PARTIAL)
}

/// Checks that a directory may be opened for writing.
///
/// # Errors
/// Fails if `dir` is a backup.
pub fn refuse_backup(dir: &Path) -> Result<(), BackupError> {
    if dir.join(MANIFEST).exists() { Err(BackupError::IsBackup(dir.to_owned())) } else { Ok(()) }
}

/// Compares a backup with its manifest.
///
/// # Errors
/// Fails if `dir` is a backup with damage that reading its database does not reveal.
pub fn check_manifest(dir: &Path) -> Result<(), BackupError> {
    if !dir.join(MANIFEST).exists() {
        return Ok(());
    }
    let backup = Backup::of(dir).ok_or_else(|| BackupError::NoBackup(dir.to_owned()))?;
    backup.damaged_logs(dir).pop().map_or(Ok(()), |log| Err(BackupError::Damaged(log, "damaged")))
}

/// Lists the backups in `dir` with their names, newest first.
fn list(dir: &Path) -> Vec<(String, Backup)> {
    let mut found = Vec::new();
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for entry in entries.take(LISTED_MAX) {
        let name = entry.file_name().to_string_lossy().into_owned();
        found.extend(Backup::of(&entry.path()).map(|backup| (name, backup)));
    }
    found.sort_by(|(a, left), (b, right)| {
        (right.sequence, right.made_at, b).cmp(&(left.sequence, left.made_at, a))
    });
    found
}

/// The maximum number of directory entries that [`list`] examines.
const LISTED_MAX: usize = 10_000;

/// Deletes all but the newest `keep` scheduled backups in `dir`.
fn delete_old(dir: &Path, keep: usize, step: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    assert!(keep > 0, "the latest backup must be kept");
    let scheduled = list(dir).into_iter().filter(|(_, backup)| backup.scheduled);
    for (name, _) in scheduled.skip(keep) {
        let path = dir.join(name);
        // Remove the manifest first, so a half-deleted backup never looks complete.
        remove(&path.join(MANIFEST), |path| fs::remove_file(path))?;
        remove_backup(&path, step)?;
    }
    Ok(())
}

/// Removes a backup, if there is one. That can take long, so each file is a `step`.
fn remove_backup(dir: &Path, step: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
    let files = database_dir(dir).into_iter().flat_map(fs::read_dir);
    for file in files.flatten().flatten() {
        // If this fails, so does the last call.
        let _ = fs::remove_file(file.path());
        step()?;
    }
    remove(dir, |path| fs::remove_dir_all(path))
}

fn remove(path: &Path, how: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    match how(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(at(path)),
    }
}

fn hash(path: &Path) -> io::Result<FileSum> {
    let mut hasher = blake3::Hasher::new();
    let bytes = io::copy(&mut File::open(path)?, &mut hasher)?;
    Ok(FileSum { bytes, blake3: hasher.finalize().to_string() })
}

/// Syncs the directory that contains `path`.
fn sync_dir(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

/// Returns a backup name based on the current time, such as `2026-12-20T223000Z`.
pub fn name_at(clock: &Clock) -> String {
    let text = clock.now().rfc3339().replace(':', "");
    let seconds = text.split('.').next().unwrap_or_default();
    format!("{seconds}Z")
}

#[cfg(test)]
mod tests;
