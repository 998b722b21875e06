//! What a voter does by itself to keep its vote.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep, sleep_until};

use super::divergence::explain_divergence;
use super::voters::{POLL_INTERVAL, RETRY_DELAY};
use super::{QuorumError, QuorumShared};
use kvs_core::model::NodeId;
use kvs_core::proto::quorum::{
    Register, RequestKind, Voter, VoterConfig, VoterReply, VoterRequest,
};
use kvs_store::{QuorumView, ReadyFor, Task, WriteError};

/// Two nodes with one name would otherwise take the vote from each other all the time.
const REGAIN_EVERY: Duration = Duration::from_secs(60);
/// How many registers a voter repairs at a time. Their states share a stream with all requests.
const SETTLED_AT_ONCE: usize = 16;
/// How many orphans a voter corrects in one interval.
const ORPHANS_MAX: usize = 1024;

impl QuorumShared {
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

    pub(super) async fn fetch_pages(
        &self,
        view: &QuorumView,
        source: NodeId,
    ) -> Result<(), WriteError> {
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
