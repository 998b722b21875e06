//! Rewrites every file of the database, so that the bytes of removed entries are gone.
//!
//! A compaction reports no errors, and may have no room to move a value. So only the directory
//! counts as proof: RocksDB numbers its files in the order in which it creates them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::BottommostLevelCompaction::ForceOptimized;

use super::compact::BLOB_FAMILIES;
use super::{Rocks, dir};
use crate::engine::{Family, StorageError};

const OLDEST_SNAPSHOT: &str = "rocksdb.oldest-snapshot-sequence";
/// RocksDB deletes a file in the background, once its last reader has finished. That gets five seconds.
const DELETION_TRIES: usize = 250;
const DELETION_PAUSE: Duration = Duration::from_millis(20);

impl Rocks {
    pub(super) fn rewrite_all(&self, is_cancelled: &dyn Fn() -> bool) -> Result<(), StorageError> {
        let (snapshot, sequence) = {
            let database = self.database()?;
            (database.property(Family::Records, OLDEST_SNAPSHOT), database.sequence())
        };
        // A compaction keeps whatever a snapshot can still see.
        if (1..sequence).contains(&snapshot) {
            return Err(StorageError::Engine("an earlier read is still running".to_owned()));
        }
        dir::check_space_to_compact(&self.dir())?;
        self.flush_all()?;
        self.replace_files(".sst", &Family::ALL, is_cancelled)?;
        // Until now, a compaction could still have moved a removed value to a new blob file.
        self.is_wiping.store(true, Ordering::Relaxed);
        let replaced = self.replace_files(".blob", &BLOB_FAMILIES, is_cancelled);
        self.is_wiping.store(false, Ordering::Relaxed);
        replaced
    }

    /// Compacts the `families` until none of the present files that end in `suffix` is left.
    fn replace_files(
        &self,
        suffix: &str,
        families: &[Family],
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<(), StorageError> {
        let numbers = || dir::numbered(&self.dir(), suffix).map(|(number, _)| number).collect();
        let old: Vec<_> = numbers();
        let newest = old.iter().max().copied().unwrap_or_default();
        let count_left = || numbers().iter().filter(|number| **number <= newest).count();
        let mut left = old.len();
        while left > 0 {
            for &family in families {
                self.compact_family(family, ForceOptimized, is_cancelled)?;
            }
            for _ in (0..DELETION_TRIES).take_while(|_| count_left() > 0 && !is_cancelled()) {
                std::thread::sleep(DELETION_PAUSE);
            }
            let before = std::mem::replace(&mut left, count_left());
            if left == before || is_cancelled() {
                let text = format!("{left} old files are still in use, or too large to rewrite");
                return Err(StorageError::Engine(text));
            }
        }
        Ok(())
    }
}
