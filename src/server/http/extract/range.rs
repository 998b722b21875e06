//! `Range` and `If-Range` (RFC 9110, sections 13.1.5 and 14).
//!
//! A server may ignore a range and send the whole value. We do that for multiple ranges, unknown
//! units and malformed ranges. We also do it for empty values, because some clients send a range
//! just to cap the response size.

use std::ops::Range;

use axum::http::header::{IF_RANGE, RANGE};
use axum::http::{HeaderMap, HeaderValue};
use uuid::Uuid;

use super::headers::only_value;
use crate::http::respond::etag;
use crate::ops::Error;
use kvs_client::api::code::Code;

/// Returns the requested byte range, or `None` to send the whole value. Fails with
/// `range_not_satisfiable` if the range is outside the value.
pub(in crate::http) fn byte_range(
    headers: &HeaderMap,
    size: usize,
    version: Uuid,
) -> Result<Option<Range<usize>>, Error> {
    let Ok(Some(range)) = only_value(headers, &RANGE) else { return Ok(None) };
    if size == 0 || !if_range_matches(headers, &etag(version)) {
        return Ok(None);
    }
    match range.to_str().ok().and_then(|range| parse_single_range(range, size)) {
        Some(range) if range.is_empty() => {
            let detail = format!("the value is only {size} bytes long; request a range within it");
            Err(Error::new(Code::RangeNotSatisfiable, detail))
        }
        range => Ok(range),
    }
}

/// Whether `If-Range` is absent or matches `tag`. Weak tags and dates never match, because they
/// could let a client combine parts of different values.
fn if_range_matches(headers: &HeaderMap, tag: &HeaderValue) -> bool {
    only_value(headers, &IF_RANGE).is_ok_and(|given| given.is_none_or(|value| value == tag))
}

/// Parses a single byte range and clamps its end to `size`.
fn parse_single_range(header: &str, size: usize) -> Option<Range<usize>> {
    let (unit, set) = header.split_once('=')?;
    if !unit.eq_ignore_ascii_case("bytes") {
        return None;
    }
    let specs = set.split(',').map(|spec| spec.trim_matches([' ', '\t']));
    let mut specs = specs.filter(|spec| !spec.is_empty());
    let (Some(spec), None) = (specs.next(), specs.next()) else { return None };
    match spec.split_once('-')? {
        ("", length) => Some(size.saturating_sub(parse_offset(length)?)..size),
        (first, "") => Some(parse_offset(first)?..size),
        (first, last) => {
            let first = parse_offset(first)?;
            let last = parse_offset(last)?;
            (first <= last).then(|| first..last.saturating_add(1).min(size))
        }
    }
}

/// Parses a byte offset, saturating on overflow.
fn parse_offset(digits: &str) -> Option<usize> {
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: Uuid = Uuid::nil();

    fn of(range: &str, size: usize) -> Result<Option<Range<usize>>, Error> {
        let mut headers = HeaderMap::new();
        headers.insert(RANGE, range.parse().unwrap());
        byte_range(&headers, size, VERSION)
    }

    #[test]
    fn a_single_range_of_bytes_gives_that_part() {
        for (range, part) in [
            ("bytes=0-0", 0..1),
            ("bytes=0-9", 0..10),
            ("bytes=0-", 0..10),
            ("bytes=3-5", 3..6),
            ("bytes=9-", 9..10),
            ("bytes=3-99999999999999999999999", 3..10),
            ("bytes=-1", 9..10),
            ("bytes=-10", 0..10),
            ("bytes=-11", 0..10),
            ("bytes=-99999999999999999999999", 0..10),
            ("bytes=007-008", 7..9),
            ("BYTES=1-2", 1..3),
            ("bytes= 1-2 ", 1..3),
            ("bytes=,1-2, ,", 1..3),
        ] {
            assert_eq!(of(range, 10).unwrap(), Some(part), "{range}");
        }
    }

    #[test]
    fn anything_but_a_single_range_of_bytes_is_ignored() {
        for range in [
            "",
            "bytes",
            "bytes=",
            "bytes=,",
            "bytes=-",
            "bytes=a-b",
            "bytes=1",
            "bytes=1-2-3",
            "bytes=--1",
            "bytes=+1-2",
            "bytes=1 -2",
            "bytes=1- 2",
            "bytes=0x1-2",
            "bytes=5-4",
            "bytes=0-1,3-4",
            "bytes=0-1,99-",
            "bytes =0-1",
            "lines=0-1",
            "0-1",
        ] {
            assert_eq!(of(range, 10).unwrap(), None, "{range}");
        }
        let mut headers = HeaderMap::new();
        assert_eq!(byte_range(&headers, 10, VERSION).unwrap(), None);
        headers.append(RANGE, "bytes=0-1".parse().unwrap());
        headers.append(RANGE, "bytes=0-1".parse().unwrap());
        assert_eq!(byte_range(&headers, 10, VERSION).unwrap(), None, "two are not a single range");
    }

    #[test]
    fn a_range_outside_of_the_value_is_rejected() {
        for (range, size) in [
            ("bytes=10-", 10),
            ("bytes=10-20", 10),
            ("bytes=99999999999999999999999-", 10),
            ("bytes=-0", 10),
        ] {
            let rejected = of(range, size);
            assert!(
                matches!(rejected, Err(Error { code: Code::RangeNotSatisfiable, .. })),
                "{range}"
            );
        }
    }

    #[test]
    fn any_range_of_an_empty_value_is_all_of_it() {
        for range in ["bytes=0-9", "bytes=0-", "bytes=0-0", "bytes=5-", "bytes=-5", "bytes=-0"] {
            assert_eq!(of(range, 0).unwrap(), None, "{range}");
        }
    }

    #[test]
    fn if_range_holds_for_exactly_the_current_tag() {
        let of = |values: &[&str], range: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(RANGE, range.parse().unwrap());
            for value in values {
                headers.append(IF_RANGE, value.parse().unwrap());
            }
            byte_range(&headers, 10, VERSION).unwrap()
        };
        let tag = format!("\"{VERSION}\"");
        assert_eq!(of(&[&tag], "bytes=0-1"), Some(0..2));
        for other in [
            "\"b\"",
            &format!("W/{tag}"),
            &VERSION.to_string(),
            "*",
            "",
            "Sun, 06 Nov 1994 08:49:37 GMT",
        ] {
            assert_eq!(of(&[other], "bytes=0-1"), None, "{other}");
            assert_eq!(of(&[other], "bytes=99-"), None, "{other}");
        }
        assert_eq!(of(&[&tag, &tag], "bytes=0-1"), None);
    }
}
