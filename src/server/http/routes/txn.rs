//! `POST /txn`: atomic compares, writes and reads on several keys.

use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::http::HeaderMap;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::envelope::{self, ContentForm};
use crate::http::extract::{Exact, Params, RequestBody, WaitParam, WriteHeaders, seen_writes};
use crate::http::relay::Relay;
use crate::http::respond::{self, JSON};
use crate::ops::{Caller, Error, Intent, Ops, WriteOptions};
use kvs_client::api::{TxnOutcome, TxnResult};
use kvs_core::model::{Key, Version};
use kvs_store::OperationResult;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct TxnQuery {
    exact: Exact,
    wait: WaitParam,
}

pub(in crate::http) async fn txn(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    Params(query): Params<TxnQuery>,
    headers: WriteHeaders,
    all_headers: HeaderMap,
    relay: Option<Extension<Relay>>,
    body: RequestBody,
) -> Result<Response, Error> {
    ops.admit(&caller, Intent::Txn)?;
    headers.check_unconditional("compare")?;
    let ((mut txn, text), permit) = body.txn(&caller).await?;
    if let Some(Extension(relay)) = relay
        && txn.keys().next().is_some()
        && txn.keys().all(Key::is_strong)
    {
        caller.check_txn(&txn)?;
        let is_write = !txn.is_read_only();
        return Box::pin(relay.send(&ops, &caller, &text, is_write)).await;
    }
    drop(text);
    txn.uuid = headers.uuid_or(txn.uuid)?;
    let options =
        WriteOptions { wait: query.wait.0, queue: false, is_retry: headers.is_retry, body: permit };
    let earlier = seen_writes(&all_headers)?.unwrap_or_default();
    let outcome = ops.txn(&caller, txn, earlier, options).await?;
    let seen = outcome.value.seen.clone();
    let form = query.exact.form();
    let text = outcome.render(move |outcome, to| {
        let body = TxnOutcome {
            succeeded: outcome.failed.is_empty(),
            failed: outcome.failed.clone(),
            results: outcome
                .results
                .iter()
                .map(|(key, it)| result(key.clone(), it, form))
                .collect(),
        };
        respond::write_json(&body, to)
    });
    Ok(respond::with_seen(respond::ok(JSON, text.await?), &seen))
}

fn result(key: Key, result: &OperationResult, form: ContentForm) -> TxnResult<'_> {
    match result {
        &OperationResult::Put(uuid, timestamp) => TxnResult::Put { key, uuid, timestamp },
        OperationResult::Appended(_, receipt) => {
            TxnResult::Append { key, uuid: receipt.uuid, timestamp: receipt.timestamp }
        }
        &OperationResult::Deleted(deleted) => TxnResult::Delete { key, deleted },
        OperationResult::Got(entry) => {
            TxnResult::Get(entry.as_deref().map(|e| Box::new(envelope::of_read(&key, e, form))))
        }
        OperationResult::Patched(entry) => {
            let Version { uuid, timestamp, .. } = entry.header.version;
            let data = envelope::patch_result(entry.body.as_ref());
            TxnResult::Patch { key, uuid, timestamp, omitted: data.is_none(), data }
        }
    }
}
