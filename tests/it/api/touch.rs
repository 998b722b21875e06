//! Changing the TTL of existing values.

use reqwest::Method;
use serde_json::json;

use crate::support::{SOON, Testbed, ensure, eventually};

#[tokio::test]
async fn a_touch_gives_a_value_a_new_lifetime_and_nothing_else() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let touch = async |query: &str, headers: &[(&str, &str)]| {
        client.send(Method::POST, &format!("/touch/k{query}"), headers, "").await
    };
    touch("?ttl=1h", &[]).await.refused(404, "key_not_found");
    let first = client.put_json("/kv/k", r#"{"a":1}"#).await.expect(201);
    let touched = touch("?ttl=1h", &[]).await.expect(200);
    assert_eq!(touched.header("etag"), Some(&*format!("\"{}\"", touched.uuid())));
    assert_ne!(touched.uuid(), first.uuid());
    let read = client.get("/kv/k").await;
    assert_eq!(read.text(), r#"{"a":1}"#);
    assert_eq!(read.header("etag"), touched.header("etag"));
    assert!(read.header("kvs-expires-at").is_some());
    assert_eq!(read.header("content-type"), Some("application/json"));

    let if_first = format!("\"{}\"", first.uuid());
    touch("?ttl=1h", &[("if-match", &if_first)]).await.refused(412, "precondition_failed");
    let lasting = touch("?ttl=none", &[("if-match", "*")]).await.expect(200).json();
    assert_eq!(lasting.get("expires_at"), None);
    for (query, code) in
        [("", "bad_request"), ("?ttl=keep", "bad_duration"), ("?ttl=0", "bad_duration")]
    {
        touch(query, &[]).await.refused(400, code);
    }
    let history = client.get("/history/k").await.json();
    let shown = history["revisions"].as_array().unwrap();
    assert_eq!(shown.len(), 1, "{history}");
    assert_eq!((&shown[0]["uuid"], &shown[0]["touched"]), (&lasting["uuid"], &json!(2)));
    let key = [("idempotency-key", "7c7f3f1e-62a4-4f0f-9f5e-0a4d5f3f6b13")];
    let once = touch("?ttl=2h", &key).await.expect(200).json();
    assert_eq!(touch("?ttl=2h", &key).await.expect(200).json(), once);
    assert_eq!(client.get("/kv/k?format=envelope").await.json()["uuid"], once["uuid"]);
}

#[tokio::test]
async fn peers_learn_of_a_touch_at_once_and_keep_the_value_that_they_have() {
    let cluster = Testbed::clustered().set("sync.interval", "5m").cluster(3).await;
    let [first, others @ ..] = &cluster.nodes[..] else { unreachable!("three nodes") };
    first.client.put("/kv/k", vec![b'x'; 1 << 20]).await.expect(201);
    cluster.converged().await;
    for _ in 0..3 {
        first.client.post("/touch/k?ttl=1h", "").await.expect(200);
        // Otherwise a session could bring the last touch first, and the others would not count.
        cluster.converged().await;
    }
    for node in others {
        eventually(SOON, "the value is touched", async || {
            let history = node.client.get("/history/k").await.json();
            let (all, last) = (&history["revisions"], &history["revisions"][0]);
            let found = (all.as_array().map(Vec::len), last["touched"].as_u64());
            ensure(found == (Some(1), Some(3)), || format!("{found:?}"))
        })
        .await;
        assert_eq!(node.client.get("/kv/k").await.text().len(), 1 << 20);
    }
}
