//! The basic key commands: `get`, `put`, `del`, `patch` and `touch`.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io;

use clap::Args;
use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, IF_NONE_MATCH};
use serde_json::value::RawValue;
use uuid::Uuid;

use super::listing::{AtOption, ConsistencyOption};
use super::write::{
    Retry, TtlArg, TtlOption, TypeOptions, WaitOption, parse_uuid, read_json, send_and_describe,
    send_write, warn_if_written, written_line,
};
use crate::client::{
    BATCH_KEYS_MAX, Client, CopiesOption, LONG_TIMEOUT, NodeRequest, key_path, prefix_path,
};
use crate::error::{CliError, Result};
use crate::output::Output;
use crate::output::envelope::EnvelopeExt as _;
use crate::print_error;
use crate::words::{count, parse_duration};
use kvs_client::api::batch::BatchResult;
use kvs_client::api::{Envelope, Erased, Written};
use kvs_core::model::{Key, Prefix, duration};

const PUT_HELP: &str = r#"Examples:
  kvs put app/name hello
  kvs put app/limits '{"n": 5}' --json
  kvs put app/logo @logo.png               store a file, guessing its content type
  kvs put app/logo --content-type image/png < logo.png
  kvs put sessions/7 alice --ttl 15m       expire in 15 minutes
  kvs put sessions/7 bob --ttl keep        keep the current expiry
  U=$(uuidgen); kvs put n 1 --uuid $U || kvs put n 1 --uuid $U     retry without writing twice

--if-absent and --if-uuid are only checked on the node you connect to ("scope": "local" in the
response). If you rely on them, send all writes for a key to the same node, or use a key under
strong/."#;

#[derive(Debug, Default, Args)]
#[command(mut_arg("at", |it| it.conflicts_with_all(["wait", "consistency"])))]
pub(crate) struct Get {
    /// Keys, e.g. `app/name`. If there are several, each value is followed by a newline
    #[arg(value_name = "KEY", value_parser = Key::parse, required = true)]
    keys: Vec<Key>,
    #[command(flatten)]
    at: AtOption,
    #[command(flatten)]
    wait: WaitOption,
    #[command(flatten)]
    consistency: ConsistencyOption,
}

#[derive(Debug, Args)]
#[command(after_help = PUT_HELP)]
pub(crate) struct Put {
    /// Key, e.g. `app/name`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// Value (up to 16 MiB), or `@FILE` to read it from a file. Reads standard input if omitted or
    /// `-`. Put `--` before a value that starts with a hyphen
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Write only if the current version has this UUID
    #[arg(long, value_name = "UUID", conflicts_with = "if_absent", value_parser = parse_uuid)]
    if_uuid: Option<Uuid>,
    /// Write only if the key does not exist
    #[arg(long)]
    if_absent: bool,
    #[command(flatten)]
    types: TypeOptions,
    #[command(flatten)]
    life: TtlArg,
    #[command(flatten)]
    retry: Retry,
    #[command(flatten)]
    copies: CopiesOption,
    #[command(flatten)]
    wait: WaitOption,
}

#[derive(Debug, Args)]
pub(crate) struct Del {
    /// Keys, e.g. `app/name`. Each is deleted by itself; use `kvs txn` to do it atomically
    #[arg(value_name = "KEY", value_parser = Key::parse, required_unless_present = "prefix")]
    keys: Vec<Key>,
    /// Delete only if the current version has this UUID
    #[arg(long, value_name = "UUID", value_parser = parse_uuid)]
    if_uuid: Option<Uuid>,
    /// Delete all keys under this prefix: `app` matches `app/x` but not `app` or `apple/x`. Keys
    /// written while the command runs are kept
    #[arg(
        long,
        value_name = "PREFIX",
        value_parser = Prefix::parse,
        conflicts_with_all = ["keys", "if_uuid", "uuid", "wait"]
    )]
    prefix: Option<Prefix>,
    /// Confirm that you want to delete every key (with `--prefix ''`)
    #[arg(long, requires = "prefix")]
    all: bool,
    #[command(flatten)]
    retry: Retry,
    #[command(flatten)]
    copies: CopiesOption,
    #[command(flatten)]
    wait: WaitOption,
}

/// The exit status of a command that, like `cat` and `rm`, continues past some failures.
struct KeyFailures {
    has_several_keys: bool,
    status: u8,
}

impl KeyFailures {
    fn of(keys: &[Key]) -> Self {
        Self { has_several_keys: keys.len() > 1, status: 0 }
    }

    /// Continues past an error that only concerns one key, as a batch does.
    fn check(&mut self, result: Result, out: &mut Output<'_>) -> Result {
        let Err(error) = result else { return Ok(()) };
        let is_minor = matches!(
            error.code(),
            "key_not_found" | "forbidden" | "too_few_copies" | "past_unknown"
        );
        if !(self.has_several_keys && is_minor) {
            return Err(error);
        }
        self.report(&error, out);
        Ok(())
    }

    fn report(&mut self, error: &CliError, out: &mut Output<'_>) {
        // A closed pipe must not hide this failure.
        let _ = out.flush();
        print_error(error, out.format());
        self.status = self.status.max(error.exit_code());
    }

    fn verdict(self) -> Result {
        if self.status == 0 { Ok(()) } else { Err(CliError::Exit(self.status)) }
    }
}

/// Splits `keys`, in their order, into batches of local keys and keys that go alone.
fn batches(keys: &[Key], may_batch: bool) -> impl Iterator<Item = &[Key]> {
    let runs = keys.chunk_by(move |one, next| may_batch && !one.is_strong() && !next.is_strong());
    runs.flat_map(|run| run.chunks(BATCH_KEYS_MAX))
}

pub(crate) async fn get_all(client: &Client, args: &Get, out: &mut Output<'_>) -> Result {
    let Get { keys, at, wait, consistency } = args;
    let needs_newline = keys.len() > 1 && !out.is_json() && !out.is_terminal();
    let mut failures = KeyFailures::of(keys);
    let is_plain = at.at.is_none() && wait.wait.is_none() && !consistency.asks_voters();
    for keys in batches(keys, is_plain) {
        let found =
            if keys.len() > 1 { client.get_batch(keys, !out.is_json()).await? } else { None };
        let mut found = found.into_iter().flatten();
        for key in keys {
            let shown = match found.next() {
                Some(BatchResult::Get(envelope)) => print_value(client, &envelope, out),
                Some(BatchResult::Error(problem)) if problem.code == "key_not_found" => {
                    Err(client.explain((&*problem).into()))
                }
                // A value that the batch had no room for can still be read alone.
                _ => get(client, key, args, out).await,
            };
            let shown = shown.and_then(|()| if needs_newline { out.line("") } else { Ok(()) });
            failures.check(shown, out)?;
        }
    }
    failures.verdict()
}

fn print_value(client: &Client, envelope: &Envelope<'_>, out: &mut Output<'_>) -> Result {
    if out.is_json() {
        return out.json(&serde_json::to_vec(envelope).unwrap_or_default());
    }
    let value = envelope.bytes().ok_or_else(|| client.bad_response("it has no value"))?;
    if out.is_terminal() {
        out.text_value(value, envelope.content_type.as_deref().unwrap_or_default())
    } else {
        out.raw(value)
    }
}

async fn get(client: &Client, key: &Key, args: &Get, out: &mut Output<'_>) -> Result {
    let Get { at, wait, consistency, .. } = args;
    let query = if out.is_json() { "?format=envelope" } else { "" };
    let path = consistency.append_to(wait.append_to(at.append_to(key_path("kv", key) + query)));
    let request = NodeRequest::get(&path);
    let response = client.send_within(request, wait.timeout()).await?;
    if !out.is_json() {
        return client.copy_body(response, out).await;
    }
    let body = client.read_body(response).await?;
    client.parse::<Envelope<'_>>(&body)?;
    out.json(&body)
}

pub(crate) async fn put(client: &Client, args: Put, out: &mut Output<'_>) -> Result {
    let value = args.types.read_value(args.value, &mut io::stdin().lock())?;
    let client = &client.with_copies(args.copies, args.key.is_strong(), args.retry.uuid).await?;
    let (content_type, warning) =
        value.choose_type(args.types, client, &args.key, args.if_absent, &args.retry).await?;
    let path = key_path("kv", &args.key) + &args.life.ttl.map_or_default(TtlOption::query);
    let mut request = NodeRequest::write_key(Method::PUT, &args.wait.append_to(path), &args.key)
        .header(CONTENT_TYPE, content_type.as_str());
    if args.if_absent {
        request = request.header(IF_NONE_MATCH, "*");
    }
    let request = request.if_uuid(args.if_uuid).uuid(args.retry.uuid);
    let sent = send_write(client, request.body(value.bytes), args.wait, "put", out).await;
    warn_if_written(sent, warning)
}

pub(crate) async fn del(client: &Client, args: &Del, out: &mut Output<'_>) -> Result {
    let is_strong =
        args.keys.iter().any(Key::is_strong) || args.prefix.as_ref().is_some_and(Prefix::is_strong);
    let client = &client.with_copies(args.copies, is_strong, args.retry.uuid).await?;
    if let Some(prefix) = &args.prefix {
        return del_prefix(client, prefix, args.all, out).await;
    }
    if args.keys.len() > 1 && args.if_uuid.is_some() {
        return Err(CliError::usage("--if-uuid can only be used with a single key"));
    }
    let mut failures = KeyFailures::of(&args.keys);
    for keys in batches(&args.keys, args.wait.wait.is_none()) {
        // A batch may write a key only once.
        if keys.len() > 1
            && BTreeSet::from_iter(keys).len() == keys.len()
            && let (Some(results), copied) = client.delete_batch(keys, args.retry.uuid).await?
        {
            // The verdicts come first, because a closed pipe counts as success.
            let mut shown = Ok(());
            for result in results {
                if let BatchResult::Delete(written) = result {
                    shown = shown.and_then(|()| print_delete(&written, out));
                } else {
                    failures.report(&client.explain_result(&result), out);
                }
            }
            failures.check(copied, out)?;
            if shown.is_err() {
                return failures.verdict().and(shown);
            }
            continue;
        }
        for key in keys {
            let path = args.wait.append_to(key_path("kv", key));
            let request = NodeRequest::write_key(Method::DELETE, &path, key);
            let request = request.if_uuid(args.if_uuid).uuid(args.retry.uuid);
            failures.check(send_write(client, request, args.wait, "deleted", out).await, out)?;
        }
    }
    failures.verdict()
}

fn print_delete(written: &Written<'_>, out: &mut Output<'_>) -> Result {
    if out.is_json() {
        return out.json(&serde_json::to_vec(written).unwrap_or_default());
    }
    out.text_only(&written_line(&format!("deleted {}", written.key), written, out))
}

async fn del_prefix(client: &Client, prefix: &Prefix, all: bool, out: &mut Output<'_>) -> Result {
    let path = prefix_path("scan", prefix);
    if !all && prefix.as_str().is_empty() {
        return Err(CliError::usage("this would delete every key; add --all to confirm"));
    }
    let all = if all { "?all=true" } else { "" };
    let request = NodeRequest::write(Method::DELETE, &format!("{path}{all}"));
    let (body, copied) =
        client.finish_write(client.send_within(request, LONG_TIMEOUT).await?).await?;
    let Erased { deleted } = client.parse(&body)?;
    copied.and(out.json_or_text(&body, &format!("deleted {}", count(deleted, "key"))))
}

const PATCH_HELP: &str = r#"Examples:
  kvs patch app/limits '{"max": 20, "old": null}'            set one field and remove another
  kvs patch strong/n '[{"op": "increment", "path": "/n"}]'   increment a counter atomically
  kvs patch app/list '[{"op": "add", "path": "/-", "value": 7}]'

An object is applied as a JSON Merge Patch (RFC 7396). An array is applied as a JSON Patch (RFC
6902), extended with an `increment` operation. The rest of the value keeps its formatting.

Under strong/, patches are atomic across the cluster. Elsewhere, a change can be lost if clients
patch the same key through different nodes, in which case `kvs superseded` reports it."#;

#[derive(Debug, Args)]
#[command(after_help = PATCH_HELP)]
pub(crate) struct PatchArgs {
    /// Key, e.g. `app/name`. A missing key is treated as `{}`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// The patch, or `@FILE` to read it from a file. Reads standard input if omitted or `-`
    #[arg(value_name = "JSON")]
    json: Option<OsString>,
    /// Patch only if the current version has this UUID
    #[arg(long, value_name = "UUID", value_parser = parse_uuid)]
    if_uuid: Option<Uuid>,
    /// Expire the value after this long, e.g. `90s` or `12h`. By default the expiry is unchanged
    #[arg(long, value_name = "DURATION", value_parser = TtlOption::parse)]
    ttl: Option<TtlOption>,
    #[command(flatten)]
    retry: Retry,
    #[command(flatten)]
    copies: CopiesOption,
}

pub(crate) async fn patch(client: &Client, args: PatchArgs, out: &mut Output<'_>) -> Result {
    let patch = read_json("patch", args.json, &mut io::stdin().lock())?;
    let client = &client.with_copies(args.copies, args.key.is_strong(), args.retry.uuid).await?;
    let is_list = patch.trim_ascii_start().starts_with(b"[");
    let form = if is_list { "json-patch" } else { "merge-patch" };
    let at = key_path("kv", &args.key) + &args.ttl.map_or_default(TtlOption::query);
    let request = NodeRequest::write_key(Method::PATCH, &at, &args.key);
    let counters = incremented_paths(&patch);
    let request = request.header(CONTENT_TYPE, format!("application/{form}+json")).body(patch);
    let request = request.if_uuid(args.if_uuid).uuid(args.retry.uuid);
    let describe = |written: &Written<'_>| {
        let numbers = counters.iter().filter_map(|path| {
            let number = select_pointer(written.data.as_deref()?, path)?;
            Some(format!("  {}={number}", if path.is_empty() { "value" } else { path }))
        });
        format!("patched {}{}", written.key, numbers.collect::<String>())
    };
    send_and_describe(client, request, WaitOption::default(), describe, out).await
}

fn incremented_paths(body: &[u8]) -> Vec<String> {
    let operations: Vec<&RawValue> = serde_json::from_slice(body).unwrap_or_default();
    operations.into_iter().filter_map(incremented_path).collect()
}

fn incremented_path(operation: &RawValue) -> Option<String> {
    let field = |name| serde_json::from_str::<String>(select_pointer(operation, name)?.get()).ok();
    if field("/op")? == "increment" { field("/path") } else { None }
}

/// Follows a JSON Pointer without parsing numbers, which can be of any size.
fn select_pointer<'a>(json: &'a RawValue, pointer: &str) -> Option<&'a RawValue> {
    pointer.split('/').skip(1).try_fold(json, |json, step| {
        if let Ok(items) = serde_json::from_str::<Vec<&RawValue>>(json.get()) {
            return items.get(step.parse::<usize>().ok()?).copied();
        }
        let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(json.get()).ok()?;
        fields.remove(&step.replace("~1", "/").replace("~0", "~"))
    })
}

const TOUCH_HELP: &str = "\
Examples:
  kvs touch sessions/7 --ttl 15m      expire 15 minutes from now
  kvs touch sessions/7 --ttl none     never expire

Touching a key does not resend or rewrite its value, and does not add an entry to `kvs history`.";

#[derive(Debug, Args)]
#[command(after_help = TOUCH_HELP)]
pub(crate) struct Touch {
    /// Key, e.g. `app/name`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// New time to live, e.g. `250ms`, `90s`, `15m`, `12h` or `30d` (plain numbers are seconds).
    /// Use `none` to remove the expiry
    #[arg(long, value_name = "DURATION|none", value_parser = parse_ttl)]
    ttl: String,
    /// Touch only if the current version has this UUID
    #[arg(long, value_name = "UUID", value_parser = parse_uuid)]
    if_uuid: Option<Uuid>,
    #[command(flatten)]
    retry: Retry,
    #[command(flatten)]
    copies: CopiesOption,
    #[command(flatten)]
    wait: WaitOption,
}

fn parse_ttl(text: &str) -> Result<String, String> {
    match text {
        "none" => Ok(text.to_owned()),
        _ => parse_duration(text)
            .map(duration::format)
            .map_err(|error| format!("{error}; or use `none`")),
    }
}

pub(crate) async fn touch(client: &Client, args: &Touch, out: &mut Output<'_>) -> Result {
    let client = &client.with_copies(args.copies, args.key.is_strong(), args.retry.uuid).await?;
    let path = key_path("touch", &args.key) + "?ttl=" + &args.ttl;
    let request = NodeRequest::write_key(Method::POST, &args.wait.append_to(path), &args.key);
    let request = request.if_uuid(args.if_uuid).uuid(args.retry.uuid);
    send_write(client, request, args.wait, "touched", out).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, UUID, problem, response, run, version};
    use kvs_core::model::ContentType;

    fn key() -> Key {
        Key::parse("app/x y").unwrap()
    }

    fn written() -> String {
        version("app/x y", "")
    }

    #[test]
    fn a_put_sends_the_bytes_and_prints_one_line() {
        let node = Canned::new(|_| response("201 Created", "", &written()));
        let args = |if_uuid| Put {
            key: key(),
            value: Some("v".into()),
            if_uuid,
            if_absent: if_uuid.is_none(),
            types: TypeOptions::default(),
            life: TtlArg::default(),
            retry: Retry::default(),
            copies: CopiesOption::default(),
            wait: WaitOption::default(),
        };
        let (text, ended) =
            run(Format::Text, async |out| put(&node.client(), args(None), out).await);
        assert!(ended.is_ok());
        assert_eq!(text, format!("put app/x y  uuid={UUID}  timestamp=7\n"));
        let uuid = Some(UUID.parse().unwrap());
        let (json, ended) =
            run(Format::Json, async |out| put(&node.client(), args(uuid), out).await);
        assert!(ended.is_ok());
        assert_eq!(json, format!("{}\n", written()));
        let requests = node.writes();
        assert_eq!(
            (requests[0].line.as_str(), requests[0].body.as_str()),
            ("PUT /kv/app/x%20y", "v")
        );
        assert!(requests[0].has("content-type: text/plain"));
        assert!(
            requests[0].has("if-none-match: *")
                && requests[1].has(&format!("if-match: \"{UUID}\""))
        );
    }

    #[test]
    fn ttl_and_uuid_are_sent_and_the_expiry_is_shown() {
        let at = "2026-11-25T23:00:00.000000Z";
        let expiring = version("app/x y", &format!(r#","expires_at":"{at}""#));
        let node = Canned::new(move |_| response("200 OK", "", &expiring));
        let retry = || Retry { uuid: Some(UUID.parse().unwrap()) };
        let args = Put {
            key: key(),
            value: Some("v".into()),
            if_uuid: None,
            if_absent: false,
            types: TypeOptions::default(),
            life: TtlArg { ttl: TtlOption::parse("15m").ok() },
            retry: retry(),
            copies: CopiesOption::default(),
            wait: WaitOption::default(),
        };
        let (text, ended) = run(Format::Text, async |out| put(&node.client(), args, out).await);
        assert!(ended.is_ok());
        assert_eq!(text, format!("put app/x y  uuid={UUID}  timestamp=7  expires={at}\n"));
        let args = Del {
            keys: vec![key()],
            if_uuid: None,
            prefix: None,
            all: false,
            retry: retry(),
            copies: CopiesOption::default(),
            wait: WaitOption::default(),
        };
        let (_, ended) = run(Format::Text, async |out| del(&node.client(), &args, out).await);
        assert!(ended.is_ok());
        let requests = node.writes();
        assert_eq!(requests[0].line, "PUT /kv/app/x%20y?ttl=15m");
        assert_eq!(requests[1].line, "DELETE /kv/app/x%20y");
        assert!(requests.iter().all(|request| request.has(&format!("idempotency-key: {UUID}"))));
    }

    /// Runs `kvs get KEY`, on a terminal if that has a `width`.
    fn get_from(node: &Canned, key: &str, width: Option<u16>) -> (String, Result) {
        let key = Key::parse(key).unwrap();
        run(Format::Text, async |out| {
            out.set_terminal(width, false);
            get(&node.client(), &key, &Get::default(), out).await
        })
    }

    #[test]
    fn a_value_is_printed_byte_for_byte_and_a_cut_one_is_an_error() {
        let node = Canned::new(|request| match request.line.as_str() {
            "GET /kv/cut" => {
                response("200 OK", "", "12345")[..].strip_suffix(b"45").unwrap().to_vec()
            }
            _ => response("200 OK", "", "a\r\n\u{0}b"),
        });
        let get = |key| get_from(&node, key, None);
        let (whole, ended) = get("k");
        assert!(ended.is_ok());
        assert_eq!(whole, "a\r\n\u{0}b");
        let (part, ended) = get("cut");
        let error = ended.expect_err("cut");
        assert_eq!((part.as_str(), error.exit_code()), ("123", 3));
        assert!(error.to_string().contains("cut short after 3 B"), "{error}");
    }

    #[test]
    fn a_delete_of_nothing_is_rejected() {
        let node = Canned::new(|_| {
            response("404 Not Found", "", &problem("key_not_found", "no such key: app/x y", ""))
        });
        let args = Del {
            keys: vec![key()],
            if_uuid: None,
            prefix: None,
            all: false,
            retry: Retry::default(),
            copies: CopiesOption::default(),
            wait: WaitOption::default(),
        };
        let (text, ended) = run(Format::Text, async |out| del(&node.client(), &args, out).await);
        let error = ended.expect_err("refused");
        assert_eq!((text.as_str(), error.exit_code()), ("", 1));
        assert_eq!(error.to_string(), "no such key: app/x y");
    }

    #[test]
    fn json_and_files_are_stored_with_their_types() {
        let node = Canned::new(|_| response("201 Created", "", &written()));
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("app.yaml");
        std::fs::write(&file, "a: 1\n").unwrap();
        let at = format!("@{}", file.display());
        let send = |value: &str, json: bool, content_type: Option<&str>| {
            let args = Put {
                key: key(),
                value: Some(value.into()),
                if_uuid: None,
                if_absent: false,
                types: TypeOptions {
                    json,
                    content_type: content_type.map(|text| ContentType::parse(text).unwrap()),
                },
                life: TtlArg::default(),
                retry: Retry::default(),
                copies: CopiesOption::default(),
                wait: WaitOption::default(),
            };
            run(Format::Text, async |out| put(&node.client(), args, out).await).1
        };
        assert!(send("[1]\n", true, None).is_ok());
        assert!(send(&at, false, None).is_ok());
        assert!(send(&at, false, Some("text/plain")).is_ok());
        for bad in ["{", "no", ""] {
            assert_eq!(send(bad, true, None).map_err(|e| e.exit_code()), Err(2), "{bad}");
        }
        let requests = node.writes();
        let arrived = |n: usize, content_type: &str, body: &str| {
            requests[n].has(&format!("content-type: {content_type}")) && requests[n].body == body
        };
        assert_eq!(requests.len(), 3);
        assert!(
            arrived(0, "application/json", "[1]\n") && arrived(1, "application/yaml", "a: 1\n")
        );
        assert!(arrived(2, "text/plain", "a: 1\n"));
    }

    #[test]
    fn a_terminal_gets_text_with_a_line_end_and_nothing_binary() {
        let node = Canned::new(|request| {
            let body = match request.line.as_str() {
                "GET /kv/plain" => "text",
                "GET /kv/ended" => "two\nlines\n",
                "GET /kv/escape" => "\u{1b}[31m",
                "GET /kv/empty" => "",
                _ => "a\u{0}b",
            };
            response("200 OK", "Content-Type: image/png\r\n", body)
        });
        let get = |key| get_from(&node, key, Some(80));
        assert_eq!(get("plain").0, "text\n");
        assert_eq!(get("ended").0, "two\nlines\n");
        assert_eq!(get("empty").0, "");
        for key in ["escape", "binary"] {
            let (text, ended) = get(key);
            let error = ended.expect_err(key);
            assert_eq!((text.as_str(), error.exit_code()), ("", 2));
            let words = "is not text (image/png, ";
            assert!(error.to_string().contains(words) && error.to_string().contains("> FILE"));
        }
    }
}
