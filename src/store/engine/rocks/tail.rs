//! Follows the end of the write-ahead log, to notice when another program interferes with it.
//!
//! The file's name ends in `.log`, which attracts log rotation and cleanup scripts. RocksDB would go
//! on writing to a file that was renamed or deleted, or after a gap of zeros in one that was
//! truncated, and the next crash would lose those commits.

use std::fs::File;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use super::dir;

/// An old log is freed in steps of this size, at 100 MB a second and within five seconds.
const SHRINK_BYTES: u64 = 2 << 20;
const SHRINK_EVERY: Duration = Duration::from_millis(20);
const SHRINK_STEPS_MAX: usize = 250;

/// The end of the newest log, as it was last seen.
#[derive(Default)]
pub(super) struct Tail {
    number: u64,
    length: u64,
    /// Never all zero, because a commit ends with its number.
    last_bytes: [u8; 16],
}

impl Tail {
    /// Whether the log in `dir` has lost something, or has not grown although it `must_grow`.
    pub(super) fn is_lost(&mut self, dir: &Path, must_grow: bool) -> io::Result<bool> {
        let length = self.length;
        let is_intact = self.advance_to_end(dir)?;
        if self.length > length {
            return Ok(false);
        }
        // RocksDB starts a new log with every flush, and then no longer needs the old one.
        match dir::numbered(dir, ".log").map(|(number, _)| number).max() {
            Some(number) if number > self.number => {
                if self.length > SHRINK_BYTES {
                    // If this fails, the log is freed all at once.
                    let _ = free_gradually(&self.path(dir));
                }
                *self = Self { number, ..Self::default() };
                self.advance_to_end(dir).map(|_| false)
            }
            _ => Ok(must_grow || (length > 0 && !is_intact)),
        }
    }

    fn path(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{:06}.log", self.number))
    }

    /// Moves on to the log's present end. Returns `false` if the previous one is gone.
    fn advance_to_end(&mut self, dir: &Path) -> io::Result<bool> {
        let file = match File::open(self.path(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };
        let length = file.metadata()?.len();
        if length < self.length || bytes_before(&file, self.length)? != self.last_bytes {
            return Ok(false);
        }
        self.last_bytes = bytes_before(&file, length)?;
        self.length = length;
        Ok(true)
    }
}

/// Keeps a log open that RocksDB is about to delete, and then shrinks it. Freeing 64 MB at once can
/// hold up the file system's journal, and with it the next commit, for 50 ms. RocksDB can pace its
/// deletions itself, but not through its C API.
fn free_gradually(log: &Path) -> io::Result<()> {
    let file = File::options().write(true).open(log)?;
    let shrinking = thread::Builder::new().spawn(move || {
        for _ in 0..SHRINK_STEPS_MAX {
            thread::sleep(SHRINK_EVERY);
            if !shrink_if_deleted(&file).is_ok_and(|left| left > 0) {
                return;
            }
        }
    });
    shrinking.map(drop)
}

/// Returns how many bytes are left. A file that is linked into a backup does not count as deleted.
fn shrink_if_deleted(file: &File) -> io::Result<u64> {
    let found = file.metadata()?;
    if found.nlink() > 0 {
        return Ok(found.len());
    }
    let left = found.len().saturating_sub(SHRINK_BYTES);
    file.set_len(left).map(|()| left)
}

fn bytes_before(file: &File, end: u64) -> io::Result<[u8; 16]> {
    let mut bytes = [0; 16];
    if let Some(offset) = end.checked_sub(bytes.len() as u64) {
        file.read_exact_at(&mut bytes, offset)?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_only_shrinks_once_it_has_no_name_left() {
        let dir = tempfile::tempdir().unwrap();
        let [log, backup] = ["log", "backup"].map(|name| dir.path().join(name));
        let file = File::create(&log).unwrap();
        file.set_len(SHRINK_BYTES + 1).unwrap();
        std::fs::hard_link(&log, &backup).unwrap();
        for name in [log, backup] {
            assert_eq!(shrink_if_deleted(&file).unwrap(), SHRINK_BYTES + 1);
            std::fs::remove_file(name).unwrap();
        }
        assert_eq!([(); 2].map(|()| shrink_if_deleted(&file).unwrap()), [1, 0]);
    }
}
