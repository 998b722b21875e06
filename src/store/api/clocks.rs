//! The clock rules, for the rest of the node.

use std::time::Duration;

use tokio::sync::watch;

use super::Store;
use crate::clocks::trust::extrapolate;
use crate::clocks::{ClockState, ClockVote, Jump, PeerClock, SkewCheck, VoterTime, trust};
use crate::format::GcHorizon;
use crate::shared::Shared;
use kvs_core::model::{Member, MemberState, NodeId, Timestamp};

/// A reading can be off by half its round trip, so slower ones are discarded.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// How long a sole member's jump has to last before sites without a clock follow it.
const JUMP_PROBATION: Duration = Duration::from_secs(120);
const VOTE_POLL: Duration = Duration::from_millis(5);

impl Store {
    /// The handle for the clock rules.
    pub fn clocks(&self) -> Clocks<'_> {
        Clocks { store: self }
    }
}

/// Judges this node's clock and those of its peers.
#[derive(Clone, Copy, Debug)]
pub struct Clocks<'a> {
    pub(super) store: &'a Store,
}

impl<'a> Clocks<'a> {
    fn state(self) -> &'a ClockState {
        &self.store.shared.clocks
    }

    /// Records that a peer's clock showed `theirs` half a `round_trip` ago. Returns what it shows
    /// now, or `None` if the round trip was too slow to tell.
    pub fn measure(
        self,
        peer: NodeId,
        theirs: Timestamp,
        round_trip: Duration,
    ) -> Option<Timestamp> {
        if round_trip > ROUND_TRIP_MAX {
            return None;
        }
        let ClockState { rules, clock, peers, .. } = self.state();
        let theirs = theirs.plus(round_trip / 2);
        let agreed = rules.are_close(theirs, clock.now());
        peers.lock().insert(peer, PeerClock { reading: (theirs, clock.instant()), agreed });
        Some(theirs)
    }

    /// Forgets the clock of a peer that is no longer connected.
    pub fn forget(self, peer: NodeId) {
        self.state().peers.lock().remove(&peer);
    }

    /// Returns an explanation if the local clock is implausible or outnumbered. The node then
    /// exchanges no data, confirms nobody's clock and drops no dead records.
    pub fn error(self) -> Option<String> {
        self.state().error(self.state().clock.now())
    }

    /// Decides whether to begin a session with a peer whose clock shows `peer`.
    ///
    /// After a start, this waits briefly until enough clocks agree that this one cannot be
    /// outnumbered. Otherwise two nodes with the same wrong clock could sync before they hear from
    /// the rest of the `members`.
    pub async fn await_vote(
        self,
        peer: Timestamp,
        members: &watch::Receiver<Vec<(Member, MemberState)>>,
    ) -> ClockVote {
        let state = self.state();
        let ClockState { rules, clock, .. } = state;
        if !rules.are_close(peer, clock.now()) {
            return ClockVote::Failed;
        }
        let began = *state.vote_began.get_or_init(|| clock.instant());
        let may_have_jumped = rules.may_have_jumped(clock.now(), self.high_water());
        loop {
            let tally = state.tally(&members.borrow(), self.store.identity().node);
            if let Some(vote) = tally.vote(clock.instant() - began, may_have_jumped) {
                return vote;
            }
            // A watch channel wakes its waiters in random order, which the simulator could not replay.
            tokio::time::sleep(VOTE_POLL).await;
        }
    }

    /// Whether to merge a push from a peer whose clock now reads `peer`.
    pub fn accepts_push(self, peer: Timestamp) -> bool {
        let state = self.state();
        let now = state.clock.now();
        let stamps = self.store.shared.causal_state.lock().stamps;
        let skew_check =
            SkewCheck { rules: state.rules, now, uptime: state.uptime(), stamps: &stamps };
        // The writes of a fast clock must be restamped first. Until then they would beat the pushed
        // records, and the push would raise the high-water mark, above which they get their new
        // timestamps.
        !skew_check.has_skewed_writes() && state.confirms((peer, state.clock.instant()), now)
    }

    /// Whether a peer's timestamp is early enough that new writes cannot run out of timestamps.
    pub fn accepts_timestamp(self, at: Timestamp) -> bool {
        at < trust::peer_timestamp_limit(self.state().clock.now())
    }

    /// Returns the time by this node and those of the other voters' `clocks` that agree with it. One
    /// wrong clock can then neither timestamp a write far ahead nor cut a lifetime short.
    ///
    /// # Errors
    /// Fails if they are fewer than `needed`, or if the local clock is in doubt.
    pub fn voter_time(
        self,
        mut clocks: Vec<Timestamp>,
        needed: usize,
    ) -> Result<VoterTime, String> {
        if let Some(error) = self.error() {
            return Err(error);
        }
        let now = self.state().clock.now();
        clocks.retain(|clock| self.state().rules.are_close(*clock, now));
        if 1 + clocks.len() < needed {
            return Err(
                "no majority of the voters has a clock within sync.clock_drift_max of this \
                        node's; check NTP"
                    .to_owned(),
            );
        }
        let earliest = clocks.iter().copied().fold(now, Ord::min);
        let latest = clocks.iter().copied().fold(now, Ord::max);
        let timestamp = if clocks.is_empty() { self.sole_voter_timestamp()? } else { latest };
        // With an earlier timestamp, a new lifetime could not be told from an old one.
        let jump = self.state().jump(now, self.gc_horizon()).filter(|_| timestamp >= latest);
        Ok(VoterTime { earliest, latest, timestamp, jump })
    }

    /// Judges the clock for a write that cannot be restamped, and that no other voter's clock
    /// vouches for. Returns its timestamp, which moves the high-water mark no further than a local
    /// write would.
    ///
    /// # Errors
    /// Fails if a peer contradicts the clock and none confirms it.
    pub fn sole_voter_timestamp(self) -> Result<Timestamp, String> {
        let Shared { clock, settings, .. } = &*self.store.shared;
        let now = clock.now();
        let stamps = self.store.shared.causal_state.lock().stamps;
        // The last peer that confirmed the clock counts even if it is gone.
        let mut readings = self.state().readings();
        readings.extend(stamps.peer_clock);
        if readings.iter().any(|reading| self.state().confirms(*reading, now)) {
            return Ok(now);
        }
        if !readings.is_empty() {
            return Err(
                "this node is the only voter, and its clock differs from that of its peers \
                        by more than sync.clock_drift_max; check NTP"
                    .to_owned(),
            );
        }
        let GcHorizon { time, has_had_peer, .. } = stamps.totals.horizon;
        let may_meet_peer = settings.cluster.is_some() && has_had_peer;
        Ok(if may_meet_peer { time.max(stamps.totals.high_water).min(now) } else { now })
    }

    /// A time that has certainly been reached, even if clocks have been ahead for less than
    /// `storage.tombstones_kept`. Use it to decide what can be forgotten for good.
    pub fn gc_horizon(self) -> Timestamp {
        self.store.shared.causal_state.lock().stamps.totals.horizon.time
    }

    /// Whether this node has had a session with another member, which may still be running.
    pub fn has_had_peer(self) -> bool {
        self.store.shared.causal_state.lock().stamps.totals.horizon.has_had_peer
    }

    /// Whether a site whose machine shows `theirs` may take its time from this member. A peer must have
    /// confirmed that, unless it has never had one.
    pub fn is_time_source_for(self, theirs: Timestamp) -> bool {
        let state @ ClockState { rules, clock, .. } = self.state();
        if self.has_had_peer() {
            let peer_clock = self.store.shared.causal_state.lock().stamps.peer_clock;
            return peer_clock.is_some_and(|it| state.confirms(it, clock.now()));
        }
        // If a site followed a wrong jump, the timestamps would stay in the future for good. After a
        // wrong step back, its expired values would return.
        let now = clock.now();
        let jump = state.jump(now, self.gc_horizon());
        let setback = *state.before_setback.lock();
        let setback =
            setback.map(|it| Jump { from: it.0, expected: extrapolate(it, clock.instant()) });
        let step = setback.or(jump).filter(|it| !rules.are_close(it.expected, now));
        step.filter(|it| rules.is_plausible(it.from)).is_none_or(|Jump { from, expected }| {
            !rules.are_close(theirs, expected) && expected.since(from) >= JUMP_PROBATION
        })
    }

    /// The high-water mark of the hybrid logical clock: the greatest timestamp that this node has
    /// received from a peer or may have sent to one.
    pub fn high_water(self) -> Timestamp {
        self.store.shared.causal_state.lock().stamps.totals.high_water
    }

    /// How far [`Self::high_water`] is ahead of the clock, if that exceeds the drift that nodes
    /// tolerate.
    pub fn high_water_lead(self) -> Option<Duration> {
        let ahead = self.high_water().since(self.store.shared.now());
        (ahead > self.state().rules.drift_max).then_some(ahead)
    }
}
