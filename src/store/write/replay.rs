//! What a request that is sent again is answered: the first answer, as far as it is remembered.
//!
//! Content is remembered up to [`CONTENT_BYTES_MAX`] an answer. More is read again, as long as this
//! node keeps it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::view::View;
use crate::model::{Header, Key};
use crate::store::disk::layout::Stored;
use crate::store::{
    CURRENT_BYTES_MAX, Entry, OperationResult, ReadError, Txn, TxnDone, WriteError, Written,
};

/// How much content one remembered answer holds.
const CONTENT_BYTES_MAX: usize = 1024;

/// The answer to a request, as it is remembered.
#[derive(Serialize, Deserialize)]
pub(super) enum RememberedAnswer {
    Written(Written),
    Txn(TxnDone),
    /// The key was written by the transaction of this uuid, which holds the answer.
    PartOfTxn,
    /// With the new value, where it is small.
    Patched(Written, Option<Bytes>),
}

impl RememberedAnswer {
    /// The answer to a write, with as much of what a patch made as is remembered.
    pub(super) fn of_write(written: &Written) -> Self {
        match &written.patched {
            None => Self::Written(written.clone()),
            Some(value) => {
                let small = Some(value).filter(|value| value.len() <= CONTENT_BYTES_MAX);
                Self::Patched(written.clone(), small.cloned())
            }
        }
    }

    /// The answer to a transaction, with as much of the content that it read as is remembered.
    pub(super) fn of_txn(done: &TxnDone) -> Self {
        let mut left = CONTENT_BYTES_MAX;
        let mut shorten = |entry: &Entry| {
            let mut entry = Box::new(entry.clone());
            match left.checked_sub(entry.content_bytes()) {
                Some(rest) => left = rest,
                None => entry.body = None,
            }
            entry
        };
        let results = done.results.iter().map(|result| match result {
            OperationResult::Got(Some(entry)) => OperationResult::Got(Some(shorten(entry))),
            OperationResult::Patched(entry) => OperationResult::Patched(shorten(entry)),
            OperationResult::Got(None) | OperationResult::Put(..) | OperationResult::Deleted(_) => {
                result.clone()
            }
        });
        Self::Txn(TxnDone { failed: done.failed.clone(), results: results.collect() })
    }
}

/// The remembered answer to a write, for a retry: what a patch made is read again as in [`replay`],
/// where an answer shows it.
pub(super) fn replay_write(
    view: &mut View<'_>,
    key: &Key,
    answer: RememberedAnswer,
) -> Result<Written, WriteError> {
    let (mut written, value) = match answer {
        RememberedAnswer::Written(written) => return Ok(written),
        RememberedAnswer::Patched(written, value) => (written, value),
        // of another kind, whatever its hash says
        RememberedAnswer::Txn(_) | RememberedAnswer::PartOfTxn => {
            return Err(WriteError::OtherRequest);
        }
    };
    written.patched = value;
    if written.patched.is_none()
        && written.header.content.size() <= CURRENT_BYTES_MAX
        && let Some(kept) = kept(view, key, &written.header).map_err(WriteError::Failed)?
    {
        written.patched = Some(view.body(key, &kept).map_err(WriteError::Failed)?);
    }
    Ok(written)
}

/// The remembered answer to a transaction, for a retry: content that was not remembered is read
/// again where this node still keeps that version, else it is missing.
///
/// # Errors
/// [`WriteError::ContentTooLarge`] when it holds more content than `txn` takes.
pub(super) fn replay(
    view: &mut View<'_>,
    txn: &Txn,
    answer: RememberedAnswer,
) -> Result<TxnDone, WriteError> {
    let RememberedAnswer::Txn(mut done) = answer else { return Err(WriteError::OtherRequest) };
    let operations = if done.failed.is_empty() { &txn.success } else { &txn.failure };
    assert_eq!(operations.len(), done.results.len(), "the answer belongs to other operations");
    let mut left = txn.content_bytes_max;
    for (operation, result) in operations.iter().zip(&mut done.results) {
        let (OperationResult::Got(Some(entry)) | OperationResult::Patched(entry)) = result else {
            continue;
        };
        let key = operation.key();
        if entry.body.is_some() {
            charge(&entry.header, &mut left)?;
        } else if let Some(kept) = kept(view, key, &entry.header).map_err(WriteError::Failed)? {
            charge(&entry.header, &mut left)?;
            entry.body = Some(view.body(key, &kept).map_err(WriteError::Failed)?);
        }
    }
    Ok(done)
}

/// Takes the content of a record from what the answer may still hold.
pub(super) fn charge(header: &Header, content_bytes_left: &mut usize) -> Result<(), WriteError> {
    let size = usize::try_from(header.content.size()).unwrap_or(usize::MAX);
    let left = content_bytes_left.checked_sub(size);
    *content_bytes_left = left.ok_or(WriteError::ContentTooLarge)?;
    Ok(())
}

/// A record of `key`, current or earlier, that still has the value of this header: its own, or one
/// that a touch has left in its place.
fn kept(view: &mut View<'_>, key: &Key, header: &Header) -> Result<Option<Stored>, ReadError> {
    let Some(current) = view.current(key)? else { return Ok(None) };
    let (first, next) = current.stored.revisions;
    let mut stored = current.stored;
    for number in (first..next).rev().map(Some).chain([None]) {
        if stored.header.content == header.content {
            return Ok(Some(stored));
        }
        let Some(number) = number else { break };
        stored = match view.revision(key, number) {
            Ok(Some(revision)) => revision,
            // what is older cannot be found behind it either
            Ok(None) | Err(ReadError::Damaged { .. }) => break,
            Err(error) => return Err(error),
        };
    }
    Ok(None)
}
