//! A small file that records the number of the database's last durable commit.
//!
//! RocksDB cannot tell a truncated or missing log from the end of a crash, and it accepts an older
//! manifest. It would then start without the latest commits and report nothing. The witness is only
//! advanced to commits that are durable, so a database that is behind it has lost some.
//!
//! Each process uses a new file name, so that copying an old directory over this one does not
//! overwrite it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::{StorageError, dir};

const SUFFIX: &str = ".witness";

/// The latest commit that the database is known to have reached.
pub(super) struct Witness {
    commit: u64,
    /// Created on first use, so that a read-only database modifies nothing.
    file: Option<File>,
}

impl Witness {
    /// Reads the witness in `dir`. One that is missing or damaged proves nothing and counts as zero.
    pub fn read(dir: &Path) -> Self {
        let read = |(_, path)| match fs::read(path).ok()?.as_chunks() {
            ([number, check], []) if *number == check.map(|byte| !byte) => {
                Some(u64::from_be_bytes(*number))
            }
            _ => None,
        };
        let commit = dir::numbered(dir, SUFFIX).filter_map(read).max();
        Self { commit: commit.unwrap_or_default(), file: None }
    }

    /// The number of that commit, or zero if there is no witness.
    pub fn commit(&self) -> u64 {
        self.commit
    }

    /// Fails if a database that ends at `commit` has lost commits.
    pub fn check(&self, commit: u64) -> Result<(), StorageError> {
        if commit >= self.commit {
            return Ok(());
        }
        let lost = self.commit - commit;
        Err(StorageError::Corrupt(format!("the latest commits are missing ({lost} of them)")))
    }

    /// Records that everything up to `commit` is durable. A witness that lags is still right, so
    /// this needs no sync and ignores errors.
    pub fn advance(&mut self, dir: &Path, commit: u64) {
        if commit <= self.commit {
            return;
        }
        self.commit = commit;
        let mut earlier = Vec::new();
        if self.file.is_none() {
            earlier.extend(dir::numbered(dir, SUFFIX).filter(|(number, _)| *number != commit));
            self.file = File::create(dir.join(format!("{commit}{SUFFIX}"))).ok();
        }
        let Some(file) = &self.file else { return };
        let _ = file.write_all_at([commit, !commit].map(u64::to_be_bytes).as_flattened(), 0);
        for (_, path) in earlier {
            let _ = fs::remove_file(path);
        }
    }
}
