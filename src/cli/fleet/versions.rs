//! A follower's directory.
//!
//! ```text
//! current -> .versions/8-HASH     what programs read
//! .fallback -> .versions/7-HASH   the last good version; exists only until a reload succeeds
//! .versions/N-HASH                a whole version, which the follower never changes
//! .versions/draft                 where the next version is put together
//! .versions/attempt               describes the last try, unless that has succeeded
//! .versions/lock                  contains a note of the applies that were last in use
//! ```
//!
//! Each step is on disk before the next begins, so after a power cut the links show the follower
//! how to recover.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use serde_json::json;

use super::attempt::Attempt;
use super::hash_of;
use super::ownership::{Trust, UNSAFE, dir_builder};
use crate::data::write::VALUE_BYTES_MAX;
use crate::error::{CliError, Result};
use kvs_core::model::{Key, Prefix};

const CURRENT: &str = "current";
const FALLBACK: &str = ".fallback";
const VERSIONS: &str = ".versions";
const DRAFT: &str = ".versions/draft";
const ATTEMPT: &str = ".versions/attempt";
/// The target of [`FALLBACK`] while there is no good version.
const NONE: &str = ".versions/none";
const LOCK: &str = ".versions/lock";

/// The bits of a mode that concern other users.
const OTHERS: u32 = 0o077;

/// A file as its manifest describes it.
#[derive(Clone)]
pub(super) struct WantedFile {
    /// The layer that it comes from.
    pub prefix: Prefix,
    /// Its name in that layer, which may have another Unicode form than the name that it gets.
    pub listed_as: Key,
    pub hash: String,
    pub is_executable: bool,
    pub is_private: bool,
}

pub(super) type Files = BTreeMap<Key, WantedFile>;

impl WantedFile {
    fn mode(&self) -> u32 {
        let mode = if self.is_executable { 0o755 } else { 0o644 };
        if self.is_private { mode & !OTHERS } else { mode }
    }
}

/// Versions are named by their absolute paths.
pub(super) struct Versions {
    root: PathBuf,
    trust: Trust,
    lock: File,
    /// The only files that the draft can have, and their modes. Empty if that is unknown.
    drafted: Vec<(Key, u32)>,
}

impl Versions {
    /// Creates the directory if needed, and locks it. Returns `None` if another follower has it.
    pub(super) fn open(dir: &Path, trust: Trust) -> Result<Option<Self>> {
        // A `chown` would keep whatever that user has put there.
        let advice = "choose a new directory that only the follower's user can change, such as one \
                      in /var/lib/kvs-follow. Do not chown the old one, which may have planted files. \
                      If everyone who can write there may run any command as the follower's user, \
                      add --trust-writers instead";
        Self::lock(dir, trust).map_err(|error| match error.code() {
            UNSAFE => error.context(|why| format!("{why}; {advice}")),
            _ => error,
        })
    }

    fn lock(dir: &Path, trust: Trust) -> Result<Option<Self>> {
        let fail = CliError::file("use", dir);
        let root = trust.create_and_resolve(dir)?;
        check_owners(&root, trust)?;
        for (name, is_link) in [(CURRENT, true), (FALLBACK, true), (VERSIONS, false), (LOCK, false)]
        {
            let path = root.join(name);
            if path.symlink_metadata().is_ok_and(|found| found.is_symlink() != is_link) {
                return Err(CliError::Usage(format!("{} is in the way; move it", path.display())));
            }
        }
        dir_builder().recursive(true).create(root.join(VERSIONS)).map_err(&fail)?;
        // Anyone who can open the file could hold the lock.
        let lock = File::options().append(true).create(true).mode(0o600).open(root.join(LOCK));
        let lock = lock.map_err(&fail)?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(Self { root, trust, lock, drafted: Vec::new() })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(fail(error)),
        }
    }

    /// Whether someone has removed or replaced the directory, or opened it to other users.
    pub(super) fn is_lost(&self) -> bool {
        let inode = |found: io::Result<fs::Metadata>| found.ok().map(|it| it.ino());
        inode(self.lock.metadata()) != inode(self.root.join(LOCK).metadata())
            || check_owners(&self.root, self.trust).is_err()
    }

    /// Counts no version as good any more, because another user may have changed it.
    pub(super) fn invalidate_all(&self) -> Result {
        self.forget_attempt();
        self.link(FALLBACK, NONE.as_ref()).map_err(CliError::file("write to", &self.root))
    }

    /// Ignores a link that leads anywhere but to a version.
    fn link_target(&self, link: &str) -> Option<PathBuf> {
        let target = self.root.join(self.root.join(link).read_link().ok()?);
        let mut versions = self.numbered_versions().into_iter().map(|(_, path)| path);
        versions.find(|it| *it == target && it.symlink_metadata().is_ok_and(|found| found.is_dir()))
    }

    pub(super) fn current(&self) -> Option<PathBuf> {
        self.link_target(CURRENT)
    }

    pub(super) fn fallback(&self) -> Option<PathBuf> {
        self.link_target(FALLBACK)
    }

    /// Whether a reload has succeeded since the last switch.
    pub(super) fn is_confirmed(&self) -> bool {
        !self.root.join(FALLBACK).is_symlink()
    }

    pub(super) fn attempt(&self) -> Option<Attempt> {
        serde_json::from_slice(&read_regular(&self.root.join(ATTEMPT))?.0).ok()
    }

    /// The [`Self::sync`] before each switch makes it durable.
    pub(super) fn save_attempt(&self, attempt: &Attempt) -> Result {
        self.forget_attempt();
        let path = self.root.join(ATTEMPT);
        // The output of a command may quote a private file.
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(json!(attempt).to_string().as_bytes()))
            .map_err(CliError::file("write", &path))
    }

    pub(super) fn forget_attempt(&self) {
        // If it is still there, saving the next one fails.
        let _ = fs::remove_file(self.root.join(ATTEMPT));
    }

    /// Sums up the metadata of the current `files`. That is cheap, and changes when any of them does.
    pub(super) fn metadata_hash(&self, files: &Files) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new();
        for name in files.keys() {
            let found = self.root.join(CURRENT).join(name.as_str()).symlink_metadata();
            let facts = found.ok().map(|it| (it.ino(), it.len(), it.ctime(), it.ctime_nsec()));
            hasher.update(format!("{facts:?}").as_bytes());
        }
        hasher.finalize()
    }

    /// Tells this directory from others.
    pub(super) fn id(&self) -> String {
        format!("{:.8}", hash_of(self.root.as_os_str().as_encoded_bytes()))
    }

    /// Returns the note of the applies that were last in use, which is empty if there is none.
    pub(super) fn note(&self) -> String {
        fs::read_to_string(self.root.join(LOCK)).unwrap_or_default()
    }

    pub(super) fn save_note(&mut self, text: &str) {
        if self.note() == text {
            return;
        }
        // Without the note, a restored node's version is merely taken for the latest, and
        // `kvs apply --restore` may take effect a second time.
        let _ = self.lock.set_len(0).and_then(|()| self.lock.write_all(text.as_bytes()));
    }

    /// Fills the draft from the current version, and returns the files that it still lacks.
    pub(super) fn prepare_draft(&mut self, files: &Files) -> Result<Files> {
        let draft = self.root.join(DRAFT);
        let modes: Vec<_> = files.iter().map(|(name, file)| (name.clone(), file.mode())).collect();
        let is_reused =
            !modes.is_empty() && self.drafted == modes && self.trust.check_tree(&draft).is_ok();
        if !is_reused {
            self.discard_draft();
            dir_builder().create(&draft).map_err(CliError::file("create", &draft))?;
            self.drafted = modes;
        }
        let current = self.current();
        let mut lacking = Files::new();
        for (name, file) in files {
            if is_reused {
                if read(&draft, name, file).is_some() {
                    continue;
                }
                // If it is still there, writing it fails.
                let _ = fs::remove_file(draft.join(name.as_str()));
            }
            // A copy, because a hard link would let the check change the files that are in use.
            match current.as_ref().and_then(|current| read(current, name, file)) {
                Some(bytes) => self.add(name, file, &bytes)?,
                None => drop(lacking.insert(name.clone(), file.clone())),
            }
        }
        Ok(lacking)
    }

    /// Adds a file to the draft, which has no links that could lead out of it. Fails if two names
    /// clash, as `a` and `A` do on some file systems.
    pub(super) fn add(&self, name: &Key, file: &WantedFile, bytes: &[u8]) -> Result {
        let path = self.root.join(DRAFT).join(name.as_str());
        let add = || {
            path.parent().map(|dir| dir_builder().recursive(true).create(dir)).transpose()?;
            File::options()
                .write(true)
                .create_new(true)
                .mode(file.mode())
                .open(&path)?
                .write_all(bytes)
        };
        add().map_err(CliError::file("write", name.as_str().as_ref()))
    }

    pub(super) fn discard_draft(&mut self) {
        self.drafted.clear();
        // If it is still there, creating the next one fails.
        let _ = fs::remove_dir_all(self.root.join(DRAFT));
    }

    /// Turns the draft into a version.
    pub(super) fn commit_draft(&mut self, hash: &str) -> Result<PathBuf> {
        let last = self.numbered_versions().last().map_or(0, |(number, _)| *number);
        let path = self.root.join(format!("{VERSIONS}/{}-{hash}", last.saturating_add(1)));
        self.drafted.clear();
        fs::rename(self.root.join(DRAFT), &path).map_err(CliError::file("create", &path))?;
        Ok(path)
    }

    /// One sync for all files. A thousand separate ones would take many seconds on an SD card.
    pub(super) fn sync(&self) -> Result {
        rustix::fs::syncfs(&self.lock).map_err(|it| CliError::file("sync", &self.root)(it.into()))
    }

    /// Makes a synced `version` current. It remains on trial until [`Self::confirm`].
    pub(super) fn switch(&self, version: &Path) -> Result {
        let switch = || {
            if self.is_confirmed() {
                self.link(FALLBACK, &self.current().unwrap_or(NONE.into()))?;
            }
            self.link(CURRENT, version)
        };
        switch().map_err(CliError::file("switch to", version))
    }

    pub(super) fn confirm(&self) -> Result {
        let removed = fs::remove_file(self.root.join(FALLBACK));
        removed
            .and_then(|()| File::open(&self.root)?.sync_all())
            .map_err(CliError::file("write to", &self.root))
    }

    /// The link is relative, so that it also works where the directory is mounted in a container.
    fn link(&self, name: &str, version: &Path) -> io::Result<()> {
        let new = self.root.join(VERSIONS).join("link");
        // It only exists after a crash.
        let _ = fs::remove_file(&new);
        symlink(version.strip_prefix(&self.root).unwrap_or(version), &new)?;
        fs::rename(&new, self.root.join(name))?;
        File::open(&self.root)?.sync_all()
    }

    /// Removes the unused versions, except for the previous one, which a program may still be reading.
    pub(super) fn prune(&self) {
        let all = self.numbered_versions();
        let current = self.current();
        let at = all.iter().position(|(_, path)| Some(path) == current.as_ref());
        let previous = at.and_then(|at| all.get(at.checked_sub(1)?)).map(|(_, path)| path.clone());
        let kept = [current, self.fallback().or(previous)];
        for (_, path) in all.iter().filter(|(_, path)| !kept.contains(&Some(path.clone()))) {
            // Under its own name, a version is never seen with only some of its files.
            let trash = path.with_extension("old");
            if let Err(error) = fs::rename(path, &trash).and_then(|()| fs::remove_dir_all(&trash)) {
                crate::notice(&format!("cannot remove {}: {error}", path.display()));
            }
        }
    }

    /// Takes the private `files` away from other users in the earlier versions too.
    pub(super) fn hide_earlier_copies(&self, files: &Files) {
        for (_, version) in self.numbered_versions() {
            for (name, _) in files.iter().filter(|(_, file)| file.is_private) {
                let path = version.join(name.as_str());
                if let Ok(found) = path.symlink_metadata()
                    && found.is_file()
                    && found.mode() & OTHERS != 0
                    && let Err(error) =
                        set_mode(self.trust, &version, &path, found.mode() & !OTHERS)
                {
                    crate::notice(&format!("cannot make {} private: {error}", path.display()));
                }
            }
        }
    }

    fn numbered_versions(&self) -> Vec<(u64, PathBuf)> {
        let entries = self.root.join(VERSIONS).read_dir().into_iter().flatten().flatten();
        let parse = |it: fs::DirEntry| {
            Some((it.file_name().to_str()?.split_once('-')?.0.parse().ok()?, it.path()))
        };
        let mut all: Vec<_> = entries.filter_map(parse).collect();
        all.sort();
        all
    }
}

/// Checks the directory, and those of the follower's own entries in it that exist.
fn check_owners(root: &Path, trust: Trust) -> Result {
    let paths = [root.to_owned(), root.join(VERSIONS), root.join(LOCK)];
    paths.iter().filter(|it| it.symlink_metadata().is_ok()).try_for_each(|it| trust.check(it))
}

/// Whoever can write to the `version` could replace `path` with a symlink to any file.
fn set_mode(trust: Trust, version: &Path, path: &Path, mode: u32) -> Result<(), String> {
    trust.check_tree(version).map_err(|error| error.to_string())?;
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(|error| error.to_string())
}

/// Reads a file without following a symlink or waiting for a pipe.
fn read_regular(path: &Path) -> Option<(Vec<u8>, fs::Metadata)> {
    path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let found = file.metadata().ok()?;
    let mut bytes = vec![0; usize::try_from(found.len()).ok().filter(|it| *it <= VALUE_BYTES_MAX)?];
    file.read_exact(&mut bytes).ok()?;
    Some((bytes, found))
}

/// Returns a file of `version` that is not as the manifest lists it.
pub(super) fn first_altered<'a>(version: &Path, files: &'a Files) -> Option<&'a Key> {
    files.iter().find(|(name, file)| read(version, name, file).is_none()).map(|(name, _)| name)
}

/// Returns a file's bytes if it is as the manifest lists it.
fn read(version: &Path, name: &Key, file: &WantedFile) -> Option<Vec<u8>> {
    let (bytes, found) = read_regular(&version.join(name.as_str()))?;
    // The umask may have taken bits away from any file.
    let has_mode = (found.mode() & 0o100 != 0) == file.is_executable
        && !(file.is_private && found.mode() & OTHERS != 0);
    Some(bytes).filter(|it| has_mode && hash_of(it) == file.hash)
}
