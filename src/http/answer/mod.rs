//! Builds responses and accounts for the memory they use.

pub(crate) mod code;
pub(crate) mod envelope;
pub(crate) mod error;

use std::fmt::Display;
use std::io::Write as _;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use httpdate::HttpDate;
use serde::Serialize;
use uuid::Uuid;

use super::request::etag;
use super::server::limits::{AnswerBudget, AnswerPermit};
use crate::api::Written;
use crate::model::{Content, Header, Timestamp, with_guard};
use crate::store::feed::FeedPosition;
use error::Error;

pub(crate) const JSON: &str = "application/json";
pub(crate) const NDJSON: &str = "application/x-ndjson";
pub(crate) const OCTET_STREAM: &str = "application/octet-stream";

const KVS_TIMESTAMP: HeaderName = HeaderName::from_static("kvs-timestamp");
const KVS_ORIGIN: HeaderName = HeaderName::from_static("kvs-origin");
const KVS_EXPIRES_AT: HeaderName = HeaderName::from_static("kvs-expires-at");
const KVS_POSITION: HeaderName = HeaderName::from_static("kvs-position");
const NOSNIFF: HeaderValue = HeaderValue::from_static("nosniff");
const SANDBOX: HeaderValue = HeaderValue::from_static("sandbox");
/// Leaves room for the headers that the server adds to every response.
const HEADER_CAPACITY: usize = 16;

/// Memory for an envelope as a multiple of the value's size: the value plus its JSON or base64.
pub(crate) const CONTENT_FACTOR: usize = 3;
/// The maximum size of a page item without its value, assuming a fully escaped key and type.
pub(crate) const ITEM_BYTES_MAX: usize = 8 << 10;
/// The maximum size of a revision or `get` result without its key and value.
pub(crate) const REVISION_BYTES_MAX: usize = 2 << 10;

/// Estimates the serialized size of an envelope, for sizing a buffer.
pub(crate) fn envelope_text_bytes(content_bytes: usize) -> usize {
    content_bytes / 3 * 4 + 1024
}

/// Returns the size of a record's value, or 0 for a tombstone.
pub(crate) fn content_bytes(header: &Header) -> usize {
    usize::try_from(header.content.size()).unwrap_or(usize::MAX)
}

pub(crate) fn response(status: StatusCode, headers: HeaderMap, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    response
}

pub(crate) fn ok(media_type: &'static str, body: impl Into<Body>) -> Response {
    let mut headers = HeaderMap::with_capacity(HEADER_CAPACITY);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
    response(StatusCode::OK, headers, body)
}

/// Responds with a JSON body that is too small to need a memory permit.
pub(crate) fn json(value: &impl Serialize) -> Result<Response, Error> {
    Ok(ok(JSON, to_json(value, 256)?))
}

/// Serializes `value` into a buffer with the given initial capacity.
pub(crate) fn to_json(value: &impl Serialize, capacity: usize) -> Result<Vec<u8>, Error> {
    let mut text = Vec::with_capacity(capacity);
    serde_json::to_writer(&mut text, value).map_err(|e| Error::internal(e.to_string()))?;
    Ok(text)
}

/// Appends `value` as one line of NDJSON.
pub(crate) fn write_line(value: &impl Serialize, to: &mut Vec<u8>) -> Result<(), Error> {
    serde_json::to_writer(&mut *to, value).map_err(|e| Error::internal(e.to_string()))?;
    to.push(b'\n');
    Ok(())
}

/// Responds to a write of a single key.
pub(crate) fn written(body: &Written<'_>) -> Result<Response, Error> {
    let mut response = json(body)?;
    response.headers_mut().insert(header::ETAG, etag::of(body.uuid));
    Ok(response)
}

/// Attaches `permit` to `bytes`, so that it is released when the last clone is dropped.
pub(crate) fn with_permit(bytes: Bytes, permit: Option<AnswerPermit>) -> Bytes {
    match permit {
        Some(permit) => with_guard(bytes, permit),
        None => bytes,
    }
}

/// Like [`with_permit`], but first releases the part of the permit that `text` does not need.
pub(crate) fn with_fitting_permit(
    budget: &AnswerBudget,
    text: Vec<u8>,
    mut permit: Option<AnswerPermit>,
) -> Bytes {
    if let Some(permit) = &mut permit {
        budget.shrink(permit, text.capacity());
    }
    with_permit(Bytes::from(text), permit)
}

/// Adds `Kvs-Position` to a response or error. Take the position before reading, so that a watch
/// started from it cannot miss a change.
pub(crate) fn positioned(position: FeedPosition, result: Result<Response, Error>) -> Response {
    let mut response = result.into_response();
    response.headers_mut().insert(KVS_POSITION, header_value(position));
    response
}

/// Returns the headers that accompany a raw value.
pub(crate) fn value_headers(record: &Header, now: Timestamp) -> HeaderMap {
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
    headers.insert(header::ETAG, etag::of(record.version.uuid));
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
pub(crate) fn header_value(value: impl Display) -> HeaderValue {
    const BYTES_MAX: usize = 80;
    let mut text = [0; BYTES_MAX];
    let mut rest = text.as_mut_slice();
    let length = write!(rest, "{value}").ok().map(|()| BYTES_MAX - rest.len());
    let value = length.and_then(|length| HeaderValue::from_bytes(text.get(..length)?).ok());
    value.unwrap_or_else(|| unreachable!("callers pass short, printable values"))
}

pub(crate) fn uuid_header(uuid: Uuid) -> HeaderValue {
    let mut text = Uuid::encode_buffer();
    let value = HeaderValue::from_str(uuid.hyphenated().encode_lower(&mut text));
    value.unwrap_or_else(|_| unreachable!("a uuid is printable"))
}
