//! JSON Pointer (RFC 6901).

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::json::{DEPTH_MAX, pointer_segment};
use crate::model::{Invalid, shown};

/// An error shows this many segments of a pointer.
const SHOWN_MAX: usize = 16;

/// A path of member names and array indexes. The empty path refers to the whole value.
///
/// It keeps the escaped text, because a list of short segments takes over twenty times the memory.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Segments", into = "Segments")]
pub struct Pointer(Box<str>);

/// A [`Pointer`] as it is sent and hashed.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Pointer")]
struct Segments(Vec<String>);

impl From<Segments> for Pointer {
    fn from(Segments(segments): Segments) -> Self {
        Self(segments.iter().flat_map(|name| ["/".to_owned(), pointer_segment(name)]).collect())
    }
}

impl From<Pointer> for Segments {
    fn from(pointer: Pointer) -> Self {
        Self(pointer.segments().into_iter().map(Cow::into_owned).collect())
    }
}

impl Pointer {
    /// Parses a pointer.
    ///
    /// # Errors
    /// Fails if the leading `/` is missing, an escape is invalid, or no value can be that deep.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        let has_valid_escapes = text.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
        if !(text.is_empty() || text.starts_with('/')) || !has_valid_escapes {
            return Err(Invalid(
                "a pointer must be empty or start with `/`; in a name, escape `~` as `~0` and `/` \
                 as `~1`",
            ));
        }
        if text.bytes().filter(|byte| *byte == b'/').count() > DEPTH_MAX {
            return Err(Invalid("a pointer can have at most 128 levels, like a JSON value"));
        }
        Ok(Self(text.into()))
    }

    /// The unescaped segments.
    pub(super) fn segments(&self) -> Vec<Cow<'_, str>> {
        self.0.split('/').skip(1).map(unescape).collect()
    }

    /// Whether this points to the whole value.
    pub(super) fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this points to a descendant of `other`.
    pub(super) fn is_below(&self, other: &Self) -> bool {
        self.0.strip_prefix(&*other.0).is_some_and(|rest| rest.starts_with('/'))
    }
}

fn unescape(segment: &str) -> Cow<'_, str> {
    if segment.contains('~') {
        segment.replace("~1", "/").replace("~0", "~").into()
    } else {
        segment.into()
    }
}

/// Shortens the pointer for an error message.
impl fmt::Display for Pointer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let segments = self.segments();
        for segment in segments.iter().take(SHOWN_MAX) {
            let start = shown(segment);
            let cut = if start.len() < segment.len() { "..." } else { "" };
            write!(f, "/{}{cut}", pointer_segment(&start))?;
        }
        f.write_str(if segments.len() > SHOWN_MAX { "/..." } else { "" })
    }
}
