//! Which clocks and timestamps can be trusted. Nothing in this file reads a clock or takes a lock.

use std::time::Duration;

use tokio::time::Instant;

use kvs_core::model::Timestamp;
use kvs_runtime::clock::EARLIEST;

/// How long the first sessions after a start wait for the clocks of the other members.
const VOTE_WAIT: Duration = Duration::from_secs(3);
/// How long they make way for the sessions that measure those clocks. On a very slow link, a clock
/// is never measured, so this must end.
const VOTE_TIME_MAX: Duration = Duration::from_secs(12);

/// A wall-clock time and the local monotonic instant at which it was read.
pub type ClockReading = (Timestamp, Instant);

/// What the clock that gave `reading` shows at `instant`, unless it has been stepped since.
pub(crate) fn extrapolate((shown, at): ClockReading, instant: Instant) -> Timestamp {
    shown.plus(instant - at)
}

/// The two settings that all clock rules depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockRules {
    /// `sync.clock_drift_max`.
    pub drift_max: Duration,
    /// The earliest plausible time.
    pub(super) earliest: Timestamp,
}

impl ClockRules {
    /// Whether `clock` could be the correct time.
    pub(crate) fn is_plausible(self, clock: Timestamp) -> bool {
        (self.earliest..Timestamp::YEAR_2201).contains(&clock)
    }

    /// Whether two clocks could both be right.
    pub(crate) fn are_close(self, one: Timestamp, other: Timestamp) -> bool {
        one.distance(other) <= self.drift_max
    }

    /// Whether `time` is later than any clock that agrees with `now` can show.
    pub(crate) fn is_far_ahead(self, time: Timestamp, now: Timestamp) -> bool {
        time.since(now) > self.drift_max
    }

    /// The latest time that a clock which agrees with `now` can show.
    pub(crate) fn fastest(self, now: Timestamp) -> Timestamp {
        now.plus(self.drift_max)
    }

    /// The earliest time that a clock which agrees with `now` can show.
    pub(crate) fn slowest(self, now: Timestamp) -> Timestamp {
        now.minus(self.drift_max)
    }

    /// Whether two clocks allow their nodes to exchange data, unless other clocks outnumber them.
    pub(crate) fn clocks_agree(self, local: Timestamp, peer: Timestamp) -> bool {
        self.is_plausible(local) && self.are_close(local, peer)
    }

    /// Returns an explanation if the `local` clock is implausible, or outnumbered by its `peers`.
    pub(crate) fn error(self, local: Timestamp, peers: Vec<Timestamp>) -> Option<String> {
        if !self.is_plausible(local) {
            return Some(format!(
                "this node's clock shows an impossible date ({}); check NTP",
                local.rfc3339()
            ));
        }
        outnumbered(local, peers, self.drift_max)
    }

    /// The latest timestamp that a peer's revocation keeps.
    pub(crate) fn latest_revocation(self, clock: Timestamp) -> Timestamp {
        // A clock that shows 1970 would make real revocations expire.
        if self.is_plausible(clock) { self.fastest(clock) } else { Timestamp::MAX }
    }

    /// Whether `clock` may have jumped ahead since this node last exchanged data, at `high_water`.
    pub(crate) fn may_have_jumped(self, clock: Timestamp, high_water: Timestamp) -> bool {
        high_water != Timestamp::ZERO && self.is_far_ahead(clock, high_water)
    }
}

/// Returns an explanation if more of the `peers` agree with each other than with `local`, which
/// counts for itself.
fn outnumbered(local: Timestamp, mut peers: Vec<Timestamp>, drift: Duration) -> Option<String> {
    peers.sort_unstable();
    let agreeing_with = |time: Timestamp| {
        let end = peers.partition_point(|peer| *peer <= time.plus(drift));
        end - peers.partition_point(|peer| *peer < time.minus(drift))
    };
    let disagreeing = peers.iter().filter(|peer| peer.distance(local) > drift);
    let (count, time) = disagreeing.map(|peer| (agreeing_with(*peer), *peer)).max()?;
    if count <= 1 + agreeing_with(local) {
        return None;
    }
    let way = if local > time { "ahead of" } else { "behind" };
    Some(format!(
        "this node's clock is {} s {way} {count} of its {} live peers; check NTP",
        // A clock is often off by whole hours, which must not flicker between two numbers.
        (local.distance(time) + Duration::from_millis(500)).as_secs(),
        peers.len()
    ))
}

/// The first timestamp that is too late to accept from a peer while the clock shows `now`.
///
/// A peer can raise the high-water mark to just below any limit, and this node's next writes would
/// then exceed a fixed one. This limit rises by 250,000 timestamps a second, which is faster than a
/// cluster writes, and slow enough to stay below [`Timestamp::MAX`] for any plausible clock.
pub(crate) fn peer_timestamp_limit(now: Timestamp) -> Timestamp {
    Timestamp::YEAR_2201.plus(now.since(EARLIEST) / 4)
}

/// What the members' clocks mean for a session that is about to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockVote {
    /// It may go ahead.
    Passed,
    /// The peer's clock disagrees with this node's.
    Failed,
    /// It has to make way for sessions that measure the missing clocks.
    Undecided,
}

/// How the members' clocks compared with the local one when they were measured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClockTally {
    /// All members, including this node.
    pub members: usize,
    /// This node and the peers that agree with it.
    pub agreeing: usize,
    pub disagreeing: usize,
    /// The members that are up, but whose clocks are unknown.
    pub unmeasured: usize,
}

impl ClockTally {
    /// Decides for a session with a peer that agrees, `elapsed` after the first one of this process
    /// began. Returns `None` if it has to wait for more clocks.
    pub(crate) fn vote(self, elapsed: Duration, may_have_jumped: bool) -> Option<ClockVote> {
        // Half of the members cannot be outnumbered.
        if 2 * self.agreeing >= self.members {
            return Some(ClockVote::Passed);
        }
        if elapsed < VOTE_WAIT {
            return None;
        }
        let is_in_doubt = may_have_jumped && self.disagreeing > 0 && self.unmeasured > 0;
        if is_in_doubt && elapsed < VOTE_TIME_MAX {
            return Some(ClockVote::Undecided);
        }
        Some(ClockVote::Passed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_outnumbered_when_more_nodes_agree_with_each_other_than_with_it() {
        let at = |seconds: i64| Timestamp::saturating((1_000 + seconds).unsigned_abs() * 1_000_000);
        let verdict = |skews: &[i64]| {
            outnumbered(at(0), skews.iter().copied().map(at).collect(), Duration::from_secs(60))
        };
        let error = |how| Some(format!("this node's clock is 61 s {how} live peers; check NTP"));
        assert_eq!(verdict(&[-61]), None, "with two clocks, either could be wrong");
        assert_eq!(verdict(&[-61, -90]), error("ahead of 2 of its 2"));
        assert_eq!(verdict(&[-61, 200]), None, "the others disagree with each other too");
        assert_eq!(verdict(&[-61, -90, 60]), None, "two against two");
        assert_eq!(verdict(&[61, 61, 61, 0]), error("behind 3 of its 4"));
    }

    #[test]
    fn a_minority_waits_for_more_clocks_but_not_forever() {
        use ClockVote::{Passed, Undecided};
        let after = Duration::from_secs;
        let few = ClockTally { members: 6, agreeing: 2, disagreeing: 1, unmeasured: 2 };
        assert_eq!(ClockTally { agreeing: 3, ..few }.vote(after(0), true), Some(Passed));
        assert_eq!(few.vote(after(2), false), None);
        assert_eq!(few.vote(after(3), true), Some(Undecided));
        assert_eq!(few.vote(after(3), false), Some(Passed));
        assert_eq!(ClockTally { disagreeing: 0, ..few }.vote(after(3), true), Some(Passed));
        assert_eq!(ClockTally { unmeasured: 0, ..few }.vote(after(3), true), Some(Passed));
        assert_eq!(few.vote(after(12), true), Some(Passed));
    }
}
