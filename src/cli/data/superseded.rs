//! The `superseded` command, which lists and resolves writes that lost a merge.
//!
//! Resolving is an ordinary swap against the winning version, so it never overwrites a later write.

use std::ffi::OsString;
use std::io;

use clap::Args;
use reqwest::Method;
use uuid::Uuid;

use super::cas::{OwnedSwap, expect_version};
use super::listing::{PAGE_ITEMS_MAX, PrefixArg, RawPage};
use super::write::{TtlArg, TtlOption, WaitOption, parse_uuid, read_typed_value, with_charset};
use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT, key_path, prefix_path, query_value};
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::envelope::{EnvelopeExt, or_dash, preview_chars, short_time};
use crate::output::{Grid, Output, format_size};
use kvs_client::api::manifest::is_head;
use kvs_client::api::{Envelope, SupersededItem};
use kvs_core::model::{ContentType, Key, Prefix, quoted};

/// How much of a value to show in the table.
const PREVIEW_CHARS_MAX: usize = 40;

const AFTER_HELP: &str = "\
Examples:
  kvs superseded app                                   list lost writes, oldest merge first
  kvs superseded --resolve app/name                    compare the lost and winning writes
  kvs superseded --resolve app/name --get lost > mine  save the lost value to a file
  kvs superseded --resolve app/name --keep lost        restore the lost value
  kvs superseded --resolve app/name --keep @merged     store a value you merged by hand
  kvs superseded --resolve app/name --dismiss          discard the lost write

When two nodes write the same key concurrently, one of the writes loses in the merge. Only the node
that accepted that write reports it, so check each member that your clients write to. Sites send
their lost-write reports to the cluster, so you can resolve their conflicts on any member.

Values in the CAUSAL column:
  concurrent  the winning write was made without seeing the lost one
  unknown     cannot be determined: over 16 processes wrote the key, the winner is gone, or
              correcting a slow clock made the value expire early
  let_go      a value from another node that was deleted while this node was offline, or a value
              that a site had but the members have lost, e.g. after a restore or a clone

A site's report is `unverified` if the site may not write the key, or was removed. Such a report
could be forged, so you can read and dismiss it, but not use --keep.

--keep only succeeds if the key is still at the winning version. If it has changed, review the
new version and pass it with --expect-uuid. Both --keep and --dismiss remove the report. The
oldest reports are dropped once they exceed `storage.superseded_bytes_max`.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct SupersededArgs {
    #[command(flatten)]
    under: PrefixArg,
    /// List at most N writes
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Show this key's latest lost write next to the winning one. Add --keep to resolve the
    /// conflict
    #[arg(
        long,
        value_name = "KEY",
        value_parser = Key::parse,
        conflicts_with_all = ["prefix", "limit"]
    )]
    resolve: Option<Key>,
    /// Select a specific lost write instead of the latest
    #[arg(long, value_name = "UUID", requires = "resolve", value_parser = parse_uuid)]
    lost: Option<Uuid>,
    /// Print the lost or the winning value, byte for byte
    #[arg(long, value_name = "WHICH", requires = "resolve", conflicts_with = "keep")]
    get: Option<ConflictSide>,
    /// Value to store: `lost`, `winner`, `@FILE` to read a file, or `-` to read standard input
    #[arg(long, value_name = "lost|winner|@FILE|-", requires = "resolve")]
    #[arg(value_parser = parse_keep)]
    keep: Option<Keep>,
    /// Remove the lost-write report and leave the key as it is
    #[arg(long, requires = "resolve", conflicts_with_all = ["get", "keep"])]
    dismiss: bool,
    /// Write only if the key is at this version. Defaults to the winning version
    #[arg(long, value_name = "UUID", requires = "keep", value_parser = parse_uuid)]
    expect_uuid: Option<Uuid>,
    /// Write only if the key does not exist, e.g. because it has since been deleted
    #[arg(long, requires = "keep", conflicts_with = "expect_uuid")]
    expect_absent: bool,
    #[command(flatten)]
    life: TtlArg,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ConflictSide {
    Lost,
    Winner,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Keep {
    Side(ConflictSide),
    /// `@FILE` or `-`, as for `kvs put`.
    Value(OsString),
}

fn parse_keep(text: &str) -> Result<Keep, String> {
    match text {
        "lost" => Ok(Keep::Side(ConflictSide::Lost)),
        "winner" => Ok(Keep::Side(ConflictSide::Winner)),
        "-" => Ok(Keep::Value(text.into())),
        _ if text.starts_with('@') => Ok(Keep::Value(text.into())),
        _ => Err("expected `lost`, `winner`, `@FILE` or `-`".to_owned()),
    }
}

fn write_of<'a>(report: &'a SupersededItem<'a>, side: ConflictSide) -> Result<&'a Envelope<'a>> {
    let write = match side {
        ConflictSide::Lost => Some(&report.lost),
        ConflictSide::Winner => report.winner.as_ref(),
    };
    write.ok_or_else(|| CliError::usage("the node does not know which write won"))
}

/// Returns the version the key had right after the merge, or `None` if it had no value.
fn winning_uuid(report: &SupersededItem<'_>) -> Option<Uuid> {
    report.winner.as_ref().filter(|winner| !winner.deleted).map(|winner| winner.uuid)
}

async fn value_of(
    report: &SupersededItem<'_>,
    client: &Client,
    key: &Key,
    side: ConflictSide,
) -> Result<(Vec<u8>, ContentType)> {
    let write = write_of(report, side)?;
    let bytes = match (write.bytes(), side) {
        _ if write.deleted => {
            return Err(CliError::usage("this write is a delete and has no value"));
        }
        (Some(bytes), _) => bytes.to_vec(),
        (None, ConflictSide::Lost) => {
            return Err(CliError::usage("this value was corrupted on disk and cannot be read"));
        }
        // Reports omit large winning values, so read it from the key.
        (None, ConflictSide::Winner) => {
            let request = NodeRequest::get(&key_path("kv", key)).if_uuid(Some(write.uuid));
            let response = client.send(request).await;
            client.read_value(response.map_err(|error| explain_conflict(key, error))?).await?
        }
    };
    Ok((bytes, write.media_type().unwrap_or_else(ContentType::octet_stream)))
}

pub(crate) async fn superseded(
    client: &Client,
    args: SupersededArgs,
    out: &mut Output<'_>,
) -> Result {
    // Only the node that has accepted a lost write has its report.
    let client = &client.pinned_if(true);
    let Some(key) = &args.resolve else { return list(client, &args, out).await };
    if args.life.ttl.is_some() && args.keep.is_none() {
        return Err(CliError::usage("--ttl requires --keep"));
    }
    let json = find_report(client, key, args.lost).await?;
    let report: SupersededItem<'_> = client.parse(&json)?;
    match (args.get, &args.keep) {
        (Some(side), _) => {
            let (bytes, content_type) = value_of(&report, client, key, side).await?;
            if out.is_terminal() {
                out.text_value(&bytes, content_type.as_str())
            } else {
                out.raw(&bytes)
            }
        }
        (None, Some(_)) if report.unverified => Err(CliError::Failed {
            code: "unverified",
            message: format!("nothing was written: {}", unverified_warning(&report)),
        }),
        (None, Some(keep)) => {
            let swap = resolving_swap(client, key, &report, keep, &args).await?;
            let sent = swap.send(client, key, WaitOption::default(), "resolved", out).await;
            sent.map_err(|error| explain_conflict(key, error))?;
            dismiss(client, &report).await.map(drop).map_err(|error| {
                error.context(|error| {
                    format!("the key was written, but its report remains: {error}")
                })
            })
        }
        (None, None) if args.dismiss => {
            let text = format!("dismissed the lost write {}", report.lost.uuid);
            out.json_or_text(dismiss(client, &report).await?, &text)
        }
        (None, None) if out.is_json() => out.json(&json),
        (None, None) => print_report(client, key, &report, out).await,
    }
}

fn unverified_warning(report: &SupersededItem<'_>) -> String {
    format!(
        "site {} may not write {}, so this report could be forged. Read the value with --get lost, \
         store it with `kvs put` if you trust it, and remove the report with --dismiss",
        or_dash(report.site.as_ref()),
        quoted(report.key.as_str())
    )
}

async fn dismiss(client: &Client, report: &SupersededItem<'_>) -> Result<Vec<u8>> {
    let mut path = format!("{}?uuid={}", key_path("superseded", &report.key), report.lost.uuid);
    path.extend(report.site.as_ref().map(|site| format!("&site={}", query_value(site))));
    client.fetch(NodeRequest::for_this_node(Method::DELETE, &path), RESPONSE_TIMEOUT).await
}

/// Calls `each` for every page of reports, up to `limit` reports. Returns how many there were.
async fn for_each_page(
    client: &Client,
    prefix: &Prefix,
    limit: Option<u64>,
    mut each: impl FnMut(&RawPage<'_>) -> Result,
) -> Result<u64> {
    let path = prefix_path("superseded", prefix);
    let limit = limit.unwrap_or(u64::MAX);
    let mut listed = 0;
    let mut since = String::new();
    while listed < limit {
        let size = (limit - listed).min(PAGE_ITEMS_MAX);
        let body =
            client.get_from_this_node(&format!("{path}?exact=true&limit={size}{since}")).await?;
        let page: RawPage<'_> = client.parse(&body)?;
        each(&page)?;
        listed += page.items.len() as u64;
        // This log always returns a cursor, so an empty page marks the end.
        if page.items.is_empty() {
            break;
        }
        let Some(next) = page.next else { break };
        let next = format!("&since={}", query_value(&next));
        if next == since {
            return Err(client.bad_response("received the same page twice"));
        }
        since = next;
    }
    Ok(listed)
}

async fn list(client: &Client, args: &SupersededArgs, out: &mut Output<'_>) -> Result {
    let wide = out.is_wide();
    let columns =
        ["KEY", "SITE", "LOST", "MERGED", "CAUSAL", "SIZE", "TXN", "WINNER", "WON BY", "VALUE"];
    let new_grid = |has_sites| {
        Grid::new(&columns)
            .show_columns_if(has_sites, &["SITE"])
            .show_columns_if(wide, &["TXN", "WINNER", "WON BY"])
            .right_align(&["SIZE"])
            .never_truncate(&["LOST", "MERGED"])
    };
    let mut grid = new_grid(false);
    let mut has_sites = false;
    let listed = for_each_page(client, &args.under.prefix, args.limit, |page| {
        let items: Vec<SupersededItem<'_>> = page.parse(client)?;
        if !has_sites && items.iter().any(|item| item.site.is_some()) {
            grid = new_grid(true);
            has_sites = true;
        }
        if page.truncated {
            out.flush()?;
            let dropped = "older reports were dropped to stay within storage.superseded_bytes_max";
            let held = if has_sites {
                "a site has more reports, which follow as you resolve these, or "
            } else {
                ""
            };
            notice(&format!("{held}{dropped}"));
        }
        if page.items.is_empty() {
            Ok(())
        } else if out.is_json() {
            page.print_json(out)
        } else {
            out.table(&mut grid, &items.into_iter().map(|item| row(item, wide)).collect::<Vec<_>>())
        }
    });
    if listed.await? == 0 && !out.is_json() {
        notice("this node has no superseded writes under this prefix");
    }
    Ok(())
}

fn row(item: SupersededItem<'_>, wide: bool) -> Vec<String> {
    let SupersededItem { key, lost, winner, causal, txn, at, site, unverified } = item;
    vec![
        key.to_string(),
        or_dash(site) + if unverified { " (unverified)" } else { "" },
        lost.uuid.to_string(),
        short_time(&at, wide),
        causal.into(),
        or_dash(lost.size.map(format_size)),
        or_dash(txn),
        or_dash(winner.as_ref().map(|winner| winner.uuid)),
        or_dash(winner.as_ref().map(|winner| winner.origin)),
        lost.preview(preview_chars(wide, PREVIEW_CHARS_MAX)),
    ]
}

/// Returns the JSON of the report for the lost write `uuid`, or of the latest report for `key`.
async fn find_report(client: &Client, key: &Key, uuid: Option<Uuid>) -> Result<Vec<u8>> {
    // The prefix `a/b` does not match the key `a/b`, so search its parent.
    let parent = key.as_str().rsplit_once('/').map_or("", |(parent, _)| parent);
    let prefix = Prefix::parse(parent).unwrap_or_else(|_| Prefix::all());
    let mut found = None;
    let mut has_verified = false;
    for_each_page(client, &prefix, None, |page| {
        for (report, json) in page.parse::<SupersededItem<'_>>(client)?.iter().zip(&page.items) {
            let is_wanted = uuid.is_none_or(|uuid| uuid == report.lost.uuid);
            // A forged report must not hide a real one.
            if report.key == *key && is_wanted && !(has_verified && report.unverified) {
                has_verified = !report.unverified;
                found = Some(json.get().as_bytes().to_vec());
            }
        }
        Ok(())
    })
    .await?;
    found.ok_or_else(|| CliError::Failed {
        code: "no_report",
        message: format!(
            "{} has no such superseded write for key {}; each node only reports writes it \
             accepted, so try `kvs superseded` on the others with --url",
            client.url(),
            quoted(key.as_str())
        ),
    })
}

/// Prints both writes, and the current version if the key has changed since the merge.
async fn print_report(
    client: &Client,
    key: &Key,
    report: &SupersededItem<'_>,
    out: &mut Output<'_>,
) -> Result {
    let body = match client.get(&(key_path("kv", key) + "?format=envelope&exact=true")).await {
        Err(error) if error.status() == Some(404) => None,
        body => Some(body?),
    };
    let current = body.as_deref().map(|body| client.parse::<Envelope<'_>>(body)).transpose()?;
    let wide = out.is_wide();
    let row = |which: &str, write: &Envelope<'_>| {
        let value = write.preview(preview_chars(wide, PREVIEW_CHARS_MAX));
        let uuid = write.uuid.to_string();
        let time = short_time(&write.timestamp.rfc3339(), wide);
        vec![
            which.to_owned(),
            uuid,
            time,
            write.origin.to_string(),
            or_dash(write.size.map(format_size)),
            value,
        ]
    };
    let mut rows = vec![row("lost", &report.lost)];
    rows.extend(report.winner.as_ref().map(|winner| row("winner", winner)));
    let unchanged = current.as_ref().map(|current| current.uuid) == winning_uuid(report);
    let expect = match current {
        _ if unchanged => String::new(),
        Some(current) => {
            rows.push(row("now", &current));
            format!(" --expect-uuid {}", current.uuid)
        }
        None => {
            rows.push(["now", "-", "-", "-", "-", "(no value)"].map(str::to_owned).to_vec());
            " --expect-absent".to_owned()
        }
    };
    let grid = Grid::new(&["WHICH", "UUID", "TIME", "ORIGIN", "SIZE", "VALUE"]);
    out.table(
        &mut grid.right_align(&["SIZE"]).never_truncate(&["UUID"]).shorten_ids(&["ORIGIN"]),
        &rows,
    )?;
    out.flush()?;
    if report.unverified {
        notice(&unverified_warning(report));
        return Ok(());
    }
    if let Some(site) = &report.site {
        notice(&format!("site {site} reported this lost write"));
    }
    if is_head(key) {
        notice(
            "a manifest cannot be restored; run `kvs apply` again, and remove the report with --dismiss",
        );
        return Ok(());
    }
    notice(&format!(
        "to resolve, run: kvs superseded --resolve {} --keep lost{expect} (or keep `winner` \
         or `@FILE`, or --dismiss); use --get lost or --get winner to see a full value",
        quoted(key.as_str())
    ));
    Ok(())
}

/// Builds the swap that writes the value chosen with `--keep`.
async fn resolving_swap(
    client: &Client,
    key: &Key,
    report: &SupersededItem<'_>,
    keep: &Keep,
    args: &SupersededArgs,
) -> Result<OwnedSwap> {
    let expects_winner = args.expect_uuid.is_none() && !args.expect_absent;
    let uuid = if expects_winner { winning_uuid(report) } else { args.expect_uuid };
    let expected = expect_version(uuid);
    let ttl = args.life.ttl;
    match keep {
        Keep::Side(side) if write_of(report, *side)?.deleted => {
            if expected.absent {
                Err(CliError::usage("the key is already deleted; use --dismiss to accept that"))
            } else if ttl.is_some() {
                Err(CliError::usage("--ttl cannot be used when the write to keep is a delete"))
            } else {
                Ok(OwnedSwap::of_delete(expected))
            }
        }
        Keep::Side(side) => {
            let (bytes, content_type) = value_of(report, client, key, *side).await?;
            // Rewriting the current value should not clear its expiry.
            let same = (*side == ConflictSide::Winner && expects_winner).then_some(TtlOption::Keep);
            Ok(OwnedSwap::of_bytes(expected, &bytes, &content_type).with_ttl(ttl.or(same)))
        }
        Keep::Value(value) => {
            let way_out = "pass it on standard input";
            let value = read_typed_value(Some(value.clone()), &mut io::stdin().lock(), way_out)?;
            // A manual merge most likely has the same type as its inputs.
            let inputs = [&report.lost].into_iter().chain(&report.winner);
            let inherited =
                inputs.filter_map(Envelope::media_type).find(|input| value.can_keep_type(input));
            let content_type = inherited
                .map_or_else(|| value.default_type(), |kept| with_charset(kept, &value.bytes));
            Ok(OwnedSwap::of_bytes(expected, &value.bytes, &content_type).with_ttl(ttl))
        }
    }
}

fn explain_conflict(key: &Key, error: CliError) -> CliError {
    if error.status() != Some(412) {
        return error;
    }
    let key = quoted(key.as_str());
    error.context(|error| {
        format!(
            "nothing was written because key {key} has changed: {error}; review it with \
             `kvs superseded --resolve {key}`, then pass its UUID to --expect-uuid"
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{
        Canned, ORIGIN, Request, UUID, conflict, open, response, run, version,
    };

    const LOST: &str = "00000000-0000-7000-8000-000000000001";
    const WINNER: &str = "00000000-0000-7000-8000-000000000002";
    const LATER: &str = "00000000-0000-7000-8000-000000000003";

    fn envelope(uuid: &str, content: &Value) -> Value {
        let mut envelope = json!({"key": "a/b c", "uuid": uuid, "timestamp": 7,
            "origin": ORIGIN, "origin_joined_at": "2023-11-01T00:00:00.000000Z", "parent": null});
        let members = content.as_object().unwrap().clone();
        envelope.as_object_mut().unwrap().extend(members);
        envelope
    }

    fn value(text: &str) -> Value {
        json!({"content_type": "application/json", "size": text.len(),
            "data": serde_json::from_str::<Value>(text).unwrap()})
    }

    fn report(key: &str, lost: &Value, winner: &Value) -> Value {
        let mut report = json!({"key": key, "lost": envelope(LOST, lost),
            "winner": null, "causal": "concurrent", "at": "2023-11-14T22:13:20.000500Z"});
        if winner.is_object() {
            report["winner"] = envelope(WINNER, winner);
        }
        if key == "a/x" {
            report["txn"] = json!(UUID);
        }
        report
    }

    /// Serves a report for `a/b c` on the second page. The key is at version `current`, and swaps
    /// return `status`.
    fn node(
        lost: &Value,
        winner: &Value,
        current: Option<&'static str>,
        status: &'static str,
    ) -> Canned {
        let first = report("a/x", &value("0"), &value("1"));
        let pages = [
            json!({"items": [first], "next": "e-1", "truncated": true}),
            json!({"items": [report("a/b c", lost, winner)], "next": "e-2", "truncated": false}),
            json!({"items": [], "next": "e-2", "truncated": false}),
        ]
        .map(|page| page.to_string());
        Canned::new(move |request| {
            let [one, two, three] = &pages;
            match request.line.as_str() {
                line if line.starts_with("GET /superseded/") => match line.split_once("&since=") {
                    None => response("200 OK", "", one),
                    Some((_, "e%2D1")) => response("200 OK", "", two),
                    Some((_, "e%2D2")) => response("200 OK", "", three),
                    Some(_) => response("400 Bad Request", "", r#"{"code":"bad_cursor"}"#),
                },
                "GET /kv/a/b%20c?format=envelope&exact=true" => match current {
                    Some(uuid) => response("200 OK", "", &envelope(uuid, &value("9")).to_string()),
                    None => response("404 Not Found", "", r#"{"code":"key_not_found"}"#),
                },
                line if line == format!("DELETE /superseded/a/b%20c?uuid={LOST}") => {
                    response("200 OK", "", r#"{"deleted":1}"#)
                }
                "GET /kv/a/b%20c" => response("200 OK", "", "whole"),
                "POST /cas/a/b%20c" if status.starts_with("412") => {
                    response(status, "", &conflict("null"))
                }
                "POST /cas/a/b%20c" => response(status, "", &version("a/b c", "")),
                _ => response("500 Oops", "", ""),
            }
        })
    }

    fn args() -> SupersededArgs {
        SupersededArgs {
            under: PrefixArg { prefix: Prefix::parse("a").unwrap() },
            limit: None,
            resolve: None,
            lost: None,
            get: None,
            keep: None,
            dismiss: false,
            expect_uuid: None,
            expect_absent: false,
            life: TtlArg::default(),
        }
    }

    fn resolving() -> SupersededArgs {
        SupersededArgs { resolve: Key::parse("a/b c").ok(), ..args() }
    }

    fn ran(node: &Canned, args: SupersededArgs, format: Format) -> (String, Result) {
        run(format, async |out| superseded(&node.client(), args, out).await)
    }

    fn kept(node: &Canned, what: &str) -> (String, Result) {
        ran(node, SupersededArgs { keep: parse_keep(what).ok(), ..resolving() }, Format::Text)
    }

    fn swaps(node: &Canned) -> Vec<Value> {
        let requests = node.requests();
        let swaps = requests.iter().filter(|request: &&Request| request.line.starts_with("POST"));
        swaps.map(|request| serde_json::from_str(&request.body).unwrap()).collect()
    }

    #[test]
    fn a_report_is_only_resolved_on_the_node_that_has_it() {
        let own = node(&value("1"), &value("2"), Some(WINNER), "503 Service Unavailable");
        let other = Canned::new(|_| response("200 OK", "", &version("a/b c", "")));
        let client = open(&format!("{},{}", own.url, other.url));
        let args = SupersededArgs { keep: parse_keep("lost").ok(), ..resolving() };
        let (_, ended) = run(Format::Text, async |out| superseded(&client, args, out).await);
        assert!(other.requests().is_empty(), "{:?}", other.requests());
        assert_eq!(ended.unwrap_err().status(), Some(503));
    }

    #[test]
    fn lost_writes_are_a_table_for_people_and_lines_for_programs() {
        let node = node(&value("[1]"), &json!({"deleted": true}), None, "");
        let (text, ended) = ran(&node, args(), Format::Text);
        assert!(ended.is_ok(), "{ended:?}");
        let rows: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(rows[0], ["KEY", "LOST", "MERGED", "CAUSAL", "SIZE", "VALUE"]);
        assert_eq!(rows[1], ["a/x", LOST, "2023-11-14T22:13:20Z", "concurrent", "1", "B", "0"]);
        assert_eq!(rows[2][..2], ["a/b", "c"]);
        assert_eq!(node.requests()[0].line, "GET /superseded/a?exact=true&limit=1000");
        let (text, _) = run(Format::Text, async |out| {
            out.set_terminal(None, true);
            superseded(&node.client(), args(), out).await
        });
        let wide: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(wide[1][6..9], [UUID, WINNER, ORIGIN], "{text}");
        let (text, ended) = ran(&node, args(), Format::Json);
        assert!(ended.is_ok());
        let lines: Vec<Value> = text.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
        assert_eq!((lines.len(), &lines[0]["txn"]), (2, &json!(UUID)));
        let (text, _) = ran(&node, SupersededArgs { limit: Some(1), ..args() }, Format::Json);
        assert_eq!(text.lines().count(), 1);
    }

    #[test]
    fn both_writes_and_the_current_value_are_shown() {
        let lost = json!({"content_type": "text/plain", "size": 4, "data_base64": "bWluZQ=="});
        let node = node(&lost, &value("2"), Some(LATER), "");
        let (text, ended) = ran(&node, resolving(), Format::Text);
        assert!(ended.is_ok(), "{ended:?}");
        let rows: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(rows.len(), 4, "{text}");
        assert_eq!((rows[1][0], rows[1][1], *rows[1].last().unwrap()), ("lost", LOST, "mine"));
        assert_eq!((rows[2][0], rows[2][1], *rows[2].last().unwrap()), ("winner", WINNER, "2"));
        assert_eq!((rows[3][0], rows[3][1], *rows[3].last().unwrap()), ("now", LATER, "9"));
        let (text, _) = ran(&node, resolving(), Format::Json);
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["lost"]["uuid"], LOST);
        let get =
            |side| ran(&node, SupersededArgs { get: Some(side), ..resolving() }, Format::Text).0;
        assert_eq!(
            (get(ConflictSide::Lost).as_str(), get(ConflictSide::Winner).as_str()),
            ("mine", "2")
        );
        assert!(swaps(&node).is_empty());
        let other = SupersededArgs { resolve: Key::parse("a/none").ok(), ..args() };
        let error = ran(&node, other, Format::Text).1.expect_err("no such report");
        assert!(error.exit_code() == 1 && error.to_string().contains("--url"), "{error}");
    }

    #[test]
    fn the_kept_value_replaces_the_winner() {
        let lost = json!({"content_type": "text/plain", "size": 4, "data_base64": "bWluZQ=="});
        let node = node(
            &lost,
            &json!({"content_type": "a/b", "size": 9, "omitted": true}),
            None,
            "200 OK",
        );
        let (text, ended) = kept(&node, "lost");
        assert!(ended.is_ok(), "{ended:?}");
        assert_eq!(text, format!("resolved a/b c  uuid={UUID}  timestamp=7\n"));
        assert!(kept(&node, "winner").1.is_ok());
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("merged.json");
        std::fs::write(&file, "[1,2]").unwrap();
        assert!(kept(&node, &format!("@{}", file.display())).1.is_ok());
        let later = SupersededArgs {
            keep: parse_keep("lost").ok(),
            expect_uuid: LATER.parse().ok(),
            life: TtlArg { ttl: TtlOption::parse("1h").ok() },
            ..resolving()
        };
        assert!(ran(&node, later, Format::Text).1.is_ok());
        let winner = json!({"uuid": WINNER});
        assert_eq!(
            swaps(&node),
            [
                json!({"expected": winner, "data_base64": "bWluZQ==",
                    "content_type": "text/plain"}),
                json!({"expected": winner, "data_base64": "d2hvbGU=", "content_type": "a/b",
                    "ttl": "keep"}),
                json!({"expected": winner, "data_base64": "WzEsMl0=",
                    "content_type": "application/json"}),
                json!({"expected": {"uuid": LATER}, "data_base64": "bWluZQ==",
                    "content_type": "text/plain", "ttl": "1h"}),
            ]
        );
        let whole = node.requests().into_iter().find(|r| r.line == "GET /kv/a/b%20c").unwrap();
        assert!(whole.has(&format!("if-match: \"{WINNER}\"")), "{whole:?}");
    }

    #[test]
    fn deletes_lose_win_and_are_kept_too() {
        let delete = json!({"deleted": true});
        let lost = node(&delete, &value("2"), None, "200 OK");
        assert!(kept(&lost, "lost").1.is_ok());
        assert_eq!(swaps(&lost), [json!({"expected": {"uuid": WINNER}, "delete": true})]);
        let won = node(&value("1"), &delete, None, "200 OK");
        assert!(kept(&won, "lost").1.is_ok());
        let swap = json!({"expected": {"absent": true}, "data_base64": "MQ==",
            "content_type": "application/json"});
        assert_eq!(swaps(&won), [swap]);
        let error = kept(&won, "winner").1.expect_err("nothing to write");
        assert_eq!(error.exit_code(), 2);
        let get = SupersededArgs { get: Some(ConflictSide::Winner), ..resolving() };
        assert!(ran(&won, get, Format::Text).1.is_err());
    }

    #[test]
    fn a_later_write_is_never_overwritten() {
        let node = node(&value("1"), &value("2"), Some(LATER), "412 Precondition Failed");
        let (text, ended) = kept(&node, "lost");
        let error = ended.expect_err("moved on");
        assert_eq!(
            (text.as_str(), error.exit_code(), error.code()),
            ("", 1, "precondition_failed")
        );
        assert!(error.to_string().contains("--expect-uuid"), "{error}");
        let ttl =
            SupersededArgs { life: TtlArg { ttl: TtlOption::parse("1h").ok() }, ..resolving() };
        assert_eq!(ran(&node, ttl, Format::Text).1.map_err(|e| e.exit_code()), Err(2));
    }

    #[test]
    fn a_write_whose_winner_is_not_known_is_written_again_where_the_key_has_no_value() {
        let node = node(&value("1"), &Value::Null, None, "200 OK");
        let (text, ended) = ran(&node, resolving(), Format::Text);
        assert!(ended.is_ok() && text.lines().count() == 2, "{ended:?} {text}");
        assert!(kept(&node, "lost").1.is_ok());
        let swap = json!({"expected": {"absent": true}, "data_base64": "MQ==",
            "content_type": "application/json"});
        assert_eq!(swaps(&node), [swap]);
        assert_eq!(kept(&node, "winner").1.map_err(|e| e.exit_code()), Err(2));
    }
}
