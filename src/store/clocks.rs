//! Decides how far the local clock can be trusted.
//!
//! Readings of the wall clock, local or a peer's, are paired with the monotonic clock. A step of
//! the local clock therefore shows at once, both against its own past and against every peer.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use super::{Shared, Store, lock};
use crate::model::{NodeId, Timestamp};

/// The clock counts as stepped if it differs this much from what the monotonic clock predicts.
const STEP_MIN: Duration = Duration::from_secs(1);
/// Older steps are forgotten. The clock's error at that time then counts as unknown.
const PERIODS_MAX: usize = 64;

/// A wall-clock time and the local monotonic instant at which it was read.
pub type ClockReading = (Timestamp, Instant);

/// What the clock that gave `reading` shows at `instant`, unless it has been stepped since.
fn advanced((shown, at): ClockReading, instant: Instant) -> Timestamp {
    shown.plus(instant - at)
}

/// A span of time in which the local clock ran without a step.
struct Period {
    first: Timestamp,
    last: ClockReading,
}

/// What this process has observed about its own clock and those of its peers.
#[derive(Default)]
pub(super) struct Clocks {
    /// Newest first.
    periods: VecDeque<Period>,
    /// The latest reading from each connected peer.
    peers: BTreeMap<NodeId, ClockReading>,
    /// The number of members that are away, whose clocks are unknown.
    absent: usize,
}

impl Shared {
    /// The time by which expiry is judged: the clock, or the latest known time while the clock is
    /// implausible.
    pub(super) fn now(&self) -> Timestamp {
        let clock = self.clock.now();
        if self.settings.is_plausible(clock) {
            return clock;
        }
        self.knowledge().stamps.totals.known_time()
    }

    /// Reads the clock, and remembers its steps for [`Self::clock_before_step`].
    pub(super) fn observe_clock(&self) -> Timestamp {
        let (now, instant) = (self.clock.now(), self.clock.instant());
        let periods = &mut lock(&self.clocks).periods;
        match periods.front_mut() {
            Some(period) if advanced(period.last, instant).distance(now) < STEP_MIN => {
                period.first = period.first.min(now);
                period.last = (now, instant);
            }
            _ => {
                periods.push_front(Period { first: now, last: (now, instant) });
                periods.truncate(PERIODS_MAX);
            }
        }
        now
    }

    /// What the clock would show now if it had not been stepped since it showed `then`. Returns
    /// `None` if this process never saw it show that time.
    pub(super) fn clock_before_step(&self, then: Timestamp) -> Option<Timestamp> {
        let clocks = lock(&self.clocks);
        // A timestamp can be slightly ahead of the clock, to beat the version that it replaced.
        let covers =
            |period: &&Period| (period.first..=period.last.0.plus(STEP_MIN)).contains(&then);
        let period = clocks.periods.iter().find(covers)?;
        Some(advanced(period.last, self.clock.instant()))
    }

    /// Whether the clock has run without a step since it showed `then`.
    pub(super) fn is_steady_since(&self, then: Timestamp) -> bool {
        lock(&self.clocks).periods.front().is_some_and(|period| period.first <= then)
    }

    /// Whether this node may exchange data with the peer that gave `reading`, while the local clock
    /// shows `clock`.
    pub(super) fn confirms(&self, reading: ClockReading, clock: Timestamp) -> bool {
        let peer = advanced(reading, self.clock.instant());
        self.settings.clocks_agree(clock, peer) && self.clock_error(clock).is_none()
    }

    /// Whether the members that are away could outnumber this node and its peers. After a power
    /// cut, the first nodes to start may be the ones that share a wrong clock.
    pub(super) fn may_be_outnumbered(&self) -> bool {
        let clocks = lock(&self.clocks);
        clocks.absent > 1 + clocks.peers.len()
    }

    /// See [`Store::clock_error`].
    pub(super) fn clock_error(&self, clock: Timestamp) -> Option<String> {
        if !self.settings.is_plausible(clock) {
            return Some(format!(
                "this node's clock shows an impossible date ({}); check NTP",
                clock.rfc3339()
            ));
        }
        let instant = self.clock.instant();
        let peers = lock(&self.clocks).peers.values().map(|at| advanced(*at, instant)).collect();
        outnumbered(clock, peers, self.settings.clock_drift_max)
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

impl Store {
    /// Records what a peer's clock shows right now. Pass `None` once the peer is disconnected.
    pub fn set_peer_clock(&self, peer: NodeId, clock: Option<Timestamp>) {
        let peers = &mut lock(&self.shared.clocks).peers;
        match clock {
            Some(clock) => peers.insert(peer, (clock, self.shared.clock.instant())),
            None => peers.remove(&peer),
        };
    }

    /// Records how many members are away.
    pub fn set_absent(&self, members: usize) {
        lock(&self.shared.clocks).absent = members;
    }

    /// Returns an explanation if the local clock is implausible or outnumbered. The node then
    /// exchanges no data and drops no dead records.
    #[must_use]
    pub fn clock_error(&self) -> Option<String> {
        self.shared.clock_error(self.shared.clock.now())
    }

    /// Whether to merge a push from a peer whose clock now reads `peer`.
    #[must_use]
    pub fn accepts_push(&self, peer: Timestamp) -> bool {
        let Shared { clock, settings, .. } = &*self.shared;
        let now = clock.now();
        // Future-dated writes must be restamped first. Until then they would beat the pushed
        // records, and the push would raise *high*, above which they get their new timestamps.
        let totals = self.shared.knowledge().stamps.totals;
        !totals.has_future(now, settings) && self.shared.confirms((peer, clock.instant()), now)
    }

    /// How far [`Self::high`] is ahead of the clock, if that exceeds the drift that nodes tolerate.
    #[must_use]
    pub fn high_ahead(&self) -> Option<Duration> {
        let ahead = self.high().since(self.shared.now());
        (ahead > self.shared.settings.clock_drift_max).then_some(ahead)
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
}
