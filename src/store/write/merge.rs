//! Merges a peer's records with the local ones.
//!
//! If a node has seen a write and no longer has it, it discarded that write on purpose. Each key
//! therefore takes two steps. First, the local record is removed if the peer has seen and discarded
//! it. Then the peer's record is merged by version, unless this node has seen and discarded it.
//!
//! A local write that loses to a write made without knowledge of it is reported as superseded.
//! A strong write never is, because the voters have put it in order.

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
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::wire::HeaderOnly;

/// Lost values are copied into reports. Once a batch with reports is this large, a session leaves
/// its remaining keys to the next one.
const REPORTING_BYTES_MAX: usize = 8 << 20;
/// Larger batches from a session would only push more useful records out of the cache.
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

/// The outcome for one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
}

/// A peer's header, and its value if that was sent too.
type Sent = (Header, Option<Bytes>);

pub(crate) fn merge(
    batch: &mut WriteBatch<'_>,
    records: Vec<(Key, Record)>,
    headers: Vec<HeaderOnly>,
    source: &MergeSource,
) -> Result<MergeResult, WriteError> {
    let is_session = matches!(source, MergeSource::Session { .. });
    // The clock may have been stepped since the session was opened.
    if is_session && !batch.may_share() {
        return Err(StorageError::Unconfirmed.into());
    }
    batch.pending.skips_cache |= records.len() > CACHED_MAX && is_session;
    let is_low = batch.shared.require_space().is_err();
    let (mut records, mut headers) = (records.into_iter(), headers.into_iter());
    let with_values = records.by_ref().map(|(key, r)| (key, Some((r.header, Some(r.body)))));
    let without = headers.by_ref().map(|(key, header)| (key, header.map(|h| (h, None))));
    let mut applied = MergeResult::default();
    for (key, sent) in with_values.chain(without) {
        let write = sent.as_ref().map(|(header, _)| (header.dot, header.version.timestamp));
        let outcome = match (source, write) {
            (MergeSource::Push { .. }, Some((dot, _))) if !batch.has_room_for(dot) => {
                MergeOutcome::Lacking
            }
            _ => merge_key(batch, &key, sent, source, is_low)?,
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
            MergeOutcome::Empty => {}
        }
        let has_reports = !batch.pending.reported.is_empty();
        if is_session && has_reports && batch.overlay.bytes > REPORTING_BYTES_MAX {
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
    source: &MergeSource,
    is_low: bool,
) -> Result<MergeOutcome, StorageError> {
    let current = batch.current(key)?;
    let ours = current.as_ref().map(|current| &current.header);
    let theirs = sent.as_ref().map(|(header, _)| header);
    if ours == theirs {
        return Ok(MergeOutcome::Kept);
    }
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
