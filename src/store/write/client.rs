//! Executes client writes and transactions in a batch: read the records, [`decide`], then store the
//! result. All checks come before the first write, so a rejected request changes nothing.

use std::sync::Arc;

use bytes::Bytes;

use super::append::Appends;
use super::decide::{Evaluation, InspectionLimit, patched_value};
use super::txn::{self, Drafted, Keys};
use super::{decide, retries};
use crate::batch::{Stamp, WriteBatch};
use crate::engine::StorageError;
use crate::format::{Body, Draft, Stored, history};
use crate::types::{APPEND, Change, RequestId, RetryCheck, Txn, TxnDone, Write, WriteError};
use kvs_core::model::{Condition, Header, Key, Receipt};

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
    let mut keys = LocalKeys { batch, id, budget, appends: Appends::default() };
    let Some(failed) = txn::compare(&mut keys, txn)? else { return Ok(None) };
    let stamp = keys.batch.stamp(id.and_then(RequestId::version_uuid), true);
    let (results, writes) = txn::run(&mut keys, txn.branch(&failed), stamp, txn.content_bytes_max)?;
    keys.appends.store(batch);
    let done = TxnDone { failed, results };
    if let Some(id) = id {
        // No other request can name an entry's key together with this uuid.
        let written = writes.iter().filter(|it| it.kind != APPEND).map(|it| &it.key);
        retries::remember_txn(batch, id, written, done.clone());
    }
    let start = batch.pending.feed.len();
    for Drafted { key, kind, draft, .. } in writes {
        batch.put_local(&key, draft, kind);
    }
    batch.end_unit(start);
    Ok(Some(done))
}

/// The local keys, as one request sees them.
struct LocalKeys<'r, 'b, 'c> {
    batch: &'r mut WriteBatch<'b>,
    id: Option<&'r RequestId>,
    budget: &'r mut InspectionLimit<'c>,
    appends: Appends,
}

impl Keys for LocalKeys<'_, '_, '_> {
    type Record = Arc<Stored>;

    fn evaluate(&mut self, key: &Key, condition: &Condition) -> Result<Evaluation, WriteError> {
        evaluate(self.batch, key, condition, self.budget)
    }

    fn header(&mut self, key: &Key) -> Result<Option<Header>, WriteError> {
        Ok(self.batch.live(key)?.map(|live| live.header.clone()))
    }

    fn value(&mut self, key: &Key) -> Result<Option<Bytes>, WriteError> {
        Ok(self.batch.live(key)?.map(|live| self.batch.value(key, &live)).transpose()?)
    }

    fn load(&mut self, key: &Key, change: &Change) -> Result<Option<Arc<Stored>>, WriteError> {
        if let Some(id) = self.id {
            // The transaction is new, so another request has written the key with this uuid.
            if retries::remembers(&mut self.batch.overlay, id, Some(key))? {
                return Err(WriteError::OtherRequest);
            }
            reject_stored_uuid(self.batch, key, id)?;
        }
        Ok(load(self.batch, key, |live| change.needs_value(&live.header))?)
    }

    fn draft(
        &mut self,
        key: &Key,
        old: Option<&Arc<Stored>>,
        change: &Change,
        stamp: &Stamp,
    ) -> Result<Draft, WriteError> {
        let decision = decide::apply(old.map(Arc::as_ref), change, stamp, self.budget);
        attach_value(self.batch, key, decision)
    }

    fn append(
        &mut self,
        folder: &Key,
        change: &Change,
        stamp: &Stamp,
    ) -> Result<(Key, Draft), WriteError> {
        self.appends.draft(self.batch, folder, change, (stamp, self.budget))
    }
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
