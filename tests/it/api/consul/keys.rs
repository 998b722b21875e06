//! Keys, trees and transactions, and their limits.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::{acquire, create_session, pair, three_voters, txn};
use crate::support::client::text;
use crate::support::command::{on, on_with};
use crate::support::{Client, SOON, Testbed, ensure, eventually};

fn value_of(pair: &Value) -> Vec<u8> {
    BASE64_STANDARD.decode(text(&pair["Value"])).unwrap()
}

#[tokio::test]
async fn an_import_keeps_flags_but_not_sessions() {
    let source = Testbed::alone().node("n1", &[]).await;
    source.client.put("/v1/kv/a?flags=42", "x").await.expect(200);
    let native = source.client.get("/kv/a").await;
    assert_eq!(native.header("content-type"), Some("application/octet-stream; consul-flags=42"));
    let session = create_session(&source.client, &json!({})).await;
    assert!(acquire(&source.client, "strong/a", &session).await);

    let target = Testbed::alone().node("n2", &[]).await;
    let exported = on(&source, &["export"]).expect(0);
    let imported = on_with(&target, &["import", "-"], &exported.out).expect(0);
    assert_eq!(imported.text().trim(), "imported 2 records, 1 skipped");
    assert_eq!(pair(&target.client, "a").await["Flags"], 42);
    assert_eq!(pair(&target.client, "strong/a").await.get("Session"), None);
}

async fn increment(client: &Client, mut times: u32) {
    while times > 0 {
        let current = pair(client, "strong/n").await;
        let path = format!("/v1/kv/strong/n?cas={}", current["ModifyIndex"]);
        if client.put(&path, vec![value_of(&current)[0] + 1]).await.expect(200).json() == true {
            times -= 1;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn swaps_through_all_nodes_lose_no_increment() {
    let nodes = three_voters(Testbed::clustered()).await.nodes;
    nodes[0].client.put("/v1/kv/strong/n", vec![0]).await.expect(200);
    join_all(nodes.iter().chain(&nodes).map(|node| increment(&node.client, 20))).await;
    assert_eq!(value_of(&pair(&nodes[1].client, "strong/n").await), [120]);
}

#[tokio::test]
async fn a_request_beyond_a_limit_is_refused_and_changes_nothing() {
    const MIB: usize = 1 << 20;
    let testbed = Testbed::alone()
        .set("limits.value_bytes_max", 1 << 20)
        .set("limits.body_bytes_max", 2 << 20)
        .set("limits.txn_operations_max", 8);
    let node = testbed.node("n1", &[]).await;
    let client = &node.client;
    for number in 0..3 {
        client.put(&format!("/v1/kv/large/{number}"), vec![0; MIB]).await.expect(200);
    }
    for refused in [
        client.put("/v1/kv/large/0", vec![0; MIB + 1]).await,
        client.put("/v1/kv/strong/a", vec![0; MIB / 2 + 1]).await,
        client.get("/v1/kv/large?recurse").await,
        txn(client, "get", "large/0", 3).await,
        client.put("/v1/session/create", json!({"Name": "x".repeat(5000)}).to_string()).await,
    ] {
        // OpenTofu looks for these words.
        let message = refused.expect(413).text();
        assert!(message.contains("too large"), "{message}");
    }
    txn(client, "delete", "large/0", 9).await.expect(413);
    let names = client.get("/v1/kv/large?keys").await.json();
    assert_eq!(names, json!(["large/0", "large/1", "large/2"]));
    assert_eq!(value_of(&pair(client, "large/0?recurse").await).len(), MIB);
}

#[tokio::test]
async fn a_transaction_cannot_name_a_tree() {
    let node = Testbed::alone().node("n1", &[]).await;
    for verb in ["get-tree", "delete-tree"] {
        let txn = json!([{"KV": {"Verb": "set", "Key": "a"}}, {"KV": {"Verb": verb, "Key": "b"}}]);
        let refused = node.client.put("/v1/txn", txn.to_string()).await.expect(400);
        assert!(refused.text().contains("?recurse"), "{}", refused.text());
    }
    node.client.get("/kv/a").await.expect(404);
}

#[tokio::test]
async fn passing_trouble_has_the_status_that_clients_retry() {
    let node = Testbed::alone().node("n1", &[]).await;
    let session = create_session(&node.client, &json!({})).await;
    node.client.put("/v1/kv/a", "x").await.expect(200);
    node.client.put("/cluster/mode", r#"{"mode": "read_only"}"#).await.expect(200);
    for path in [&format!("/v1/session/renew/{session}"), "/v1/kv/a"] {
        let refused = node.client.put(path, "").await.expect(500);
        assert!(refused.text().contains("read_only"), "{}", refused.text());
    }
    node.client.delete("/v1/kv/a?recurse").await.expect(500);
}

#[tokio::test]
#[ignore = "slow"]
async fn any_number_of_strong_keys_is_listed_deleted_and_freed() {
    const KEYS: usize = 1010;
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let session = create_session(client, &json!({"Behavior": "delete", "LockDelay": "0s"})).await;
    let write = async |path: String| assert_eq!(client.put(&path, "x").await.text(), "true");
    let plain = (0..KEYS).map(|n| format!("/v1/kv/strong/plain/{n}"));
    let held = (0..70).map(|n| format!("/v1/kv/strong/held/{n}?acquire={session}"));
    stream::iter(plain.chain(held)).for_each_concurrent(16, write).await;

    let listed = client.get("/v1/kv/strong/plain/?recurse").await.expect(200).json();
    assert_eq!(listed.as_array().unwrap().len(), KEYS);
    client.delete("/v1/kv/strong/plain/?recurse").await.expect(200);
    client.put(&format!("/v1/session/destroy/{session}"), "").await.expect(200);
    // The native API frees nothing.
    eventually(SOON, "the keys go by themselves", async || {
        let left = client.get("/scan/strong?limit=1").await.expect(200).json();
        ensure(left["items"] == json!([]), || left.to_string())
    })
    .await;
}

#[tokio::test]
async fn only_a_prefix_under_strong_deletes_strong_keys() {
    let node = Testbed::alone().node("n1", &[]).await;
    node.client.put("/kv/strong/lock", "x").await.expect(201);
    for prefix in ["", "str", "strong"] {
        node.client.put("/kv/stronger", "x").await.expect(201);
        node.client.delete(&format!("/v1/kv/{prefix}?recurse")).await.expect(200);
        assert_eq!(node.client.get("/v1/kv/?keys").await.json(), json!(["strong/lock"]));
    }
    node.client.delete("/v1/kv/strong/?recurse").await.expect(200);
    node.client.get("/kv/strong/lock").await.expect(404);
}
