//! What git knows about a directory that is being applied.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::data::import::ignored::{IgnoreRules, Kind};
use crate::data::import::unicode::normal_path;

/// The mode of a submodule in the index.
const SUBMODULE: &[u8] = b" 160000 ";
/// The tag of an entry that a sparse checkout may leave out.
const SKIPPED: &[u8] = b"S ";

/// The paths that git tracks under a directory, including those of its submodules.
#[derive(Default)]
pub(super) struct Tracked {
    /// In their normal form, because git on a Mac records other names than the disk has.
    pub files: BTreeSet<PathBuf>,
    /// What has never been checked out, unless `.kvsignore` names it.
    pub absent: Vec<PathBuf>,
}

impl Tracked {
    /// Fails with the reason if git cannot tell.
    pub(super) fn under(dir: &Path) -> Result<Self, String> {
        let mut tracked = Self::default();
        tracked.add(dir, Path::new(""), &mut IgnoreRules::new(dir, &[Kind::Kvs])?)?;
        Ok(tracked)
    }

    fn add(&mut self, root: &Path, below: &Path, rules: &mut IgnoreRules) -> Result<(), String> {
        let dir = root.join(below);
        for entry in run(&dir, "ls-files -z -t --stage")?.split(|byte| *byte == 0) {
            let mut fields = entry.splitn(2, |byte| *byte == b'\t');
            let Some((facts, name)) = fields.next().zip(fields.next()) else { continue };
            let path = below.join(OsStr::from_bytes(name));
            let whole = root.join(&path);
            let is_submodule = facts.get(1..).is_some_and(|rest| rest.starts_with(SUBMODULE));
            let is_absent = if is_submodule {
                // A stray file, such as `.DS_Store`, does not make a checkout.
                let mut entries = whole.read_dir().into_iter().flatten().flatten();
                !whole.join(".git").exists() || entries.all(|it| it.file_name() == ".git")
            } else {
                facts.starts_with(SKIPPED) && whole.symlink_metadata().is_err()
            };
            // The walk that reads the files reports an ignore file that cannot be used.
            if rules.excludes(&path, is_submodule) == Ok(true) {
                continue;
            }
            if is_absent {
                self.absent.push(path);
            } else if is_submodule {
                self.add(root, &path, rules)?;
            } else {
                self.files.insert(normal_path(&path));
            }
        }
        Ok(())
    }
}

/// Returns the top of the work tree that `dir` is in, if any.
pub(super) fn work_tree(dir: &Path) -> Option<PathBuf> {
    let is_top = |it: &&Path| it.join(".git").is_file() || it.join(".git/HEAD").exists();
    dir.canonicalize().ok()?.ancestors().find(is_top).map(Path::to_owned)
}

/// Returns what git prints, unless it fails or prints nothing.
pub(super) fn output_of(dir: &Path, words: &str) -> Option<String> {
    let text = String::from_utf8_lossy(&run(dir, words).ok()?).trim().to_owned();
    Some(text).filter(|text| !text.is_empty())
}

fn run(dir: &Path, words: &str) -> Result<Vec<u8>, String> {
    let mut git = Command::new("git");
    git.args(["--no-optional-locks", "-c", "core.fsmonitor=false"])
        .args(words.split(' '))
        .current_dir(dir);
    if work_tree(dir).is_some() {
        // A hook has these set for its own directory.
        for name in ["GIT_COMMON_DIR", "GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"] {
            git.env_remove(name);
        }
    }
    let ended = git.output().map_err(|error| format!("it cannot be run: {error}"))?;
    if ended.status.success() {
        return Ok(ended.stdout);
    }
    Err(String::from_utf8_lossy(&ended.stderr).lines().next().unwrap_or_default().to_owned())
}
