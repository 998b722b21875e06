//! `/superseded/{prefix}`: writes that this node accepted but that later lost a merge.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{Json, Response};
use schemars::JsonSchema;
use serde::Deserialize;
use uuid::Uuid;

use crate::api::request::parse_uuid;
use crate::api::schema::PositionSchema;
use crate::api::{Erased, SupersededItem, SupersededPage};
use crate::http::extract::{Exact, Limit, Params, ReadPrefix, WritePrefix};
use crate::http::respond::{self, JSON};
use crate::model::Key;
use crate::ops::{Error, Ops};
use crate::store::feed::FeedPosition;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct SupersededQuery {
    limit: Limit,
    /// The `next` cursor from a previous response. Defaults to the oldest report.
    #[schemars(with = "PositionSchema")]
    since: Option<String>,
    exact: Exact,
}

pub(in crate::http) async fn list(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<SupersededQuery>,
) -> Result<Response, Error> {
    let since = query.since.as_deref().map(parse_position).transpose()?;
    let page = ops.superseded(&caller, &prefix, since, query.limit.0).await?;
    let form = query.exact.form();
    let text = ops.render(page, move |page, to| {
        let body = SupersededPage {
            items: page.items.iter().map(|item| SupersededItem::of(item, form)).collect(),
            next: page.next.to_string(),
            truncated: page.truncated,
        };
        respond::write_json(&body, to)
    });
    Ok(respond::ok(JSON, text.await?))
}

pub(super) fn parse_position(text: &str) -> Result<FeedPosition, Error> {
    FeedPosition::parse(text).ok_or(Error::BAD_CURSOR)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct DismissQuery {
    /// The uuid of the lost write. Required.
    #[schemars(with = "Uuid")]
    uuid: Option<String>,
}

pub(in crate::http) async fn dismiss(
    State(ops): State<Arc<Ops>>,
    // `WriteKey` would also admit a `cas` token that sends a conditional header.
    WritePrefix(caller, path): WritePrefix,
    Params(query): Params<DismissQuery>,
) -> Result<Json<Erased>, Error> {
    let key = Key::parse(path.as_str())?;
    let invalid = Error::bad("`uuid` is missing or invalid; pass the uuid of the lost write");
    let uuid = query.uuid.as_deref().and_then(parse_uuid).ok_or(invalid)?;
    Ok(Json(Erased { deleted: ops.dismiss_superseded(&caller, key, uuid).await? }))
}
