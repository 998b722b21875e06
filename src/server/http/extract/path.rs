//! Extracts keys and prefixes from URL paths. Paths are decoded once and never normalised.

use std::borrow::Cow;

use kvs_core::model::{Key, KeyError, Prefix};

/// Returns the key that follows the first segment of the path.
pub(super) fn key(path: &str) -> Result<Key, KeyError> {
    Key::parse(&unescape(rest(path), false)?)
}

/// Returns the prefix that follows the first segment. Without one, it covers everything.
pub(in crate::http) fn prefix(path: &str) -> Result<Prefix, KeyError> {
    Prefix::parse(&unescape(rest(path), false)?)
}

fn rest(path: &str) -> &str {
    path.splitn(3, '/').nth(2).unwrap_or_default()
}

/// Decodes percent escapes. If `plus` is set, `+` becomes a space, as in query strings.
pub(in crate::http) fn unescape(raw: &str, plus: bool) -> Result<Cow<'_, str>, KeyError> {
    if !raw.bytes().any(|b| b == b'%' || (plus && b == b'+')) {
        return Ok(Cow::Borrowed(raw));
    }
    let mut decoded = Vec::with_capacity(raw.len());
    let mut bytes = raw.bytes();
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'%' => {
                let mut digit = || bytes.next().and_then(hex).ok_or(KeyError::BadEscape);
                digit()? << 4 | digit()?
            }
            b'+' if plus => b' ',
            byte => byte,
        });
    }
    String::from_utf8(decoded).map(Cow::Owned).map_err(|_| KeyError::NotUtf8)
}

fn hex(digit: u8) -> Option<u8> {
    char::from(digit).to_digit(16).and_then(|d| u8::try_from(d).ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(path: &str) -> Result<String, KeyError> {
        key(path).map(|key| key.to_string())
    }

    #[test]
    fn paths_are_decoded_once_and_strictly() {
        for (path, key) in [
            ("/kv/a", "a"),
            ("/kv/a%2Fb/c", "a/b/c"),
            ("/kv/a+b", "a+b"),
            ("/kv/%252F", "%2F"),
            ("/kv/%C3%bc", "ü"),
            ("/kv/ü", "ü"),
            ("/kv/kv/x", "kv/x"),
        ] {
            assert_eq!(read(path).as_deref(), Ok(key), "{path}");
        }
        for (path, error) in [
            ("/kv", KeyError::Empty),
            ("/kv/", KeyError::Empty),
            ("/kv//a", KeyError::EmptySegment),
            ("/kv/a/", KeyError::EmptySegment),
            ("/kv/a%2F", KeyError::EmptySegment),
            ("/kv/%2e%2E/a", KeyError::DotSegment("..")),
            ("/kv/%", KeyError::BadEscape),
            ("/kv/%2", KeyError::BadEscape),
            ("/kv/%+1", KeyError::BadEscape),
            ("/kv/%ff", KeyError::NotUtf8),
            ("/kv/%00", KeyError::Nul),
        ] {
            assert_eq!(read(path), Err(error), "{path}");
        }
        let long = |n| format!("/kv/{}", "%61".repeat(n));
        assert!(read(&long(1024)).is_ok());
        assert_eq!(read(&long(1025)), Err(KeyError::TooLong { bytes: 1025 }));
    }

    #[test]
    fn a_prefix_may_be_empty_or_end_with_a_slash() {
        for (path, covered) in [("/scan", ""), ("/scan/", ""), ("/scan/a%2Fb/", "a/b")] {
            assert_eq!(prefix(path).unwrap().as_str(), covered);
        }
        assert!(prefix("/scan//").is_err());
    }
}
