//! Restores a backup into a new data directory.
//!
//! The restored node behaves like one that has been offline. Its first sync session fetches the
//! writes it missed and removes the keys that were deleted in the meantime. It gets a new id,
//! because it has forgotten the writes that it made after the backup. Under the old id, its new
//! writes could be mistaken for ancestors of those forgotten writes.

use std::fs::File;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use uuid::Uuid;

use super::close::close;
use super::{Backup, COPY, FileSum, MANIFEST, PARTIAL, at, hash, sync_dir};
use crate::engine::rocks::{DATABASE_DIR, Rocks, database_dir};
use crate::engine::{Engine, OpenError};
use crate::format::commits::commit_meta;
use crate::format::{Totals, meta};
use crate::state::Identity;
use crate::types::BackupError;
use kvs_core::proto::system::{GossipKeys, SystemSet};
use kvs_runtime::clock::Clock;

/// Restores the backup in `from` into `data_dir`. The node rejoins its old cluster unless
/// `new_cluster` is set, which starts closed. `progress` receives the number of bytes copied so far.
///
/// # Errors
/// See [`BackupError`].
pub fn restore(
    from: &Path,
    data_dir: &Path,
    new_cluster: Option<Uuid>,
    clock: &Clock,
    progress: &mut dyn FnMut(u64),
) -> Result<Backup, BackupError> {
    let backup = Backup::of(from).ok_or_else(|| BackupError::NoBackup(from.to_owned()))?;
    if new_cluster.is_some() && new_cluster == backup.cluster {
        return Err(BackupError::SameCluster);
    }
    let source = database_dir(from)?;
    // A repair may have been interrupted just before its new database took the old one's place.
    let is_vacant = |path: &PathBuf| !path.exists() && !path.with_extension("new").exists();
    let database = database_dir(data_dir).ok().filter(is_vacant);
    let database = database.ok_or_else(|| BackupError::NotEmpty(data_dir.to_owned()))?;
    let partial = data_dir.join(format!("{DATABASE_DIR}{PARTIAL}"));
    let _ = fs::remove_dir_all(&partial);
    fs::create_dir_all(&partial).map_err(at(&partial))?;
    let mut copied = 0;
    for (name, sum) in &backup.files {
        // A tampered manifest must not be able to write outside the directory.
        let is_plain =
            matches!(Path::new(name).components().collect::<Vec<_>>()[..], [Component::Normal(_)]);
        if !is_plain {
            return Err(BackupError::Damaged(from.join(MANIFEST), "not a valid manifest"));
        }
        copy(&source.join(name), &partial.join(name), sum)?;
        copied += sum.bytes;
        progress(copied);
    }
    let engine = Arc::new(Rocks::open_restored(&partial, COPY)?);
    let identity = prepare(engine.as_ref(), new_cluster, clock)?;
    if new_cluster.is_some() && !identity.is_site() {
        close(engine.clone(), clock)?;
    }
    drop(engine);
    fs::rename(&partial, &database).map_err(at(&database))?;
    sync_dir(&database).map_err(at(data_dir))?;
    Ok(backup)
}

fn copy(from: &Path, to: &Path, sum: &FileSum) -> Result<(), BackupError> {
    let damaged = |what| BackupError::Damaged(from.to_owned(), what);
    let mut source = match File::open(from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(damaged("missing")),
        opened => opened.map_err(at(from))?,
    };
    let mut target = File::create_new(to).map_err(at(to))?;
    io::copy(&mut source, &mut target).and_then(|_| target.sync_all()).map_err(at(to))?;
    // Hash the copy rather than the source, which also catches write errors.
    match hash(to).map_err(at(to))? {
        copy if copy == *sum => Ok(()),
        copy if copy.bytes < sum.bytes => Err(damaged("truncated")),
        _ => Err(damaged("damaged")),
    }
}

/// Resets the metadata that is no longer valid after a restore, and returns the node's identity.
fn prepare(
    engine: &dyn Engine,
    new_cluster: Option<Uuid>,
    clock: &Clock,
) -> Result<Identity, OpenError> {
    let old: Option<Identity> = meta::get(engine, meta::IDENTITY)?;
    let cluster = new_cluster.or(old.and_then(|old| old.cluster));
    let identity = Identity::renew(old, clock, cluster);
    let mut entries = identity.entries(engine)?;
    if new_cluster.is_some() {
        let system: Option<SystemSet> = meta::get(engine, meta::SYSTEM)?;
        let keyless = |mut set: SystemSet| {
            set.gossip_keys = GossipKeys::default();
            meta::encode(&set)
        };
        entries.push((meta::SYSTEM.into(), system.map(keyless)));
        entries.extend([(meta::MEMBERS.into(), None), (meta::NAME.into(), None)]);
        let mut totals: Totals = meta::get(engine, meta::TOTALS)?.unwrap_or_default();
        totals.horizon.has_had_peer = false;
        entries.push((meta::TOTALS.into(), Some(meta::encode(&totals))));
    }
    commit_meta(engine, entries)?;
    Ok(identity)
}
