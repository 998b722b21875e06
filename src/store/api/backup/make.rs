//! Makes a backup in three steps: takes a checkpoint on the data's disk, verifies it, and copies it.
//!
//! The checkpoint consists of hard links, so it keeps the files that a compaction would free. The
//! checkpoint is deleted as soon as the copy is complete or has been abandoned.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use super::{
    Backup, COPY, FORMAT, FileSum, MANIFEST, PARTIAL, at, delete_old, hash, list, remove_backup,
    sync_dir,
};
use crate::api::Store;
use crate::api::disk::Disk;
use crate::engine::Engine;
use crate::engine::rocks::Checkpoint;
use crate::engine::rocks::{DATABASE_DIR, Rocks};
use crate::repair::verify::verify;
use crate::state::BackupPermit;
use crate::state::disk::CHECK_EVERY;
use crate::state::strong_keys::visit_strong;
use crate::types::BackupError;
use kvs_core::model::{Key, Timestamp, Version};
use kvs_runtime::blocking;

/// Files are copied and synced in steps of this size.
const STEP_BYTES: u64 = 8 << 20;

/// What the voters say of the strong keys that are in groups, just after a [`Snapshot`].
#[derive(Debug)]
pub enum Groups {
    /// Nobody else decides strong keys for this node, so its replica is right.
    Own,
    /// All live values.
    Chosen(BTreeMap<Key, Version>),
    /// No majority has answered, or this node has no room for what they decide.
    Unknown,
}

/// The state of the store at one moment, which is yet to be saved. Dropping it frees its space.
pub struct Snapshot<'a> {
    store: &'a Store,
    made_at: Timestamp,
    checkpoint: Arc<Checkpoint>,
    permit: BackupPermit<'a>,
}

impl Drop for Snapshot<'_> {
    fn drop(&mut self) {
        blocking::run_in_place(|| self.checkpoint.remove());
    }
}

impl<'a> Disk<'a> {
    /// Begins a backup, once any other is over. This does not block reads or writes.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn snapshot(self) -> Result<Snapshot<'a>, BackupError> {
        let shared = &self.store.shared;
        let permit = shared.backups.acquire().await?;
        let made_at = shared.clock.now();
        let checkpoint = self.store.blocking(|store| {
            // `backup.dir` may now be on another node's disk, whose backups this one would push out.
            store.shared.check_disk()?;
            store.shared.engine.checkpoint()
        });
        Ok(Snapshot { store: self.store, made_at, checkpoint: Arc::new(checkpoint.await?), permit })
    }

    /// Lists the backups in `dir` with their names, newest first.
    ///
    /// # Errors
    /// Fails if that disk does not respond.
    pub async fn backups(self, dir: PathBuf) -> Result<Vec<(String, Backup)>, BackupError> {
        let shared = &self.store.shared;
        shared.backup_lists.acquire().await?.run(&shared.clock, move |_| Ok(list(&dir))).await
    }

    /// Deletes all but the newest `keep` scheduled backups in `dir`.
    ///
    /// # Errors
    /// Fails if a backup cannot be deleted.
    pub async fn delete_old_backups(self, dir: PathBuf, keep: usize) -> Result<(), BackupError> {
        let shared = &self.store.shared;
        let permit = shared.backups.acquire().await?;
        permit.run(&shared.clock, move |step| Ok(delete_old(&dir, keep, step)?)).await
    }

    /// Whether a call to the backups' disk is hanging.
    pub fn is_backup_stalled(self) -> bool {
        self.store.shared.backups.is_stalled() || self.store.shared.backup_lists.is_stalled()
    }
}

impl Snapshot<'_> {
    /// Verifies the snapshot, and copies it to the new directory `dir`. Dropping the future gives up.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub async fn save(
        self,
        dir: PathBuf,
        scheduled: bool,
        groups: Groups,
    ) -> Result<Backup, BackupError> {
        let shared = &self.store.shared;
        let had_room = shared.require_space().is_ok();
        let runs_out_of_room = async {
            while !had_room || shared.require_space().is_ok() {
                shared.clock.tick(CHECK_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            saved = self.verify_and_copy(dir, scheduled, groups) => saved,
            () = runs_out_of_room => Err(BackupError::NoRoom),
        }
    }

    async fn verify_and_copy(
        &self,
        dir: PathBuf,
        scheduled: bool,
        groups: Groups,
    ) -> Result<Backup, BackupError> {
        let shared = &self.store.shared;
        let (checkpoint, target) = (self.checkpoint.clone(), dir.clone());
        let (reserve, partial) = (shared.settings.free_bytes_min, self.partial(&dir));
        let sequence = self.permit.run(&shared.clock, move |step| {
            remove_backup(&partial, step)?;
            prepare(&target, &checkpoint, reserve)
        });
        let sequence = sequence.await?;
        let (checkpoint, now) = (self.checkpoint.clone(), shared.clock.now());
        // Unlike `Store::blocking`, this does not keep the store open at shutdown.
        let verified = blocking::run(move || {
            let engine = Rocks::open_backup(&checkpoint.path(), COPY)?;
            Ok::<_, BackupError>((verified(&engine)?, is_confirmed(&engine, &groups, now)?))
        });
        let (keys, is_confirmed) = verified.await?;
        let backup = Backup {
            format: FORMAT,
            sequence,
            made_at: self.made_at,
            node: shared.identity.node.uuid(),
            cluster: shared.identity.cluster,
            scheduled,
            keys,
            unconfirmed: !is_confirmed,
            files: BTreeMap::new(),
        };
        let (checkpoint, partial) = (self.checkpoint.clone(), self.partial(&dir));
        let copy = move |step: &dyn Fn() -> io::Result<()>| {
            let made = fill(&partial, backup, &checkpoint, step).and_then(|backup| {
                fs::rename(&partial, &dir).and_then(|()| sync_dir(&dir)).map_err(at(&dir))?;
                Ok(backup)
            });
            // Don't leave this to the next attempt, because the disk may be full.
            made.inspect_err(|_| drop(fs::remove_dir_all(&partial)))
        };
        self.permit.run(&shared.clock, copy).await
    }

    /// The name is always the same, so that the next backup removes one that was interrupted.
    fn partial(&self, dir: &Path) -> PathBuf {
        dir.with_file_name(format!("unfinished-{}{PARTIAL}", self.store.shared.settings.name))
    }
}

/// Checks that the checkpoint can be copied to `dir`, and leave the `reserve` of the data's disk
/// alone. Returns the backup's sequence number.
fn prepare(dir: &Path, checkpoint: &Checkpoint, reserve: u64) -> Result<u64, BackupError> {
    if fs::symlink_metadata(dir).is_ok() {
        return Err(BackupError::Exists(dir.to_owned()));
    }
    let parent = dir.parent().unwrap_or(dir);
    let device = fs::create_dir_all(parent).and_then(|()| fs::metadata(parent));
    let is_same_disk = device.map_err(at(parent))?.dev() == fs::metadata(checkpoint.path())?.dev();
    let needed = data_files(checkpoint)?.values().sum::<u64>().saturating_add(reserve);
    if is_same_disk && checkpoint.free_bytes().is_some_and(|free| free < needed) {
        return Err(BackupError::NoRoom);
    }
    Ok(list(parent).first().map_or(1, |(_, latest)| latest.sequence.saturating_add(1)))
}

/// Returns the names and sizes of the files that a backup needs.
fn data_files(checkpoint: &Checkpoint) -> io::Result<BTreeMap<String, u64>> {
    let mut sizes = BTreeMap::new();
    for entry in fs::read_dir(checkpoint.path())? {
        let entry = entry?;
        sizes.insert(entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len());
    }
    // RocksDB's lock file and info logs contain no data.
    sizes.retain(|name, _| name != "LOCK" && !name.starts_with("LOG"));
    Ok(sizes)
}

/// Returns the number of live records.
pub(super) fn verified(engine: &dyn Engine) -> Result<u64, BackupError> {
    let mut first = None;
    let done = verify(engine, None, &|_| {}, &mut |found| {
        let family = found.family.name();
        first.get_or_insert(format!("{family} {}: {}", found.key, found.problem));
    })?;
    match first {
        Some(first) => Err(BackupError::Disagrees { found: done.found, first }),
        None => Ok(done.counts.keys),
    }
}

/// A replica gets the keys of a transaction one by one, so only the voters can tell that it has all.
fn is_confirmed(engine: &dyn Engine, groups: &Groups, now: Timestamp) -> Result<bool, BackupError> {
    let mut has_strong_keys = false;
    // Each grouped key's live version in the replica, and by the voters.
    let mut versions: BTreeMap<Key, [Option<Version>; 2]> = BTreeMap::new();
    visit_strong(engine, |key, header| {
        has_strong_keys = true;
        if key.group().is_some() {
            versions.insert(key.clone(), [header.is_live(now).then_some(header.version), None]);
        }
    })?;
    let chosen = match groups {
        Groups::Own => return Ok(true),
        Groups::Unknown => return Ok(!has_strong_keys),
        Groups::Chosen(chosen) => chosen,
    };
    for (key, version) in chosen {
        versions.entry(key.clone()).or_default()[1] = Some(*version);
    }
    let versions = Vec::from_iter(versions);
    // A key on its own, such as a busy lock, is whole whichever version it has.
    Ok(versions
        .chunk_by(|(one, _), (other, _)| one.group() == other.group())
        .all(|group| group.len() == 1 || group.iter().all(|(_, [ours, theirs])| ours == theirs)))
}

/// Copies the checkpoint into `dir`, and completes and writes the manifest.
fn fill(
    dir: &Path,
    mut backup: Backup,
    checkpoint: &Checkpoint,
    step: &dyn Fn() -> io::Result<()>,
) -> Result<Backup, BackupError> {
    let (source, database) = (checkpoint.path(), dir.join(DATABASE_DIR));
    fs::create_dir_all(&database).map_err(at(dir))?;
    for name in data_files(checkpoint)?.into_keys() {
        let target = database.join(&name);
        let sum = copy(&File::open(source.join(&name))?, &target, step).map_err(at(&target))?;
        backup.files.insert(name, sum);
    }
    let manifest = dir.join(MANIFEST);
    let text = serde_json::to_vec_pretty(&backup).unwrap_or_default();
    let written = sync_dir(&database.join("CURRENT")).and_then(|()| {
        let mut file = File::create(&manifest)?;
        file.write_all(&text)?;
        file.sync_all()?;
        sync_dir(&manifest)
    });
    written.map_err(at(&manifest))?;
    Ok(backup)
}

/// Copies the bytes themselves. On some file systems, [`io::copy`] would share their blocks.
fn copy(source: &File, to: &Path, step: &dyn Fn() -> io::Result<()>) -> io::Result<FileSum> {
    let mut target = File::create_new(to)?;
    let (mut hasher, mut chunk) = (blake3::Hasher::new(), Vec::new());
    while source.take(STEP_BYTES).read_to_end(&mut chunk)? > 0 {
        hasher.update(&chunk);
        target.write_all(&chunk)?;
        target.sync_data()?;
        chunk.clear();
        step()?;
    }
    let sum = FileSum { bytes: hasher.count(), blake3: hasher.finalize().to_string() };
    if hash(to)? == sum { Ok(sum) } else { Err(io::Error::other("the copy differs")) }
}
