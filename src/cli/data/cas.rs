//! The `cas` command, and the swap request that `history` and `superseded` also use.

use std::ffi::OsString;
use std::io::{self, Read};
use std::os::unix::ffi::OsStringExt;

use clap::{ArgGroup, Args};
use reqwest::Method;
use reqwest::header::CONTENT_TYPE;
use serde_json::value::to_raw_value;
use uuid::Uuid;

use super::write::{
    Retry, TtlArg, TtlOption, TypeOptions, WaitOption, parse_uuid, send_write, warn_if_written,
};
use crate::client::{Client, CopiesOption, NodeRequest, key_path};
use crate::error::{CliError, Result};
use crate::output::Output;
use kvs_client::api::Base64;
use kvs_client::api::request::{ExpectedBody, SwapBody};
use kvs_core::model::{ContentType, Key, Timestamp};

const AFTER_HELP: &str = r#"Examples:
  kvs cas app/stage blue --expect-uuid UUID         replace only the version you read
  kvs cas app/stage blue --expect-value green       replace only if the value is `green`
  kvs cas app/limits @limits.json --expect-absent   create a key without overwriting it
  kvs cas app/limits '{"n": 5}' --json --expect-exists --ttl keep
  kvs cas app/stage --delete --expect-value blue

If several clients try to replace the same version, the node accepts only one of them. It does
not consult other nodes, which is why the response says "scope": "local". Two nodes can both
accept a swap of the same version, even on a healthy network, and one write is superseded when
they merge. To avoid this, send all writes for a key to the same node, or use a key under strong/,
which a majority of the voters decides.

Even then, a swap is not a lock: a paused client may act on stale information. And if a node fails,
its peers may not have its latest local writes.

A failed swap changes nothing, prints the current version and value, and exits with status 1."#;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("expected").required(true).multiple(true), after_help = AFTER_HELP)]
pub(crate) struct Cas {
    /// Key, e.g. `app/name`
    #[arg(value_parser = Key::parse)]
    key: Key,
    /// New value (up to 16 MiB), or `@FILE` to read it from a file. Reads standard input if omitted
    /// or `-`. Put `--` before a value that starts with a hyphen
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Swap only if the current version has this UUID. Can be combined with --expect-timestamp
    #[arg(long, value_name = "UUID", group = "expected", value_parser = parse_uuid)]
    expect_uuid: Option<Uuid>,
    /// Swap only if the current version has this timestamp, in microseconds since 1970
    #[arg(long, value_name = "TIMESTAMP", group = "expected", value_parser = timestamp)]
    expect_timestamp: Option<Timestamp>,
    /// Swap only if the current value matches this exactly
    #[arg(
        long,
        value_name = "VALUE",
        group = "expected",
        allow_hyphen_values = true,
        conflicts_with_all = ["expect_uuid", "expect_timestamp", "expect_absent"]
    )]
    expect_value: Option<OsString>,
    /// Swap only if the key does not exist
    #[arg(long, group = "expected", conflicts_with_all = ["expect_uuid", "expect_timestamp"])]
    expect_absent: bool,
    /// Swap only if the key exists, whatever its value
    #[arg(
        long,
        group = "expected",
        conflicts_with_all = ["expect_uuid", "expect_timestamp", "expect_value", "expect_absent"]
    )]
    expect_exists: bool,
    /// Delete the key instead of storing a value
    #[arg(long, conflicts_with_all = ["value", "json", "content_type", "expect_absent", "ttl"])]
    delete: bool,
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

fn timestamp(text: &str) -> Result<Timestamp, String> {
    let micros = text.parse().map_err(|_| "expected a whole number of microseconds".to_owned())?;
    Timestamp::new(micros).map_err(|e| e.to_string())
}

pub(crate) async fn cas(client: &Client, args: Cas, out: &mut Output<'_>) -> Result {
    let key = args.key.clone();
    let verb = if args.delete { "deleted" } else { "swapped" };
    let wait = args.wait;
    let client = &client.with_copies(args.copies, args.key.is_strong(), args.retry.uuid).await?;
    let (swap, warning) = OwnedSwap::from_arguments(client, args, &mut io::stdin()).await?;
    warn_if_written(swap.send(client, &key, wait, verb, out).await, warning)
}

pub(crate) struct OwnedSwap(pub SwapBody<'static>);

impl OwnedSwap {
    pub(crate) fn of_bytes(
        expected: ExpectedBody<'static>,
        value: &[u8],
        kind: &ContentType,
    ) -> Self {
        let data_base64 = Some(Base64(value.to_vec().into()));
        let content_type = Some(kind.as_str().to_owned());
        Self(SwapBody { expected, data_base64, content_type, ..SwapBody::default() })
    }

    pub(crate) fn of_delete(expected: ExpectedBody<'static>) -> Self {
        Self(SwapBody { expected, delete: true, ..SwapBody::default() })
    }

    pub(crate) fn with_ttl(self, ttl: Option<TtlOption>) -> Self {
        // Serializing a string cannot fail.
        Self(SwapBody { ttl: ttl.and_then(|ttl| to_raw_value(&ttl).ok()), ..self.0 })
    }

    /// Builds the swap, along with a warning if it changes the type of the key.
    async fn from_arguments(
        client: &Client,
        args: Cas,
        stdin: &mut dyn Read,
    ) -> Result<(Self, Option<String>)> {
        let expected = ExpectedBody {
            uuid: args.expect_uuid,
            timestamp: args.expect_timestamp,
            data_base64: args.expect_value.map(|value| Base64(value.into_vec().into())),
            absent: args.expect_absent,
            exists: args.expect_exists,
            ..ExpectedBody::default()
        };
        let (swap, warning) = if args.delete {
            (Self::of_delete(expected), None)
        } else {
            let value = args.types.read_value(args.value, stdin)?;
            let (content_type, warning) = value
                .choose_type(args.types, client, &args.key, expected.absent, &args.retry)
                .await?;
            // JSON is sent as base64 too, because `data` would lose surrounding whitespace.
            (Self::of_bytes(expected, &value.bytes, &content_type), warning)
        };
        Ok((Self(SwapBody { uuid: args.retry.uuid, ..swap.with_ttl(args.life.ttl).0 }), warning))
    }

    pub(crate) fn body(&self) -> Result<Vec<u8>> {
        serde_json::to_vec(&self.0)
            .map_err(|e| CliError::Usage(format!("cannot send this value: {e}")))
    }

    /// Sends the swap and prints the new version, prefixed with `verb`.
    pub(crate) async fn send(
        &self,
        client: &Client,
        key: &Key,
        wait: WaitOption,
        verb: &str,
        out: &mut Output<'_>,
    ) -> Result {
        let request =
            NodeRequest::write_key(Method::POST, &wait.append_to(key_path("cas", key)), key)
                .header(CONTENT_TYPE, ContentType::json().as_str())
                .uuid(self.0.uuid)
                .body(self.body()?);
        send_write(client, request, wait, verb, out).await
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::prelude::BASE64_STANDARD;
    use serde_json::{Value, json};

    use super::*;
    use crate::output::Format;
    use crate::tests::canned::{Canned, UUID, conflict, response, run, version};

    fn swap() -> Cas {
        Cas {
            key: Key::parse("app/x y").unwrap(),
            value: Some("new".into()),
            expect_uuid: None,
            expect_timestamp: None,
            expect_value: None,
            expect_absent: false,
            expect_exists: false,
            delete: false,
            types: TypeOptions::default(),
            life: TtlArg::default(),
            retry: Retry::default(),
            copies: CopiesOption::default(),
            wait: WaitOption::default(),
        }
    }

    fn try_body(args: Cas) -> Result<Value> {
        let node =
            Canned::new(|_| response("200 OK", "Content-Type: application/octet-stream\r\n", ""));
        let (body, ended) = run(Format::Text, async |out| {
            let mut stdin: &[u8] = b"from stdin";
            out.raw(&OwnedSwap::from_arguments(&node.client(), args, &mut stdin).await?.0.body()?)
        });
        ended.map(|()| serde_json::from_str(&body).unwrap())
    }

    fn body(args: Cas) -> Value {
        try_body(args).unwrap()
    }

    #[test]
    fn the_body_of_a_swap_follows_the_contract() {
        let octets = "application/octet-stream";
        let uuid = Some(UUID.parse().unwrap());
        let both = Cas { expect_uuid: uuid, expect_timestamp: Timestamp::new(7).ok(), ..swap() };
        let expected = json!({"uuid": UUID, "timestamp": 7});
        let new = json!({"expected": expected, "data_base64": "bmV3", "content_type": octets});
        assert_eq!(body(both), new);
        let value = Cas { expect_value: Some("old".into()), value: Some("-".into()), ..swap() };
        let stdin = BASE64_STANDARD.encode("from stdin");
        let expected = json!({"data_base64": "b2xk"});
        let new = json!({"expected": expected, "data_base64": stdin, "content_type": octets});
        assert_eq!(body(value), new);
        let delete = Cas { expect_value: Some(OsString::new()), delete: true, ..swap() };
        assert_eq!(body(delete), json!({"expected": {"data_base64": ""}, "delete": true}));
        let content_type = ContentType::parse("text/plain").ok();
        let types = TypeOptions { json: false, content_type };
        let plain = Cas { expect_absent: true, types, ..swap() };
        let expected = json!({"absent": true});
        let new =
            json!({"expected": expected, "data_base64": "bmV3", "content_type": "text/plain"});
        assert_eq!(body(plain), new);
        let life = TtlArg { ttl: TtlOption::parse("keep").ok() };
        let exists = Cas { expect_exists: true, life, retry: Retry { uuid }, ..swap() };
        let expected = json!({"exists": true});
        let new = json!({"expected": expected, "data_base64": "bmV3", "content_type": octets,
            "ttl": "keep", "uuid": UUID});
        assert_eq!(body(exists), new);
    }

    #[test]
    fn json_is_sent_exactly_as_written() {
        let json = |text: &str| {
            let types = TypeOptions { json: true, content_type: None };
            let args = Cas { expect_absent: true, types, value: Some(text.into()), ..swap() };
            try_body(args)
        };
        for text in ["{\"b\": 1.0e0, \"a\":18446744073709551617}\n", "null", " [ ] "] {
            let sent: Value = json(text).unwrap();
            assert_eq!(sent["data_base64"], BASE64_STANDARD.encode(text));
            assert_eq!(sent["content_type"], "application/json");
        }
        for bad in ["{", "nothing", r#"{"a":1,"a":2}"#] {
            assert_eq!(json(bad).map_err(|e| e.exit_code()), Err(2), "{bad}");
        }
    }

    #[test]
    fn a_rejected_swap_shows_the_current_version() {
        let problem = conflict(&version("k", ",\n\"data_base64\":\"Z3JlZW4=\""));
        let sent = problem.clone();
        let node = Canned::new(move |_| response("412 Precondition Failed", "", &sent));
        let args = || Cas { expect_absent: true, ..swap() };
        let (text, ended) = run(Format::Text, async |out| cas(&node.client(), args(), out).await);
        let error = ended.expect_err("refused");
        assert_eq!((text.as_str(), error.exit_code()), ("", 1));
        assert!(
            error.to_string().ends_with(&format!("\"green\" (uuid={UUID} timestamp=7)")),
            "{error}"
        );
        let (json, ended) = run(Format::Json, async |out| cas(&node.client(), args(), out).await);
        assert_eq!(ended.map_err(|e| e.exit_code()), Err(1));
        assert_eq!(json, format!("{}\n", problem.replace('\n', " ")));
    }
}
