//! Merges chosen states into this node's replica.

use std::collections::BTreeMap;

use super::acceptor::Acceptor;
use super::attempt::NewRecords;
use super::state::RegisterState;
use crate::batch::WriteBatch;
use crate::engine::StorageError;
use crate::state::strong_keys::is_orphan;
use crate::types::{Causal, WriteError};
use crate::write::merge::{MergeSource, Txns, merge, merge_unit};
use kvs_core::model::{Content, Key, Record};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::quorum::{Ballot, Head, Register};

/// `is_unit` says that the records lack no part of any of their transactions.
pub(crate) fn merge_chosen(
    batch: &mut WriteBatch<'_>,
    records: Vec<(Key, Record)>,
    source: &MergeSource,
    is_unit: bool,
) -> Result<(), WriteError> {
    // Merging raises the high-water mark, after which the writes of a fast clock would
    // keep their timestamps.
    while batch.is_confirmed && batch.has_skewed_writes() {
        if batch.restamp_skewed()? {
            break;
        }
    }
    let merged = if is_unit {
        merge_unit(batch, records, Vec::new(), source)
    } else {
        merge(batch, records, Vec::new(), source, Txns::Store)
    };
    merged?.require_all().map(drop)
}

pub(crate) fn publish(
    batch: &mut WriteBatch<'_>,
    register: Register,
    ballot: Ballot,
    head: Head,
    made: NewRecords,
) -> Result<bool, WriteError> {
    let unseen = CausalContext::from_iter(head.writes()).without(&batch.context);
    let news = made.records.iter().filter(|(_, it)| !batch.has_seen(it.header.dot)).count();
    // A replica that has missed earlier writes needs the whole state. With the changes alone,
    // it could later take a value that they have deleted.
    let mut whole = None;
    if unseen.without(&batch.pending.seen).count() > news as u64 {
        // Another state may have given the same dots to other writes.
        whole = Acceptor::of(batch).accepted(register)?.filter(|it| it.ballot == ballot);
        if whole.is_none() {
            return Ok(false);
        }
    }
    let config = Acceptor::of(batch).view().config;
    for (key, record) in made.corrections.iter().filter_map(|at| made.records.get(*at)) {
        if let Some(old) = batch.live(key)?
            && is_orphan(&config, key, &old.header)
            && old.header.content != record.header.content
        {
            batch.report_lost(key, &old, None, Causal::LetGo);
        }
    }
    merge_chosen(batch, made.records, &MergeSource::Quorum, true)?;
    let Some(whole) = whole else { return Ok(true) };
    let mut values = RegisterState::whole(&*batch.shared.engine, register, whole).values("")?;
    let mut gone = batch.shared.votes.keys.in_register(register);
    for (key, _) in &values {
        gone.remove(key);
    }
    values.retain(|(_, record)| !batch.has_seen(record.header.dot));
    merge_chosen(batch, values, &MergeSource::Quorum, false)?;
    for key in gone {
        if let Some(old) = batch.current(&key)?
            && old.header.content != Content::Tombstone
            && head.last.is_some_and(|last| old.header.dot.actor == last.actor)
            && old.header.version.timestamp <= head.latest
        {
            batch.remove_observed(&key, &old);
        }
    }
    batch.pending.seen.unite(&unseen);
    Ok(true)
}

/// Merges the replica's values with those of an accepted `state`, which may not have been
/// chosen. `None` stands for a value of the replica that the state has deleted.
pub(crate) fn surviving_values(
    batch: &mut WriteBatch<'_>,
    register: Register,
    state: &RegisterState<'_>,
) -> Result<BTreeMap<Key, Option<Record>>, StorageError> {
    // If the replica has seen as many writes, it is at least as far along.
    let is_ahead = state.head.writes().is_some_and(|writes| !batch.context.covers(writes));
    let voted = if is_ahead { state.values("")? } else { Vec::new() };
    let mut voted: BTreeMap<_, _> = voted.into_iter().collect();
    let mut values = BTreeMap::new();
    let mut keys = batch.shared.votes.keys.in_register(register);
    keys.extend(voted.keys().cloned());
    for key in keys {
        let copied = batch.current(&key)?;
        let is_later =
            copied.as_ref().is_some_and(|it| it.header.version.timestamp > state.head.latest);
        let voted = voted.remove(&key);
        // A write that the replica has seen is still there, or has been replaced.
        let is_seen = voted.as_ref().is_some_and(|it| batch.context.contains(it.header.dot));
        if is_ahead && !is_later && !is_seen {
            values.insert(key, voted);
            continue;
        }
        if let Some(value) = copied.filter(|it| it.header.content != Content::Tombstone) {
            let body = batch.value(&key, &value)?;
            values.insert(key, Some(Record { header: value.header.clone(), body }));
        }
    }
    Ok(values)
}
