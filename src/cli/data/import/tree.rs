//! Reads a directory tree as records, using each file's relative path as its key.
//!
//! Symlinks are only followed to regular files inside the tree, and names starting with `..` are
//! skipped. Together, these rules handle Kubernetes `ConfigMap` volumes. Anything that is not
//! world-readable is skipped by default, so that private data is not published by accident.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use walkdir::{DirEntry, WalkDir};

use super::ignored::{IgnoreRules, Kind};
use super::unicode::normal_path;
use crate::data::lines::{ImportLine, ImportedLifetime};
use crate::data::write::{VALUE_BYTES_MAX, check_file, guess_type};
use crate::error::Result;
use kvs_core::model::{ContentType, Key};

const OWNER_MAY_RUN: u32 = 0o100;
const OTHERS_MAY_READ: u32 = 0o004;
const OTHERS_MAY_ENTER: u32 = 0o001;
const USE_PRIVATE: &str = "use --private to include it";
const LFS_POINTER_START: &[u8] = b"version https://git-lfs.github.com/spec/";
const LFS_POINTER_BYTES_MAX: usize = 1024;
const APPLE_DOUBLE_START: [u8; 4] = [0, 5, 0x16, 7];

/// Neither a repository nor its rules are content.
const NEVER_SENT: [&str; 7] = [".git", ".hg", ".jj", ".svn", ".gitignore", ".ignore", ".kvsignore"];

pub(crate) struct TreeFile {
    pub record: ImportLine,
    pub is_executable: bool,
    /// Whether its own mode or a directory's keeps other users from reading it.
    pub is_private: bool,
}

impl TreeFile {
    /// Fails if the file is not what its name says.
    pub(crate) fn check(&self, root: &Path) -> Result<(), String> {
        check_file(&root.join(self.record.key.as_str()), &self.record.value)
    }

    /// Fails if the file is the pointer that a clone without Git LFS has in place of the content.
    pub(crate) fn check_not_lfs_pointer(&self, root: &Path) -> Result<(), String> {
        let ImportLine { key, value, .. } = &self.record;
        if value.len() <= LFS_POINTER_BYTES_MAX && value.starts_with(LFS_POINTER_START) {
            return Err(format!(
                "{} is only a Git LFS pointer; run `git lfs install` and `git lfs pull` in its \
                 repository, or list it in .kvsignore",
                root.join(key.as_str()).display()
            ));
        }
        Ok(())
    }
}

pub(crate) enum WalkError {
    /// An entry cannot be used. The walk goes on without it.
    Entry(String),
    /// An ignore file cannot be used. The walk ends, because any further file may be a secret.
    Rules(String),
}

/// Yields each file under `root` that is not ignored, in name order, or why it cannot be used.
pub(crate) fn walk(
    root: &Path,
    private: bool,
) -> impl Iterator<Item = Result<TreeFile, WalkError>> {
    walk_by(root, private, Kind::ALL, |_| true)
}

/// Like [`walk`], but it obeys only `.kvsignore`, and only visits the relative paths whose
/// [`normal_path`] is wanted.
pub(crate) fn walk_selected(
    root: &Path,
    private: bool,
    is_wanted: impl Fn(&Path) -> bool,
) -> impl Iterator<Item = Result<TreeFile, WalkError>> {
    walk_by(root, private, &[Kind::Kvs], is_wanted)
}

fn walk_by(
    root: &Path,
    private: bool,
    kinds: &'static [Kind],
    is_wanted: impl Fn(&Path) -> bool,
) -> impl Iterator<Item = Result<TreeFile, WalkError>> {
    let mut entries = WalkDir::new(root).min_depth(1).sort_by_file_name().into_iter();
    let mut rules = Some(IgnoreRules::new(root, kinds));
    std::iter::from_fn(move || {
        loop {
            let Ok(usable) = rules.as_mut()? else {
                return rules.take()?.err().map(|why| Err(WalkError::Rules(why)));
            };
            let entry = match entries.next()? {
                Ok(entry) => entry,
                Err(error) => return Some(Err(WalkError::Entry(error.to_string()))),
            };
            let (path, is_dir) = (entry.path(), entry.file_type().is_dir());
            let below = path.strip_prefix(root).unwrap_or(path);
            let is_excluded = usable.excludes(below, is_dir).unwrap_or_else(|why| {
                rules = Some(Err(why));
                true
            });
            let outcome = if is_excluded
                || is_never_sent(entry.file_name())
                || is_apple_double(&entry)
                || !is_wanted(&normal_path(below))
            {
                None
            } else if has_two_leading_dots(&entry) {
                Some(Err("name begins with `..`".to_owned()))
            } else if !is_dir {
                Some(read(root, &entry, private))
            } else if private || is_world_accessible(path) {
                continue;
            } else {
                Some(Err(format!("private directory ({USE_PRIVATE})")))
            };
            if is_dir {
                entries.skip_current_dir();
            }
            if let Some(outcome) = outcome {
                let name = path.display();
                return Some(outcome.map_err(|why| WalkError::Entry(format!("{name}: {why}"))));
            }
        }
    })
}

/// Whether this is the `._NAME` in which macOS keeps the attributes of `NAME` on other file systems.
fn is_apple_double(entry: &DirEntry) -> bool {
    let mut start = [0; 4];
    entry.file_name().as_encoded_bytes().starts_with(b"._")
        && entry.file_type().is_file()
        && File::open(entry.path()).and_then(|mut file| file.read_exact(&mut start)).is_ok()
        && start == APPLE_DOUBLE_START
}

fn is_never_sent(name: &OsStr) -> bool {
    NEVER_SENT.iter().any(|it| name == *it)
}

/// True for `..data` and `..2026_11_27_12_00_00.123`.
fn has_two_leading_dots(entry: &DirEntry) -> bool {
    entry.file_name().as_encoded_bytes().starts_with(b"..")
}

/// Returns true if all users can enter the directory.
fn is_world_accessible(dir: &Path) -> bool {
    let found = fs::symlink_metadata(dir);
    found.is_ok_and(|found| found.permissions().mode() & OTHERS_MAY_ENTER != 0)
}

/// Returns true if all users can enter each directory between `root` and `file`.
fn is_path_world_accessible(root: &Path, file: &Path) -> bool {
    file.ancestors().skip(1).take_while(|dir| *dir != root).all(is_world_accessible)
}

fn read(root: &Path, entry: &DirEntry, private: bool) -> Result<TreeFile, String> {
    let key = key(root, entry.path())?;
    let path = if entry.path_is_symlink() {
        resolve_symlink(root, entry.path(), private)?
    } else {
        entry.path().to_owned()
    };
    // Opening a device or a pipe could block.
    if !fs::metadata(&path).map_err(|e| e.to_string())?.is_file() {
        return Err("not a regular file".to_owned());
    }
    let file = File::open(&path).map_err(|e| e.to_string())?;
    // Check the open file again, in case the path was replaced in between.
    let metadata = file.metadata().map_err(|e| e.to_string())?;
    if !metadata.is_file() {
        return Err("not a regular file".to_owned());
    }
    let mode = metadata.permissions().mode();
    if !private && mode & OTHERS_MAY_READ == 0 {
        return Err(format!("not world-readable ({USE_PRIVATE})"));
    }
    let mut value = Vec::new();
    file.take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value).map_err(|e| e.to_string())?;
    if value.len() > VALUE_BYTES_MAX {
        return Err("larger than 16 MiB".to_owned());
    }
    let content_type = guess_type(entry.path()).unwrap_or_else(ContentType::octet_stream);
    let record =
        ImportLine { key, content_type, value: value.into(), life: ImportedLifetime::Endless };
    let is_private = mode & OTHERS_MAY_READ == 0
        || !is_path_world_accessible(root, entry.path())
        || entry.path_is_symlink() && resolve_symlink(root, entry.path(), false).is_err();
    Ok(TreeFile { record, is_executable: mode & OWNER_MAY_RUN != 0, is_private })
}

/// Resolves a symlink, failing unless its target is a file inside the tree.
fn resolve_symlink(root: &Path, link: &Path, private: bool) -> Result<PathBuf, String> {
    let root = fs::canonicalize(root).map_err(|e| e.to_string())?;
    let target = fs::canonicalize(link).map_err(|e| format!("broken link: {e}"))?;
    let Ok(below) = target.strip_prefix(&root) else {
        return Err("link points outside the directory".to_owned());
    };
    if below.iter().any(is_never_sent) {
        return Err("link points to the repository's own files".to_owned());
    }
    if target.is_dir() {
        return Err("link points to a directory".to_owned());
    }
    if !private && !is_path_world_accessible(&root, &target) {
        return Err(format!("link points into a private directory ({USE_PRIVATE})"));
    }
    Ok(target)
}

fn key(root: &Path, path: &Path) -> Result<Key, String> {
    let below = path.strip_prefix(root).map_err(|e| e.to_string())?;
    Key::parse(below.to_str().ok_or("name is not UTF-8")?).map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    fn write(path: &Path, mode: u32) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, path.file_name().unwrap().as_bytes()).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    fn names(root: &Path, private: bool) -> (Vec<String>, Vec<String>) {
        let mut taken = Vec::new();
        let mut left = Vec::new();
        for item in walk(root, private) {
            match item {
                Ok(line) => taken.push(line.record.key.to_string()),
                Err(WalkError::Entry(reason)) => left.push(reason),
                Err(WalkError::Rules(why)) => panic!("{why}"),
            }
        }
        (taken, left)
    }

    #[test]
    fn regular_readable_files_become_keys_and_the_rest_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        write(&root.join("b/ü x.txt"), 0o644);
        write(&root.join("a"), 0o604);
        write(&root.join("secret"), 0o640);
        write(&root.join("closed/f"), 0o644);
        fs::set_permissions(root.join("closed"), fs::Permissions::from_mode(0o750)).unwrap();
        write(&root.join(OsStr::from_bytes(b"z\xff")), 0o644);
        let outside = tempfile::NamedTempFile::new().unwrap();
        for (to, name) in [
            (Path::new("a"), "link"),
            (Path::new("."), "loop"),
            (Path::new("round"), "round"),
            (outside.path(), "out"),
            (Path::new("closed/f"), "into"),
        ] {
            std::os::unix::fs::symlink(to, root.join(name)).unwrap();
        }
        let socket = root.join("socket");
        let _listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
        let (taken, left) = names(root, false);
        assert_eq!(taken, ["a", "b/ü x.txt", "link"]);
        let reported = |word: &str| left.iter().filter(|line| line.contains(word)).count();
        assert_eq!((left.len(), reported("not a regular")), (8, 1), "{left:?}");
        assert_eq!((reported("broken link"), reported("points outside")), (1, 1), "{left:?}");
        assert_eq!(reported("points to a directory"), 1, "{left:?}");
        assert_eq!((reported("--private"), reported("not UTF-8")), (3, 1), "{left:?}");
        let all = ["a", "b/ü x.txt", "closed/f", "into", "link", "secret"];
        assert_eq!(names(root, true).0, all);
    }

    #[test]
    fn a_kubernetes_volume_is_read_through_its_links() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        write(&root.join("..2026_11_27_12_00_00.1/app.yaml"), 0o644);
        write(&root.join("..2026_11_27_12_00_00.1/sub.json"), 0o644);
        let link = |to: &str, name: &str| std::os::unix::fs::symlink(to, root.join(name)).unwrap();
        link("..2026_11_27_12_00_00.1", "..data");
        link("..data/app.yaml", "app.yaml");
        link("..data/sub.json", "sub.json");
        let (taken, left) = names(root, false);
        assert_eq!(taken, ["app.yaml", "sub.json"]);
        assert_eq!(left.len(), 2, "{left:?}");
        assert!(left.iter().all(|line| line.contains("begins with `..`")), "{left:?}");
        for TreeFile { record: line, .. } in walk(root, false).flatten() {
            assert_eq!(line.value, line.key.as_str().as_bytes());
            assert_ne!(line.content_type, ContentType::octet_stream());
        }
    }

    #[test]
    fn files_too_large_or_too_deep_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let large = File::create(dir.path().join("large")).unwrap();
        large.set_len(VALUE_BYTES_MAX as u64 + 1).unwrap();
        let exact = File::create(dir.path().join("exact")).unwrap();
        exact.set_len(VALUE_BYTES_MAX as u64).unwrap();
        let deep = dir.path().join(vec!["d".repeat(250); 5].join("/"));
        write(&deep, 0o644);
        let (taken, left) = names(dir.path(), true);
        assert_eq!(taken, ["exact"]);
        assert!(left[0].contains("1254 bytes") && left[1].contains("16 MiB"), "{left:?}");
    }
}
