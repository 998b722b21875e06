//! The store's part in a strong request. [`Votes::decide`] applies batches to a register's state.
//! Once a majority has accepted the result, [`Votes::publish`] merges it into this node's replica,
//! and replication carries it to the other nodes.

use std::sync::Arc;

use super::Votes;
use crate::api::Store;
use crate::clocks::VoterTime;
use crate::engine::StorageError;
use crate::types::{Change, OperationResult, WriteError};
use crate::votes::publish::{merge_chosen, publish, surviving_values};
use crate::votes::{
    Acceptor, Answer, NewRecords, RegisterAttempt, RegisterState, Selection, StrongBatch, Task,
    Verdict,
};
use crate::write::merge::MergeSource;
use kvs_core::model::{Key, Record, Timestamp};
use kvs_core::proto::quorum::{Ballot, Base, Head, Proposal, Register, Vote, VoterConfig};

/// A register with more values is worked on outside the runtime's threads.
const INLINE_BYTES_MAX: u64 = 64 << 10;

/// What an attempt proposes, and what follows if that is chosen.
#[derive(Debug)]
pub struct Decision {
    /// The new state.
    pub proposal: Proposal,
    /// For each batch, the answers to its requests. One without an answer has to be made again.
    pub answers: Vec<Vec<Option<Answer>>>,
    /// What to publish.
    pub made: NewRecords,
    /// The configuration that the state names.
    pub next_config: Option<VoterConfig>,
}

/// What an attempt is made of.
#[derive(Clone, Debug)]
pub struct StrongAttempt {
    /// The configuration that it is made under.
    pub config: Arc<VoterConfig>,
    /// The register.
    pub register: Register,
    /// The ballot to propose.
    pub ballot: Ballot,
    /// The state to build on.
    pub base: Base,
    /// The batches, which must be valid under the configuration.
    pub batches: Vec<Arc<StrongBatch>>,
    /// The present.
    pub time: VoterTime,
}

impl Votes<'_> {
    /// Applies batches to a state, without storing anything. Returns `None` if the base is this
    /// node's vote, and another proposer has replaced that.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or if it or a request is invalid.
    pub async fn decide(self, what: StrongAttempt) -> Result<Option<Decision>, StorageError> {
        let (vote, _) = self.vote(&what.config, what.register);
        let mut changes = what.batches.iter().flat_map(|batch| batch.changes());
        let is_heavy = vote.head.bytes > INLINE_BYTES_MAX
            || RegisterState::is_forgetting_due(&vote.head, what.time.earliest)
            || matches!(what.base, Base::Sent(_))
            || changes.any(|change| match change {
                Change::Put { body, .. } => body.len() as u64 > INLINE_BYTES_MAX,
                // Even on a small value, a patch can take long.
                Change::Patch(_) => true,
                Change::Delete | Change::Touch(_) => false,
            });
        drop(changes);
        if is_heavy {
            self.store.blocking(move |store| store.votes().attempt(what, vote)).await
        } else {
            self.store.read(move |store| store.votes().attempt(what.clone(), vote)).await
        }
    }

    fn attempt(self, what: StrongAttempt, vote: Vote) -> Result<Option<Decision>, StorageError> {
        let StrongAttempt { config, register, ballot, base, batches, time } = what;
        let engine = &*self.store.shared.engine;
        let (base_ballot, state) = match base {
            Base::Own(base) if base != vote.accepted => return Ok(None),
            Base::Own(base) => (base, RegisterState::own(engine, register, vote)),
            Base::Sent(sent) => (Some(sent.ballot), RegisterState::whole(engine, register, *sent)),
        };
        let mut attempt = RegisterAttempt::new(&self.store.shared, &config, register, state, time)?;
        let mut decide = || {
            if base_ballot.is_some_and(|base| !config.has_made(base)) {
                attempt.state.drop_dedup_entries(&config)?;
            }
            attempt.sweep()?;
            let answers =
                batches.iter().map(|batch| attempt.run(batch)).collect::<Result<_, _>>()?;
            let next =
                if register == Register::CONFIG { attempt.state.next_config()? } else { None };
            Ok::<_, StorageError>((answers, next))
        };
        // Rows of two different states can look like damage.
        let decided = decide();
        if !attempt.state.is_intact()? {
            return Ok(None);
        }
        let (answers, next_config) = decided?;
        let proposal = attempt.state.propose(ballot);
        Ok(Some(Decision { proposal, answers, made: attempt.made, next_config }))
    }

    /// Reads from this node's `vote`. Returns `None` if it has been replaced since.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn read(
        self,
        register: Register,
        vote: Vote,
        selection: &Selection,
    ) -> Result<Option<Vec<(Key, Record)>>, StorageError> {
        let selection = selection.clone();
        let read = move |store: &Store| {
            let state = RegisterState::own(&*store.shared.engine, register, vote);
            let values = state.select(&selection);
            if state.is_intact()? { values.map(Some) } else { Ok(None) }
        };
        if vote.head.bytes <= INLINE_BYTES_MAX {
            self.store.read(read).await
        } else {
            self.store.blocking(read).await
        }
    }

    /// Whether this node has accepted a configuration that it has not stored.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub async fn has_accepted_config(self) -> Result<bool, StorageError> {
        let config = self.view().config;
        let (vote, _) = self.vote(&config, Register::CONFIG);
        let next = self.store.read(move |store| {
            RegisterState::own(&*store.shared.engine, Register::CONFIG, vote).next_config()
        });
        Ok(next.await?.is_some_and(|next| next.epoch > config.epoch))
    }

    /// Brings this node's replica up to the state with `ballot` and `head`, which has been chosen.
    /// A late call revives nothing. Returns `false` if that has to be left to a later proposer.
    ///
    /// # Errors
    /// Fails on shutdown, low disk space or a storage error.
    pub async fn publish(
        self,
        register: Register,
        ballot: Ballot,
        head: Head,
        made: NewRecords,
    ) -> Result<bool, WriteError> {
        if head.writes().is_none_or(|writes| self.store.sessions().context().covers(writes)) {
            return Ok(true);
        }
        let job = self
            .store
            .run(Some("publish"), move |batch| publish(batch, register, ballot, head, made));
        job.await
    }

    /// Fails if this node would not accept the changes of `task` from a client.
    ///
    /// # Errors
    /// Fails if it is leaving, read-only or short of disk space.
    pub fn admit(self, task: &Task) -> Result<(), WriteError> {
        self.store.shared.admit(self.store.shared.cached_meta().mode, task.changes())
    }

    /// Fails if this node could not publish the changes of `task`.
    ///
    /// # Errors
    /// Fails if it is short of disk space, unless they are all deletes.
    pub fn check_room(self, task: &Task) -> Result<(), WriteError> {
        let only_deletes = task.changes().iter().all(|change| matches!(change, Change::Delete));
        if only_deletes { Ok(()) } else { self.store.shared.require_space() }
    }

    /// Merges records that another voter has published, so that the client who wrote them finds them
    /// in this node's replica.
    ///
    /// # Errors
    /// Fails on shutdown, low disk space or a storage error.
    pub async fn merge_published(self, records: Vec<(Key, Record)>) -> Result<(), WriteError> {
        let context = self.store.sessions().context();
        let is_news = |(_, record): &(Key, Record)| !context.contains(record.header.dot);
        let is_valid = |(key, record): &(Key, Record)| {
            key.is_strong()
                && record.is_intact()
                && record.header.version.timestamp <= Timestamp::YEAR_2201
        };
        let count = records.len();
        let records: Vec<_> = records.into_iter().filter(is_news).filter(is_valid).collect();
        drop(context);
        if records.is_empty() {
            return Ok(());
        }
        let source = MergeSource::Push { replaced: Vec::new() };
        let is_unit = records.len() == count;
        self.store
            .run(Some("merge"), move |batch| merge_chosen(batch, records, &source, is_unit))
            .await
    }

    /// Adds the writes of an answered `task` to the audit log. That includes a replayed answer,
    /// because the node that took the first attempt may have crashed before it could log anything.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn audit(self, task: &Task, answer: &Answer) -> Result<(), WriteError> {
        if self.store.shared.audit.is_none() {
            return Ok(());
        }
        let (lines, replayed_version) = match (task, &answer.verdict) {
            (Task::Write(write), Verdict::Written(receipt)) => (
                vec![(write.kind(), write.key.clone())],
                Some((receipt.uuid, Some(receipt.timestamp))),
            ),
            (Task::Txn(txn), Verdict::Ran(done)) => {
                let timestamp = done.results.iter().find_map(|result| match result {
                    OperationResult::Put(_, timestamp) => Some(*timestamp),
                    OperationResult::Patched(entry) => Some(entry.header.version.timestamp),
                    _ => None,
                });
                (txn.written(done), txn.uuid.map(|uuid| (uuid, timestamp)))
            }
            _ => return Ok(()),
        };
        let first = answer.version.map(|version| (version.uuid, Some(version.timestamp)));
        let Some(version) = first.or(replayed_version) else { return Ok(()) };
        let job = self.store.run(None, move |batch| {
            for (kind, key) in &lines {
                batch.audit_as(kind, key, version, first.is_none());
            }
            Ok(())
        });
        job.await
    }

    /// Starts a register of the generation that this node is founding. `config` is that of epoch 1.
    ///
    /// The register gets the newest that this node's vote and replica have for each key. All values
    /// are written again, because a node that is away may have other writes under the old dots.
    ///
    /// # Errors
    /// Fails on shutdown, low disk space or a storage error.
    pub async fn restart_register(
        self,
        config: Arc<VoterConfig>,
        register: Register,
        time: VoterTime,
    ) -> Result<(), WriteError> {
        let job = self.store.run(Some("publish"), move |batch| {
            let founding = Acceptor::of(batch).view().config;
            if founding.seed != config.seed || founding.is_founded() {
                return Ok(());
            }
            if register == Register::CONFIG {
                return Ok(Acceptor::of(batch).drop_vote(register)?);
            }
            let ballot = founding.first_ballot();
            let empty = Proposal { ballot, base: None, head: Head::default(), rows: Vec::new() };
            let accepted = Acceptor::of(batch).accepted(register)?.unwrap_or(empty);
            let mut state = RegisterState::whole(&*batch.shared.engine, register, accepted);
            let values = surviving_values(batch, register, &state)?;
            state.clear();
            let mut attempt = RegisterAttempt::new(batch.shared, &config, register, state, time)?;
            for (key, value) in values {
                attempt.rewrite(&key, None, value.as_ref());
            }
            let proposal = attempt.state.propose(ballot);
            Acceptor::of(batch).drop_vote(register)?;
            Acceptor::of(batch).adopt(register, &proposal)?;
            // A full disk must not stop a recovery. The voters publish what is left.
            match publish(batch, register, ballot, proposal.head, attempt.made) {
                Err(WriteError::StorageFull(_)) => Ok(()),
                published => published.map(drop),
            }
        });
        job.await
    }
}
