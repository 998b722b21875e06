//! Turns a node's error response into a message for the user.

use std::time::Duration;

use crate::error::ErrorResponse;
use crate::output::envelope::EnvelopeExt;
use crate::words::name_some;
use kvs_client::api::code::{TIED_TIMESTAMP, WEAK_TAG, WRONG_FORM};
use kvs_client::api::{Envelope, Problem};

/// How much of an error body to quote if it is not a problem document.
const RAW_BODY_CHARS_MAX: usize = 200;
/// How much of the current value to show when a condition fails.
const CURRENT_CHARS_MAX: usize = 60;
/// An offline site's advice for reading strong keys over HTTP, and the same for the command line.
const LOCAL_PARAMETER: &str = "add `consistency=local`, or `stale` under /v1";
const LOCAL_OPTION: &str = "use `kvs get`, `ls` or `scan` with --consistency local";

/// Parses an error response. `challenge` is its `WWW-Authenticate` header.
pub(super) fn read_rejection(
    status: u16,
    retry_after: Option<Duration>,
    challenge: Option<&str>,
    body: Vec<u8>,
) -> ErrorResponse {
    let problem: Option<Problem<'_>> = serde_json::from_slice(&body).ok();
    let mut message = match (&problem, challenge) {
        (Some(problem), _) => describe_problem(problem),
        (None, Some(challenge)) => format!("HTTP status {status}: {}", token_problem(challenge)),
        (None, None) if retry_after.is_some() && body.is_empty() => {
            format!("HTTP status {status}: the node is busy or not ready")
        }
        (None, None) => {
            let text = String::from_utf8_lossy(&body);
            let start: String = text.trim().chars().take(RAW_BODY_CHARS_MAX).collect();
            // Quoting HTML or unknown JSON would not help the user.
            let no_reason = start.is_empty() || start.starts_with(['<', '{']);
            let reason = if no_reason { "no reason given; is this a kvs node?" } else { &start };
            format!("HTTP status {status}: {reason}")
        }
    };
    if let Some(wait) = retry_after {
        let reason = message.trim_end_matches("; try again");
        message = format!("{reason}; try again in {} s", wait.as_secs());
    }
    ErrorResponse {
        status,
        code: problem.map(|problem| problem.code.into()),
        message,
        is_in_doubt: false,
        body,
    }
}

fn describe_problem(
    Problem { code, detail, current, swapped, failed, earliest, keys, fields, .. }: &Problem<'_>,
) -> String {
    if let Some(earliest) = earliest {
        let of = if keys.is_empty() { String::new() } else { format!(" for {}", name_some(keys)) };
        return format!(
            "{code}: this node's history does not reach back to that time{of}; the earliest time \
             that it can answer is {earliest}"
        );
    }
    if !fields.is_empty() {
        let is_whole = fields.iter().any(String::is_empty);
        let what = if is_whole { "the whole document".to_owned() } else { name_some(fields) };
        return format!("{code}: both sides have changed {what}");
    }
    let Some(current) = current else {
        return if code == "key_not_found" {
            detail.to_string()
        } else if code == "no_such_route" {
            format!("{code}: this node lacks a route that the command needs; upgrade the node")
        } else {
            format!("{code}: {}", detail.replace(LOCAL_PARAMETER, LOCAL_OPTION))
        };
    };
    // The usual details point to fields of the response, which the user does not see.
    let summary = if swapped.is_some() {
        "not swapped"
    } else if failed.is_some() {
        "a `test` in the patch failed"
    } else if detail == WEAK_TAG {
        WEAK_TAG
    } else {
        "the condition was not met"
    };
    let Some(current @ Envelope { uuid, timestamp, .. }) = current else {
        return format!("{summary}: the key does not exist");
    };
    let is_text = current.bytes().is_some_and(|bytes| str::from_utf8(bytes).is_ok());
    let quote = if is_text && current.data.is_none() { "\"" } else { "" };
    // Advice may follow, and someone else has chosen the value.
    let value = current.preview(CURRENT_CHARS_MAX).replace('`', r"\u{60}");
    let why = detail.strip_prefix(WRONG_FORM).or((detail == TIED_TIMESTAMP).then_some(detail));
    let why = why.map_or_default(|why| format!("; {why}"));
    format!(
        "{summary}: the value is {quote}{value}{quote} (uuid={uuid} timestamp={timestamp}){why}"
    )
}

/// Explains a `WWW-Authenticate` challenge. A HEAD response has no body to take the reason from.
fn token_problem(challenge: &str) -> String {
    match challenge.split_once("scope=\"").and_then(|(_, rest)| rest.split_once('"')) {
        Some((scope, _)) => format!("the token lacks the scope `{scope}`"),
        None => "a valid token is required; set KVS_TOKEN or pass --token".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::canned::{UUID, conflict, problem, version};

    #[test]
    fn every_form_of_rejection_is_read() {
        let read = |status, body: &str| {
            read_rejection(status, Some(Duration::from_secs(1)), None, body.as_bytes().to_vec())
        };
        let busy = read(503, &problem("syncing", "not yet", ""));
        assert_eq!(busy.message, "syncing: not yet; try again in 1 s");
        let current = read(412, &conflict(&version("k", r#","data":1"#))).message;
        assert!(current.contains(&format!("the value is 1 (uuid={UUID} timestamp=7);")));
        assert!(read(412, &conflict("null")).message.contains(": the key does not exist"));
        assert_eq!(read(412, "no").message, "HTTP status 412: no; try again in 1 s");
        let text = "x".repeat(5000);
        assert!(read(502, &text).message.len() < 300);
        for no_reason in ["", "<html><title>Bad gateway</title>"] {
            let rejection = read_rejection(404, None, None, no_reason.into());
            assert!(rejection.message.contains("is this a kvs node?"));
        }
    }

    #[test]
    fn a_rejection_is_understood_with_any_current_value() {
        for data in [r#"{"$serde_json::private::Number":"x"}"#, "1E400", r#"{"a":[null]}"#] {
            let body = conflict(&version("k", &format!(r#","data":{data}"#)));
            let rejection = read_rejection(412, None, None, body.into_bytes());
            assert_eq!(rejection.code.as_deref(), Some("precondition_failed"), "{data}");
            assert!(rejection.message.contains("timestamp=7"), "{data}");
        }
    }
}
