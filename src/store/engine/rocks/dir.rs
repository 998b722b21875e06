//! Tells and tries out whether the disk has room, and whether the directory is still there.
//!
//! The free space that a file system reports may be reserved for others, or beyond a quota. Only
//! writing a file tells for certain.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use super::EngineError;

/// The file that is written and removed again.
const PROBE_FILE: &str = "room";
const NOTE_FILE: &str = "note";
/// The file that every database has.
const DATABASE_FILE: &str = "CURRENT";
/// What opening takes beyond the size of the logs.
const OPENING_BYTES: u64 = 1 << 20;
/// What must be free beyond the size of the logs: several times the largest write.
const SPARE_BYTES: u64 = 32 << 20;

/// How often the lock is tried, and the pause between: one second together. A process that starts
/// another program shares its locks with that until the program runs.
const LOCK_TRIES: usize = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// Locks `dir`, which is made if it is missing. The lock ends with the file, and with the process.
pub(super) fn lock(dir: &Path) -> Result<File, EngineError> {
    fs::create_dir_all(dir).map_err(failed(dir))?;
    let file = File::open(dir).map_err(failed(dir))?;
    for _ in 0..LOCK_TRIES {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_PAUSE),
            // a file system without locks: the database has its own while it is open for writes
            Ok(()) | Err(TryLockError::Error(_)) => return Ok(file),
        }
    }
    Err(EngineError::Locked { path: dir.display().to_string() })
}

fn failed(dir: &Path) -> impl Fn(io::Error) -> EngineError {
    move |error| EngineError::Failed(format!("{}: {error}", dir.display()))
}

/// Checks that there is room to write the logs in `dir` to tables, with a reserve.
pub(super) fn probe_space(dir: &Path) -> Result<(), EngineError> {
    let tried = file_bytes(dir, ".log").and_then(|logs| write_probe(dir, logs + SPARE_BYTES));
    remove_probe(dir);
    tried.map_err(|error| {
        let text = format!("room in {}: {error}", dir.display());
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => EngineError::Full(text),
            _ => EngineError::Failed(text),
        }
    })
}

/// Whether there seems to be room to open the database in `dir`. Unlike [`find`] this writes
/// nothing, so that it costs nothing at each start.
pub(super) fn check_space(dir: &Path) -> Result<(), EngineError> {
    let needed = file_bytes(dir, ".log").unwrap_or_default() + OPENING_BYTES;
    match free_bytes(dir) {
        Some(free) if free < needed => Err(EngineError::Full(format!(
            "{}: opening takes up to {needed} bytes, and {free} are free",
            dir.display()
        ))),
        _ => Ok(()),
    }
}

/// Whether `dir` holds a database.
pub(super) fn has_database(dir: &Path) -> bool {
    dir.join(DATABASE_FILE).exists()
}

/// What an unprivileged process may still write in `dir`; `None` where the system does not tell.
pub(super) fn free_bytes(dir: &Path) -> Option<u64> {
    let found = rustix::fs::statvfs(dir).ok()?;
    Some(found.f_bavail.saturating_mul(found.f_frsize))
}

/// What the files in `dir` take.
pub(super) fn used_bytes(dir: &Path) -> Result<u64, EngineError> {
    file_bytes(dir, "").map_err(failed(dir))
}

/// Device and number of `dir`, which tell it from another one of its name.
pub(super) fn inode(dir: &Path) -> Result<(u64, u64), EngineError> {
    let found = fs::metadata(dir).map_err(failed(dir))?;
    Ok((found.dev(), found.ino()))
}

/// Removes the file, also one that a killed process has left.
pub(super) fn remove_probe(dir: &Path) {
    // usually it is not there; otherwise the next try overwrites it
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

/// Sums the sizes of the files whose names end in `suffix`, skipping any that vanish meanwhile.
fn file_bytes(dir: &Path, suffix: &str) -> io::Result<u64> {
    let files = fs::read_dir(dir)?.flatten();
    let files = files.filter(|file| file.file_name().to_string_lossy().ends_with(suffix));
    Ok(files.flat_map(|file| file.metadata()).map(|file| file.len()).sum())
}

/// Writes the note. `latest` is the number of the latest write.
pub(super) fn leave_note(dir: &Path, latest: u64, note: &[u8]) -> io::Result<()> {
    let path = dir.join(NOTE_FILE);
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
pub(super) fn take_note(dir: &Path, latest: u64) -> Option<Vec<u8>> {
    let path = dir.join(NOTE_FILE);
    let bytes = fs::read(&path).ok()?;
    fs::remove_file(&path).ok()?;
    let (left_at, note) = bytes.split_first_chunk::<8>()?;
    (u64::from_le_bytes(*left_at) == latest).then(|| note.to_vec())
}
