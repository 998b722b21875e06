//! Validates the headers of write requests.

use axum::http::HeaderMap;
use axum::http::header::{
    CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH, IF_UNMODIFIED_SINCE,
};

use crate::http::answer::error::Error;
use crate::model::ContentType;

/// Rejects unsupported headers that would be unsafe to ignore.
pub(crate) fn check_supported(headers: &HeaderMap) -> Result<(), Error> {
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

/// Rejects conditional headers on routes that take conditions in the body member `instead`.
pub(crate) fn check_unconditional(headers: &HeaderMap, instead: &str) -> Result<(), Error> {
    for (header, name) in [(IF_MATCH, "If-Match"), (IF_NONE_MATCH, "If-None-Match")] {
        if headers.contains_key(header) {
            return Err(Error::bad(format!(
                "{name} is not supported on this route; use `{instead}`"
            )));
        }
    }
    Ok(())
}

/// Rejects any `Content-Encoding` other than `identity`.
pub(crate) fn check_encoding(headers: &HeaderMap) -> Result<(), Error> {
    let identity = |value: &[u8]| {
        value.split(|b| *b == b',').all(|c| c.trim_ascii().eq_ignore_ascii_case(b"identity"))
    };
    if headers.get_all(CONTENT_ENCODING).iter().all(|value| identity(value.as_bytes())) {
        Ok(())
    } else {
        Err(Error::UNSUPPORTED_MEDIA)
    }
}

/// Returns the `Content-Type`, defaulting to `application/octet-stream`.
pub(crate) fn content_type(headers: &HeaderMap) -> Result<ContentType, Error> {
    let mut values = headers.get_all(CONTENT_TYPE).iter();
    let Some(value) = values.next() else { return Ok(ContentType::octet_stream()) };
    if values.next().is_some() {
        return Err(Error::bad("Content-Type must not be sent more than once"));
    }
    parse_content_type(value.to_str().unwrap_or_default())
}

/// Parses a content type of the form `type/subtype` (RFC 9110, section 8.3.1).
pub(crate) fn parse_content_type(text: &str) -> Result<ContentType, Error> {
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
}
