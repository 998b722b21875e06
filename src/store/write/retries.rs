//! Remembers the response to a request with a uuid, and replays it for a retry.

use crate::batch::WriteBatch;
use crate::engine::{Family, StorageError};
use crate::format::requests::{decode, request_key};
use crate::format::{Overlay, Remembered, Stored, codec, db8, history, log};
use crate::types::error::charge;
use crate::types::{
    CURRENT_BYTES_MAX, Change, Operation, OperationResult, RequestId, RetryCheck, Txn, TxnDone,
    WriteError, replay,
};
use kvs_core::model::{Content, Key, Receipt};

/// The most value bytes stored with one response. A retry reads the rest from the history.
const CONTENT_BYTES_MAX: usize = 1024;

/// Calls [`replay::check_retry`] for a write to `key` or, without a key, for a transaction.
pub(super) fn check_retry<'c>(
    batch: &mut WriteBatch<'_>,
    id: Option<&RequestId>,
    key: Option<&Key>,
    changes: impl IntoIterator<Item = &'c Change>,
) -> Result<RetryCheck<Remembered>, WriteError> {
    let first = match id {
        Some(id) => recall(&mut batch.overlay, id, key)?,
        None => None,
    };
    replay::check_retry(id, first, || batch.admit(changes))
}

/// Completes the original `response` for a retry of a write to `key`.
pub(super) fn replay_write(
    batch: &mut WriteBatch<'_>,
    response: Remembered,
    key: &Key,
) -> Result<Receipt, WriteError> {
    let Remembered::Write(mut receipt, omitted) = response else {
        return Err(WriteError::OtherRequest);
    };
    if let Some(content) = omitted
        && content.size() <= CURRENT_BYTES_MAX
        && let Some(version) = find_content(batch, key, &content)?
    {
        receipt.patched = Some(batch.value(key, &version)?);
    }
    Ok(receipt)
}

/// Completes the original `response` for a retry of `txn`, without values that have since left
/// the history.
pub(super) fn replay_txn(
    batch: &mut WriteBatch<'_>,
    response: Remembered,
    txn: &Txn,
    id: Option<&RequestId>,
) -> Result<TxnDone, WriteError> {
    let Remembered::Txn(mut done) = response else { return Err(WriteError::OtherRequest) };
    let operations = txn.branch(&done.failed);
    let mut bytes_left = txn.content_bytes_max;
    for (index, (operation, result)) in operations.iter().zip(&mut done.results).enumerate() {
        if let (Operation::Append(folder, _), OperationResult::Put(..), Some(id)) =
            (operation, &result, id)
        {
            let found = db8::recall_append(&mut batch.overlay, id.uuid, folder, index)?;
            *result = found.ok_or(WriteError::OtherRequest)?;
        }
        let Some(entry) = result.entry_mut() else { continue };
        if entry.body.is_some() {
            charge(&entry.header, &mut bytes_left)?;
        } else if let Some(version) = find_content(batch, operation.key(), &entry.header.content)? {
            charge(&entry.header, &mut bytes_left)?;
            entry.body = Some(batch.value(operation.key(), &version)?);
        }
    }
    Ok(done)
}

/// Matches by content, because a touch replaces the version but keeps the value.
fn find_content(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    content: &Content,
) -> Result<Option<Stored>, StorageError> {
    let Some(current) = batch.current(key)? else { return Ok(None) };
    history::find_version(&mut batch.overlay, key, &current, |stored| {
        stored.header.content == *content
    })
}

pub(super) fn remember_write(
    batch: &mut WriteBatch<'_>,
    id: &RequestId,
    key: &Key,
    mut receipt: Receipt,
    content: &Content,
) {
    let omitted = receipt.patched.take_if(|value| value.len() > CONTENT_BYTES_MAX);
    let response = Remembered::Write(receipt, omitted.map(|_| content.clone()));
    remember(batch, id, [(key.as_bytes().to_vec(), response)]);
}

pub(super) fn remember_txn<'k>(
    batch: &mut WriteBatch<'_>,
    id: &RequestId,
    written: impl Iterator<Item = &'k Key>,
    mut done: TxnDone,
) {
    let mut bytes_left = CONTENT_BYTES_MAX;
    for entry in done.results.iter_mut().filter_map(OperationResult::entry_mut) {
        match bytes_left.checked_sub(entry.content_bytes()) {
            Some(rest) => bytes_left = rest,
            None => entry.body = None,
        }
    }
    let parts = written.map(|key| (key.as_bytes().to_vec(), Remembered::PartOfTxn));
    remember(batch, id, parts.chain([(Vec::new(), Remembered::Txn(done))]));
}

/// Stores a request and forgets old ones to make room. The new one stays even if it exceeds the
/// limit on its own.
fn remember(
    batch: &mut WriteBatch<'_>,
    id: &RequestId,
    responses: impl IntoIterator<Item = (Vec<u8>, Remembered)>,
) {
    let overlay = &mut batch.overlay;
    let log = &mut batch.pending.cached_meta.requests;
    let before = *log;
    for (key, response) in responses {
        let at = request_key(id.uuid, &key);
        log.append(overlay, Family::Requests, 1, &at);
        log.attach(overlay, Family::Requests, &at, &codec::encode(&(id.fingerprint, response)));
    }
    while log.bytes > batch.shared.settings.idempotency_bytes_max
        && log.first < before.next
        && (log.bytes > before.bytes || log.first - before.first < log::POPPED_MAX)
    {
        let at = overlay.get_or_fail(Family::Requests, &log::entry_key(log.first));
        let at = at.unwrap_or_default();
        if let Some(response) = overlay.get_or_fail(Family::Requests, &at) {
            log.detach(overlay, Family::Requests, &at, response.len() as u64);
        }
        log.pop(overlay, Family::Requests, 1, at.len() as u64);
    }
}

/// Whether any request with this uuid has written `key` or, without a key, run as a transaction.
pub(super) fn remembers(
    overlay: &mut Overlay<'_>,
    id: &RequestId,
    key: Option<&Key>,
) -> Result<bool, StorageError> {
    Ok(recall(overlay, id, key)?.is_some())
}

/// Whether any request has been forgotten to make room.
pub(super) fn has_forgotten(batch: &WriteBatch<'_>) -> bool {
    batch.pending.cached_meta.requests.first > log::Log::default().first
}

fn recall(
    overlay: &mut Overlay<'_>,
    id: &RequestId,
    key: Option<&Key>,
) -> Result<Option<([u8; 32], Remembered)>, StorageError> {
    let at = request_key(id.uuid, key.map_or_default(Key::as_bytes));
    overlay.get(Family::Requests, &at)?.map(|raw| decode(&raw)).transpose()
}
