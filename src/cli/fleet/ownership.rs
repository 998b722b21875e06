//! Checks that no other user can change a follower's directory.
//!
//! A follower runs commands among its files, usually as root. Whoever can write to any directory
//! above those files can replace them. Once a path has passed the check, only a trusted user can
//! change where it leads, so nobody can win a race between the check and the use.

use std::fs::{self, DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Component, Path, PathBuf};

use rustix::process::{getegid, geteuid};

use super::failure;
use crate::error::{CliError, Result};

/// The code of the errors that say who else has access.
pub(super) const UNSAFE: &str = "unsafe_directory";

const STICKY: u32 = 0o1000;
/// How deeply symlinks may be nested, as in Linux.
const LINKS_MAX: u32 = 40;

/// Creates directories that pass the checks, whatever the umask is.
pub(super) fn dir_builder() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o755);
    builder
}

/// Who may be able to change the directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// Root and the follower's user.
    Owner,
    /// Anyone, because the operator has passed `--trust-writers`.
    Writers,
}

impl Trust {
    /// Creates `dir` if needed and returns its real path. Checks each directory and symlink on the way.
    pub(super) fn create_and_resolve(self, dir: &Path) -> Result<PathBuf> {
        self.resolve(&std::path::absolute(dir).map_err(CliError::file("use", dir))?, 0)
    }

    fn resolve(self, path: &Path, links: u32) -> Result<PathBuf> {
        let fail = CliError::file("use", path);
        if links > LINKS_MAX {
            return Err(fail(rustix::io::Errno::LOOP.into()));
        }
        let mut real = PathBuf::new();
        for part in path.components() {
            if part == Component::ParentDir {
                real.pop();
                continue;
            }
            let next = real.join(part);
            // The missing target of a symlink may be a disk that has yet to be mounted.
            if links == 0 && next.symlink_metadata().is_err() {
                dir_builder().recursive(true).create(&next).map_err(&fail)?;
            }
            real = if self.check_component(&next, true)?.is_symlink() {
                self.resolve(&real.join(next.read_link().map_err(&fail)?), links + 1)?
            } else {
                next
            };
        }
        Ok(real)
    }

    /// Checks a real path and the directories above it.
    pub(super) fn check(self, path: &Path) -> Result {
        path.ancestors().try_for_each(|step| self.check_component(step, step != path).map(drop))
    }

    /// Checks the directories and files of a version, which a command may have given to its program.
    pub(super) fn check_tree(self, version: &Path) -> Result {
        self.check(version)?;
        let mut paths = vec![version.to_owned()];
        while let Some(path) = paths.pop() {
            if !self.check_component(&path, false)?.is_dir() {
                continue;
            }
            let entries: io::Result<Vec<_>> = path.read_dir().and_then(Iterator::collect);
            for entry in entries.map_err(CliError::file("read", &path))? {
                if entry.file_type().is_ok_and(|kind| kind.is_dir() || kind.is_file()) {
                    paths.push(entry.path());
                }
            }
        }
        Ok(())
    }

    /// In a sticky directory such as `/tmp`, others can add names but cannot replace ours.
    fn check_component(self, path: &Path, may_be_sticky: bool) -> Result<Metadata> {
        let found = path.symlink_metadata().map_err(CliError::file("use", path))?;
        if self == Self::Writers {
            return Ok(found);
        }
        let (me, owner) = (geteuid(), found.uid());
        // In a user namespace, root's files have another number.
        let is_trusted = owner == me.as_raw()
            || owner == 0
            || fs::metadata("/").is_ok_and(|root| root.uid() == owner);
        // Many systems give each user a group of their own, and a umask of 002.
        let is_own_group = !me.is_root() && found.gid() == getegid().as_raw();
        let is_shared = found.mode() & if is_own_group { 0o002 } else { 0o022 } != 0;
        let is_protected = found.is_symlink() || (may_be_sticky && found.mode() & STICKY != 0);
        let who = if !is_trusted {
            format!("user {owner} owns")
        } else if is_shared && !is_protected {
            "other users may write to".to_owned()
        } else {
            return Ok(found);
        };
        let path = path.display();
        Err(failure(UNSAFE, format!("{who} {path}, and could make the follower run any command")))
    }
}
