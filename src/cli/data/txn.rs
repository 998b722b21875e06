//! The `txn` command.
//!
//! The transaction is decoded, checked for valid JSON and sent. The command succeeds regardless of
//! which branch runs.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde::Deserialize;
use serde_json::value::RawValue;
use uuid::Uuid;

use super::write::{WaitOption, decode_json, read_all};
use crate::client::{Client, CopiesOption, NodeRequest};
use crate::error::{CliError, Result};
use crate::output::envelope::{EnvelopeExt, Keyed, abbreviate, or_dash};
use crate::output::{Grid, Output, printable};
use kvs_client::api::{TxnOutcome, TxnResult};
use kvs_core::model::{ContentType, Key, Timestamp, json};

/// The highest allowed setting of `limits.body_bytes_max`.
pub(crate) const TXN_BYTES_MAX: usize = 64 << 20;
/// How much of a value to show in the table.
const PREVIEW_CHARS_MAX: usize = 40;

pub(crate) const AFTER_HELP: &str = r#"Example file:
  {
    "compare": [
      {"key": "app/stage", "expected": {"text": "green"}},
      {"key": "app/next", "expected": {"exists": true}}
    ],
    "success": [
      {"put": {"key": "app/stage", "text": "blue"}},
      {"put": {"key": "app/notice", "data": {"by": "me"}, "ttl": "30m"}},
      {"delete": {"key": "app/next"}},
      {"append": {"prefix": "events/app", "text": "switched to blue"}},
      {"get": {"key": "app/limits"}}
    ],
    "failure": [{"get": {"key": "app/stage"}}],
    "uuid": "67e55044-10b1-426f-9247-bb680e5fe0c8"
  }

The node atomically runs `success` if all comparisons pass, and `failure` otherwise. All three
lists are optional. `expected` accepts `uuid` and/or `timestamp`, or one of `data`, `text`,
`data_base64`, `absent` and `exists`. A transaction can only write each key once. Give it a unique
`uuid` to make it safe to retry on the same node.

A node decides a transaction alone, so send all writes for a key to the same node. Other nodes show
its writes together, but decide conflicts key by key. The exception is a transaction on the strong
keys of one group, `strong/@NAME/`, which a majority decides.

The exit status is 0 whichever branch runs. In scripts, use `-o json` and check `succeeded`."#;

pub(crate) async fn txn(
    client: &Client,
    from: &Path,
    wait: WaitOption,
    copies: CopiesOption,
    out: &mut Output<'_>,
) -> Result {
    let text = read(from)?;
    // If this does not parse, the node rejects it and says why.
    let file: TxnFile = serde_json::from_slice(&text).unwrap_or_default();
    let mut operations = file.success.iter().chain(&file.failure).flat_map(BTreeMap::values);
    let is_strong = operations.any(|it| Key::parse(&it.key).is_ok_and(|key| key.is_strong()));
    let client = &client.with_copies(copies, is_strong, file.uuid).await?;
    let request = NodeRequest::write(Method::POST, &wait.append_to("/txn".to_owned()))
        .header(CONTENT_TYPE, ContentType::json().as_str())
        .needs_uuid(!is_strong)
        .uuid(file.uuid)
        .body(text);
    let (body, confirmed) =
        client.finish_write(client.send_within(request, wait.timeout()).await?).await?;
    let outcome = client.parse(&body)?;
    confirmed.and(if out.is_json() { out.json(&body) } else { print_outcome(&file, &outcome, out) })
}

fn print_outcome(file: &TxnFile, outcome: &TxnOutcome<'_>, out: &mut Output<'_>) -> Result {
    out.line(&describe_outcome(file, outcome))?;
    if outcome.results.is_empty() {
        return Ok(());
    }
    let branch = if outcome.succeeded { &file.success } else { &file.failure };
    let requested_key = |index: usize| Some(branch.get(index)?.get("get")?.key.as_str());
    let results = outcome.results.iter().enumerate();
    let rows: Vec<_> = results.map(|(index, done)| row(done, requested_key(index))).collect();
    let mut grid = Grid::new(&["OPERATION", "KEY", "UUID", "TIMESTAMP", "EXPIRES", "RESULT"])
        .show_columns_if(outcome.results.iter().any(has_expiry), &["EXPIRES"])
        .right_align(&["TIMESTAMP"])
        .never_truncate(&["UUID", "TIMESTAMP"]);
    out.table(&mut grid, &rows)
}

fn has_expiry(done: &TxnResult<'_>) -> bool {
    match done {
        TxnResult::Get(Some(read)) => read.expiry().is_some(),
        _ => false,
    }
}

fn read(from: &Path) -> Result<Vec<u8>> {
    let (mut input, name): (Box<dyn Read>, _) = if from.as_os_str() == "-" {
        (Box::new(io::stdin()), Path::new("standard input"))
    } else {
        (Box::new(File::open(from).map_err(CliError::file("read", from))?), from)
    };
    let what = format!("the transaction from {}", name.display());
    let bytes = read_all(&mut input, name, &what, TXN_BYTES_MAX)?;
    let text = decode_json(&bytes, json::check).map(Into::into);
    text.map_err(|why| CliError::Usage(format!("nothing was sent, because {what} {why}")))
}

/// The transaction's uuid, and its keys, which the response does not always include.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TxnFile {
    uuid: Option<Uuid>,
    compare: Vec<Keyed>,
    success: Vec<BTreeMap<String, Keyed>>,
    failure: Vec<BTreeMap<String, Keyed>>,
}

/// Describes which branch ran and why.
fn describe_outcome(file: &TxnFile, outcome: &TxnOutcome<'_>) -> String {
    let all = file.compare.len();
    if outcome.succeeded {
        return match all {
            0 => "nothing to compare: ran `success`".to_owned(),
            1 => "the comparison passed: ran `success`".to_owned(),
            all => format!("all {all} comparisons passed: ran `success`"),
        };
    }
    let failed: Vec<_> = outcome
        .failed
        .iter()
        .map(|&index| match file.compare.get(index as usize) {
            Some(Keyed { key }) => format!("{index} ({})", printable(key)),
            None => index.to_string(),
        })
        .collect();
    format!("{} of {all} comparisons failed: {}; ran `failure`", failed.len(), failed.join(", "))
}

/// Formats one result. The response omits the key when a `get` finds nothing, so the caller passes
/// in `requested_key`.
fn row(done: &TxnResult<'_>, requested_key: Option<&str>) -> Vec<String> {
    let cells = |cells: [&str; 6]| cells.map(str::to_owned).to_vec();
    let versioned =
        |operation, key: &Key, uuid: &Uuid, at: &Timestamp, expires: &str, result: &str| {
            cells([operation, key.as_str(), &uuid.to_string(), &at.to_string(), expires, result])
        };
    // Only reads report an expiry, so writes leave that column blank.
    match done {
        TxnResult::Put { key, uuid, timestamp } => {
            versioned("put", key, uuid, timestamp, "", "written")
        }
        TxnResult::Append { key, uuid, timestamp } => {
            versioned("append", key, uuid, timestamp, "", "appended")
        }
        TxnResult::Patch { key, uuid, timestamp, data, .. } => {
            let value = data.as_deref().map_or("patched", RawValue::get);
            versioned("patch", key, uuid, timestamp, "", &abbreviate(value, PREVIEW_CHARS_MAX))
        }
        TxnResult::Get(Some(read)) => {
            let expires = or_dash(read.expiry());
            let value = read.preview(PREVIEW_CHARS_MAX);
            versioned("get", &read.key, &read.uuid, &read.timestamp, &expires, &value)
        }
        TxnResult::Get(None) => {
            cells(["get", &or_dash(requested_key), "-", "-", "-", "(no such key)"])
        }
        TxnResult::Delete { key, deleted } => {
            let result = if *deleted { "deleted" } else { "nothing to delete" };
            cells(["delete", key.as_str(), "-", "-", "-", result])
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, UUID, response, run, version};

    const TXN: &str = r#"{ "compare": [{"key":"a","expected":{"absent":true}},
        {"key":"b\u001b","expected":{"exists":true}}, {"key":"c","expected":{"data":1.0e0}}],
      "success": [{"put":{"key":"a","data":18446744073709551617}}, {"delete":{"key":"b"}},
        {"get":{"key":"c"}}, {"get":{"key":"d"}}, {"delete":{"key":"e"}}],
      "failure": [{"get":{"key":"f"}}] }"#;

    fn send(text: &str, format: Format, said: &str) -> (String, Result, Vec<String>) {
        let said = said.to_owned();
        let node = Canned::new(move |_| response("200 OK", "", &said));
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        let from = file.path();
        let wait = WaitOption::default();
        let (text, ended) = run(format, async |out| {
            txn(&node.client(), from, wait, CopiesOption::default(), out).await
        });
        let requests = node.requests().into_iter();
        (
            text,
            ended,
            requests.map(|request| format!("{}\n{}", request.line, request.body)).collect(),
        )
    }

    fn rows(text: &str) -> Vec<Vec<&str>> {
        text.lines().map(|line| line.split_whitespace().collect()).collect()
    }

    #[test]
    fn the_results_are_a_table_for_people() {
        let read = version("c", r#","expires_at":"2026-11-25T23:00:00.000000Z","data":1.0e0"#);
        let said = r#"{"succeeded":true,"failed":[],"results":[
            {"put":PUT},{"delete":{"key":"b","deleted":true}},
            {"get":GET},{"get":null},{"delete":{"key":"e","deleted":false}}]}"#;
        let said = said.replace("PUT", &version("a", "")).replace("GET", &read);
        let (text, ended, requests) = send(TXN, Format::Text, &said);
        assert!(ended.is_ok(), "{ended:?}");
        let (verdict, table) = text.split_once('\n').unwrap();
        assert_eq!(verdict, "all 3 comparisons passed: ran `success`");
        let expected: [&[&str]; 6] = [
            &["OPERATION", "KEY", "UUID", "TIMESTAMP", "EXPIRES", "RESULT"],
            &["put", "a", UUID, "7", "written"],
            &["delete", "b", "-", "-", "-", "deleted"],
            &["get", "c", UUID, "7", "2026-11-25T23:00:00.000000Z", "1.0e0"],
            &["get", "d", "-", "-", "-", "(no", "such", "key)"],
            &["delete", "e", "-", "-", "-", "nothing", "to", "delete"],
        ];
        assert_eq!(rows(table), expected);
        assert_eq!(requests, [format!("POST /txn\n{TXN}")]);
    }

    #[test]
    fn failed_compares_are_named_and_the_command_succeeds() {
        let said = r#"{"succeeded":false,"failed":[1,2],"results":[{"get":null}]}"#;
        let (text, ended, _) = send(TXN, Format::Text, said);
        assert!(ended.is_ok(), "{ended:?}");
        let verdict = "2 of 3 comparisons failed: 1 (b\\u{1b}), 2 (c); ran `failure`";
        assert_eq!(text.lines().next(), Some(verdict));
        let table = text.split_once('\n').unwrap().1;
        assert_eq!(rows(table)[0], ["OPERATION", "KEY", "UUID", "TIMESTAMP", "RESULT"]);
        assert_eq!(rows(table)[1][..2], ["get", "f"]);
        let (json, ended, _) = send(TXN, Format::Json, said);
        assert!(ended.is_ok());
        assert_eq!(json, format!("{said}\n"));
    }

    #[test]
    fn a_transaction_without_operations_prints_one_line() {
        let said = r#"{"succeeded":true,"failed":[],"results":[]}"#;
        let (text, ended, _) = send("{}", Format::Text, said);
        assert!(ended.is_ok(), "{ended:?}");
        assert_eq!(text, "nothing to compare: ran `success`\n");
    }

    #[test]
    fn input_that_is_not_json_is_not_sent() {
        for bad in ["", "{", "{} {}", r#"{"compare":[],"compare":[]}"#] {
            let (text, ended, requests) = send(bad, Format::Text, "{}");
            let error = ended.expect_err(bad);
            assert_eq!((text.as_str(), error.exit_code(), requests.len()), ("", 2, 0), "{bad}");
            assert!(error.to_string().contains("valid JSON"), "{error}");
        }
        let node = Canned::new(|_| response("200 OK", "", ""));
        let from = Path::new("no/such/file");
        let wait = WaitOption::default();
        let (_, ended) = run(Format::Text, async |out| {
            txn(&node.client(), from, wait, CopiesOption::default(), out).await
        });
        assert_eq!(ended.map_err(|e| e.exit_code()), Err(2));
    }
}
