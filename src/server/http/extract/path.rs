//! Extracts keys and prefixes from URL paths. Paths are decoded once and never normalised.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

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
    // The library would leave an invalid escape as it is.
    let is_hex = |digits: &[u8]| digits.iter().all(u8::is_ascii_hexdigit);
    if !raw.split('%').skip(1).all(|rest| rest.as_bytes().get(..2).is_some_and(is_hex)) {
        return Err(KeyError::BadEscape);
    }
    if plus && raw.contains('+') {
        return Ok(unescape(&raw.replace('+', " "), false)?.into_owned().into());
    }
    percent_decode_str(raw).decode_utf8().map_err(|_| KeyError::NotUtf8)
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
