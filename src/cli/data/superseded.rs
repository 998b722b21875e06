//! The `superseded` command, which lists and resolves writes that lost a merge.
//!
//! Resolving is a swap that also removes the report, so it never overwrites a later write.

use std::ffi::OsString;
use std::io;

use clap::Args;
use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use uuid::Uuid;

use super::cas::OwnedSwap;
use super::listing::{PAGE_ITEMS_MAX, PrefixArg, RawPage};
use super::merge::{NOT_MERGEABLE, merge};
use super::write::{TtlArg, TtlOption, parse_uuid, read_typed_value, with_charset};
use crate::client::{Client, NodeRequest, RESPONSE_TIMEOUT, key_path, prefix_path, query_value};
use crate::error::{CliError, Result};
use crate::notice;
use crate::output::envelope::{EnvelopeExt, or_dash, preview, preview_chars, short_time};
use crate::output::{Grid, Output, format_size, short_id};
use kvs_client::api::manifest::is_head;
use kvs_client::api::reports::Resolved;
use kvs_client::api::request::ExpectedBody;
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
  kvs superseded --resolve app/name --keep merged      keep both sides' changes to a JSON value
  kvs superseded --resolve app/name --keep @mine       store a value you merged by hand
  kvs superseded --resolve app/name --dismiss          discard the lost write

When two nodes write the same key concurrently, one of the writes loses in the merge. Every member
lists the reports of all members and sites. Only a `let_go` report stays on the member that made it.

A report's base is the last version that both sides had. `merged` is the current value plus the lost
write's changes to the base. If both sides have changed a field, it names the field and fails.

Values in the CAUSAL column:
  concurrent  the winning write was made without seeing the lost one
  unknown     cannot be determined: over 16 processes wrote the key, the winner is gone, or
              correcting a slow clock made the value expire early
  let_go      a value from another node that was deleted while this node was offline, or a value
              that a site had but the members have lost, e.g. after a restore or a clone

A site's report is `unverified` if the site may not write the key, or was removed. Such a report
could be forged, so you can read and dismiss it, but not use --keep.

Except with `merged`, --keep only succeeds if the key is still at the winning version. If it has
changed, review the new version and pass it with --expect-uuid. Both --keep and --dismiss remove the
report. If a member's reports exceed `storage.superseded_bytes_max`, their largest values are
dropped, and then the oldest reports. A site drops none.";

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
    /// Select a specific lost write instead of the latest. The list shows its UUID with --wide
    #[arg(long, value_name = "UUID", requires = "resolve", value_parser = parse_uuid)]
    lost: Option<Uuid>,
    /// Print one of the values, byte for byte
    #[arg(long, value_name = "WHICH", requires = "resolve", conflicts_with = "keep")]
    get: Option<Choice>,
    /// Value to store: `lost`, `winner`, `merged`, `@FILE` to read a file, or `-` to read
    /// standard input
    #[arg(long, value_name = "lost|winner|merged|@FILE|-", requires = "resolve")]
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
enum Choice {
    Lost,
    Winner,
    Base,
    Merged,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Keep {
    Choice(Choice),
    /// `@FILE` or `-`, as for `kvs put`.
    Value(OsString),
}

fn parse_keep(text: &str) -> Result<Keep, String> {
    match text {
        "lost" => Ok(Keep::Choice(Choice::Lost)),
        "winner" => Ok(Keep::Choice(Choice::Winner)),
        "merged" => Ok(Keep::Choice(Choice::Merged)),
        "-" => Ok(Keep::Value(text.into())),
        _ if text.starts_with('@') => Ok(Keep::Value(text.into())),
        _ => Err("expected `lost`, `winner`, `merged`, `@FILE` or `-`".to_owned()),
    }
}

/// Returns the write that was chosen, or `None` for the merge, which nobody has written.
fn write_of<'a>(
    report: &'a SupersededItem<'a>,
    choice: Choice,
) -> Result<Option<&'a Envelope<'a>>> {
    let write = match (choice, &report.base) {
        (Choice::Merged, _) => return Ok(None),
        (Choice::Lost, _) => Ok(&report.lost),
        (Choice::Winner, _) => {
            report.winner.as_ref().ok_or("the node does not know which write won")
        }
        (Choice::Base, Some(base)) => {
            base.as_ref().ok_or("there is no base: both sides created the key")
        }
        (Choice::Base, None) => Err("the base is unknown"),
    };
    write.map(Some).map_err(CliError::usage)
}

/// Returns the version the key had right after the merge, or `None` if it had no value.
fn winning_uuid(report: &SupersededItem<'_>) -> Option<Uuid> {
    report.winner.as_ref().filter(|winner| !winner.deleted).map(|winner| winner.uuid)
}

/// Returns the key's envelope as JSON, or `None` if it has no value.
async fn read_current(client: &Client, key: &Key) -> Result<Option<Vec<u8>>> {
    match client.get(&(key_path("kv", key) + "?format=envelope&exact=true")).await {
        Err(error) if error.status() == Some(404) => Ok(None),
        body => body.map(Some),
    }
}

/// Returns the merge with the current version, and that version's uuid.
async fn merged(
    client: &Client,
    report: &SupersededItem<'_>,
) -> Result<((Vec<u8>, ContentType), Option<Uuid>)> {
    let body = read_current(client, &report.key).await?;
    let current = body.as_deref().map(|body| client.parse::<Envelope<'_>>(body)).transpose()?;
    Ok((merge(client, report, current.as_ref()).await?, current.map(|it| it.uuid)))
}

async fn value_of(
    report: &SupersededItem<'_>,
    client: &Client,
    key: &Key,
    choice: Choice,
) -> Result<(Vec<u8>, ContentType)> {
    let Some(write) = write_of(report, choice)? else { return Ok(merged(client, report).await?.0) };
    let bytes = match write.bytes() {
        _ if write.deleted => {
            return Err(CliError::usage("this write is a delete and has no value"));
        }
        Some(bytes) => bytes.to_vec(),
        // Reports omit large winning values, so read it from the key.
        None if choice == Choice::Winner => {
            let request = NodeRequest::get(&key_path("kv", key)).if_uuid(Some(write.uuid));
            let response = client.send(request).await;
            client.read_value(response.map_err(|error| explain_conflict(key, error))?).await?
        }
        None => {
            return Err(CliError::usage(
                "the report no longer has this value: it was dropped to save space, or is damaged",
            ));
        }
    };
    Ok((bytes, write.media_type().unwrap_or_else(ContentType::octet_stream)))
}

pub(crate) async fn superseded(
    client: &Client,
    args: SupersededArgs,
    out: &mut Output<'_>,
) -> Result {
    let Some(key) = &args.resolve else { return list(client, &args, out).await };
    if args.life.ttl.is_some() && args.keep.is_none() {
        return Err(CliError::usage("--ttl requires --keep"));
    }
    let json = find_report(client, key, args.lost).await?;
    let report: SupersededItem<'_> = client.parse(&json)?;
    // Another node may not have this report, or may have another version of the key.
    let client = &client.pinned_if(true);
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
            let request = NodeRequest::write_key(Method::POST, &path_of("resolve", &report), key)
                .header(CONTENT_TYPE, ContentType::json().as_str());
            let sent = client.fetch(request.body(swap.body()?), RESPONSE_TIMEOUT).await;
            let body = sent.map_err(|error| explain_conflict(key, error))?;
            let Resolved { written } = client.parse(&body)?;
            let remark = if written { "" } else { ", which already had this value" };
            out.json_or_text(&body, &format!("resolved {key}{remark}"))
        }
        (None, None) if args.dismiss => {
            let text = format!("dismissed the lost write {}", report.lost.uuid);
            let request =
                NodeRequest::for_this_node(Method::DELETE, &path_of("superseded", &report));
            out.json_or_text(client.fetch(request, RESPONSE_TIMEOUT).await?, &text)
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

/// The path that names this report under `route`.
fn path_of(route: &str, report: &SupersededItem<'_>) -> String {
    let mut path = format!("{}?uuid={}", key_path(route, &report.key), report.lost.uuid);
    path.extend(report.site.as_ref().map(|site| format!("&site={}", query_value(site))));
    path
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
        // A cursor only means something to the node that gave it.
        let client = &client.pinned_if(!since.is_empty());
        let body = client.get(&format!("{path}?exact=true&limit={size}{since}")).await?;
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
    let columns = [
        "KEY", "LOST BY", "WON BY", "REPORTER", "MERGED", "CAUSAL", "SIZE", "LOST", "WINNER",
        "TXN", "BASE", "VALUE",
    ];
    let mut grid = Grid::new(&columns)
        .show_columns_if(wide, &["LOST", "WINNER", "TXN", "BASE"])
        .right_align(&["SIZE"])
        .never_truncate(&["REPORTER", "MERGED"]);
    let listed = for_each_page(client, &args.under.prefix, args.limit, |page| {
        let items: Vec<SupersededItem<'_>> = page.parse(client)?;
        if page.truncated {
            out.flush()?;
            notice(
                "some reports are missing: older ones were dropped to stay within \
                 storage.superseded_bytes_max, or a site has more, which follow as you resolve these",
            );
        }
        if page.items.is_empty() {
            Ok(())
        } else if out.is_json() {
            page.print_json(out)
        } else {
            out.table(&mut grid, &items.iter().map(|item| row(item, wide)).collect::<Vec<_>>())
        }
    });
    if listed.await? == 0 && !out.is_json() {
        notice("no superseded writes under this prefix");
    }
    Ok(())
}

fn row(item: &SupersededItem<'_>, wide: bool) -> Vec<String> {
    let SupersededItem { key, lost, winner, causal, txn, at, site, member, .. } = item;
    let chars_max = preview_chars(wide, PREVIEW_CHARS_MAX);
    vec![
        key.to_string(),
        writer(lost, item.lost_by.as_deref()),
        or_dash(winner.as_ref().map(|winner| writer(winner, item.won_by.as_deref()))),
        or_dash(site.as_ref().or(member.as_ref()))
            + if item.unverified { " (unverified)" } else { "" },
        short_time(at, wide),
        causal.to_string(),
        or_dash(lost.size.map(format_size)),
        lost.uuid.to_string(),
        or_dash(winner.as_ref().map(|winner| winner.uuid)),
        or_dash(*txn),
        describe_base(item, chars_max),
        lost.preview(chars_max),
    ]
}

/// Names the node that has accepted a write. One whose name is unknown goes by its id.
fn writer(write: &Envelope<'_>, name: Option<&str>) -> String {
    name.unwrap_or(short_id(&write.origin.to_string())).to_owned()
}

fn describe_base(report: &SupersededItem<'_>, chars_max: usize) -> String {
    match &report.base {
        Some(Some(base)) => base.preview(chars_max),
        Some(None) => "(no value)".to_owned(),
        None => "(unknown)".to_owned(),
    }
}

/// Returns the JSON of the report for the lost write `uuid`, or of the latest report for `key`.
async fn find_report(client: &Client, key: &Key, uuid: Option<Uuid>) -> Result<Vec<u8>> {
    let prefix = Prefix::parse(key.as_str()).map_err(CliError::usage)?;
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
            "key {} has no such superseded write; it may have been resolved already, or the node \
             may be older than this command",
            quoted(key.as_str())
        ),
    })
}

/// Prints both writes and their base, the current version if the key has changed since, and the merge.
async fn print_report(
    client: &Client,
    key: &Key,
    report: &SupersededItem<'_>,
    out: &mut Output<'_>,
) -> Result {
    let body = read_current(client, key).await?;
    let current = body.as_deref().map(|body| client.parse::<Envelope<'_>>(body)).transpose()?;
    let wide = out.is_wide();
    let chars_max = preview_chars(wide, PREVIEW_CHARS_MAX);
    let row = |which: &str, write: &Envelope<'_>, by: String| {
        let time = short_time(&write.timestamp.rfc3339(), wide);
        let size = or_dash(write.size.map(format_size));
        vec![which.to_owned(), by, write.uuid.to_string(), time, size, write.preview(chars_max)]
    };
    let note = |which, value: &str| [which, "-", "-", "-", "-", value].map(str::to_owned).to_vec();
    let mut rows = vec![match &report.base {
        Some(Some(base)) => row("base", base, "-".to_owned()),
        _ => note("base", &describe_base(report, chars_max)),
    }];
    rows.push(row("lost", &report.lost, writer(&report.lost, report.lost_by.as_deref())));
    let winner = report.winner.as_ref();
    rows.extend(winner.map(|it| row("winner", it, writer(it, report.won_by.as_deref()))));
    let unchanged = current.as_ref().map(|current| current.uuid) == winning_uuid(report);
    let expect = match &current {
        _ if unchanged => String::new(),
        Some(current) => {
            rows.push(row("now", current, "-".to_owned()));
            format!(" --expect-uuid {}", current.uuid)
        }
        None => {
            rows.push(note("now", "(no value)"));
            " --expect-absent".to_owned()
        }
    };
    let merged = merge(client, report, current.as_ref()).await;
    if let Ok((bytes, _)) = &merged {
        rows.push(note("merged", &preview(Some(bytes), false, chars_max)));
    }
    let grid = Grid::new(&["WHICH", "BY", "UUID", "TIME", "SIZE", "VALUE"]);
    out.table(&mut grid.right_align(&["SIZE"]).shorten_ids(&["UUID"]), &rows)?;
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
    let command = format!("kvs superseded --resolve {}", quoted(key.as_str()));
    match merged {
        Ok(_) => notice(&format!("to keep the changes of both, run: {command} --keep merged")),
        // Most values are not JSON, and the table shows the other reasons.
        Err(error) if error.code() == NOT_MERGEABLE => {}
        Err(error) => notice(&format!("cannot merge: {error}")),
    }
    notice(&format!(
        "to choose a value, run: {command} --keep lost{expect} (or keep `winner` or `@FILE`, or \
         --dismiss); use --get with lost, winner or base to see a full value"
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
    let expected = ExpectedBody::version(uuid);
    let ttl = args.life.ttl;
    match keep {
        Keep::Choice(Choice::Merged) => {
            let ((bytes, content_type), current) = merged(client, report)
                .await
                .map_err(|error| error.context(|why| format!("nothing was written: {why}")))?;
            let expected = if expects_winner { ExpectedBody::version(current) } else { expected };
            let swap = OwnedSwap::of_bytes(expected, &bytes, &content_type);
            Ok(swap.with_ttl(ttl.or(Some(TtlOption::Keep))))
        }
        Keep::Choice(side) if write_of(report, *side)?.is_some_and(|write| write.deleted) => {
            if expected.absent {
                Err(CliError::usage("the key is already deleted; use --dismiss to accept that"))
            } else if ttl.is_some() {
                Err(CliError::usage("--ttl cannot be used when the write to keep is a delete"))
            } else {
                Ok(OwnedSwap::of_delete(expected))
            }
        }
        Keep::Choice(side) => {
            let (bytes, content_type) = value_of(report, client, key, *side).await?;
            // Rewriting the current value should not clear its expiry.
            let same = (*side == Choice::Winner && expects_winner).then_some(TtlOption::Keep);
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
            "lost_by": "shop", "member": "n1",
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
                "GET /kv/a/b%20c" => response("200 OK", "", "whole"),
                line if line.starts_with("POST /resolve/") && status.starts_with("412") => {
                    response(status, "", &conflict("null"))
                }
                line if line == format!("POST /resolve/a/b%20c?uuid={LOST}") => {
                    response(status, "", r#"{"written":true}"#)
                }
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
        assert_eq!(rows[0].join(" "), "KEY LOST BY WON BY REPORTER MERGED CAUSAL SIZE VALUE");
        let row = format!("a/x shop {} n1 2023-11-14T22:13:20Z concurrent 1 B 0", short_id(ORIGIN));
        assert_eq!(rows[1].join(" "), row);
        assert_eq!(rows[2][..2], ["a/b", "c"]);
        assert_eq!(node.requests()[0].line, "GET /superseded/a?exact=true&limit=1000");
        let (text, _) = run(Format::Text, async |out| {
            out.set_terminal(None, true);
            superseded(&node.client(), args(), out).await
        });
        let wide: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
        assert_eq!(wide[1][8..12], [LOST, WINNER, UUID, "(unknown)"], "{text}");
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
        let shown: Vec<_> =
            rows[1..].iter().map(|it| (it[0], it[2], *it.last().unwrap())).collect();
        let base = ("base", "-", "(unknown)");
        assert_eq!(
            shown,
            [base, ("lost", LOST, "mine"), ("winner", WINNER, "2"), ("now", LATER, "9")]
        );
        assert_eq!(node.requests()[0].line, "GET /superseded/a/b%20c?exact=true&limit=1000");
        let (text, _) = ran(&node, resolving(), Format::Json);
        assert_eq!(serde_json::from_str::<Value>(&text).unwrap()["lost"]["uuid"], LOST);
        let get =
            |side| ran(&node, SupersededArgs { get: Some(side), ..resolving() }, Format::Text).0;
        assert_eq!((get(Choice::Lost).as_str(), get(Choice::Winner).as_str()), ("mine", "2"));
        assert!(swaps(&node).is_empty());
        let other = SupersededArgs { resolve: Key::parse("a/none").ok(), ..args() };
        let error = ran(&node, other, Format::Text).1.expect_err("no such report");
        assert!(error.exit_code() == 1 && error.code() == "no_report", "{error}");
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
        assert_eq!(text, "resolved a/b c\n");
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
        let get = SupersededArgs { get: Some(Choice::Winner), ..resolving() };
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
        assert!(ended.is_ok() && text.lines().count() == 3, "{ended:?} {text}");
        assert!(kept(&node, "lost").1.is_ok());
        let swap = json!({"expected": {"absent": true}, "data_base64": "MQ==",
            "content_type": "application/json"});
        assert_eq!(swaps(&node), [swap]);
        assert_eq!(kept(&node, "winner").1.map_err(|e| e.exit_code()), Err(2));
    }
}
