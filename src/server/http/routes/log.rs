//! `/log/{prefix}` and `/ack`: the ordered log. `/complete/{prefix}`: whether sites have more to send.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Json, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::envelope;
use crate::http::extract::{
    AppendPrefix, Exact, Limit, NoParams, Params, ReadPrefix, RequestBody, WaitParam, WriteHeaders,
};
use crate::http::respond::{self, JSON};
use crate::ops::{Caller, Error, Intent, LogOptions, Ops, WriteOptions};
use kvs_client::api::Erased;
use kvs_client::api::log::{Completeness, Gap, LogEntry, LogPage};
use kvs_client::api::schema::WaitSchema;
use kvs_core::model::log::EntryId;
use kvs_core::model::{Key, duration, time};
use kvs_store::Lifetime;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct AppendQuery {
    /// How long to wait for the writes in `Kvs-Seen`, such as `30s`.
    wait: WaitParam,
}

pub(in crate::http) async fn append(
    State(ops): State<Arc<Ops>>,
    AppendPrefix(caller, folder): AppendPrefix,
    _: Params<AppendQuery>,
    headers: WriteHeaders,
    body: RequestBody,
) -> Result<Response, Error> {
    if !headers.conditions.is_empty() {
        return Err(Error::bad("an append has no conditions; make it a step of a transaction"));
    }
    let (change, body) = body.put(&caller, Lifetime::Unbounded).await?;
    let options = WriteOptions { is_retry: headers.is_retry, body, ..WriteOptions::default() };
    let (key, receipt) = ops.append(&caller, (folder, change, headers.uuid), options).await?;
    respond::written(StatusCode::CREATED, &envelope::written(key, &receipt), receipt.dot)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct ReadQuery {
    limit: Limit,
    /// The `next` of the previous page, from any member.
    after: Option<String>,
    /// How long to wait while there is no entry, such as `30s`. The limit is 5 minutes.
    wait: WaitParam,
    /// How long a gap holds up its writer before it is reported. The default is a minute, and the
    /// limit a day. `0` reports it at once.
    #[schemars(with = "WaitSchema")]
    gap_wait: Option<String>,
    exact: Exact,
}

pub(in crate::http) async fn read(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<ReadQuery>,
) -> Result<Response, Error> {
    let decode = |text| String::from_utf8(URL_SAFE_NO_PAD.decode(text).ok()?).ok();
    let after =
        query.after.as_ref().map(|text| decode(text).ok_or(Error::BAD_CURSOR)).transpose()?;
    let gap_wait = query.gap_wait.as_deref().map(|text| match text {
        "0" | "0s" | "0ms" => Ok(std::time::Duration::ZERO),
        _ => duration::parse(text).map_err(|why| Error::bad(why.to_string()).at("gap_wait")),
    });
    let (limit, wait, gap_wait) = (query.limit.0, query.wait.0, gap_wait.transpose()?);
    let page = ops.read_log(&caller, &prefix, LogOptions { after, limit, wait, gap_wait }).await?;
    let text = page.render(move |page, to| {
        let entries = page.entries.iter().map(|(key, entry, notice)| {
            let gaps = notice.gaps.iter().map(|gap| Gap {
                first: format!("{}{}", writer_of(key), gap.first),
                count: gap.count,
            });
            let value = envelope::of_entry(key, entry, query.exact.form());
            LogEntry { value, late: notice.is_late, missing: gaps.collect() }
        });
        let last = page.entries.last().map(|(key, ..)| URL_SAFE_NO_PAD.encode(writer_of(key)));
        let next = last.or(query.after).unwrap_or_default();
        respond::write_json(&LogPage { entries: entries.collect(), held: page.is_held, next }, to)
    });
    Ok(respond::ok(JSON, text.await?))
}

fn writer_of(key: &Key) -> &str {
    EntryId::parse(key).map_or("", |id| id.writer)
}

pub(in crate::http) async fn acknowledge(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    _: Params<NoParams>,
    body: RequestBody,
) -> Result<Response, Error> {
    ops.admit(&caller, Intent::Txn)?;
    let (keys, body) = body.ack(&caller).await?;
    let options = WriteOptions { body, ..WriteOptions::default() };
    let (deleted, seen) = ops.acknowledge(&caller, keys, options).await?;
    Ok(respond::with_seen(Json(Erased { deleted }).into_response(), &seen))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct CompleteQuery {
    /// A time in RFC 3339, or a duration ago such as `2h`. The default is now.
    until: Option<String>,
    /// How long to wait until no site is behind, such as `30s`. The limit is 5 minutes.
    wait: WaitParam,
}

pub(in crate::http) async fn complete(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<CompleteQuery>,
) -> Result<Json<Completeness>, Error> {
    let until = time::parse(query.until.as_deref().unwrap_or("now"), ops.clock().now(), None);
    let until = until.map_err(|why| Error::bad(why).at("until"))?;
    ops.completeness(&caller, &prefix, until, query.wait.0).await.map(Json)
}
