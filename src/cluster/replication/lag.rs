//! Tracks the oldest pushed write that a peer has not confirmed.
//!
//! Peers acknowledge push frames in order. Rejected or lost writes stay unconfirmed until the next
//! sync session.

use std::collections::VecDeque;
use std::time::Instant;

/// The number of in-flight frames whose send times are tracked individually.
const FRAMES_MAX: usize = 1024;

/// The unconfirmed pushes to one peer.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// The send times of in-flight frames, oldest first.
    sent: VecDeque<Instant>,
    /// The count and earliest send time of the frames beyond [`FRAMES_MAX`].
    more: Option<(u64, Instant)>,
    /// The time span of the writes that only a session can confirm.
    missed: Option<(Instant, Instant)>,
}

impl Lag {
    pub(super) fn sent(&mut self, now: Instant) {
        match &mut self.more {
            Some((count, _)) => *count += 1,
            None if self.sent.len() < FRAMES_MAX => self.sent.push_back(now),
            more @ None => *more = Some((1, now)),
        }
    }

    /// Records the acknowledgement of the oldest in-flight frame.
    pub(super) fn answered(&mut self, durable: bool) {
        let at = self.sent.pop_front().or_else(|| {
            let (count, at) = self.more?;
            self.more = if count > 1 { Some((count - 1, at)) } else { None };
            Some(at)
        });
        if let Some(at) = at
            && !durable
        {
            self.missed(at);
        }
    }

    /// Records that the writes made at this time were skipped or rejected.
    pub(super) fn missed(&mut self, at: Instant) {
        let (first, last) = self.missed.unwrap_or((at, at));
        self.missed = Some((first.min(at), last.max(at)));
    }

    /// Marks all in-flight frames as missed because the stream has closed.
    pub(super) fn cut(&mut self, now: Instant) {
        let more = self.more.take().map(|(_, at)| at);
        if let Some(first) = self.sent.front().copied().or(more) {
            self.missed(first);
            self.missed(now);
        }
        self.sent.clear();
    }

    /// Records a completed session, which confirms all writes up to `began`.
    pub(super) fn session(&mut self, began: Instant) {
        self.missed = match self.missed {
            Some((first, last)) if last > began => Some((first.max(began), last)),
            _ => None,
        };
    }

    /// Returns the time of the oldest unconfirmed write.
    pub(super) fn since(&self) -> Option<Instant> {
        let missed = self.missed.map(|(first, _)| first);
        let more = self.more.map(|(_, at)| at);
        self.sent.front().copied().into_iter().chain(more).chain(missed).min()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use kvs_runtime::clock::Clock;

    #[test]
    fn lag_is_the_age_of_the_oldest_unconfirmed_write() {
        let start = Clock::system().instant().into_std();
        let at = |s| start + Duration::from_secs(s);
        let mut lag = Lag::default();
        assert_eq!(lag.since(), None);
        for second in 1..4 {
            lag.sent(at(second));
        }
        assert_eq!(lag.since(), Some(at(1)));
        lag.answered(true);
        assert_eq!(lag.since(), Some(at(2)));
        lag.answered(false);
        assert_eq!(lag.since(), Some(at(2)), "it was rejected");
        lag.session(at(1));
        assert_eq!(lag.since(), Some(at(2)), "the session began before that write");
        lag.session(at(2));
        assert_eq!(lag.since(), Some(at(3)));
        lag.cut(at(5));
        lag.answered(true);
        assert_eq!(lag.since(), Some(at(3)), "the stream is closed");
        lag.session(at(4));
        assert_eq!(lag.since(), Some(at(4)), "later writes may be missing");
        lag.session(at(9));
        assert_eq!(lag.since(), None);
    }

    #[test]
    fn many_frames_in_flight_use_bounded_memory() {
        let start = Clock::system().instant().into_std();
        let mut lag = Lag::default();
        for number in 0..2 * FRAMES_MAX as u64 {
            lag.sent(start + Duration::from_secs(number));
        }
        assert_eq!(lag.sent.len(), FRAMES_MAX);
        for _ in 0..2 * FRAMES_MAX {
            assert!(lag.since().is_some());
            lag.answered(true);
        }
        assert_eq!(lag.since(), None);
    }
}
