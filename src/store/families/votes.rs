//! This node's part in the quorum: the configuration and, on a voter, the votes. All are in the
//! meta family.
//!
//! | key | value |
//! |---|---|
//! | `voters` | the newest configuration that this node knows |
//! | `start` | a number that rises with each process that has proposed |
//! | `vote/ready` | the latest epoch in which it had all registers |
//! | `vote/ballots/` register | its [`Vote`] |
//! | `vote/rows/` register `/` name | a row of the state that it has accepted |
//!
//! A voter must never forget a promise or an accepted state. So votes are synced whatever
//! `storage.durability` says. A node that may have lost a vote takes a new id, which
//! [drops](forget) all of its votes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::check::{Check, REPAIR};
use super::meta::{self, MetaChanges};
use super::overlay::Overlay;
use super::{WriteBatch, scan_while};
use crate::engine::{Engine, Family};
use crate::{Shared, StorageError};
use kvs_core::model::NodeId;
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::quorum::{Ballot, ConfigId, Proposal, Register, Row, Vote, VoterConfig};

pub(crate) const CONFIG: &str = "voters";
pub(crate) const START: &str = "start";
pub(crate) const ALL_VOTES: &str = "vote/";
const READY: &str = "vote/ready";
const BALLOTS: &str = "vote/ballots/";
const ROWS: &str = "vote/rows/";

pub(crate) type Rows = BTreeMap<String, Bytes>;

/// The configuration that this node has stored, and whether it can vote under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumView {
    /// The configuration, which has no voters until this node has learned of a quorum.
    pub config: Arc<VoterConfig>,
    /// The configuration's hash.
    pub config_id: ConfigId,
    /// The latest epoch in which this node had all registers, or 0.
    pub ready: u64,
}

impl QuorumView {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let config = meta::get(engine, CONFIG)?.unwrap_or_default();
        Ok(Self::new(config, meta::get(engine, READY)?.unwrap_or_default()))
    }

    /// Pairs a configuration with the epoch that a node is `ready` for.
    #[must_use]
    pub fn new(config: VoterConfig, ready: u64) -> Self {
        Self { config_id: config.id(), config: Arc::new(config), ready }
    }

    /// Whether the node with this view, which has the id `me`, votes.
    #[must_use]
    pub fn votes(&self, me: NodeId) -> bool {
        let Self { config, ready, .. } = self;
        config.is_founded() && config.seat(me).is_some() && *ready == config.epoch
    }
}

fn vote_name(register: Register) -> String {
    format!("{BALLOTS}{:04}", register.number())
}

fn row_name(register: Register, name: &str) -> String {
    format!("{ROWS}{:04}/{name}", register.number())
}

/// Returns the register whose number `text` starts with.
fn register_in(text: &str) -> Option<Register> {
    Register::try_from(text.get(..4)?.parse::<u16>().ok()?).ok()
}

/// Visits the meta entries whose names start with `prefix`, and passes the rest of each name.
fn visit_entries(
    engine: &dyn Engine,
    prefix: &str,
    mut visit: impl FnMut(&str, &[u8]) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    // UTF-8 has no such byte.
    let end = [prefix.as_bytes(), &[0xFF]].concat();
    scan_while(engine, Family::Meta, prefix.as_bytes(), Some(&end), |name, value| {
        let rest = name.get(prefix.len()..).unwrap_or_default();
        visit(&String::from_utf8_lossy(rest), value).map(|()| true)
    })
}

pub(crate) fn read_votes(engine: &dyn Engine) -> Result<BTreeMap<Register, Vote>, StorageError> {
    let mut votes = BTreeMap::new();
    visit_entries(engine, BALLOTS, |number, value| {
        let register = register_in(number);
        let register =
            register.ok_or_else(|| StorageError::damaged(BALLOTS, "no such register"))?;
        votes.insert(register, meta::decode(BALLOTS, value)?);
        Ok(())
    })?;
    Ok(votes)
}

/// Visits the name and value of every row that this node has accepted, register by register.
pub(crate) fn visit_rows(
    engine: &dyn Engine,
    mut visit: impl FnMut(&str, &[u8]) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    visit_entries(engine, ROWS, |rest, value| {
        visit(rest.split_once('/').unwrap_or_default().1, value)
    })
}

/// Returns the changes that drop all votes.
pub(crate) fn forget(engine: &dyn Engine) -> Result<MetaChanges, StorageError> {
    let mut changes = MetaChanges::new();
    visit_entries(engine, ALL_VOTES, |rest, _| {
        changes.push((format!("{ALL_VOTES}{rest}").into(), None));
        Ok(())
    })?;
    Ok(changes)
}

impl Shared {
    pub(crate) fn row(
        &self,
        register: Register,
        name: &str,
    ) -> Result<Option<Bytes>, StorageError> {
        self.engine.get(Family::Meta, row_name(register, name).as_bytes())
    }

    /// Returns the rows whose names start with `prefix`.
    pub(crate) fn rows(&self, register: Register, prefix: &str) -> Result<Rows, StorageError> {
        let mut rows = Rows::new();
        visit_entries(&*self.engine, &row_name(register, prefix), |rest, value| {
            rows.insert(format!("{prefix}{rest}"), Bytes::copy_from_slice(value));
            Ok(())
        })?;
        Ok(rows)
    }

    /// Whether the disk still has the state with this ballot. Ballots only rise, so all rows that
    /// were read since it was accepted then belong to it.
    pub(crate) fn still_has(
        &self,
        register: Register,
        ballot: Ballot,
    ) -> Result<bool, StorageError> {
        let vote: Option<Vote> = meta::get(&*self.engine, &vote_name(register))?;
        Ok(vote.and_then(|vote| vote.accepted) == Some(ballot))
    }
}

/// A write batch's changes to the votes that are kept in memory.
#[derive(Default)]
pub(crate) struct VoteChanges {
    pub view: Option<QuorumView>,
    /// `None` drops a vote.
    pub votes: BTreeMap<Register, Option<Vote>>,
}

/// The part of a write batch that a Paxos acceptor needs, which includes no records.
pub(crate) struct Acceptor<'b, 'a> {
    pub shared: &'a Shared,
    pub context: &'b CausalContext,
    pub overlay: &'b mut Overlay<'a>,
    pending: &'b mut VoteChanges,
}

impl<'a> WriteBatch<'a> {
    pub(crate) fn acceptor(&mut self) -> Acceptor<'_, 'a> {
        let Self { shared, context, overlay, pending, .. } = self;
        Acceptor { shared, context, overlay, pending: &mut pending.quorum }
    }
}

impl Acceptor<'_, '_> {
    pub(crate) fn view(&self) -> QuorumView {
        self.pending.view.clone().unwrap_or_else(|| self.shared.votes.view())
    }

    pub(crate) fn store_view(&mut self, view: QuorumView) {
        self.overlay.put_meta(CONFIG, &*view.config);
        self.overlay.put_meta(READY, &view.ready);
        self.overlay.changes.must_sync = true;
        self.pending.view = Some(view);
    }

    pub(crate) fn load_vote(&self, register: Register) -> Vote {
        match self.pending.votes.get(&register) {
            Some(changed) => changed.unwrap_or_default(),
            None => self.shared.votes.get(register),
        }
    }

    pub(crate) fn store_vote(&mut self, register: Register, vote: Vote) {
        self.overlay.put_meta(&vote_name(register), &vote);
        self.pending.votes.insert(register, Some(vote));
        self.overlay.changes.must_sync = true;
    }

    pub(crate) fn voted_registers(&self) -> BTreeSet<Register> {
        let mut registers = self.shared.votes.registers();
        registers.extend(self.pending.votes.keys());
        registers
    }

    /// Returns the whole state that this node has accepted.
    pub(crate) fn accepted(
        &mut self,
        register: Register,
    ) -> Result<Option<Proposal>, StorageError> {
        let Vote { accepted: Some(ballot), head, .. } = self.load_vote(register) else {
            return Ok(None);
        };
        let mut rows = self.shared.rows(register, "")?;
        if self.pending.votes.contains_key(&register) {
            let prefix = row_name(register, "");
            for (_, name, value) in
                self.overlay.changes.writes.iter().filter(|it| it.0 == Family::Meta)
            {
                let Some(name) = name.strip_prefix(prefix.as_bytes()) else { continue };
                let name = String::from_utf8_lossy(name).into_owned();
                match value {
                    Some(value) => rows.insert(name, value.clone()),
                    None => rows.remove(&name),
                };
            }
        }
        let rows = rows.into_iter().map(|(name, value)| (name, Some(value))).collect();
        let state = Proposal { ballot, base: None, head, rows };
        self.overlay.bytes += state.size();
        Ok(Some(state))
    }

    fn store_rows(&mut self, register: Register, rows: &[Row]) {
        for (name, value) in rows {
            self.overlay.set(Family::Meta, row_name(register, name).into_bytes(), value.clone());
        }
    }

    pub(crate) fn drop_vote(&mut self, register: Register) -> Result<(), StorageError> {
        for (name, _) in self.accepted(register)?.map(|state| state.rows).unwrap_or_default() {
            self.overlay.delete(Family::Meta, row_name(register, &name).as_bytes());
        }
        self.overlay.delete(Family::Meta, vote_name(register).as_bytes());
        self.pending.votes.insert(register, None);
        Ok(())
    }

    pub(crate) fn store_accepted(
        &mut self,
        register: Register,
        vote: Vote,
        proposal: &Proposal,
    ) -> Result<(), StorageError> {
        if proposal.base.is_none()
            && let Some(old) = self.accepted(register)?
        {
            self.store_rows(register, &proposal.changes_since(&old).rows);
        } else {
            self.store_rows(register, &proposal.rows);
        }
        self.store_vote(register, vote);
        Ok(())
    }

    /// Takes over a whole state if it is newer, regardless of promises.
    pub(crate) fn adopt(
        &mut self,
        register: Register,
        state: &Proposal,
    ) -> Result<(), StorageError> {
        let mut vote = self.load_vote(register);
        if vote.adopt(state) { self.store_accepted(register, vote, state) } else { Ok(()) }
    }
}

/// Checks that the configuration and the votes can be read, and that each row belongs to a vote.
pub(crate) fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    check.meta::<VoterConfig>(CONFIG);
    check.meta::<u64>(START);
    check.meta::<u64>(READY);
    let engine = check.engine;
    let votes = read_votes(engine)?;
    visit_entries(engine, ROWS, |rest, _| {
        let vote = register_in(rest).and_then(|register| votes.get(&register));
        if vote.is_none_or(|vote| vote.accepted.is_none()) {
            let name = format!("{ROWS}{rest}");
            check.found(Family::Meta, name.as_bytes(), "the vote for this row is missing", REPAIR);
        }
        Ok(())
    })
}
