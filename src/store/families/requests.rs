//! Remembered requests. A client that retries with the same uuid gets the original response.
//!
//! An accepted request is stored in the same transaction as its writes; rejections are not stored.
//! The response is a [`log`] attachment named `uuid, key`, and the log entry points to it so that
//! the oldest requests can be forgotten first. A transaction's response uses an empty key.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::check::Check;
use super::overlay::Overlay;
use super::stored::Stored;
use super::{WriteBatch, codec, history, log, meta, scan_while};
use crate::engine::Family;
use crate::replay::{self, RequestId, RetryCheck};
use crate::types::charge;
use crate::{CURRENT_BYTES_MAX, Change, OperationResult, StorageError, Txn, TxnDone, WriteError};
use kvs_core::model::{Content, Key, Receipt};

/// The most value bytes stored with one response. A retry reads the rest from the history.
const CONTENT_BYTES_MAX: usize = 1024;
/// The allocation limit for decoding a response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

pub(crate) fn request_key(uuid: Uuid, key: &[u8]) -> Vec<u8> {
    [&[log::ATTACHMENT], uuid.as_bytes().as_slice(), key].concat()
}

/// A response, stored after the fingerprint of its request.
///
/// Its format is frozen.
#[derive(Serialize, Deserialize)]
pub(crate) enum Remembered {
    /// The content stands in for a patched value that is too large to keep.
    Write(Receipt, Option<Content>),
    Txn(TxnDone),
    /// Reserves the uuid for a key that a transaction wrote.
    PartOfTxn,
}

fn decode(raw: &[u8]) -> Result<([u8; 32], Remembered), StorageError> {
    codec::decode::<_, RESPONSE_BYTES_MAX>("a remembered request", raw)
}

/// Calls [`replay::check_retry`] for a write to `key` or, without a key, for a transaction.
pub(crate) fn check_retry<'c>(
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
pub(crate) fn replay_write(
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
pub(crate) fn replay_txn(
    batch: &mut WriteBatch<'_>,
    response: Remembered,
    txn: &Txn,
) -> Result<TxnDone, WriteError> {
    let Remembered::Txn(mut done) = response else { return Err(WriteError::OtherRequest) };
    let operations = txn.branch(&done.failed);
    let mut bytes_left = txn.content_bytes_max;
    for (operation, result) in operations.iter().zip(&mut done.results) {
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

pub(crate) fn remember_write(
    batch: &mut WriteBatch<'_>,
    id: &RequestId,
    key: &Key,
    mut receipt: Receipt,
    content: &Content,
) {
    let omitted = receipt.patched.take_if(|value| value.len() > CONTENT_BYTES_MAX);
    let response = Remembered::Write(receipt, omitted.map(|_| content.clone()));
    remember(batch, id, [(key.as_bytes(), response)]);
}

pub(crate) fn remember_txn<'k>(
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
    let parts = written.map(|key| (key.as_bytes(), Remembered::PartOfTxn));
    remember(batch, id, parts.chain([([].as_slice(), Remembered::Txn(done))]));
}

/// Stores a request and forgets old ones to make room. The new one stays even if it exceeds the
/// limit on its own.
fn remember<'k>(
    batch: &mut WriteBatch<'_>,
    id: &RequestId,
    responses: impl IntoIterator<Item = (&'k [u8], Remembered)>,
) {
    let overlay = &mut batch.overlay;
    let log = &mut batch.pending.cached_meta.requests;
    let before = *log;
    for (key, response) in responses {
        let at = request_key(id.uuid, key);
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
pub(crate) fn remembers(
    overlay: &mut Overlay<'_>,
    id: &RequestId,
    key: Option<&Key>,
) -> Result<bool, StorageError> {
    Ok(recall(overlay, id, key)?.is_some())
}

/// Whether any request has been forgotten to make room.
pub(crate) fn has_forgotten(batch: &WriteBatch<'_>) -> bool {
    batch.pending.cached_meta.requests.first > log::Log::default().first
}

fn recall(
    overlay: &mut Overlay<'_>,
    id: &RequestId,
    key: Option<&Key>,
) -> Result<Option<([u8; 32], Remembered)>, StorageError> {
    let at = request_key(id.uuid, key.map(Key::as_bytes).unwrap_or_default());
    overlay.get(Family::Requests, &at)?.map(|raw| decode(&raw)).transpose()
}

/// Checks that every log entry has a response and that every response can be decoded.
pub(crate) fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    const ADVICE: &str = "a retried request may be rejected or applied a second time";
    let log = check.meta(meta::REQUESTS).unwrap_or_default();
    log::verify(check, Family::Requests, Some(log), ADVICE, |check, _, at| {
        if check.engine.get(Family::Requests, at)?.is_none() {
            check.found(Family::Requests, &describe(at), "the response is missing", ADVICE);
        }
        Ok(Some(1))
    })?;
    scan_while(check.engine, Family::Requests, &[log::ATTACHMENT], None, |at, raw| {
        check.done.requests += 1;
        check.decoded(Family::Requests, &describe(at), decode(raw), ADVICE);
        Ok(true)
    })
}

/// Formats a [`request_key`] for display.
fn describe(at: &[u8]) -> Vec<u8> {
    let Some(([_, uuid @ ..], key)) = at.split_first_chunk::<17>() else { return at.to_vec() };
    format!("{} {}", Uuid::from_bytes(*uuid), String::from_utf8_lossy(key)).trim_end().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::tests::{filled, plant};

    #[tokio::test]
    async fn verify_finds_missing_and_damaged_requests() {
        let (engine, _) = filled().await;
        let both = [("requests", "00000000-0000-0000-0000-000000000007 once"), ("requests", "")];
        let response = request_key(Uuid::from_u128(7), b"once");
        plant(&engine, Family::Requests, &response, None, &both);
        plant(&engine, Family::Requests, &response, Some(b"?"), &both);
        plant(&engine, Family::Requests, &log::entry_key(1), None, &both[1..]);
        plant(&engine, Family::Meta, meta::REQUESTS.as_bytes(), None, &both[1..]);
    }
}
