//! Decides how far the local clock can be trusted.
//!
//! Readings of the wall clock, local or a peer's, are paired with the steady clock, which cannot be
//! set. A step of the local clock therefore shows at once, both against its own past and against
//! every peer.
//!
//! Agreement between clocks is enough to exchange data, but not to destroy any, because any number
//! of them can be wrong together. For that, a time must have lasted; see [`Belief`].

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::families::Group;
use super::families::stored::Stored;
use super::{Shared, Store, lock};
use crate::model::{Header, NodeId, Timestamp};

/// The two clocks are read one after the other, so a smaller difference between them is noise.
const STEP_MIN: Duration = Duration::from_secs(1);
/// How long a time must last while the disk is full. The node takes no writes until then.
const TRIAL_ON_FULL_DISK: Duration = Duration::from_secs(600);
/// The most running time that a restart takes from a trial, if there are dead records.
const UNSAVED_MAX: Duration = Duration::from_secs(600);

/// A wall-clock time and the local monotonic instant at which it was read.
pub type ClockReading = (Timestamp, Instant);

/// What the clock that gave `reading` shows at `instant`, unless it has been stepped since.
fn advanced((shown, at): ClockReading, instant: Instant) -> Timestamp {
    shown.plus(instant - at)
}

/// The latest reading from each connected peer.
pub(super) type PeerClocks = BTreeMap<NodeId, ClockReading>;

/// A time that has certainly been reached, unless the clock was ahead for a whole trial.
///
/// It advances with the steady clock and never passes the wall clock. When the wall clock is
/// further ahead, after a step or a restart, that time is put on trial. It is believed once the node
/// has run for `storage.tombstones_kept` without seeing it taken back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Belief {
    pub time: Timestamp,
    /// The time on trial, which advances in the same way, and how long it has lasted.
    on_trial: Timestamp,
    lasted: Duration,
    /// From then on, a trial only runs while a peer confirms the clock.
    pub has_had_peer: bool,
}

impl Belief {
    /// Lets `elapsed` pass, after which the wall clock shows `clock`.
    fn advance(
        &mut self,
        elapsed: Duration,
        clock: Timestamp,
        is_confirmed: bool,
        trial: Duration,
    ) {
        self.time = self.time.plus(elapsed).min(clock);
        self.on_trial = self.on_trial.plus(elapsed).min(clock);
        if is_confirmed || !self.has_had_peer {
            self.lasted = self.lasted.saturating_add(elapsed);
        }
        if self.lasted >= trial {
            self.time = self.on_trial;
        }
        if self.on_trial.since(self.time) < STEP_MIN {
            (self.on_trial, self.lasted) = (clock, Duration::ZERO);
        }
    }
}

impl Group<'_> {
    /// Brings the [`Belief`] up to date. The sweep calls this every second.
    pub fn watch_clock(&mut self) {
        let settings = &self.shared.settings;
        let stamps = &mut self.pending.stamps;
        let watched_at = stamps.watched_at.replace(self.uptime).unwrap_or(self.uptime);
        if !settings.is_plausible(self.clock) {
            return;
        }
        let mut trial = settings.tombstones_kept;
        if self.shared.disk().headroom == 0 {
            trial = trial.min(TRIAL_ON_FULL_DISK);
        }
        let totals = &mut stamps.totals;
        let elapsed = self.uptime.saturating_sub(watched_at);
        totals.belief.advance(elapsed, self.clock, self.is_confirmed, trial);

        // Every write saves it too. A stale copy only delays things, unless the clock has gone back.
        let stored = self.shared.knowledge().stored.belief;
        let is_refuted = stored.on_trial.since(self.clock) >= STEP_MIN;
        let is_stale = totals.belief.time.distance(stored.time) >= UNSAVED_MAX.min(trial / 4);
        self.pending.stores_totals |= is_refuted || (is_stale && totals.dead_bytes > 0);
    }

    /// When this process started, according to the present clock.
    pub fn started_at(&self) -> Timestamp {
        self.now.minus(self.uptime)
    }

    /// Whether this process made the write. Only then do the uptimes in its marks mean anything.
    pub fn is_fresh(&self, write: &Header) -> bool {
        self.pending.stamps.last.is_some_and(|last| last.actor == write.dot.actor)
    }

    /// The uptime at which a value's lifetime ends, if this process set it.
    fn steady_end(&self, stored: &Stored) -> Option<Duration> {
        if self.is_fresh(&stored.header) { stored.marks.ends_after } else { None }
    }

    /// Whether this process saw the value's lifetime pass. It is then dead whatever the clock shows.
    pub fn has_had_its_lifetime(&self, stored: &Stored) -> bool {
        self.steady_end(stored).is_some_and(|end| end <= self.uptime + STEP_MIN)
    }

    /// Whether an expired local value got its lifetime from a slow clock that has been corrected.
    pub fn was_cut_short(&self, stored: &Stored) -> bool {
        let drift = self.shared.settings.clock_drift_max;
        if stored.marks.ends_early {
            // While the clock is still behind the write, the value has had its full lifetime.
            return stored.header.version.timestamp.since(self.now) <= drift;
        }
        let (Some(end), Some(expires_at)) = (self.steady_end(stored), stored.header.expires_at)
        else {
            return false;
        };
        // A clock that jumps ahead after a peer has confirmed it is probably wrong now, and only
        // hides the value.
        let started_at = self.pending.stamps.confirmed_start.unwrap_or(self.started_at());
        !self.has_had_its_lifetime(stored) && started_at.plus(end).since(expires_at) > drift
    }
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

    /// How long this process has been running by the steady clock, in whole microseconds.
    pub(super) fn uptime(&self) -> Duration {
        let micros = (self.clock.instant() - self.opened_at).as_micros();
        Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    /// Whether this node may exchange data with the peer that gave `reading`, while the local clock
    /// shows `clock`.
    pub(super) fn confirms(&self, reading: ClockReading, clock: Timestamp) -> bool {
        let peer = advanced(reading, self.clock.instant());
        self.settings.clocks_agree(clock, peer) && self.clock_error(clock).is_none()
    }

    /// Whether the clock is implausible or outnumbered, or disagrees with that of every peer. A site
    /// must not settle that.
    pub(super) fn is_contradicted(&self) -> bool {
        let clock = self.clock.now();
        let peers: Vec<_> = lock(&self.peer_clocks).values().copied().collect();
        if peers.is_empty() {
            return !self.settings.is_plausible(clock);
        }
        !peers.into_iter().any(|peer| self.confirms(peer, clock))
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
        let peers = lock(&self.peer_clocks).values().map(|at| advanced(*at, instant)).collect();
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
        let peers = &mut lock(&self.shared.peer_clocks);
        match clock {
            Some(clock) => peers.insert(peer, (clock, self.shared.clock.instant())),
            None => peers.remove(&peer),
        };
    }

    /// A time that has certainly been reached, even if clocks have been ahead for less than
    /// `storage.tombstones_kept`. Use it to decide what can be forgotten for good.
    #[must_use]
    pub fn believed_time(&self) -> Timestamp {
        self.shared.knowledge().stamps.totals.belief.time
    }

    /// Returns an explanation if the local clock is implausible or outnumbered. The node then
    /// exchanges no data, confirms nobody's clock and drops no dead records.
    #[must_use]
    pub fn clock_error(&self) -> Option<String> {
        self.shared.clock_error(self.shared.clock.now())
    }

    /// Judges the clock for a write that cannot be dated again, and that no other voter's clock vouches
    /// for. Returns its date, which moves *high* no further than a local write would.
    ///
    /// # Errors
    /// Fails if a peer contradicts the clock and none confirms it.
    pub fn lone_date(&self) -> Result<Timestamp, String> {
        let Shared { clock, settings, .. } = &*self.shared;
        let (now, stamps) = (clock.now(), self.shared.knowledge().stamps);
        // The last peer that confirmed the clock counts even if it is gone.
        let mut readings: Vec<_> = lock(&self.shared.peer_clocks).values().copied().collect();
        readings.extend(stamps.peer_clock);
        if readings.iter().any(|reading| self.shared.confirms(*reading, now)) {
            return Ok(now);
        }
        if !readings.is_empty() {
            return Err(
                "this node is the only voter, and its clock differs from that of its peers \
                        by more than sync.clock_drift_max; check NTP"
                    .to_owned(),
            );
        }
        let Belief { time, has_had_peer, .. } = stamps.totals.belief;
        let may_meet_peer = settings.cluster.is_some() && has_had_peer;
        Ok(if may_meet_peer { time.max(stamps.totals.high).min(now) } else { now })
    }

    /// Whether to merge a push from a peer whose clock now reads `peer`.
    #[must_use]
    pub fn accepts_push(&self, peer: Timestamp) -> bool {
        let Shared { clock, settings, .. } = &*self.shared;
        let now = clock.now();
        // The writes of a fast clock must be restamped first. Until then they would beat the pushed
        // records, and the push would raise *high*, above which they get their new timestamps.
        let stamps = self.shared.knowledge().stamps;
        !stamps.has_misdated(now, self.shared.uptime(), settings)
            && self.shared.confirms((peer, clock.instant()), now)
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
