//! Keeps other processes from a database, also while it is open for reads alone: then RocksDB does
//! not lock it.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::time::Duration;

use super::EngineError;

/// How often the lock is tried, and the pause between: one second together. A process that starts
/// another program shares its locks with that until the program runs.
const TRIES: usize = 100;
const AGAIN: Duration = Duration::from_millis(10);

/// Locks `dir`, which is made if it is missing. The lock ends with the file, and with the process.
pub(super) fn take(dir: &Path) -> Result<File, EngineError> {
    let refused = |error: io::Error| EngineError::Failed(format!("{}: {error}", dir.display()));
    fs::create_dir_all(dir).map_err(refused)?;
    let file = File::open(dir).map_err(refused)?;
    for _ in 0..TRIES {
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => std::thread::sleep(AGAIN),
            // a file system without locks: the database has its own while it is open for writes
            Ok(()) | Err(TryLockError::Error(_)) => return Ok(file),
        }
    }
    Err(EngineError::Locked { path: dir.display().to_string() })
}
