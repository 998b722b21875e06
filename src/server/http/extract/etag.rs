//! Entity tags and conditional headers (RFC 9110, sections 8.8.3 and 13.1).
//!
//! A version's tag is its uuid in quotes. Other tags are accepted but never match.

use axum::http::HeaderMap;
use axum::http::header::{AsHeaderName, IF_MATCH, IF_NONE_MATCH};
use uuid::Uuid;

use crate::ops::Error;
use kvs_core::model::{Condition, Tags};

/// Parses `If-Match`, dropping weak tags (strong comparison).
pub(super) fn if_match(headers: &HeaderMap) -> Result<Option<Tags>, Error> {
    parse_tags(headers, IF_MATCH, "If-Match", |weak| !weak)
}

/// Parses `If-None-Match`, including weak tags (weak comparison).
pub(super) fn if_none_match(headers: &HeaderMap) -> Result<Option<Tags>, Error> {
    parse_tags(headers, IF_NONE_MATCH, "If-None-Match", |_| true)
}

/// Returns the weak tags in `If-Match`. Compressing proxies weaken tags, and the error should
/// explain why such a tag never matches.
pub(super) fn weak_if_match(headers: &HeaderMap) -> Vec<Uuid> {
    match parse_tags(headers, IF_MATCH, "If-Match", |weak| weak) {
        Ok(Some(Tags::These(tags))) => tags,
        _ => Vec::new(),
    }
}

/// Converts a write's conditional headers to store conditions.
pub(super) fn conditions(headers: &HeaderMap) -> Result<Vec<Condition>, Error> {
    let matches = if_match(headers)?.map(Condition::Match);
    let differs = if_none_match(headers)?.map(Condition::NoneMatch);
    Ok(matches.into_iter().chain(differs).collect())
}

/// Parses a list of tags. `keep` is passed `true` for a weak tag and `false` for a strong one.
fn parse_tags(
    headers: &HeaderMap,
    header: impl AsHeaderName,
    name: &'static str,
    keep: fn(bool) -> bool,
) -> Result<Option<Tags>, Error> {
    let bad =
        || Error::bad(format!("{name} must be `*` or a list of quoted tags, as in `\"<uuid>\"`"));
    let mut tags = Vec::new();
    // This includes the tags that are left out.
    let mut count = 0_usize;
    let mut any = false;
    let mut given = false;
    for value in headers.get_all(header) {
        given = true;
        if value.as_bytes().trim_ascii() == b"*" {
            any = true;
            continue;
        }
        let mut rest = value.as_bytes();
        while let Some((first, after)) = rest.split_first() {
            // HTTP allows empty list elements.
            if matches!(first, b' ' | b'\t' | b',') {
                rest = after;
                continue;
            }
            let weak = rest.strip_prefix(b"W/");
            let (opaque, after) = split_tag(weak.unwrap_or(rest)).ok_or_else(bad)?;
            if keep(weak.is_some()) {
                tags.extend(uuid_of(opaque));
            }
            count += 1;
            rest = after;
        }
    }
    match (given, any, count) {
        (false, _, _) => Ok(None),
        (true, true, 0) => Ok(Some(Tags::Any)),
        (true, false, 1..) => Ok(Some(Tags::These(tags))),
        _ => Err(bad()),
    }
}

/// Splits a leading quoted tag from the rest of the list. Returns `None` if it is malformed.
fn split_tag(list: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = list.strip_prefix(b"\"")?.splitn(2, |b| *b == b'"');
    let opaque = parts.next()?;
    let rest = parts.next()?.trim_ascii_start();
    let is_valid = opaque.iter().all(|b| matches!(b, 0x21 | 0x23..=0x7e | 0x80..));
    (is_valid && (rest.is_empty() || rest.starts_with(b","))).then_some((opaque, rest))
}

/// Accepts only the exact format that responses use, because tags are compared byte by byte.
fn uuid_of(opaque: &[u8]) -> Option<Uuid> {
    let uuid = Uuid::try_parse_ascii(opaque).ok()?;
    let mut buffer = [0; 36];
    (uuid.hyphenated().encode_lower(&mut buffer).as_bytes() == opaque).then_some(uuid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::respond::etag as of;

    const A: &str = "\"00000000-0000-0000-0000-00000000000a\"";
    const B: &str = "\"00000000-0000-0000-0000-00000000000b\"";

    fn read(values: &[&str]) -> Result<Option<Tags>, Error> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(IF_MATCH, value.parse().unwrap());
        }
        if_match(&headers)
    }

    fn these(uuids: &[u128]) -> Tags {
        Tags::These(uuids.iter().map(|u| Uuid::from_u128(*u)).collect())
    }

    #[test]
    fn lists_stars_and_weak_tags() {
        assert_eq!(read(&[]).unwrap(), None);
        assert_eq!(read(&["*"]).unwrap(), Some(Tags::Any));
        assert_eq!(read(&[A]).unwrap(), Some(these(&[10])));
        assert_eq!(read(&[&format!(" ,{A} ,, {B},")]).unwrap(), Some(these(&[10, 11])));
        assert_eq!(read(&[A, B]).unwrap(), Some(these(&[10, 11])));
        assert_eq!(read(&[&format!("W/{A}, {B}")]).unwrap(), Some(these(&[11])));
        assert_eq!(read(&["\"other\""]).unwrap(), Some(these(&[])));
        assert_eq!(read(&["\"a,b\", \"\""]).unwrap(), Some(these(&[])));
        assert_eq!(read(&[&A.to_uppercase()]).unwrap(), Some(these(&[])));
    }

    #[test]
    fn malformed_lists_are_rejected() {
        let bare = A.trim_matches('"');
        for bad in ["", ",", bare, "\"a", "w/\"a\"", "*, \"a\"", "\"a\" \"b\"", "\"a b\"", "'a'"] {
            assert!(read(&[bad]).is_err(), "{bad}");
        }
        assert!(read(&["*", A]).is_err());
    }

    #[test]
    fn a_weak_tag_counts_in_if_none_match() {
        let mut headers = HeaderMap::new();
        headers.insert(IF_NONE_MATCH, format!("W/{A}").parse().unwrap());
        assert_eq!(if_none_match(&headers).unwrap(), Some(these(&[10])));
    }

    #[test]
    fn weak_tags_in_if_match_are_listed() {
        let mut headers = HeaderMap::new();
        assert!(weak_if_match(&headers).is_empty());
        headers.append(IF_MATCH, format!("{A}, W/{B}").parse().unwrap());
        headers.append(IF_MATCH, format!("W/\"x\", W/{A}").parse().unwrap());
        assert_eq!(weak_if_match(&headers), [11, 10].map(Uuid::from_u128));
    }

    #[test]
    fn a_tag_is_read_back() {
        assert_eq!(of(Uuid::from_u128(10)).to_str().unwrap(), A);
    }
}
