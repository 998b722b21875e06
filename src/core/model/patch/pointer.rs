//! JSON Pointer (RFC 6901).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::json::DEPTH_MAX;
use crate::model::{Invalid, shown};

/// An error shows this many segments of a pointer.
const SHOWN_MAX: usize = 16;

/// A path of member names and array indexes. The empty path refers to the whole value.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pointer(Vec<String>);

impl Pointer {
    /// Parses a pointer.
    ///
    /// # Errors
    /// Fails if the leading `/` is missing, an escape is invalid, or no value can be that deep.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if text.is_empty() {
            return Ok(Self(Vec::new()));
        }
        let rule = Invalid(
            "a pointer must be empty or start with `/`; in a name, escape `~` as `~0` and `/` as \
             `~1`",
        );
        let segments = text.strip_prefix('/').ok_or(rule)?.split('/');
        if segments.clone().nth(DEPTH_MAX).is_some() {
            return Err(Invalid("a pointer can have at most 128 levels, like a JSON value"));
        }
        segments.map(unescape).collect::<Option<_>>().map(Self).ok_or(rule)
    }

    /// The unescaped segments.
    pub fn segments(&self) -> &[String] {
        &self.0
    }

    /// Whether this points to a descendant of `other`.
    pub(super) fn is_below(&self, other: &Self) -> bool {
        self.0.len() > other.0.len() && self.0.starts_with(&other.0)
    }
}

fn unescape(segment: &str) -> Option<String> {
    let mut parts = segment.split('~');
    let mut text = parts.next()?.to_owned();
    for part in parts {
        let (plain, rest) = match part.split_at_checked(1)? {
            ("0", rest) => ('~', rest),
            ("1", rest) => ('/', rest),
            _ => return None,
        };
        text.push(plain);
        text.push_str(rest);
    }
    Some(text)
}

/// Shortens the pointer for an error message.
impl fmt::Display for Pointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for segment in self.0.iter().take(SHOWN_MAX) {
            let start = shown(segment);
            let cut = if start.len() < segment.len() { "..." } else { "" };
            write!(f, "/{}{cut}", start.replace('~', "~0").replace('/', "~1"))?;
        }
        f.write_str(if self.0.len() > SHOWN_MAX { "/..." } else { "" })
    }
}
