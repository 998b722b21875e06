//! Date-based conditional headers (RFC 9110, sections 13.1.3 and 13.1.4).
//!
//! All dates are whole seconds since the Unix epoch. Invalid or repeated fields are ignored, as the
//! RFC requires.

use std::time::UNIX_EPOCH;

use axum::http::HeaderMap;
use axum::http::header::{HeaderName, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE};

use crate::model::Timestamp;

pub(crate) fn if_modified_since(headers: &HeaderMap) -> Option<u64> {
    read(headers, &IF_MODIFIED_SINCE)
}

pub(crate) fn if_unmodified_since(headers: &HeaderMap) -> Option<u64> {
    read(headers, &IF_UNMODIFIED_SINCE)
}

/// Truncates a timestamp to the precision of `Last-Modified`.
pub(crate) fn second(at: Timestamp) -> u64 {
    at.micros() / 1_000_000
}

fn read(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    let mut given = headers.get_all(name).iter();
    let (Some(value), None) = (given.next(), given.next()) else { return None };
    let date = httpdate::parse_http_date(value.to_str().ok()?).ok()?;
    // Dates before the epoch become 0, which precedes every version.
    Some(date.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(values: &[&str]) -> Option<u64> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(IF_MODIFIED_SINCE, value.parse().unwrap());
        }
        assert_eq!(if_unmodified_since(&headers), None);
        if_modified_since(&headers)
    }

    #[test]
    fn a_date_has_three_forms_and_anything_else_does_not_count() {
        for form in [
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
        ] {
            assert_eq!(given(&[form]), Some(784_111_777), "{form}");
        }
        for bad in ["", "now", "1994-11-06T08:49:37Z", "784111777", "Sun, 06 Nov 1994"] {
            assert_eq!(given(&[bad]), None, "{bad}");
        }
        let date = "Sun, 06 Nov 1994 08:49:37 GMT";
        assert_eq!(given(&[date, date]), None);
        assert_eq!(given(&[]), None);
        assert_eq!(second(Timestamp::saturating(784_111_777_999_999)), 784_111_777);
    }
}
