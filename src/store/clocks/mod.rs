//! The defence against wrong clocks. The rules are pure, and answer four questions:
//!
//! | file | question |
//! |---|---|
//! | [`trust`] | May this node exchange data, given what its clock and its peers' clocks show? |
//! | [`hlc`] | What timestamp does a write get, and how is it corrected if the clock was wrong? |
//! | [`horizon`] | What time is certain enough to drop dead records by? |
//! | [`site_time`] | What time does a site go by, and what does a step of it do to lifetimes? |
//!
//! [`batch`] and [`site`] apply them in the writer, and [`Clocks`] for the rest of the node.
//!
//! Readings of the wall clock, local or a peer's, are paired with the monotonic clock, which cannot
//! be set. A step of the local clock therefore shows at once, both against its own past and against
//! every peer.

mod batch;
mod hlc;
pub(crate) mod horizon;
mod site;
pub(crate) mod site_time;
pub(crate) mod trust;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::engine::Engine;
use super::families::context::Totals;
use super::{Settings, Shared, StorageError, Store};
use hlc::SkewCheck;
use horizon::GcHorizon;
use kvs_core::model::{Header, Member, MemberState, NodeId, Timestamp};
use kvs_runtime::clock::Clock;
use site::SiteClock;
pub use trust::{ClockReading, ClockVote};
use trust::{ClockRules, ClockTally, advanced};

/// A reading can be off by half its round trip, so slower ones are discarded.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// A longer time between two processes is treated as a jump of the clock.
const DOWNTIME_MAX: Duration = Duration::from_secs(30 * 86_400);
/// How long a sole member's jump has to last before sites without a clock follow it.
const JUMP_PROBATION: Duration = Duration::from_secs(120);
/// How long a step back has to last before the sites follow it whose clocks have not made it.
const SETBACK_PROBATION: Duration = Duration::from_secs(86_400);
const VOTE_POLL: Duration = Duration::from_millis(5);

/// The present by the voters' clocks. Each bound errs on the side of a longer lifetime.
#[derive(Clone, Copy, Debug, Default)]
pub struct VoterTime {
    /// Values have expired if they ended by this time.
    pub earliest: Timestamp,
    /// New lifetimes begin at this time.
    pub latest: Timestamp,
    /// The timestamp of new versions. It is `latest`, unless no second clock confirms that.
    pub timestamp: Timestamp,
    /// A jump of the proposer's clock that has yet to last.
    pub jump: Option<Jump>,
}

/// A step of the local clock into the future.
#[derive(Clone, Copy, Debug)]
pub struct Jump {
    /// The last reading before it.
    pub(crate) from: Timestamp,
    /// What the clock would show without it.
    pub(crate) expected: Timestamp,
}

impl VoterTime {
    /// The time of a voter that has only its own clock.
    #[must_use]
    pub fn at(now: Timestamp) -> Self {
        Self { earliest: now, latest: now, timestamp: now, jump: None }
    }

    /// Whether a value is over. A jump ends no lifetime that began before it.
    pub(crate) fn has_expired(self, header: &Header, rules: ClockRules) -> bool {
        let written_at = header.version.timestamp;
        // A write that is timestamped after its own end has only kept an earlier lifetime.
        let began_before =
            |jump: &Jump| !rules.is_far_ahead(written_at, jump.from) || !header.is_live(written_at);
        !header.is_live(self.jump.filter(began_before).map_or(self.earliest, |jump| jump.expected))
    }
}

struct PeerClock {
    reading: ClockReading,
    /// Whether the local clock agreed at the time.
    agreed: bool,
}

/// What [`Clocks`] keeps in memory. Whatever changes with a commit is in `families::context`.
pub(super) struct ClockState {
    pub rules: ClockRules,
    pub opened_at: Instant,
    /// What [`Clock::elapsed`] showed then.
    opened_after: Duration,
    /// `None` on a member.
    site: Option<SiteClock>,
    clock: Clock,
    /// The latest reading from each connected peer.
    peers: Mutex<BTreeMap<NodeId, PeerClock>>,
    /// When the first session of this process asked for a vote.
    vote_began: OnceLock<Instant>,
    /// The last reading of the local clock that followed from the one before.
    baseline: Mutex<ClockReading>,
    /// What that was before the clock was set back, until that is undone or has lasted.
    before_setback: Mutex<Option<ClockReading>>,
}

impl ClockState {
    /// On a site, this sets the clock.
    pub(crate) fn load(
        engine: &dyn Engine,
        clock: &Clock,
        settings: &Settings,
        saved: &Totals,
    ) -> Result<Self, StorageError> {
        let rules =
            ClockRules { drift_max: settings.clock_drift_max, earliest: settings.clock_min };
        let opened_after = clock.elapsed();
        let site =
            settings.site.map(|_| SiteClock::start(engine, clock, rules, saved)).transpose()?;
        let now = clock.now();
        let has_jumped = saved.clock != Timestamp::ZERO && now.since(saved.clock) > DOWNTIME_MAX;
        let baseline = saved.before_jump.unwrap_or(if has_jumped { saved.clock } else { now });
        Ok(Self {
            rules,
            opened_at: clock.instant(),
            opened_after,
            site,
            clock: clock.clone(),
            peers: Mutex::default(),
            vote_began: OnceLock::new(),
            before_setback: Mutex::default(),
            baseline: Mutex::new((baseline, clock.instant())),
        })
    }

    fn readings(&self) -> Vec<ClockReading> {
        self.peers.lock().values().map(|peer| peer.reading).collect()
    }

    /// How long this process has been running or asleep, in whole microseconds.
    pub(crate) fn uptime(&self) -> Duration {
        let micros = self.clock.elapsed().saturating_sub(self.opened_after).as_micros();
        Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    /// Whether this node may exchange data with the peer that gave `reading`, while the local clock
    /// shows `clock`.
    pub(crate) fn confirms(&self, reading: ClockReading, clock: Timestamp) -> bool {
        let peer = advanced(reading, self.clock.instant());
        self.rules.clocks_agree(clock, peer) && self.error(clock).is_none()
    }

    /// Whether the clock is implausible or outnumbered, or disagrees with that of every peer. A site
    /// must not settle that.
    pub(crate) fn is_contradicted(&self) -> bool {
        let clock = self.clock.now();
        let peers = self.readings();
        if peers.is_empty() {
            return !self.rules.is_plausible(clock);
        }
        !peers.into_iter().any(|peer| self.confirms(peer, clock))
    }

    /// Whether a lifetime has reached its `end` by `now`, but not by the clocks that outnumber this one.
    pub(crate) fn hides(&self, end: Timestamp, now: Timestamp) -> bool {
        end <= now
            && self.error(self.clock.now()).is_some()
            && self.readings().into_iter().any(|peer| advanced(peer, self.clock.instant()) < end)
    }

    /// Returns what [`Totals::before_jump`] has to be while the clock shows `now`.
    pub(crate) fn before_jump(&self, now: Timestamp, horizon: Timestamp) -> Option<Timestamp> {
        match self.site_time() {
            Some(time) => Some(time.certain.plus(self.uptime())),
            None => self.jump(now, horizon).map(|jump| jump.from),
        }
    }

    /// Returns the jump that has brought the clock to `now`, until the GC `horizon` has followed
    /// it.
    fn jump(&self, now: Timestamp, horizon: Timestamp) -> Option<Jump> {
        let instant = self.clock.instant();
        let mut baseline = self.baseline.lock();
        let expected = advanced(*baseline, instant).max(horizon);
        if self.rules.is_far_ahead(now, expected) {
            return Some(Jump { from: baseline.0, expected });
        }
        let mut before = self.before_setback.lock();
        if self.rules.is_far_ahead(advanced(*baseline, instant), now) {
            before.get_or_insert(*baseline);
        }
        before.take_if(|(_, at)| instant - *at > SETBACK_PROBATION);
        *baseline = (now, instant);
        None
    }

    /// See [`Clocks::error`].
    pub(crate) fn error(&self, clock: Timestamp) -> Option<String> {
        let instant = self.clock.instant();
        let peers = self.peers.lock().values().map(|it| advanced(it.reading, instant)).collect();
        self.rules.error(clock, peers)
    }

    fn tally(&self, members: &[(Member, MemberState)], me: NodeId) -> ClockTally {
        let peers = self.peers.lock();
        let agreed = peers.values().filter(|peer| peer.agreed).count();
        let others = members.iter().filter(|(member, state)| state.is_up() && member.id != me);
        ClockTally {
            members: members.len(),
            agreeing: 1 + agreed,
            disagreeing: peers.len() - agreed,
            unmeasured: others.filter(|(member, _)| !peers.contains_key(&member.id)).count(),
        }
    }
}

impl Shared {
    /// The time by which expiry is judged: the clock, or the latest known time while the clock is
    /// implausible.
    pub(super) fn now(&self) -> Timestamp {
        let clock = self.clock.now();
        if self.clocks.rules.is_plausible(clock) {
            return clock;
        }
        self.causal_state.lock().stamps.totals.known_time()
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
    #[must_use]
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
    #[must_use]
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
    #[must_use]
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
    #[must_use]
    pub fn accepts_timestamp(self, at: Timestamp) -> bool {
        at < trust::ceiling(self.state().clock.now())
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
    #[must_use]
    pub fn gc_horizon(self) -> Timestamp {
        self.store.shared.causal_state.lock().stamps.totals.horizon.time
    }

    /// Whether this node has had a session with another member, which may still be running.
    #[must_use]
    pub fn has_had_peer(self) -> bool {
        self.store.shared.causal_state.lock().stamps.totals.horizon.has_had_peer
    }

    /// Whether a site whose machine shows `theirs` may take its time from this member. A peer must have
    /// confirmed that, unless it has never had one.
    #[must_use]
    pub fn is_reference_for(self, theirs: Timestamp) -> bool {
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
            setback.map(|it| Jump { from: it.0, expected: advanced(it, clock.instant()) });
        let step = setback.or(jump).filter(|it| !rules.are_close(it.expected, now));
        step.filter(|it| rules.is_plausible(it.from)).is_none_or(|Jump { from, expected }| {
            !rules.are_close(theirs, expected) && expected.since(from) >= JUMP_PROBATION
        })
    }

    /// The high-water mark of the hybrid logical clock: the greatest timestamp that this node has
    /// received from a peer or may have sent to one.
    #[must_use]
    pub fn high_water(self) -> Timestamp {
        self.store.shared.causal_state.lock().stamps.totals.high_water
    }

    /// How far [`Self::high_water`] is ahead of the clock, if that exceeds the drift that nodes
    /// tolerate.
    #[must_use]
    pub fn high_ahead(self) -> Option<Duration> {
        let ahead = self.high_water().since(self.store.shared.now());
        (ahead > self.state().rules.drift_max).then_some(ahead)
    }
}
