//! Follows the end of the write-ahead log, to notice when another program interferes with it.
//!
//! The file's name ends in `.log`, which attracts log rotation and cleanup scripts. RocksDB would go
//! on writing to a file that was renamed or deleted, or after a gap of zeros in one that was
//! truncated, and the next crash would lose those commits.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::dir;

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
    pub fn is_lost(&mut self, dir: &Path, must_grow: bool) -> io::Result<bool> {
        let length = self.length;
        let is_intact = self.follow(dir)?;
        if self.length > length {
            return Ok(false);
        }
        // RocksDB starts a new log with every flush, and then no longer needs the old one.
        match dir::numbered(dir, ".log").map(|(number, _)| number).max() {
            Some(number) if number > self.number => {
                *self = Self { number, ..Self::default() };
                self.follow(dir).map(|_| false)
            }
            _ => Ok(must_grow || (length > 0 && !is_intact)),
        }
    }

    /// Moves on to the log's present end. Returns `false` if the previous one is gone.
    fn follow(&mut self, dir: &Path) -> io::Result<bool> {
        let file = match File::open(dir.join(format!("{:06}.log", self.number))) {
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

fn bytes_before(file: &File, end: u64) -> io::Result<[u8; 16]> {
    let mut bytes = [0; 16];
    if let Some(offset) = end.checked_sub(bytes.len() as u64) {
        file.read_exact_at(&mut bytes, offset)?;
    }
    Ok(bytes)
}
