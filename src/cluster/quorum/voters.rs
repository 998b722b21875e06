//! Reconfiguration: how the quorum is founded, changed and recovered, and what a voter does by
//! itself to keep its vote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::divergence::explain_divergence;
use super::messages::{Rpc, RpcReply};
use super::{FETCH_WAIT, Quorum, QuorumError, QuorumShared, REGISTERS_AT_ONCE};
use kvs_core::model::NodeId;
use kvs_core::model::status::{NamedVoter, QuorumStatus, VoterState};
use kvs_core::proto::quorum::{
    Register, RequestKind, Voter, VoterConfig, VoterReply, VoterRequest, VoterStatus, majority_of,
};
use kvs_store::{QuorumView, ReadyFor, Task, VoterTime, WriteError};

/// A node that takes longer to say whether it votes counts as absent.
const STATUS_WAIT: Duration = Duration::from_secs(2);
/// A site that leaves may have to ask its hub over a slow link.
const STAYING_WAIT: Duration = Duration::from_secs(20);
/// The pause before looking again at something that is about to change.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a maintenance step has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Two nodes with one name would otherwise take the vote from each other all the time.
const REGAIN_EVERY: Duration = Duration::from_secs(60);
/// How many registers a voter repairs at a time. Their states share a stream with all requests.
const SETTLED_AT_ONCE: usize = 16;
/// How many orphans a voter corrects in one interval.
const ORPHANS_MAX: usize = 1024;

const IS_ALONE: &str = "this node sees no other member, so a working quorum may be just out of its \
                        reach, and would be deposed; connect it, or add --force if all others are \
                        gone for good";
const EXISTS: &str = "this cluster already has a quorum; change its voters with `kvs quorum set`";
const IS_WORKING: &str = "a majority of the voters is answering, so there is nothing to recover; \
                          change the voters with `kvs quorum set`";

impl Quorum {
    /// Asks each voter for its state.
    ///
    /// # Errors
    /// Fails if there are no voters.
    pub async fn status(&self) -> Result<QuorumStatus, QuorumError> {
        let QuorumView { config, config_id, .. } = self.0.store.votes().view();
        if config.voters.is_empty() {
            return Err(QuorumError::Disabled);
        }
        let probes =
            join_all(config.voters.iter().map(|it| self.0.probe_status(it.id, STATUS_WAIT))).await;
        let mut voters = Vec::new();
        for (voter, status) in config.voters.iter().zip(&probes) {
            let state = match status {
                _ if self.0.is_unfit(voter.id) => VoterState::Unfit,
                Some(it)
                    if config.is_founded()
                        && it.config == config_id
                        && it.ready == config.epoch =>
                {
                    VoterState::Voting
                }
                Some(_) => VoterState::Fetching,
                None => VoterState::Absent,
            };
            voters.push(NamedVoter { name: voter.name.clone(), state });
        }
        Ok(QuorumStatus {
            generation: config.generation,
            epoch: config.epoch,
            voters,
            votes_lost: probes.iter().flatten().any(|status| status.votes_lost),
        })
    }

    /// Returns whether strong keys are in use and would lose their majority without this node.
    pub async fn depends_on_this_node(&self) -> bool {
        let view = self.0.store.votes().view();
        let ballots = self.0.store.votes().accepted_ballots();
        let is_in_use = ballots.keys().any(|register| *register != Register::CONFIG);
        if !is_in_use || !view.votes(self.0.id) {
            return false;
        }
        let Ok(mut others) = self.status().await else { return false };
        others.voters.retain(|voter| voter.name != self.0.name);
        others.voting() < view.config.needed()
    }

    /// Returns whether a connected node, which need not be a voter, confirms that it is not leaving.
    pub async fn is_staying(&self, id: NodeId) -> bool {
        self.0.probe_status(id, STAYING_WAIT).await.is_some()
    }

    /// Returns whether a connected member is fit, and not among those that are `syncing`.
    pub fn has_fit_peer(&self, syncing: &BTreeSet<NodeId>) -> bool {
        let peers = self.0.peers.lock();
        peers.iter().any(|peer| !peer.channel.is_unfit() && !syncing.contains(&peer.channel.id))
    }

    /// Updates the gauges from what the voters have last told. This sends nothing.
    pub fn update_metrics(&self) {
        let QuorumShared { store, metrics, .. } = &*self.0;
        let view = store.votes().view();
        let votes = |voter: &&Voter| {
            let Some(peer) = self.0.peer(voter.id) else {
                return voter.id == self.0.id && view.votes(voter.id);
            };
            let told = peer.channel.view.borrow();
            told.as_ref().is_some_and(|it| it.config_id == view.config_id && it.votes(voter.id))
        };
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let all = &view.config.voters;
        metrics.quorum_voters.set(gauge(all.len()));
        metrics
            .quorum_voters_voting
            .set(gauge(all.iter().filter(votes).filter(|it| !self.0.is_unfit(it.id)).count()));
        metrics.quorum_registers_lost.set(gauge(store.votes().lost_registers()));
        metrics.quorum_voter_copied.set(store.votes().copied_voter().is_some().into());
    }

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
    fn is_unfit(&self, node: NodeId) -> bool {
        if node == self.id {
            return self.fitness().is_err();
        }
        self.peer(node).is_some_and(|peer| peer.channel.is_unfit())
    }

    /// Asks a node for its status once.
    async fn probe_status(&self, node: NodeId, within: Duration) -> Option<VoterStatus> {
        match timeout(within, self.ask(node, VoterRequest { config: 0, kind: RequestKind::Status }))
            .await
        {
            Ok(VoterReply::Status(status)) => Some(status),
            _ => None,
        }
    }

    pub(super) async fn reaches_majority(&self, nodes: &[Voter]) -> bool {
        let probes = nodes.iter().map(|node| self.probe_status(node.id, STATUS_WAIT));
        let answers = probes.collect::<FuturesUnordered<_>>().filter_map(std::future::ready);
        let needed = majority_of(nodes.len());
        answers.take(needed).count().await == needed
    }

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
    async fn choose_next_config(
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
    async fn begin_generation<F: Future<Output = Result<(), String>>>(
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

    /// Does whatever this node's view calls for, and starts over whenever that changes.
    pub(super) async fn run_voter(&self) -> ! {
        // A former member keeps the voters of its cluster.
        let has_voters = |config: &VoterConfig| config.exists() && !config.voters.is_empty();
        while self.is_standalone && !has_voters(&self.store.votes().view().config) {
            if let Err(error) =
                self.begin_generation(&self.store.votes().view(), || async { Ok(()) }).await
            {
                tracing::debug!(%error, "cannot found the quorum; trying again");
                sleep(RETRY_DELAY).await;
            }
        }
        if let Some((_, name)) = self.store.votes().copied_voter() {
            tracing::error!("{}", explain_divergence(&name));
        }
        let mut may_regain_at = self.clock.instant();
        loop {
            let view = self.store.votes().view();
            self.log_view(&view);
            let maintenance = async {
                loop {
                    if let Err(error) = self.maintain_vote(&view, may_regain_at).await {
                        tracing::debug!(%error, "a voter's maintenance failed; trying again");
                    }
                    sleep(RETRY_DELAY).await;
                }
            };
            let next = tokio::select! {
                biased;
                next = self.store.votes().await_view(|now| *now != view) => next,
                never = maintenance => never,
            };
            let has_seat = |view: &QuorumView| view.config.seat(self.id).is_some();
            let was_named = view.config.voters.iter().any(|voter| voter.name == self.name);
            if was_named && !has_seat(&view) && has_seat(&next) {
                may_regain_at = self.clock.instant() + REGAIN_EVERY;
            }
            if view.votes(self.id) && next.config.seed != view.config.seed {
                tracing::warn!(
                    "`kvs quorum recover` has replaced the voters; strong writes that it did not \
                     reach are lost"
                );
            }
        }
    }

    fn log_view(&self, view: &QuorumView) {
        let VoterConfig { generation, epoch, voters, .. } = &*view.config;
        if view.config.is_founded() {
            let names: Vec<_> = voters.iter().map(|voter| voter.name.as_str()).collect();
            let votes = view.votes(self.id);
            tracing::info!(generation, epoch, votes, "the voters are {}", names.join(", "));
        }
    }

    async fn maintain_vote(
        &self,
        view: &QuorumView,
        may_regain_at: Instant,
    ) -> Result<(), QuorumError> {
        let config = &view.config;
        let seat = match config.voters.iter().find(|voter| voter.name == self.name) {
            Some(seat) if config.is_founded() => seat,
            _ => return std::future::pending().await,
        };
        if seat.id != self.id {
            sleep_until(may_regain_at).await;
            return self.reclaim_seat(view).await;
        }
        if !view.votes(self.id) {
            return Ok(self.fetch_registers(view).await?);
        }
        if config.voters.len() > 1 {
            // On slow disks, the first request could not afford this commit.
            self.count_start().await?;
        }
        self.run_register_repair().await
    }

    /// Takes the place of the voter that had this node's name before its disk was lost.
    async fn reclaim_seat(&self, view: &QuorumView) -> Result<(), QuorumError> {
        let mut voters = view.config.voters.clone();
        for voter in voters.iter_mut().filter(|voter| voter.name == self.name) {
            voter.id = self.id;
        }
        self.choose_next_config(view, view.config.followed_by(voters)).await
    }

    /// Fetches from a majority of the present voters, unless this node is one that votes.
    pub(super) async fn prefetch_registers(&self, view: &QuorumView) -> Result<(), WriteError> {
        if view.votes(self.id) {
            return Ok(());
        }
        let sources = view.config.voters.iter();
        let fetches = sources.map(|source| self.fetch_from(view, source, view.config.epoch));
        let fetches = fetches.collect::<FuturesUnordered<_>>().take(view.config.needed());
        fetches.map_ok(drop).try_collect().await
    }

    /// Fetches the registers, and starts to vote. Every chosen state is at a majority of the previous
    /// voters, and at each voter that has already fetched.
    async fn fetch_registers(&self, view: &QuorumView) -> Result<(), WriteError> {
        let config = &view.config;
        debug_assert!(config.is_founded() && config.seat(self.id).is_some());
        let newcomers = config.voters.iter().filter(|voter| !config.previous.contains(voter));
        let fetch = |source, since| {
            self.fetch_from(view, source, since).map_ok(move |ready| (source, ready))
        };
        let mut fetches = FuturesUnordered::new();
        fetches.extend(config.previous.iter().map(|source| fetch(source, config.epoch - 1)));
        fetches.extend(newcomers.map(|source| fetch(source, config.epoch)));
        let mut finished = 0;
        while let Some((source, ready)) = fetches.try_next().await? {
            finished += 1;
            if ready == config.epoch || 2 * finished > config.previous.len() {
                return self.store.votes().start_voting(view.config_id).await;
            }
            // It may yet fetch from previous voters that are gone before this node reaches them.
            fetches.push(fetch(source, config.epoch));
        }
        Ok(())
    }

    /// Fetches from one node, once that has stored the configuration and so ended the previous
    /// epoch. It must have had all registers in the epoch `since` or later. Returns the latest in
    /// which it did.
    async fn fetch_from(
        &self,
        view: &QuorumView,
        source: &Voter,
        since: u64,
    ) -> Result<u64, WriteError> {
        let QuorumView { config, config_id, .. } = view;
        let request = VoterRequest { config: *config_id, kind: RequestKind::Status };
        let ready = loop {
            if let VoterReply::Status(status) = self.ask_until_answered(source.id, &request).await
                && status.config == *config_id
                && (since..=config.epoch).contains(&status.ready)
            {
                break status.ready;
            }
            sleep(2 * POLL_INTERVAL).await;
        };
        self.fetch_pages(view, source.id).await?;
        Ok(ready)
    }

    async fn fetch_pages(&self, view: &QuorumView, source: NodeId) -> Result<(), WriteError> {
        let config = view.config_id;
        let mut next = Some(Register::FIRST);
        while let Some(from) = next {
            let known =
                self.store.votes().accepted_ballots().split_off(&from).into_iter().collect();
            let request = VoterRequest { config, kind: RequestKind::Fetch { from, known } };
            if let VoterReply::Page(page) = self.ask_until_answered(source, &request).await {
                next = page.next;
                self.store.votes().adopt_page(config, page).await?;
            }
        }
        Ok(())
    }

    /// Brings this node's votes and its replica into line with the registers: after a proposer has
    /// died, after this node has missed writes, and after a node has brought orphans.
    async fn run_register_repair(&self) -> Result<(), QuorumError> {
        let mut unsettled_before = BTreeMap::new();
        let mut orphans_before = BTreeMap::new();
        loop {
            let was_syncing = *self.syncing.borrow();
            if !was_syncing || self.syncing.clone().wait_for(|syncing| !syncing).await.is_err() {
                self.clock.tick(self.interval).await;
            }
            if self.store.check_readiness(ReadyFor::Writes, *self.syncing.borrow()).is_err() {
                continue;
            }
            let mut unsettled = self.store.votes().registers_needing_round();
            if self.store.votes().has_accepted_config().await.map_err(WriteError::Failed)? {
                unsettled.insert(Register::CONFIG, None);
            }
            if was_syncing {
                // After a repair, the votes may have values that no replica has any more.
                unsettled_before.clone_from(&unsettled);
            }
            let orphans = self.store.votes().orphans(ORPHANS_MAX).await?;
            // Whatever has changed since the last check is being taken care of.
            unsettled_before.retain(|register, ballot| unsettled.get(register) == Some(ballot));
            orphans_before.retain(|key, timestamp| orphans.get(key) == Some(timestamp));
            let config = self.store.votes().view().config;
            let mut tasks: Vec<_> =
                unsettled_before.into_keys().map(|it| (it, Task::Settle)).collect();
            for (key, timestamp) in orphans_before {
                tasks.push((config.register(&key), Task::Correct(key, timestamp)));
            }
            // One register that fails must not hold up the others.
            stream::iter(tasks)
                .for_each_concurrent(SETTLED_AT_ONCE, |(register, task)| async move {
                    if self.run_task(move |_| register, task).await.is_ok() {
                        let _ = self.store.votes().note_lost(register, false);
                    }
                })
                .await;
            unsettled_before = unsettled;
            orphans_before = orphans;
        }
    }

    /// Makes an attempt that changes nothing.
    pub(super) async fn noop_round(&self, register: Register) -> Result<(), QuorumError> {
        self.run_task(|_| register, Task::Settle).await.map(drop)
    }
}
