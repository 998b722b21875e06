//! `POST /batch`: many independent reads or writes.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::envelope::{self, ContentForm};
use crate::http::extract::{Exact, Params, RequestBody, WriteHeaders};
use crate::http::respond::{self, JSON, ProblemResponse};
use crate::ops::{BatchDone, Caller, Error, Intent, KeyDone, Ops, WriteOptions};
use kvs_client::api::batch::{BatchOutcome, BatchResult};
use kvs_client::api::{Envelope, Written};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct BatchQuery {
    exact: Exact,
}

pub(in crate::http) async fn batch(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    Params(query): Params<BatchQuery>,
    headers: WriteHeaders,
    body: RequestBody,
) -> Result<Response, Error> {
    ops.admit(&caller, Intent::Txn)?;
    headers.check_unconditional("expected")?;
    let (batch, body) = body.batch(&caller, headers.uuid).await?;
    let options = WriteOptions { is_retry: headers.is_retry, body, ..WriteOptions::default() };
    let BatchDone { results, seen, logged } = ops.batch(&caller, batch, options).await?;
    let form = query.exact.form();
    let text = results.render(move |results, to| {
        let results = results.iter().map(|it| result(it.as_ref(), form)).collect();
        respond::write_json(&BatchOutcome { results }, to)
    });
    let mut response = respond::ok(JSON, text.await?);
    if let Some(error) = logged {
        ProblemResponse::attach_error(&mut response, error);
    }
    Ok(match seen {
        Some(seen) => respond::with_seen(response, &seen),
        None => response,
    })
}

fn result<'a>(done: Result<&'a KeyDone, &'a Error>, form: ContentForm) -> BatchResult<'a> {
    match done {
        Ok(KeyDone::Got { key, entry, is_unsent }) => {
            let envelope = Envelope { unsent: *is_unsent, ..envelope::of_entry(key, entry, form) };
            BatchResult::Get(Box::new(envelope))
        }
        Ok(KeyDone::Written { key, receipt, is_delete: false }) => {
            BatchResult::Put(envelope::written(key.clone(), receipt))
        }
        Ok(KeyDone::Written { key, receipt, is_delete: true }) => BatchResult::Delete(Written {
            deleted: true,
            ..envelope::written(key.clone(), receipt)
        }),
        Err(error) => BatchResult::Error(Box::new(respond::describe(error, form, false))),
    }
}
