//! How a site follows its hub.
//!
//! The site never discards a record on its own initiative, since a tombstone is its only way to
//! tell the hub about a delete. The site removes a record in three cases:
//!
//! - A newer record arrives.
//! - The hub tells the site to remove the record.
//! - The key leaves the site scope.

use std::ops::ControlFlow;

use crate::batch::WriteBatch;
use crate::engine::StorageError;
use crate::format::records::visit_headers;
use crate::format::{Cause, NewValue, Stored, meta};
use crate::shared::Shared;
use crate::types::Causal;
use crate::write::merge::{Txns, must_defer};
use kvs_core::model::{Content, Key, Share, SiteScope};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::site::{Difference, HeldRecord, Removal};

/// What is left to do after a site has applied its hub's decisions.
#[derive(Debug, Default)]
pub struct HubMergeResult {
    /// The keys whose values have to be fetched, and the sizes of those values.
    pub lacking: Vec<(Key, u64)>,
    /// The keys where the site's own record is newer than the hub's.
    pub newer: Vec<Key>,
    /// One such key that the site may no longer write.
    pub waiting: Option<Key>,
    /// Other nodes' records that the site keeps, because the hub has sent an older one or none.
    pub kept: Vec<HeldRecord>,
    /// Whether something was left out because the disk is low.
    pub is_full: bool,
    /// What has to wait for the rest of its transaction. Each record has its value.
    pub deferred: Vec<Difference>,
}

/// Tells watchers of the values that a change of scope hides or shows again. Writes that the hub
/// has not `seen` stay on the disk meanwhile, so nothing else would.
pub(crate) fn announce_scope_change(
    batch: &mut WriteBatch<'_>,
    old: &SiteScope,
    new: &SiteScope,
    seen: &CausalContext,
) -> Result<(), StorageError> {
    let Shared { engine, identity, .. } = batch.shared;
    let [old, new] = [old, new].map(|scope| Share::new(identity.node, scope.clone()).ranges);
    for (ranges, except, cause) in
        [(&old, &new, Cause::ObservedRemove), (&new, &old, Cause::Revival)]
    {
        for range in ranges.iter().flat_map(|range| except.gaps(range)) {
            visit_headers(engine.as_ref(), &range.start, Some(&range.end), |key, it| {
                let is_waiting = batch.is_local(&it.header) && !seen.contains(it.header.dot);
                if (is_waiting || cause == Cause::Revival)
                    && it.header.is_live(batch.now)
                    && let Ok(key) = Key::from_bytes(key)
                {
                    batch.announce(&key, &it.header, cause);
                }
                ControlFlow::Continue(())
            })?;
        }
    }
    Ok(())
}

pub(crate) fn merge_from_hub(
    batch: &mut WriteBatch<'_>,
    share: &Share,
    Difference { key, goes, held }: Difference,
    txns: Txns,
    result: &mut HubMergeResult,
) -> Result<(), StorageError> {
    let current = batch.current(&key)?;
    let ours = current.as_ref().map(|current| &current.header);
    let theirs = held.as_ref().map(|(header, _)| header);
    if ours == theirs {
        return Ok(());
    }
    let is_unsent = ours.is_some_and(|ours| batch.has_seen(ours.dot));
    // The key may have been written again since the hub decided.
    let removal =
        goes.filter(|(dot, _)| ours.is_some_and(|ours| ours.dot == *dot)).map(|(_, why)| why);
    let is_beaten = theirs.is_some_and(|theirs| theirs.beats(ours));
    if removal.is_none() && !is_beaten {
        match ours {
            // The outbox has it.
            Some(ours) if is_unsent && share.may_push(&key, ours) => {}
            Some(ours) if share.may_push(&key, ours) => result.newer.push(key),
            Some(ours) if share.owns(ours.dot.actor) => result.waiting = Some(key),
            _ => result.kept.extend(ours.map(|ours| HeldRecord::of(key, ours))),
        }
        return Ok(());
    }
    let has_value = theirs.is_some_and(|theirs| theirs.content != Content::Tombstone);
    let is_low = batch.shared.require_space().is_err();
    if has_value && is_low {
        result.is_full = true;
        return Ok(());
    }
    let is_live = ours.is_some_and(|ours| ours.is_live(batch.now));
    // This may be the last copy. For a strong key, only what the voters have counts.
    let is_undone = removal == Some(Removal::NeverSeen) && !is_beaten && !key.is_strong();
    let needs_new_dot = if key.is_internal() {
        // A copy of this site may have claimed the dot of this report before anyone could read it.
        is_live && is_unsent && theirs.is_none() && share.holds(&key)
    } else {
        // The site wrote this before it was removed and added again.
        is_undone && ours.is_some_and(|ours| batch.is_local(ours))
    };
    if needs_new_dot && let Some(current) = &current {
        batch.assign_new_dot(&key, current);
        result.newer.push(key);
        return Ok(());
    }
    let causal = match ours.zip(theirs) {
        _ if is_undone && is_live => Some(Causal::LetGo),
        Some((ours, theirs)) => batch.conflict(ours, theirs, is_unsent),
        // If a hub has acknowledged the write, whoever removed it knew of it.
        None => (is_live && is_unsent).then_some(Causal::Unknown),
    };
    // Nothing else limits a site's reports.
    if causal.is_some() && is_low {
        result.is_full = true;
        return Ok(());
    }
    if let Some((header, body)) = held {
        let Some(value) = batch.value_for(&key, current.as_deref(), &header, body)? else {
            result.lacking.push((key, header.content.size()));
            return Ok(());
        };
        if must_defer(batch, &header, txns, is_low) {
            let body = match (value, &current) {
                (NewValue::Bytes(body), _) => Some(body),
                (_, old) => old.as_ref().map(|old| batch.value(&key, old)).transpose()?,
            };
            result.deferred.push(Difference { key, goes, held: Some((header, body)) });
            return Ok(());
        }
        batch.replace(&key, current.as_deref(), (header, value), causal, Cause::Peer);
        // This hub needs no claim of it, and one that is behind may lack the successor.
        if let Some(ours) = ours.filter(|_| is_unsent && removal == Some(Removal::Seen)) {
            batch.pending.forgotten.insert(ours.dot);
        }
    } else if txns == Txns::Defer && is_live && !is_low && !key.is_internal() {
        // The delete may have been a part of a transaction.
        result.deferred.push(Difference { key, goes, held: None });
        return Ok(());
    } else if let Some(current) = &current {
        batch.adopt_report(&key, current, removal == Some(Removal::Seen));
        drop_record(batch, &key, current, causal);
    }
    Ok(())
}

/// Removes a record that has no successor, and reports it if there is a `causal`.
pub(crate) fn drop_record(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    current: &Stored,
    causal: Option<Causal>,
) {
    if let Some(causal) = causal {
        batch.report_lost(key, current, None, causal);
    }
    batch.remove_observed(key, current);
    if !key.is_internal() && batch.shared.sites.scope().is_some_and(|scope| !scope.reads(key)) {
        request_wipe(batch);
    }
    // If the site claimed it, a hub that is behind would take the key for deleted.
    if batch.has_seen(current.header.dot) {
        batch.pending.forgotten.insert(current.header.dot);
    }
}

/// Has the site's files wiped of all that is removed by the end of this commit, even after a crash.
pub(crate) fn request_wipe(batch: &mut WriteBatch<'_>) {
    match batch.overlay.meta::<u64>(meta::UNWIPED) {
        Ok(count) => batch.overlay.put_meta(meta::UNWIPED, &(count.unwrap_or_default() + 1)),
        Err(error) => batch.overlay.fail(error),
    }
    batch.shared.sites.wipe_due.notify_one();
}
