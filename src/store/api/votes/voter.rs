//! This node as a voter: it answers requests, follows the configuration and fetches the registers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Votes;
use crate::api::Store;
use crate::format::votes::START;
use crate::format::{QuorumView, meta};
use crate::types::WriteError;
use crate::votes::{Acceptor, RegisterState};
use kvs_core::proto::quorum::{
    Ballot, ConfigId, Proposal, Register, RequestKind, StatePage, Vote, VoterConfig, VoterReply,
    VoterRequest,
};

/// A voter stops answering once its replies have this size. The last one can add a page.
const REPLIES_BYTES_MAX: usize = 2 << 20;
/// A register that has been due for a sweep for this long gets an attempt of its own.
const IDLE_AFTER: Duration = Duration::from_secs(60);

impl Votes<'_> {
    /// The view as of the last commit.
    pub fn view(self) -> QuorumView {
        self.state().view()
    }

    /// Waits until the view satisfies `is_awaited`, and returns it. Cancel safe.
    pub async fn await_view(self, is_awaited: impl Fn(&QuorumView) -> bool) -> QuorumView {
        loop {
            // Subscribe before reading, or a change in between would wake nobody.
            let changed = self.state().view_changed.notified();
            let view = self.view();
            if is_awaited(&view) {
                return view;
            }
            changed.await;
        }
    }

    /// Stores `config` if it replaces the current one.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn learn_config(self, config: VoterConfig) -> Result<(), WriteError> {
        if !config.replaces(&self.view().config) {
            return Ok(());
        }
        self.store.run(None, move |batch| Ok(Acceptor::of(batch).learn_config(config)?)).await
    }

    /// Stores the first configuration of a generation that this node founds, unless another
    /// generation has replaced the one in `before`.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn begin_founding(
        self,
        before: &VoterConfig,
        config: VoterConfig,
    ) -> Result<(), WriteError> {
        let generation = |it: &VoterConfig| (it.exists(), it.lineage, it.generation);
        let before = generation(before);
        let job = self.store.run(None, move |batch| {
            if generation(&Acceptor::of(batch).view().config) == before {
                Acceptor::of(batch).store_config(config)?;
            }
            Ok(())
        });
        job.await
    }

    /// Returns a number that is higher than any that an earlier process on this disk has got.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn next_incarnation(self) -> Result<u64, WriteError> {
        let job = self.store.run(None, |batch| {
            // The clock helps if the disk has been set back.
            let start = batch.overlay.meta::<u64>(START)?.unwrap_or_default().saturating_add(1);
            let start = start.max(batch.now.micros() / 1_000_000);
            batch.overlay.put_meta(START, &start);
            batch.overlay.changes.must_sync = true;
            Ok(start)
        });
        job.await
    }

    /// Answers requests as a voter, once the votes are durable. If the replies would not fit in a
    /// frame, it answers only the first ones.
    pub async fn answer(self, requests: Vec<VoterRequest>) -> Vec<VoterReply> {
        let has_list = requests.iter().any(|it| matches!(it.kind, RequestKind::Registers(_)));
        let look_up = move |store: &Store| {
            let mut looked_up = Vec::new();
            let mut bytes = 0;
            for request in requests {
                let reply = store.votes().answer_from_memory(&request);
                bytes += reply.as_ref().map_or(0, VoterReply::size);
                looked_up.push((request, reply));
                if bytes >= REPLIES_BYTES_MAX {
                    break;
                }
            }
            looked_up
        };
        let looked_up =
            if has_list { self.store.blocking(look_up).await } else { look_up(self.store) };
        if looked_up.iter().all(|(_, reply)| reply.is_some()) {
            return looked_up.into_iter().filter_map(|(_, reply)| reply).collect();
        }
        let count = looked_up.len();
        let voted = self.store.run(None, move |batch| {
            let mut replies = Vec::new();
            let mut bytes = 0;
            for (request, reply) in looked_up {
                let reply = reply.unwrap_or_else(|| {
                    Acceptor::of(batch).vote(&request).unwrap_or(VoterReply::Unable)
                });
                bytes += reply.size();
                replies.push(reply);
                if bytes >= REPLIES_BYTES_MAX {
                    break;
                }
            }
            Ok(replies)
        });
        voted.await.unwrap_or_else(|_| vec![VoterReply::Unable; count])
    }

    /// Returns this node's vote, and how many of the register's writes its replica had seen before.
    pub fn vote(self, config: &VoterConfig, register: Register) -> (Vote, u64) {
        let seen = self.seen(config, register);
        (self.state().committed.lock().get(register), seen)
    }

    /// Returns the whole state that this node has accepted for `register`.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn accepted(self, register: Register) -> Result<Option<Proposal>, WriteError> {
        self.store.run(None, move |batch| Ok(Acceptor::of(batch).accepted(register)?)).await
    }

    /// Like [`Self::accepted`], but returns `None` for a [large](Proposal::is_large) state.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn accepted_if_small(
        self,
        register: Register,
    ) -> Result<Option<Proposal>, WriteError> {
        self.store
            .run(None, move |batch| Ok(Acceptor::of(batch).accepted_if_small(register)?))
            .await
    }

    /// Returns the ballot that this node has accepted for each register.
    pub fn accepted_ballots(self) -> BTreeMap<Register, Ballot> {
        let votes = self.state().committed.lock();
        votes.all.iter().filter_map(|(register, vote)| Some((*register, vote.accepted?))).collect()
    }

    /// Returns the registers whose vote and replica do not have the same writes, with their
    /// ballots. A register is only swept by an attempt, so this includes idle ones that have
    /// something to drop.
    pub fn registers_needing_round(self) -> BTreeMap<Register, Option<Ballot>> {
        let context = self.store.sessions().context();
        let past = self.store.clocks().gc_horizon().minus(IDLE_AFTER);
        let votes = self.state().committed.lock();
        let mut unsettled = BTreeMap::new();
        for register in Register::for_keys() {
            let Vote { accepted, head, .. } = votes.get(register);
            let is_ahead = head.writes().is_some_and(|writes| !context.covers(writes));
            let is_behind = head.count() < context.last(votes.view.config.actor(register));
            let has_garbage = head.ends.is_some_and(|ends| ends <= past)
                || RegisterState::is_forgetting_due(&head, past);
            if is_ahead || is_behind || has_garbage || votes.lost.contains(&register) {
                unsettled.insert(register, accepted);
            }
        }
        unsettled
    }

    /// Notes whether a register lacks writes that were chosen. Returns whether that is news.
    pub fn note_lost(self, register: Register, is_lost: bool) -> bool {
        let lost = &mut self.state().committed.lock().lost;
        if is_lost { lost.insert(register) } else { lost.remove(&register) }
    }

    /// Makes this node unfit for everything, because its cluster has another quorum.
    pub fn note_foreign_quorum(self, advice: String) {
        self.state().foreign.get_or_init(|| advice);
    }

    /// What [`Self::note_foreign_quorum`] was given.
    pub fn foreign_quorum(self) -> Option<String> {
        self.state().foreign.get().cloned()
    }

    /// Notes that two processes may have voted as the voter `name`, in the generation of the quorum
    /// that has this `seed`.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error. The note then lasts only until a restart.
    pub async fn note_copied_voter(self, seed: u64, name: String) -> Result<(), WriteError> {
        let note = (seed, name);
        let encoded = meta::encode(&note);
        *self.state().copied_voter.lock() = Some(note);
        self.store.put_meta(meta::COPIED_VOTER, encoded).await
    }

    /// What [`Self::note_copied_voter`] was last given, if that is about the present generation. A
    /// recovery writes all strong keys again, and so ends any divergence.
    pub fn copied_voter(self) -> Option<(u64, String)> {
        let note = self.state().copied_voter.lock().clone();
        note.filter(|(seed, _)| *seed == self.view().config.seed)
    }

    /// The number of registers that lack writes which were chosen.
    pub fn lost_registers(self) -> usize {
        self.state().lost_registers()
    }

    /// Takes over the states of a page that are newer than this node's. A voter that is already
    /// serving the configuration ignores them, since a page could go back on a promise.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn adopt_page(self, config: ConfigId, page: StatePage) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            if Acceptor::of(batch).may_fetch(config) {
                for (register, state) in &page.proposals {
                    Acceptor::of(batch).adopt(*register, state)?;
                }
            }
            Ok(())
        });
        job.await
    }

    /// Starts to vote under `config`. Call this once all registers have been fetched.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn start_voting(self, config: ConfigId) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            if Acceptor::of(batch).may_fetch(config) {
                let view = Acceptor::of(batch).view();
                Acceptor::of(batch).store_view(QuorumView { ready: view.config.epoch, ..view });
            }
            Ok(())
        });
        job.await
    }

    /// Returns how many of a register's writes this node's replica has seen, at least.
    fn seen(self, config: &VoterConfig, register: Register) -> u64 {
        self.store.shared.causal_state.lock().context.last(config.actor(register))
    }

    /// Answers a request that needs no commit, and so does not have to wait for the writer.
    fn answer_from_memory(self, request: &VoterRequest) -> Option<VoterReply> {
        let me = self.store.shared.identity.node;
        match &request.kind {
            RequestKind::Read(register) => {
                let seen = self.seen(&self.view().config, *register);
                let votes = self.state().committed.lock();
                let shown = VoterReply::Shown(votes.get(*register).summary(seen), None);
                Some(if votes.serves(request.config, me) { shown } else { VoterReply::Unable })
            }
            RequestKind::Registers(prefix) => {
                // A context from after the votes were read could hide a write that a list must show.
                let context = self.store.shared.causal_state.lock().context.clone();
                let votes = self.state().committed.lock();
                if !votes.serves(request.config, me) {
                    return Some(VoterReply::Unable);
                }
                let mut registers = BTreeSet::new();
                for (register, vote) in &votes.all {
                    if vote.head.writes().is_some_and(|writes| !context.covers(writes)) {
                        registers.insert(*register);
                    }
                }
                drop(votes);
                // A write that was published before the context was read is in the replica now.
                registers.extend(self.state().keys.registers(prefix));
                Some(VoterReply::Registers(registers.into_iter().collect()))
            }
            RequestKind::Counts { since } => {
                let votes = self.state().committed.lock();
                let counts = VoterReply::Counts(votes.position, votes.counts(*since));
                Some(if votes.serves(request.config, me) { counts } else { VoterReply::Unable })
            }
            _ => None,
        }
    }
}
