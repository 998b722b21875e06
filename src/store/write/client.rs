//! Executes client writes and transactions in a batch: read the records, [`decide`], then store the
//! result. All checks come before the first write, so a rejected request changes nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::append::Appends;
use super::decide::{Evaluation, InspectionLimit};
use super::{decide, retries};
use crate::batch::WriteBatch;
use crate::engine::StorageError;
use crate::format::{Body, Draft, NewValue, Stored, history};
use crate::types::error::charge;
use crate::types::{
    APPEND, Change, Entry, Operation, OperationResult, RequestId, RetryCheck, Txn, TxnDone, Write,
    WriteError,
};
use kvs_core::model::{Condition, Content, Header, Key, Receipt};

/// Executes a write. Returns `None` if its precomputed comparisons are stale.
pub(super) fn write(
    batch: &mut WriteBatch<'_>,
    write: &Write,
    id: Option<&RequestId>,
    budget: &mut InspectionLimit<'_>,
) -> Result<Option<Receipt>, WriteError> {
    let Write { key, change, conditions, .. } = write;
    if let RetryCheck::Retry(response) = retries::check_retry(batch, id, Some(key), [change])? {
        return retries::replay_write(batch, response, key).map(Some);
    }
    let compares = conditions.iter().any(|condition| budget.needs_value(condition));
    let current = load(batch, key, |live| compares || change.needs_value(&live.header))?;
    if !conditions.is_empty() {
        batch.expect_unchanged(key);
    }
    let stamp = batch.stamp(id.and_then(RequestId::version_uuid), false);
    let decision = decide::decide(current.as_deref(), write, &stamp, budget);
    let has_passed = !matches!(
        decision,
        Ok(None) | Err(WriteError::PreconditionFailed { .. } | WriteError::TestFailed { .. })
    );
    if let Some(id) = id.filter(|_| has_passed) {
        reject_stored_uuid(batch, key, id)?;
    }
    let Some(draft) = attach_value(batch, key, decision)? else { return Ok(None) };
    let replaced = current.as_deref().filter(|old| old.is_live(batch.now)).map(|old| &old.header);
    let receipt = Receipt::new(&draft.header, replaced, patched_value(change, &draft));
    if let Some(id) = id {
        retries::remember_write(batch, id, key, receipt.clone(), &draft.header.content);
    }
    batch.put_local(key, draft, write.kind());
    Ok(Some(receipt))
}

/// Executes a transaction. Returns `None` if its precomputed comparisons are stale.
pub(super) fn txn(
    batch: &mut WriteBatch<'_>,
    txn: &Txn,
    id: Option<&RequestId>,
    budget: &mut InspectionLimit<'_>,
) -> Result<Option<TxnDone>, WriteError> {
    if let RetryCheck::Retry(response) = retries::check_retry(batch, id, None, txn.changes())? {
        return retries::replay_txn(batch, response, txn, id).map(Some);
    }
    let mut failed = Vec::new();
    for (index, (key, condition)) in (0_u32..).zip(&txn.compare) {
        match evaluate(batch, key, condition, budget)? {
            Evaluation::Holds => {}
            Evaluation::Fails => failed.push(index),
            Evaluation::Unknown => return Ok(None),
        }
    }

    let operations = txn.branch(&failed);
    let mut stamp = batch.stamp(id.and_then(RequestId::version_uuid), true);
    stamp.has_siblings = Operation::are_several_writes(operations);
    let mut bytes_left = txn.content_bytes_max;
    let mut drafts = BTreeMap::new();
    let mut order = Vec::new();
    let mut results = Vec::new();
    let mut appends = Appends::default();
    for (index, operation) in operations.iter().enumerate() {
        let key = operation.key();
        if let Operation::Append(folder, change) = operation {
            let (key, draft) = appends.draft(batch, folder, change, (&stamp, budget))?;
            let receipt = Receipt::new(&draft.header, None, None);
            results.push(OperationResult::Appended(key.clone(), Box::new(receipt)));
            stamp.dot = stamp.dot.next();
            drafts.insert(key.clone(), draft);
            order.push((key, APPEND));
            continue;
        }
        let Operation::Write(_, change) = operation else {
            let entry = read_in_txn(batch, key, drafts.get(key), &mut bytes_left)?;
            results.push(OperationResult::Got(entry.map(Box::new)));
            continue;
        };
        assert!(!drafts.contains_key(key), "{key} is written twice in one transaction");
        if let Some(id) = id {
            // The transaction is new, so another request has written the key with this uuid.
            if retries::remembers(&mut batch.overlay, id, Some(key))? {
                return Err(WriteError::OtherRequest);
            }
            reject_stored_uuid(batch, key, id)?;
        }
        let current = load(batch, key, |live| change.needs_value(&live.header))?;
        let decision = decide::apply(current.as_deref(), change, &stamp, budget);
        let draft = match attach_value(batch, key, decision) {
            Ok(draft) => draft,
            Err(WriteError::NotFound) if matches!(change, Change::Delete) => {
                results.push(OperationResult::Deleted(false));
                continue;
            }
            Err(why @ (WriteError::PatchNeedsWork | WriteError::Failed(_))) => return Err(why),
            Err(why) => return Err(why.in_operation(index, key.clone())),
        };
        results.push(match change {
            Change::Put { .. } | Change::Touch(_) => {
                OperationResult::Put(stamp.uuid, draft.header.version.timestamp)
            }
            Change::Patch(_) => {
                charge(&draft.header, &mut bytes_left)?;
                let body = patched_value(change, &draft);
                OperationResult::Patched(Box::new(Entry { header: draft.header.clone(), body }))
            }
            Change::Delete => OperationResult::Deleted(true),
        });
        stamp.dot = stamp.dot.next();
        drafts.insert(key.clone(), draft);
        order.push((key.clone(), change.kind()));
    }

    // The dots were given out in this order, and the next write counts on from the last one stored.
    let start = batch.pending.feed.len();
    for (key, kind) in &order {
        if let Some(draft) = drafts.remove(key) {
            batch.put_local(key, draft, kind);
        }
    }
    batch.end_unit(start);
    appends.store(batch);
    let done = TxnDone { failed, results };
    if let Some(id) = id {
        // No other request can name an entry's key together with this uuid.
        let written = order.iter().filter(|(_, kind)| *kind != APPEND).map(|(key, _)| key);
        retries::remember_txn(batch, id, (operations, written), done.clone());
    }
    Ok(Some(done))
}

/// Reads the transaction's own `draft` for `key`, or else the live value.
fn read_in_txn(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    draft: Option<&Draft>,
    bytes_left: &mut usize,
) -> Result<Option<Entry>, WriteError> {
    let live = batch.live(key)?;
    let header = match (draft, &live) {
        (Some(draft), _) if draft.header.content != Content::Tombstone => draft.header.clone(),
        (None, Some(stored)) => stored.header.clone(),
        (Some(_), _) | (None, None) => return Ok(None),
    };
    // Check the size before loading the value.
    charge(&header, bytes_left)?;
    let body = match draft.map(|draft| &draft.value) {
        Some(NewValue::Bytes(body)) => Some(body.clone()),
        _ => live.map(|stored| batch.value(key, &stored)).transpose()?,
    };
    Ok(Some(Entry { header, body }))
}

/// Calls [`decide::evaluate`] with the live record of `key`.
pub(super) fn evaluate(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    condition: &Condition,
    budget: &mut InspectionLimit<'_>,
) -> Result<Evaluation, WriteError> {
    let current = load(batch, key, |_| budget.needs_value(condition))?;
    batch.expect_unchanged(key);
    decide::evaluate(current.as_deref().filter(|it| it.is_live(batch.now)), condition, budget)
}

/// Returns the current record, with a large live value inlined if the decision needs it.
fn load(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    needs_value: impl FnOnce(&Stored) -> bool,
) -> Result<Option<Arc<Stored>>, StorageError> {
    let Some(mut stored) = batch.current(key)? else { return Ok(None) };
    if stored
        .header
        .expires_at
        .is_some_and(|end| batch.shared.clocks.expires_prematurely(end, batch.now))
    {
        return Err(StorageError::Hidden);
    }
    if stored.inline().is_none() && stored.is_live(batch.now) && needs_value(&stored) {
        Arc::make_mut(&mut stored).body = Body::Inline(batch.value(key, &stored)?);
    }
    Ok(Some(stored))
}

/// Adds the current value to a failed condition, which saves the client a read.
fn attach_value<T>(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    mut decision: Result<T, WriteError>,
) -> Result<T, WriteError> {
    if let Err(rejection) = &mut decision
        && let Some(entry) = rejection.current_to_fill()
        && let Some(stored) = batch.current(key)?
    {
        entry.body = Some(batch.value(key, &stored)?);
    }
    decision
}

/// Rejects a client's uuid if a version of `key` already has it. A second version with that uuid
/// could be swapped a second time, and a late retry would overwrite what came after it.
fn reject_stored_uuid(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    id: &RequestId,
) -> Result<(), WriteError> {
    let Some(current) = batch.current(key)? else { return Ok(()) };
    // A touch replaces its version without leaving a revision, so the parents count too.
    let names_uuid =
        |it: &Stored| [Some(it.header.version.uuid), it.header.parent].contains(&Some(id.uuid));
    let is_stored = names_uuid(&current)
        || (may_be_in_history(batch, &current, id)
            && history::find_version(&mut batch.overlay, key, &current, names_uuid)?.is_some());
    if !is_stored {
        return Ok(());
    }
    // If this node generated the uuid, the client has copied it from a response.
    let is_generated = |it: &Stored| it.header.version.uuid == id.uuid && !it.flags.named;
    Err(match history::find_version(&mut batch.overlay, key, &current, is_generated)? {
        Some(_) => WriteError::OtherRequest,
        None => WriteError::AlreadyStored(current.header.dot),
    })
}

/// Spares most first attempts the search, which takes a read for each revision.
fn may_be_in_history(batch: &WriteBatch<'_>, current: &Stored, id: &RequestId) -> bool {
    let header @ Header { version, dot, .. } = &current.header;
    if let Some(date) = id.date() {
        // A uuid that was made after the latest write cannot be that of an earlier one.
        return id.is_retry || date <= version.timestamp || date > batch.now;
    }
    // If every revision was written here, a request that wrote one would have been recognized.
    let is_only_writer = dot.actor == batch.next_dot().actor && header.ancestors().next().is_none();
    !is_only_writer || retries::has_forgotten(batch)
}

fn patched_value(change: &Change, draft: &Draft) -> Option<Bytes> {
    match (change, &draft.value) {
        (Change::Patch(_), NewValue::Bytes(body)) => Some(body.clone()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{delete, expecting, put};
    use kvs_core::model::Expected;

    #[test]
    fn a_swap_that_deletes_is_a_delete() {
        assert_eq!(expecting(put("a", b"x"), Expected::Exists).kind(), "swap");
        assert_eq!(expecting(delete("a"), Expected::Exists).kind(), "delete");
    }
}
