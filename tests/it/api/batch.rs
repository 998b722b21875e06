//! Batches: operations that share a request, and nothing else.

use reqwest::Method;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::support::client::noise;
use crate::support::command::on;
use crate::support::guarded::Guarded;
use crate::support::{Answer, Client, Testbed, site};

async fn batch(client: &Client, operations: impl Into<Value>) -> Answer {
    client.post_json("/batch", &json!({ "operations": operations.into() })).await
}

fn put(key: &str) -> Value {
    json!({ "put": { "key": key, "text": "new" } })
}

fn get(key: &str) -> Value {
    json!({ "get": { "key": key } })
}

/// The verb or the error code of each result.
fn outcomes(answer: &Answer) -> Vec<String> {
    let outcome = |result: &Value| {
        let verb = result.as_object().unwrap().keys().next().unwrap();
        result["error"]["code"].as_str().unwrap_or(verb).to_owned()
    };
    answer.json()["results"].as_array().unwrap().iter().map(outcome).collect()
}

#[tokio::test]
async fn a_bad_operation_fails_alone() {
    let guarded = Guarded::at(Testbed::alone().set("limits.value_bytes_max", 9)).await;
    let token = guarded.token(&["read:app", "write:app", "write:strong", "write:blind"], "1h");
    let client = &guarded.node.new_client().with_token(&token);
    for key in ["app/taken", "app/gone", "blind/a"] {
        client.put(&format!("/kv/{key}"), "secret").await.expect(201);
    }
    let expecting = |key, it| json!({ "put": { "key": key, "data": 1 }, "expected": it });
    let (operations, expected): (Vec<_>, Vec<_>) = [
        (put("app//a"), "bad_key"),
        (put("other"), "forbidden"),
        (put("app/.kvs-manifest/head"), "forbidden"),
        (put("strong/a"), "strong_prefix"),
        (put("app/a"), "put"),
        (put("app/a"), "bad_request"),
        (json!({ "put": { "key": "app/b", "text": "0123456789" } }), "value_too_large"),
        (json!({ "put": { "key": "app/c", "text": "", "ttl": "soon" } }), "bad_duration"),
        (expecting("app/d", json!({ "data": 1 })), "bad_request"),
        (expecting("app/taken", json!({ "absent": true })), "precondition_failed"),
        (expecting("blind/a", json!({ "absent": true })), "precondition_failed"),
        (expecting("app/e", json!({ "absent": true })), "put"),
        (json!({ "delete": { "key": "app/none" } }), "key_not_found"),
        (json!({ "delete": { "key": "app/gone" } }), "delete"),
    ]
    .into_iter()
    .unzip();
    let written = batch(client, operations).await.expect(200);
    assert_eq!(outcomes(&written), expected);
    assert!(!written.text().contains("secret") && written.header("kvs-seen").is_some());

    let read = batch(client, ["app/a", "blind/a", "app/gone", "", "app/b"].map(get)).await;
    assert_eq!(outcomes(&read), ["get", "forbidden", "key_not_found", "bad_key", "key_not_found"]);
    let alone = client.get("/kv/app/a?format=envelope").await.json();
    assert_eq!(read.json()["results"][0]["get"], alone);
    assert_eq!(written.json()["results"][4]["put"]["uuid"], alone["uuid"]);
}

#[tokio::test]
async fn what_concerns_the_whole_request_refuses_all_of_it() {
    let node = Testbed::alone().set("limits.txn_operations_max", 2).node("n1", &[]).await;
    let client = &node.client;
    batch(client, ["a", "b", "c"].map(put)).await.refused(413, "too_many_operations");
    batch(client, [put("a"), get("b")]).await.refused(400, "bad_request");
    batch(client, [put("a"), json!({})]).await.refused(400, "bad_request");
    on(&node, &["mode", "read_only"]).expect(0);
    batch(client, ["a", "//"].map(put)).await.refused(503, "read_only");
    assert_eq!(outcomes(&batch(client, [get("a")]).await), ["key_not_found"]);
}

#[tokio::test]
async fn values_beyond_the_limit_of_a_response_are_left_for_another_request() {
    let node = Testbed::alone().set("limits.body_bytes_max", 2 << 20).node("n1", &[]).await;
    node.client.put("/kv/large", noise(1_500_000, 1)).await.expect(201);
    node.client.put("/kv/small", "x").await.expect(201);
    let read = batch(&node.client, ["large", "large", "small"].map(get)).await;
    assert_eq!(outcomes(&read), ["get", "body_too_large", "get"]);
    assert_eq!(read.json()["results"][0]["get"]["data_base64"].as_str().unwrap().len(), 2_000_000);
}

#[tokio::test]
async fn writes_share_commits_and_a_retry_repeats_none_even_after_a_restart() {
    let node = Testbed::alone().node("n1", &[]).await;
    let puts: Vec<_> = (0..1000).map(|n| put(&format!("k{n}"))).collect();
    let (uuid, body) = (Uuid::from_u128(7).to_string(), json!({ "operations": puts }).to_string());
    let send = async |client: &Client, is_retry| {
        let headers = [("idempotency-key", &*uuid), ("kvs-retry", "true")];
        let headers = &headers[..=usize::from(is_retry)];
        client.send(Method::POST, "/batch", headers, body.clone()).await.expect(200)
    };
    let first = send(&node.client, false).await;
    assert_eq!(outcomes(&first), ["put"; 1000]);
    assert!(node.client.metric("kvs_store_commit_seconds_count", &[]).await < 250);
    node.client.put("/kv/k0", "rival").await.expect(200);
    let node = node.kill_and_restart().await;
    let fingerprint = node.client.fingerprint().await;
    let again = send(&node.client, true).await;
    assert_eq!((again.text(), again.header("kvs-seen")), (first.text(), first.header("kvs-seen")));
    assert_eq!(node.client.fingerprint().await, fingerprint);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_sends_the_writes_of_a_batch_as_single_writes() {
    let cluster = Testbed::clustered().cluster(1).await;
    let hub = &cluster.nodes[0];
    let till = site::start(hub, "till", &["--write", "shop"]).await;
    let written = batch(&till.client, ["shop/a", "other", "shop/b"].map(put)).await.expect(200);
    assert_eq!(outcomes(&written), ["put", "out_of_scope", "put"]);
    // The writes of a transaction would have one uuid, by which a site keeps them together.
    let uuid = |at: usize| written.json()["results"][at]["put"]["uuid"].clone();
    assert_ne!(uuid(0), uuid(2));
    let seen = [("kvs-seen", written.header("kvs-seen").unwrap())];
    let gets = json!({ "operations": [get("shop/a"), get("shop/b")] }).to_string();
    let read = hub.client.send(Method::POST, "/batch", &seen, gets).await.expect(200);
    assert_eq!(outcomes(&read), ["get", "get"]);
}
