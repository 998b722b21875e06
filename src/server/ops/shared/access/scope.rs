//! A token's permissions, which are the entries of its `scope` claim (RFC 8693, section 4.2).

use std::fmt;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use kvs_core::model::{Key, Prefix, TextPrefix, site};
use kvs_store::feed::Scope;

/// Characters to percent-encode in a prefix. Spaces are included because they separate scopes,
/// and `$` and quotes because a refusal names a scope for the user to paste.
const ESCAPED: &AsciiSet =
    &CONTROLS.add(b' ').add(b'%').add(b'"').add(b'\\').add(b'\'').add(b'`').add(b'$');

/// A single permission. A prefix also covers the key with the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenScope {
    /// Read values.
    Read(Prefix),
    /// Write values.
    Write(Prefix),
    /// Write values, but only conditionally on a specific version or an absent key.
    Cas(Prefix),
    /// Read `/metrics`.
    Metrics,
    /// Full access.
    Admin,
}

impl TokenScope {
    /// Parses a single scope.
    ///
    /// # Errors
    /// Returns a message listing the valid forms.
    pub fn parse(word: &str) -> Result<Self, String> {
        let error = || {
            let word = kvs_core::model::shown(word);
            format!(
                "`{word}` is not a scope; use `read:PREFIX`, `write:PREFIX`, `cas:PREFIX`, \
                 `metrics` or `admin`. An empty prefix covers every key; write a space as `%20`"
            )
        };
        if word.contains(char::is_whitespace) {
            return Err(error());
        }
        let prefix = |text| {
            let text = percent_decode_str(text).decode_utf8().map_err(|_| error())?;
            Prefix::parse(&text).map_err(|_| error())
        };
        match word.split_once(':') {
            Some(("read", text)) => prefix(text).map(Self::Read),
            Some(("write", text)) => prefix(text).map(Self::Write),
            Some(("cas", text)) => prefix(text).map(Self::Cas),
            None if word == "metrics" => Ok(Self::Metrics),
            None if word == "admin" => Ok(Self::Admin),
            _ => Err(error()),
        }
    }
}

impl fmt::Display for TokenScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, prefix) = match self {
            Self::Read(prefix) => ("read", prefix),
            Self::Write(prefix) => ("write", prefix),
            Self::Cas(prefix) => ("cas", prefix),
            Self::Metrics => return f.write_str("metrics"),
            Self::Admin => return f.write_str("admin"),
        };
        write!(f, "{kind}:{}", escaped(prefix.as_str()))
    }
}

pub(super) fn escaped(text: &str) -> impl fmt::Display {
    utf8_percent_encode(text, ESCAPED)
}

/// Whether a scope on `prefix` covers every key under `other`.
pub(super) fn covers_all(prefix: &Prefix, other: &Prefix) -> bool {
    site::covers(prefix.as_str(), other.as_str())
}

/// Returns the narrower prefix if one covers the other.
pub(super) fn overlap<'a>(a: &'a Prefix, b: &'a Prefix) -> Option<&'a Prefix> {
    if covers_all(a, b) {
        Some(b)
    } else if covers_all(b, a) {
        Some(a)
    } else {
        None
    }
}

/// Returns the parts of `prefix` that scopes on `owned` cover. They do not overlap.
pub(super) fn covered_parts(mut owned: Vec<&Prefix>, prefix: &TextPrefix) -> Vec<Scope> {
    // In this order, the prefixes that another one covers come right after it.
    owned.sort_by(|a, b| a.as_str().split('/').cmp(b.as_str().split('/')));
    owned.dedup_by(|inner, outer| covers_all(outer, inner));
    let mut parts = Vec::new();
    for own in owned {
        let below = TextPrefix::from(own);
        if prefix.as_str().starts_with(below.as_str()) {
            return vec![Scope::Starting(prefix.clone())];
        }
        if own.as_str().starts_with(prefix.as_str()) {
            parts.extend(Key::parse(own.as_str()).map(Scope::Key));
            parts.push(Scope::Starting(below));
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_are_read_and_written() {
        for word in ["read:", "write:app", "cas:a/b", "metrics", "admin", "read:a%20b/%25"] {
            assert_eq!(TokenScope::parse(word).unwrap().to_string(), word);
        }
        for bad in [
            "",
            "read",
            "read:/a",
            "read:a//b",
            "admin:",
            "metrics:x",
            "Read:a",
            "x:a",
            "read:a read:b",
        ] {
            assert!(TokenScope::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_prefix_covers_whole_segments_and_the_key_of_its_name() {
        let prefix = |text| Prefix::parse(text).unwrap();
        let key = |text| Key::parse(text).unwrap();
        let covers = Prefix::names_or_covers;
        assert!(covers(&prefix("app"), &key("app")) && covers(&prefix("app"), &key("app/x")));
        assert!(!covers(&prefix("app"), &key("apple")) && !covers(&prefix("app/x"), &key("app")));
        assert!(covers(&prefix(""), &key("apple")));
        assert!(covers_all(&prefix("app"), &prefix("app/")));
        assert!(
            covers_all(&prefix("app"), &prefix("app/x")) && covers_all(&prefix(""), &prefix(""))
        );
        assert!(!covers_all(&prefix("app"), &prefix("apple")));
        assert!(!covers_all(&prefix("app"), &prefix("")));
    }
}
