//! Directories that are reached through a descriptor instead of their path.
//!
//! A path can come to mean another directory, for example when a disk is mounted late. RocksDB works
//! by path and deletes the files that it does not know, so it would destroy the data there.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};

const DESCRIPTORS: &str = "/proc/self/fd/";

/// An open directory. It dereferences to a path that leads there for as long as it lives, whatever
/// is renamed or mounted.
#[derive(Clone, Debug)]
pub struct Pinned {
    path: PathBuf,
    _descriptor: Arc<OwnedFd>,
}

impl Pinned {
    /// Opens the directory that is at `path` now.
    ///
    /// # Errors
    /// Fails if there is none, or if `/proc` is not mounted.
    pub fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let descriptor = rustix::fs::open(path, flags, Mode::empty())?;
        let path = PathBuf::from(format!("{DESCRIPTORS}{}", descriptor.as_raw_fd()));
        if !path.is_symlink() {
            return Err(io::Error::other("kvs reaches its data through /proc; mount it"));
        }
        Ok(Self { path, _descriptor: Arc::new(descriptor) })
    }
}

impl std::ops::Deref for Pinned {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

/// Replaces the pinned paths in a message with the ones that people know.
pub(crate) fn unpin(message: &impl ToString) -> String {
    let message = message.to_string();
    let mut parts = message.split(DESCRIPTORS);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (number, rest) = part.split_at(part.bytes().take_while(u8::is_ascii_digit).count());
        let link = Path::new(DESCRIPTORS).join(number);
        plain += &link.read_link().unwrap_or(link).to_string_lossy();
        plain += rest;
    }
    plain
}
