//! `/kv/{key}` and `/touch/{key}`: reading and writing one key.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::envelope::{self, ContentForm};
use crate::http::extract::{
    AskedConsistency, At, Exact, Params, PatchTtl, ReadHeaders, ReadKey, RequestBody, TouchTtl,
    Ttl, WaitParam, WriteHeaders, WriteKey, byte_range,
};
use crate::http::respond::{self, JSON, ProblemResponse};
use crate::ops::{
    BodyPermit, Caller, Consistency, Error, Ops, Read, ReadOutcome, Reserved, ResponseContent,
    WriteOptions,
};
use kvs_client::api::{Envelope, Written};
use kvs_core::model::{Key, Timestamp};
use kvs_store::{Change, Entry, Lifetime, Write};

const BYTES: HeaderValue = HeaderValue::from_static("bytes");

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct GetQuery {
    /// `envelope` returns the value and its version as JSON.
    #[schemars(extend("const" = "envelope"))]
    format: Option<String>,
    at: At,
    consistency: AskedConsistency,
    exact: Exact,
    wait: WaitParam,
}

pub(in crate::http) async fn get(
    State(ops): State<Arc<Ops>>,
    ReadKey(caller, key): ReadKey,
    Params(query): Params<GetQuery>,
    ReadHeaders { conditions, weak }: ReadHeaders,
    request: Request,
) -> Result<Response, ProblemResponse> {
    let load = match query.format.as_deref() {
        None if request.method() == Method::HEAD => ResponseContent::Header,
        None => ResponseContent::Bytes,
        Some("envelope") => ResponseContent::Envelope,
        Some(_) => return Err(Error::bad("`format` must be `envelope` or omitted").into()),
    };
    let form = query.exact.form();
    let read = Read { key, consistency: query.consistency.0, load, conditions, wait: query.wait.0 };
    if let Some(at) = query.at.time(&ops)? {
        // Boxed to keep the future of an ordinary read small.
        return Ok(Box::pin(get_at(&ops, &caller, read, at, (form, request.headers()))).await?);
    }
    let outcome = ops.get(&caller, &read).await;
    let outcome = outcome.map_err(|error| ProblemResponse::of_conditional(error, form, &weak))?;
    let response = match outcome.value {
        ReadOutcome::Unchanged(header) => {
            let mut headers = respond::value_headers(&header, ops.clock().now());
            headers.remove(CONTENT_TYPE);
            respond::response(StatusCode::NOT_MODIFIED, headers, ())
        }
        ReadOutcome::Found(found) if load == ResponseContent::Envelope => {
            envelope_response(&ops, read.key, outcome.by, found, form).await?
        }
        ReadOutcome::Found(found) => raw_response(&ops, found, load, request.headers()),
    };
    Ok(respond::with_scope(respond::with_position(response, outcome.position), outcome.by))
}

async fn get_at(
    ops: &Ops,
    caller: &Caller,
    Read { key, consistency, load, conditions, wait }: Read,
    at: Timestamp,
    (form, headers): (ContentForm, &HeaderMap),
) -> Result<Response, Error> {
    if consistency.is_some() || wait.is_some() || !conditions.is_empty() {
        return Err(Error::AT_WITH_CONDITIONS);
    }
    let found = ops.get_at(caller, &key, at, load).await?;
    let mut response = if load == ResponseContent::Envelope {
        envelope_response(ops, key, None, found, form).await?
    } else {
        raw_response(ops, found, load, headers)
    };
    // A client must not take it for the current version.
    response.headers_mut().remove(ETAG);
    Ok(response)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct EnvelopeQuery {
    consistency: AskedConsistency,
    exact: Exact,
    wait: WaitParam,
}

/// A generated client gives each operation one type, so the envelope has an operation of its own.
pub(in crate::http) async fn get_envelope(
    ops: State<Arc<Ops>>,
    key: ReadKey,
    Params(EnvelopeQuery { consistency, exact, wait }): Params<EnvelopeQuery>,
    headers: ReadHeaders,
    request: Request,
) -> Result<Response, ProblemResponse> {
    let format = Some("envelope".to_owned());
    let query = GetQuery { format, at: At::default(), consistency, exact, wait };
    get(ops, key, Params(query), headers, request).await
}

async fn envelope_response(
    ops: &Ops,
    key: Key,
    by: Option<Consistency>,
    found: Reserved<Entry>,
    form: ContentForm,
) -> Result<Response, Error> {
    let tag = respond::etag(found.value.header.version.uuid);
    let unsent = ops.is_unsent(found.value.header.dot);
    let text = found.render(move |entry, to| {
        let scope = (by == Some(Consistency::Quorum)).then(|| "quorum".into());
        respond::write_json(
            &Envelope { scope, unsent, ..envelope::of_entry(&key, entry, form) },
            to,
        )
    });
    let mut response = respond::ok(JSON, text.await?);
    response.headers_mut().insert(ETAG, tag);
    Ok(response)
}

/// Responds with the value's bytes, or the part of them that `Range` asks for.
fn raw_response(
    ops: &Ops,
    found: Reserved<Entry>,
    load: ResponseContent,
    request: &HeaderMap,
) -> Response {
    let header = &found.value.header;
    let mut headers = respond::value_headers(header, ops.clock().now());
    headers.insert(ACCEPT_RANGES, BYTES);
    if load == ResponseContent::Header {
        headers.insert(CONTENT_LENGTH, header.content.size().into());
        return respond::response(StatusCode::OK, headers, ());
    }
    let version = header.version.uuid;
    let bytes = found.into_bytes();
    let size = bytes.len();
    match byte_range(request, size, version) {
        Ok(None) => respond::response(StatusCode::OK, headers, bytes),
        Ok(Some(part)) => {
            let range = format!("bytes {}-{}/{size}", part.start, part.end - 1);
            headers.insert(CONTENT_RANGE, respond::header_value(range));
            respond::response(StatusCode::PARTIAL_CONTENT, headers, bytes.slice(part))
        }
        Err(error) => ([(CONTENT_RANGE, format!("bytes */{size}"))], error).into_response(),
    }
}

/// If `true`, takes turns with other clients that expect a version of this key. The response may
/// then be held for up to 250 ms, until a retry with its `current` is likely to win.
#[derive(Default, Deserialize, JsonSchema)]
struct QueueParam(bool);

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(in crate::http) struct WriteQuery {
    pub(super) exact: Exact,
    wait: WaitParam,
    queue: QueueParam,
}

impl WriteQuery {
    pub(super) fn options(&self, is_retry: bool, body: BodyPermit) -> WriteOptions {
        WriteOptions { wait: self.wait.0, queue: self.queue.0, is_retry, body }
    }
}

/// A [`WriteQuery`] with a time to live.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, bound = "T: Default + Deserialize<'de>")]
#[schemars(bound = "T: Default + JsonSchema")]
pub(in crate::http) struct TtlQuery<T> {
    ttl: T,
    exact: Exact,
    wait: WaitParam,
    queue: QueueParam,
}

impl<T> TtlQuery<T> {
    fn split(self) -> (T, WriteQuery) {
        (self.ttl, WriteQuery { exact: self.exact, wait: self.wait, queue: self.queue })
    }
}

pub(in crate::http) async fn put(
    State(ops): State<Arc<Ops>>,
    WriteKey(caller, key): WriteKey,
    Params(query): Params<TtlQuery<Ttl>>,
    headers: WriteHeaders,
    body: RequestBody,
) -> Result<Response, ProblemResponse> {
    let (ttl, query) = query.split();
    let (change, permit) = body.put(&caller, ttl.0).await?;
    write(&ops, &caller, key, change, headers, query, permit).await
}

pub(in crate::http) async fn patch(
    State(ops): State<Arc<Ops>>,
    WriteKey(caller, key): WriteKey,
    Params(query): Params<TtlQuery<PatchTtl>>,
    headers: WriteHeaders,
    body: RequestBody,
) -> Result<Response, ProblemResponse> {
    let (ttl, query) = query.split();
    let (change, permit) = body.patch(&caller, ttl.0.unwrap_or(Lifetime::Keep)).await?;
    write(&ops, &caller, key, change, headers, query, permit).await
}

pub(in crate::http) async fn delete(
    State(ops): State<Arc<Ops>>,
    WriteKey(caller, key): WriteKey,
    Params(query): Params<WriteQuery>,
    headers: WriteHeaders,
) -> Result<Response, ProblemResponse> {
    write(&ops, &caller, key, Change::Delete, headers, query, BodyPermit::default()).await
}

pub(in crate::http) async fn touch(
    State(ops): State<Arc<Ops>>,
    WriteKey(caller, key): WriteKey,
    Params(query): Params<TtlQuery<TouchTtl>>,
    headers: WriteHeaders,
) -> Result<Response, ProblemResponse> {
    let (ttl, query) = query.split();
    let missing = Error::bad("`ttl` is required, such as `?ttl=10s`, or `?ttl=none` for no expiry");
    let change = Change::Touch(ttl.0.ok_or(missing)?);
    write(&ops, &caller, key, change, headers, query, BodyPermit::default()).await
}

async fn write(
    ops: &Arc<Ops>,
    caller: &Caller,
    key: Key,
    change: Change,
    WriteHeaders { conditions, weak, uuid, is_retry }: WriteHeaders,
    query: WriteQuery,
    permit: BodyPermit,
) -> Result<Response, ProblemResponse> {
    let is_patch = matches!(change, Change::Patch(_));
    let deleted = matches!(change, Change::Delete);
    let write = Write { key: key.clone(), change, conditions, uuid };
    let written = ops.write(caller, write, query.options(is_retry, permit)).await;
    let written = written
        .map_err(|error| ProblemResponse::of_conditional(error, query.exact.form(), &weak))?;
    let data = envelope::patch_result(written.patched.as_ref());
    let omitted = is_patch && data.is_none();
    let is_new = !deleted && written.previous.is_none();
    let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
    let body = Written { deleted, data, omitted, ..envelope::written(key, &written) };
    Ok(respond::written(status, &body, written.dot)?)
}
