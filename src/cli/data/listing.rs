//! The `ls`, `scan` and `export` commands.
//!
//! Results are streamed, so only one page or line is in memory at a time.

use std::time::Duration;

use clap::Args;
use reqwest::Method;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::lines::{LINE_BYTES_MAX, parse_end_marker};
use crate::client::{Client, NodeRequest, header_text, prefix_path, query_value};
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::envelope::{EnvelopeExt, or_dash, preview_chars, short_time};
use crate::output::{Counter, Grid, Output, format_size, printable};
use crate::words::{count, parse_time};
use kvs_client::api::{Child, Envelope};
use kvs_core::model::{Prefix, Timestamp};

pub(crate) const NDJSON: &str = "application/x-ndjson";
/// The largest page size the API accepts.
pub(crate) const PAGE_ITEMS_MAX: u64 = 1000;
/// How much of a value to show in the table.
const PREVIEW_CHARS_MAX: usize = 60;

/// The optional prefix argument shared by the commands that list keys.
#[derive(Debug, Args)]
pub(crate) struct PrefixArg {
    /// Key prefix, matched by whole segments: `app` matches `app/x` but not `apple/x`. Defaults to
    /// the root
    #[arg(default_value = "", hide_default_value = true, value_parser = Prefix::parse)]
    pub prefix: Prefix,
}

/// The `--consistency` option.
#[derive(Debug, Default, Args)]
pub(crate) struct ConsistencyOption {
    /// How to read strong keys: ask a majority of the voters (the default), or read this node's
    /// copy, which may be stale
    #[arg(long, value_parser = ["quorum", "local"])]
    consistency: Option<String>,
}

impl ConsistencyOption {
    pub(crate) fn asks_voters(&self) -> bool {
        self.consistency.as_deref() == Some("quorum")
    }

    /// Appends the parameter to `path`, which may already have a query string.
    pub(crate) fn append_to(&self, path: String) -> String {
        let Some(consistency) = &self.consistency else { return path };
        let separator = if path.contains('?') { '&' } else { '?' };
        format!("{path}{separator}consistency={consistency}")
    }
}

/// The `--at` option.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct AtOption {
    /// Read as of this time: a date and time, a time of day, or a duration ago such as `10m`. Times
    /// without an offset are in this machine's time zone. Fails if the node cannot be sure
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub at: Option<Timestamp>,
}

impl AtOption {
    /// Appends the parameter to `path`, which may already have a query string.
    pub(crate) fn append_to(self, path: String) -> String {
        let Some(at) = self.at else { return path };
        let separator = if path.contains('?') { '&' } else { '?' };
        format!("{path}{separator}at={}", at.rfc3339())
    }
}

#[derive(Debug, Args)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    under: PrefixArg,
    #[command(flatten)]
    consistency: ConsistencyOption,
    /// Include values (truncated in the table, complete with `-o json`)
    #[arg(long)]
    values: bool,
    /// List at most N keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

/// One page of a listing. Items stay unparsed so that `-o json` can print them unchanged.
#[derive(Deserialize)]
pub(crate) struct RawPage<'a> {
    #[serde(borrow, alias = "children")]
    pub items: Vec<&'a RawValue>,
    pub next: Option<String>,
    #[serde(default)]
    pub truncated: bool,
}

impl<'a> RawPage<'a> {
    pub(crate) fn parse<T: Deserialize<'a>>(&self, client: &Client) -> Result<Vec<T>> {
        self.items.iter().map(|item| client.parse(item.get().as_bytes())).collect()
    }

    /// Returns the parameter for the next page. `after` is the one that this page was read with.
    fn next_query(&self, client: &Client, after: &str) -> Result<Option<String>> {
        match self.next.as_ref().map(|next| format!("&after={}", query_value(next))) {
            Some(next) if next == after => Err(client.bad_response("received the same page twice")),
            next => Ok(next),
        }
    }

    pub(crate) fn print_json(&self, out: &mut Output<'_>) -> Result {
        self.items.iter().try_for_each(|item| out.json(item.get().as_bytes()))
    }
}

/// Calls `each` for every page of a listing. `path` must have a query string.
pub(crate) async fn read_pages(
    client: &Client,
    path: &str,
    mut each: impl FnMut(&RawPage<'_>) -> Result,
) -> Result {
    let mut after = String::new();
    loop {
        let body = client.get(&format!("{path}&limit={PAGE_ITEMS_MAX}{after}")).await?;
        let page: RawPage<'_> = client.parse(&body)?;
        each(&page)?;
        let Some(next) = page.next_query(client, &after)? else { return Ok(()) };
        after = next;
    }
}

/// Prints up to `limit` items. `path` builds the request for a given page size, and `print_text`
/// handles each non-empty page unless the output is JSON.
async fn list(
    client: &Client,
    path: impl Fn(u64) -> String,
    limit: Option<u64>,
    out: &mut Output<'_>,
    mut print_text: impl FnMut(&RawPage<'_>, &mut Output<'_>) -> Result,
) -> Result {
    let limit = limit.unwrap_or(u64::MAX);
    let mut listed = 0;
    let mut after = String::new();
    let remark = loop {
        let body = client.get(&(path((limit - listed).min(PAGE_ITEMS_MAX)) + &after)).await?;
        let page: RawPage<'_> = client.parse(&body)?;
        listed += page.items.len() as u64;
        if out.is_json() {
            page.print_json(out)?;
        } else if !page.items.is_empty() {
            print_text(&page, out)?;
        }
        match page.next_query(client, &after)? {
            None if listed == 0 => break "no keys under this prefix",
            None => return Ok(()),
            Some(_) if listed >= limit => break "there are more keys; raise --limit to see them",
            Some(next) => after = next,
        }
    };
    if !out.is_json() {
        out.flush()?;
        notice(remark);
    }
    Ok(())
}

pub(crate) async fn ls(
    client: &Client,
    prefix: &Prefix,
    consistency: &ConsistencyOption,
    out: &mut Output<'_>,
) -> Result {
    let path =
        |limit| consistency.append_to(format!("{}?limit={limit}", prefix_path("ls", prefix)));
    let mut grid = Grid::new(&["NAME", "TIME", "UUID"]).never_truncate(&["TIME", "UUID"]);
    let name = |child: &Child| child.name.clone() + if child.kind == "dir" { "/" } else { "" };
    let row = |child: &Child| {
        vec![name(child), or_dash(child.timestamp.map(Timestamp::rfc3339)), or_dash(child.uuid)]
    };
    list(client, path, None, out, |page, out| {
        let children: Vec<Child> = page.parse(client)?;
        if out.is_wide() {
            out.table(&mut grid, &children.iter().map(row).collect::<Vec<_>>())
        } else {
            children.iter().try_for_each(|child| out.line(&printable(&name(child))))
        }
    })
    .await
}

pub(crate) async fn scan(client: &Client, args: &ScanArgs, out: &mut Output<'_>) -> Result {
    let values = if args.values { "&values=true" } else { "" };
    let base = prefix_path("scan", &args.under.prefix);
    let path = |limit| args.consistency.append_to(format!("{base}?limit={limit}{values}"));
    let wide = out.is_wide();
    let new_grid = |expiring| {
        Grid::new(&["KEY", "SIZE", "TYPE", "TIME", "ORIGIN", "EXPIRES", "VALUE"])
            .show_columns_if(wide, &["ORIGIN"])
            .show_columns_if(expiring, &["EXPIRES"])
            .show_columns_if(args.values, &["VALUE"])
            .right_align(&["SIZE"])
            .never_truncate(&["SIZE", "TIME"])
    };
    let mut grid = new_grid(false);
    let mut expiring = false;
    list(client, path, args.limit, out, |page, out| {
        let items: Vec<Envelope<'_>> = page.parse(client)?;
        // Earlier pages are already printed, so adding the column means starting a new table.
        if !expiring && items.iter().any(|item| item.expiry().is_some()) {
            grid = new_grid(true);
            expiring = true;
        }
        out.table(&mut grid, &items.iter().map(|item| scan_row(item, wide)).collect::<Vec<_>>())
    })
    .await
}

fn scan_row(item: &Envelope<'_>, wide: bool) -> Vec<String> {
    vec![
        item.key.to_string(),
        or_dash(item.size.map(format_size)),
        or_dash(item.content_type.as_ref()),
        short_time(&item.timestamp.rfc3339(), wide),
        item.origin.to_string(),
        short_time(&or_dash(item.expiry()), wide),
        item.preview(preview_chars(wide, PREVIEW_CHARS_MAX)),
    ]
}

/// Prints one envelope per line, followed by an end marker with the record count. A proxy can hide
/// a dropped connection, so only the marker proves that the export is complete.
pub(crate) async fn export(
    client: &Client,
    prefix: &Prefix,
    at: AtOption,
    out: &mut Output<'_>,
) -> Result {
    if at.at.is_some() && prefix.as_str().is_empty() {
        notice("keys under strong/ have no past, and are left out");
    } else if at.at.is_none() && prefix.is_strong() {
        notice("exporting this node's copy of the strong keys, which can lag behind the voters");
    }
    let mut result = copy_export(client, prefix, at, out).await;
    // A node cannot say why it has cut off a stream, but it would refuse a new request too.
    let probe = prefix_path("scan", prefix) + "?limit=1&consistency=local";
    let probe = NodeRequest::for_this_node(Method::GET, &probe);
    if let Err(CliError::Transport { error, message }) = &mut result
        && let kvs_client::Error::Cut { reason, .. } = &**error
        && let Err(refusal) = client.fetch(probe, Duration::from_secs(5)).await
        && refusal.status() == Some(401)
    {
        *message = message.replace(reason, &refusal.to_string());
    }
    result
}

async fn copy_export(
    client: &Client,
    prefix: &Prefix,
    at: AtOption,
    out: &mut Output<'_>,
) -> Result {
    // `exact` ensures that importing the output restores the same bytes. An export must also work
    // when the quorum is lost.
    let path = prefix_path("scan", prefix) + "?values=true&exact=true&end=true";
    let path = if at.at.is_some() { at.append_to(path) } else { path + "&consistency=local" };
    let mut response = client.send(NodeRequest::get(&path).header(ACCEPT, NDJSON)).await?;
    if !header_text(&response, CONTENT_TYPE).is_some_and(|text| text.starts_with(NDJSON)) {
        return Err(client.bad_response("expected one record per line"));
    }
    let counter = Counter::unless_printing("exported");
    let mut line = Vec::new();
    let mut records = 0;
    let mut end = None;
    let so_far = |records| format!("{}, so the export is incomplete", count(records, "record"));
    while let Some(chunk) = client.read_chunk(&mut response, || so_far(records)).await? {
        for piece in chunk.split_inclusive(|&b| b == b'\n') {
            line.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                if end.is_some() {
                    return Err(client.bad_response("found data after the end marker"));
                }
                end = parse_end_marker(&line);
                records += u64::from(end.is_none());
                out.raw(&line)?;
                line.clear();
            } else if line.len() > LINE_BYTES_MAX {
                return Err(client.bad_response("a line is too long to be a record"));
            }
        }
        counter.set(records);
    }
    drop(counter);
    out.flush()?;
    let reason = match end {
        Some(items) if items == records && line.is_empty() => return Ok(()),
        Some(items) => format!("expected {}", count(items, "record")),
        None if line.is_empty() => "the end marker is missing".to_owned(),
        None => "the last line is truncated".to_owned(),
    };
    Err(CliError::truncated(client.url().to_owned(), &so_far(records), reason))
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, NODE, ORIGIN, Request, UUID, response, run, version};

    #[test]
    fn names_are_listed_page_by_page_and_directories_have_a_slash() {
        let node = Canned::new(|request| {
            let page = if request.line.contains("after=n%2B1") {
                &format!(r#"{{"children":[{}]}}"#, version("c", r#","name":"c","kind":"key""#))
            } else {
                r#"{"prefix":"a","children":[{"name":"b","kind":"dir"}],"next":"n+1"}"#
            };
            response("200 OK", "", page)
        });
        let prefix = Prefix::parse("a").unwrap();
        let shown = |format, wide| {
            let shown = run(format, async |out| {
                out.set_terminal(None, wide);
                ls(&node.client(), &prefix, &ConsistencyOption::default(), out).await
            });
            shown.1.unwrap();
            shown.0
        };
        assert_eq!(shown(Format::Text, false), "b/\nc\n");
        assert_eq!(node.requests()[0].line, "GET /ls/a?limit=1000");
        assert!(
            shown(Format::Text, true).contains(&format!("1970-01-01T00:00:00.000007Z  {UUID}"))
        );
        assert_eq!(shown(Format::Json, false).lines().count(), 2);
    }

    fn item(key: &str, content: &str) -> String {
        version(key, &format!(r#","size":5{content}"#))
    }

    /// Two pages: `a`, then `b`.
    fn two_pages(request: &Request) -> Vec<u8> {
        let page = if request.line.contains("after=n%2B1") {
            format!(r#"{{"prefix":"app","items":[{}]}}"#, item("b", r#","data":null"#))
        } else {
            let first = item("a", r#","content_type":"text/plain","data_base64":"aGVsbG8=""#);
            format!(r#"{{"prefix":"app","items":[{first}],"next":"n+1"}}"#)
        };
        response("200 OK", "", &page)
    }

    fn args(limit: Option<u64>) -> ScanArgs {
        ScanArgs {
            under: PrefixArg { prefix: Prefix::parse("app").unwrap() },
            values: true,
            limit,
            consistency: ConsistencyOption::default(),
        }
    }

    #[test]
    fn pages_are_followed_to_the_end() {
        let node = Canned::new(two_pages);
        let (text, ended) =
            run(Format::Text, async |out| scan(&node.client(), &args(None), out).await);
        assert!(ended.is_ok(), "{ended:?}");
        let lines: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        let time = "1970-01-01T00:00:00Z";
        assert_eq!(lines[0], ["KEY", "SIZE", "TYPE", "TIME", "VALUE"]);
        assert_eq!(lines[1], ["a", "5", "B", "text/plain", time, "hello"]);
        assert_eq!(lines[2], ["b", "5", "B", "-", time, "null"]);
        assert_eq!(node.requests()[0].line, "GET /scan/app?limit=1000&values=true");
        let (text, _) = run(Format::Text, async |out| {
            out.set_terminal(Some(20), true);
            scan(&node.client(), &args(None), out).await
        });
        let lines: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        let time = "1970-01-01T00:00:00.000007Z";
        assert_eq!(lines[1], ["a", "5", "B", "text/plain", time, ORIGIN, "hello"]);
    }

    #[test]
    fn json_is_one_envelope_per_line_up_to_the_limit() {
        let node = Canned::new(two_pages);
        let scan = |limit| {
            run(Format::Json, async |out| super::scan(&node.client(), &args(limit), out).await).0
        };
        assert_eq!(scan(None).lines().count(), 2);
        let first = item("a", r#","content_type":"text/plain","data_base64":"aGVsbG8=""#);
        assert_eq!(scan(Some(1)), format!("{first}\n"));
        assert_eq!(node.requests().last().unwrap().line, "GET /scan/app?limit=1&values=true");
    }

    #[test]
    fn the_first_expiry_adds_a_column() {
        let node = Canned::new(|request| {
            let page = if request.line.contains("after=2") {
                let at = r#","expires_at":"2026-11-25T23:00:00.000000Z""#;
                format!(r#"{{"items":[{},{}]}}"#, item("b", at), item("c", r#","expires_at":null"#))
            } else {
                format!(r#"{{"items":[{}],"next":"2"}}"#, item("a", ""))
            };
            response("200 OK", "", &page)
        });
        let args = ScanArgs { values: false, ..args(None) };
        let (text, ended) = run(Format::Text, async |out| scan(&node.client(), &args, out).await);
        assert!(ended.is_ok(), "{ended:?}");
        let lines: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(lines[0], ["KEY", "SIZE", "TYPE", "TIME"]);
        assert_eq!(lines[2], ["KEY", "SIZE", "TYPE", "TIME", "EXPIRES"]);
        assert_eq!((lines[1].len(), lines[3].len(), lines.len()), (5, 6, 5), "{text}");
        assert_eq!(lines[3].last(), Some(&"2026-11-25T23:00:00Z"));
        assert_eq!(lines[4].last(), Some(&"-"));
    }

    #[test]
    fn pages_that_do_not_advance_are_an_error() {
        let node = Canned::new(|_| response("200 OK", "", r#"{"items":[],"next":"same"}"#));
        let (_, ended) =
            run(Format::Json, async |out| scan(&node.client(), &args(None), out).await);
        assert_eq!(ended.map_err(|e| e.exit_code()), Err(3));
    }

    /// Runs an export against a node that sends `pieces`, with or without chunked encoding.
    fn exported(pieces: &[&str], chunked: bool) -> (String, Result) {
        let mut body = String::new();
        for piece in pieces {
            if chunked {
                let _ = write!(body, "{:x}\r\n{piece}\r\n", piece.len());
            } else {
                body += piece;
            }
        }
        let encoding = if chunked { "Transfer-Encoding: chunked\r\n" } else { "" };
        let ending = if chunked { "0\r\n\r\n" } else { "" };
        let headers = format!("{NODE}Content-Type: application/x-ndjson\r\n{encoding}");
        let node = Canned::new(move |_| {
            format!("HTTP/1.1 200 OK\r\n{headers}Connection: close\r\n\r\n{body}{ending}").into()
        });
        let prefix = Prefix::all();
        let ended = run(Format::Text, async |out| {
            export(&node.client(), &prefix, AtOption::default(), out).await
        });
        let request = &node.requests()[0];
        assert_eq!(request.line, "GET /scan/?values=true&exact=true&end=true&consistency=local");
        assert!(request.has("accept: application/x-ndjson"));
        ended
    }

    const END_2: &str = "{\"end\":true,\"items\":2}\n";

    #[test]
    fn an_export_is_copied_byte_for_byte_with_its_end() {
        for chunked in [true, false] {
            for pieces in [
                &["{ }\n{", " }\n", END_2][..],
                &["{ }\n{ }\n{\"end\":", "true,\"items\":2}", "\n"],
            ] {
                let (text, ended) = exported(pieces, chunked);
                assert!(ended.is_ok(), "{ended:?}");
                assert_eq!(text, format!("{{ }}\n{{ }}\n{END_2}"));
            }
            let (empty, ended) = exported(&["{\"end\":true,\"items\":0}\n"], chunked);
            assert!(ended.is_ok() && empty.lines().count() == 1, "{ended:?}");
        }
    }

    #[test]
    fn a_truncated_export_is_an_error_even_if_the_connection_ends_cleanly() {
        // An HTTP/1.0 proxy ends its response cleanly even if the node's was truncated.
        for chunked in [true, false] {
            for (cut, words) in [
                (&["{ }\n"][..], "the end marker is missing"),
                (&["{ }\n{"], "the last line is truncated"),
                (&["{ }\n{\"end\":true,\"items\":1}"], "the last line is truncated"),
                (&["{ }\n", END_2], "expected 2 records"),
            ] {
                let (text, ended) = exported(cut, chunked);
                let error = ended.expect_err(words);
                assert_eq!((text.get(..4), error.exit_code()), (Some("{ }\n"), 3), "{cut:?}");
                let shown = error.to_string();
                assert!(shown.contains("after 1 record, so") && shown.contains(words), "{shown}");
            }
            let (_, ended) = exported(&[], chunked);
            assert_eq!(ended.map_err(|e| e.exit_code()), Err(3), "the end marker is required");
            let (_, ended) = exported(&["{ }\n{ }\n", END_2, "{ }\n"], chunked);
            assert!(ended.expect_err("extra data").to_string().contains("after the end marker"));
        }
    }

    #[test]
    fn an_export_whose_connection_breaks_is_an_error() {
        let head = format!("HTTP/1.1 200 OK\r\n{NODE}Content-Type: application/x-ndjson\r\n");
        let cut = format!("{head}Transfer-Encoding: chunked\r\n\r\n4\r\n{{ }}\n\r\n");
        let node = Canned::new(move |_| cut.clone().into_bytes());
        let prefix = Prefix::all();
        let (text, ended) = run(Format::Text, async |out| {
            export(&node.client(), &prefix, AtOption::default(), out).await
        });
        let error = ended.expect_err("cut");
        assert_eq!((text.as_str(), error.exit_code()), ("{ }\n", 3));
        assert!(error.to_string().contains("1 record,"), "{error}");
    }

    #[test]
    fn an_export_must_have_one_record_per_line() {
        let node = Canned::new(|_| response("200 OK", "Content-Type: application/json\r\n", "{}"));
        let prefix = Prefix::all();
        let (text, ended) = run(Format::Text, async |out| {
            export(&node.client(), &prefix, AtOption::default(), out).await
        });
        assert_eq!((text.as_str(), ended.map_err(|e| e.exit_code())), ("", Err(3)));
    }
}
