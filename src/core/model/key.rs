//! Keys and prefixes, which are slash-separated UTF-8 paths.
//!
//! Both are validated on construction. Keys sort bytewise, so each prefix covers one contiguous
//! range.

use super::internal;

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The maximum key length in bytes.
pub const KEY_BYTES_MAX: usize = 1024;

/// The prefix of the keys that a majority of the voters decides.
const STRONG: &str = "strong";

/// A valid key: 1 to 1,024 bytes of UTF-8 without NUL. Segments are separated by `/` and cannot be
/// empty, `.` or `..`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Key(Arc<str>);

/// Why a key is invalid. The messages are shown to API clients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key is empty.
    #[error("the key is empty; use at least one segment, such as `app/name`")]
    Empty,
    /// The key is longer than [`KEY_BYTES_MAX`].
    #[error("the key is {bytes} bytes long; the limit is {KEY_BYTES_MAX}")]
    TooLong {
        /// Its length in bytes.
        bytes: usize,
    },
    /// The key starts or ends with `/`, or contains `//`.
    #[error("the key has an empty segment; remove the leading, trailing or doubled `/`")]
    EmptySegment,
    /// A segment is `.` or `..`.
    #[error("the key has the segment `{0}`, which is not allowed; choose another name")]
    DotSegment(&'static str),
    /// The key contains a NUL byte.
    #[error("the key contains a NUL byte, which is not allowed")]
    Nul,
    /// The bytes, after percent-decoding, are not UTF-8.
    #[error("the key is not valid UTF-8")]
    NotUtf8,
    /// A `%` is not followed by two hex digits.
    #[error("the key has a bad percent escape; write a literal `%` as `%25`")]
    BadEscape,
}

fn check(text: &str) -> Result<(), KeyError> {
    if text.is_empty() {
        return Err(KeyError::Empty);
    }
    if text.len() > KEY_BYTES_MAX {
        return Err(KeyError::TooLong { bytes: text.len() });
    }
    if text.contains('\0') {
        return Err(KeyError::Nul);
    }
    // Splitting the text would start a search for each of its short segments.
    for segment in text.as_bytes().split(|byte| *byte == b'/') {
        match segment {
            b"" => return Err(KeyError::EmptySegment),
            b"." => return Err(KeyError::DotSegment(".")),
            b".." => return Err(KeyError::DotSegment("..")),
            _ => {}
        }
    }
    Ok(())
}

impl Key {
    /// Parses a key.
    ///
    /// # Errors
    /// Returns the first rule that `text` violates.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        check(text)?;
        Ok(Self(Arc::from(text)))
    }

    /// Parses a key read from disk or received from a peer.
    ///
    /// # Errors
    /// Fails if `bytes` is not UTF-8 or not a valid key.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, KeyError> {
        Self::parse(std::str::from_utf8(bytes).map_err(|_| KeyError::NotUtf8)?)
    }

    /// The key as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the key is under `strong/`.
    pub fn is_strong(&self) -> bool {
        self.0.strip_prefix(STRONG).is_some_and(|rest| rest.starts_with('/'))
    }

    /// Whether the key is `.kvs` or below it. Nodes keep their own records there, out of the clients'
    /// reach.
    pub fn is_internal(&self) -> bool {
        Self::names_internal(self.as_bytes())
    }

    /// Like [`Self::is_internal`], for the bytes of a key or a prefix.
    pub fn names_internal(path: &[u8]) -> bool {
        matches!(path.strip_prefix(internal::ROOT.as_bytes()), Some([] | [b'/', ..]))
    }

    /// Returns `strong/@NAME/` if the key is below that. The keys of such a group can be changed
    /// together.
    pub fn group(&self) -> Option<&str> {
        group_of(&self.0)
    }

    /// The bytes that determine the sort order.
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl std::borrow::Borrow<str> for Key {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl TryFrom<String> for Key {
    type Error = KeyError;
    fn try_from(text: String) -> Result<Self, KeyError> {
        Self::parse(&text)
    }
}

/// Zero or more whole segments. `app` covers `app/x`, but neither `app` nor `apple/x`; the empty
/// prefix covers every key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Prefix(Arc<str>);

impl Prefix {
    /// Parses a prefix, ignoring one trailing `/`.
    ///
    /// # Errors
    /// Fails unless the prefix is empty or a valid key.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let bare = text.strip_suffix('/').unwrap_or(text);
        if text.is_empty() {
            return Ok(Self::all());
        }
        check(bare).map_err(|e| if e == KeyError::Empty { KeyError::EmptySegment } else { e })?;
        Ok(Self(Arc::from(bare)))
    }

    /// The empty prefix, which covers every key.
    pub fn all() -> Self {
        Self(Arc::from(""))
    }

    /// The prefix that covers the strong keys.
    pub fn strong() -> Self {
        Self(Arc::from(STRONG))
    }

    /// Whether it covers nothing but strong keys.
    pub fn is_strong(&self) -> bool {
        self.0.split('/').next() == Some(STRONG)
    }

    /// The prefix as text, without a trailing `/`.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this prefix covers `key`.
    pub fn covers(&self, key: &Key) -> bool {
        let rest = key.as_str().strip_prefix(self.as_str());
        self.0.is_empty() || rest.is_some_and(|rest| rest.starts_with('/'))
    }

    /// Whether `key` is under this prefix or has its name. Tokens and watches cover both.
    pub fn names_or_covers(&self, key: &Key) -> bool {
        self.as_str() == key.as_str() || self.covers(key)
    }

    /// Returns the immediate subdirectory that contains `key`, or `None` if `key` is a direct
    /// child. The key must be under this prefix.
    pub fn directory(&self, key: &Key) -> Option<Key> {
        let begin = if self.0.is_empty() { 0 } else { self.0.len() + 1 };
        let end = begin + key.as_str().get(begin..)?.find('/')?;
        key.as_str().get(..end).map(|text| Key(Arc::from(text)))
    }

    /// The inclusive lower bound of the key range.
    pub fn first(&self) -> Vec<u8> {
        if self.0.is_empty() { Vec::new() } else { [self.0.as_bytes(), b"/"].concat() }
    }

    /// The exclusive upper bound of the key range, or `None` if it is unbounded.
    pub fn end(&self) -> Option<Vec<u8>> {
        if self.0.is_empty() {
            return None;
        }
        Some([self.0.as_bytes(), &[b'/' + 1]].concat())
    }
}

impl TryFrom<String> for Prefix {
    type Error = KeyError;

    fn try_from(text: String) -> Result<Self, KeyError> {
        Self::parse(&text)
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn group_of(text: &str) -> Option<&str> {
    let (_, rest) = text.strip_prefix(STRONG)?.strip_prefix("/@")?.split_once('/')?;
    text.strip_suffix(rest)
}

/// Any text that keys may start with. Unlike a [`Prefix`], `app` covers `app`, `app/x` and `apple`.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TextPrefix(Arc<str>);

impl TextPrefix {
    /// The prefix as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it covers nothing but strong keys.
    pub fn is_strong(&self) -> bool {
        self.0.split_once('/').is_some_and(|(first, _)| first == STRONG)
    }

    /// Returns the [group](Key::group) that all of its keys are in, if there is one.
    pub fn group(&self) -> Option<&str> {
        group_of(&self.0)
    }

    /// Whether the key of some [group](Key::group) could start with this text.
    pub fn may_cover_groups(&self) -> bool {
        let groups = format!("{STRONG}/@");
        groups.starts_with(self.as_str()) || self.0.starts_with(&groups)
    }

    /// Whether `key` starts with this text.
    pub fn covers(&self, key: &Key) -> bool {
        key.as_str().starts_with(self.as_str())
    }

    /// The exclusive upper bound of the key range, or `None` if it is unbounded.
    pub fn end(&self) -> Option<Vec<u8>> {
        // UTF-8 has no byte 0xFF, so this cannot overflow.
        let (last, rest) = self.0.as_bytes().split_last()?;
        Some([rest, &[last + 1]].concat())
    }
}

impl From<&str> for TextPrefix {
    fn from(text: &str) -> Self {
        Self(Arc::from(text))
    }
}

impl From<&Prefix> for TextPrefix {
    fn from(prefix: &Prefix) -> Self {
        Self(if prefix.0.is_empty() { Arc::clone(&prefix.0) } else { format!("{prefix}/").into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_rules_of_a_key_hold() {
        for good in ["a", "a/b", "a b/ü", "...", "a/.b", "%2F", &"k".repeat(1024)] {
            assert!(Key::parse(good).is_ok(), "{good}");
        }
        let bad = [
            ("", KeyError::Empty),
            ("/a", KeyError::EmptySegment),
            ("a/", KeyError::EmptySegment),
            ("a//b", KeyError::EmptySegment),
            (".", KeyError::DotSegment(".")),
            ("a/../b", KeyError::DotSegment("..")),
            ("a\0", KeyError::Nul),
            (&"k".repeat(1025), KeyError::TooLong { bytes: 1025 }),
        ];
        for (text, error) in bad {
            assert_eq!(Key::parse(text), Err(error), "{text:?}");
        }
        assert_eq!(Key::from_bytes(&[0xff]), Err(KeyError::NotUtf8));
    }

    #[test]
    fn a_prefix_covers_whole_segments_only() {
        let covers = |p: &str, k: &str| {
            Prefix::parse(p).is_ok_and(|p| Key::parse(k).is_ok_and(|k| p.covers(&k)))
        };
        assert!(covers("app", "app/x") && covers("app/", "app/x/y") && covers("", "app"));
        assert!(!covers("app", "app") && !covers("app", "apple/x") && !covers("app", "app.x"));
        assert!(Prefix::parse("/").is_err() && Prefix::parse("a//").is_err());
    }

    #[test]
    fn a_key_is_in_at_most_one_directory_under_a_prefix() {
        let directory = |p: &str, k: &str| {
            let prefix = Prefix::parse(p).unwrap();
            let key = Key::parse(k).unwrap();
            prefix.directory(&key).map(|key| key.to_string())
        };
        assert_eq!(directory("", "app"), None);
        assert_eq!(directory("", "app/x/y").as_deref(), Some("app"));
        assert_eq!(directory("app", "app/x/y/z").as_deref(), Some("app/x"));
        assert_eq!(directory("app", "app/x"), None);
    }

    proptest! {
        #[test]
        fn a_prefix_covers_the_keys_that_start_with_it_and_a_slash(
            p in "[a-c.]{1,3}(/[a-c]{1,2}){0,2}", k in "[a-c./0]{1,8}"
        ) {
            if let (Ok(prefix), Ok(key)) = (Prefix::parse(&p), Key::parse(&k)) {
                prop_assert_eq!(prefix.covers(&key), k.starts_with(&format!("{p}/")));
                let range = prefix.first()..prefix.end().unwrap();
                prop_assert_eq!(prefix.covers(&key), range.contains(&k.into_bytes()));
            }
        }
    }
}
