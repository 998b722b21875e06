//! The commit watermark: a small `.witness` file that records the number of the database's last
//! durable commit.
//!
//! RocksDB cannot tell a truncated or missing log from a log that ends where the process crashed,
//! and it accepts an older manifest. It would then start without the latest commits and report
//! nothing. The watermark is only advanced to commits that are durable, so a database that is
//! behind it has lost commits. The watermark is created before the database, so a database without
//! a watermark may have lost commits too.
//!
//! Each process uses a new file name, so that copying an old directory over this one does not
//! overwrite the watermark.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::{StorageError, dir};

const SUFFIX: &str = ".witness";

/// The latest commit that the database is known to have reached.
pub(super) struct Watermark {
    /// `None` if the file is missing or damaged.
    commit: Option<u64>,
    /// Created on first use, so that a read-only database modifies nothing.
    file: Option<File>,
}

impl Watermark {
    /// A backup has no file, so that it cannot pass for the node that it was taken from.
    pub(super) const OF_BACKUP: Self = Self { commit: Some(0), file: None };

    pub(super) fn read(dir: &Path) -> Result<Self, StorageError> {
        let mut commit = None;
        for (_, path) in dir::numbered(dir, SUFFIX) {
            let bytes = match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    return Err(dir::failed(&path)(error));
                }
                read => read.unwrap_or_default(),
            };
            if let ([number, check], []) = bytes.as_chunks()
                && *number == check.map(|byte| !byte)
            {
                commit = commit.max(Some(u64::from_be_bytes(*number)));
            }
        }
        Ok(Self { commit, file: None })
    }

    /// Creates the watermark of a new database, unless there is one.
    pub(super) fn begin(&mut self, dir: &Path) -> Result<(), StorageError> {
        if self.commit.is_none() {
            create(dir, 0).map_err(dir::failed(dir))?;
            self.commit = Some(0);
        }
        Ok(())
    }

    pub(super) fn commit(&self) -> Option<u64> {
        self.commit
    }

    /// Fails if a database that ends at `commit` may have lost commits.
    pub(super) fn check(&self, commit: u64) -> Result<(), StorageError> {
        Err(StorageError::Corrupt(match self.commit {
            Some(last) if commit >= last => return Ok(()),
            Some(last) => format!("the latest commits are missing ({} of them)", last - commit),
            None => format!("the {SUFFIX} file is missing or damaged, so commits may be lost"),
        }))
    }

    /// Records that everything up to `commit` is durable. A watermark that lags is still right, so
    /// this syncs only a new file, and ignores errors.
    pub(super) fn advance(&mut self, dir: &Path, commit: u64) {
        if Some(commit) <= self.commit {
            return;
        }
        self.commit = Some(commit);
        match &self.file {
            Some(file) => drop(write(file, commit)),
            None => self.file = create(dir, commit).ok(),
        }
    }
}

fn write(file: &File, commit: u64) -> io::Result<()> {
    file.write_all_at([commit, !commit].map(u64::to_be_bytes).as_flattened(), 0)
}

/// Deletes the earlier files only once the new one is durable, or a power cut could leave none.
fn create(dir: &Path, commit: u64) -> io::Result<File> {
    let path = dir.join(format!("{commit}{SUFFIX}"));
    let file = File::create(&path)?;
    write(&file, commit)
        .and_then(|()| file.sync_all())
        .and_then(|()| File::open(dir)?.sync_all())
        .inspect_err(|_| drop(fs::remove_file(&path)))?;
    for (_, earlier) in dir::numbered(dir, SUFFIX).filter(|(number, _)| *number != commit) {
        let _ = fs::remove_file(earlier);
    }
    Ok(file)
}
