//! The `history` command, which lists, prints and restores revisions of a key.
//!
//! Restoring is an ordinary swap against the version that was current when the history was read, so
//! it never overwrites a later write.

use clap::Args;
use reqwest::header::CONTENT_TYPE;
use uuid::Uuid;

use super::applied::applied_above;
use super::cas::OwnedSwap;
use super::changes::revert_command;
use super::write::{WaitOption, parse_id};
use crate::client::{Client, NodeRequest, key_path};
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::envelope::{or_dash, preview, preview_chars, short_time, value};
use crate::output::{Grid, Output, format_size};
use kvs_client::api::request::ExpectedBody;
use kvs_client::api::{self, RevisionBody};
use kvs_core::model::{ContentType, Key, quoted};

/// How much of a value to show in the table.
const PREVIEW_CHARS_MAX: usize = 40;
/// The largest `limit` the API accepts. No key has this many revisions.
const LIMIT_MAX: u64 = 1000;

const AFTER_HELP: &str = "\
Examples:
  kvs history app/name                     list revisions, newest first
  kvs history app/name --get UUID > old    save a revision to a file
  kvs history app/name --restore UUID      restore a revision

On a terminal, UUIDs are shortened to their last 8 digits. --get and --restore accept both forms.

Values in the OUTCOME column (use --wide to see BY):
  current     this is the current version
  replaced    overwritten by the write in BY
  superseded  lost to the concurrent write in BY (see `kvs superseded`)
  expired     its time to live ran out

Each node keeps the last 8 revisions it has seen (`revision_history_depth`), so history can
differ between nodes. A write that lost a conflict before reaching this node is not listed here.
Look for it with `kvs superseded`.

--restore creates a new version with the old value and content type, and no expiry. It fails if
the key changes while the command is running. To restore a whole prefix, or the files of `kvs apply`,
use `kvs revert`.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct HistoryArgs {
    /// Key, e.g. `app/name`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// List at most N revisions
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u64).range(1..),
        conflicts_with_all = ["get", "restore"]
    )]
    limit: Option<u64>,
    /// Print the value of this revision, byte for byte
    #[arg(long, value_name = "UUID", conflicts_with = "restore", value_parser = parse_id)]
    get: Option<String>,
    /// Restore this revision, unless the key changes in the meantime
    #[arg(long, value_name = "UUID", value_parser = parse_id)]
    restore: Option<String>,
}

pub(crate) async fn history(client: &Client, args: &HistoryArgs, out: &mut Output<'_>) -> Result {
    let key = &args.key;
    if let Some(id) = &args.get {
        let uuid = resolve_revision_id(client, key, id).await?;
        let response = client.send(NodeRequest::get(&revision_path(key, uuid))).await?;
        return client.copy_body(response, out).await;
    }
    let query = args.limit.map(|limit| format!("?limit={}", limit.min(LIMIT_MAX)));
    let path = key_path("history", key) + &query.unwrap_or_default();
    let body = client.get(&path).await?;
    let api::History { revisions, .. } = client.parse(&body)?;
    match &args.restore {
        Some(id) => {
            restore(client, key, resolve_revision_id(client, key, id).await?, &revisions, out).await
        }
        None if out.is_json() => out.json(&body),
        None => print_table(&revisions, out),
    }
}

/// Returns the full UUID of the revision with this ID, which may be shortened.
async fn resolve_revision_id(client: &Client, key: &Key, id: &str) -> Result<Uuid> {
    if let Ok(uuid) = id.parse() {
        return Ok(uuid);
    }
    let body = client.get(&format!("{}?limit={LIMIT_MAX}", key_path("history", key))).await?;
    let api::History { revisions, .. } = client.parse(&body)?;
    let mut found = revisions.iter().filter(|revision| revision.uuid.to_string().ends_with(id));
    match (found.next(), found.next()) {
        (Some(revision), None) => Ok(revision.uuid),
        (None, _) => Err(CliError::Failed {
            code: "revision_not_found",
            message: format!("key {key} has no revision {id} on this node"),
        }),
        _ => Err(CliError::Usage(format!("{id} is ambiguous; use --wide to see full UUIDs"))),
    }
}

fn revision_path(key: &Key, uuid: Uuid) -> String {
    format!("{}?uuid={uuid}", key_path("history", key))
}

fn print_table(revisions: &[RevisionBody<'_>], out: &mut Output<'_>) -> Result {
    if revisions.is_empty() {
        notice("this node has no history for this key");
        return Ok(());
    }
    let wide = out.is_wide();
    let mut grid =
        Grid::new(&["UUID", "TIME", "OUTCOME", "SIZE", "ORIGIN", "BY", "EXPIRES", "VALUE"])
            .show_columns_if(wide, &["ORIGIN", "BY"])
            .show_columns_if(
                revisions.iter().any(|revision| revision.expires_at.is_some()),
                &["EXPIRES"],
            )
            .right_align(&["SIZE"])
            .shorten_ids(&["UUID"])
            .never_truncate(&["UUID", "TIME", "EXPIRES"]);
    out.table(&mut grid, &revisions.iter().map(|revision| row(revision, wide)).collect::<Vec<_>>())
}

fn row(revision: &RevisionBody<'_>, wide: bool) -> Vec<String> {
    let touched = match revision.touched {
        None => String::new(),
        Some(1) => ", touched once".to_owned(),
        Some(times) => format!(", touched {times} times"),
    };
    let bytes =
        value(revision.data.as_deref(), revision.text.as_deref(), revision.data_base64.as_ref());
    vec![
        revision.uuid.to_string(),
        short_time(&revision.timestamp.rfc3339(), wide),
        format!("{}{touched}", revision.outcome),
        or_dash(revision.size.map(format_size)),
        revision.origin.to_string(),
        or_dash(revision.by),
        short_time(&or_dash(revision.expires_at.as_ref()), wide),
        preview(bytes, revision.deleted, preview_chars(wide, PREVIEW_CHARS_MAX)),
    ]
}

/// Restores revision `uuid`. `revisions` must be ordered newest first.
async fn restore(
    client: &Client,
    key: &Key,
    uuid: Uuid,
    revisions: &[RevisionBody<'_>],
    out: &mut Output<'_>,
) -> Result {
    if revisions.iter().any(|revision| revision.deleted && revision.uuid == uuid) {
        return Err(CliError::Usage(format!(
            "revision {uuid} is a delete and has no value; to delete the key, use `kvs del`"
        )));
    }
    if let Some(prefix) = applied_above(client, key.as_str(), None).await? {
        let written = revisions.iter().find(|revision| revision.uuid == uuid);
        let time = written.map_or("TIME".to_owned(), |revision| revision.timestamp.rfc3339());
        let message = format!(
            "nothing was restored: {} belongs to an apply, and followers ignore a change to a single \
             key; roll back all its files with `{}`, or run `kvs apply` instead",
            quoted(key.as_str()),
            revert_command(&prefix, &time)
        );
        return Err(CliError::Failed { code: "applied", message });
    }
    let latest = revisions.first().filter(|revision| !revision.deleted);
    let current = latest.filter(|revision| revision.outcome == "current");
    let expected = ExpectedBody::version(current.map(|revision| revision.uuid));
    let response = client.send(NodeRequest::get(&revision_path(key, uuid))).await?;
    let content_type = match response.headers().get(CONTENT_TYPE) {
        Some(value) => value.to_str().ok().and_then(|text| ContentType::parse(text).ok()),
        None => Some(ContentType::octet_stream()),
    };
    let content_type = content_type
        .ok_or_else(|| client.bad_response("the revision has an invalid content type"))?;
    let value = client.read_value(response).await?;
    let swap = OwnedSwap::of_bytes(expected, &value, &content_type);
    match swap.send(client, key, WaitOption::default(), "restored", out).await {
        Err(error) if error.status() == Some(412) => Err(error.context(|error| {
            format!(
                "nothing was restored because key {} has just changed: {error}; check \
                 `kvs history`, then run this command again to restore anyway",
                quoted(key.as_str())
            )
        })),
        response => response,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{
        Canned, ORIGIN, Request, UUID, conflict, problem, response, run, version,
    };

    const NOW: &str = "00000000-0000-7000-8000-000000000003";
    const GONE: &str = "00000000-0000-7000-8000-000000000002";
    const OLD: &str = "00000000-0000-7000-8000-000000000001";

    fn listing() -> Value {
        let time = 1_700_000_000_000_000_u64;
        json!({"key": "a b", "revisions": [
            {"uuid": NOW, "timestamp": time + 2, "origin": ORIGIN, "parent": GONE, "deleted": false,
             "expires_at": "2026-11-25T23:00:00.000000Z", "outcome": "current",
             "content_type": "text/plain", "size": 2048, "data_base64": "AXR3bw=="},
            {"uuid": GONE, "timestamp": time + 1, "origin": ORIGIN, "parent": OLD, "deleted": true,
             "expires_at": null, "outcome": "replaced", "by": NOW},
            {"uuid": OLD, "timestamp": time, "origin": ORIGIN, "parent": null, "deleted": false,
             "expires_at": null, "outcome": "replaced", "by": GONE,
             "content_type": "application/json", "size": 70000, "omitted": true},
        ]})
    }

    /// Serves this history, with `{ "n":1 }` as revision [`OLD`]. Responds to swaps with `status`
    /// and `swap`.
    fn node(listing: &Value, swap: &str, status: &'static str) -> Canned {
        let listing = listing.to_string();
        let swap = swap.to_owned();
        Canned::new(move |request| match request.line.as_str() {
            "GET /history/a%20b" | "GET /history/a%20b?limit=2" => response("200 OK", "", &listing),
            line if line == format!("GET /history/a%20b?uuid={OLD}") => {
                response("200 OK", "Content-Type: application/json\r\n", "{ \"n\":1 }")
            }
            "POST /cas/a%20b" => response(status, "", &swap),
            _ => response("404 Not Found", "", &problem("revision_not_found", "not here", "")),
        })
    }

    fn args() -> HistoryArgs {
        HistoryArgs { key: Key::parse("a b").unwrap(), limit: None, get: None, restore: None }
    }

    fn restoring(node: &Canned, uuid: &str, format: Format) -> (String, Result) {
        let args = HistoryArgs { restore: uuid.parse().ok(), ..args() };
        run(format, async |out| history(&node.client(), &args, out).await)
    }

    fn swaps(node: &Canned) -> Vec<Value> {
        let swap = |request: &Request| request.line.starts_with("POST");
        let requests = node.requests();
        requests
            .iter()
            .filter(|a| swap(a))
            .map(|a| serde_json::from_str(&a.body).unwrap())
            .collect()
    }

    #[test]
    fn a_history_is_a_table_for_people() {
        let node = node(&listing(), "", "");
        let args = HistoryArgs { limit: Some(2), ..args() };
        let (text, ended) =
            run(Format::Text, async |out| history(&node.client(), &args, out).await);
        assert!(ended.is_ok(), "{ended:?}");
        let rows: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(rows[0], ["UUID", "TIME", "OUTCOME", "SIZE", "EXPIRES", "VALUE"]);
        let time = "2023-11-14T22:13:20Z";
        let expires = "2026-11-25T23:00:00Z";
        assert_eq!(rows[1], [NOW, time, "current", "2.0", "KiB", expires, "\\u{1}two"]);
        assert_eq!(rows[2], [GONE, time, "replaced", "-", "-", "(deleted)"]);
        assert_eq!(rows[3], [OLD, time, "replaced", "68.3", "KiB", "-", "(omitted)"]);
        let (text, _) = run(Format::Text, async |out| {
            out.set_terminal(Some(40), true);
            history(&node.client(), &args, out).await
        });
        let rows: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        let header = ["UUID", "TIME", "OUTCOME", "SIZE", "ORIGIN", "BY", "EXPIRES", "VALUE"];
        assert_eq!(rows[0], header);
        let time = "2023-11-14T22:13:20.000001Z";
        assert_eq!(rows[2], [GONE, time, "replaced", "-", ORIGIN, NOW, "-", "(deleted)"]);
        assert_eq!(node.requests()[0].line, "GET /history/a%20b?limit=2");
    }

    #[test]
    fn json_is_the_unchanged_response_and_an_empty_history_succeeds() {
        let node = node(&listing(), "", "");
        let (json, ended) =
            run(Format::Json, async |out| history(&node.client(), &args(), out).await);
        assert!(ended.is_ok());
        assert_eq!(json, format!("{}\n", listing()));
        let empty = Canned::new(|_| response("200 OK", "", r#"{"key":"a b","revisions":[]}"#));
        let (text, ended) =
            run(Format::Text, async |out| history(&empty.client(), &args(), out).await);
        assert!(ended.is_ok() && text.is_empty());
    }

    #[test]
    fn a_revision_is_printed_byte_for_byte() {
        let node = node(&listing(), "", "");
        let get = |uuid: &str| {
            let args = HistoryArgs { get: uuid.parse().ok(), ..args() };
            run(Format::Json, async |out| history(&node.client(), &args, out).await)
        };
        let (text, ended) = get(OLD);
        assert!(ended.is_ok());
        assert_eq!(text, "{ \"n\":1 }");
        let (_, ended) = get(GONE);
        assert_eq!(ended.map_err(|e| e.exit_code()), Err(1));
    }

    #[test]
    fn a_restore_swaps_the_exact_bytes_for_the_version_that_was_read() {
        let node = node(&listing(), &version("a b", ""), "200 OK");
        let (text, ended) = restoring(&node, OLD, Format::Text);
        assert!(ended.is_ok(), "{ended:?}");
        assert_eq!(text, format!("restored a b  uuid={UUID}  timestamp=7\n"));
        let swap = json!({"expected": {"uuid": NOW}, "data_base64": "eyAibiI6MSB9",
            "content_type": "application/json"});
        assert_eq!(swaps(&node), [swap]);
    }

    #[test]
    fn a_restore_over_a_dead_key_expects_it_absent() {
        let mut deleted = listing();
        deleted["revisions"].as_array_mut().unwrap().remove(0);
        let mut expired = listing();
        expired["revisions"][0]["outcome"] = json!("expired");
        for listing in [deleted, expired] {
            let node = node(&listing, &version("a b", ""), "200 OK");
            assert!(restoring(&node, OLD, Format::Text).1.is_ok());
            assert_eq!(swaps(&node)[0]["expected"], json!({"absent": true}));
        }
    }

    #[test]
    fn a_restore_never_overwrites_a_later_write() {
        let problem = conflict(&version("a b", ""));
        let node = node(&listing(), &problem, "412 Precondition Failed");
        let (text, ended) = restoring(&node, OLD, Format::Text);
        let error = ended.expect_err("overtaken");
        assert_eq!((text.as_str(), error.exit_code()), ("", 1));
        for words in ["nothing was restored", r"key $'a\040b'", UUID, "kvs history", "again"] {
            assert!(error.to_string().contains(words), "{words}: {error}");
        }
        let (json, ended) = restoring(&node, OLD, Format::Json);
        assert_eq!(ended.map_err(|e| e.exit_code()), Err(1));
        assert_eq!(json, format!("{problem}\n"));
    }

    #[test]
    fn a_revision_without_a_value_is_not_restored() {
        let node = node(&listing(), &version("a b", ""), "200 OK");
        let error = restoring(&node, GONE, Format::Text).1.expect_err("a delete");
        assert!(error.exit_code() == 2 && error.to_string().contains("kvs del"), "{error}");
        let unknown = "00000000-0000-7000-8000-00000000000f";
        let error = restoring(&node, unknown, Format::Text).1.expect_err("unknown");
        assert_eq!(error.to_string(), "revision_not_found: not here");
        assert_eq!(swaps(&node), Vec::<Value>::new());
    }
}
