//! Formats values and their metadata for tables and messages.

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::output::{is_plain, printable};
use kvs_client::api::{Base64, Envelope};
use kvs_core::model::ContentType;

/// Maximum length of a value in a `--wide` table.
const WIDE_CHARS_MAX: usize = 4096;

/// Extracts the `key` field from any JSON object.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Keyed {
    pub key: String,
}

pub(crate) fn preview_chars(wide: bool, narrow_max: usize) -> usize {
    if wide { WIDE_CHARS_MAX } else { narrow_max }
}

/// Drops the fractional seconds from an RFC 3339 time, unless `wide` is set.
pub(crate) fn short_time(text: &str, wide: bool) -> String {
    match text.split_once('.') {
        Some((seconds, _)) if !wide && text.ends_with('Z') => format!("{seconds}Z"),
        _ => text.to_owned(),
    }
}

pub(crate) fn or_dash(cell: Option<impl ToString>) -> String {
    cell.map_or_else(|| "-".to_owned(), |cell| cell.to_string())
}

/// Returns the bytes in a response's `data`, `text` or `data_base64` field.
pub(crate) fn value<'a>(
    data: Option<&'a RawValue>,
    text: Option<&'a str>,
    base64: Option<&'a Base64<'_>>,
) -> Option<&'a [u8]> {
    data.map(RawValue::get).or(text).map(str::as_bytes).or(base64.map(|bytes| &*bytes.0))
}

/// Returns up to `chars_max` characters of a value, or a placeholder if it cannot be shown.
pub(crate) fn preview(value: Option<&[u8]>, deleted: bool, chars_max: usize) -> String {
    match value.map(str::from_utf8) {
        _ if deleted => "(deleted)".to_owned(),
        Some(Ok(text)) => abbreviate(text, chars_max),
        Some(Err(_)) => "(not text)".to_owned(),
        None => "(omitted)".to_owned(),
    }
}

/// Reads an envelope that a node has sent.
pub(crate) trait EnvelopeExt {
    fn bytes(&self) -> Option<&[u8]>;
    fn media_type(&self) -> Option<ContentType>;
    fn expiry(&self) -> Option<&str>;
    fn preview(&self, chars_max: usize) -> String;
}

impl EnvelopeExt for Envelope<'_> {
    fn bytes(&self) -> Option<&[u8]> {
        value(self.data.as_deref(), self.text.as_deref(), self.data_base64.as_ref())
    }

    fn media_type(&self) -> Option<ContentType> {
        ContentType::parse(self.content_type.as_ref()?).ok()
    }

    fn expiry(&self) -> Option<&str> {
        self.expires_at.as_ref()?.as_deref()
    }

    fn preview(&self, chars_max: usize) -> String {
        preview(self.bytes(), self.deleted, chars_max)
    }
}

/// Escapes control characters and truncates `text` to `chars_max` characters plus an ellipsis.
pub(crate) fn abbreviate(text: &str, chars_max: usize) -> String {
    if text.len() <= chars_max && is_plain(text) {
        return text.to_owned();
    }
    let mut start = String::new();
    let mut left = chars_max;
    for c in text.chars() {
        let shown = printable(c.encode_utf8(&mut [0; 4]));
        match left.checked_sub(shown.chars().count()) {
            Some(rest) => left = rest,
            None => return start + "...",
        }
        start.push_str(&shown);
    }
    start
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::canned::version;

    fn show(content: &str) -> String {
        let text = version("k", content);
        let envelope: Envelope<'_> = serde_json::from_str(&text).unwrap();
        envelope.preview(40)
    }

    #[test]
    fn a_preview_is_short_and_says_why_content_is_missing() {
        for (content, shown) in [
            (r#","data_base64":"aGVsbG8=""#, "hello"),
            (r#","data_base64":"/w==""#, "(not text)"),
            (r#","data_base64":"G1szMW0=""#, "\\u{1b}[31m"),
            (r#","data": {"a" : [1.0e0]}"#, r#"{"a" : [1.0e0]}"#),
            (r#","data":null"#, "null"),
            (r#","text":"hello""#, "hello"),
            (r#","omitted":true"#, "(omitted)"),
            (r#","deleted":true,"data_base64":"""#, "(deleted)"),
        ] {
            assert_eq!(show(content), shown);
        }
        let exact = show(&format!(r#","data":"{}""#, "ü".repeat(38)));
        assert_eq!(exact.chars().count(), 40);
        let long = show(&format!(r#","data":"{}""#, "ü".repeat(39)));
        assert!(long.ends_with("ü...") && long.chars().count() == 43, "{long}");
        let escapes = show(r#","data_base64":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA""#);
        assert!(escapes.starts_with("\\u{0}\\u{0}") && escapes.ends_with("}..."), "{escapes}");
        assert_eq!(escapes.len(), 43);
    }
}
