//! `/superseded/{prefix}`, `/resolve/{key}` and `/merge`: writes that a node accepted but that later
//! lost a merge, and what to do about them.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{IntoResponse as _, Json, Response};
use schemars::JsonSchema;
use serde::Deserialize;
use uuid::Uuid;

use crate::envelope::{self, ContentForm};
use crate::http::extract::{
    Exact, Limit, NoParams, Params, ReportPrefix, RequestBody, SwapKey, WriteHeaders,
};
use crate::http::respond::{self, JSON, ProblemResponse};
use crate::ops::{Caller, Error, NamedReport, Ops, Reports, Right, Seen, WriteOptions};
use kvs_client::api::reports::Resolved;
use kvs_client::api::request::parse_uuid;
use kvs_client::api::schema::ReportCursorSchema;
use kvs_client::api::{Erased, SupersededBody, SupersededItem};
use kvs_core::model::Key;
use kvs_store::Write;
use kvs_store::feed::FeedPosition;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct SupersededQuery {
    limit: Limit,
    /// The `next` cursor from a previous response. Defaults to the oldest report. After a node has
    /// restarted, it lists the unresolved reports again.
    #[schemars(with = "ReportCursorSchema")]
    since: Option<String>,
    exact: Exact,
}

pub(in crate::http) async fn list(
    State(ops): State<Arc<Ops>>,
    ReportPrefix(caller, prefix): ReportPrefix,
    Params(query): Params<SupersededQuery>,
) -> Result<Response, Error> {
    let since = query.since.as_deref().map(parse_cursor).transpose()?;
    let page = Reports::new(&ops).list(&caller, &prefix, since, query.limit.0).await?;
    let form = query.exact.form();
    let text = page.render(move |page, to| {
        let body = SupersededBody {
            items: page.items.iter().map(|item| describe(item, form)).collect(),
            next: page.next.to_string(),
            truncated: page.truncated,
        };
        respond::write_json(&body, to)
    });
    Ok(respond::ok(JSON, text.await?))
}

/// A client may come from a member of 0.6.0, whose cursors have a second part.
fn parse_cursor(text: &str) -> Result<FeedPosition, Error> {
    text.split('_').next().and_then(FeedPosition::parse).ok_or(Error::BAD_CURSOR)
}

fn describe(report: &NamedReport, form: ContentForm) -> SupersededItem<'_> {
    let item = envelope::superseded(&report.report, form);
    SupersededItem {
        site: report.site.clone(),
        member: report.member.clone(),
        lost_by: report.lost_by.clone(),
        won_by: report.won_by.clone(),
        unverified: report.is_unverified,
        ..item
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct DismissQuery {
    /// The uuid of the lost write. Required.
    #[schemars(with = "Uuid")]
    uuid: Option<String>,
    /// Removes only this site's report. Pass the report's `site` if it has one, so that a forged
    /// report cannot take a real one with it.
    site: Option<String>,
}

pub(in crate::http) async fn dismiss(
    State(ops): State<Arc<Ops>>,
    ReportPrefix(caller, path): ReportPrefix,
    Params(query): Params<DismissQuery>,
) -> Result<Json<Erased>, Error> {
    let key = Key::parse(path.as_str())?;
    let uuid = lost_uuid(query.uuid.as_deref())?;
    let deleted = Reports::new(&ops).dismiss(&caller, key, uuid, query.site).await?;
    Ok(Json(Erased { deleted }))
}

fn lost_uuid(text: Option<&str>) -> Result<Uuid, Error> {
    let invalid = Error::bad("`uuid` is missing or invalid; pass the uuid of the lost write");
    text.and_then(parse_uuid).ok_or(invalid)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct ResolveQuery {
    /// The uuid of the lost write. Required.
    #[schemars(with = "Uuid")]
    uuid: Option<String>,
    /// The report's `site`, if it has one.
    site: Option<String>,
    exact: Exact,
}

pub(in crate::http) async fn resolve(
    State(ops): State<Arc<Ops>>,
    SwapKey(caller, key): SwapKey,
    Params(query): Params<ResolveQuery>,
    headers: WriteHeaders,
    body: RequestBody,
) -> Result<Response, ProblemResponse> {
    caller.check(&key, Right::WRITE)?;
    headers.check_unconditional("expected")?;
    let report = (lost_uuid(query.uuid.as_deref())?, query.site);
    let (swap, body) = body.swap(&caller).await?;
    let uuid = headers.uuid_or(swap.uuid)?;
    let write = Write { key, change: swap.change, conditions: vec![swap.condition], uuid };
    let options = WriteOptions { is_retry: headers.is_retry, body, ..WriteOptions::default() };
    let written = Reports::new(&ops).resolve(&caller, write, report, options).await;
    let written = written.map_err(|error| ProblemResponse::of_swap(error, query.exact.form()))?;
    let response = Json(Resolved { written: written.is_some() }).into_response();
    Ok(match written {
        Some(dot) => respond::with_seen(response, &Seen::of(dot)),
        None => response,
    })
}

pub(in crate::http) async fn merge(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Response, Error> {
    caller.check_token()?;
    let (merged, _permit) = body.merged(&caller).await?;
    let text = Reports::new(&ops).reserve(&caller, merged).await?.render(|merged, to| {
        to.extend_from_slice(merged.as_bytes());
        Ok(())
    });
    Ok(respond::ok(JSON, text.await?))
}
