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

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::check::{REPAIR, Verifier};
use super::meta::MetaChanges;
use super::{meta, scan_while};
use crate::engine::{Engine, Family, StorageError};
use kvs_core::model::NodeId;
use kvs_core::proto::quorum::{Ballot, ConfigId, Register, Vote, VoterConfig};

pub(crate) const CONFIG: &str = "voters";
pub(crate) const START: &str = "start";
pub(crate) const ALL_VOTES: &str = "vote/";
pub(crate) const READY: &str = "vote/ready";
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
    pub fn new(config: VoterConfig, ready: u64) -> Self {
        Self { config_id: config.id(), config: Arc::new(config), ready }
    }

    /// Whether the node with this view, which has the id `me`, votes.
    pub fn votes(&self, me: NodeId) -> bool {
        let Self { config, ready, .. } = self;
        config.is_founded() && config.seat(me).is_some() && *ready == config.epoch
    }
}

pub(crate) fn vote_name(register: Register) -> String {
    format!("{BALLOTS}{:04}", register.number())
}

pub(crate) fn row_name(register: Register, name: &str) -> String {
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

pub(crate) fn read_row(
    engine: &dyn Engine,
    register: Register,
    name: &str,
) -> Result<Option<Bytes>, StorageError> {
    engine.get(Family::Meta, row_name(register, name).as_bytes())
}

/// Returns the rows whose names start with `prefix`.
pub(crate) fn read_rows(
    engine: &dyn Engine,
    register: Register,
    prefix: &str,
) -> Result<Rows, StorageError> {
    let mut rows = Rows::new();
    visit_entries(engine, &row_name(register, prefix), |rest, value| {
        rows.insert(format!("{prefix}{rest}"), Bytes::copy_from_slice(value));
        Ok(())
    })?;
    Ok(rows)
}

/// Whether the disk still has the state with this ballot. Ballots only rise, so all rows that
/// were read since it was accepted then belong to it.
pub(crate) fn still_has(
    engine: &dyn Engine,
    register: Register,
    ballot: Ballot,
) -> Result<bool, StorageError> {
    let vote: Option<Vote> = meta::get(engine, &vote_name(register))?;
    Ok(vote.and_then(|vote| vote.accepted) == Some(ballot))
}

/// Checks that the configuration and the votes can be read, and that each row belongs to a vote.
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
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
