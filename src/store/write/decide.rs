//! Deciding on what clients ask: reads a view, returns the answer and its effects, changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::compare::{Comparison, Comparisons, ContentBudget};
use super::effects::Effects;
use super::patch::{self, PatchBudget};
use super::replace::{NewValue, Replacement};
use super::replay::{self, RememberedAnswer, charge};
use super::requests::{self, RequestId};
use super::view::{CurrentEntry, View};
use crate::model::condition::Current;
use crate::model::{Condition, Content, Key, Timestamp};
use crate::store::disk::layout::{Marks, Stored};
use crate::store::feed::Cause;
use crate::store::{
    Change, Entry, Lifetime, Operation, OperationResult, ReadError, Txn, TxnDone, Write,
    WriteError, Written,
};

/// The answer to a request; `None`: a record that was compared before is no longer the current one,
/// so its conditions must be compared again.
pub(super) type Decision<T> = Result<Option<T>, WriteError>;

/// The uuid that a write's version gets, whether the client gave it, and whether all writes of a
/// transaction get it.
#[derive(Clone, Copy)]
pub(super) struct VersionUuid {
    uuid: Uuid,
    is_named: bool,
    in_txn: bool,
}

impl VersionUuid {
    pub fn new(view: &View<'_>, id: Option<&RequestId>, in_txn: bool) -> Self {
        let uuid = id.map_or_else(|| view.new_uuid(), RequestId::uuid);
        Self { uuid, is_named: id.is_some(), in_txn }
    }
}

/// The comparisons that are left to be used, or else the budget for making them.
pub(super) struct Contents<'a> {
    comparisons: Option<std::slice::Iter<'a, Comparison>>,
    budget: ContentBudget,
}

impl<'a> Contents<'a> {
    pub fn new(view: &View<'_>, comparisons: &'a Comparisons) -> Self {
        let comparisons = match comparisons {
            Comparisons::Done(done) => Some(done.iter()),
            Comparisons::Open => None,
        };
        Self { comparisons, budget: ContentBudget::new(view.rules.compared_bytes_max) }
    }
}

/// Decides a client's write.
pub(super) fn write(
    view: &mut View<'_>,
    write: &Write,
    id: Option<&RequestId>,
    comparisons: &Comparisons,
) -> Result<(Option<Written>, Effects), WriteError> {
    let (key, mut effects) = (&write.key, Effects::default());
    if let Some(id) = id
        && let Some(answer) = requests::recall(view, id, key.as_bytes())?
    {
        return Ok((Some(replay::replay_write(view, key, answer)?), effects));
    }
    view.admit_write(write)?;
    let current = view.current(key).map_err(WriteError::Failed)?;
    if let Some(id) = id {
        if write.conditions.iter().any(|condition| condition.expects(id.uuid())) {
            return Err(WriteError::OtherRequest);
        }
        refuse_own_uuid(view, key, current.as_ref(), id)?;
    }
    let mut contents = Contents::new(view, comparisons);
    for condition in &write.conditions {
        match holds(view, key, condition, current.as_ref(), &mut contents)? {
            Some(true) => {}
            // the patch says which test
            Some(false) if matches!(condition, Condition::Tests(..)) => {}
            Some(false) => return Err(view.precondition_failed(key, current.as_ref())),
            None => return Ok((None, effects)),
        }
    }
    let live = view.live(current.as_ref());
    if live.is_none() && matches!(write.change, Change::Delete | Change::Touch(_)) {
        return Err(WriteError::NotFound);
    }
    let previous = live.map(|entry| entry.stored.header.version);
    let previous = previous.map(|version| (version.uuid, version.timestamp));
    let uuid = VersionUuid::new(view, id, false);
    let mut budget = PatchBudget::new();
    let change = patch::made(view, key, current.as_ref(), &write.change, &mut budget)?;
    let mut replacement = replacement(view, key, current, &change, uuid)?;
    replacement.kind = write.kind();
    let patched = patch::shown(&write.change, &replacement);
    let header = replacement.header.clone();
    let written = Written { header, previous, patched };
    replacement.decide(view, &mut effects).map_err(WriteError::Failed)?;
    if let Some(id) = id {
        let answer = RememberedAnswer::of_write(&written);
        let answers = vec![(key.as_bytes(), answer)];
        requests::remember(view, id, answers, &mut effects).map_err(WriteError::Failed)?;
    }
    Ok((Some(written), effects))
}

/// Decides a transaction.
pub(super) fn txn(
    view: &mut View<'_>,
    txn: &Txn,
    id: Option<&RequestId>,
    comparisons: &Comparisons,
) -> Result<(Option<TxnDone>, Effects), WriteError> {
    let mut effects = Effects::default();
    if let Some(id) = id
        && let Some(answer) = requests::recall(view, id, &[])?
    {
        return Ok((Some(replay::replay(view, txn, answer)?), effects));
    }
    view.admit_txn(txn)?;
    if let Some(id) = id
        && txn.compare.iter().any(|(_, condition)| condition.expects(id.uuid()))
    {
        return Err(WriteError::OtherRequest);
    }
    let mut failed = Vec::new();
    let mut contents = Contents::new(view, comparisons);
    for (at, (key, condition)) in (0_u32..).zip(&txn.compare) {
        let current = view.current(key).map_err(WriteError::Failed)?;
        match holds(view, key, condition, current.as_ref(), &mut contents)? {
            Some(true) => {}
            Some(false) => failed.push(at),
            None => return Ok((None, effects)),
        }
    }
    let operations = if failed.is_empty() { &txn.success } else { &txn.failure };
    let (writes, results) = operate(view, operations, txn.content_bytes_max, id)?;
    let done = TxnDone { failed, results };
    let keys: Vec<Key> = writes.iter().map(|write| write.key.clone()).collect();
    for write in writes {
        write.decide(view, &mut effects).map_err(WriteError::Failed)?;
    }
    if let Some(id) = id {
        let parts = keys.iter().map(|key| (key.as_bytes(), RememberedAnswer::PartOfTxn));
        let whole = ([].as_slice(), RememberedAnswer::of_txn(&done));
        let answers = parts.chain([whole]).collect();
        requests::remember(view, id, answers, &mut effects).map_err(WriteError::Failed)?;
    }
    Ok((Some(done), effects))
}

/// Decides the operations of a transaction in their order: what each gives, and all that they
/// write.
fn operate(
    view: &mut View<'_>,
    operations: &[Operation],
    mut content_bytes_left: usize,
    id: Option<&RequestId>,
) -> Result<(Vec<Replacement>, Vec<OperationResult>), WriteError> {
    let uuid = VersionUuid::new(view, id, true);
    let mut writes: Vec<Replacement> = Vec::new();
    let mut places = BTreeMap::new();
    let mut results = Vec::with_capacity(operations.len());
    let mut budget = PatchBudget::new();
    for operation in operations {
        let key = operation.key();
        let written = places.get(key).and_then(|at: &usize| writes.get(*at));
        let change = match operation {
            Operation::Get(_) => {
                let entry = read(view, key, written, &mut content_bytes_left)?;
                results.push(OperationResult::Got(entry.map(Box::new)));
                continue;
            }
            Operation::Write(_, change) => change,
        };
        assert!(written.is_none(), "{key} is written twice in one transaction");
        let current = view.current(key).map_err(WriteError::Failed)?;
        if let Some(id) = id {
            if requests::recall(view, id, key.as_bytes())?.is_some() {
                return Err(WriteError::OtherRequest);
            }
            refuse_own_uuid(view, key, current.as_ref(), id)?;
        }
        if view.live(current.as_ref()).is_none() {
            match change {
                Change::Delete => {
                    results.push(OperationResult::Deleted(false));
                    continue;
                }
                Change::Touch(_) => {
                    return Err(in_operation(results.len(), key, WriteError::NotFound));
                }
                Change::Put { .. } | Change::Patch(_) => {}
            }
        }
        let made = patch::made(view, key, current.as_ref(), change, &mut budget);
        let made = made.map_err(|why| in_operation(results.len(), key, why))?;
        let mut write = replacement(view, key, current, &made, uuid)?;
        write.kind = change.kind();
        let timestamp = write.header.version.timestamp;
        results.push(match change {
            Change::Put { .. } | Change::Touch(_) => OperationResult::Put(uuid.uuid, timestamp),
            Change::Patch(_) => {
                charge(&write.header, &mut content_bytes_left)?;
                let (header, body) = (write.header.clone(), patch::shown(change, &write));
                OperationResult::Patched(Box::new(Entry { header, body }))
            }
            Change::Delete => OperationResult::Deleted(true),
        });
        places.insert(key, writes.len());
        writes.push(write);
    }
    assert_eq!(results.len(), operations.len(), "each operation has one result");
    Ok((writes, results))
}

/// What a read in a transaction gives: what the transaction itself has `written`, else the live
/// value.
fn read(
    view: &mut View<'_>,
    key: &Key,
    written: Option<&Replacement>,
    content_bytes_left: &mut usize,
) -> Result<Option<Entry>, WriteError> {
    let current = view.current(key).map_err(WriteError::Failed)?;
    let live = view.live(current.as_ref()).map(|entry| &entry.stored);
    let header = match written {
        Some(write) if write.header.content == Content::Tombstone => return Ok(None),
        Some(write) => write.header.clone(),
        None => match live {
            Some(stored) => stored.header.clone(),
            None => return Ok(None),
        },
    };
    // the size is checked before the bytes are read
    charge(&header, content_bytes_left)?;
    let body = match (written.map(|write| &write.value), live) {
        (Some(NewValue::Bytes(body)), _) => body.clone(),
        (_, Some(stored)) => view.body(key, stored).map_err(WriteError::Failed)?,
        (_, None) => Bytes::new(),
    };
    Ok(Some(Entry { header, body: Some(body) }))
}

/// Says which operation refuses a transaction, unless that is to be tried again.
fn in_operation(operation: usize, key: &Key, why: WriteError) -> WriteError {
    match why {
        WriteError::PatchNeedsWork | WriteError::Failed(_) => why,
        _ => WriteError::InOperation { operation, key: key.clone(), why: Box::new(why) },
    }
}

/// Whether a condition holds for the live value of `key`.
pub(super) fn holds(
    view: &mut View<'_>,
    key: &Key,
    condition: &Condition,
    current: Option<&CurrentEntry>,
    contents: &mut Contents<'_>,
) -> Decision<bool> {
    let live = view.live(current);
    let mut body = None;
    if condition.needs_body() {
        if let Some(comparisons) = &mut contents.comparisons {
            let with = live.map(|entry| entry.stored.hash);
            let done = comparisons.next().filter(|comparison| comparison.with == with);
            return Ok(done.map(|comparison| comparison.holds));
        }
        if let Some(entry) = live {
            let bytes = view.body(key, &entry.stored).map_err(WriteError::Failed)?;
            contents.budget.take(bytes.len())?;
            body = Some(bytes);
        }
    }
    let current = live.map(|entry| Current {
        header: &entry.stored.header,
        displaced_twin: entry.stored.marks.displaced_twin,
        body: body.as_deref(),
    });
    Ok(Some(condition.holds(current)))
}

/// Refuses a client's uuid that this node itself gave to a version of `key` which it still holds:
/// two versions of one uuid could not be told apart by a client that expects one of them.
fn refuse_own_uuid(
    view: &mut View<'_>,
    key: &Key,
    current: Option<&CurrentEntry>,
    id: &RequestId,
) -> Result<(), WriteError> {
    let Some(CurrentEntry { stored, .. }) = current else { return Ok(()) };
    let is_own = |stored: &Stored| stored.header.version.uuid == id.uuid() && !stored.marks.named;
    if is_own(stored) {
        return Err(WriteError::OtherRequest);
    }
    // the uuids that nodes give hold the time of the write, so most others need no search
    let (secs, nanos) = match id.uuid().get_timestamp() {
        Some(at) if id.uuid().get_version_num() == 7 => at.to_unix(),
        _ => return Ok(()),
    };
    let given_at = Timestamp::ZERO.plus(Duration::new(secs, nanos));
    if given_at > stored.header.version.timestamp {
        return Ok(());
    }
    let (first, next) = stored.revisions;
    for number in first..next {
        match view.revision(key, number) {
            Ok(Some(revision)) if is_own(&revision) => return Err(WriteError::OtherRequest),
            Ok(_) | Err(ReadError::Damaged { .. }) => {}
            Err(error) => return Err(WriteError::Failed(error)),
        }
    }
    Ok(())
}

/// The record that a client's change of `key` leaves in the place of `current`, dead or alive.
pub(super) fn replacement(
    view: &mut View<'_>,
    key: &Key,
    current: Option<CurrentEntry>,
    change: &Change,
    VersionUuid { uuid, is_named, in_txn }: VersionUuid,
) -> Result<Replacement, WriteError> {
    let before = current.as_ref().map(|entry| &entry.stored.header);
    let live = view.live(current.as_ref()).map(|entry| &entry.stored.header);
    let end = |lifetime: &Lifetime| match lifetime {
        Lifetime::Unbounded => None,
        Lifetime::Keep => live.and_then(|live| live.expires_at),
        Lifetime::For(span) => Some(view.write_time().plus(*span)),
    };
    let (content, value, expires_at) = match change {
        Change::Delete => (Content::Tombstone, NewValue::Bytes(Bytes::new()), None),
        Change::Patch(_) => unreachable!("a patch was made into a put before"),
        Change::Put { content, body, lifetime } => {
            (content.clone(), NewValue::Bytes(body.clone()), end(lifetime))
        }
        Change::Touch(lifetime) => {
            let live = live.ok_or(WriteError::NotFound)?;
            (live.content.clone(), NewValue::Kept, end(lifetime))
        }
    };
    let header = view.header_over(before, uuid, content, expires_at);
    let marks = Marks { named: is_named, in_txn, ..Marks::default() };
    let (key, cause, kind) = (key.clone(), Cause::Client, change.kind());
    Ok(Replacement { key, current, header, value, marks, cause, kind })
}
