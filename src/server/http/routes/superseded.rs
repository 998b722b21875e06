//! `/superseded/{prefix}`: writes that this node or a site accepted but that later lost a merge.

use std::sync::Arc;

use axum::extract::State;
use axum::response::{Json, Response};
use schemars::JsonSchema;
use serde::Deserialize;
use uuid::Uuid;

use crate::envelope::{self, ContentForm};
use crate::http::extract::{Exact, Limit, Params, ReportPrefix};
use crate::http::respond::{self, JSON};
use crate::ops::{Error, LossReport, LostWrites, Ops, ReportCursor};
use kvs_client::api::request::parse_uuid;
use kvs_client::api::schema::ReportCursorSchema;
use kvs_client::api::{Erased, SupersededBody, SupersededItem};
use kvs_core::model::Key;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct SupersededQuery {
    limit: Limit,
    /// The `next` cursor from a previous response. Defaults to the oldest report. After a member has
    /// restarted, it lists the unresolved reports of sites again.
    #[schemars(with = "ReportCursorSchema")]
    since: Option<String>,
    exact: Exact,
}

pub(in crate::http) async fn list(
    State(ops): State<Arc<Ops>>,
    ReportPrefix(caller, prefix): ReportPrefix,
    Params(query): Params<SupersededQuery>,
) -> Result<Response, Error> {
    let since = query.since.as_deref().map(ReportCursor::parse).transpose()?;
    let page = LostWrites::new(&ops).list(&caller, &prefix, since, query.limit.0).await?;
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

fn describe(report: &LossReport, form: ContentForm) -> SupersededItem<'_> {
    let item = envelope::superseded(&report.writes, form);
    SupersededItem { site: report.site.clone(), unverified: report.is_unverified, ..item }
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
    let invalid = Error::bad("`uuid` is missing or invalid; pass the uuid of the lost write");
    let uuid = query.uuid.as_deref().and_then(parse_uuid).ok_or(invalid)?;
    let deleted = LostWrites::new(&ops).dismiss(&caller, key, uuid, query.site).await?;
    Ok(Json(Erased { deleted }))
}
