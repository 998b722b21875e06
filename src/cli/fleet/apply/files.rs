//! Reads the directory of an apply, and makes its manifest.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::json;

use super::{Apply, Wanted, refusal};
use crate::data::import::tree::{TreeFile, WalkError, walk, walk_selected};
use crate::data::import::unicode::normal_path;
use crate::error::{CliError, Result};
use crate::fleet::git::{self, Tracked};
use crate::fleet::key_of;
use crate::output::envelope::abbreviate;
use kvs_client::api::manifest::{
    FILES_MAX, FileList, MANIFEST_BYTES_MAX, MANIFEST_FOLDER, MANIFEST_HEAD, ManifestHead,
    NAME_CHARS_MAX, is_manifest, list_hash, split_list,
};
use kvs_core::model::{ContentType, Key};

/// All files are in memory at once.
pub(super) const TREE_BYTES_MAX: usize = 256 << 20;

/// Unlike an import, this skips nothing, because the sites would delete a file that was left out.
pub(super) fn read_tree(args: &Apply) -> Result<BTreeMap<Key, Wanted>> {
    let Apply { dir, private, .. } = args;
    dir.read_dir().map_err(CliError::file("read the directory", dir))?;
    let mut tree = Tree::default();
    walk(dir, *private).try_for_each(|file| tree.add(args, file))?;
    if let Some(top) = git::work_tree(dir) {
        add_tracked(args, &top, &mut tree)?;
    }
    if tree.files.is_empty() && !args.allow_empty {
        return Err(refusal(&format!(
            "{} is empty, or all of its files are ignored; to remove all files from the sites, pass \
             --allow-empty",
            dir.display()
        )));
    }
    Ok(tree.files)
}

#[derive(Default)]
struct Tree {
    files: BTreeMap<Key, Wanted>,
    bytes: usize,
}

impl Tree {
    fn add(&mut self, args: &Apply, file: Result<TreeFile, WalkError>) -> Result {
        let file = file.map_err(|error| match error {
            WalkError::Entry(why) => refusal(&format!("{why}; fix that, or list it in .kvsignore")),
            WalkError::Rules(why) => refusal(&why),
        })?;
        file.check_not_lfs_pointer(&args.dir).map_err(|why| refusal(&why))?;
        if !args.no_json_check {
            file.check(&args.dir)
                .map_err(|why| refusal(&format!("{why}; fix that, or pass --no-json-check")))?;
        }
        let TreeFile { record, is_executable, is_private } = file;
        key_of(&args.prefix, record.key.as_str())?;
        if is_manifest(&record.key) {
            return Err(refusal("the name .kvs-manifest is reserved; list it in .kvsignore"));
        }
        self.bytes += record.value.len();
        let file = Wanted::new(record.value, record.content_type, is_executable);
        self.files.insert(record.key, Wanted { is_private, ..file });
        if self.files.len() > FILES_MAX || self.bytes > TREE_BYTES_MAX {
            return Err(refusal("a prefix can have at most 10,000 files and 256 MiB; use several"));
        }
        Ok(())
    }
}

/// Adds the files that git tracks although its rules ignore them. `top` is the work tree's.
fn add_tracked(args: &Apply, top: &Path, tree: &mut Tree) -> Result {
    let Apply { dir, private, .. } = args;
    let sent: BTreeSet<_> =
        tree.files.keys().map(|name| normal_path(name.as_str().as_ref())).collect();
    let Tracked { files, absent } = match Tracked::under(dir) {
        Ok(tracked) => tracked,
        Err(why) => {
            let mut ignored = walk_selected(dir, *private, move |path| !sent.contains(path));
            if ignored.next().is_none() && !top.join(".gitmodules").exists() {
                return Ok(());
            }
            return Err(refusal(&format!(
                "some files are ignored or in submodules, and git cannot say which it tracks \
                 ({why}); fix that, or apply a copy without .git"
            )));
        }
    };
    if let Some(path) = absent.first() {
        return Err(refusal(&format!(
            "git tracks {}, but it is not checked out, so the sites would lose it; run `git \
             submodule update --init --recursive` or widen the sparse checkout, or list it in \
             .kvsignore",
            path.display()
        )));
    }
    let wanted: BTreeSet<_> =
        files.difference(&sent).flat_map(|it| it.ancestors()).map(Path::to_owned).collect();
    let before: BTreeSet<_> = tree.files.keys().cloned().collect();
    walk_selected(dir, *private, move |path| wanted.contains(path))
        .try_for_each(|file| tree.add(args, file))?;
    // Git tracks only one of two spellings, and the other may be a secret.
    let mut names = BTreeSet::new();
    let mut added = tree.files.keys().filter(|name| !before.contains(*name));
    match added.find(|name| !names.insert(normal_path(name.as_str().as_ref()))) {
        Some(name) => Err(refusal(&format!(
            "two ignored files are named {name}, in different Unicode forms, and git tracks that \
             name; rename one"
        ))),
        None => Ok(()),
    }
}

/// Returns the commit that `dir` has checked out, if it is in a git repository.
pub(super) fn default_label(dir: &Path) -> Option<String> {
    let commit = git::output_of(dir, "rev-parse --short HEAD")?;
    Some(commit + git::output_of(dir, "status --porcelain .").map_or("", |_| "-dirty"))
}

pub(super) fn default_author(dir: &Path) -> String {
    let author = git::output_of(dir, "config user.name").or_else(|| std::env::var("USER").ok());
    abbreviate(author.as_deref().unwrap_or("unknown"), NAME_CHARS_MAX)
}

pub(super) fn add_manifest(
    wanted: &mut BTreeMap<Key, Wanted>,
    label: Option<String>,
    author: &str,
    restore: bool,
) -> Result<ManifestHead> {
    let files: FileList =
        wanted.iter().map(|(name, it)| (name.clone(), it.listed.clone())).collect();
    let parts = split_list(&files);
    let hash = list_hash(&files);
    let private = wanted.iter().filter(|(_, it)| it.is_private).map(|(name, _)| name.clone());
    let head = ManifestHead {
        label: label.unwrap_or_else(|| format!("{hash:.7}")),
        author: author.to_owned(),
        hash,
        parts: parts.len(),
        private: ManifestHead::mark_private(&files, &private.collect()),
        restore,
    };
    let values =
        parts.iter().enumerate().map(|(n, it)| (format!("{MANIFEST_FOLDER}/{n}"), json!(it)));
    let mut bytes = 0;
    for (name, value) in values.chain([(MANIFEST_HEAD.to_owned(), json!(head))]) {
        let value = Wanted::new(value.to_string().into(), ContentType::json(), false);
        bytes += value.bytes.len();
        wanted.insert(Key::parse(&name).map_err(CliError::usage)?, value);
    }
    if bytes > MANIFEST_BYTES_MAX {
        return Err(CliError::usage("the list of files exceeds 4 MiB; use several prefixes"));
    }
    Ok(head)
}
