//! Fuzzes Consul's API on a node that is its own voter.
//!
//! A request that is rejected, or answered with `false`, must change nothing that a client can see.
//! An accepted write must read back, and only a live Consul session may hold a key.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use http_body_util::BodyExt;
use kvs_cluster::quorum::Quorum;
use kvs_core::model::Member;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_server::ops::{Handles, Ops};
use kvs_store::memory::Memory;
use kvs_store::{Settings, Store};
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::http::pathlike;
use super::script::{Pen, Script};

const REQUESTS_MAX: usize = 16;
const METHODS: [&str; 4] = ["GET", "PUT", "DELETE", "POST"];
const PATHS: [&str; 9] = [
    "kv/",
    "kv/strong/",
    "txn",
    "session/create",
    "session/renew/",
    "session/destroy/",
    "session/info/",
    "session/",
    "",
];
/// Consul reports these mistakes of a client with status 500.
const MISTAKES: [&str; 6] =
    ["invalid session", "missing session", "Invalid", "Missing", "Session TTL", "No path"];

fn node() -> Router {
    let mut config = Config::defaults().expect("they are sane");
    config.limits.value_bytes_max = 200;
    config.limits.txn_operations_max = 4;
    let me = super::frame::member();
    let settings = Settings { name: me.name.clone(), free_bytes_min: 0, ..Settings::default() };
    let clock: Clock = super::session::Still::clock(1);
    let metrics = Metrics::new();
    let opened =
        Store::open(Arc::new(Memory::default()), clock.clone(), metrics.clone(), &settings);
    let (store, writer) = opened.expect("an empty engine");
    tokio::spawn(writer.run(async |_| {}));
    let me = Member { id: store.identity().node, ..me };
    let (quorum, runner) =
        Quorum::new(&store, &me, &config, &clock, &metrics, watch::channel(false).1);
    tokio::spawn(runner.run(CancellationToken::new()));
    let handles = Handles::standalone(store, quorum, Arc::new(config), metrics, clock, me);
    kvs_server::http::router(Ops::new(handles))
}

/// Returns `None` if the parts do not make a request.
async fn send(node: &Router, method: &str, path: &str, body: Vec<u8>) -> Option<(u16, Bytes)> {
    let request = Request::builder().method(method).uri(format!("/v1/{path}"));
    let request = request.header("host", "localhost").body(Body::from(body)).ok()?;
    let response = node.clone().oneshot(request).await.expect("infallible");
    let status = response.status().as_u16();
    Some((status, response.into_body().collect().await.expect("it is whole").to_bytes()))
}

async fn list(node: &Router, path: &str) -> Vec<Value> {
    let (status, body) = send(node, "GET", path, Vec::new()).await.expect("a sane request");
    if status == 404 { Vec::new() } else { serde_json::from_slice(&body).expect("a list") }
}

pub fn run(data: &[u8]) {
    super::block_on(async {
        let node = node();
        let mut script = Script::new(data);
        let mut session = String::new();
        let mut before = Vec::new();
        for _ in 0..REQUESTS_MAX {
            if script.is_over() {
                break;
            }
            let method = script.pick(&METHODS);
            let base = script.pick(&PATHS);
            // `$` stands for the latest session, whose id a fuzzer could not guess.
            let key = format!("{base}{}", pathlike(script.bytes())).replace('$', &session);
            let query = pathlike(script.bytes()).replace('$', &session);
            let body = script.text().replace('$', &session).into_bytes();
            // With an index, a read could wait for minutes.
            let path = format!("{key}?wait=1ms&{query}");
            let Some((status, text)) = send(&node, method, &path, body.clone()).await else {
                continue;
            };
            let shown = String::from_utf8_lossy(&text);
            let is_mistake = MISTAKES.iter().any(|start| shown.starts_with(start));
            let is_known = [200, 400, 403, 404, 405, 409, 413, 501].contains(&status);
            assert!(is_known || (status == 500 && is_mistake), "{method} {path}: {status} {shown}");
            if let Ok(Value::String(id)) = serde_json::from_slice(&text)
                .map(|mut it: Value| it.get_mut("ID").map(Value::take).unwrap_or_default())
            {
                session = id;
            }

            let after = list(&node, "kv/?recurse").await;
            let may_write = method != "GET" && status == 200 && text != "false";
            assert!(may_write || after == before, "{method} {path}: {status} {shown}");
            if may_write && method == "PUT" && key.starts_with("kv/") {
                let read = send(&node, "GET", &format!("{key}?raw"), Vec::new()).await;
                assert_eq!(read, Some((200, body.into())), "{path}");
            }
            let live = list(&node, "session/list?stale").await;
            for holder in after.iter().filter_map(|pair| pair.get("Session")) {
                assert!(live.iter().any(|it| it["ID"] == *holder), "{method} {path}: {after:?}");
            }
            before = after;
        }
    });
}

/// The indexes of a method and a path, then the key, query and body.
type Step<'a> = (u8, u8, &'a str, &'a str, &'a str);

pub fn seeds() -> Vec<Vec<u8>> {
    let txn = r#"[{"KV":{"Verb":"cas","Key":"a/b","Value":"aGk=","Flags":1,"Index":0}},
        {"KV":{"Verb":"get","Key":"a/c"}},{"KV":{"Verb":"delete","Key":"a/c"}}]"#;
    let lock = r#"[{"kv":{"verb":"lock","key":"strong/b","session":"$"}}]"#;
    let session =
        r#"{"TTL":"15s","Behavior":"delete","LockDelay":"1m30s","Checks":["serfHealth"]}"#;
    let flows: [&[Step<'_>]; 4] = [
        &[
            (1, 0, "a/", "flags=7", ""),
            (1, 0, "ab", "cas=0", "x"),
            (0, 0, "a", "keys&separator=/", ""),
        ],
        &[(1, 0, "a/c", "", "x"), (1, 2, "", "", txn), (2, 0, "a", "recurse", "")],
        &[
            (1, 3, "", "", ""),
            (1, 1, "a", "acquire=$", "x"),
            (1, 1, "a", "release=$", "y"),
            (0, 6, "$", "index=1", ""),
        ],
        &[(1, 3, "", "", session), (1, 2, "", "", lock), (1, 4, "$", "", ""), (1, 5, "$", "", "")],
    ];
    let write = |pen: Pen, (method, base, key, query, body): &Step<'_>| {
        pen.byte(*method)
            .byte(*base)
            .bytes(key.as_bytes())
            .bytes(query.as_bytes())
            .bytes(body.as_bytes())
    };
    flows.iter().map(|flow| flow.iter().fold(Pen::default(), write).done()).collect()
}
