//! `POST /cas/{key}`: compare-and-swap.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;

use super::kv::WriteQuery;
use crate::envelope;
use crate::http::extract::{Params, RequestBody, SwapKey, WriteHeaders};
use crate::http::respond::{self, ProblemResponse};
use crate::ops::{Error, Extra, Ops};
use kvs_client::api::code::{TIED_TIMESTAMP, WRONG_FORM};
use kvs_client::api::{Previous, Written};
use kvs_core::model::{Condition, Expected};
use kvs_store::Write;

pub(in crate::http) async fn swap(
    State(ops): State<Arc<Ops>>,
    SwapKey(caller, key): SwapKey,
    Params(query): Params<WriteQuery>,
    headers: WriteHeaders,
    body: RequestBody,
) -> Result<Response, ProblemResponse> {
    headers.check_unconditional("expected")?;
    let (swap, permit) = body.swap(&caller).await?;
    let write = Write {
        key: key.clone(),
        change: swap.change,
        conditions: vec![swap.condition.clone()],
        uuid: headers.uuid_or(swap.uuid)?,
    };
    let written = ops.write(&caller, write, query.options(headers.is_retry, permit)).await;
    let written = written.map_err(|error| {
        ProblemResponse::of_swap(explain_mismatch(error, &swap.condition), query.exact.form())
    })?;
    let previous = written.previous.map(|(uuid, timestamp)| Previous { uuid, timestamp });
    let body =
        Written { swapped: true, previous: Some(previous), ..envelope::written(key, &written) };
    Ok(respond::written(StatusCode::OK, &body, written.dot)?)
}

/// Explains a rejection whose `current` may look just like the expected value.
fn explain_mismatch(mut error: Error, condition: &Condition) -> Error {
    let (Condition::Expect(expected), Extra::Condition(failed)) = (condition, &error.extra) else {
        return error;
    };
    let Some((_, current)) = &failed.current else { return error };
    let body = current.body.as_ref().filter(|_| !failed.is_hidden);
    if *expected == Expected::Timestamp(current.header.version.timestamp) {
        error.detail = TIED_TIMESTAMP.into();
    } else if let Some(why) = body.and_then(|body| expected.wrong_form(body)) {
        error.detail = format!("{WRONG_FORM}{why}").into();
    }
    error
}
