//! Decides which paths of a directory tree its ignore files exclude.
//!
//! The `ignore` crate only matches the patterns here. Its own walker skips a file that it cannot
//! read or decode, which would publish the secrets that the file names.

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use icu_normalizer::DecomposingNormalizerBorrowed;
use ignore::gitignore::{Gitignore, GitignoreBuilder, gitconfig_excludes_path};

use super::unicode::{normal_form, normal_path};
use kvs_core::model::text;

const FILE_BYTES_MAX: usize = 1 << 20;

/// The kinds of ignore file. A match in one kind overrides all later kinds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Kvs,
    Search,
    Git,
    GitExclude,
    GitGlobal,
}

impl Kind {
    pub(crate) const ALL: &[Self] =
        &[Self::Kvs, Self::Search, Self::Git, Self::GitExclude, Self::GitGlobal];
}

/// The ignore files of a tree, and of the directories above it if it is in a git repository.
pub(crate) struct IgnoreRules {
    root: PathBuf,
    /// The top of the repository that the root is in.
    repository: Option<PathBuf>,
    kinds: &'static [Kind],
    /// The directories above the path that was last asked about, outermost first.
    levels: Vec<Level>,
}

struct Level {
    dir: PathBuf,
    is_repository: bool,
    patterns: Vec<(Kind, Gitignore)>,
}

impl IgnoreRules {
    pub(crate) fn new(root: &Path, kinds: &'static [Kind]) -> Result<Self, String> {
        let root = root.canonicalize().map_err(|why| format!("{}: {why}", root.display()))?;
        let repository = root.ancestors().find(|dir| is_repository(dir)).map(Path::to_owned);
        Ok(Self { root, repository, kinds, levels: Vec::new() })
    }

    /// Whether a relative path or one of its directories is excluded. Fails if an ignore file that
    /// has a say cannot be used.
    pub(crate) fn excludes(&mut self, path: &Path, is_dir: bool) -> Result<bool, String> {
        let path = self.root.join(path);
        let mut dirs: Vec<_> = path.ancestors().skip(1).collect();
        dirs.retain(|dir| self.repository.is_some() || dir.starts_with(&self.root));
        self.levels.retain(|level| dirs.contains(&level.dir.as_path()));
        for dir in dirs.into_iter().rev().skip(self.levels.len()) {
            if !self.root.starts_with(dir) && self.matches(dir, true) {
                return Ok(true);
            }
            self.levels.push(self.read_level(dir)?);
        }
        Ok(self.matches(&path, is_dir))
    }

    /// A pattern such as `menu*` matches `menü` in only one form. Git goes by the form on the disk.
    fn matches(&self, path: &Path, is_dir: bool) -> bool {
        self.matches_as(path, is_dir, normal_path) || self.matches_as(path, is_dir, Path::to_owned)
    }

    fn matches_as(&self, path: &Path, is_dir: bool, form: fn(&Path) -> PathBuf) -> bool {
        let mut verdicts = Vec::new();
        let mut is_outer_repository = false;
        for Level { dir, is_repository, patterns } in self.levels.iter().rev() {
            for (kind, patterns) in patterns {
                if is_outer_repository && matches!(kind, Kind::Git | Kind::GitExclude) {
                    continue;
                }
                let below = form(path.strip_prefix(dir).unwrap_or(path));
                let found = patterns.matched(below, is_dir);
                verdicts.extend((!found.is_none()).then(|| (kind, found.is_ignore())));
            }
            is_outer_repository |= *is_repository && self.repository.is_some();
        }
        // Of one kind, the innermost file wins.
        verdicts.into_iter().min_by_key(|(kind, _)| *kind).is_some_and(|(_, excludes)| excludes)
    }

    fn read_level(&self, dir: &Path) -> Result<Level, String> {
        let mut patterns = Vec::new();
        for &kind in self.kinds {
            if let Some(file) = self.locate(kind, dir)?
                && let Some(text) = read_text(&file)?
            {
                patterns.push((kind, parse(&text).map_err(|why| unusable(&file, why))?));
            }
        }
        Ok(Level { dir: dir.to_owned(), is_repository: is_repository(dir), patterns })
    }

    /// Returns where the file would be whose patterns are relative to `dir`.
    fn locate(&self, kind: Kind, dir: &Path) -> Result<Option<PathBuf>, String> {
        let top = self.repository.as_deref();
        Ok(match kind {
            Kind::Kvs => Some(dir.join(".kvsignore")),
            // People also give this name to a directory of scraps.
            Kind::Search => Some(dir.join(".ignore")).filter(|it| !it.is_dir()),
            _ if top.is_some_and(|top| !dir.starts_with(top)) => None,
            Kind::Git => Some(dir.join(".gitignore")),
            Kind::GitExclude => Some(common_git_dir(dir)?.join("info/exclude")),
            // After `su`, HOME may be another user's closed directory.
            Kind::GitGlobal if top == Some(dir) => {
                gitconfig_excludes_path().filter(|it| it.symlink_metadata().is_ok())
            }
            Kind::GitGlobal => None,
        })
    }
}

fn is_repository(dir: &Path) -> bool {
    dir.join(".git").exists()
}

/// In a submodule or a second work tree, `.git` is a file that leads to the real directory.
fn common_git_dir(dir: &Path) -> Result<PathBuf, String> {
    let git = dir.join(".git");
    if !git.is_file() {
        return Ok(git);
    }
    let link = read_text(&git)?.unwrap_or_default();
    let own = link.strip_prefix("gitdir: ").map_or(git, |to| dir.join(to.trim_end()));
    Ok(own.join(read_text(&own.join("commondir"))?.unwrap_or_default().trim_end()))
}

/// Returns `None` only if nothing has this name. A broken symlink is an error.
fn read_text(path: &Path) -> Result<Option<String>, String> {
    let found = path.symlink_metadata();
    if found.is_err_and(|it| matches!(it.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)) {
        return Ok(None);
    }
    let bytes = read_bytes(path).map_err(|why| unusable(path, why))?;
    let text = text::decode(&bytes).map_err(|why| unusable(path, why))?;
    // After `echo secret >>` on a file in UTF-16, the new line would decode as valid nonsense.
    if bytes.ends_with(b"\n") && !text.ends_with('\n') {
        return Err(unusable(
            path,
            "it begins in UTF-16, but its last line is in another encoding",
        ));
    }
    Ok(Some(text.into_owned()))
}

fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe could block, but `/dev/null` is a usual way to say "no patterns".
    let kind = path.metadata()?.file_type();
    if !kind.is_file() && !kind.is_char_device() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(io::Error::other("it is larger than 1 MiB"));
    }
    Ok(bytes)
}

fn parse(text: &str) -> Result<Gitignore, ignore::Error> {
    let mut builder = GitignoreBuilder::new(".");
    for line in normal_form(text).lines() {
        // A lone CR may end a line, but it is also part of the name of a Mac folder's icon file.
        for pattern in line.split('\r').chain(line.contains('\r').then_some(line)) {
            // Files that were joined with `cat` have their marks in the middle.
            let pattern = pattern.trim_start_matches('\u{feff}');
            builder.add_line(None, pattern)?;
            // An exception has to hold for both forms that `matches` tries.
            if pattern.starts_with('!') && !pattern.is_ascii() {
                builder
                    .add_line(None, &DecomposingNormalizerBorrowed::new_nfd().normalize(pattern))?;
            }
        }
    }
    builder.build()
}

fn unusable(path: &Path, why: impl std::fmt::Display) -> String {
    format!("cannot tell which files {} excludes: {why}", path.display())
}
