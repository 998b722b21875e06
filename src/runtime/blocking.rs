//! Keeps slow work, such as a disk read or hashing a large value, from stalling other tasks.
//!
//! No worker thread may wait for the disk: a node has only one for each core, and gossip and every
//! request depend on them. So code that can reach the disk runs in one of two ways:
//!
//! - In [`run`], it has a blocking thread, and may wait.
//! - In [`attempt`], it stays on the worker, and is abandoned as soon as it would have to wait.
//!
//! The storage engine calls [`may_wait`] before each read, which panics in a debug build if a task
//! has done neither.

use std::cell::Cell;
use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::{JoinError, JoinSet};

/// The last job of a batch waits for all the others.
const BATCH_JOBS_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Unknown,
    MayWait,
    Attempting,
    GivenUp,
}

thread_local! {
    static MODE: Cell<Mode> = const { Cell::new(Mode::Unknown) };
}

/// Runs `work` in `mode`, and also returns the mode that it has ended in.
fn in_mode<T>(mode: Mode, work: impl FnOnce() -> T) -> (T, Mode) {
    let _restore = DropGuard::new(MODE.replace(mode), |before| MODE.set(before));
    (work(), MODE.get())
}

/// Runs `work` on a blocking thread, or inline on a single-threaded runtime such as the simulator's.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if is_single_threaded() {
        return allow(work);
    }
    joined(tokio::task::spawn_blocking(|| allow(work)).await).await
}

type Job = Box<dyn FnOnce() + Send>;

/// A limited number of blocking threads.
pub struct Pool {
    threads: Arc<Semaphore>,
    /// The latest batch, which is emptied when its thread starts.
    open: Mutex<Weak<Mutex<Vec<Job>>>>,
}

impl Pool {
    /// Starts no thread until there is work.
    pub fn new(threads_max: usize) -> Self {
        Self { threads: Semaphore::new(threads_max).into(), open: Mutex::default() }
    }

    /// Like [`run`], once one of the threads is free.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        // The thread keeps the permit, since it goes on even if this future is dropped.
        if let Ok(permit) = self.threads.clone().try_acquire_owned() {
            return run(move || (work(), permit).0).await;
        }
        // Without a task of its own, a future that is not being polled would block the whole queue.
        let (mut task, permit) = (JoinSet::new(), self.threads.clone().acquire_owned());
        task.spawn(async move {
            let permit = permit.await;
            run(move || (work(), permit).0).await
        });
        joined(task.join_next().await.unwrap_or_else(|| unreachable!("the set has a task"))).await
    }

    /// Like [`Self::run`], but jobs that arrive together share a thread, and so wait for each other.
    /// Waking a thread for each would cost more than a read from the page cache.
    pub async fn run_batched<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let (sender, result) = oneshot::channel();
        let job = Box::new(move || drop(sender.send(catch_unwind(AssertUnwindSafe(work)))));
        if let Err(job) = self.add(job) {
            self.run(job).await;
        }
        match result.await {
            Ok(result) => result.unwrap_or_else(|panic| resume_unwind(panic)),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns `job` if no thread is free. Batches would then pile up jobs that nobody waits for.
    fn add(&self, job: Job) -> Result<(), Job> {
        let mut open = self.open.lock();
        if let Some(batch) = open.upgrade()
            && let mut jobs = batch.lock()
            && (1..BATCH_JOBS_MAX).contains(&jobs.len())
        {
            jobs.push(job);
            return Ok(());
        }
        let Ok(permit) = self.threads.clone().try_acquire_owned() else { return Err(job) };
        let batch = Arc::new(Mutex::new(vec![job]));
        *open = Arc::downgrade(&batch);
        drop(open);
        tokio::spawn(async move {
            // This lets the worker's other tasks add their jobs.
            tokio::task::yield_now().await;
            run(move || {
                let jobs = std::mem::take(&mut *batch.lock());
                for job in jobs {
                    job();
                }
                drop(permit);
            })
            .await;
        });
        Ok(())
    }
}

/// Hands this worker's other tasks to another thread, and then runs `work`. This is for destructors,
/// which cannot await [`run`].
pub fn run_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_single_threaded() { allow(work) } else { tokio::task::block_in_place(|| allow(work)) }
}

/// Lets `work` wait for the disk on this thread, which must not be a worker.
pub fn allow<T>(work: impl FnOnce() -> T) -> T {
    in_mode(Mode::MayWait, work).0
}

/// Runs `work` on this thread, with only what is in memory. Returns `None` if that was not enough,
/// whatever `work` has made of the failed read. So `work` must be short, and must change nothing.
pub fn attempt<T>(work: impl FnOnce() -> T) -> Option<T> {
    let (result, mode) = in_mode(Mode::Attempting, work);
    (mode == Mode::Attempting).then_some(result)
}

/// Makes the [`attempt`] on this thread return `None`.
pub fn give_up() {
    if MODE.get() == Mode::Attempting {
        MODE.set(Mode::GivenUp);
    }
}

/// Whether this thread may wait for the disk, which it may not during an [`attempt`].
///
/// # Panics
/// In a debug build, panics if a task calls it outside [`run`] and [`attempt`].
#[must_use]
#[track_caller]
pub fn may_wait() -> bool {
    let mode = MODE.get();
    debug_assert!(
        mode != Mode::Unknown || tokio::task::try_id().is_none(),
        "a worker thread is about to wait for the disk; use `Store::read` or `Store::blocking`"
    );
    matches!(mode, Mode::Unknown | Mode::MayWait)
}

fn is_single_threaded() -> bool {
    Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::CurrentThread)
}

async fn joined<T>(result: Result<T, JoinError>) -> T {
    match result.map_err(JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down and will not poll this future again.
        Err(Err(_)) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_task_must_say_how_it_reaches_the_disk() {
        let said =
            tokio::spawn(async { (run(may_wait).await, attempt(may_wait), attempt(give_up)) });
        assert_eq!(said.await.unwrap(), (true, Some(false), None));
        let unsaid = tokio::spawn(async { may_wait() });
        assert_eq!(unsaid.await.is_err(), cfg!(debug_assertions));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn jobs_that_arrive_together_share_a_thread_but_not_a_panic() {
        let pool = Arc::new(Pool::new(2));
        let count = 3 * BATCH_JOBS_MAX;
        // On the only worker, all tasks are ready before the first of them runs.
        let start = async move {
            let task = |number| {
                let pool = pool.clone();
                let job = move || (assert_ne!(number, 1), may_wait(), std::thread::current().id());
                tokio::spawn(async move { pool.run_batched(job).await })
            };
            (0..count).map(task).collect::<Vec<_>>()
        };
        let mut threads = Vec::new();
        for (number, task) in tokio::spawn(start).await.unwrap().into_iter().enumerate() {
            let done = task.await.ok();
            assert_eq!(done.map(|it| it.1), (number != 1).then_some(true));
            threads.extend(done.map(|it| it.2));
        }
        assert!(threads[..BATCH_JOBS_MAX / 2].iter().all(|it| *it == threads[0]));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_neglected_future_does_not_keep_its_turn() {
        let pool = Pool::new(1);
        let busy = pool.threads.acquire().await;
        let mut neglected = pin!(pool.run(|| ()));
        assert!(neglected.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        drop(busy);
        tokio::time::timeout(Duration::from_secs(60), pool.run(|| ())).await.unwrap();
    }
}
