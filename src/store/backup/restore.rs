//! Restoring: a backup becomes the data directory of a node that does not run yet.
//!
//! The result is an old data directory like any other: its first session brings what it missed and
//! removes what was deleted since. The first node of a new cluster also takes a new id.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};

use uuid::Uuid;

use super::{Backup, COPY, FileError, FileSum, MANIFEST, PARTIAL, sync_dir};
use crate::clock::Clock;
use crate::proto::system::{GossipKeys, SystemSet};
use crate::store::disk::identity::{Identity, OpenError, change_meta};
use crate::store::disk::layout::{self, encode_meta};
use crate::store::engine::{Engine, EngineError};
use crate::store::rocks::{DATABASE_DIR, Rocks, database_dir};
use crate::store::{ReadError, meta};

/// Why nothing was restored. The data directory is as it was, but for a directory that ends with
/// `.partial`, which the next attempt removes.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The directory is no backup.
    #[error(
        "{0} is no backup: `backup.json` is missing, damaged, or of a newer kvs; name a directory \
         that `kvs backup` made"
    )]
    NoBackup(PathBuf),
    /// A file of it does not hold what it held when the backup was made.
    #[error("{path} is {what}; use another backup")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        what: &'static str,
    },
    /// There are data already.
    #[error("{0} holds the data of a node; name an empty directory")]
    NotEmpty(PathBuf),
    /// The new cluster is the one of the backup.
    #[error(
        "the secret file is that of the cluster that the backup belongs to; make another one with \
         `kvs gossip-key new`, or its old members could meet the new ones"
    )]
    SameCluster,
    /// A file cannot be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// The database cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The database failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// An entry of it is damaged.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// What became of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// What was restored.
    pub backup: Backup,
}

/// Makes the backup in `from` the data of a node, in `data_dir`. `new_cluster` is the id of a new
/// cluster that begins with it; without one the node goes back to its own. `tell` gets the bytes
/// copied so far.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(
    from: &Path,
    data_dir: &Path,
    new_cluster: Option<Uuid>,
    clock: &Clock,
    tell: &mut dyn FnMut(u64),
) -> Result<Restored, RestoreError> {
    let backup = Backup::of(from).ok_or_else(|| RestoreError::NoBackup(from.to_owned()))?;
    if new_cluster.is_some() && new_cluster == backup.cluster {
        return Err(RestoreError::SameCluster);
    }
    let source = database_dir(from)?;
    let database = database_dir(data_dir).ok().filter(|database| !database.exists());
    let database = database.ok_or_else(|| RestoreError::NotEmpty(data_dir.to_owned()))?;
    let partial = data_dir.join(format!("{DATABASE_DIR}{PARTIAL}"));
    let _ = fs::remove_dir_all(&partial);
    fs::create_dir_all(&partial).map_err(FileError::at(&partial))?;
    let mut copied = 0;
    for (name, sum) in &backup.files {
        // whoever changed the list must not write elsewhere
        let is_plain =
            matches!(Path::new(name).components().collect::<Vec<_>>()[..], [Component::Normal(_)]);
        if !is_plain {
            let path = from.join(MANIFEST);
            return Err(RestoreError::Damaged { path, what: "not the list of a backup" });
        }
        copy(&source.join(name), &partial.join(name), sum)?;
        copied += sum.bytes;
        tell(copied);
    }
    assert_eq!(copied, backup.bytes(), "each file was copied whole");
    let engine = Rocks::open_with(&partial, COPY)?;
    prepare(&engine, new_cluster, clock)?;
    drop(engine);
    fs::rename(&partial, &database).map_err(FileError::at(&database))?;
    sync_dir(&database).map_err(FileError::at(data_dir))?;
    Ok(Restored { backup })
}

fn copy(from: &Path, to: &Path, sum: &FileSum) -> Result<(), RestoreError> {
    let damaged = |what| RestoreError::Damaged { path: from.to_owned(), what };
    let mut source = match File::open(from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(damaged("missing")),
        opened => opened.map_err(FileError::at(from))?,
    };
    let mut target = File::create_new(to).map_err(FileError::at(to))?;
    let bytes = io::copy(&mut source, &mut target).map_err(FileError::at(to))?;
    target.sync_all().map_err(FileError::at(to))?;
    let mut hasher = blake3::Hasher::new();
    // what was written counts, not what was read
    let written = File::open(to).and_then(|mut file| io::copy(&mut file, &mut hasher));
    written.map_err(FileError::at(to))?;
    match bytes.cmp(&sum.bytes) {
        std::cmp::Ordering::Less => Err(damaged("cut short")),
        std::cmp::Ordering::Equal if hasher.finalize().to_string() == sum.blake3 => Ok(()),
        _ => Err(damaged("damaged")),
    }
}

/// Removes from the copy what no longer applies.
fn prepare(
    engine: &dyn Engine,
    new_cluster: Option<Uuid>,
    clock: &Clock,
) -> Result<(), RestoreError> {
    // watchers may hold positions that the feed reached after the backup
    let mut entries = vec![(layout::FEED_EPOCH, None)];
    if new_cluster.is_some() {
        entries.extend(Identity::draw(clock, new_cluster).entries(engine)?);
        let system: Option<SystemSet> = meta(engine, layout::SYSTEM)?;
        let keyless = |set| encode_meta(&SystemSet { gossip_keys: GossipKeys::default(), ..set });
        entries.push((layout::SYSTEM, system.map(keyless)));
        entries.extend([(layout::MEMBERS, None), (layout::NAME, None)]);
    }
    Ok(change_meta(engine, entries)?)
}
