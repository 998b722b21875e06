//! `/copies`: waits until several nodes have the writes in `Kvs-Seen`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::request::Parts;
use axum::response::Json;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::http::extract::{Params, WaitParam, authenticate_with, bearer_token, seen_writes};
use crate::ops::{Error, Ops};
use kvs_client::api::Copies;
use kvs_client::api::schema::CopiesSchema;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct CopiesQuery {
    /// How many nodes must have the writes, including this one. The default is 2, which is also the
    /// most that a site can count.
    #[schemars(with = "CopiesSchema")]
    min: Option<String>,
    /// How long to wait, such as `30s`. The default is 5 seconds, and the limit 5 minutes.
    wait: WaitParam,
}

pub(in crate::http) async fn wait(
    State(ops): State<Arc<Ops>>,
    query: Result<Params<CopiesQuery>, Error>,
    parts: Parts,
) -> Result<Json<Copies>, Error> {
    // The usual extractor would spend the whole `wait` once more, on waiting for the writes.
    let caller = authenticate_with(&ops, &parts, bearer_token)?;
    let Params(CopiesQuery { min, wait }) = query?;
    let min = min.map_or(Ok(2), |text| text.parse()).ok().filter(|min| *min > 0);
    let min = min.ok_or_else(|| Error::bad("`min` must be a whole number of at least 1"))?;
    let writes = seen_writes(&parts.headers)?.ok_or_else(|| {
        Error::bad(
            "send the `Kvs-Seen` header from the response to the write that you are waiting for",
        )
    })?;
    Ok(Json(Copies { copies: ops.await_copies(&caller, &writes, min, wait.0).await? }))
}
