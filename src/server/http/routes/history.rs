//! `/history/{key}`: the revisions of a key that this node has seen.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::{ETAG, LAST_MODIFIED};
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;
use uuid::Uuid;

use crate::envelope;
use crate::http::extract::{Exact, Limit, Params, ReadKey};
use crate::http::respond::{self, JSON};
use crate::ops::{Caller, Error, Ops};
use kvs_client::api::request::parse_uuid;
use kvs_client::api::{History, RevisionBody};
use kvs_core::model::Key;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct HistoryQuery {
    limit: Limit,
    /// Returns this revision's raw value instead of the list.
    #[schemars(with = "Uuid")]
    uuid: Option<String>,
    exact: Exact,
}

pub(in crate::http) async fn history(
    State(ops): State<Arc<Ops>>,
    ReadKey(caller, key): ReadKey,
    Params(query): Params<HistoryQuery>,
) -> Result<Response, Error> {
    if let Some(uuid) = &query.uuid {
        if query.limit.0.is_some() {
            return Err(Error::bad("`limit` cannot be used with `uuid`"));
        }
        let invalid = Error::bad("`uuid` must be the uuid of a revision listed by `/history`");
        return revision(&ops, &caller, &key, parse_uuid(uuid).ok_or(invalid)?).await;
    }
    let revisions = ops.history(&caller, &key, query.limit.0).await?;
    let form = query.exact.form();
    let unsent: Vec<_> = revisions.value.iter().map(|it| ops.is_unsent(it.header.dot)).collect();
    let text = revisions.render(move |revisions, to| {
        let revisions = revisions
            .iter()
            .zip(unsent)
            .map(|(it, unsent)| RevisionBody { unsent, ..envelope::revision(it, form) })
            .collect();
        respond::write_json(&History { key, revisions }, to)
    });
    Ok(respond::ok(JSON, text.await?))
}

async fn revision(ops: &Ops, caller: &Caller, key: &Key, uuid: Uuid) -> Result<Response, Error> {
    let found = ops.revision(caller, key, uuid).await?;
    let mut headers = respond::value_headers(&found.value.header, ops.clock().now());
    // The URL already identifies the version, so cache validators are unnecessary.
    headers.remove(ETAG);
    headers.remove(LAST_MODIFIED);
    Ok(respond::response(StatusCode::OK, headers, found.into_bytes()))
}
