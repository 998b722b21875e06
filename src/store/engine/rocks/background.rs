//! Keeps clear of two faults that RocksDB has after an error in a flush or a compaction.
//! `deploy/release/UPSTREAM.md` describes them.
//!
//! - RocksDB can wait for ever while it resumes after a full disk. So it is never allowed to resume,
//!   and no write waits inside it. The node reopens the database instead.
//! - A change of options after a failed sync of the MANIFEST deletes files that the MANIFEST may
//!   name. So options only change while no job is running, has failed or can begin.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::{
    ColumnFamilyDescriptor, DEFAULT_COLUMN_FAMILY_NAME, ErrorKind, Options, WaitForCompactOptions,
};

use super::Rocks;
use crate::engine::{Changes, Family, StorageError};

/// Without these options, the end of a snapshot or a timer could begin a compaction.
pub(super) const NO_SPONTANEOUS_JOBS: &str = "bottommost_file_compaction_delay=4294967295;ttl=0";
/// The pause of a stalled write is this part of its wait so far, within the limits. RocksDB counts
/// each attempt against its rate for slowed writes, so a fixed pause might never get through.
const STALL_PAUSE_PART: u32 = 8;
const STALL_PAUSE_MIN: Duration = Duration::from_millis(1);
const STALL_PAUSE_MAX: Duration = Duration::from_secs(1);

/// RocksDB resumes once the disk has room for the largest write buffer. This family is never used.
pub(super) fn family_that_prevents_resuming() -> ColumnFamilyDescriptor {
    let mut options = Options::default();
    options.set_write_buffer_size(1 << 56);
    ColumnFamilyDescriptor::new(DEFAULT_COLUMN_FAMILY_NAME, options)
}

impl Rocks {
    /// Commits, and meanwhile waits for the flushes and compactions that are behind. A background
    /// error or closing the database ends the wait.
    pub(super) fn commit_when_ready(
        &self,
        changes: &Changes,
        sync: bool,
    ) -> Result<(), StorageError> {
        let mut stalled = Duration::ZERO;
        loop {
            match self.database()?.commit(changes, sync) {
                Err(StorageError::Engine(text)) if text.ends_with("Write stall") => {}
                result => return result,
            }
            let pause = (stalled / STALL_PAUSE_PART).clamp(STALL_PAUSE_MIN, STALL_PAUSE_MAX);
            std::thread::sleep(pause);
            stalled += pause;
            self.stalled_micros.fetch_add(micros(pause), Ordering::Relaxed);
        }
    }

    /// Sets an option, and holds up commits for at most `patience` while the jobs end. Returns
    /// `false` if they have not.
    pub(super) fn try_set_option(
        &self,
        family: Family,
        option: (&str, &str),
        patience: Duration,
    ) -> Result<bool, StorageError> {
        let _no_commit = self.tail.lock();
        let Some(_no_manual_job) = self.manual_jobs.try_write() else { return Ok(false) };
        let database = self.database()?;
        let db = database.writable()?;
        let mut wait = WaitForCompactOptions::default();
        // Zero would mean for ever.
        wait.set_timeout(micros(patience).max(1));
        // This also returns the error of any earlier job.
        match db.wait_for_compact(&wait) {
            Err(error) if error.kind() == ErrorKind::TimedOut => return Ok(false),
            result => result?,
        }
        db.set_options_cf(database.family(family), &[option])?;
        Ok(true)
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}
