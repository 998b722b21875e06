//! Requests that wait for a change (`?wait=`).

use std::time::Duration;

use reqwest::Method;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::support::guarded::Guarded;
use crate::support::{Answer, Client, Testbed, raw};

/// Sends a request and returns once the node reports it as waiting.
async fn waiting(
    client: &Client,
    method: Method,
    path: &str,
    headers: &'static [(&'static str, &'static str)],
    body: &str,
) -> JoinHandle<Answer> {
    let before = client.metric("kvs_http_waiting", &[]).await;
    let (own, path, body) = (client.clone(), path.to_owned(), body.to_owned());
    let answer = tokio::spawn(async move { own.send(method, &path, headers, body).await });
    waits(client, before + 1).await;
    answer
}

async fn waits(client: &Client, count: u64) {
    client.gauge_reaches("kvs_http_waiting", count).await;
}

/// Waits until `count` writes have their place in the line. They are reported as waiting earlier.
async fn parked(client: &Client, count: u64) {
    client.gauge_reaches("kvs_store_parked", count).await;
}

#[tokio::test]
async fn a_read_waits_for_a_value_to_appear_or_change() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let missing = waiting(client, Method::GET, "/kv/k?wait=1m", &[], "").await;
    let put = client.put("/kv/k", "one").await.expect(201);
    let found = missing.await.unwrap().expect(200);
    assert_eq!(found.text(), "one");
    // An existing value is returned immediately.
    client.get("/kv/k?wait=5m").await.expect(200);

    let tag = format!("\"{}\"", put.uuid());
    let own = client.clone();
    let known = tag.clone();
    let changed = tokio::spawn(async move {
        own.send(Method::GET, "/kv/k?wait=1m", &[("if-none-match", &known)], "").await
    });
    waits(client, 1).await;
    client.put("/kv/other", "x").await.expect(201);
    client.put("/kv/k", "two").await.expect(200);
    let answer = changed.await.unwrap().expect(200);
    assert_eq!(answer.text(), "two");
    // A watch from this position neither misses nor repeats a change.
    assert_eq!(answer.header("kvs-position"), client.get("/kv/k").await.header("kvs-position"));

    let gone = waiting(client, Method::GET, "/kv/k?wait=1m", &[("if-none-match", "*")], "").await;
    client.delete("/kv/k").await.expect(200);
    gone.await.unwrap().refused(404, "key_not_found");
    client.get("/kv/k?wait=20ms").await.refused(404, "key_not_found");
    for bad in ["0", "x", "6m", "-1s"] {
        let answer = client.get(&format!("/kv/k?wait={bad}")).await.expect(400);
        assert!(["bad_duration", "bad_request"].contains(&answer.code().as_str()), "{bad}");
    }
}

#[tokio::test]
async fn a_listing_waits_until_its_range_changes() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    client.put("/kv/app/a", "x").await.expect(201);
    for path in ["/scan/app", "/ls/app"] {
        let tag = client.get(path).await.header("etag").unwrap().to_owned();
        let (own, waited) = (client.clone(), format!("{path}?wait=1m"));
        let changed = tokio::spawn(async move {
            own.send(Method::GET, &waited, &[("if-none-match", &tag)], "").await
        });
        waits(client, 1).await;
        client.put("/kv/apple", "x").await;
        // An expiry also counts as a change.
        client.put("/kv/app/b?ttl=1h", "x").await.expect(201);
        let answer = changed.await.unwrap().expect(200);
        assert!(answer.text().contains("\"b\"") || answer.text().contains("app/b"));
        client.delete("/kv/app/b").await.expect(200);
        client.get(&format!("{path}?wait=1s")).await.refused(400, "bad_request");
    }
}

#[tokio::test]
async fn waiters_get_a_released_or_expired_lock_in_order() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let lease = r#"{"expected":{"absent":true},"data":"held","ttl":"1h"}"#;
    let held = client.post("/cas/lock", lease).await.expect(200);
    let take = r#"{"expected":{"absent":true},"data":"taken"}"#;
    let first = waiting(client, Method::POST, "/cas/lock?wait=1m", &[], take).await;
    parked(client, 1).await;
    let second =
        waiting(client, Method::PUT, "/kv/lock?wait=1m", &[("if-none-match", "*")], "second").await;
    parked(client, 2).await;
    let txn = r#"{"compare":[{"key":"lock","expected":{"absent":true}}],
        "success":[{"put":{"key":"lock","data":"third"}}],"failure":[{"get":{"key":"lock"}}]}"#;
    let third = waiting(client, Method::POST, "/txn?wait=1m", &[], txn).await;
    parked(client, 3).await;
    client.post("/touch/lock?ttl=50ms", "").await.expect(200);
    let first = first.await.unwrap().expect(200).json();
    assert_eq!((&first["swapped"], &first["previous"]), (&json!(true), &json!(null)));
    assert!(first["timestamp"].as_u64() > Some(held.timestamp()));
    client.delete("/kv/lock").await.expect(200);
    second.await.unwrap().expect(201);
    client.delete("/kv/lock").await.expect(200);
    assert_eq!(third.await.unwrap().expect(200).json()["succeeded"], true);
    // On timeout, the request gets its normal response.
    let refused = client.post("/cas/lock?wait=20ms", take).await;
    assert_eq!(refused.refused(412, "precondition_failed").json()["current"]["data"], "third");
    let failed = client.post("/txn?wait=20ms", txn).await.expect(200).json();
    assert_eq!((&failed["succeeded"], &failed["failed"]), (&json!(false), &json!([0])));
    waits(client, 0).await;
}

#[tokio::test]
async fn a_disconnect_cancels_the_request() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    client.put("/kv/lock", "held").await.expect(201);
    let request = raw::kept("PUT", "/kv/lock?wait=1m", &["If-None-Match: *"], "left");
    let mut gone = TcpStream::connect(node.http).await.unwrap();
    gone.write_all(request.as_bytes()).await.unwrap();
    let mut half = TcpStream::connect(node.http).await.unwrap();
    half.write_all(request.as_bytes()).await.unwrap();
    waits(client, 2).await;
    let stays =
        waiting(client, Method::PUT, "/kv/lock?wait=1m", &[("if-none-match", "*")], "stays").await;
    drop(gone);
    half.shutdown().await.unwrap();
    waits(client, 1).await;
    client.delete("/kv/lock").await.expect(200);
    stays.await.unwrap().expect(201);
    assert_eq!(client.get("/kv/lock").await.text(), "stays");
}

#[tokio::test]
async fn waiting_requests_are_limited_and_end_on_shutdown() {
    let testbed =
        Testbed::alone().set("limits.waiting_max", 2).set("limits.waiting_bytes_max", 1 << 20);
    let mut node = testbed.node("n1", &[]).await;
    let client = node.client.clone();
    client.put("/kv/k", "held").await.expect(201);
    let absent = &[("if-none-match", "*")];
    let large = "x".repeat(600 << 10);
    let write = waiting(&client, Method::PUT, "/kv/k?wait=5m", absent, &large).await;
    let refused = client.send(Method::PUT, "/kv/k?wait=1s", absent, large).await;
    refused.refused(503, "overloaded");
    let read = waiting(&client, Method::GET, "/kv/none?wait=5m", &[], "").await;
    client.get("/kv/none?wait=1s").await.refused(503, "overloaded");
    client.get("/kv/none").await.refused(404, "key_not_found");
    node.signal("TERM");
    write.await.unwrap().refused(503, "shutting_down");
    read.await.unwrap().refused(503, "shutting_down");
    assert_eq!(node.ended(Duration::from_secs(30)).await, 0);
}

#[tokio::test]
async fn a_patch_waits_for_its_test() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    client.put_json("/kv/job", r#"{"state":"new"}"#).await.expect(201);
    let take = r#"[{"op":"test","path":"/state","value":"ready"},
        {"op":"replace","path":"/state","value":"taken"}]"#;
    const LIST: &[(&str, &str)] = &[("content-type", "application/json-patch+json")];
    let refused = client.send(Method::PATCH, "/kv/job?wait=1ms", LIST, take).await;
    assert_eq!(refused.refused(412, "precondition_failed").json()["failed"], 0);
    let taken = waiting(client, Method::PATCH, "/kv/job?wait=2m", LIST, take).await;
    client.put_json("/kv/job", r#"{"state":"new","by":"a"}"#).await.expect(200);
    client.put_json("/kv/job", r#"{"state":"ready"}"#).await.expect(200);
    let taken = taken.await.unwrap().expect(200).json();
    assert_eq!(taken["data"], json!({ "state": "taken" }));
}

#[tokio::test]
async fn no_address_or_token_can_use_all_waiting_slots() {
    const FIRST: &[(&str, &str)] = &[("x-forwarded-for", "192.0.2.1")];
    const SECOND: &[(&str, &str)] = &[("x-forwarded-for", "192.0.2.2")];
    let testbed = Testbed::alone().set("limits.waiting_max", 4);
    let guarded = Guarded::at(testbed.set("http.trusted_proxies", vec!["127.0.0.0/8"])).await;
    let client = || guarded.node.client.clone().with_token(&guarded.token(&["admin"], "1h"));
    let (greedy, other) = (client(), client());
    let (long, short) = ("/kv/k?wait=5m", "/kv/k?wait=20s");
    let first = waiting(&greedy, Method::GET, long, FIRST, "").await;
    other.send(Method::GET, short, FIRST, "").await.refused(503, "overloaded");
    let second = waiting(&greedy, Method::GET, long, SECOND, "").await;
    greedy.get(short).await.refused(503, "overloaded");
    other.post("/cas/k?wait=1m", r#"{"expected":{"absent":true},"data":1}"#).await.expect(200);
    first.await.unwrap().expect(200);
    second.await.unwrap().expect(200);
}
