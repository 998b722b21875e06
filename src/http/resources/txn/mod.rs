//! `POST /txn`: atomic compares, writes and reads on several keys.

mod request;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;

use super::operation::{
    BODY_ERRORS, Endpoint, IDEMPOTENCY_KEY, KEY_ERRORS, PATCH_ERRORS, Payload, Reply, WRITE_ERRORS,
    endpoint,
};
use crate::api::{Envelope, TxnOutcome, TxnResult};
use crate::http::access::{Grant, Right};
use crate::http::answer::envelope::{self, ContentForm};
use crate::http::answer::error::Error;
use crate::http::answer::{self, CONTENT_FACTOR, REVISION_BYTES_MAX, envelope_text_bytes};
use crate::http::request::query::{EXACT, Query};
use crate::http::request::{body, headers, retry};
use crate::http::server::detached;
use crate::http::server::hold::{AskedWait, WAIT, Waiting};
use crate::http::server::limits::{AnswerPermit, BodyPermit};
use crate::http::state::{App, LISTS_MAX};
use crate::model::{Key, Version};
use crate::store::{Change, Operation, OperationResult, Store, Txn, TxnDone, WriteError};
use request::TxnBody;

/// Read limits for a transaction's first attempts. Most transactions read little, and reserving
/// the maximum for each would make them queue for memory. An attempt that exceeds its limit has no
/// effect and is retried with the next one, up to `limits.body_bytes_max`.
const CONTENT_BYTES_STEPS: [usize; 2] = [16 << 10, 1 << 20];
/// The read limit with `wait`. It is low because the memory stays reserved while waiting.
const WAITING_CONTENT_BYTES: usize = 64 << 10;
/// The maximum size of a write's result without its key.
const WRITTEN_BYTES_MAX: usize = 256;
/// In the worst case, JSON escapes each byte of a key as six characters.
const KEY_TEXT_FACTOR: usize = 6;

pub(crate) static TXN: Endpoint = Endpoint {
    summary: "Checks conditions, then writes and reads several keys. The transaction is atomic on \
              this node only, so send all clients of these keys to one node.",
    query: &[&EXACT, &WAIT],
    headers: &[&IDEMPOTENCY_KEY],
    body: Some(Payload::json::<TxnBody<'_>>(
        r#"{"compare":[{"key":"app/config","expected":{"exists":true}}],
            "success":[{"put":{"key":"app/new","data":{"b":2},"ttl":"1h"}},
            {"delete":{"key":"app/old"}},{"get":{"key":"app/config"}}],
            "failure":[{"get":{"key":"app/old"}}]}"#,
    )),
    answers: &[Reply::json::<TxnOutcome<'_>>("Either `success` or `failure` ran and is durable.")],
    errors: &[KEY_ERRORS, BODY_ERRORS, WRITE_ERRORS, PATCH_ERRORS],
    example: r#"{"succeeded":true,"failed":[],"results":[{"put":{"key":"app/new",
        "uuid":"0d6a3c1e-8c0f-4e0e-a6f0-2f4f7f0c7d3b","timestamp":1700000000000002}},
        {"delete":{"key":"app/old","deleted":false}},{"get":{"key":"app/config",
        "uuid":"6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10","timestamp":1700000000000001,
        "origin":"c5a8b1de-59a4-4d3e-8a51-6f0a3c1d2e4f",
        "origin_joined_at":"2023-11-01T00:00:00.000000Z","parent":null,"expires_at":null,
        "content_type":"application/json","size":7,"data":{"a":1}}}]}"#,
    ..endpoint("txn", Right::Body, |app, request| Box::pin(txn(app, request)))
};

async fn txn(app: &Arc<App>, request: Request) -> Result<Response, Error> {
    let mut query = Query::parse(TXN.query, request.uri().query())?;
    let form = query.take(&EXACT)?.unwrap_or_default();
    let grant = Grant::of(request.extensions());
    let asked = AskedWait::take(&mut query, request.extensions())?;
    query.finish()?;
    headers::check_supported(request.headers())?;
    headers::check_unconditional(request.headers(), "compare")?;
    let request_id = retry::header(request.headers())?;
    headers::check_encoding(request.headers())?;
    app.check_serving()?;
    let store = app.store_for(&request);
    let config = Arc::clone(&app.state.config);
    let entries_max = LISTS_MAX * config.limits.txn_operations_max;
    let parse = move |body: &Bytes| request::parse(body, &config.limits);
    let (mut txn, permit) = body::parsed(app, request, entries_max, parse).await?;
    app.check_cas(!txn.compare.is_empty() || tests(&txn))?;
    grant.check_txn(&txn)?;
    for operation in txn.success.iter_mut().chain(&mut txn.failure) {
        if let Operation::Write(key, Change::Patch(patch)) = operation {
            patch.is_blind = !grant.reads(key);
        }
    }
    txn.uuid = retry::agreed(request_id, txn.uuid)?;
    let size = txn.content_bytes() + if reads(&txn) { WAITING_CONTENT_BYTES } else { 0 };
    let has_conditions = !txn.compare.is_empty() || txn.success.iter().any(Operation::has_test);
    let (keys, done, permit) = match app.may_wait(asked, has_conditions, size)? {
        Some(waiting) => {
            drop(permit);
            submit_waiting(&store, txn, &waiting).await
        }
        None => detached::to_its_end(app, submit(Arc::clone(app), store, txn, permit)).await,
    }?;
    let size = text_bytes(&done, &keys);
    let text = move || {
        let results = keys.iter().zip(&done.results);
        let results =
            results.map(|(key, r)| result(key.clone(), r, grant.shows(key, form))).collect();
        let (succeeded, failed) = (done.failed.is_empty(), done.failed.clone());
        answer::to_json(&TxnOutcome { succeeded, failed, results }, size)
    };
    app.large_json(size, permit, text).await
}

/// Reserves memory for the response and runs the transaction. Returns the keys of the operations
/// that ran, their results and the reservation.
async fn submit(
    app: Arc<App>,
    store: Store,
    txn: Txn,
    body_permit: BodyPermit,
) -> Result<(Vec<Key>, TxnDone, Option<AnswerPermit>), Error> {
    let most = app.state.config.limits.body_bytes_max;
    let (results_bytes, reads) = (results_bytes_max(&txn), reads(&txn));
    let steps = CONTENT_BYTES_STEPS.into_iter().filter(|step| reads && *step < most);
    for content_bytes_max in steps.chain([most]) {
        let content = if reads { CONTENT_FACTOR * content_bytes_max } else { 0 };
        let permit = app.answers.permit(body_permit.client, content + results_bytes).await?;
        let attempt = Txn { content_bytes_max, ..txn.clone() };
        match store.txn(attempt).await {
            Ok(done) => {
                let keys = keys(&txn, done.failed.is_empty());
                drop(body_permit);
                return Ok((keys, done, permit));
            }
            Err(WriteError::ContentTooLarge) if content_bytes_max < most => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(WriteError::ContentTooLarge.into())
}

/// Runs a transaction that waits for its compares. It is canceled if the client disconnects first.
async fn submit_waiting(
    store: &Store,
    txn: Txn,
    waiting: &Waiting,
) -> Result<(Vec<Key>, TxnDone, Option<AnswerPermit>), Error> {
    let txn = Txn { content_bytes_max: WAITING_CONTENT_BYTES, ..txn };
    let done = waiting.decide(|wait| store.txn_within(txn.clone(), Some(wait))).await?;
    let done = done.map_err(|error| match error {
        WriteError::ContentTooLarge => Error::bad(
            "a transaction with `wait` can read, patch or compare at most 64 KiB; \
                        split it or omit `wait`",
        ),
        error => error.into(),
    })?;
    Ok((keys(&txn, done.failed.is_empty()), done, None))
}

/// Whether the response can contain values.
fn reads(txn: &Txn) -> bool {
    let returns_value = |operation: &Operation| {
        matches!(operation, Operation::Get(_) | Operation::Write(_, Change::Patch(_)))
    };
    txn.success.iter().chain(&txn.failure).any(returns_value)
}

/// Whether any patch has a `test` operation.
fn tests(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(Operation::has_test)
}

/// Returns the keys of the operations that ran, in order.
fn keys(txn: &Txn, succeeded: bool) -> Vec<Key> {
    let done = if succeeded { &txn.success } else { &txn.failure };
    done.iter().map(|operation| operation.key().clone()).collect()
}

fn result(key: Key, result: &OperationResult, form: ContentForm) -> TxnResult<'_> {
    match result {
        &OperationResult::Put(uuid, timestamp) => TxnResult::Put { key, uuid, timestamp },
        &OperationResult::Deleted(deleted) => TxnResult::Delete { key, deleted },
        OperationResult::Got(entry) => {
            TxnResult::Get(entry.as_deref().map(|e| Box::new(Envelope::of_read(&key, e, form))))
        }
        OperationResult::Patched(entry) => {
            let Version { uuid, timestamp, .. } = entry.header.version;
            let data = envelope::patched(entry.body.as_ref(), form);
            TxnResult::Patch { key, uuid, timestamp, omitted: data.is_none(), data }
        }
    }
}

/// Estimates the size of the serialized response.
fn text_bytes(done: &TxnDone, keys: &[Key]) -> usize {
    let result = |(key, result): (&Key, &OperationResult)| {
        let bytes = match result {
            OperationResult::Got(_) | OperationResult::Patched(_) => {
                envelope_text_bytes(result.content_bytes())
            }
            OperationResult::Put(..) | OperationResult::Deleted(_) => WRITTEN_BYTES_MAX,
        };
        key.as_str().len() + bytes
    };
    WRITTEN_BYTES_MAX + keys.iter().zip(&done.results).map(result).sum::<usize>()
}

/// Returns an upper bound on the size of the results, excluding values.
fn results_bytes_max(txn: &Txn) -> usize {
    let bytes = |operations: &[Operation]| -> usize {
        let one = |operation: &Operation| {
            let key = KEY_TEXT_FACTOR * operation.key().as_str().len();
            match operation {
                Operation::Get(_) => REVISION_BYTES_MAX + key,
                Operation::Write(..) => WRITTEN_BYTES_MAX + key,
            }
        };
        operations.iter().map(one).sum()
    };
    bytes(&txn.success).max(bytes(&txn.failure))
}
