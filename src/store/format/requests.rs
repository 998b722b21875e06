//! Remembered requests. A client that retries with the same uuid gets the original response.
//!
//! An accepted request is stored in the same transaction as its writes; rejections are not stored.
//! The response is a [`log`] attachment named `uuid, key`, and the log entry points to it so that
//! the oldest requests can be forgotten first. A transaction's response uses an empty key.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::check::Verifier;
use super::{codec, log, meta, scan_while};
use crate::engine::{Engine, Family, StorageError};
use crate::types::TxnDone;
use kvs_core::model::{Content, Receipt};

/// The allocation limit for decoding a response.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

pub(crate) fn request_key(uuid: Uuid, key: &[u8]) -> Vec<u8> {
    [&[log::ATTACHMENT], uuid.as_bytes().as_slice(), key].concat()
}

/// The inverse of [`request_key`], without the uuid.
pub(crate) fn key_of(name: &[u8]) -> &[u8] {
    name.get(1 + size_of::<Uuid>()..).unwrap_or_default()
}

/// Lists the names of up to `limit` committed responses, starting at `from`.
pub(crate) fn names(
    engine: &dyn Engine,
    from: &[u8],
    limit: usize,
) -> Result<Vec<Vec<u8>>, StorageError> {
    let mut names = Vec::new();
    scan_while(
        engine,
        Family::Requests,
        from.max([log::ATTACHMENT].as_slice()),
        None,
        |name, _| {
            names.push(name.to_vec());
            Ok(names.len() < limit)
        },
    )?;
    Ok(names)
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

pub(crate) fn decode(raw: &[u8]) -> Result<([u8; 32], Remembered), StorageError> {
    codec::decode::<_, RESPONSE_BYTES_MAX>("a remembered request", raw)
}

/// Checks that every log entry has a response and that every response can be decoded.
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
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
