//! Builds responses: their headers, JSON bodies and errors.

mod problem;

use std::fmt::Display;
use std::io::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use httpdate::HttpDate;
use serde::Serialize;
use uuid::Uuid;

pub(super) use problem::{PROBLEM_JSON, ProblemResponse, describe};

use crate::ops::{Consistency, Error, Seen};
use kvs_client::api::Written;
use kvs_core::model::{Content, Dot, Header, Timestamp};
use kvs_runtime::blocking;
use kvs_store::feed::FeedPosition;

pub(super) const JSON: &str = "application/json";
pub(super) const NDJSON: &str = "application/x-ndjson";
pub(super) const OCTET_STREAM: &str = "application/octet-stream";
pub(super) const MERGE_PATCH: &str = "application/merge-patch+json";
pub(super) const JSON_PATCH: &str = "application/json-patch+json";
pub(super) const EVENT_STREAM: &str = "text/event-stream";
pub(super) const PROMETHEUS: &str = "text/plain; version=0.0.4; charset=utf-8";
pub(super) const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The methods that metrics and the audit log tell apart.
pub(super) const METHODS: [&str; 7] = ["GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS"];

pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const KVS_NODE: HeaderName = HeaderName::from_static("kvs-node");
const KVS_TIMESTAMP: HeaderName = HeaderName::from_static("kvs-timestamp");
const KVS_ORIGIN: HeaderName = HeaderName::from_static("kvs-origin");
const KVS_EXPIRES_AT: HeaderName = HeaderName::from_static("kvs-expires-at");
const KVS_POSITION: HeaderName = HeaderName::from_static("kvs-position");
const KVS_SCOPE: HeaderName = HeaderName::from_static("kvs-scope");
pub(super) const KVS_SEEN: HeaderName = HeaderName::from_static("kvs-seen");
/// `no-transform` stops proxies from compressing responses, which weakens tags and breaks
/// `If-Match`.
const NO_CACHE: HeaderValue = HeaderValue::from_static("no-cache, no-transform");
const NOSNIFF: HeaderValue = HeaderValue::from_static("nosniff");
const SANDBOX: HeaderValue = HeaderValue::from_static("sandbox");
/// Leaves room for the headers that are added to every response.
const HEADER_CAPACITY: usize = 16;

pub(super) fn response(status: StatusCode, headers: HeaderMap, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

pub(super) fn ok(media_type: &'static str, body: impl Into<Body>) -> Response {
    let mut headers = HeaderMap::with_capacity(HEADER_CAPACITY);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response(StatusCode::OK, headers, body)
}

/// Responds to a write of a single key.
pub(super) fn written(status: StatusCode, body: &Written<'_>, dot: Dot) -> Result<Response, Error> {
    let mut text = Vec::with_capacity(256);
    write_json(body, &mut text)?;
    let mut response = ok(JSON, text);
    *response.status_mut() = status;
    response.headers_mut().insert(header::ETAG, etag(body.uuid));
    let scope = Consistency::of_writes(&body.key);
    Ok(with_scope(with_seen(response, &Seen::of(dot)), scope))
}

pub(super) fn write_json(value: &impl Serialize, to: &mut Vec<u8>) -> Result<(), Error> {
    serde_json::to_writer(to, value).map_err(Error::internal)
}

/// Responds with JSON that can take megabytes, which would hold up a worker's other requests.
pub(super) async fn large_json<T: Serialize>(
    build: impl FnOnce() -> T + Send + 'static,
) -> Result<Response, Error> {
    let text = blocking::run(|| {
        let mut text = Vec::new();
        write_json(&build(), &mut text).map(|()| text)
    });
    Ok(ok(JSON, text.await?))
}

pub(super) fn with_position(mut response: Response, position: FeedPosition) -> Response {
    response.headers_mut().insert(KVS_POSITION, header_value(position));
    response
}

pub(super) fn with_seen(mut response: Response, seen: &Seen) -> Response {
    let token = HeaderValue::try_from(seen.to_string());
    response.headers_mut().extend(token.map(|token| (KVS_SEEN, token)));
    response
}

/// Says who has answered a request for strong keys. `scope` is `None` for any other keys.
pub(super) fn with_scope(mut response: Response, scope: Option<Consistency>) -> Response {
    if let Some(scope) = scope {
        let name = if scope == Consistency::Quorum { "quorum" } else { "local" };
        response.headers_mut().insert(KVS_SCOPE, HeaderValue::from_static(name));
    }
    response
}

/// Adds the headers that every response has.
pub(super) fn add_common_headers(headers: &mut HeaderMap, node: HeaderValue, id: HeaderValue) {
    headers.insert(KVS_NODE, node);
    headers.insert(REQUEST_ID, id);
    headers.insert(header::CACHE_CONTROL, NO_CACHE);
}

/// Returns the method's name, or `other` if it is not one of [`METHODS`].
pub(super) fn method_name(method: &Method) -> &'static str {
    METHODS.into_iter().find(|known| method.as_str() == *known).unwrap_or("other")
}

/// Returns the entity tag of a version or range: its uuid in quotes.
pub(super) fn etag(uuid: Uuid) -> HeaderValue {
    let mut tag = [b'"'; 38];
    let [_, inner @ .., _] = &mut tag;
    uuid.hyphenated().encode_lower(inner);
    HeaderValue::from_bytes(&tag).unwrap_or_else(|_| unreachable!("a uuid is printable"))
}

/// Returns the headers that accompany a raw value.
pub(super) fn value_headers(record: &Header, now: Timestamp) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(HEADER_CAPACITY);
    if let Content::Value { content_type, .. } = &record.content {
        // Avoid an allocation for the most common types.
        let value = match content_type.as_str() {
            OCTET_STREAM => HeaderValue::from_static(OCTET_STREAM),
            JSON => HeaderValue::from_static(JSON),
            other => HeaderValue::from_str(other).unwrap_or(HeaderValue::from_static(OCTET_STREAM)),
        };
        headers.insert(header::CONTENT_TYPE, value);
    }
    headers.insert(header::ETAG, etag(record.version.uuid));
    // Last-Modified must not be in the future (RFC 9110, section 8.8.2.1).
    let modified = UNIX_EPOCH + Duration::from_micros(record.version.timestamp.min(now).micros());
    headers.insert(header::LAST_MODIFIED, header_value(HttpDate::from(modified)));
    headers.insert(KVS_TIMESTAMP, HeaderValue::from(record.version.timestamp.micros()));
    headers.insert(KVS_ORIGIN, uuid_header(record.origin.uuid()));
    if let Some(at) = record.expires_at {
        headers.insert(KVS_EXPIRES_AT, header_value(at.rfc3339()));
    }
    // Values are untrusted, so browsers must not run them with this node's origin.
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, NOSNIFF);
    headers.insert(header::CONTENT_SECURITY_POLICY, SANDBOX);
    headers
}

/// Formats a header value on the stack, which saves several allocations per response.
///
/// # Panics
/// If the text exceeds 80 bytes or contains control characters.
pub(super) fn header_value(value: impl Display) -> HeaderValue {
    const BYTES_MAX: usize = 80;
    let mut text = [0; BYTES_MAX];
    let mut rest = text.as_mut_slice();
    let length = write!(rest, "{value}").ok().map(|()| BYTES_MAX - rest.len());
    let value = length.and_then(|length| HeaderValue::from_bytes(text.get(..length)?).ok());
    value.unwrap_or_else(|| unreachable!("callers pass short, printable values"))
}

pub(super) fn uuid_header(uuid: Uuid) -> HeaderValue {
    let mut text = Uuid::encode_buffer();
    let value = HeaderValue::from_str(uuid.hyphenated().encode_lower(&mut text));
    value.unwrap_or_else(|_| unreachable!("a uuid is printable"))
}
