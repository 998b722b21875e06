//! Gathers what this node knows of the voters, and tells them how it is doing.
//!
//! Each voter tells its peers when its [`VoterHealth`] changes. A node can therefore choose a
//! [route](super::route), refuse a hopeless request or answer a health check without sending a
//! message.

use std::mem::discriminant;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::messages::{RpcMessage, VoterHealth};
use super::route::{HANG_DIVISOR, PeerSurvey, Role, Route, Survey};
use super::{Peer, Quorum, QuorumError, QuorumShared};
use kvs_store::{NotReady, QuorumView, ReadyFor};

const CHECK_EVERY: Duration = Duration::from_secs(1);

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
        let survey = self.0.survey(&view);
        if self.0.health(&survey).can_decide || survey.has_deciding_peer() {
            return Ok(());
        }
        Err(self.0.explain_no_quorum("is reachable and fit"))
    }

    /// How long ago this node last had a route to a majority, or [`Duration::MAX`] if that was before
    /// it started. Returns `None` if it has a route now, or if there are no voters.
    pub fn time_without_route(&self) -> Option<Duration> {
        let view = self.0.store.votes().view();
        let is_lost = !view.config.voters.is_empty() && !self.0.survey(&view).has_route();
        let had_route_at = *self.0.had_route_at.lock();
        is_lost.then(|| had_route_at.map_or(Duration::MAX, |at| self.0.clock.instant() - at))
    }

    /// Waits for as long as this node would refuse strong requests at once.
    pub async fn await_route(&self) {
        let is_cut_off = || self.0.is_cut_off(&self.0.store.votes().view());
        if is_cut_off() {
            self.0.poll_until(|| !is_cut_off()).await;
        }
    }
}

impl QuorumShared {
    pub(super) fn fitness(&self) -> Result<(), NotReady> {
        self.store.check_readiness(
            ReadyFor::Proposals(self.timeout / HANG_DIVISOR),
            *self.syncing.borrow(),
        )
    }

    pub(super) fn survey(&self, view: &QuorumView) -> Survey {
        let (config, now) = (&view.config, self.clock.instant());
        let peers = config.seats().filter_map(|(seat, voter)| {
            let peer = self.peer(voter.id)?;
            let health = *peer.health.lock();
            Some(PeerSurvey {
                id: voter.id,
                seat,
                is_silent: peer.is_silent.load(Relaxed),
                is_unfit: peer.channel.is_unfit(),
                health,
                round_trip: peer.channel.round_trip(),
                delay: peer.channel.expected_delay(now),
            })
        });
        Survey {
            timeout: self.timeout,
            voters: config.voters.len(),
            needed: config.needed(),
            role: match config.seat(self.id) {
                None => Role::NotAVoter,
                Some(_) if view.votes(self.id) => Role::Voting,
                Some(_) => Role::Fetching,
            },
            fitness: self.fitness(),
            busy_for: self.store.disk().busy_for(),
            commit_time: self.store.disk().commit_time(),
            accept_time: Duration::from_micros(self.accept_micros.load(Relaxed)),
            peers: peers.collect(),
        }
    }

    fn health(&self, survey: &Survey) -> VoterHealth {
        // A disk that is merely slow still counts, or a balancer would lose all nodes at once.
        survey.health(&self.store.check_readiness(ReadyFor::Proposals(self.timeout), false))
    }

    pub(super) fn may_propose(&self, view: &QuorumView) -> bool {
        self.survey(view).route(&[]) == Route::Here
    }

    /// Whether this node has had no route to a majority for a whole `quorum.timeout`.
    pub(super) fn is_cut_off(&self, view: &QuorumView) -> bool {
        let since = *self.without_route_since.lock();
        since.is_some_and(|since| self.clock.instant() - since >= self.timeout)
            && !self.survey(view).has_route()
    }

    /// Notes when the route was lost, logs its changes, and forgets the relayed writes that have
    /// had their time.
    pub(super) async fn run_timers(&self) -> ! {
        // Which voter is nearest can change with every measurement, so that alone is not logged.
        let kind = |route: &Route| (discriminant(route), route.reason().map(discriminant));
        let mut logged = Some(kind(&Route::Here));
        loop {
            self.clock.tick(CHECK_EVERY).await;
            self.outcomes.expire(self.uptime());
            let view = self.store.votes().view();
            let survey = self.survey(&view);
            let route = survey.has_route().then(|| survey.route(&[]));
            let is_founded = view.config.is_founded();
            if is_founded && logged != route.as_ref().map(kind) {
                logged = route.as_ref().map(kind);
                self.log_route(route.as_ref());
            }
            if route.is_some() {
                *self.had_route_at.lock() = Some(self.clock.instant());
            }
            let mut since = self.without_route_since.lock();
            *since = (is_founded && route.is_none()).then(|| since.unwrap_or(self.clock.instant()));
        }
    }

    fn log_route(&self, route: Option<&Route>) {
        match route {
            Some(Route::Here) => tracing::info!("strong requests are decided on this node"),
            Some(Route::Through(voter, reason)) => {
                let voter = self.peer(*voter).map(|peer| peer.channel.name.clone());
                tracing::info!(voter, "strong requests go through another voter: {reason}");
            }
            Some(Route::None(reason)) => tracing::info!("strong requests have no route: {reason}"),
            None => tracing::info!("strong requests have no route: no majority is in reach"),
        }
    }

    /// Tells a peer of each change in this voter's health.
    pub(super) async fn run_health_sender(&self, peer: &Peer) -> ! {
        let mut told = VoterHealth::ASSUMED;
        loop {
            let survey = self.survey(&self.store.votes().view());
            let health = self.health(&survey);
            let is_news = health != told && survey.role != Role::NotAVoter;
            if is_news && peer.enqueue(&RpcMessage::Health(health)) {
                told = health;
            }
            // A node that has just started, or has new voters, is about to be well.
            let pause = if told == VoterHealth::ASSUMED { CHECK_EVERY } else { CHECK_EVERY / 4 };
            self.clock.tick(pause).await;
        }
    }
}
