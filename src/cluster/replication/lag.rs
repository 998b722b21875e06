//! Tracks the oldest pushed write that a peer has not confirmed.
//!
//! Rejected or lost writes stay unconfirmed until the next sync session.

use std::collections::BTreeMap;
use std::time::Instant;

/// The unconfirmed pushes to one peer.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// Counts the unanswered pushes by the time at which they were sent or queued. The window of
    /// pushes and the queues of offers limit their number.
    sent: BTreeMap<Instant, usize>,
    /// The time span of the writes that only a session can confirm.
    missed: Option<(Instant, Instant)>,
}

impl Lag {
    pub(super) fn on_sent(&mut self, at: Instant) {
        *self.sent.entry(at).or_default() += 1;
    }

    /// Records the answer to a push that was sent `at` that time.
    pub(super) fn on_ack(&mut self, at: Instant, durable: bool) {
        if let Some(count @ 2..) = self.sent.remove(&at) {
            self.sent.insert(at, count - 1);
        }
        if !durable {
            self.on_missed(at);
        }
    }

    /// Records that the writes made at this time were skipped or rejected.
    pub(super) fn on_missed(&mut self, at: Instant) {
        let (first, last) = self.missed.unwrap_or((at, at));
        self.missed = Some((first.min(at), last.max(at)));
    }

    /// Marks all in-flight frames as missed because the stream has closed.
    pub(super) fn on_stream_closed(&mut self, now: Instant) {
        if let Some((first, _)) = self.sent.pop_first() {
            self.on_missed(first);
            self.on_missed(now);
        }
        self.sent.clear();
    }

    /// Records a completed session, which confirms all writes up to `began`.
    pub(super) fn on_session_complete(&mut self, began: Instant) {
        self.missed = match self.missed {
            Some((first, last)) if last > began => Some((first.max(began), last)),
            _ => None,
        };
    }

    /// Returns the time of the oldest unconfirmed write.
    pub(super) fn oldest_unconfirmed(&self) -> Option<Instant> {
        let missed = self.missed.map(|(first, _)| first);
        self.sent.keys().next().copied().into_iter().chain(missed).min()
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
        assert_eq!(lag.oldest_unconfirmed(), None);
        for second in 1..4 {
            lag.on_sent(at(second));
        }
        assert_eq!(lag.oldest_unconfirmed(), Some(at(1)));
        lag.on_sent(at(1));
        lag.on_ack(at(1), true);
        assert_eq!(lag.oldest_unconfirmed(), Some(at(1)), "two were sent at that time");
        lag.on_ack(at(1), true);
        assert_eq!(lag.oldest_unconfirmed(), Some(at(2)));
        lag.on_ack(at(2), false);
        assert_eq!(lag.oldest_unconfirmed(), Some(at(2)), "it was rejected");
        lag.on_session_complete(at(1));
        assert_eq!(lag.oldest_unconfirmed(), Some(at(2)), "the session began before that write");
        lag.on_session_complete(at(2));
        assert_eq!(lag.oldest_unconfirmed(), Some(at(3)));
        lag.on_stream_closed(at(5));
        lag.on_ack(at(3), true);
        assert_eq!(lag.oldest_unconfirmed(), Some(at(3)), "the stream is closed");
        lag.on_session_complete(at(4));
        assert_eq!(lag.oldest_unconfirmed(), Some(at(4)), "later writes may be missing");
        lag.on_session_complete(at(9));
        assert_eq!(lag.oldest_unconfirmed(), None);
    }
}
