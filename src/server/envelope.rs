//! Converts stored records to response bodies.
//!
//! A value is embedded as JSON if its content type is JSON and its bytes are valid. Any other value
//! is a string if it is UTF-8, and base64 if not. Embedding drops surrounding whitespace, and NDJSON
//! also turns line breaks into spaces, so [`ContentForm::Exact`] falls back to base64 in those cases.

use std::borrow::Cow;
use std::sync::LazyLock;

use bytes::Bytes;
use quick_cache::sync::Cache;
use serde_json::value::RawValue;

use kvs_client::api::{Base64, Envelope, RevisionBody, SupersededItem, Written};
use kvs_core::model::{Content, ContentType, Header, Key, Receipt, Timestamp, json};
use kvs_store::{Base, CURRENT_BYTES_MAX, Entry, Outcome, Report};

/// The maximum number of arrays and objects that enclose a value in a response.
const NESTING_MAX: usize = 8;
/// How many bytes of escapes even the shortest text may need.
const ESCAPE_BYTES_FREE: usize = 512;

/// The hashes of the values that have recently passed [`json::check`], in less than 1 MB. Looking for
/// duplicate members again would take a quarter of the time of a list of documents.
static CHECKED: LazyLock<Cache<[u8; 32], ()>> = LazyLock::new(|| Cache::new(8192));

/// How values appear in a JSON response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContentForm {
    /// As JSON whenever possible.
    #[default]
    Readable,
    /// As JSON only if that preserves every byte.
    Exact,
    /// Omitted, because the client lacks read access.
    Hidden,
}

/// Describes a delete with the version in `header`, whether or not it is a tombstone.
pub(crate) fn of_delete(key: &Key, header: &Header) -> Envelope<'static> {
    Envelope {
        key: key.clone(),
        uuid: header.version.uuid,
        timestamp: header.version.timestamp,
        origin: header.origin.uuid(),
        origin_joined_at: header.version.origin_joined_at.rfc3339(),
        parent: header.parent,
        expires_at: None,
        content_type: None,
        size: None,
        data: None,
        text: None,
        data_base64: None,
        omitted: false,
        deleted: true,
        scope: None,
        unsent: false,
    }
}

/// Describes a record without its value.
pub(crate) fn of_header<'a>(key: &Key, header: &'a Header) -> Envelope<'a> {
    let mut envelope = of_delete(key, header);
    if let Content::Value { content_type, size, .. } = &header.content {
        envelope.deleted = false;
        envelope.expires_at = Some(header.expires_at.map(Timestamp::rfc3339));
        envelope.content_type = Some(content_type.as_str().into());
        envelope.size = Some(*size);
    }
    envelope
}

/// Includes the value if it was loaded.
pub(crate) fn of_entry<'a>(key: &Key, entry: &'a Entry, form: ContentForm) -> Envelope<'a> {
    let mut envelope = of_header(key, &entry.header);
    if let Content::Value { content_type, hash, .. } = &entry.header.content {
        if form == ContentForm::Hidden {
            // Even the size would tell `true` from `false`.
            envelope.size = None;
            envelope.omitted = true;
        } else if let Some(body) = &entry.body {
            (envelope.data, envelope.text, envelope.data_base64) =
                content_fields((content_type, hash), body, form);
        }
    }
    envelope
}

/// Like [`of_entry`], but serializes to a single line.
pub fn of_line<'a>(key: &Key, entry: &'a Entry, form: ContentForm) -> Envelope<'a> {
    const BREAKS: [char; 2] = ['\n', '\r'];
    let mut envelope = of_entry(key, entry, form);
    if let Some(data) = envelope.data.take_if(|data| data.get().contains(BREAKS)) {
        if form == ContentForm::Exact {
            envelope.data_base64 = entry.body.as_deref().map(|body| Base64(body.into()));
        } else {
            // Valid JSON has raw line breaks only between tokens.
            let line = RawValue::from_string(data.get().replace(BREAKS, " "));
            envelope.data = line.ok().map(Cow::Owned);
        }
    }
    envelope
}

/// Appends an item of a list: the envelope of [`of_line`] if it `is_line`, and else of [`of_entry`].
pub(crate) fn write_item(
    (key, entry): &(Key, Entry),
    (form, is_line): (ContentForm, bool),
    unsent: bool,
    to: &mut Vec<u8>,
) -> serde_json::Result<()> {
    // serde_json only embeds what it has parsed, which would take a third of a list of documents.
    let verbatim = match (&entry.header.content, &entry.body) {
        (Content::Value { content_type, hash, .. }, Some(body))
            if form == ContentForm::Readable
                && content_type.is_json()
                && !(is_line && (body.contains(&b'\n') || body.contains(&b'\r'))) =>
        {
            CHECKED.get(hash).map(|()| body.trim_ascii())
        }
        _ => None,
    };
    let mut envelope = match verbatim {
        Some(_) => of_header(key, &entry.header),
        None if is_line => of_line(key, entry, form),
        None => of_entry(key, entry, form),
    };
    envelope.unsent = unsent;
    serde_json::to_writer(&mut *to, &envelope)?;
    if let Some(json) = verbatim {
        to.pop();
        to.extend_from_slice(br#","data":"#);
        to.extend_from_slice(json);
        to.push(b'}');
    }
    Ok(())
}

/// Like [`of_entry`], but marks an unavailable value as `omitted`.
pub(crate) fn of_read<'a>(key: &Key, entry: &'a Entry, form: ContentForm) -> Envelope<'a> {
    let mut envelope = of_entry(key, entry, form);
    envelope.omitted |= entry.body.is_none() && !envelope.deleted;
    envelope
}

/// Like [`of_read`], but also omits values larger than [`CURRENT_BYTES_MAX`].
pub(crate) fn of_current<'a>(key: &Key, entry: &'a Entry, form: ContentForm) -> Envelope<'a> {
    if entry.header.content.size() > CURRENT_BYTES_MAX && form != ContentForm::Hidden {
        return Envelope { omitted: true, ..of_header(key, &entry.header) };
    }
    of_read(key, entry, form)
}

/// Fills in the fields common to all kinds of write.
pub(crate) fn written(key: Key, receipt: &Receipt) -> Written<'static> {
    Written {
        swapped: false,
        scope: if key.is_strong() { "quorum" } else { "local" }.into(),
        key,
        uuid: receipt.uuid,
        timestamp: receipt.timestamp,
        origin: receipt.origin.uuid(),
        deleted: false,
        previous: None,
        data: None,
        omitted: false,
        expires_at: receipt.expires_at.map(Timestamp::rfc3339),
    }
}

pub(crate) fn revision(revision: &kvs_store::Revision, form: ContentForm) -> RevisionBody<'_> {
    let header = &revision.header;
    let kind = match &header.content {
        Content::Value { content_type, hash, .. } => Some((content_type, hash)),
        Content::Tombstone => None,
    };
    let (content_type, value) = (kind.map(|(it, _)| it), kind.zip(revision.body.as_ref()));
    let (data, text, data_base64) =
        value.map_or_default(|(kind, body)| content_fields(kind, body, form));
    RevisionBody {
        uuid: header.version.uuid,
        timestamp: header.version.timestamp,
        origin: header.origin.uuid(),
        parent: header.parent,
        deleted: content_type.is_none(),
        expires_at: header.expires_at.map(Timestamp::rfc3339),
        outcome: match revision.outcome {
            Outcome::Current => "current".into(),
            Outcome::Replaced => "replaced".into(),
            Outcome::Superseded => "superseded".into(),
            Outcome::Expired => "expired".into(),
        },
        touched: Some(revision.touched).filter(|times| *times > 0),
        by: revision.by,
        content_type: content_type.map(|kind| kind.as_str().into()),
        size: content_type.map(|_| header.content.size()),
        data,
        text,
        data_base64,
        omitted: content_type.is_some() && value.is_none(),
        unsent: false,
    }
}

pub(crate) fn superseded(item: &Report, form: ContentForm) -> SupersededItem<'_> {
    SupersededItem {
        key: item.key.clone(),
        lost: of_read(&item.key, &item.lost, form),
        winner: item.winner.as_ref().map(|winner| of_read(&item.key, winner, form)),
        base: match &item.base {
            Base::Unknown => None,
            known => Some(known.entry().map(|base| of_read(&item.key, base, form))),
        },
        causal: item.causal.name().into(),
        txn: item.txn,
        at: item.at.rfc3339(),
        site: None,
        member: None,
        lost_by: None,
        won_by: None,
        unverified: false,
    }
}

/// Returns the `data`, `text` and `data_base64` fields for a value. Exactly one is `Some`.
fn content_fields<'a>(
    (content_type, hash): (&ContentType, &[u8; 32]),
    body: &'a [u8],
    form: ContentForm,
) -> (Option<Cow<'a, RawValue>>, Option<Cow<'a, str>>, Option<Base64<'a>>) {
    if content_type.is_json()
        && let Some(json) = checked_json(hash, body)
    {
        if form == ContentForm::Readable || round_trips(json, body) {
            return (Some(Cow::Borrowed(json)), None, None);
        }
    } else if let Some(text) = plain_text(body, form) {
        return (None, Some(text.into()), None);
    }
    (None, None, Some(Base64(body.into())))
}

fn checked_json<'a>(hash: &[u8; 32], body: &'a [u8]) -> Option<&'a RawValue> {
    if CHECKED.get(hash).is_some() {
        return serde_json::from_slice(body).ok();
    }
    json::checked(body).ok().inspect(|_| CHECKED.insert(*hash, ()))
}

/// Returns `None` if `body` is not UTF-8 or if escaping would bloat it. A response has memory for
/// twice the value's size, and an exported line must fit wherever its base64 would.
fn plain_text(body: &[u8], form: ContentForm) -> Option<&str> {
    let text = str::from_utf8(body).ok()?;
    // No escape adds more than five bytes.
    if 5 * body.len() <= ESCAPE_BYTES_FREE {
        return Some(text);
    }
    let growth = body.iter().map(|byte| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
        _ if *byte < b' ' => 5,
        _ => 0,
    });
    let growth_max = if form == ContentForm::Exact { body.len() / 3 } else { body.len() };
    (growth.sum::<usize>() <= growth_max + ESCAPE_BYTES_FREE).then_some(text)
}

/// Whether a client could send `json` back to get the same `body`, without exceeding the depth limit.
fn round_trips(json: &RawValue, body: &[u8]) -> bool {
    json.get().len() == body.len() && json::fits_into(json.get(), NESTING_MAX)
}

/// Returns the result of a patch, unless it is too large.
pub(crate) fn patch_result(value: Option<&Bytes>) -> Option<Cow<'_, RawValue>> {
    let value = value.filter(|value| value.len() as u64 <= CURRENT_BYTES_MAX)?;
    serde_json::from_slice(value).ok().map(Cow::Borrowed)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use uuid::Uuid;

    use super::*;
    use kvs_core::model::{Ancestry, ContentType, Dot, NodeId, Version};

    fn entry(content_type: &str, body: &'static [u8]) -> Entry {
        let header = Header {
            version: Version {
                timestamp: Timestamp::saturating(1_700_000_000_000_001),
                origin_joined_at: Timestamp::saturating(1_600_000_000_000_000),
                uuid: Uuid::from_u128(5),
            },
            dot: Dot::new(7, 1),
            origin: NodeId::from_u128(7),
            parent: None,
            ancestry: Ancestry::default(),
            expires_at: None,
            content: Content::value(ContentType::parse(content_type).unwrap(), body),
        };
        Entry { header, body: Some(Bytes::from_static(body)) }
    }

    fn text(entry: &Entry) -> String {
        shown_as(entry, ContentForm::Readable)
    }

    fn shown_as(entry: &Entry, form: ContentForm) -> String {
        let key = Key::parse("a/b").unwrap();
        serde_json::to_string(&of_entry(&key, entry, form)).unwrap()
    }

    fn line(entry: &Entry, form: ContentForm) -> Vec<u8> {
        let key = Key::parse("k").unwrap();
        let mut line = serde_json::to_vec(&of_line(&key, entry, form)).unwrap();
        line.push(b'\n');
        let end = line.iter().position(|b| matches!(b, b'\n' | b'\r'));
        assert_eq!(end, Some(line.len() - 1));
        line
    }

    #[test]
    fn fields_keep_their_order_and_data_is_verbatim() {
        let expected = concat!(
            r#"{"key":"a/b","uuid":"00000000-0000-0000-0000-000000000005","#,
            r#""timestamp":1700000000000001,"origin":"00000000-0000-0000-0000-000000000007","#,
            r#""origin_joined_at":"2020-09-13T12:26:40.000000Z","parent":null,"expires_at":null,"#,
            r#""content_type":"application/json","size":12,"data":{"a" : 1.0 }}"#,
        );
        assert_eq!(text(&entry("application/json", br#"{"a" : 1.0 }"#)), expected);
        assert!(text(&entry("application/json", b"null")).ends_with(r#""data":null}"#));
    }

    #[test]
    fn content_that_is_neither_json_nor_text_is_shown_in_base64() {
        for (content_type, body) in [
            ("text/plain", &b"\xff"[..]),
            ("text/plain", &[0; 1000]),
            ("application/json", b"\"\xff\""),
        ] {
            let text = text(&entry(content_type, body));
            assert!(text.contains("data_base64") && !text.contains("\"data\""), "{text}");
        }
        assert!(text(&entry("a/b", b"hi")).ends_with(r#""text":"hi"}"#));
    }

    #[test]
    fn duplicate_members_are_never_embedded_however_often_they_are_read() {
        for _ in 0..2 {
            assert!(text(&entry("application/json", br#"{"a":1,"a":2}"#)).contains(r#""text":"#));
            assert!(text(&entry("application/json", br#"{"a":1,"b":2}"#)).contains(r#""data":"#));
        }
    }

    #[test]
    fn an_item_equals_its_envelope_however_often_it_is_listed() {
        let bodies = [&b" [7,\r\n 8] "[..], b"\t\"7\"", br#"{"b":1,"b":2}"#, b"\x0c7", b"{", b""];
        let forms = [ContentForm::Readable, ContentForm::Exact, ContentForm::Hidden];
        for (body, form) in bodies.into_iter().flat_map(|body| forms.map(|form| (body, form))) {
            for (kind, is_line) in [("a/b+json", false), ("a/b+json", true), ("a/b", false)] {
                let item = (Key::parse("k").unwrap(), entry(kind, body));
                let envelope = if is_line { of_line } else { of_entry };
                for _ in 0..2 {
                    let mut text = Vec::new();
                    write_item(&item, (form, is_line), false, &mut text).unwrap();
                    assert_eq!(
                        text,
                        serde_json::to_vec(&envelope(&item.0, &item.1, form)).unwrap()
                    );
                }
            }
        }
    }

    #[test]
    fn a_large_current_value_is_omitted() {
        let key = Key::parse("k").unwrap();
        let mut large = entry("application/json", b"1");
        large.body = None;
        let current = of_current(&key, &large, ContentForm::Readable);
        let text = serde_json::to_string(&current).unwrap();
        assert!(text.ends_with(r#""omitted":true}"#), "{text}");
        let read = of_read(&key, &large, ContentForm::Readable);
        assert_eq!(serde_json::to_string(&read).unwrap(), text, "no longer kept for a retry");
        let small = entry("application/json", b"1");
        let read = of_read(&key, &small, ContentForm::Readable);
        assert!(serde_json::to_string(&read).unwrap().ends_with(r#""data":1}"#));
    }

    #[test]
    fn white_space_around_json_is_dropped_unless_exact_content_is_asked_for() {
        for (body, shown) in [
            (&b" 1"[..], "1"),
            (b"1\n", "1"),
            (b"\t{}", "{}"),
            (b"[]\r\n", "[]"),
            (b" null ", "null"),
            (b"{\n  \"a\": 1\n}\n", "{\n  \"a\": 1\n}"),
        ] {
            let entry = entry("application/json", body);
            let text = text(&entry);
            assert!(text.ends_with(&format!(r#""data":{shown}}}"#)), "{text}");
            let exact = shown_as(&entry, ContentForm::Exact);
            let encoded = STANDARD.encode(body);
            assert!(exact.ends_with(&format!(r#""data_base64":"{encoded}"}}"#)), "{exact}");
        }
        // Inner whitespace is preserved, including line breaks.
        for form in [ContentForm::Readable, ContentForm::Exact] {
            let text = shown_as(&entry("application/json", b"[1,\n 2]"), form);
            assert!(text.ends_with("\"data\":[1,\n 2]}"), "{text}");
        }
    }

    #[test]
    fn ndjson_replaces_line_breaks_with_spaces() {
        for (body, shown) in [
            (&b"[\r\n1,\n2]\n"[..], r"[  1, 2]"),
            (b"{\"a\":\r1}", r#"{"a": 1}"#),
            (b"{\n  \"a b\": \"c\\nd\"\n}", r#"{   "a b": "c\nd" }"#),
            (b"\n1", "1"),
        ] {
            let line = line(&entry("application/json", body), ContentForm::Readable);
            let line = String::from_utf8(line).unwrap();
            assert!(line.ends_with(&format!("\"data\":{shown}}}\n")), "{line}");
        }
    }

    #[test]
    fn a_value_as_deep_as_allowed_can_be_sent_back_in_its_envelope() {
        let deep = ["[".repeat(json::DEPTH_MAX), "]".repeat(json::DEPTH_MAX)].concat().leak();
        let entry = entry("application/json", deep.as_bytes());
        assert!(text(&entry).contains(&*deep));
        assert!(shown_as(&entry, ContentForm::Exact).contains("data_base64"));
    }

    #[test]
    fn an_exact_line_loses_nothing() {
        #[derive(serde::Deserialize)]
        struct Shown<'a> {
            #[serde(borrow)]
            data: Option<&'a RawValue>,
            data_base64: Option<String>,
        }
        for body in [&b"[\r\n1,\n2]"[..], b"{\"a\":\r1}", b"[1, 2]", b"\"\\n\"", b"1\n", b" 1"] {
            let line = line(&entry("application/json", body), ContentForm::Exact);
            let shown: Shown<'_> = serde_json::from_slice(&line).unwrap();
            let back = match (shown.data, shown.data_base64) {
                (Some(json), None) => json.get().as_bytes().to_vec(),
                (None, Some(text)) => STANDARD.decode(text).unwrap(),
                both => panic!("{both:?}"),
            };
            assert_eq!(back, body);
        }
    }

    #[test]
    fn exact_text_is_never_much_longer_than_base64() {
        let breaks = entry("text/plain", &[b'\n'; 1000]);
        assert!(text(&breaks).contains(r#""text":"\n\n"#));
        assert!(shown_as(&breaks, ContentForm::Exact).contains("data_base64"));
    }

    fn revision(
        content: Content,
        body: Option<&'static [u8]>,
        outcome: Outcome,
    ) -> kvs_store::Revision {
        let header = Header {
            version: Version {
                timestamp: Timestamp::saturating(1_700_000_000_000_001),
                origin_joined_at: Timestamp::saturating(1_600_000_000_000_000),
                uuid: Uuid::from_u128(5),
            },
            dot: Dot::new(7, 1),
            origin: NodeId::from_u128(7),
            parent: None,
            ancestry: Ancestry::default(),
            expires_at: None,
            content,
        };
        let by = (outcome != Outcome::Current).then(|| Uuid::from_u128(6));
        kvs_store::Revision { header, body: body.map(Bytes::from_static), touched: 0, outcome, by }
    }

    fn shown_revision(revision: &kvs_store::Revision) -> String {
        serde_json::to_string(&super::revision(revision, ContentForm::Readable)).unwrap()
    }

    const REVISION_HEAD: &str = concat!(
        r#"{"uuid":"00000000-0000-0000-0000-000000000005","timestamp":1700000000000001,"#,
        r#""origin":"00000000-0000-0000-0000-000000000007","parent":null,"#,
    );

    #[test]
    fn revision_fields_keep_their_order() {
        let value = Content::value(ContentType::json(), b"[1.0, 2]");
        let shown = shown_revision(&revision(value.clone(), Some(b"[1.0, 2]"), Outcome::Replaced));
        let expected = concat!(
            r#""deleted":false,"expires_at":null,"outcome":"replaced","#,
            r#""by":"00000000-0000-0000-0000-000000000006","#,
            r#""content_type":"application/json","size":8,"data":[1.0, 2]}"#
        );
        assert_eq!(shown, format!("{REVISION_HEAD}{expected}"));
        let shown = shown_revision(&revision(value, None, Outcome::Expired));
        assert!(shown.contains(r#""outcome":"expired""#), "{shown}");
        assert!(shown.ends_with(r#""size":8,"omitted":true}"#), "{shown}");
        let shown = shown_revision(&revision(
            Content::value(ContentType::octet_stream(), b"hi"),
            Some(b"hi"),
            Outcome::Current,
        ));
        assert!(shown.ends_with(r#""size":2,"text":"hi"}"#), "{shown}");
        assert!(!shown.contains("\"by\""), "{shown}");
        let lined =
            revision(Content::value(ContentType::json(), b"1\n"), Some(b"1\n"), Outcome::Current);
        assert!(shown_revision(&lined).ends_with(r#""size":2,"data":1}"#));
        let exact = serde_json::to_string(&super::revision(&lined, ContentForm::Exact)).unwrap();
        assert!(exact.ends_with(r#""size":2,"data_base64":"MQo="}"#), "{exact}");
    }

    #[test]
    fn a_delete_has_no_content() {
        let shown = shown_revision(&revision(Content::Tombstone, Some(b""), Outcome::Current));
        let expected = r#""deleted":true,"expires_at":null,"outcome":"current"}"#;
        assert_eq!(shown, format!("{REVISION_HEAD}{expected}"));
    }
}
