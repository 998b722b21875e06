//! Whether this node can reach a majority of the voters, directly or through one of them.
//!
//! Each voter tells its peers when its [`VoterHealth`] changes. A node can therefore refuse a
//! hopeless request, or answer a health check, without sending a message. None of this affects
//! safety.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::forward::RpcMessage;
use super::{Peer, Quorum, QuorumError, QuorumShared};
use kvs_core::proto::quorum::VoterConfig;
use kvs_store::{Duty, Obstacle, QuorumView, Unfit};

const CHECK_EVERY: Duration = Duration::from_secs(1);
const COMMIT_TIME_STEP: Duration = Duration::from_millis(200);
/// A link or a disk is slow if it takes this share of the timeout. A write has up to four steps, and
/// each of them may have to wait for another write's.
const SLOW_DIVISOR: u32 = 10;

/// What a voter can do for strong requests.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VoterHealth {
    /// It has the registers, a working disk and a good clock.
    pub(super) can_vote: bool,
    /// It is connected to a majority of the voters.
    pub(super) reaches_majority: bool,
    /// It is connected to a majority that can vote, and has room to publish writes.
    pub(super) can_decide: bool,
    /// How long its disk takes for a commit.
    commit_time: Duration,
    /// How many voters it reaches only over a slow link, or not at all. This is `None` unless it
    /// has a fast majority without them.
    bad_links: Option<usize>,
}

impl VoterHealth {
    /// This holds until a voter says otherwise, which one of 0.2.0 never does.
    pub(super) const ASSUMED: Self = Self {
        can_vote: true,
        reaches_majority: true,
        can_decide: true,
        commit_time: Duration::ZERO,
        bad_links: Some(0),
    };
}

/// Rounds up to a whole step, so that small changes need no message. A good disk counts as zero.
fn round_commit_time(time: Duration) -> Duration {
    if time < COMMIT_TIME_STEP {
        return Duration::ZERO;
    }
    COMMIT_TIME_STEP.mul_f64(time.div_duration_f64(COMMIT_TIME_STEP).floor() + 1.0)
}

impl Quorum {
    /// Checks that strong reads and writes through this node can be expected to succeed.
    ///
    /// # Errors
    /// Fails if there are no voters, or if no working majority is in reach.
    pub fn check_health(&self) -> Result<(), QuorumError> {
        let view = self.0.store.votes().view();
        if view.config.voters.is_empty() {
            return Err(QuorumError::Disabled);
        }
        if self.0.health(&view).can_decide
            || self.0.count_peers(&view.config, |it| it.can_decide) > 0
        {
            return Ok(());
        }
        Err(self.0.explain_no_quorum("is reachable and fit"))
    }

    /// Waits for as long as this node would refuse strong requests at once.
    pub async fn await_route(&self) {
        let is_cut_off = || self.0.is_cut_off(&self.0.store.votes().view().config);
        if is_cut_off() {
            self.0.poll_until(|| !is_cut_off()).await;
        }
    }
}

impl QuorumShared {
    /// Returns the other voters that are connected and answer their heartbeats.
    fn answering_peers(&self, config: &VoterConfig) -> impl Iterator<Item = Arc<Peer>> {
        self.voter_peers(config).filter(|peer| !peer.is_silent.load(Relaxed))
    }

    /// Counts the answering voters whose health `matches`.
    fn count_peers(&self, config: &VoterConfig, matches: fn(VoterHealth) -> bool) -> usize {
        self.answering_peers(config).filter(|peer| matches(*peer.health.lock())).count()
    }

    /// Returns the answering voters whose link and disk are both fast.
    fn fast_peers(&self, config: &VoterConfig) -> impl Iterator<Item = Arc<Peer>> {
        let (now, limit) = (self.clock.instant(), self.timeout / SLOW_DIVISOR);
        self.answering_peers(config).filter(move |peer| {
            let health = *peer.health.lock();
            health.can_vote && health.commit_time.max(peer.channel.delay(now)) < limit
        })
    }

    fn has_fast_majority(&self, config: &VoterConfig) -> bool {
        1 + self.fast_peers(config).count() >= config.needed()
    }

    fn count_bad_links(&self, config: &VoterConfig) -> usize {
        let limit = self.timeout / SLOW_DIVISOR;
        let good = self.answering_peers(config).filter(|peer| peer.channel.round_trip() < limit);
        config.voters.len().saturating_sub(1 + good.count())
    }

    /// Whether this voter's own majority is missing or slow, and another voter is better connected.
    pub(super) fn needs_detour(&self, config: &VoterConfig) -> bool {
        if !self.has_majority(config, |it| it.can_vote) {
            return self.count_peers(config, |it| it.can_decide) > 0;
        }
        if self.has_fast_majority(config) {
            return false;
        }
        // A slow disk is slow for every proposer, so only better links can make a detour faster.
        let own = self.count_bad_links(config);
        self.fast_peers(config)
            .filter(|peer| !peer.channel.is_legacy && !peer.channel.is_unfit())
            .any(|peer| peer.health.lock().bad_links.is_some_and(|theirs| theirs < own))
    }

    /// Whether this node is a voter, and makes a majority with the peers whose health `matches`.
    pub(super) fn has_majority(
        &self,
        config: &VoterConfig,
        matches: fn(VoterHealth) -> bool,
    ) -> bool {
        config.seat(self.id).is_some() && 1 + self.count_peers(config, matches) >= config.needed()
    }

    fn health(&self, view: &QuorumView) -> VoterHealth {
        // A disk that is merely slow still counts, or a balancer would lose all nodes at once.
        let fitness = self.store.check_fitness(Duty::Propose(self.timeout), false);
        let can_vote = view.votes(self.id)
            && matches!(fitness, Ok(()) | Err(Unfit::Storage(Obstacle::Low { .. })));
        VoterHealth {
            commit_time: round_commit_time(self.store.disk().commit_time().min(self.timeout)),
            bad_links: self
                .has_fast_majority(&view.config)
                .then(|| self.count_bad_links(&view.config)),
            can_vote,
            reaches_majority: self.has_majority(&view.config, |_| true),
            can_decide: can_vote
                && fitness.is_ok()
                && self.has_majority(&view.config, |it| it.can_vote),
        }
    }

    /// How long a commit takes on the fastest majority that includes this voter. A disk that hangs
    /// is not worth waiting for, so it counts as zero.
    pub(super) fn majority_commit_time(&self, config: &VoterConfig) -> Duration {
        let (disk, limit) = (self.store.disk(), self.timeout / 2);
        if disk.busy_for() >= limit {
            return Duration::ZERO;
        }
        let mut others: Vec<_> =
            self.voter_peers(config).map(|peer| peer.health.lock().commit_time).collect();
        others.sort_unstable();
        others.truncate(config.needed() - 1);
        others.into_iter().filter(|it| *it < limit).fold(disk.commit_time(), Duration::max)
    }

    fn has_route(&self, config: &VoterConfig) -> bool {
        self.has_majority(config, |_| true)
            || self.count_peers(config, |it| it.reaches_majority) > 0
    }

    /// Whether this node has had no route to a majority for a whole `quorum.timeout`.
    pub(super) fn is_cut_off(&self, config: &VoterConfig) -> bool {
        let since = *self.without_route_since.lock();
        since.is_some_and(|since| self.clock.instant() - since >= self.timeout)
            && !self.has_route(config)
    }

    /// Notes when the route was lost, and forgets the relayed writes that have had their time.
    pub(super) async fn run_timers(&self) -> Infallible {
        loop {
            self.clock.tick(CHECK_EVERY).await;
            self.outcomes.expire(self.uptime());
            let config = self.store.votes().view().config;
            let is_lost = config.is_founded() && !self.has_route(&config);
            let mut since = self.without_route_since.lock();
            *since = is_lost.then(|| since.unwrap_or(self.clock.instant()));
        }
    }

    /// Tells a peer of each change in this voter's health.
    pub(super) async fn run_health_sender(&self, peer: &Peer) -> Infallible {
        if peer.channel.is_legacy {
            return std::future::pending().await;
        }
        let mut told = VoterHealth::ASSUMED;
        loop {
            let view = self.store.votes().view();
            let health = self.health(&view);
            let is_news = health != told && view.config.seat(self.id).is_some();
            if is_news && peer.enqueue(&RpcMessage::Health(health)) {
                told = health;
            }
            // A node that has just started, or has new voters, is about to be well.
            let pause = if told == VoterHealth::ASSUMED { CHECK_EVERY } else { CHECK_EVERY / 4 };
            self.clock.tick(pause).await;
        }
    }
}
