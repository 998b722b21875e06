//! The defence against wrong clocks. The rules are pure, and answer four questions:
//!
//! | file | question |
//! |---|---|
//! | [`trust`] | May this node exchange data, given what its clock and its peers' clocks show? |
//! | [`hlc`] | What timestamp does a write get, and how is it corrected if the clock was wrong? |
//! | [`horizon`] | What time is certain enough to drop dead records by? |
//! | [`site_time`] | What time does a site go by, and what does a step of it do to lifetimes? |
//!
//! The write batch applies them in the writer, and [`crate::Clocks`] for the rest of the node.
//!
//! Readings of the wall clock, local or a peer's, are paired with the monotonic clock, which cannot
//! be set. A step of the local clock therefore shows at once, both against its own past and against
//! every peer.

pub(crate) mod hlc;
pub(crate) mod horizon;
pub(crate) mod site_time;
pub(crate) mod trust;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::{Engine, StorageError};
use crate::format::{Totals, meta};
use crate::types::Settings;
pub(crate) use hlc::{SkewCheck, Stamps};
use kvs_core::model::{Header, Member, MemberState, NodeId, Timestamp};
use kvs_runtime::clock::Clock;
use site_time::MachineError;
pub(crate) use site_time::{OwnLifetime, Remedy, SiteTime, Step};
pub(crate) use trust::ClockRules;
pub use trust::{ClockReading, ClockVote};
use trust::{ClockTally, extrapolate};

/// A longer time between two processes is treated as a jump of the clock.
const DOWNTIME_MAX: Duration = Duration::from_secs(30 * 86_400);
/// How long a step back has to last before the sites follow it whose clocks have not made it.
const SETBACK_PROBATION: Duration = Duration::from_secs(86_400);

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

pub(crate) struct PeerClock {
    pub reading: ClockReading,
    /// Whether the local clock agreed at the time.
    pub agreed: bool,
}

/// What `Clocks` keeps in memory. Whatever changes with a commit is in [`Stamps`].
pub(crate) struct ClockState {
    pub rules: ClockRules,
    pub opened_at: Instant,
    /// What [`Clock::elapsed`] showed then.
    opened_after: Duration,
    /// `None` on a member.
    pub site: Option<SiteClock>,
    pub clock: Clock,
    /// The latest reading from each connected peer.
    pub peers: Mutex<BTreeMap<NodeId, PeerClock>>,
    /// When the first session of this process asked for a vote.
    pub vote_began: OnceLock<Instant>,
    /// The last reading of the local clock that followed from the one before.
    baseline: Mutex<ClockReading>,
    /// What that was before the clock was set back, until that is undone or has lasted.
    pub before_setback: Mutex<Option<ClockReading>>,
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

    pub(crate) fn readings(&self) -> Vec<ClockReading> {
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
        let peer = extrapolate(reading, self.clock.instant());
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
    pub(crate) fn expires_prematurely(&self, end: Timestamp, now: Timestamp) -> bool {
        end <= now
            && self.error(self.clock.now()).is_some()
            && self.readings().into_iter().any(|peer| extrapolate(peer, self.clock.instant()) < end)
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
    pub(crate) fn jump(&self, now: Timestamp, horizon: Timestamp) -> Option<Jump> {
        let instant = self.clock.instant();
        let mut baseline = self.baseline.lock();
        let expected = extrapolate(*baseline, instant).max(horizon);
        if self.rules.is_far_ahead(now, expected) {
            return Some(Jump { from: baseline.0, expected });
        }
        let mut before = self.before_setback.lock();
        if self.rules.is_far_ahead(extrapolate(*baseline, instant), now) {
            before.get_or_insert(*baseline);
        }
        before.take_if(|(_, at)| instant - *at > SETBACK_PROBATION);
        *baseline = (now, instant);
        None
    }

    /// See `Clocks::error`.
    pub(crate) fn error(&self, clock: Timestamp) -> Option<String> {
        let instant = self.clock.instant();
        let peers = self.peers.lock().values().map(|it| extrapolate(it.reading, instant)).collect();
        self.rules.error(clock, peers)
    }

    pub(crate) fn tally(&self, members: &[(Member, MemberState)], me: NodeId) -> ClockTally {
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

    /// Returns `None` on a member.
    pub(super) fn site_time(&self) -> Option<SiteTime> {
        self.site.as_ref().map(|site| *site.time.lock())
    }

    pub(crate) fn publish(&self, time: SiteTime) {
        if let Some(site) = &self.site {
            self.clock.set(time.started_at.plus(self.uptime()));
            *site.time.lock() = time;
        }
    }
}

/// What a site keeps in memory about its time.
pub(crate) struct SiteClock {
    /// As of the last commit.
    time: Mutex<SiteTime>,
    /// From the last time of the previous process to the first time of this one.
    pub stop: Step,
    /// What [`meta::UNCHECKED_SINCE`] was at the start.
    pub unchecked_since: Option<Timestamp>,
    /// The uptime until which the site ignores its machine's clock.
    pub connected_until: Mutex<Duration>,
}

impl SiteClock {
    pub(super) fn start(
        engine: &dyn Engine,
        clock: &Clock,
        rules: ClockRules,
        saved: &Totals,
    ) -> Result<Self, StorageError> {
        let error = MachineError {
            ahead: meta::get(engine, meta::MACHINE_AHEAD)?.unwrap_or_default(),
            was_right: meta::get(engine, meta::MACHINE_WAS_RIGHT)?.unwrap_or_default(),
        };
        let known = saved.clock;
        let certain = saved.before_jump.map_or(known, |it| it.min(known));
        let time = SiteTime::start(rules, known, certain, error, clock.machine_time());
        if rules.is_plausible(time.started_at) {
            clock.set(time.started_at);
        }
        Ok(Self {
            time: time.into(),
            stop: Step { from: known, to: time.started_at },
            unchecked_since: meta::get(engine, meta::UNCHECKED_SINCE)?,
            connected_until: Mutex::default(),
        })
    }
}
