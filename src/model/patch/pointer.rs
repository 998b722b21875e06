//! JSON pointers (RFC 6901): where in a value an operation applies.

use std::fmt;

use serde::Serialize;

use crate::model::Invalid;

/// The path to a part of a value: names of members and numbers of items. Empty: the whole value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Pointer(Vec<String>);

impl Pointer {
    /// Reads a pointer.
    ///
    /// # Errors
    /// When it has not the form of one.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if text.is_empty() {
            return Ok(Self(Vec::new()));
        }
        let rule = Invalid(
            "a pointer must be empty or start with `/`; in a name, escape `~` as `~0` and `/` as `~1`",
        );
        let segments = text.strip_prefix('/').ok_or(rule)?.split('/');
        segments.map(unescape).collect::<Option<_>>().map(Self).ok_or(rule)
    }

    /// Its parts, without escapes.
    #[must_use]
    pub fn segments(&self) -> &[String] {
        &self.0
    }

    /// Whether it leads to a part of what `other` leads to.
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

impl fmt::Display for Pointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for segment in &self.0 {
            write!(f, "/{}", segment.replace('~', "~0").replace('/', "~1"))?;
        }
        Ok(())
    }
}
