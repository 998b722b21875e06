//! The store's part in the quorum, which decides the keys under `strong/`.
//!
//! As a [`voter`], this node keeps promises and accepted states. To [`propose`], it makes an
//! [`attempt`] to apply each [`request`] to a register's [`state`], and publishes the result to its
//! replica, of which it keeps an [`index`]. See `families::votes` for how votes are stored.

mod attempt;
mod index;
mod propose;
mod request;
mod state;
mod voter;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::engine::Engine;
use super::families::records::has_value;
use super::families::votes::{QuorumView, read_votes};
use super::families::{Pending, meta};
use super::{StorageError, Store};
pub use attempt::NewRecords;
pub use index::ReplicaPage;
use index::StrongKeys;
pub(super) use index::visit_strong;
use kvs_core::model::{Header, Key, NodeId};
use kvs_core::proto::quorum::{ConfigId, Register, Vote};
pub use propose::{Decision, StrongAttempt};
pub use request::{Answer, Selection, StrongBatch, StrongRefusal, StrongRequest, Task, Verdict};
pub use state::visit_votes;

/// The quorum's view of the store: the configuration, this node's votes and its replica of the
/// strong keys.
#[derive(Clone, Copy, Debug)]
pub struct Votes<'a> {
    pub(super) store: &'a Store,
}

impl<'a> Votes<'a> {
    fn state(self) -> &'a VoteState {
        &self.store.shared.votes
    }
}

/// Everything but the rows, as of the last commit. Reads are answered from here.
struct CommittedVotes {
    view: QuorumView,
    all: BTreeMap<Register, Vote>,
    /// The number of changes to votes that this process has made, counting each load as one.
    position: u64,
    /// For each register, the position of its latest change.
    changed_at: Vec<u64>,
    /// The registers that lack writes which were chosen. Not stored.
    lost: BTreeSet<Register>,
}

impl CommittedVotes {
    fn load(engine: &dyn Engine, position: u64) -> Result<Self, StorageError> {
        Ok(Self {
            position,
            changed_at: Register::for_keys().map(|_| position).collect(),
            view: QuorumView::load(engine)?,
            all: read_votes(engine)?,
            lost: BTreeSet::new(),
        })
    }

    fn get(&self, register: Register) -> Vote {
        self.all.get(&register).copied().unwrap_or_default()
    }

    fn set(&mut self, register: Register, vote: Option<Vote>) {
        self.position += 1;
        if let Some(changed_at) = self.changed_at.get_mut(usize::from(register.number())) {
            *changed_at = self.position;
        }
        match vote {
            Some(vote) => self.all.insert(register, vote),
            None => self.all.remove(&register),
        };
    }

    /// Returns the number of accepted writes in each register that has changed `since` a position.
    fn counts(&self, since: u64) -> Vec<(Register, u64)> {
        if since >= self.position {
            return Vec::new();
        }
        let changed = Register::for_keys().zip(&self.changed_at).filter(|(_, at)| **at > since);
        changed.filter_map(|(it, _)| Some((it, self.all.get(&it)?.head.count()))).collect()
    }

    fn serves(&self, config: ConfigId, me: NodeId) -> bool {
        self.view.config_id == config && self.view.votes(me)
    }
}

/// What [`Votes`] keeps in memory.
pub(super) struct VoteState {
    committed: Mutex<CommittedVotes>,
    view_changed: Notify,
    keys: StrongKeys,
    /// See [`Votes::note_foreign`].
    foreign: OnceLock<String>,
    /// See [`meta::COPIED_VOTER`].
    copied_voter: Mutex<Option<(u64, String)>>,
}

impl VoteState {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let committed = CommittedVotes::load(engine, 1)?;
        let keys = StrongKeys::load(engine, &committed.view.config)?;
        Ok(Self {
            committed: committed.into(),
            view_changed: Notify::new(),
            keys,
            foreign: OnceLock::new(),
            copied_voter: meta::get(engine, meta::COPIED_VOTER)?.into(),
        })
    }

    pub(crate) fn reload(&self, engine: &dyn Engine) -> Result<(), StorageError> {
        let position = self.committed.lock().position + 1;
        let committed = CommittedVotes::load(engine, position)?;
        self.keys.follow(engine, &committed.view.config)?;
        *self.committed.lock() = committed;
        self.view_changed.notify_waiters();
        Ok(())
    }

    pub(crate) fn view(&self) -> QuorumView {
        self.committed.lock().view.clone()
    }

    pub(crate) fn get(&self, register: Register) -> Vote {
        self.committed.lock().get(register)
    }

    /// The registers that this node has a vote for.
    pub(crate) fn registers(&self) -> BTreeSet<Register> {
        self.committed.lock().all.keys().copied().collect()
    }

    /// Adds a strong key to the [`index`]. Call this before its record is committed.
    pub(crate) fn index(&self, key: &Key, header: &Header) {
        self.keys.insert(key, header);
    }

    /// Shows the changes of a batch that has been committed.
    pub(crate) fn publish(
        &self,
        engine: &dyn Engine,
        batch: &mut Pending,
    ) -> Result<(), StorageError> {
        // The votes are on disk, so they have to be shown even if the index cannot be built.
        let indexed = match &batch.quorum.view {
            Some(view) => self.keys.follow(engine, &view.config),
            None => Ok(()),
        };
        let mut votes = self.committed.lock();
        for (register, vote) in std::mem::take(&mut batch.quorum.votes) {
            votes.set(register, vote);
        }
        if let Some(view) = batch.quorum.view.take() {
            if view.config.seed != votes.view.config.seed {
                votes.lost.clear();
            }
            votes.view = view;
            self.view_changed.notify_waiters();
        }
        drop(votes);
        for (key, slot) in &batch.records {
            if key.is_strong() && !has_value(slot.now.as_deref()) {
                self.keys.remove(key);
            }
        }
        indexed
    }
}
