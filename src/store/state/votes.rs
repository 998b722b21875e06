//! The quorum's configuration and this node's votes, in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::strong_keys::StrongKeys;
use crate::engine::{Engine, StorageError};
use crate::format::votes::read_votes;
use crate::format::{QuorumView, meta};
use kvs_core::model::{Key, NodeId};
use kvs_core::proto::quorum::{ConfigId, Register, Vote};

/// Everything but the rows, as of the last commit. Reads are answered from here.
pub(crate) struct CommittedVotes {
    pub view: QuorumView,
    pub all: BTreeMap<Register, Vote>,
    /// The number of changes to votes that this process has made, counting each load as one.
    pub position: u64,
    /// For each register, the position of its latest change.
    changed_at: Vec<u64>,
    /// The registers that lack writes which were chosen. Not stored.
    pub lost: BTreeSet<Register>,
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

    pub(crate) fn get(&self, register: Register) -> Vote {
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
    pub(crate) fn counts(&self, since: u64) -> Vec<(Register, u64)> {
        if since >= self.position {
            return Vec::new();
        }
        let changed = Register::for_keys().zip(&self.changed_at).filter(|(_, at)| **at > since);
        changed.filter_map(|(it, _)| Some((it, self.all.get(&it)?.head.count()))).collect()
    }

    pub(crate) fn serves(&self, config: ConfigId, me: NodeId) -> bool {
        self.view.config_id == config && self.view.votes(me)
    }
}

/// What `Votes` keeps in memory.
pub(crate) struct VoteState {
    pub committed: Mutex<CommittedVotes>,
    pub view_changed: Notify,
    pub keys: StrongKeys,
    /// See `Votes::note_foreign_quorum`.
    pub foreign: OnceLock<String>,
    /// See [`meta::COPIED_VOTER`].
    pub copied_voter: Mutex<Option<(u64, String)>>,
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
        self.keys.rebuild_for_generation(engine, &committed.view.config)?;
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

    pub(crate) fn lost_registers(&self) -> usize {
        self.committed.lock().lost.len()
    }

    /// Applies a committed batch, which has left the `deleted` strong keys without a value.
    pub(crate) fn publish<'k>(
        &self,
        engine: &dyn Engine,
        changes: VoteChanges,
        deleted: impl Iterator<Item = &'k Key>,
    ) -> Result<(), StorageError> {
        // The votes are on disk, so they have to be shown even if the index cannot be built.
        let indexed = match &changes.view {
            Some(view) => self.keys.rebuild_for_generation(engine, &view.config),
            None => Ok(()),
        };
        let mut votes = self.committed.lock();
        for (register, vote) in changes.votes {
            votes.set(register, vote);
        }
        if let Some(view) = changes.view {
            if view.config.seed != votes.view.config.seed {
                votes.lost.clear();
            }
            votes.view = view;
            self.view_changed.notify_waiters();
        }
        drop(votes);
        deleted.for_each(|key| self.keys.remove(key));
        indexed
    }
}

/// A write batch's changes to the votes that are kept in memory.
#[derive(Default)]
pub(crate) struct VoteChanges {
    pub view: Option<QuorumView>,
    /// `None` drops a vote.
    pub votes: BTreeMap<Register, Option<Vote>>,
}
