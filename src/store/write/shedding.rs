//! Load shedding: rejects writes during sustained overload so that accepted ones stay fast.
//!
//! A short burst is allowed to queue. A queue that never drains only adds latency until clients
//! time out. See B. Maurer, "Fail at Scale", ACM Queue 13(8), 2015, and RFC 8289 (controlled
//! delay).

use std::time::Duration;

use tokio::time::Instant;

/// How long a burst may last before it counts as overload.
const BURST_MAX: Duration = Duration::from_millis(500);
/// After a rejection, bursts are not tolerated for this long.
const GUARD: Duration = Duration::from_secs(1);
/// The writer is behind if a batch leaves this many jobs queued, or takes this many and runs longer
/// than [`LONG`].
const BACKLOG_MIN: usize = 256;
const LONG: Duration = Duration::from_millis(25);
/// The longest acceptable queueing time under overload. The last batch's duration applies if it is
/// longer, because a slow disk delays everyone regardless of load.
const WAIT_MAX: Duration = Duration::from_millis(5);

/// Distinguishes sustained overload from a burst.
#[derive(Debug, Default)]
pub struct OverloadDetector {
    since: Option<Instant>,
    rejected_at: Option<Instant>,
}

impl OverloadDetector {
    /// Records whether the load is too high at `now`.
    pub fn note(&mut self, is_too_much: bool, now: Instant) {
        self.since = if is_too_much { self.since.or(Some(now)) } else { None };
    }

    /// Records that a request was rejected at `now`.
    pub fn note_rejection(&mut self, now: Instant) {
        self.rejected_at = Some(now);
    }

    /// Whether the overload is sustained.
    pub fn is_sustained(&self, now: Instant) -> bool {
        self.since.is_some_and(|since| now - since > BURST_MAX)
            || self.rejected_at.is_some_and(|at| now - at < GUARD)
    }
}

/// Tracks whether the writer is keeping up.
#[derive(Debug, Default)]
pub(super) struct WriteShedder {
    overload: OverloadDetector,
    /// How long the last batch took.
    took: Duration,
    /// Whether the current batch has rejected a job.
    has_rejected: bool,
}

impl WriteShedder {
    pub(super) fn is_sustained(&self, now: Instant) -> bool {
        self.overload.is_sustained(now)
    }

    /// Whether the writer may be falling behind, with `waiting` jobs in its queue.
    pub(super) fn has_backlog(&self, waiting: usize, now: Instant) -> bool {
        waiting >= BACKLOG_MIN / 2 || self.is_sustained(now)
    }

    /// Whether to reject a request that has been queued since `arrived_at`. Jobs without a time are
    /// never rejected.
    pub(super) fn rejects(&mut self, arrived_at: Option<Instant>, now: Instant) -> bool {
        let wait_max = WAIT_MAX.max(self.took);
        if !self.is_sustained(now) || arrived_at.is_none_or(|arrived| now - arrived <= wait_max) {
            return false;
        }
        self.overload.note_rejection(now);
        self.has_rejected = true;
        true
    }

    /// Records how many jobs a batch took and how many it left queued. Returns whether to start a
    /// `Cooldown`.
    pub(super) fn end_batch(
        &mut self,
        (taken, left): (usize, usize),
        began: Instant,
        now: Instant,
    ) -> bool {
        self.took = now - began;
        let is_long = taken >= BACKLOG_MIN && self.took > LONG;
        self.overload.note(left >= BACKLOG_MIN || is_long, now);
        std::mem::take(&mut self.has_rejected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::admission::{COOLDOWN, Cooldown};
    use kvs_runtime::clock::Clock;

    /// Simulates a 100 ms batch, then returns whether a write queued for `waited` ms is rejected.
    fn batch(shedder: &mut WriteShedder, now: &mut Instant, left: usize, waited: u64) -> bool {
        let began = *now;
        *now += Duration::from_millis(100);
        shedder.end_batch((1, left), began, *now);
        shedder.rejects(Some(*now - Duration::from_millis(waited)), *now)
    }

    #[test]
    fn only_writes_that_have_waited_are_rejected_and_only_while_the_queue_stays() {
        let mut shedder = WriteShedder::default();
        let mut now = Clock::system().instant();
        let backlog = BACKLOG_MIN;
        let few = BACKLOG_MIN - 1;
        assert!((0..6).all(|_| !batch(&mut shedder, &mut now, backlog, 900)), "a burst may wait");
        assert!((0..20).all(|_| !batch(&mut shedder, &mut now, few, 900)), "a short queue is fine");
        assert!((0..6).all(|_| !batch(&mut shedder, &mut now, backlog, 900)));
        assert!(!batch(&mut shedder, &mut now, backlog, 100), "waiting for one batch is fine");
        assert!(batch(&mut shedder, &mut now, backlog, 101));
        assert!(!shedder.rejects(None, now), "a peer's records are never rejected");
        // The guard period applies even though the queue is empty.
        assert!(batch(&mut shedder, &mut now, 0, 900));
        now += GUARD;
        assert!(!batch(&mut shedder, &mut now, 0, 900));
    }

    #[test]
    fn a_cooldown_ends_by_itself() {
        let now = Clock::system().instant();
        let cooldown = Cooldown::new(now);
        assert!(!cooldown.is_active(now));
        cooldown.begin(now + GUARD);
        let is_active = |after: Duration| cooldown.is_active(now + GUARD + after);
        assert!(is_active(Duration::ZERO) && is_active(COOLDOWN / 2) && !is_active(COOLDOWN));
    }

    #[test]
    fn batches_that_drain_a_backlog_are_too_long() {
        let mut shedder = WriteShedder::default();
        let first = Clock::system().instant();
        let mut end = |taken, ms| {
            let began = first + Duration::from_millis(ms);
            shedder.end_batch((taken, 0), began, began + LONG * 2);
            shedder.is_sustained(began + LONG * 2)
        };
        assert!(!end(BACKLOG_MIN, 0) && !end(BACKLOG_MIN, 400));
        assert!(end(BACKLOG_MIN, 600) && !end(BACKLOG_MIN - 1, 700));
    }
}
