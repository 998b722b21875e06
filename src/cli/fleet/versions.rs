//! A follower's directory.
//!
//! ```text
//! current -> .versions/8-HASH     what programs read
//! .fallback -> .versions/7-HASH   the last good version; exists only until a reload succeeds
//! .versions/N-HASH                a whole version, which never changes
//! .versions/draft                 where the next version is put together
//! .versions/lock                  contains the time of the last apply that was in use
//! ```
//!
//! Each step is on disk before the next begins, so after a power cut the links tell what to do.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use super::hash_of;
use crate::data::write::VALUE_BYTES_MAX;
use crate::error::{CliError, Result};
use kvs_core::model::Key;

const CURRENT: &str = "current";
const FALLBACK: &str = ".fallback";
const VERSIONS: &str = ".versions";
const DRAFT: &str = ".versions/draft";
const LOCK: &str = ".versions/lock";

/// The bits of a mode that concern other users.
const OTHERS: u32 = 0o077;

/// A file as its manifest describes it.
#[derive(Clone)]
pub(super) struct WantedFile {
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
    lock: File,
    /// The only files that the draft can have, and their modes. Empty if that is unknown.
    drafted: Vec<(Key, u32)>,
}

impl Versions {
    /// Creates the directory if needed, and locks it for as long as this process lives.
    pub(super) fn open(dir: &Path) -> Result<Self> {
        let fail = CliError::file("use", dir);
        fs::create_dir_all(dir).map_err(&fail)?;
        let root = dir.canonicalize().map_err(&fail)?;
        for (name, is_link) in [(CURRENT, true), (FALLBACK, true), (VERSIONS, false), (LOCK, false)]
        {
            let path = root.join(name);
            if path.symlink_metadata().is_ok_and(|found| found.is_symlink() != is_link) {
                return Err(CliError::Usage(format!("{} is in the way; move it", path.display())));
            }
        }
        fs::create_dir_all(root.join(VERSIONS)).map_err(&fail)?;
        // Anyone who can open the file could hold the lock.
        let lock = File::options().append(true).create(true).mode(0o600).open(root.join(LOCK));
        let lock = lock.map_err(&fail)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => CliError::Usage(format!(
                "another `kvs follow` is using {}; stop it, or choose another directory",
                dir.display()
            )),
            TryLockError::Error(error) => fail(error),
        })?;
        Ok(Self { root, lock, drafted: Vec::new() })
    }

    /// Whether someone has removed or replaced the directory, and the lock with it.
    pub(super) fn is_lost(&self) -> bool {
        let inode = |found: io::Result<fs::Metadata>| found.ok().map(|it| it.ino());
        inode(self.lock.metadata()) != inode(self.root.join(LOCK).metadata())
    }

    fn target(&self, link: &str) -> Option<PathBuf> {
        Some(self.root.join(self.root.join(link).read_link().ok()?)).filter(|it| it.is_dir())
    }

    pub(super) fn current(&self) -> Option<PathBuf> {
        self.target(CURRENT)
    }

    pub(super) fn fallback(&self) -> Option<PathBuf> {
        self.target(FALLBACK)
    }

    /// Whether a reload has succeeded since the last switch.
    pub(super) fn is_confirmed(&self) -> bool {
        !self.root.join(FALLBACK).is_symlink()
    }

    /// Whether the current version was made for this hash, and still has these files.
    pub(super) fn has(&self, hash: &str, files: &Files) -> bool {
        let current = self.current().filter(|it| it.to_string_lossy().ends_with(hash));
        current.is_some_and(|current| first_altered(&current, files).is_none())
    }

    /// Sums up the metadata of the current `files`. That is cheap, and changes when any of them does.
    pub(super) fn fingerprint(&self, files: &Files) -> blake3::Hash {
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

    /// Whether a later apply has been in use. RFC 3339 times sort as text.
    pub(super) fn is_past(&self, applied_at: &str) -> bool {
        fs::read_to_string(self.root.join(LOCK)).is_ok_and(|last| last.as_str() > applied_at)
    }

    pub(super) fn note_in_use(&mut self, applied_at: &str) {
        // Without the note, a restored node's version is merely taken for the latest.
        let _ = self.lock.set_len(0).and_then(|()| self.lock.write_all(applied_at.as_bytes()));
    }

    /// Fills the draft from the current version, and returns the files that it still lacks.
    pub(super) fn draft(&mut self, files: &Files) -> Result<Files> {
        let draft = self.root.join(DRAFT);
        let modes: Vec<_> = files.iter().map(|(name, file)| (name.clone(), file.mode())).collect();
        let is_reused = self.drafted == modes;
        if !is_reused {
            self.discard_draft();
            fs::create_dir(&draft).map_err(CliError::file("create", &draft))?;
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
            path.parent().map(fs::create_dir_all).transpose()?;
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
    pub(super) fn seal(&mut self, hash: &str) -> Result<PathBuf> {
        let last = self.numbered().last().map_or(0, |(number, _)| *number);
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
                self.link(FALLBACK, &self.current().unwrap_or(Path::new(VERSIONS).join("none")))?;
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
        let all = self.numbered();
        let current = self.current();
        let at = all.iter().position(|(_, path)| Some(path) == current.as_ref());
        let previous = at.and_then(|at| all.get(at.checked_sub(1)?)).map(|(_, path)| path.clone());
        let kept = [current, self.fallback().or(previous)];
        for (_, path) in all.iter().filter(|(_, path)| !kept.contains(&Some(path.clone()))) {
            // Under its own name, a version is never seen with only some of its files.
            let trash = path.with_extension("old");
            if let Err(error) = fs::rename(path, &trash).and_then(|()| fs::remove_dir_all(&trash)) {
                crate::note(&format!("cannot remove {}: {error}", path.display()));
            }
        }
    }

    /// Takes the private `files` away from other users in the earlier versions too.
    pub(super) fn hide_earlier_copies(&self, files: &Files) {
        for (_, version) in self.numbered() {
            for (name, _) in files.iter().filter(|(_, file)| file.is_private) {
                let path = version.join(name.as_str());
                if let Ok(found) = path.symlink_metadata()
                    && found.is_file()
                    && found.mode() & OTHERS != 0
                    && let Err(error) =
                        fs::set_permissions(&path, Permissions::from_mode(found.mode() & !OTHERS))
                {
                    crate::note(&format!("cannot make {} private: {error}", path.display()));
                }
            }
        }
    }

    fn numbered(&self) -> Vec<(u64, PathBuf)> {
        let entries = self.root.join(VERSIONS).read_dir().into_iter().flatten().flatten();
        let parse = |it: fs::DirEntry| {
            Some((it.file_name().to_str()?.split_once('-')?.0.parse().ok()?, it.path()))
        };
        let mut all: Vec<_> = entries.filter_map(parse).collect();
        all.sort();
        all
    }
}

/// Returns a file of `version` that is not as the manifest lists it.
pub(super) fn first_altered<'a>(version: &Path, files: &'a Files) -> Option<&'a Key> {
    files.iter().find(|(name, file)| read(version, name, file).is_none()).map(|(name, _)| name)
}

/// Returns a file's bytes if it is as the manifest lists it.
fn read(version: &Path, name: &Key, file: &WantedFile) -> Option<Vec<u8>> {
    let path = version.join(name.as_str());
    let found = path.symlink_metadata().ok().filter(fs::Metadata::is_file)?;
    let mut bytes = vec![0; usize::try_from(found.len()).ok().filter(|it| *it <= VALUE_BYTES_MAX)?];
    File::open(path).ok()?.read_exact(&mut bytes).ok()?;
    // The umask may have taken bits away from any file.
    let has_mode = (found.mode() & 0o100 != 0) == file.is_executable
        && !(file.is_private && found.mode() & OTHERS != 0);
    Some(bytes).filter(|it| has_mode && hash_of(it) == file.hash)
}
