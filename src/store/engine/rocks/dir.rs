//! File system helpers for the database directory: locking and free space.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;

use super::StorageError;
use crate::engine::pinned::unpin;

const PROBE_FILE: &str = "room";
/// Every RocksDB database has this file.
const DATABASE_FILE: &str = "CURRENT";
/// The space needed to open a database, in addition to the size of its write-ahead logs.
const OPENING_BYTES: u64 = 1 << 20;
/// The headroom needed to resume writes, which is several times the largest write.
const SPARE_BYTES: u64 = 32 << 20;

/// One unreadable file is damage. This many are a failing disk.
const PROBED_FILES: usize = 3;
const PAGE_BYTES_MAX: u64 = 64 << 10;

/// Retry for one second, because a forked child shares its parent's locks until it calls `exec`.
const LOCK_TRIES: usize = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Locks `dir` until the returned file is dropped.
pub(super) fn lock(dir: &Path) -> Result<File, StorageError> {
    let file = File::open(dir).map_err(failed(dir))?;
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            // If locks are unsupported, rely on the one RocksDB takes when opened for writing.
            Ok(()) | Err(TryLockError::Error(_)) => return Ok(file),
        }
    }
    Err(StorageError::Locked { path: unpin(&dir.display()) })
}

pub(super) fn failed(dir: &Path) -> impl Fn(io::Error) -> StorageError {
    move |error| StorageError::Engine(format!("{}: {error}", unpin(&dir.display())))
}

/// Checks that there is space to flush the write-ahead logs by writing a temporary file. The
/// reported free space isn't reliable, since it may be reserved or exceed a quota.
pub(super) fn probe_space(dir: &Path) -> Result<(), StorageError> {
    let tried = file_bytes(dir, ".log").and_then(|logs| write_probe(dir, logs + SPARE_BYTES));
    remove_probe(dir);
    tried.map_err(|error| {
        let text = format!("checking free space in {}: {error}", unpin(&dir.display()));
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => StorageError::Full(text),
            _ => StorageError::Engine(text),
        }
    })
}

/// Fails unless the first page of one of a few files can be read from the disk itself.
pub(super) fn probe_reads(dir: &Path) -> Result<(), StorageError> {
    let tables = numbered(dir, ".sst").map(|(_, path)| path);
    let mut result = Ok(());
    for path in tables.chain([dir.join(DATABASE_FILE)]).take(PROBED_FILES) {
        let Err(error) = read_uncached(&path) else { return Ok(()) };
        // RocksDB may just have deleted the file, and a lack of descriptors is not the disk's fault.
        if !matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::MFILE | Errno::NFILE))
        {
            result = Err(failed(&path)(error));
        }
    }
    result
}

fn read_uncached(path: &Path) -> io::Result<usize> {
    let file = File::open(path)?;
    // This is only advice, so the kernel may still answer from its cache.
    let _ = fadvise(&file, 0, NonZeroU64::new(PAGE_BYTES_MAX), Advice::DontNeed);
    let _ = fadvise(&file, 0, None, Advice::Random);
    file.read_at(&mut [0], 0)
}

/// A cheap estimate of whether there is space to open the database. Used at startup.
pub(super) fn check_space(dir: &Path) -> Result<(), StorageError> {
    let needed = file_bytes(dir, ".log").unwrap_or_default() + OPENING_BYTES;
    match free_bytes(dir) {
        Some(free) if free < needed => Err(StorageError::Full(format!(
            "{}: opening the database needs up to {needed} bytes, but only {free} are free",
            unpin(&dir.display())
        ))),
        _ => Ok(()),
    }
}

pub(super) fn has_database(dir: &Path) -> bool {
    dir.join(DATABASE_FILE).exists()
}

/// Whether there is a file with records in it.
pub(super) fn has_data(dir: &Path) -> bool {
    [".sst", ".log", ".blob"].iter().any(|suffix| file_bytes(dir, suffix).is_ok_and(|all| all > 0))
}

/// Lists the files that are named with a number and `suffix`, such as `000012.sst`.
pub(super) fn numbered(dir: &Path, suffix: &str) -> impl Iterator<Item = (u64, PathBuf)> {
    files(dir, suffix).into_iter().flatten().filter_map(|file| {
        let path = file.path();
        Some((path.file_stem()?.to_str()?.parse().ok()?, path))
    })
}

/// The space available to an unprivileged process, if the file system reports it.
pub(super) fn free_bytes(dir: &Path) -> Option<u64> {
    let found = rustix::fs::statvfs(dir).ok()?;
    Some(found.f_bavail.saturating_mul(found.f_frsize))
}

pub(super) fn used_bytes(dir: &Path) -> Result<u64, StorageError> {
    file_bytes(dir, "").map_err(failed(dir))
}

/// Returns the device and inode numbers.
pub(super) fn inode(dir: &Path) -> Result<(u64, u64), StorageError> {
    let found = fs::metadata(dir).map_err(failed(dir))?;
    Ok((found.dev(), found.ino()))
}

/// Removes the probe file, which a killed process may have left behind.
pub(super) fn remove_probe(dir: &Path) {
    // The file is usually absent. If removal fails, the next probe overwrites it.
    let _ = fs::remove_file(dir.join(PROBE_FILE));
}

fn write_probe(dir: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::create(dir.join(PROBE_FILE))?;
    let chunk = vec![0; 1 << 20];
    for _ in 0..bytes.div_ceil(chunk.len() as u64) {
        file.write_all(&chunk)?;
    }
    file.sync_all()
}

/// Lists the files whose names end in `suffix`.
fn files(dir: &Path, suffix: &str) -> io::Result<impl Iterator<Item = fs::DirEntry>> {
    let all = fs::read_dir(dir)?.flatten();
    Ok(all.filter(move |file| file.file_name().to_string_lossy().ends_with(suffix)))
}

/// The sizes of the files whose names end in `suffix`, skipping any that vanish mid-scan.
pub(super) fn file_sizes(dir: &Path, suffix: &str) -> io::Result<impl Iterator<Item = u64>> {
    Ok(files(dir, suffix)?.flat_map(|file| file.metadata()).map(|file| file.len()))
}

fn file_bytes(dir: &Path, suffix: &str) -> io::Result<u64> {
    file_sizes(dir, suffix).map(Iterator::sum)
}

/// Checks that a full compaction will not use up the remaining space. Rewriting a file that is
/// hard-linked into a backup takes more space instead of freeing any.
pub(super) fn check_space_to_compact(dir: &Path) -> Result<(), StorageError> {
    let all = files(dir, "").map_err(failed(dir))?.flat_map(|file| file.metadata());
    let shared: u64 = all.filter(|file| file.nlink() > 1).map(|file| file.len()).sum();
    let why = if check_space(dir).is_err() {
        "there is no room to flush the write-ahead logs"
    } else if free_bytes(dir).is_some_and(|free| shared > free / 2) {
        "a backup shares the data files; wait until it is done, or move it if 0.1.0 made it"
    } else {
        return Ok(());
    };
    Err(StorageError::Full(why.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_fails_for_an_unreadable_disk_but_not_for_one_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(DATABASE_FILE), "MANIFEST-1").unwrap();
        for number in 1..=PROBED_FILES {
            probe_reads(dir.path()).unwrap();
            // A directory can be opened, but every read of it fails.
            fs::create_dir(dir.path().join(format!("{number}.sst"))).unwrap();
        }
        probe_reads(dir.path()).unwrap_err();
    }
}
