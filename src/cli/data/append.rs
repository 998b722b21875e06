//! The `append` command, which adds one value or many lines to a log.

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use clap::Args;
use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::write::{
    GivenValue, Retry, TypeOptions, VALUE_BYTES_MAX, WaitOption, decode_json, send_write,
};
use crate::client::{Client, CopiesOption, NodeRequest, RESPONSE_TIMEOUT, prefix_path};
use crate::error::{CliError, Result};
use crate::output::Output;
use crate::words::count;
use kvs_client::api::{Base64, TxnOutcome};
use kvs_core::model::{ContentType, Prefix, json};

/// Well below the default of `limits.txn_operations_max`.
const BATCH_LINES_MAX: usize = 500;
/// How much input is read at once. A batch ends where that input does.
const READ_BYTES: usize = 256 << 10;

const AFTER_HELP: &str = r#"Examples:
  kvs append sales/shop-7 '{"total": 1299}' --json
  kvs append photos/shop-7 @shelf.jpg
  tail -F till.log | kvs append logs/shop-7 --lines

The node chooses the entry's key, which is its id. A site accepts entries while it is offline, and
sends them later. Read them on a member with `kvs consume`."#;

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
#[command(mut_arg("content_type", |it| it.help(
    "Content type of the value. By default it comes from the file extension, or is text/plain for text"
)))]
pub(crate) struct Append {
    /// The log's prefix, e.g. `sales/shop-7`
    #[arg(value_parser = Prefix::parse)]
    prefix: Prefix,
    /// Value (up to 16 MiB), or `@FILE` to read it from a file. Reads standard input if omitted or
    /// `-`. Put `--` before a value that starts with a hyphen
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Append each line of standard input as it arrives, without its line ending. Skips empty lines
    #[arg(long, conflicts_with_all = ["value", "uuid", "copies"])]
    lines: bool,
    #[command(flatten)]
    types: TypeOptions,
    #[command(flatten)]
    retry: Retry,
    #[command(flatten)]
    copies: CopiesOption,
}

pub(crate) async fn append(client: &Client, args: Append, out: &mut Output<'_>) -> Result {
    let Append { prefix, value, lines, types, retry, copies } = args;
    if lines {
        return append_lines(client, &prefix, &types, io::stdin(), out).await;
    }
    let value = types.read_value(value, &mut io::stdin().lock())?;
    let client = &client.with_copies(copies, false, retry.uuid).await?;
    let request = NodeRequest::write(Method::POST, &prefix_path("log", &prefix))
        .header(CONTENT_TYPE, type_of(&value, &types).as_str())
        .needs_uuid(true)
        .uuid(retry.uuid);
    send_write(client, request.body(value.bytes), WaitOption::default(), "appended", out).await
}

fn type_of(value: &GivenValue, types: &TypeOptions) -> ContentType {
    let chosen = if types.json { Some(ContentType::json()) } else { types.content_type.clone() };
    chosen.unwrap_or_else(|| value.default_type())
}

/// An error says which lines were appended, so that the user can go on from there.
async fn append_lines(
    client: &Client,
    prefix: &Prefix,
    types: &TypeOptions,
    input: impl Read,
    out: &mut Output<'_>,
) -> Result {
    let mut input = BufReader::with_capacity(READ_BYTES, input);
    let (mut read, mut appended, mut has_more) = (0, 0, true);
    while has_more {
        let (first, mut steps) = (read + 1, Vec::new());
        let outcome = loop {
            match read_line(&mut input, read + 1, types) {
                Ok(Some(line)) if line.bytes.is_empty() => {}
                Ok(Some(line)) => steps.push(step(prefix, &line, types)),
                ended => break ended.map(|_| false),
            }
            read += 1;
            // A line must not wait for the next, which may be hours away.
            if steps.len() == BATCH_LINES_MAX || !input.buffer().contains(&b'\n') {
                break Ok(true);
            }
        };
        send_batch(client, &steps).await.map_err(|error| stopped(error, first, read))?;
        appended += steps.len() as u64;
        has_more = outcome.map_err(|error| stopped(error, read + 1, read + 1))?;
    }
    let text = format!("appended {} to {}", count(appended, "line"), prefix.as_str());
    out.json_or_text(json!({ "appended": appended }).to_string(), &text)
}

/// Returns `None` at the end of the input.
fn read_line(
    input: &mut impl BufRead,
    number: u64,
    types: &TypeOptions,
) -> Result<Option<GivenValue>> {
    let mut line = Vec::new();
    let read = input.take((VALUE_BYTES_MAX + "\r\n".len()) as u64).read_until(b'\n', &mut line);
    if read.map_err(CliError::file("read", Path::new("standard input")))? == 0 {
        return Ok(None);
    }
    let line = line.strip_suffix(b"\n").unwrap_or(&line);
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let bytes = if line.len() > VALUE_BYTES_MAX {
        Err(format!("exceeds the limit of {} MiB", VALUE_BYTES_MAX >> 20))
    } else if types.json && !line.is_empty() {
        decode_json(line, json::check).map(Into::into)
    } else {
        Ok(line.to_vec())
    };
    let bytes = bytes.map_err(|why| CliError::Usage(format!("line {number} {why}")))?;
    Ok(Some(GivenValue { bytes, content_type: None }))
}

fn step(prefix: &Prefix, line: &GivenValue, types: &TypeOptions) -> Value {
    json!({ "append": {
        "prefix": prefix.as_str(),
        "data_base64": Base64(line.bytes.as_slice().into()),
        "content_type": type_of(line, types).as_str(),
    }})
}

async fn send_batch(client: &Client, steps: &[Value]) -> Result {
    if steps.is_empty() {
        return Ok(());
    }
    let request = NodeRequest::write(Method::POST, "/txn")
        .header(CONTENT_TYPE, ContentType::json().as_str())
        .needs_uuid(true)
        .body(json!({ "success": steps }).to_string());
    client.parse::<TxnOutcome<'_>>(&client.fetch(request, RESPONSE_TIMEOUT).await?).map(drop)
}

/// Adds the consequences to an error that is about the lines from `first` to `last`.
fn stopped(error: CliError, first: u64, last: u64) -> CliError {
    let before = match first {
        1 => "nothing was appended".to_owned(),
        _ => format!("only the lines before line {first} were appended"),
    };
    error.context(|why| {
        if why.is_in_doubt() {
            format!("{why}; lines {first} to {last} may have been appended, but no later line was")
        } else {
            format!("{why}; {before}")
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, response, run};

    /// Also returns the steps of each transaction.
    fn send(input: impl Read, json: bool) -> (String, Result, Vec<Vec<Value>>) {
        let done = r#"{"succeeded":true,"failed":[],"results":[]}"#;
        let node = Canned::new(move |_| response("200 OK", "", done));
        let (prefix, types) =
            (Prefix::parse("a").unwrap(), TypeOptions { json, content_type: None });
        let (text, ended) = run(Format::Text, async |out| {
            append_lines(&node.client(), &prefix, &types, input, out).await
        });
        let steps = |body: &str| {
            serde_json::from_str::<Value>(body).unwrap()["success"].as_array().unwrap().clone()
        };
        (text, ended, node.requests().iter().map(|it| steps(&it.body)).collect())
    }

    #[test]
    fn lines_lose_their_endings_and_empty_ones_are_skipped() {
        let (text, ended, sent) = send(&b"a\r\n\n\xff\nb"[..], false);
        assert!(ended.is_ok(), "{ended:?}");
        assert_eq!(text, "appended 3 lines to a\n");
        let values: Vec<_> = sent.iter().flatten().map(|it| &it["append"]["data_base64"]).collect();
        assert_eq!(values, ["YQ==", "/w==", "Yg=="]);
    }

    #[test]
    fn a_batch_ends_when_it_is_full_or_the_input_pauses() {
        let burst = "x\n".repeat(BATCH_LINES_MAX + 2);
        let (_, _, sent) = send(burst.as_bytes().chain(&b"later\n"[..]), false);
        assert_eq!(sent.iter().map(Vec::len).collect::<Vec<_>>(), [BATCH_LINES_MAX, 2, 1]);
    }

    #[test]
    fn a_bad_line_is_named_and_those_before_it_are_appended() {
        let (_, ended, sent) = send(&b"1\n\n2\n{\n3\n"[..], true);
        let error = ended.unwrap_err().to_string();
        assert!(error.starts_with("line 4 ") && error.contains("before line 4 were"), "{error}");
        assert_eq!(sent.concat().len(), 2);
    }
}
