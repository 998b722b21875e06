//! Parses the export format, which has one JSON object per line.
//!
//! `data` is kept as raw text so that an import stores exactly the bytes that were exported.
//! Unknown fields are rejected, because ignoring a misspelled `ttl` would silently lose the expiry.

use std::io::{self, BufRead, Read};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::write::TtlOption;
use crate::error::Result;
use crate::output::envelope::EnvelopeExt as _;
use kvs_client::api::request::PutBody;
use kvs_client::api::{EndLine, Envelope, present};
use kvs_core::model::duration::{DURATION_MAX, DURATION_MIN};
use kvs_core::model::{ContentType, Key, Timestamp, nearest_name};
use kvs_runtime::clock::Clock;

/// Maximum line length, enough for the largest value in base64 plus its key and metadata.
pub const LINE_BYTES_MAX: usize = 24 << 20;
/// Maximum length of an export's end marker.
const END_BYTES_MAX: usize = 64;

/// A record to import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportLine {
    /// The key to write.
    pub key: Key,
    /// Defaults to JSON for `data`, plain text for `text` and raw bytes otherwise.
    pub content_type: ContentType,
    /// The exact bytes to store.
    pub value: Bytes,
    /// When the record expires.
    pub life: ImportedLifetime,
}

/// When an imported record expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImportedLifetime {
    /// It never expires.
    Endless,
    /// It expires at the time given in `expires_at`.
    Until(Timestamp),
    /// It has a `ttl`, measured from the time of the import.
    Ttl(TtlOption),
}

impl ImportedLifetime {
    /// Returns the remaining TTL, if there is one, or the time at which the record expired.
    pub(crate) fn remaining(self, clock: &Clock) -> Result<Option<TtlOption>, Timestamp> {
        match self {
            Self::Endless => Ok(None),
            Self::Ttl(ttl) => Ok(Some(ttl)),
            // Nodes only accept a TTL between these two limits.
            Self::Until(at) => match at.since(clock.now()) {
                left if left < DURATION_MIN => Err(at),
                left => Ok(Some(TtlOption::For(left.min(DURATION_MAX)))),
            },
        }
    }

    /// The TTL for a write that has begun. If the record has expired since, the write ends at once.
    pub(crate) fn ttl(self, clock: &Clock) -> Option<TtlOption> {
        self.remaining(clock).unwrap_or(Some(TtlOption::For(DURATION_MIN)))
    }
}

impl ImportLine {
    /// The part of a batch or a transaction that stores it.
    pub(crate) fn put(&self, ttl: Option<TtlOption>) -> PutBody<'_> {
        PutBody::bytes(self.key.as_str(), &self.value, self.content_type.as_str(), ttl)
    }
}

/// The fields allowed in a line. Version fields are accepted but ignored, since an import creates
/// new versions.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LineFields<'a> {
    key: Key,
    #[serde(borrow, default, deserialize_with = "present")]
    data: Option<&'a RawValue>,
    text: Option<String>,
    data_base64: Option<String>,
    content_type: Option<ContentType>,
    expires_at: Option<String>,
    #[serde(borrow, default, deserialize_with = "present")]
    ttl: Option<&'a RawValue>,
    omitted: Option<bool>,
    #[serde(rename = "uuid")]
    _uuid: Option<IgnoredAny>,
    #[serde(rename = "timestamp")]
    _timestamp: Option<IgnoredAny>,
    #[serde(rename = "origin")]
    _origin: Option<IgnoredAny>,
    #[serde(rename = "origin_joined_at")]
    _origin_joined_at: Option<IgnoredAny>,
    #[serde(rename = "parent")]
    _parent: Option<IgnoredAny>,
    #[serde(rename = "size")]
    _size: Option<IgnoredAny>,
    #[serde(rename = "unsent")]
    _unsent: Option<IgnoredAny>,
}

/// Field names and their common synonyms, for "did you mean" suggestions.
const MEMBERS: [(&str, &[&str]); 7] = [
    ("key", &["name", "path", "id", "k"]),
    ("data", &["value", "val", "v", "json", "content", "body"]),
    ("text", &["string"]),
    ("data_base64", &["base64", "value_base64", "bytes"]),
    ("content_type", &["type", "mime", "media_type", "flags"]),
    ("expires_at", &["expires", "expiry", "expiration", "until"]),
    ("ttl", &["lifetime", "lease", "max_age"]),
];

/// Returns the record count if `line` is an export's end marker.
pub(super) fn parse_end_marker(line: &[u8]) -> Option<u64> {
    // This runs on every line, so avoid parsing where possible.
    if !line.trim_ascii_start().starts_with(b"{") || line.len() > END_BYTES_MAX {
        return None;
    }
    let end: EndLine = serde_json::from_slice(line).ok()?;
    end.end.then_some(end.items)
}

impl ImportLine {
    /// Returns the record that would restore this version, or `None` if it lacks its value.
    pub(crate) fn of(version: &Envelope<'_>) -> Option<Self> {
        Some(Self {
            key: version.key.clone(),
            content_type: version.media_type()?,
            value: Bytes::copy_from_slice(version.bytes()?),
            life: parse_lifetime(version.expiry(), None).ok()?,
        })
    }

    /// Parses one line, excluding the newline.
    ///
    /// # Errors
    /// Returns a user-facing message if the line is not a valid record.
    pub fn parse(line: &[u8]) -> Result<Self, String> {
        if !line.trim_ascii_start().starts_with(b"{") {
            return Err(
                "expected one JSON object per line, e.g. {\"key\":\"a\",\"data\":1}".to_owned()
            );
        }
        let envelope: LineFields<'_> = serde_json::from_slice(line).map_err(|error| {
            if error.is_syntax() && line.contains(&b'\r') {
                return "its lines end with CR alone; save it with LF or CRLF".to_owned();
            }
            explain(&error)
        })?;
        let (value, default_type) = match (envelope.data, envelope.text, envelope.data_base64) {
            (Some(json), None, None) => (json.get().as_bytes().to_vec(), ContentType::json()),
            (None, Some(text), None) => (text.into_bytes(), ContentType::text()),
            (None, None, Some(text)) => {
                let bytes =
                    BASE64_STANDARD.decode(text).map_err(|e| format!("bad data_base64: {e}"))?;
                (bytes, ContentType::octet_stream())
            }
            (None, None, None) if envelope.omitted == Some(true) => {
                return Err("the value was left out of this record; use `kvs export`".to_owned());
            }
            _ => return Err("set exactly one of data, text and data_base64".to_owned()),
        };
        let content_type = envelope.content_type.unwrap_or(default_type);
        let lifetime = parse_lifetime(envelope.expires_at.as_deref(), envelope.ttl)?;
        Ok(Self { key: envelope.key, content_type, value: value.into(), life: lifetime })
    }
}

fn parse_lifetime(
    expires_at: Option<&str>,
    ttl: Option<&RawValue>,
) -> Result<ImportedLifetime, String> {
    let ttl = ttl.map(RawValue::get).filter(|text| *text != "null");
    match (expires_at, ttl) {
        (None, None) => Ok(ImportedLifetime::Endless),
        (Some(_), Some(_)) => Err("both expires_at and ttl are set; remove one".to_owned()),
        (Some(text), None) => Timestamp::from_rfc3339(text)
            .map(ImportedLifetime::Until)
            .ok_or("bad expires_at; expected a time like 2026-11-25T23:00:00.000000Z".to_owned()),
        (None, Some(json)) => {
            // Either a number of seconds or a duration string.
            let text = serde_json::from_str::<String>(json);
            let ttl = TtlOption::parse(text.as_deref().unwrap_or(json));
            ttl.map(ImportedLifetime::Ttl).map_err(|e| format!("bad ttl: {e}"))
        }
    }
}

/// Turns a JSON error into a user-facing message.
fn explain(error: &serde_json::Error) -> String {
    let text = error.to_string();
    if let Some(rest) = text.strip_prefix("unknown field `")
        && let Some((name, _)) = rest.split_once('`')
    {
        let given = name.to_ascii_lowercase().replace('-', "_");
        let known = MEMBERS.map(|(member, _)| member);
        let synonym = MEMBERS.iter().find(|(_, words)| words.contains(&given.as_str()));
        let advice = match synonym.map(|(member, _)| *member).or(nearest_name(&given, known)) {
            Some(nearest) => format!("did you mean `{nearest}`?"),
            None => format!("expected one of `{}`", known.join("`, `")),
        };
        return format!("unknown field `{name}`; {advice}");
    }
    // The parser only sees one line, so its line number would be misleading.
    let words = text.rsplit_once(" at line ").map_or(text.as_str(), |(words, _)| words);
    let verdict = if error.is_data() { "" } else { "not valid JSON: " };
    format!("{verdict}{words} at column {}", error.column())
}

/// Yields each non-blank line, trimmed, with its number. Numbers start at 1 and count blank lines.
/// A line that exceeds [`LINE_BYTES_MAX`] is an `InvalidData` error.
pub fn numbered_lines(mut from: impl BufRead) -> impl Iterator<Item = (u64, io::Result<Vec<u8>>)> {
    let mut buffer = Vec::new();
    let lines = std::iter::from_fn(move || {
        buffer.clear();
        match (&mut from).take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut buffer) {
            Ok(0) => None,
            Ok(bytes) if bytes > LINE_BYTES_MAX => {
                let text = format!("the line is longer than {} MiB", LINE_BYTES_MAX >> 20);
                Some(Err(io::Error::new(io::ErrorKind::InvalidData, text)))
            }
            read => Some(read.map(|_| buffer.trim_ascii().to_vec())),
        }
    });
    (1..).zip(lines).filter(|(_, line)| !line.as_ref().is_ok_and(Vec::is_empty))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(line: &str) -> Result<(String, String), String> {
        let line = ImportLine::parse(line.as_bytes())?;
        let text = String::from_utf8(line.value.to_vec()).map_err(|e| e.to_string())?;
        Ok((line.content_type.to_string(), text))
    }

    #[test]
    fn data_keeps_its_exact_text() {
        for data in
            ["1.0e0", "18446744073709551617", "{ \"b\":1, \"a\" : \"\\u00fc\" }", "null", "\"\""]
        {
            let parsed = value(&format!(r#"{{"key":"k","data":{data},"size":9}}"#));
            assert_eq!(parsed, Ok(("application/json".to_owned(), data.to_owned())));
        }
    }

    #[test]
    fn a_whole_envelope_is_read_and_its_type_kept() {
        let line = r#"{"key":"a/ü","uuid":"u","timestamp":1,"origin":"o","origin_joined_at":1,
            "parent":null,"expires_at":null,"content_type":"text/plain","size":2,
            "data_base64":"aGk="}"#;
        let line = ImportLine::parse(line.as_bytes()).unwrap();
        assert_eq!((line.key.as_str(), line.content_type.as_str()), ("a/ü", "text/plain"));
        assert_eq!((&*line.value, line.life), (b"hi".as_slice(), ImportedLifetime::Endless));
        let expiring = br#"{"key":"k","data":1,"expires_at":"2023-11-14T22:13:20.000001Z"}"#;
        let until = Timestamp::new(1_700_000_000_000_001).map(ImportedLifetime::Until).unwrap();
        assert_eq!(ImportLine::parse(expiring).unwrap().life, until);
    }

    #[test]
    fn a_ttl_has_the_same_syntax_as_in_a_write() {
        for (ttl, expected) in
            [(r#""1s""#, "1s"), ("90", "90s"), (r#""keep""#, "keep"), (r#""250ms""#, "250ms")]
        {
            let line = format!(r#"{{"key":"k","data":1,"ttl":{ttl}}}"#);
            let ImportedLifetime::Ttl(found) = ImportLine::parse(line.as_bytes()).unwrap().life
            else {
                panic!("{ttl} is a ttl");
            };
            assert_eq!(found.to_string(), expected);
        }
        let none = br#"{"key":"k","data":1,"ttl":null}"#;
        assert_eq!(ImportLine::parse(none).unwrap().life, ImportedLifetime::Endless);
    }

    #[test]
    fn the_end_of_an_export_is_not_a_record() {
        assert_eq!(parse_end_marker(br#"{"end":true,"items":7}"#), Some(7));
        for other in [r#"{"end":true}"#, r#"{"end":false,"items":7}"#, r#"{"items":7}"#] {
            assert_eq!(parse_end_marker(other.as_bytes()), None);
            let error = ImportLine::parse(other.as_bytes()).expect_err(other);
            assert!(error.contains("unknown field"), "{other}: {error}");
        }
    }

    #[test]
    fn errors_name_the_problem() {
        for (line, words) in [
            ("", "one JSON object"),
            ("[1]", "one JSON object"),
            ("{", "EOF"),
            (r#"["k",1]"#, "one JSON object"),
            (r#"{"data":1}"#, "missing field `key`"),
            (r#"{"key":"a//b","data":1}"#, "empty segment"),
            (r#"{"key":"k"}"#, "exactly one of data, text"),
            (r#"{"key":"k","data":null,"data_base64":""}"#, "exactly one of data, text"),
            (r#"{"key":"k","data":1,"text":""}"#, "exactly one of data, text"),
            (r#"{"key":"k","data_base64":"a"}"#, "bad data_base64"),
            (r#"{"key":"k","data":1,"content_type":""}"#, "content type"),
            (r#"{"key":"k","data":1,"expires_at":"tomorrow"}"#, "bad expires_at"),
            (r#"{"key":"k","data":1,"expires_at":1700000000000000}"#, "expected a string"),
            ("{\"key\":\"k\",\"data\":1}\r{}", "CR alone"),
            (r#"{"key":"k","data":1,"data":2}"#, "duplicate field `data`"),
            (r#"{"key":"k","data":1,"tll":"1s"}"#, "unknown field `tll`; did you mean `ttl`?"),
            (r#"{"key":"k","value":1}"#, "did you mean `data`?"),
            (r#"{"key":"k","Data":1}"#, "did you mean `data`?"),
            (r#"{"key":"k","data":1,"expires":1}"#, "did you mean `expires_at`?"),
            (r#"{"key":"k","data":1,"ttl":"1w"}"#, "bad ttl: `1w` is not a duration"),
            (r#"{"key":"k","data":1,"ttl":1.5}"#, "bad ttl"),
            (r#"{"key":"k","data":1,"ttl":[]}"#, "bad ttl"),
            (r#"{"key":"k","size":9,"omitted":true}"#, "was left out"),
            (r#"{"key":"k","data":1} x"#, "trailing characters"),
        ] {
            let error = ImportLine::parse(line.as_bytes()).expect_err(line);
            assert!(error.contains(words) && !error.contains(" at line "), "{line}: {error}");
        }
    }

    #[test]
    fn lines_are_counted_and_blank_ones_skipped() {
        let mut lines = numbered_lines(b"a\n\n \r\nb\r\nlast".as_slice());
        for expected in [(b"a".as_slice(), 1), (b"b", 4), (b"last", 5)] {
            let (number, line) = lines.next().unwrap();
            assert_eq!((line.unwrap().as_slice(), number), expected);
        }
        assert!(lines.next().is_none());
    }

    #[test]
    fn an_endless_line_uses_bounded_memory() {
        let mut lines = numbered_lines(io::BufReader::new(io::repeat(b'x')));
        let error = lines.next().unwrap().1.expect_err("too long");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
