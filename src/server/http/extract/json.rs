//! Strict parsing of JSON bodies, with errors that say where the problem is.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_path_to_error::Segment;

use super::unknown::{field_hint, unknown_field};
use crate::ops::Error;
use kvs_client::api::code::Code;
use kvs_client::api::request::Object;
use kvs_core::model::{json, shown};

/// serde quotes invalid input, which can be as long as the body.
const MESSAGE_CHARS_MAX: usize = 200;

/// A list whose entries are counted but not kept. Check this first, so that an oversized list
/// never takes up memory.
pub(super) type Counted = Vec<IgnoredAny>;

/// Fails with `bad_json` unless `text` is JSON without duplicate fields or excessive nesting.
pub(super) fn check(text: &[u8]) -> Result<(), Error> {
    json::check(text).map_err(|error| {
        if text.contains(&0) || str::from_utf8(text).is_err() {
            let detail = "the body is not valid JSON: it must be UTF-8, not UTF-16 or Latin-1";
            return Error::fixed(Code::BadJson, detail);
        }
        bad_json(&error)
    })
}

pub(super) fn bad_json(error: &serde_json::Error) -> Error {
    Error::new(Code::BadJson, format!("the body {}", json::verdict(error)))
}

/// Parses an object that has passed [`check`].
///
/// # Errors
/// `unknown_field`, or `bad_request` for a field that is missing or of the wrong type.
pub(super) fn object<'a, T: Deserialize<'a>>(text: &'a [u8]) -> Result<T, Error> {
    let mut parser = serde_json::Deserializer::from_slice(text);
    match serde_path_to_error::deserialize(&mut parser) {
        Ok(Object(value)) => Ok(value),
        Err(error) => Err(explain(&error)),
    }
}

fn explain(error: &serde_path_to_error::Error<serde_json::Error>) -> Error {
    let message = error.inner().to_string();
    let message = message.rsplit_once(" at line ").map_or(&*message, |(message, _)| message);
    let mut path: Vec<_> = error.path().iter().collect();
    let field = match path.last() {
        Some(Segment::Map { key }) => key.as_str(),
        _ => "",
    };
    let explained = if let Some(rest) = message.strip_prefix(&format!("unknown field `{field}`")) {
        path.pop();
        // serde lists the known fields in backticks.
        let known: Vec<_> = rest.split('`').skip(1).step_by(2).collect();
        unknown_field(field, &known)
    } else if let Some(missing) = message.strip_prefix("missing field ") {
        Error::bad(format!("{missing} is missing{}", field_hint(missing.trim_matches('`'))))
    } else {
        let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
        Error::bad(format!("{message}{}", field_hint(field)))
    };
    let mut place = String::new();
    for segment in path {
        if !place.is_empty() && !matches!(segment, Segment::Seq { .. }) {
            place.push('.');
        }
        place += &shown(&segment.to_string());
    }
    if place.is_empty() { explained } else { explained.at(place) }
}
