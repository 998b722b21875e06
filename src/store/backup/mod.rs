//! Backups: copies of a node's data, made while it works.
//!
//! ```text
//!     NAME/backup.json    what the backup is, and the size and hash of each file
//!     NAME/db-1/          the database as it stood at one moment
//! ```
//! Promises that a directory with `backup.json` is a whole backup, in which everything agreed when
//! it was made: that file comes last, and the directory gets its name only then. Files are links to
//! those of the database where both lie on one file system, so a backup there takes little room at
//! first.

mod restore;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use restore::restore;

use super::Store;
use super::disk::identity::OpenError;
use super::engine::EngineError;
use super::rocks::{DATABASE_DIR, Rocks, RocksSettings};
use super::verify::{VerifyNews, verify};
use crate::clock::Clock;
use crate::model::Timestamp;

/// The file that describes a backup.
const MANIFEST: &str = "backup.json";
/// The format of `backup.json`.
const FORMAT: u32 = 1;
/// What the names of unfinished backups and restored databases end with.
const PARTIAL: &str = ".partial";
/// How a copy is opened: it is read once, beside a node that needs its memory.
const COPY: RocksSettings = RocksSettings { cache_bytes: 8 << 20, data_files_max: 64, sync: true };

/// What a backup is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    format: u32,
    /// When it was made, by the clock of its node.
    #[serde(with = "rfc3339")]
    pub made_at: Timestamp,
    /// The id of its node.
    pub node: Uuid,
    /// The cluster of the data; `None` for those of a node that was never part of one.
    pub cluster: Option<Uuid>,
    /// Whether the node made it by itself (`backup.every`), and deletes it when its time is over.
    pub scheduled: bool,
    /// Live records.
    pub keys: u64,
    files: BTreeMap<String, FileSum>,
}

/// What a file must hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FileSum {
    bytes: u64,
    /// BLAKE3, hexadecimal.
    blake3: String,
}

/// Times as people write them.
mod rfc3339 {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::model::Timestamp;

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde demands")]
    pub fn serialize<S: Serializer>(at: &Timestamp, to: S) -> Result<S::Ok, S::Error> {
        at.rfc3339().serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Timestamp, D::Error> {
        let text = String::deserialize(from)?;
        Timestamp::from_rfc3339(&text).ok_or_else(|| D::Error::custom("not a time"))
    }
}

/// Returns a `map_err` adapter that adds `path` to an I/O error and preserves its kind.
fn at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Why there is no backup. Nothing is left of it but, at most, a directory that ends with
/// `.partial`, which the next attempt under that name removes.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// One has that name already.
    #[error("{0} is there already; choose another name")]
    Exists(PathBuf),
    /// The database cannot be copied, or its copy cannot be read.
    #[error("the database cannot be copied: {0}")]
    Engine(#[from] EngineError),
    /// A file or directory cannot be written.
    #[error(transparent)]
    File(#[from] io::Error),
    /// The copy cannot be verified.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The directory is no backup.
    #[error(
        "{0} is no backup: `backup.json` is missing, damaged, or of a newer kvs; name a directory \
         that `kvs backup` made"
    )]
    NoBackup(PathBuf),
    /// A file of it does not hold what it held when the backup was made.
    #[error("{0} is {1}; use another backup")]
    Damaged(PathBuf, &'static str),
    /// There are data already.
    #[error("{0} holds the data of a node; name an empty directory")]
    NotEmpty(PathBuf),
    /// The new cluster is the one of the backup.
    #[error(
        "the secret file is that of the cluster that the backup belongs to; make another one with \
         `kvs gossip-key new`, or its old members could meet the new ones"
    )]
    SameCluster,
    /// The data of the node disagree, and so does the copy.
    #[error("{found} entries of the data disagree, the first: {first}; see `kvs verify`")]
    Disagrees {
        /// How many.
        found: u64,
        /// What disagrees.
        first: String,
    },
}

impl Backup {
    /// The bytes of all its files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.values().map(|file| file.bytes).sum()
    }

    /// Reads what `dir` says of itself; `None` where that is no whole backup that this kvs knows.
    fn of(dir: &Path) -> Option<Self> {
        let text = fs::read(dir.join(MANIFEST)).ok()?;
        serde_json::from_slice(&text).ok().filter(|found: &Self| found.format == FORMAT)
    }
}

/// The backups below `dir` by their names, the latest first.
#[must_use]
pub fn list(dir: &Path) -> Vec<(String, Backup)> {
    let mut found = Vec::new();
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for entry in entries.take(LISTED_MAX) {
        let name = entry.file_name().to_string_lossy().into_owned();
        found.extend(Backup::of(&entry.path()).map(|backup| (name, backup)));
    }
    found.sort_by(|(a, left), (b, right)| (right.made_at, b).cmp(&(left.made_at, a)));
    found
}

/// How many entries of a directory are looked at for backups.
const LISTED_MAX: usize = 10_000;

/// Deletes the backups below `dir` that were made by schedule, but for the latest `keep`.
///
/// # Errors
/// When one cannot be deleted.
pub fn delete_old(dir: &Path, keep: usize) -> Result<(), BackupError> {
    assert!(keep > 0, "the latest backup stays");
    let scheduled = list(dir).into_iter().filter(|(_, backup)| backup.scheduled);
    for (name, _) in scheduled.skip(keep) {
        let path = dir.join(name);
        // without it the rest is no backup, whatever happens meanwhile
        remove(&path.join(MANIFEST), |path| fs::remove_file(path))?;
        remove(&path, |path| fs::remove_dir_all(path))?;
    }
    Ok(())
}

fn remove(path: &Path, how: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    match how(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(at(path)),
    }
}

impl Store {
    /// Makes a backup in the new directory `dir`, and verifies it. Takes as long as reading all
    /// data; reads and writes go on. One at a time: a second one waits.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn back_up(&self, dir: PathBuf, scheduled: bool) -> Result<Backup, BackupError> {
        self.blocking(move |store| store.make_backup(&dir, scheduled)).await
    }

    fn make_backup(&self, dir: &Path, scheduled: bool) -> Result<Backup, BackupError> {
        let _one_at_a_time = self.shared.backups.lock();
        if fs::symlink_metadata(dir).is_ok() {
            return Err(BackupError::Exists(dir.to_owned()));
        }
        let mut partial = dir.as_os_str().to_owned();
        partial.push(PARTIAL);
        let partial = PathBuf::from(partial);
        remove(&partial, |path| fs::remove_dir_all(path))?;
        let made = self.fill(&partial, scheduled).and_then(|backup| {
            let named = fs::rename(&partial, dir).and_then(|()| sync_dir(&partial));
            named.map_err(at(dir))?;
            Ok(backup)
        });
        if made.is_err() {
            // the next attempt would do it, but the disk may be full
            let _ = fs::remove_dir_all(&partial);
        }
        made
    }

    /// Copies the database into the new directory `dir`, verifies the copy and describes it.
    fn fill(&self, dir: &Path, scheduled: bool) -> Result<Backup, BackupError> {
        fs::create_dir_all(dir).map_err(at(dir))?;
        let (database, made_at) = (dir.join(DATABASE_DIR), self.shared.clock.now());
        self.shared.engine.copy_to(&database)?;
        let keys = verified(&database)?;
        let identity = self.identity();
        let backup = Backup {
            format: FORMAT,
            made_at,
            node: identity.node.uuid(),
            cluster: identity.cluster,
            scheduled,
            keys,
            files: sums(&database).map_err(at(&database))?,
        };
        let manifest = dir.join(MANIFEST);
        let text = serde_json::to_vec_pretty(&backup).unwrap_or_default();
        let written = File::create(&manifest).and_then(|mut file| {
            file.write_all(&text)?;
            file.sync_all()?;
            sync_dir(&manifest)
        });
        written.map_err(at(&manifest))?;
        Ok(backup)
    }
}

/// Verifies a copy; returns how many live records it has.
fn verified(database: &Path) -> Result<u64, BackupError> {
    let engine = Rocks::open_unchanged(database, COPY)?;
    let mut first = None;
    let done = verify(&engine, None, &mut |news| {
        if let VerifyNews::Found(found) = news {
            let family = found.family.name();
            first.get_or_insert(format!("{family} {}: {}", found.key, found.problem));
        }
    })?;
    match first {
        Some(first) => Err(BackupError::Disagrees { found: done.found, first }),
        None => Ok(done.counts.keys),
    }
}

/// The files of a database that count, with what they hold, after syncing each.
fn sums(database: &Path) -> io::Result<BTreeMap<String, FileSum>> {
    let mut sums = BTreeMap::new();
    for entry in fs::read_dir(database)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // RocksDB's log for people, and its lock
        if name == "LOCK" || name.starts_with("LOG") {
            continue;
        }
        sums.insert(name, sync_and_hash(&entry.path())?);
    }
    sync_dir(&database.join("CURRENT"))?;
    Ok(sums)
}

fn sync_and_hash(path: &Path) -> io::Result<FileSum> {
    let (mut file, mut hasher) = (File::open(path)?, blake3::Hasher::new());
    let bytes = io::copy(&mut file, &mut hasher)?;
    file.sync_all()?;
    Ok(FileSum { bytes, blake3: hasher.finalize().to_string() })
}

/// Makes the name of `path` durable.
fn sync_dir(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

/// A name for a backup that is made at this moment, as in `2026-12-20T223000Z`.
#[must_use]
pub fn name_at(clock: &Clock) -> String {
    let text = clock.now().rfc3339().replace(':', "");
    let seconds = text.split('.').next().unwrap_or_default();
    format!("{seconds}Z")
}

#[cfg(test)]
mod tests;
