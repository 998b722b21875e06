//! The note that an orderly stop leaves for the next start: a file beside those of the database.
//!
//! RocksDB numbers all that is written. The note counts only while the latest number is the one
//! that it was left at, so it never speaks of data that has changed since.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

const FILE: &str = "note";

/// Writes the note. `latest` is the number of the latest write.
pub(super) fn leave(dir: &Path, latest: u64, note: &[u8]) -> io::Result<()> {
    let path = dir.join(FILE);
    let write = || {
        let mut file = File::create(&path)?;
        file.write_all(&latest.to_le_bytes())?;
        file.write_all(note)
    };
    write().inspect_err(|_| {
        // a part of it is of no use, and takes room on a disk that may be full
        let _ = fs::remove_file(&path);
    })
}

/// Removes the note, and gives it if `latest` is still the number of the latest write.
pub(super) fn take(dir: &Path, latest: u64) -> Option<Vec<u8>> {
    let path = dir.join(FILE);
    let bytes = fs::read(&path).ok()?;
    fs::remove_file(&path).ok()?;
    let (left_at, note) = bytes.split_first_chunk::<8>()?;
    (u64::from_le_bytes(*left_at) == latest).then(|| note.to_vec())
}
