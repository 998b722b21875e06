//! Reconfiguration: how the quorum is founded, changed and recovered.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{sleep, timeout};

use super::messages::{Rpc, RpcReply};
use super::{FETCH_WAIT, Quorum, QuorumError, QuorumShared, REGISTERS_AT_ONCE};
use kvs_core::model::NodeId;
use kvs_core::model::status::{QuorumStatus, VoterState};
use kvs_core::proto::quorum::{Register, Voter, VoterConfig};
use kvs_store::{QuorumView, Task, VoterTime, WriteError};

/// A node that takes longer to say whether it votes counts as absent.
pub(super) const STATUS_WAIT: Duration = Duration::from_secs(2);
/// The pause before looking again at something that is about to change.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a maintenance step has failed.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
const IS_ALONE: &str = "this node sees no other member, so a working quorum may be just out of its \
                        reach, and would be deposed; connect it, or add --force if all others are \
                        gone for good";

const EXISTS: &str = "this cluster already has a quorum; change its voters with `kvs quorum set`";
const IS_WORKING: &str = "a majority of the voters is answering, so there is nothing to recover; \
                          change the voters with `kvs quorum set`";

impl Quorum {
    /// Makes the named nodes the voters, and returns once all of them vote. The names must pass
    /// [`Member::check_voters`](kvs_core::model::Member::check_voters).
    ///
    /// # Errors
    /// Fails without a change unless each of them reaches a majority of the old and the new voters.
    pub async fn set_voters(&self, names: &[String]) -> Result<QuorumStatus, QuorumError> {
        let view = self.0.await_founding(self.0.clock.instant() + self.0.timeout).await?;
        let voters = self.0.resolve_voters(names).await?;
        self.0.change_voters(&view, voters).await?;
        self.await_votes().await
    }

    /// Begins a quorum with the named voters. The strong keys start from this node's replica, once
    /// `sync` has updated that. Does nothing if they are the voters already.
    ///
    /// # Errors
    /// Fails if a connected node knows of voters or, unless `is_forced`, if none is connected.
    pub async fn init<F: Future<Output = Result<(), String>>>(
        &self,
        names: &[String],
        is_forced: bool,
        sync: impl Fn() -> F,
    ) -> Result<QuorumStatus, QuorumError> {
        if self.0.is_standalone {
            // It founds its quorum by itself, and may have just started.
            self.0.await_founding(self.0.clock.instant() + self.0.timeout).await?;
        }
        let is_founded = self.0.store.votes().view().config.is_founded();
        let voters = if is_founded { Vec::new() } else { self.0.resolve_voters(names).await? };
        let _ = timeout(self.0.timeout, self.0.await_peer_configs()).await;
        let view = self.0.store.votes().view();
        if !is_founded && !view.config.is_founded() {
            self.0.check_not_alone(is_forced)?;
            return self.found_quorum(&view, voters, sync).await;
        }
        let VoterConfig { voters, is_standalone, .. } = &*view.config;
        let is_same =
            voters.len() == names.len() && voters.iter().all(|it| names.contains(&it.name));
        match (is_same, is_standalone) {
            (true, _) => self.status().await,
            (false, true) => self.set_voters(names).await,
            (false, false) => Err(QuorumError::Unsafe(EXISTS)),
        }
    }

    /// Starts a new generation with the named voters, after a majority of the old ones has been lost
    /// for good. The strong keys continue from the newest that the connected nodes have.
    ///
    /// # Errors
    /// Unless `is_forced`, fails if the old majority answers or if no other node is connected.
    pub async fn recover<F: Future<Output = Result<(), String>>>(
        &self,
        names: &[String],
        is_forced: bool,
        sync: impl Fn() -> F,
    ) -> Result<QuorumStatus, QuorumError> {
        if !self.0.store.votes().view().config.exists() {
            return Err(QuorumError::Disabled);
        }
        self.0.check_not_alone(is_forced)?;
        let view = self.0.store.votes().view();
        if !is_forced
            && view.config.is_founded()
            && self.0.noop_round(Register::CONFIG).await.is_ok()
        {
            return Err(QuorumError::Unsafe(IS_WORKING));
        }
        let voters = self.0.resolve_voters(names).await?;
        if !is_forced {
            // A connection outlasts its peer for a few seconds.
            let peers = self.0.peers.lock().clone();
            let probes = peers.iter().map(|peer| self.0.probe_status(peer.channel.id, STATUS_WAIT));
            if join_all(probes).await.iter().all(Option::is_none) {
                return Err(QuorumError::Unsafe(IS_ALONE));
            }
        }
        self.found_quorum(&view, voters, sync).await
    }

    async fn found_quorum<F: Future<Output = Result<(), String>>>(
        &self,
        before: &QuorumView,
        voters: Vec<Voter>,
        sync: impl Fn() -> F,
    ) -> Result<QuorumStatus, QuorumError> {
        let view = self.0.begin_generation(before, sync).await?;
        self.0.change_voters(&view, voters).await.map_err(|error| match error {
            QuorumError::NoQuorum(why) => QuorumError::NoQuorum(format!(
                "the quorum has begun with this node as its only voter, but {why}; finish with `kvs \
                 quorum set`"
            )),
            error => error,
        })?;
        self.await_votes().await
    }

    async fn await_votes(&self) -> Result<QuorumStatus, QuorumError> {
        let deadline = self.0.clock.instant() + FETCH_WAIT;
        while self.0.clock.instant() < deadline {
            let status = self.status().await?;
            if status
                .voters
                .iter()
                .all(|it| matches!(it.state, VoterState::Voting | VoterState::Unfit))
            {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(QuorumError::OutcomeUnknown)
    }
}

fn concurrent_change_error() -> QuorumError {
    QuorumError::NoQuorum("another change of voters came first".to_owned())
}

impl QuorumShared {
    fn check_not_alone(&self, is_forced: bool) -> Result<(), QuorumError> {
        let is_alone = self.peers.lock().is_empty();
        if is_alone && !is_forced { Err(QuorumError::Unsafe(IS_ALONE)) } else { Ok(()) }
    }

    /// Sends an RPC to each of `nodes`. `failure` says what is wrong with one that does not finish
    /// it.
    async fn call_all(
        &self,
        nodes: &[Voter],
        rpc: &Rpc,
        within: Duration,
        failure: &str,
    ) -> Result<(), QuorumError> {
        let config = self.store.votes().view().config_id;
        let deadline = self.clock.instant() + within;
        let runs = nodes.iter().map(|node| async move {
            let reply = match self.peer(node.id) {
                Some(peer) => {
                    let reply = self.send_rpc(&peer, config, rpc.clone(), deadline);
                    timeout(within, reply).await.ok().flatten()
                }
                None if node.id == self.id => {
                    Some(Box::pin(self.run_rpc(config, rpc.clone(), deadline)).await)
                }
                None => None,
            };
            match reply {
                Some(RpcReply::Done) => Ok(()),
                _ => Err(QuorumError::NoQuorum(format!("{} {failure}", node.name))),
            }
        });
        try_join_all(runs).await.map(drop)
    }

    async fn find_running(&self, name: &str) -> Result<Voter, QuorumError> {
        let peer = self.peer_named(name).map(|peer| peer.channel.id);
        let id = if name == self.name { Some(self.id) } else { peer };
        match id {
            Some(id) if self.probe_status(id, STATUS_WAIT).await.is_some() => {
                Ok(Voter { name: name.to_owned(), id })
            }
            _ => Err(QuorumError::NoQuorum(format!(
                "{name} does not answer; every new voter must be a running member that is \
                 connected to this node"
            ))),
        }
    }

    /// Finds the running nodes with these names, and checks that they could work together. Nodes that
    /// have just started get some time to connect.
    async fn resolve_voters(&self, names: &[String]) -> Result<Vec<Voter>, QuorumError> {
        let deadline = self.clock.instant() + self.timeout;
        loop {
            let check = async {
                let voters = try_join_all(names.iter().map(|name| self.find_running(name))).await?;
                let failure = "is not connected to a majority of the new voters";
                self.call_all(&voters, &Rpc::Reach(voters.clone()), 2 * STATUS_WAIT, failure)
                    .await?;
                Ok(voters)
            };
            match check.await {
                Err(_) if self.clock.instant() < deadline => sleep(POLL_INTERVAL).await,
                found => return found,
            }
        }
    }

    /// Ends the epoch only once each new voter has shown that it can fetch the registers. It then has
    /// little left to fetch while strong requests wait.
    async fn change_voters(&self, old: &QuorumView, voters: Vec<Voter>) -> Result<(), QuorumError> {
        let next = old.config.followed_by(voters);
        if next.voters == old.config.voters {
            return Ok(());
        }
        let failure = "is not connected to a majority of the present voters";
        let reach = Rpc::Reach(old.config.voters.clone());
        self.call_all(&next.voters, &reach, 2 * STATUS_WAIT, failure).await?;
        // The configuration travels ahead of a request, so this makes sure that all of them have
        // it.
        join_all(next.voters.iter().map(|voter| self.probe_status(voter.id, STATUS_WAIT))).await;
        let failure = "cannot fetch the strong keys from a majority of the present voters";
        self.call_all(&next.voters, &Rpc::Fetch, FETCH_WAIT, failure).await?;
        self.choose_next_config(old, next).await
    }

    /// Has the voters choose `next` as the successor of the `current` configuration.
    pub(super) async fn choose_next_config(
        &self,
        current: &QuorumView,
        next: VoterConfig,
    ) -> Result<(), QuorumError> {
        debug_assert_eq!(next.previous, current.config.voters, "the new voters fetch from these");
        let task = Task::Elect(current.config_id, Box::new(next.clone()));
        let elected = self.run_task(|_| Register::CONFIG, task).await;
        let is_over = |view: &QuorumView| view.config_id != current.config_id;
        // The end of the epoch can fail the very request that caused it. The new configuration
        // shows the outcome.
        if !is_over(&self.store.votes().view()) {
            elected?;
        }
        let learned = timeout(self.timeout, self.store.votes().await_view(is_over)).await;
        let chosen = learned.map_err(|_| QuorumError::OutcomeUnknown)?.config;
        if chosen.voters == next.voters { Ok(()) } else { Err(concurrent_change_error()) }
    }

    /// Begins a generation with this node as its only voter.
    pub(super) async fn begin_generation<F: Future<Output = Result<(), String>>>(
        &self,
        before: &QuorumView,
        sync: impl Fn() -> F,
    ) -> Result<QuorumView, QuorumError> {
        let Self { store, clock, .. } = self;
        let now = match store.clocks().error() {
            Some(error) if !self.is_standalone => return Err(QuorumError::NoQuorum(error)),
            Some(_) => store.clocks().high_water(),
            None => store.clocks().sole_voter_timestamp().map_err(QuorumError::NoQuorum)?,
        };
        let me = Voter { name: self.name.clone(), id: self.id };
        let seed = u64::from_le_bytes(clock.random());
        let peers = self.peers.lock().clone();
        for peer in &peers {
            let told = peer.channel.view.borrow().clone();
            if told.is_some_and(|told| told.config.is_foreign_to(&before.config)) {
                return Err(QuorumError::NoQuorum(self.explain_foreign(&peer.channel)));
            }
        }
        // Uuids from before this date are turned away, so one fast clock must not set it.
        let clocks = peers.iter().filter_map(|peer| peer.channel.clock(clock.instant()));
        let mut clocks: Vec<_> = clocks.chain([now]).collect();
        let middle = (clocks.len() - 1) / 2;
        let date = *clocks.select_nth_unstable(middle).1;
        let mut founding = before.config.founding(me, clock.random(), seed, date);
        if self.is_standalone && founding.lineage.is_some() {
            // It may return to a cluster whose quorum has gone on working.
            founding.lineage = Some(seed);
        }

        store.votes().begin_founding(&before.config, founding.clone()).await?;
        let view = self.view_under(&founding)?;

        let fetched = try_join_all(
            peers.iter().map(|peer| self.fetch_founding_votes(&view, peer.channel.id)),
        );
        timeout(FETCH_WAIT, fetched).await.map_err(|_| self.no_quorum_error())??;
        sync().await.map_err(QuorumError::NoQuorum)?;

        let (mut registers, latest) =
            store.votes().summarize_replica().await.map_err(WriteError::Failed)?;
        registers.extend(store.votes().accepted_ballots().into_keys());
        let first = Arc::new(VoterConfig {
            floor: latest.max(before.config.floor),
            is_standalone: self.is_standalone,
            ..founding.followed_by(founding.voters.clone())
        });
        let time = VoterTime::at(now);
        let restarts = stream::iter(registers)
            .map(|register| store.votes().restart_register(Arc::clone(&first), register, time))
            .buffer_unordered(REGISTERS_AT_ONCE);
        restarts.try_collect::<()>().await?;
        self.view_under(&founding)?;
        // This node votes from here on, so every register must have been restarted by now.
        store.votes().learn_config(VoterConfig::clone(&first)).await?;
        self.view_under(&first)
    }

    /// Returns this node's view, unless another configuration has replaced `config`.
    fn view_under(&self, config: &VoterConfig) -> Result<QuorumView, QuorumError> {
        let view = self.store.votes().view();
        if *view.config == *config { Ok(view) } else { Err(concurrent_change_error()) }
    }

    /// Fetches a node's votes for a founding, if it answers.
    async fn fetch_founding_votes(
        &self,
        founding: &QuorumView,
        node: NodeId,
    ) -> Result<(), QuorumError> {
        debug_assert!(!founding.config.is_founded(), "nobody may vote under this configuration");
        match self.probe_status(node, STATUS_WAIT).await {
            Some(status) if status.config != founding.config_id => Err(concurrent_change_error()),
            // It has stored the configuration and stopped voting, so what it hands over is final.
            Some(_) => Ok(self.fetch_pages(founding, node).await?),
            None => Ok(()),
        }
    }
}
