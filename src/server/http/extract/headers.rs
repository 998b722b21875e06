//! The headers of reads and writes: conditions, request ids and media types.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::header::{
    ACCEPT, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, IF_MATCH, IF_UNMODIFIED_SINCE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use uuid::Uuid;

use super::etag;
use super::query::AskedConsistency;
use crate::http::respond::{JSON, KVS_SEEN, NDJSON};
use crate::ops::{Error, Ops, RangeConditions, ReadConditions};
use kvs_client::api::code::Code;
use kvs_client::api::request::parse_uuid;
use kvs_core::model::{Condition, ContentType};

const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const KVS_RETRY: HeaderName = HeaderName::from_static("kvs-retry");

/// The conditional headers of a read (RFC 9110, section 13.1). Those with dates are ignored, because
/// a date cannot tell apart two versions of the same second.
#[derive(Default)]
pub(in crate::http) struct ReadHeaders {
    pub(in crate::http) conditions: ReadConditions,
    /// The versions that `If-Match` lists as weak tags, which never match.
    pub(in crate::http) weak: Vec<Uuid>,
}

impl FromRequestParts<Arc<Ops>> for ReadHeaders {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &Arc<Ops>) -> Result<Self, Error> {
        let headers = &parts.headers;
        // Most reads are unconditional, and one pass is cheaper than three lookups.
        if !headers.keys().any(|name| name.as_str().starts_with("if-")) {
            return Ok(Self::default());
        }
        let conditions = ReadConditions {
            matches: etag::if_match(headers)?,
            differs: etag::if_none_match(headers)?,
        };
        Ok(Self { conditions, weak: etag::weak_if_match(headers) })
    }
}

/// Returns the conditions of a listing or scan.
pub(in crate::http) fn range_conditions(
    headers: &HeaderMap,
    AskedConsistency(consistency): AskedConsistency,
    wait: Option<Duration>,
) -> Result<RangeConditions, Error> {
    let differs = etag::if_none_match(headers)?;
    if wait.is_some() && differs.is_none() && !headers.contains_key(KVS_SEEN) {
        return Err(Error::bad("`wait` requires If-None-Match with the range's last ETag"));
    }
    Ok(RangeConditions { consistency, matches: etag::if_match(headers)?, differs, wait })
}

/// The conditions and request id of a write.
pub(in crate::http) struct WriteHeaders {
    pub(in crate::http) conditions: Vec<Condition>,
    /// The versions that `If-Match` lists as weak tags, which never match.
    pub(in crate::http) weak: Vec<Uuid>,
    /// The `Idempotency-Key`.
    pub(in crate::http) uuid: Option<Uuid>,
    pub(in crate::http) is_retry: bool,
}

impl<S: Sync> FromRequestParts<S> for WriteHeaders {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Error> {
        check_supported(&parts.headers)?;
        Ok(Self {
            conditions: etag::conditions(&parts.headers)?,
            weak: etag::weak_if_match(&parts.headers),
            uuid: idempotency_key(&parts.headers)?,
            is_retry: is_retry(&parts.headers)?,
        })
    }
}

impl WriteHeaders {
    /// Rejects conditional headers on a route that takes conditions in the field `instead`.
    pub(in crate::http) fn check_unconditional(&self, instead: &str) -> Result<(), Error> {
        let name = match self.conditions.first() {
            None => return Ok(()),
            Some(Condition::Match(_)) => "If-Match",
            Some(_) => "If-None-Match",
        };
        Err(Error::bad(format!("{name} is not supported on this route; use `{instead}`")))
    }

    /// Returns the request id from the header or the body. If both have one, they must match.
    pub(in crate::http) fn uuid_or(&self, in_body: Option<Uuid>) -> Result<Option<Uuid>, Error> {
        match (self.uuid, in_body) {
            (Some(header), Some(field)) if header != field => Err(Error::bad(
                "`uuid` and Idempotency-Key differ; send only one, or use the same uuid in both",
            )),
            _ => Ok(self.uuid.or(in_body)),
        }
    }
}

/// Returns a header's value, failing if the header is repeated.
pub(in crate::http) fn only_value<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a HeaderValue>, ()> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    if values.next().is_some() { Err(()) } else { Ok(first) }
}

/// Parses `Idempotency-Key`. The double quotes from the IETF draft are optional.
fn idempotency_key(headers: &HeaderMap) -> Result<Option<Uuid>, Error> {
    let value = only_value(headers, &IDEMPOTENCY_KEY)
        .map_err(|()| Error::bad("Idempotency-Key must not be sent more than once"))?;
    let Some(value) = value else { return Ok(None) };
    let text = value.to_str().unwrap_or_default();
    let bare = text.strip_prefix('"').and_then(|text| text.strip_suffix('"')).unwrap_or(text);
    parse_uuid(bare).map(Some).ok_or_else(|| {
        Error::bad("Idempotency-Key must be a UUID with hyphens, unique to each request")
    })
}

fn is_retry(headers: &HeaderMap) -> Result<bool, Error> {
    match only_value(headers, &KVS_RETRY).map(|value| value.map(HeaderValue::as_bytes)) {
        Ok(None | Some(b"false")) => Ok(false),
        Ok(Some(b"true")) => Ok(true),
        _ => Err(Error::bad("Kvs-Retry must be `true` or `false`, and be sent at most once")),
    }
}

/// Rejects unsupported headers that would be unsafe to ignore.
pub(in crate::http) fn check_supported(headers: &HeaderMap) -> Result<(), Error> {
    // If-Match takes precedence when both are present (RFC 9110, section 13.1.4).
    if headers.contains_key(IF_UNMODIFIED_SINCE) && !headers.contains_key(IF_MATCH) {
        return Err(Error::bad(
            "If-Unmodified-Since is not supported for writes because dates are only accurate to \
             a second; send the ETag in If-Match",
        ));
    }
    // Storing a fragment as the whole value would destroy data (RFC 9110, section 14.5).
    if headers.contains_key(CONTENT_RANGE) {
        return Err(Error::bad("Content-Range is not supported; send the whole value"));
    }
    Ok(())
}

/// Rejects any `Content-Encoding` other than `identity`.
pub(super) fn check_encoding(headers: &HeaderMap) -> Result<(), Error> {
    let identity = |value: &[u8]| {
        value.split(|b| *b == b',').all(|c| c.trim_ascii().eq_ignore_ascii_case(b"identity"))
    };
    if headers.get_all(CONTENT_ENCODING).iter().all(|value| identity(value.as_bytes())) {
        Ok(())
    } else {
        Err(Error::new(Code::UnsupportedMedia, "the only supported Content-Encoding is `identity`"))
    }
}

/// Returns the `Content-Type`, defaulting to `application/octet-stream`.
pub(super) fn content_type(headers: &HeaderMap) -> Result<ContentType, Error> {
    let value = only_value(headers, &CONTENT_TYPE)
        .map_err(|()| Error::bad("Content-Type must not be sent more than once"))?;
    let Some(value) = value else { return Ok(ContentType::octet_stream()) };
    parse_content_type(value.to_str().unwrap_or_default())
}

/// Parses a content type of the form `type/subtype` (RFC 9110, section 8.3.1).
pub(super) fn parse_content_type(text: &str) -> Result<ContentType, Error> {
    let token = |text: &str| {
        let symbol = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
        !text.is_empty() && text.bytes().all(symbol)
    };
    let essence = text.split(';').next().unwrap_or_default().trim_end();
    let formed = essence.split_once('/').is_some_and(|(a, b)| token(a) && token(b));
    match ContentType::parse(text) {
        Ok(content_type) if formed => Ok(content_type),
        Ok(_) => Err(Error::bad("a content type must have the form `type/subtype`")),
        Err(error) => Err(Error::bad(error.to_string())),
    }
}

/// Whether `Accept` lists NDJSON with at least the weight of JSON.
pub(in crate::http) fn prefers_ndjson(headers: &HeaderMap) -> bool {
    let ranges = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let ranges: Vec<_> = ranges.flat_map(|value| value.split(',')).map(split_weight).collect();
    let weight = |wanted: &str| {
        let named = ranges.iter().filter(|(name, _)| name.eq_ignore_ascii_case(wanted));
        named.map(|(_, weight)| *weight).fold(0.0, f32::max)
    };
    weight(NDJSON) > 0.0 && weight(NDJSON) >= weight(JSON)
}

/// Splits an `Accept` entry into its media type and weight (RFC 9110, section 12.5.1).
fn split_weight(range: &str) -> (&str, f32) {
    let mut parts = range.split(';').map(str::trim);
    let name = parts.next().unwrap_or_default();
    let weight = parts.find_map(|part| part.strip_prefix("q=").or(part.strip_prefix("Q=")));
    (name, weight.and_then(|weight| weight.parse().ok()).unwrap_or(1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_types_have_a_type_and_a_subtype() {
        for good in ["text/plain", "text/plain; charset=utf-8", "application/problem+json"] {
            assert!(parse_content_type(good).is_ok(), "{good}");
        }
        for bad in ["", "text", "/", "text/", "te xt/plain", "text/plain/x", " text/plain"] {
            assert!(parse_content_type(bad).is_err(), "{bad}");
        }
        let mut headers = HeaderMap::new();
        assert_eq!(content_type(&headers).unwrap().as_str(), "application/octet-stream");
        headers.append(CONTENT_TYPE, "text/plain".parse().unwrap());
        assert_eq!(content_type(&headers).unwrap().as_str(), "text/plain");
        headers.append(CONTENT_TYPE, "text/html".parse().unwrap());
        assert!(content_type(&headers).is_err());
    }

    #[test]
    fn only_identity_is_an_encoding() {
        let check = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(CONTENT_ENCODING, value.parse().unwrap());
            check_encoding(&headers).is_ok()
        };
        assert!(check_encoding(&HeaderMap::new()).is_ok());
        assert!(check("identity") && check("Identity, identity"));
        assert!(!check("gzip") && !check("identity, br") && !check(""));
    }

    const U: &str = "00000000-0000-0000-0000-00000000000a";

    fn request_id(values: &[&str]) -> Result<Option<Uuid>, Error> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(IDEMPOTENCY_KEY, value.parse().unwrap());
        }
        idempotency_key(&headers)
    }

    #[test]
    fn a_request_id_is_one_uuid_bare_or_quoted() {
        let uuid = Some(Uuid::from_u128(10));
        assert_eq!(request_id(&[]).unwrap(), None);
        for good in [U.to_owned(), U.to_uppercase(), format!("\"{U}\"")] {
            assert_eq!(request_id(&[&good]).unwrap(), uuid, "{good}");
        }
        let compact = U.replace('-', "");
        for bad in ["", "\"\"", "\"", "x", &compact, &format!("\"{U}"), &format!("{U}\"")] {
            assert!(
                matches!(request_id(&[bad]), Err(Error { code: Code::BadRequest, .. })),
                "{bad}"
            );
        }
        for bad in [format!("{{{U}}}"), format!("urn:uuid:{U}"), format!("\"{U}\";a=1")] {
            assert!(
                matches!(request_id(&[&bad]), Err(Error { code: Code::BadRequest, .. })),
                "{bad}"
            );
        }
        assert!(matches!(request_id(&[U, U]), Err(Error { code: Code::BadRequest, .. })));
        assert!(matches!(
            request_id(&[&format!("{U}, {U}")]),
            Err(Error { code: Code::BadRequest, .. })
        ));
    }

    #[test]
    fn only_an_accept_that_names_ndjson_gets_lines() {
        let wants = |accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, accept.parse().unwrap());
            prefers_ndjson(&headers)
        };
        assert!(wants("application/x-ndjson"));
        assert!(wants("application/json;q=0.5, application/x-ndjson"));
        assert!(!wants("application/json, application/x-ndjson;q=0.5"));
        assert!(wants("application/json;q=0.5, Application/X-NDJSON; q=1"));
        assert!(!wants("*/*") && !wants("application/json") && !wants("application/x-ndjson;q=0"));
        assert!(!prefers_ndjson(&HeaderMap::new()));
    }
}
