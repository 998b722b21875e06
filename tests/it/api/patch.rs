//! JSON patches on a single node.

use futures_util::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{Answer, Client, Testbed};

const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const LIST: (&str, &str) = ("content-type", "application/json-patch+json");

async fn patch(client: &Client, path: &str, form: (&str, &str), body: &str) -> Answer {
    client.send(Method::PATCH, path, &[form], body.to_owned()).await
}

#[tokio::test]
async fn a_patch_edits_a_value_and_shows_the_new_one() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let made = patch(client, "/kv/k", MERGE, r#"{"a":{"b":1}}"#).await.expect(201).json();
    assert_eq!(made["data"], json!({ "a": { "b": 1 } }));
    client.put_json("/kv/k?ttl=1h", "{ \"n\" : 1.0e0,\n \"max\": 12345678901234567890 }").await;
    let changed = patch(client, "/kv/k", MERGE, r#"{"n":null,"x":"y"}"#).await.expect(200);
    assert_eq!(changed.header("etag"), Some(&*format!("\"{}\"", changed.uuid())));
    let read = client.get("/kv/k").await;
    assert_eq!(read.text(), "{ \"max\": 12345678901234567890,\"x\":\"y\" }");
    assert!(read.header("kvs-expires-at").is_some(), "the expiry stays");
    let operations = r#"[{"op":"test","path":"/x","value":"y"},{"op":"increment","path":"/max"},
        {"op":"move","from":"/x","path":"/z"}]"#;
    patch(client, "/kv/k?ttl=2h", LIST, operations).await.expect(200);
    assert_eq!(client.get("/kv/k").await.text(), "{ \"max\": 12345678901234567891,\"z\":\"y\" }");

    let failed = patch(client, "/kv/k", LIST, operations).await.refused(412, "precondition_failed");
    assert_eq!(
        (&failed.json()["failed"], &failed.json()["current"]["data"]["z"]),
        (&json!(0), &json!("y"))
    );
    let misspelt = r#"[{"op":"increment","path":"/max","value":5}]"#;
    patch(client, "/kv/k", LIST, misspelt).await.refused(400, "unknown_field");
    let uneven = r#"[{"op":"increment","path":"/max","by":1.5}]"#;
    patch(client, "/kv/k", LIST, uneven).await.refused(409, "patch_failed");
    let misfit = r#"[{"op":"add","path":"/a","value":1},{"op":"remove","path":"/none"}]"#;
    let failed = patch(client, "/kv/k", LIST, misfit).await.refused(409, "patch_failed");
    assert_eq!(failed.json()["failed"], 1);
    client.put("/kv/text", "{ no JSON").await.expect(201);
    patch(client, "/kv/text", MERGE, "{}").await.refused(409, "not_json");
    patch(client, "/kv/k", MERGE, "{").await.refused(400, "bad_json");
    patch(client, "/kv/k", LIST, "{}").await.refused(400, "bad_request");
    patch(client, "/kv/k", LIST, r#"[{"op":"add","path":"/a"}]"#).await.refused(400, "bad_request");
    patch(client, "/kv/k", ("content-type", "text/plain"), "{}")
        .await
        .refused(415, "unsupported_media");
}

#[tokio::test]
async fn clients_that_increment_one_counter_lose_nothing_and_never_retry() {
    let node = Testbed::alone().node("n1", &[]).await;
    let clients = (0..64).map(|_| {
        let client = node.client.clone();
        async move {
            for _ in 0..20 {
                let body = r#"[{"op":"increment","path":"","by":3}]"#;
                assert!(patch(&client, "/kv/n", LIST, body).await.status < 300);
            }
        }
    });
    join_all(clients).await;
    assert_eq!(node.client.get("/kv/n").await.text(), (64 * 20 * 3).to_string());
}

#[tokio::test]
async fn large_values_are_patched_by_many_at_once_and_a_retry_changes_nothing() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let large = json!({ "text": "x".repeat(300 << 10), "n": 0 });
    client.put_json("/kv/large", large.to_string()).await.expect(201);
    let count = r#"[{"op":"increment","path":"/n"}]"#;
    let all = join_all((0..12).map(|_| patch(client, "/kv/large", LIST, count))).await;
    for answer in all {
        assert_eq!(answer.expect(200).json()["omitted"], true);
    }
    let read: Value = client.get("/kv/large").await.json();
    assert_eq!(read["n"], 12);

    let key = ("idempotency-key", "7c7f3f1e-62a4-4f0f-9f5e-0a4d5f3f6b11");
    let send = async || client.send(Method::PATCH, "/kv/n", &[LIST, key], count).await;
    let first = send().await.expect(201).json();
    patch(client, "/kv/n", LIST, count).await.expect(200);
    assert_eq!(send().await.expect(201).json(), first);
    assert_eq!(client.get("/kv/n").await.json(), json!({ "n": 2 }));
}

#[tokio::test]
async fn a_patch_that_would_grow_for_ever_is_rejected_and_holds_nobody_up() {
    let node = Testbed::alone().set("limits.value_bytes_max", 1 << 20).node("n1", &[]).await;
    let client = &node.client;
    client.put_json("/kv/k", r#"{"a":[0]}"#).await;
    let copies = [r#"{"op":"copy","from":"/a","path":"/a/-"}"#; 60].join(",");
    let list = format!("[{copies}]");
    patch(client, "/kv/k", LIST, &list).await.refused(413, "value_too_large");
    let txn = format!(r#"{{"success":[{{"patch":{{"key":"k","patch":{list}}}}}]}}"#);
    client.post("/txn", txn).await.refused(413, "value_too_large");
    patch(client, "/kv/k?wait=1s", LIST, &list).await.refused(413, "value_too_large");
    // Large patches run off the writer thread even if the key does not exist.
    let members: Vec<_> = (0..9000).map(|n| format!(r#""{n}":{n}"#)).collect();
    let large = format!("{{{}}}", members.join(","));
    patch(client, "/kv/new", MERGE, &large).await.expect(201);
    assert_eq!(client.get("/kv/new").await.text(), large);
    assert_eq!(client.get("/kv/k").await.text(), r#"{"a":[0]}"#);
}

#[tokio::test]
async fn without_swaps_a_patch_has_no_test() {
    let node = Testbed::alone().set("cas_enabled", false).node("n1", &[]).await;
    patch(&node.client, "/kv/k", MERGE, r#"{"a":1}"#).await.expect(201);
    let test = r#"[{"op":"test","path":"/a","value":1}]"#;
    patch(&node.client, "/kv/k", LIST, test).await.refused(501, "feature_disabled");
}

#[tokio::test]
async fn a_transaction_patches_with_its_other_operations_or_does_nothing() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let txn =
        async |operations: Value| client.post_json("/txn", &json!({ "success": operations })).await;
    client.put_json("/kv/stock", r#"{"apples":3}"#).await.expect(201);
    let take = json!([
        {"patch":{"key":"stock","patch":[{"op":"increment","path":"/apples","by":-1}]}},
        {"patch":{"key":"basket","merge":{"apples":1}}},
        {"get":{"key":"basket"}}
    ]);
    let done = txn(take).await.expect(200).json();
    assert_eq!(done["results"][0]["patch"]["data"], json!({ "apples": 2 }));
    assert_eq!(done["results"][2]["get"]["data"], json!({ "apples": 1 }));
    let failing = json!([
        {"put":{"key":"basket","data":{}}},
        {"patch":{"key":"stock","patch":[{"op":"increment","path":"/apples","by":-1},
            {"op":"test","path":"/apples","value":9}]}}
    ]);
    let refused = txn(failing).await.refused(412, "precondition_failed").json();
    assert_eq!((&refused["operation"], &refused["failed"]), (&json!(1), &json!(1)));
    assert_eq!(refused["current"]["data"], json!({ "apples": 2 }));
    assert_eq!(client.get("/kv/basket").await.json(), json!({ "apples": 1 }));
    client.put("/kv/text", "text").await.expect(201);
    let no_json = json!([{"patch":{"key":"text","merge":{}}}]);
    assert_eq!(txn(no_json).await.refused(409, "not_json").json()["operation"], 0);
    let neither = json!([{"patch":{"key":"text"}}]);
    txn(neither).await.refused(400, "bad_request");

    let large = json!({ "text": "x".repeat(300 << 10), "n": 0 });
    client.put_json("/kv/large", large.to_string()).await.expect(201);
    let count = json!([
        {"patch":{"key":"large","patch":[{"op":"increment","path":"/n"}]}},
        {"patch":{"key":"n","patch":[{"op":"increment","path":"/n"}]}}
    ]);
    let all = join_all((0..12).map(|_| txn(count.clone()))).await;
    for answer in all {
        assert_eq!(answer.expect(200).json()["results"][0]["patch"]["omitted"], true);
    }
    assert_eq!(client.get("/kv/large").await.json()["n"], 12);
    assert_eq!(client.get("/kv/n").await.json()["n"], 12);
}

#[tokio::test]
async fn a_retried_patch_returns_its_original_result() {
    let node = Testbed::alone().set("revision_history_enabled", false).node("n1", &[]).await;
    let client = &node.client;
    let key = ("idempotency-key", "7c7f3f1e-62a4-4f0f-9f5e-0a4d5f3f6b12");
    let send = async || client.send(Method::PATCH, "/kv/n", &[MERGE, key], r#"{"a":1}"#).await;
    let first = send().await.expect(201).json();
    client.put("/kv/n", "other").await.expect(200);
    assert_eq!(send().await.expect(201).json(), first);
}
