//! Directories for `kvs apply`, and running followers.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Child;

use kvs_core::model::{NodeId, SiteNumber};
use tempfile::TempDir;

use super::command::{Ended, clean, on};
use super::{Node, SOON, ensure, eventually};

pub type Files = BTreeMap<String, Vec<u8>>;

/// A directory that is applied to the prefix `app`.
pub struct Source(TempDir);

impl Source {
    pub fn new(files: &[(&str, &str)]) -> Self {
        let source = Self(tempfile::tempdir().expect("a directory"));
        for (name, text) in files {
            source.write(name, text);
        }
        source
    }

    pub fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    pub fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(&path, bytes).expect("a file");
        // The umask must not make it private.
        for inner in path.ancestors().take_while(|it| *it != self.0.path()) {
            let found = fs::metadata(inner).expect("it exists");
            let open = found.mode() | if found.is_dir() { 0o055 } else { 0o044 };
            fs::set_permissions(inner, Permissions::from_mode(open)).expect("a mode");
        }
    }

    pub fn set_mode(&self, name: &str, mode: u32) {
        fs::set_permissions(self.path(name), Permissions::from_mode(mode)).expect("a mode");
    }

    pub fn files(&self) -> Files {
        read_files(self.0.path()).expect("its files")
    }

    pub fn apply(&self, node: &Node, options: &[&str]) -> Ended {
        self.apply_to(node, "app", options)
    }

    pub fn apply_to(&self, node: &Node, prefix: &str, options: &[&str]) -> Ended {
        on(node, &[&["apply", &self.path(""), prefix, "--private"], options].concat())
    }
}

/// The key under which the follower of `prefix` on `site` stores its status.
pub fn status_key(site: &Node, prefix: &str) -> String {
    let id = u128::from_str_radix(&site.id.replace('-', ""), 16).expect("a uuid");
    format!("{}/{prefix}", SiteNumber::within(NodeId::from_u128(id)).status_folder())
}

/// Returns `None` if the directory is missing, or is removed meanwhile.
pub fn read_files(dir: &Path) -> Option<Files> {
    let dir = dir.canonicalize().ok()?;
    let mut files = Files::new();
    for entry in walkdir::WalkDir::new(&dir) {
        let entry = entry.ok()?;
        if !entry.file_type().is_dir() {
            let name = entry.path().strip_prefix(&dir).ok()?.to_str()?.to_owned();
            files.insert(name, fs::read(entry.path()).ok()?);
        }
    }
    dir.exists().then_some(files)
}

/// Follows the prefix `app` with its node's build until it is dropped, which kills it with SIGKILL.
pub struct Follower {
    child: Child,
    dir: PathBuf,
    log: PathBuf,
}

impl Follower {
    pub fn start(node: &Node, dir: impl AsRef<Path>, options: &[&str]) -> Self {
        Self::of_prefix(node, "app", dir, options)
    }

    pub fn of_prefix(node: &Node, prefix: &str, dir: impl AsRef<Path>, options: &[&str]) -> Self {
        let dir = dir.as_ref().to_owned();
        let log = node.place.dir.join("follower.log");
        let file = || File::options().append(true).create(true).open(&log).expect("a log");
        let mut command = clean(&node.place.binary);
        command.args(["--url", node.url(), "follow", prefix]).arg(&dir).args(options);
        let child = command.stdout(file()).stderr(file()).spawn().expect("it starts");
        Self { child, dir, log }
    }

    pub fn runs(&mut self) -> bool {
        self.child.try_wait().expect("its status").is_none()
    }

    pub async fn has(&self, files: &Files) {
        eventually(SOON, "the follower has the files", async || {
            ensure(read_files(&self.dir.join("current")).as_ref() == Some(files), || self.log())
        })
        .await;
    }

    pub async fn logs(&self, words: &str) {
        eventually(SOON, words, async || ensure(self.log().contains(words), || self.log())).await;
    }

    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
