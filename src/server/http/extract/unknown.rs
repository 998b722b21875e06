//! Builds "did you mean" errors for unknown parameters and JSON members.

use crate::ops::Error;
use kvs_client::api::code::Code;
use kvs_core::model::{nearest_name, shown};

/// Names used by other systems and their equivalents here. The first one that the operation
/// supports is suggested.
const ALIASES: &[(&[&str], &[&str])] = &[
    (&["value", "val", "v", "body", "json", "new", "object", "document"], &["data"]),
    (&["content", "contents", "payload", "include_values", "with_values"], &["data", "values"]),
    (&["base64", "bytes", "binary", "raw", "data_b64", "value_base64"], &["data_base64"]),
    (&["expect", "if", "old", "prev", "previous", "current", "condition"], &["expected"]),
    (&["lease", "expires", "expiry", "expires_at", "expires_in", "timeout", "lifetime"], &["ttl"]),
    (&["max_age", "ex", "px", "ttl_seconds", "ttl_ms", "duration"], &["ttl"]),
    (&["type", "mime", "mime_type", "media_type"], &["content_type"]),
    (&["version", "etag", "id", "if_match", "revision", "rev", "index"], &["uuid"]),
    (&["request_id", "idempotency_key"], &["uuid"]),
    (&["time", "ts", "modified", "modify_index"], &["timestamp"]),
    (&["not_exists", "missing", "none", "if_absent", "create", "nx"], &["absent"]),
    (&["present", "exist", "xx"], &["exists"]),
    (&["if", "conditions", "compares", "checks", "when"], &["compare"]),
    (&["ops", "operations", "then", "do", "writes", "actions", "puts"], &["success"]),
    (&["else", "otherwise", "on_failure"], &["failure"]),
    (&["set", "write", "insert", "update", "upsert"], &["put"]),
    (&["remove", "del", "unset"], &["delete"]),
    (&["read", "fetch", "query"], &["get"]),
    (&["name", "path"], &["key"]),
    (&["cursor", "next", "start", "start_after", "offset", "from", "page", "since"], &["after"]),
    (&["count", "max", "n", "size", "page_size", "first", "max_keys"], &["limit"]),
    (&["full", "with_content", "recurse", "data"], &["values"]),
    (&["envelope", "meta", "metadata", "output", "as"], &["format"]),
    (&["verbatim", "lossless"], &["exact"]),
    (&["uuid", "timestamp", "absent", "exists", "data", "text", "data_base64"], &["expected"]),
];

/// Explanations to show with a suggestion.
const NOTES: &[(&str, &str)] = &[
    ("data", "any JSON; use `data_base64` for binary data"),
    ("data_base64", "bytes in base64; use `data` for JSON"),
    ("expected", "the key's current state, such as `{\"absent\": true}` or `{\"uuid\": \"...\"}`"),
    ("ttl", "a time to live, as in `10s`"),
    ("uuid", "a version from an earlier response, or a new UUID to identify this request"),
    ("after", "the `next` of an earlier page"),
];

/// Advice for names that have no equivalent.
const HINTS: &[(&[&str], &str)] = &[
    (&["key"], "the key belongs in the path"),
    (&["prefix"], "the prefix belongs in the path"),
    (&["cas", "if_match"], "send the ETag in If-Match, or use POST /cas/{key}"),
    (&["wait", "watch"], "this request cannot wait; use GET /watch/{prefix} to follow changes"),
    (&["pretty", "raw"], "values are returned as stored; leave it out"),
    (&["flags", "acquire", "release", "session", "dc", "consistent", "stale"], "leave it out"),
    (&["token", "auth", "api_key"], "send the token in an `Authorization: Bearer` header"),
];

/// Builds an `unknown_field` error that suggests the closest of the `known` names.
pub(super) fn unknown_field(name: &str, known: &[&str]) -> Error {
    let plain = snake_case(name);
    let hint = HINTS.iter().find(|(names, _)| names.contains(&plain.as_str()));
    let advice = match (nearest(&plain, known), hint) {
        (Some(nearest), _) => format!("did you mean `{nearest}`{}?", field_hint(nearest)),
        (None, Some((_, hint))) => (*hint).to_owned(),
        (None, None) if known.is_empty() => "this operation takes no parameters".to_owned(),
        (None, None) => format!("expected one of `{}`", known.join("`, `")),
    };
    Error::new(Code::UnknownField, format!("unknown field `{}`; {advice}", shown(name)))
}

/// Returns an explanation to put after the name of a field, or nothing.
pub(super) fn field_hint(field: &str) -> String {
    let note = NOTES.iter().find(|(name, _)| *name == field);
    note.map_or_default(|(_, note)| format!(" ({note})"))
}

fn nearest<'a>(plain: &str, known: &[&'a str]) -> Option<&'a str> {
    let find = |name: &str| known.iter().copied().find(|known| *known == name);
    let aliases = ALIASES.iter().filter(|(names, _)| names.contains(&plain));
    let mut meanings = aliases.flat_map(|(_, meanings)| meanings.iter().copied());
    find(plain)
        .or_else(|| meanings.find_map(find))
        .or_else(|| nearest_name(plain, known.iter().copied()))
}

/// Converts a name to snake case.
fn snake_case(name: &str) -> String {
    let mut plain = String::new();
    let mut before = '_';
    for c in shown(name).chars() {
        if c.is_ascii_uppercase() && before.is_ascii_lowercase() {
            plain.push('_');
        }
        plain.push(if c == '-' { '_' } else { c.to_ascii_lowercase() });
        before = c;
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nearest(name: &str, known: &[&'static str]) -> Option<&'static str> {
        super::nearest(&snake_case(name), known)
    }

    #[test]
    fn the_nearest_name_is_suggested_if_one_is_alike() {
        let known = ["limit", "after", "values"];
        for (name, meant) in [
            ("value", Some("values")),
            ("LIMITS", Some("limit")),
            ("vlaues", Some("values")),
            ("limt", Some("limit")),
            ("x", None),
            ("owner", None),
        ] {
            assert_eq!(nearest(name, &known), meant, "{name}");
        }
    }

    #[test]
    fn names_of_other_systems_and_spellings_are_understood() {
        let swap = ["expected", "data", "data_base64", "delete", "content_type", "ttl", "uuid"];
        for (name, meant) in [
            ("value", "data"),
            ("Value", "data"),
            ("contentType", "content_type"),
            ("Content-Type", "content_type"),
            ("dataBase64", "data_base64"),
            ("expect", "expected"),
            ("absent", "expected"),
            ("lease", "ttl"),
            ("requestId", "uuid"),
            ("remove", "delete"),
        ] {
            assert_eq!(nearest(name, &swap), Some(meant), "{name}");
        }
        assert_eq!(nearest("if", &["compare", "success", "failure"]), Some("compare"));
    }
}
