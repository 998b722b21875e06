//! Merges a peer's records with the local ones.
//!
//! If a node has seen a write and no longer has it, it discarded that write on purpose. Each key
//! therefore takes two steps. First, the local record is removed if the peer has seen and discarded
//! it. Then the peer's record is merged by version, unless this node has seen and discarded it.
//!
//! A local write that loses to a write made without knowledge of it is reported as superseded.
//! A strong write never is, because the voters have put it in order.
//!
//! A merge can *defer* the changes that could show a part of a transaction. It then hands them back,
//! and the caller merges them again once it has all of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::WriteBatch;
use crate::batch::reports::is_same_write;
use crate::engine::StorageError;
use crate::format::records::has_value;
use crate::format::{Cause, NewValue, Stored};
use crate::state::UnionLimits;
use crate::types::{Causal, MergeResult, WriteError};
use kvs_core::model::{Content, Dot, Header, Key, Record};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::wire::{HeaderOnly, record_bytes};

/// Lost values are copied into reports. Once they have made a batch this much larger, a merge leaves
/// its remaining keys to the next one.
const REPORTING_BYTES_MAX: usize = 8 << 20;
/// Larger units, or batches from a session, would only push more useful records out of the cache.
const CACHED_MAX: usize = 256;

/// How the records arrived.
pub(crate) enum MergeSource {
    Push {
        /// The writes that the pushed ones replaced.
        replaced: Vec<Dot>,
    },
    Session {
        /// The peer's context, copied before it read any of the records.
        seen: Arc<CausalContext>,
        limits: Arc<UnionLimits>,
    },
    /// From a state that a majority of the voters has accepted.
    Quorum,
}

/// What a merge does with the writes of transactions, and with removals, which may stand for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Txns {
    /// The records are a unit.
    Store,
    /// Hands them back.
    Defer,
}

impl Txns {
    /// Fails the whole batch if it has a part of a unit, whose changes begin at `start` in the feed.
    pub(crate) fn on_error(self, batch: &mut WriteBatch<'_>, start: usize, error: &StorageError) {
        if self == Self::Store && batch.pending.feed.len() > start {
            batch.overlay.fail(error.clone());
        }
    }
}

/// The outcome for one key.
#[derive(Debug, PartialEq, Eq)]
enum MergeOutcome {
    /// The peer's record was stored.
    Taken,
    /// A session has to bring the peer's record. It came without its value, or its site is at the cap.
    Lacking,
    /// Nothing changed, and the peer needs this node's record.
    Newer,
    /// Nothing changed otherwise.
    Kept,
    /// The key has no record now, and had no live value before.
    Empty,
    /// A live value was removed without a replacement.
    Removed,
    /// Disk space is low, and the change would not free any.
    Refused,
    /// This record, or the removal of the value, has to wait for the rest of its transaction.
    Deferred(Option<Box<Record>>),
}

/// A peer's header, and its value if that was sent too.
type Sent = (Header, Option<Bytes>);

/// How large a batch may grow by merging records of `merged_bytes`, each of which is read, stored and
/// kept as a revision. Only reports take more.
pub(crate) fn batch_bytes_max(merged_bytes: usize) -> usize {
    REPORTING_BYTES_MAX + 4 * merged_bytes
}

/// Merges records that lack no part of any of their transactions. If one of them cannot be stored,
/// no write of a transaction is.
pub(crate) fn merge_unit(
    batch: &mut WriteBatch<'_>,
    records: Vec<(Key, Record)>,
    headers: Vec<HeaderOnly>,
    source: &MergeSource,
) -> Result<MergeResult, WriteError> {
    let sent = || {
        let with_values = records.iter().map(|(key, it)| (key, &it.header, true));
        with_values.chain(headers.iter().filter_map(|(key, it)| Some((key, it.as_ref()?, false))))
    };
    if !sent().any(|(_, header, _)| header.is_in_txn()) {
        return merge(batch, records, headers, source, Txns::Defer);
    }
    let mut dots: CausalContext = sent().map(|(_, it, _)| Run(it.dot, it.dot)).collect();
    if let MergeSource::Push { replaced } = source {
        dots.extend(replaced.iter().map(|dot| Run(*dot, *dot)));
    }
    let is_whole =
        batch.has_room_for_all(&dots) && (headers.is_empty() || has_values(batch, sent())?);
    let (start, count) = (batch.pending.feed.len(), sent().count());
    let txns = if is_whole { Txns::Store } else { Txns::Defer };
    let applied = merge(batch, records, headers, source, txns)?;
    // If a record has lost here, another node would need the winner along with the others.
    if applied.replaced == count as u64 {
        batch.end_unit(start);
    }
    Ok(applied)
}

/// Whether each record that a push would store has come with its value, or is a touch.
fn has_values<'a>(
    batch: &mut WriteBatch<'_>,
    sent: impl Iterator<Item = (&'a Key, &'a Header, bool)>,
) -> Result<bool, StorageError> {
    let mut taken = BTreeMap::new();
    for (key, theirs, has_body) in sent {
        let current = batch.current(key)?;
        let ours = taken.get(key).copied().or(current.as_ref().map(|it| &it.header));
        let is_twin = ours.is_some_and(|ours| ours.dot == theirs.dot);
        if (is_twin || !batch.has_seen(theirs.dot)) && theirs.beats(ours) {
            if !has_body && !ours.is_some_and(|ours| theirs.is_touch_of(ours)) {
                return Ok(false);
            }
            taken.insert(key, theirs);
        }
    }
    Ok(true)
}

pub(crate) fn merge(
    batch: &mut WriteBatch<'_>,
    records: Vec<(Key, Record)>,
    headers: Vec<HeaderOnly>,
    source: &MergeSource,
    txns: Txns,
) -> Result<MergeResult, WriteError> {
    let is_session = matches!(source, MergeSource::Session { .. });
    // The clock may have been stepped since the session was opened.
    if is_session && !batch.may_share() {
        return Err(StorageError::Unconfirmed.into());
    }
    batch.pending.skips_cache |= records.len() > CACHED_MAX && (is_session || txns == Txns::Store);
    let is_low = batch.shared.require_space().is_err();
    let sizes =
        records.iter().map(|(key, it)| record_bytes(key.as_bytes().len(), it.body.len() as u64));
    let bytes_max = batch_bytes_max(sizes.sum());
    let (mut records, mut headers) = (records.into_iter(), headers.into_iter());
    let with_values = records.by_ref().map(|(key, r)| (key, Some((r.header, Some(r.body)))));
    let without = headers.by_ref().map(|(key, header)| (key, header.map(|h| (h, None))));
    let mut applied = MergeResult::default();
    let start = batch.pending.feed.len();
    for (key, sent) in with_values.chain(without) {
        let write = sent.as_ref().map(|(header, _)| (header.dot, header.version.timestamp));
        let outcome = match (source, write) {
            // A unit has been checked as a whole.
            (MergeSource::Push { .. }, Some((dot, _)))
                if txns == Txns::Defer && !batch.has_room_for(dot) =>
            {
                MergeOutcome::Lacking
            }
            _ => merge_key(batch, &key, sent, (source, txns), is_low)
                .inspect_err(|error| txns.on_error(batch, start, error))?,
        };
        let is_merged =
            matches!(outcome, MergeOutcome::Taken | MergeOutcome::Newer | MergeOutcome::Kept);
        // A write that counted as seen without being merged would look deleted to the peers.
        if is_merged && let Some((dot, timestamp)) = write {
            batch.totals().raise_high_water(timestamp);
            // A session delivers records in key order, which would fragment the context into
            // millions of runs. Their dots are added when they are replaced, or with the peer's
            // context at the end.
            if !is_session {
                batch.mark_seen(dot);
            }
        }
        let ends_empty = matches!(outcome, MergeOutcome::Empty | MergeOutcome::Removed);
        if ends_empty && write.is_some() {
            applied.absent.push(key.clone());
        }
        if outcome == MergeOutcome::Newer && is_session && write.is_some() {
            applied.newer.push(key.clone());
        }
        match outcome {
            MergeOutcome::Taken => applied.replaced += 1,
            MergeOutcome::Refused => applied.refused += 1,
            MergeOutcome::Newer | MergeOutcome::Kept => applied.kept += 1,
            MergeOutcome::Removed => applied.discarded += 1,
            MergeOutcome::Lacking => applied.lacking.push(key),
            MergeOutcome::Deferred(record) => applied.deferred.push((key, record.map(|it| *it))),
            MergeOutcome::Empty => {}
        }
        let has_reports = !batch.pending.reported.is_empty();
        if is_session && has_reports && batch.overlay.bytes > bytes_max {
            break;
        }
    }
    applied.postponed = (records.collect(), headers.collect());
    // Without its successor, a replaced write would look deleted too.
    if let MergeSource::Push { replaced } = source
        && applied.is_complete()
    {
        for dot in replaced {
            batch.mark_seen(*dot);
        }
    }
    Ok(applied)
}

fn merge_key(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    sent: Option<Sent>,
    (source, txns): (&MergeSource, Txns),
    is_low: bool,
) -> Result<MergeOutcome, StorageError> {
    let current = batch.current(key)?;
    let ours = current.as_ref().map(|current| &current.header);
    let theirs = sent.as_ref().map(|(header, _)| header);
    if ours == theirs {
        return Ok(MergeOutcome::Kept);
    }
    let is_absent = theirs.is_none();
    // A resumed snapshot or a restamped copy can use one dot twice. The versions then decide.
    let is_twin = ours.map(|ours| ours.dot) == theirs.map(|theirs| theirs.dot);
    let peer_has_seen =
        |dot| matches!(source, MergeSource::Session { seen, .. } if seen.contains(dot));
    let ours = ours.filter(|ours| is_twin || !peer_has_seen(ours.dot));
    let sent = sent.filter(|(theirs, _)| is_twin || !batch.has_seen(theirs.dot));
    if let Some(sent) = sent.filter(|(theirs, _)| theirs.beats(ours)) {
        // After an older tombstone, a report keeps the value.
        let frees_space = sent.0.content == Content::Tombstone
            && has_value(current.as_deref())
            && sent.0.beats(current.as_ref().map(|current| &current.header));
        if is_low && !frees_space {
            return Ok(MergeOutcome::Refused);
        }
        if must_defer(batch, &sent.0, txns, is_low) {
            let (header, body) = sent;
            let body = match (body, &current) {
                (None, Some(old)) if header.is_touch_of(&old.header) => {
                    Some(batch.value(key, old)?)
                }
                (body, _) => body,
            };
            let deferred = |body| MergeOutcome::Deferred(Some(Record { header, body }.into()));
            return Ok(body.map_or(MergeOutcome::Lacking, deferred));
        }
        return Ok(store_peer_record(batch, key, current.as_deref(), sent, source));
    }
    if ours.is_some() {
        return Ok(MergeOutcome::Newer);
    }
    let Some(current) = current else { return Ok(MergeOutcome::Empty) };
    if let MergeSource::Session { limits, .. } = source
        && batch.is_after_gap(key, &current.header)
    {
        limits.stop_at(current.header.dot);
        return Ok(MergeOutcome::Kept);
    }
    if !current.is_live(batch.now) {
        batch.remove(key, &current);
        return Ok(MergeOutcome::Empty);
    }
    // The delete may have been a part of a transaction.
    if txns == Txns::Defer && is_absent && !is_low {
        return Ok(MergeOutcome::Deferred(None));
    }
    if key.is_strong() {
        // Its tombstone may have left the register at once, and the register has the truth.
        batch.remove_observed(key, &current);
        return Ok(MergeOutcome::Removed);
    }
    if is_low {
        // The report would need a copy of the value.
        return Ok(MergeOutcome::Refused);
    }
    let causal = if batch.is_local(&current.header) { Causal::Unknown } else { Causal::LetGo };
    batch.report_lost(key, &current, None, causal);
    batch.remove_observed(key, &current);
    batch.pending.discarded += 1;
    Ok(MergeOutcome::Removed)
}

/// Whether a record that would be stored has to wait for the rest of its transaction. On a disk that
/// `is_low`, only deletes get this far, and they free the space that the rest waits for.
pub(crate) fn must_defer(
    batch: &WriteBatch<'_>,
    header: &Header,
    txns: Txns,
    is_low: bool,
) -> bool {
    if is_low && header.is_in_txn() {
        batch.shared.metrics.backlogs_split.inc();
    }
    txns == Txns::Defer && header.is_in_txn() && !is_low
}

/// Replaces `current` with the peer's record.
fn store_peer_record(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    current: Option<&Stored>,
    sent: Sent,
    source: &MergeSource,
) -> MergeOutcome {
    let (header, body) = sent;
    let value = match body {
        _ if current.is_some_and(|old| header.is_touch_of(&old.header)) => NewValue::Touched,
        Some(body) => NewValue::Bytes(body),
        None => return MergeOutcome::Lacking,
    };
    let causal = match current {
        _ if key.is_strong() => None,
        Some(old) if batch.is_local(&old.header) => {
            let dot = old.header.dot;
            let is_unseen =
                matches!(source, MergeSource::Session { seen, .. } if !seen.contains(dot));
            batch.conflict(&old.header, &header, is_unseen)
        }
        // An older write is no successor, so this may be the last copy of the value.
        Some(old) if old.is_live(batch.now) && !key.is_internal() => {
            let is_older = header.version < old.header.version;
            (is_older && !is_same_write(&old.header, &header)).then_some(Causal::LetGo)
        }
        _ => None,
    };
    batch.pending.discarded += u64::from(causal == Some(Causal::LetGo));
    if key.is_strong() {
        let own =
            if let MergeSource::Session { limits, .. } = source { Some(limits) } else { None };
        batch.shared.sync.note_arrival(header.dot, own);
    }
    // Only a client's writes are pushed.
    let cause = if matches!(source, MergeSource::Quorum) { Cause::Client } else { Cause::Peer };
    batch.replace(key, current, (header, value), causal, cause);
    MergeOutcome::Taken
}
