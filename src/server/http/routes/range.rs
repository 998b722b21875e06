//! `/ls/{prefix}`, `/scan/{prefix}` and `/diff/{prefix}`: all keys under a prefix.

use std::future::ready;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::header::{ETAG, VARY};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Json, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::envelope::{self, ContentForm};
use crate::http::extract::{
    AskedConsistency, At, Exact, Limit, Params, ReadPrefix, WaitParam, WriteHeaders, WritePrefix,
    prefers_ndjson, range_conditions,
};
use crate::http::respond::{self, JSON, NDJSON};
use crate::ops::{Answered, Error, Listing, Lists, Ops, Reserved, Scan, ScanStream};
use kvs_client::api::past::{DiffItem, DiffPage};
use kvs_client::api::{Child, Children, EndLine, Erased};
use kvs_core::model::{Condition, Key, Timestamp};
use kvs_store::{ChildEntry, ChildPlace, Page};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct ListQuery {
    limit: Limit,
    /// The `next` cursor from the previous page of the same prefix.
    after: Option<String>,
    consistency: AskedConsistency,
    wait: WaitParam,
}

pub(in crate::http) async fn list(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<ListQuery>,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let conditions = range_conditions(&headers, query.consistency, query.wait.0)?;
    let after = query.after.as_deref().map(parse_cursor).transpose()?;
    let listed = Lists::new(&ops, &caller)
        .children(&prefix, after.as_ref(), query.limit.0, &conditions)
        .await?;
    range_response(listed, |page| {
        let body = Children {
            prefix: prefix.as_str().to_owned(),
            children: page.items.iter().map(|it| child(&ops, it)).collect(),
            next: page.next.as_ref().map(encode_cursor),
        };
        ready(Ok(Json(body).into_response()))
    })
    .await
}

fn child(ops: &Ops, child: &ChildEntry) -> Child {
    let path = child.place.path().as_str();
    Child {
        name: path.rsplit_once('/').map_or(path, |(_, name)| name).to_owned(),
        kind: if child.version.is_some() { "key" } else { "dir" }.into(),
        uuid: child.version.map(|version| version.uuid),
        timestamp: child.version.map(|version| version.timestamp),
        unsent: child.dot.is_some_and(|dot| ops.is_unsent(dot)),
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct ScanQuery {
    limit: Limit,
    /// The `next` cursor from the previous page of the same prefix.
    after: Option<String>,
    /// Begins after this key, which must be under the prefix but need not exist.
    after_key: Option<String>,
    at: At,
    consistency: AskedConsistency,
    /// `true` includes the values. A page then ends early at `limits.body_bytes_max`.
    values: bool,
    exact: Exact,
    /// `values` returns a bare array of all values that are JSON, as Prometheus' `http_sd` expects.
    /// It has no pages, so it fails beyond `limits.body_bytes_max`.
    #[schemars(extend("const" = "values"))]
    format: Option<String>,
    /// `true` ends an NDJSON response with a line such as `{"end":true,"items":12}`. If that line
    /// is missing, the response was truncated.
    end: bool,
    wait: WaitParam,
}

pub(in crate::http) async fn scan(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<ScanQuery>,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let conditions = range_conditions(&headers, query.consistency, query.wait.0)?;
    let (mut after, at) = parse_scan_cursor(query.after.as_deref(), query.at.time(&ops)?)?;
    // A loop may go on sending it beside the cursor.
    if let Some(text) = &query.after_key {
        let key = Key::parse(text)?;
        if !prefix.covers(&key) {
            return Err(Error::bad("`after_key` must be a whole key under the prefix"));
        }
        after = after.max(Some(key));
    }
    let scan = Scan { prefix, after, limit: query.limit.0, with_values: query.values, at };
    let form = query.exact.form();
    let lists = Lists::new(&ops, &caller);
    let mut response = if let Some(format) = &query.format {
        if format != "values" {
            return Err(Error::bad("`format` must be `values` or omitted"));
        }
        if scan.after.is_some() || scan.limit.is_some() || query.end {
            return Err(Error::bad(
                "`format=values` has no pages; omit `limit`, `after` and `end`",
            ));
        }
        if scan.at.is_some() {
            return Err(Error::bad("`format=values` cannot be combined with `at`"));
        }
        let listed = lists.json_values(&scan.prefix, &conditions).await?;
        range_response(listed, array_response).await?
    } else if prefers_ndjson(&headers) {
        let scanned = lists.scan_stream(&scan, &conditions).await?;
        range_response(scanned, |stream| {
            Lines { stream, form, items: 0, needs_end: query.end }.respond()
        })
        .await?
    } else if query.end {
        return Err(Error::bad("`end` requires `Accept: application/x-ndjson`"));
    } else {
        let scanned = lists.scan(&scan, &conditions).await?;
        range_response(scanned, |page| page_response(&ops, scan, page, form)).await?
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("accept"));
    Ok(response)
}

async fn page_response(
    ops: &Ops,
    Scan { prefix, at, .. }: Scan,
    page: Reserved<Page>,
    form: ContentForm,
) -> Result<Response, Error> {
    let unsent: Vec<_> =
        page.value.items.iter().map(|(_, it)| ops.is_unsent(it.header.dot)).collect();
    let text = page.render(move |page, to| {
        // This is a `ScanPage`, written one item at a time.
        to.extend_from_slice(br#"{"prefix":"#);
        respond::write_json(&prefix.as_str(), to)?;
        to.extend_from_slice(br#","items":["#);
        for (item, unsent) in page.items.iter().zip(unsent) {
            envelope::write_item(item, (form, false), unsent, to).map_err(Error::internal)?;
            to.push(b',');
        }
        to.pop_if(|last| *last == b',');
        to.push(b']');
        if let Some(next) = &page.next {
            to.extend_from_slice(br#","next":"#);
            respond::write_json(&encode_scan_cursor(next.clone(), at), to)?;
        }
        to.push(b'}');
        Ok(())
    });
    Ok(respond::ok(JSON, text.await?))
}

async fn array_response(values: Reserved<Vec<Bytes>>) -> Result<Response, Error> {
    let text = values.render(|values, to| {
        to.push(b'[');
        for (index, value) in values.iter().enumerate() {
            if index > 0 {
                to.push(b',');
            }
            to.extend_from_slice(value);
        }
        to.push(b']');
        Ok(())
    });
    Ok(respond::ok(JSON, text.await?))
}

/// A scan as NDJSON.
struct Lines {
    stream: ScanStream,
    form: ContentForm,
    /// The number of lines so far.
    items: u64,
    needs_end: bool,
}

impl Lines {
    /// Once the response has begun, a failure can only reset the connection.
    async fn respond(mut self) -> Result<Response, Error> {
        // Rendering the first batch releases most of its memory, so do not wait for the client.
        let first = self.next().await?;
        let rest = stream::try_unfold(self, async |mut lines| {
            match lines.next().await {
                Ok(chunk) => Ok(chunk.map(|chunk| (chunk, lines))),
                Err(error) => {
                    tracing::error!(?error, "a scan failed partway; resetting the connection");
                    // Let hyper flush the buffered lines before the connection closes.
                    tokio::task::yield_now().await;
                    Err(error)
                }
            }
        });
        Ok(respond::ok(NDJSON, Body::from_stream(stream::iter(first.map(Ok)).chain(rest))))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        if let Some(batch) = self.stream.next().await? {
            self.items += batch.value.items.len() as u64;
            let form = self.form;
            let text = batch.render(move |batch, to| {
                for item in &batch.items {
                    envelope::write_item(item, (form, true), false, to).map_err(Error::internal)?;
                    to.push(b'\n');
                }
                Ok(())
            });
            return text.await.map(Some);
        }
        if !std::mem::take(&mut self.needs_end) {
            return Ok(None);
        }
        let mut line = Vec::new();
        respond::write_json(&EndLine { end: true, items: self.items }, &mut line)?;
        line.push(b'\n');
        Ok(Some(line.into()))
    }
}

/// Renders a range's content and adds its headers. Without content, the response is a 304.
async fn range_response<T, F: Future<Output = Result<Response, Error>>>(
    answer: Answered<Listing<T>>,
    render: impl FnOnce(T) -> F,
) -> Result<Response, Error> {
    let mut response = match answer.value.content {
        Some(content) => render(content).await?,
        None => StatusCode::NOT_MODIFIED.into_response(),
    };
    response.headers_mut().extend(answer.value.tag.map(|tag| (ETAG, respond::etag(tag))));
    Ok(respond::with_scope(respond::with_position(response, answer.position), answer.by))
}

/// Encodes the last item of a page. Directories get a trailing `/`.
fn encode_cursor(place: &ChildPlace) -> String {
    URL_SAFE_NO_PAD.encode(match place {
        ChildPlace::Key(key) => key.to_string(),
        ChildPlace::Dir(dir) => format!("{dir}/"),
    })
}

/// A cursor into the past has its time, so that a duration does not move from page to page.
fn encode_scan_cursor(key: Key, at: Option<Timestamp>) -> String {
    let time = at.map(|at| format!(".{}", at.micros()));
    encode_cursor(&ChildPlace::Key(key)) + &time.unwrap_or_default()
}

fn parse_scan_cursor(
    text: Option<&str>,
    asked: Option<Timestamp>,
) -> Result<(Option<Key>, Option<Timestamp>), Error> {
    let Some(text) = text else { return Ok((None, asked)) };
    let (place, at) = match text.split_once('.') {
        Some((place, micros)) => {
            let at = micros.parse().ok().and_then(|micros| Timestamp::new(micros).ok());
            (place, Some(at.ok_or(Error::BAD_CURSOR)?))
        }
        None => (text, asked),
    };
    let ChildPlace::Key(key) = parse_cursor(place)? else { return Err(Error::BAD_CURSOR) };
    Ok((Some(key), at))
}

fn parse_cursor(text: &str) -> Result<ChildPlace, Error> {
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| Error::BAD_CURSOR)?;
    let place = match bytes.strip_suffix(b"/") {
        Some(dir) => Key::from_bytes(dir).map(ChildPlace::Dir),
        None => Key::from_bytes(&bytes).map(ChildPlace::Key),
    };
    place.map_err(|_| Error::BAD_CURSOR)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct DiffQuery {
    /// The time to compare with, in RFC 3339 or as a duration ago, such as `2h`. Required.
    at: At,
    limit: Limit,
    /// The `next` cursor from the previous page of the same prefix.
    after: Option<String>,
    /// `true` includes the earlier values.
    values: bool,
    exact: Exact,
}

pub(in crate::http) async fn diff(
    State(ops): State<Arc<Ops>>,
    ReadPrefix(caller, prefix): ReadPrefix,
    Params(query): Params<DiffQuery>,
) -> Result<Response, Error> {
    let (after, at) = parse_scan_cursor(query.after.as_deref(), query.at.time(&ops)?)?;
    let scan = Scan { prefix, after, limit: query.limit.0, with_values: query.values, at };
    let at =
        at.ok_or(Error::bad("`at` is missing; pass a time, or a duration ago such as `2h`"))?;
    let form = query.exact.form();
    let text = ops.differences(&caller, &scan, at).await?.render(move |found, to| {
        let items = found.page.items.iter().map(|(key, it)| DiffItem {
            key: key.clone(),
            then: it.then.as_ref().map(|entry| envelope::of_entry(key, entry, form)),
            now: it.now.as_ref().map(|header| envelope::of_header(key, header)),
            unknown: it.is_unknown,
        });
        let body = DiffPage {
            prefix: scan.prefix.as_str().to_owned(),
            at: at.rfc3339(),
            earliest: found.earliest.rfc3339(),
            items: items.collect(),
            next: found.page.next.clone().map(|key| encode_scan_cursor(key, Some(at))),
        };
        respond::write_json(&body, to)
    });
    Ok(respond::ok(JSON, text.await?))
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct DeleteQuery {
    /// Must be `true` to delete every key with an empty prefix. Keys under `strong/` stay.
    all: bool,
}

pub(in crate::http) async fn delete(
    State(ops): State<Arc<Ops>>,
    WritePrefix(caller, prefix): WritePrefix,
    Params(query): Params<DeleteQuery>,
    headers: WriteHeaders,
) -> Result<Response, Error> {
    if prefix.as_str().is_empty() && !query.all {
        let detail = "this would delete every key; add a prefix, or confirm with `?all=true`";
        return Err(Error::bad(detail));
    }
    // Reject headers that have no effect here, since the client may be relying on them.
    let tags = match headers.conditions.as_slice() {
        [] => None,
        [Condition::Match(tags)] => Some(tags.clone()),
        _ => {
            return Err(Error::bad("a prefix delete does not support If-None-Match; use If-Match"));
        }
    };
    if headers.uuid.is_some() {
        return Err(Error::bad(
            "a prefix delete does not support Idempotency-Key; a retry deletes the remaining keys",
        ));
    }
    let (deleted, seen) = ops.delete_range(&caller, &(&prefix).into(), tags).await?;
    Ok(respond::with_seen(Json(Erased { deleted }).into_response(), &seen))
}
