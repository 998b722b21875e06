//! A node that has too much to do rejects or delays those who cause it, and serves the others.

use std::time::Duration;

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::support::client::Client;
use crate::support::guarded::Guarded;
use crate::support::{Node, SOON, Testbed, ensure, eventually, raw};

/// Several times as long as the burst that a node tolerates.
const FLOOD: Duration = Duration::from_secs(3);

/// Repeats `probe` while `requests` are sent again and again on each of many `connections`.
async fn during_flood(node: &Node, connections: usize, requests: &str, probe: impl AsyncFn()) {
    let mut streams = Vec::new();
    for _ in 0..connections {
        streams.push(TcpStream::connect(node.http).await.expect("a connection"));
    }
    let flood = streams.iter_mut().map(async |stream| {
        let (mut responses, mut to_node) = stream.split();
        let send = async {
            while to_node.write_all(requests.as_bytes()).await.is_ok() {
                // Otherwise the connections would begin one after the other, as their buffers fill up.
                tokio::task::yield_now().await;
            }
        };
        let mut sink = tokio::io::sink();
        let _ = tokio::join!(send, tokio::io::copy(&mut responses, &mut sink));
    });
    let probes = async {
        // The first probes get in before the flood has built up, and may take all of its time.
        for _ in 0..10 {
            probe().await;
        }
        let began = Instant::now();
        while began.elapsed() < FLOOD {
            probe().await;
        }
    };
    tokio::select! {
        biased;
        () = probes => {}
        _ = join_all(flood) => panic!("the flood ended early"),
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stranger_who_pipelines_costs_nobody_else_a_response() {
    let node = Testbed::alone().node("n1", &[]).await;
    node.client.put("/kv/job", "x").await.expect(201);
    let requests = raw::kept("GET", "/health/live", &[], "").repeat(100);
    for connections in [4, 200] {
        during_flood(&node, connections, &requests, async || {
            node.client.get("/v1/kv/job").await.expect(200);
            node.client.get("/health/live").await.expect(200);
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_token_that_crowds_the_writer_costs_nobody_else_a_write() {
    let guarded = Guarded::new().await;
    let other = Client::new(guarded.node.http).with_token(&guarded.token(&["write:app"], "1h"));
    let token = guarded.token(&["read:junk", "write:junk"], "1h");
    guarded.ask(&token, Method::PUT, "/kv/junk", &json!(vec![0; 1000])).await.expect(201);
    // This is far more work for the writer than for the rest of the node.
    let patch = json!(vec![json!({"op": "replace", "path": "/999", "value": 1}); 10]).to_string();
    let authorization = format!("Authorization: Bearer {token}");
    let headers = [authorization.as_str(), "Content-Type: application/json-patch+json"];
    during_flood(
        &guarded.node,
        600,
        &raw::kept("PATCH", "/kv/junk", &headers, &patch),
        async || {
            other.put("/v1/kv/app/a", "x").await.expect(200);
        },
    )
    .await;
}

async fn parked(client: &Client, count: u64) {
    eventually(SOON, "the requests are parked", async || {
        let parked = client.metric("kvs_store_parked", &[]).await;
        ensure(parked == count, || parked.to_string())
    })
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn waiting_transactions_do_not_all_run_in_the_commit_that_wakes_them() {
    const WAITING: u64 = 8;
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let compares = vec![json!({"key": "go", "expected": {"exists": true}}); 1000];
    let waiting = (0..WAITING).map(async |n| {
        let put = json!({"put": {"key": format!("done/{n}"), "data": n}});
        let txn = json!({"compare": compares, "success": [put]});
        assert_eq!(client.post_json("/txn?wait=5m", &txn).await.json()["succeeded"], true);
    });
    let commits = async || client.metric("kvs_store_commit_seconds_count", &[]).await;
    let wake = async {
        parked(client, WAITING).await;
        let before = commits().await;
        client.put("/kv/go", "x").await.expect(201);
        before
    };
    let (_, before) = tokio::join!(join_all(waiting), wake);
    assert!(commits().await > before + 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_waiting_patch_that_is_much_work_is_not_tried_in_the_writer() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    client.put("/kv/doc", r#"{"go": false}"#).await.expect(201);
    // It grows the value to 8 MB before its last test fails, so it stays parked.
    let mut patch = vec![json!({"op": "test", "path": "/go", "value": true})];
    patch.extend((0..19).map(|n| json!({"op": "copy", "from": "", "path": format!("/{n}")})));
    patch.push(json!({"op": "test", "path": "/go", "value": false}));
    let kind = [("content-type", "application/json-patch+json")];
    let waiting = client.send(Method::PATCH, "/kv/doc?wait=5m", &kind, json!(patch).to_string());
    let wake = async {
        parked(client, 1).await;
        client.put("/kv/doc", r#"{"go": true}"#).await.expect(200);
        // The writer counts a request that it sends back as a write.
        eventually(SOON, "the patch is sent back", async || {
            let writes = client.metric("kvs_store_writes_total", &[("kind", "write")]).await;
            ensure(writes > 2, || writes.to_string())
        })
        .await;
    };
    tokio::select! {
        biased;
        () = wake => {}
        answer = waiting => panic!("it did not wait: {}", answer.text()),
    }
}
