//! Limits the requests in flight, so that thousands of calls at once do not use up the process's
//! file descriptors. The clients in the other languages follow the same rules.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::api::code::Code;
use crate::error::Error;

const IN_FLIGHT_MAX: usize = 64;

/// Strong calls hang without a majority, and writes in doubt stay with a node that may be frozen.
/// Neither may hold up the calls that could succeed. And the retry of a write in doubt must not
/// queue behind new writes, which would make the node forget the first attempt.
#[derive(Default)]
pub(crate) struct Lanes {
    local: Lane,
    strong: Lane,
    local_in_doubt: Lane,
    strong_in_doubt: Lane,
}

impl Lanes {
    pub(crate) fn of(&self, is_strong: bool, in_doubt: bool) -> &Lane {
        match (is_strong, in_doubt) {
            (false, false) => &self.local,
            (true, false) => &self.strong,
            (false, true) => &self.local_in_doubt,
            (true, true) => &self.strong_in_doubt,
        }
    }
}

/// A queue of attempts, which get its slots in the order of their arrival.
pub(crate) struct Lane {
    slots: Semaphore,
    progress: Mutex<Progress>,
}

struct Progress {
    /// When an attempt last got a final answer.
    answered: Instant,
    /// When and why a node has last failed since then.
    failure: Option<(Instant, String)>,
}

impl Default for Lane {
    fn default() -> Self {
        let progress = Progress { answered: Instant::now(), failure: None };
        Self { slots: Semaphore::new(IN_FLIGHT_MAX), progress: Mutex::new(progress) }
    }
}

impl Lane {
    /// Waits for a slot. The wait does not count while the attempts ahead get answers, so this moves
    /// the time at which the call `began`.
    ///
    /// Fails if those attempts have only failed until the call's time was up. Otherwise a long queue
    /// would wait for a frozen node once for every [`IN_FLIGHT_MAX`] calls.
    pub(crate) async fn enter(
        &self,
        began: &mut Instant,
        retry_for: Duration,
        timeout: Duration,
    ) -> Result<Slot<'_>, String> {
        let queued = Instant::now();
        let permit = self.slots.acquire().await.map_err(|closed| closed.to_string())?;
        let progress = self.progress.lock();
        *began += progress.answered.saturating_duration_since(queued);
        let silence = progress.answered.max(*began).elapsed();
        match &progress.failure {
            Some((at, why))
                if *at > queued && began.elapsed() >= retry_for && silence >= timeout =>
            {
                Err(format!("the calls ahead of this one have failed ({why})"))
            }
            _ => Ok(Slot { lane: self, _permit: permit }),
        }
    }
}

/// The right to make one attempt.
pub(crate) struct Slot<'a> {
    lane: &'a Lane,
    _permit: SemaphorePermit<'a>,
}

impl Slot<'_> {
    /// Tells the attempts in the queue how this one has ended.
    pub(crate) fn report(&self, error: Option<&Error>) {
        let mut progress = self.lane.progress.lock();
        match error.filter(|it| it.is_temporary()) {
            None => *progress = Progress { answered: Instant::now(), failure: None },
            Some(error) if error.is_busy() || error.is(Code::NotSeenYet) => {}
            Some(error) => progress.failure = Some((Instant::now(), error.to_string())),
        }
    }
}
