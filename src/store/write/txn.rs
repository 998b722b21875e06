//! Runs a transaction without storing it, for local and strong keys alike.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::decide::{Evaluation, patched_value};
use crate::batch::Stamp;
use crate::format::{Draft, NewValue};
use crate::types::error::charge;
use crate::types::{APPEND, Change, Entry, Operation, OperationResult, Txn, WriteError};
use kvs_core::model::{Condition, Content, Header, Key, Receipt};

/// The keys as they were before the transaction.
pub(crate) trait Keys {
    /// A key's record.
    type Record;

    fn evaluate(&mut self, key: &Key, condition: &Condition) -> Result<Evaluation, WriteError>;

    /// The header of the live value.
    fn header(&mut self, key: &Key) -> Result<Option<Header>, WriteError>;

    /// The live value.
    fn value(&mut self, key: &Key) -> Result<Option<Bytes>, WriteError>;

    /// Returns the record that `change` would replace. Fails if the request may not write the key.
    fn load(&mut self, key: &Key, change: &Change) -> Result<Option<Self::Record>, WriteError>;

    /// Makes the record that replaces `old`.
    fn draft(
        &mut self,
        key: &Key,
        old: Option<&Self::Record>,
        change: &Change,
        stamp: &Stamp,
    ) -> Result<Draft, WriteError>;

    /// Makes the next entry of the log in `folder`.
    fn append(
        &mut self,
        folder: &Key,
        change: &Change,
        stamp: &Stamp,
    ) -> Result<(Key, Draft), WriteError>;
}

/// A write that has been decided, but not stored.
pub(crate) struct Drafted<R> {
    pub key: Key,
    /// Its name in the audit log.
    pub kind: &'static str,
    pub old: Option<R>,
    pub draft: Draft,
}

/// Returns the indexes of the comparisons that fail, or `None` if one cannot be evaluated yet.
pub(crate) fn compare(keys: &mut impl Keys, txn: &Txn) -> Result<Option<Vec<u32>>, WriteError> {
    let mut failed = Vec::new();
    for (index, (key, condition)) in (0_u32..).zip(&txn.compare) {
        match keys.evaluate(key, condition)? {
            Evaluation::Holds => {}
            Evaluation::Fails => failed.push(index),
            Evaluation::Unknown => return Ok(None),
        }
    }
    Ok(Some(failed))
}

/// The results of the operations, and their writes in the order of their dots.
type Ran<R> = (Vec<OperationResult>, Vec<Drafted<R>>);

/// Runs `operations`, whose results may have values of `bytes_left` in all.
pub(crate) fn run<K: Keys>(
    keys: &mut K,
    operations: &[Operation],
    mut stamp: Stamp,
    mut bytes_left: usize,
) -> Result<Ran<K::Record>, WriteError> {
    stamp.has_siblings = Operation::are_several_writes(operations);
    let (mut results, mut writes) = (Vec::new(), Vec::<Drafted<_>>::new());
    let mut by_key = BTreeMap::<Key, usize>::new();
    for (index, operation) in operations.iter().enumerate() {
        let write = match operation {
            Operation::Get(key) => {
                let draft = by_key.get(key).and_then(|at| writes.get(*at)).map(|it| &it.draft);
                let entry = read(keys, key, draft, &mut bytes_left)?;
                results.push(OperationResult::Got(entry.map(Box::new)));
                continue;
            }
            Operation::Append(folder, change) => {
                let (key, draft) = keys.append(folder, change, &stamp)?;
                let receipt = Receipt::new(&draft.header, None, None);
                results.push(OperationResult::Appended(key.clone(), Box::new(receipt)));
                Drafted { key, kind: APPEND, old: None, draft }
            }
            Operation::Write(key, change) => {
                let old = keys.load(key, change)?;
                let draft = match keys.draft(key, old.as_ref(), change, &stamp) {
                    Ok(draft) => draft,
                    Err(WriteError::NotFound) if matches!(change, Change::Delete) => {
                        results.push(OperationResult::Deleted(false));
                        continue;
                    }
                    Err(why @ (WriteError::PatchNeedsWork | WriteError::Failed(_))) => {
                        return Err(why);
                    }
                    Err(why) => return Err(why.in_operation(index, key.clone())),
                };
                results.push(result_of(change, &draft, &mut bytes_left)?);
                Drafted { key: key.clone(), kind: change.kind(), old, draft }
            }
        };
        let earlier = by_key.insert(write.key.clone(), writes.len());
        assert!(earlier.is_none(), "{} is written twice in one transaction", write.key);
        stamp.dot = stamp.dot.next();
        writes.push(write);
    }
    Ok((results, writes))
}

fn result_of(
    change: &Change,
    draft @ Draft { header, .. }: &Draft,
    bytes_left: &mut usize,
) -> Result<OperationResult, WriteError> {
    Ok(match change {
        Change::Put { .. } | Change::Touch(_) => {
            OperationResult::Put(header.version.uuid, header.version.timestamp)
        }
        Change::Patch(_) => {
            charge(header, bytes_left)?;
            let body = patched_value(change, draft);
            OperationResult::Patched(Box::new(Entry { header: header.clone(), body }))
        }
        Change::Delete => OperationResult::Deleted(true),
    })
}

/// Reads the transaction's own `draft` for `key`, or else the live value.
fn read(
    keys: &mut impl Keys,
    key: &Key,
    draft: Option<&Draft>,
    bytes_left: &mut usize,
) -> Result<Option<Entry>, WriteError> {
    let header = match draft {
        Some(draft) => Some(draft.header.clone()),
        None => keys.header(key)?,
    };
    let Some(header) = header.filter(|it| it.content != Content::Tombstone) else {
        return Ok(None);
    };
    // Check the size before loading the value.
    charge(&header, bytes_left)?;
    let body = match draft.map(|draft| &draft.value) {
        Some(NewValue::Bytes(body)) => Some(body.clone()),
        _ => keys.value(key)?,
    };
    Ok(Some(Entry { header, body }))
}
