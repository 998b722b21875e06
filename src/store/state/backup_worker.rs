//! Keeps a backup disk that hangs from harming the node.
//!
//! A call to such a disk cannot be interrupted. So it is made on a thread that has no handle to the
//! store and that nobody has to wait for, not even at exit.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{MutexGuard, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::types::BackupError;
use kvs_runtime::clock::Clock;

/// Work that takes this long for one step has stalled.
const STALL: Duration = Duration::from_secs(30);
const POLL_EVERY: Duration = Duration::from_millis(100);

/// Runs one job at a time, so a disk that hangs costs one thread.
#[derive(Default)]
pub(crate) struct BackupWorker {
    lock: tokio::sync::Mutex<()>,
    running: Mutex<Weak<Job>>,
}

/// The right to use a [`BackupWorker`].
pub(crate) struct BackupPermit<'a> {
    worker: &'a BackupWorker,
    _guard: MutexGuard<'a, ()>,
}

struct Job {
    clock: Clock,
    stepped_at: Mutex<Instant>,
    /// Makes the job's next step fail once nobody waits for it.
    abandoned: CancellationToken,
}

impl Job {
    fn step(&self) -> io::Result<()> {
        *self.stepped_at.lock() = self.clock.instant();
        let is_abandoned = self.abandoned.is_cancelled();
        if is_abandoned { Err(io::Error::other("the backup was abandoned")) } else { Ok(()) }
    }
}

impl BackupWorker {
    pub(crate) fn is_stalled(&self) -> bool {
        let job = self.running.lock().upgrade();
        job.is_some_and(|job| job.clock.instant() - *job.stepped_at.lock() >= STALL)
    }

    /// Waits until the earlier jobs are over, including one that was abandoned.
    pub(crate) async fn acquire(&self) -> Result<BackupPermit<'_>, BackupError> {
        let guard = self.lock.lock().await;
        while self.running.lock().strong_count() > 0 {
            if self.is_stalled() {
                return Err(BackupError::Stalled);
            }
            sleep(POLL_EVERY).await;
        }
        Ok(BackupPermit { worker: self, _guard: guard })
    }
}

impl BackupPermit<'_> {
    /// Runs `work`, which has to call its argument after each step, and give up if that fails.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        clock: &Clock,
        work: impl FnOnce(&dyn Fn() -> io::Result<()>) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        let stepped_at = clock.instant().into();
        let abandoned = CancellationToken::new();
        let _awaited = abandoned.clone().drop_guard();
        let job = Arc::new(Job { clock: clock.clone(), stepped_at, abandoned });
        *self.worker.running.lock() = Arc::downgrade(&job);
        let (finish, mut finished) = oneshot::channel();
        std::thread::Builder::new().name("kvs-backup".to_owned()).spawn(move || {
            let done = work(&|| job.step());
            drop(job);
            let _ = finish.send(done);
        })?;
        while !self.worker.is_stalled() {
            if let Ok(done) = timeout(POLL_EVERY, &mut finished).await {
                return done.map_err(io::Error::other)?;
            }
        }
        Err(BackupError::Stalled)
    }
}
