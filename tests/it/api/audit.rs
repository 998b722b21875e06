//! Audit logging of writes and denied requests.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::Testbed;
use crate::support::client::text;
use crate::support::command::{kvs, mode};
use crate::support::guarded::Guarded;
use crate::support::node::audited;

#[tokio::test]
async fn the_replayed_answer_to_a_strong_write_is_logged_and_marked() {
    let testbed = Testbed::alone().set("audit.enabled", true);
    let mut node = testbed.node("n1", &[]).await;
    let [a, b, c] = [1, 2, 3].map(uuid::Uuid::from_u128);
    let swap = json!({"expected": {"absent": true}, "data": 1, "uuid": a});
    let put = json!({"success": [{"put": {"key": "strong/@g/b", "data": 1}}], "uuid": b});
    let delete = json!({"success": [{"delete": {"key": "strong/@g/b"}}], "uuid": c});
    for (path, body) in [("/cas/strong/a", swap), ("/txn", put), ("/txn", delete)] {
        for _ in 0..2 {
            node.client.post_json(path, &body).await.expect(200);
        }
    }
    node.stop().await;
    let lines = audited(&node.place.data_dir(), "writes");
    assert_eq!(lines.len(), 6, "{lines:#?}");
    for [first, again] in lines.as_chunks().0 {
        assert_eq!((first.get("replayed"), &again["replayed"]), (None, &json!(true)));
        for field in ["kind", "key", "uuid", "route"] {
            assert_eq!(first[field], again[field]);
        }
        // The answer to a transaction does not say when it has deleted a key.
        let timestamp = first.get("timestamp").filter(|_| first["kind"] != "delete");
        assert_eq!(again.get("timestamp"), timestamp);
    }
}

#[tokio::test]
async fn the_audit_log_records_writes_and_rejected_requests() {
    let proxies = toml::Value::Array(vec!["127.0.0.1".into()]);
    let testbed = Testbed::alone().set("audit.enabled", true).set("http.trusted_proxies", proxies);
    let mut guarded = Guarded::at(testbed).await;
    let writer = guarded.token(&["write:app"], "1h");
    let shown = kvs(["token", "show", &writer, "-o", "json"]).expect(0).json();
    let from = [("x-forwarded-for", "203.0.113.7")];
    let ask = async |token: &str, method: Method, path: &str, body: &Value| {
        guarded.ask_with(token, method, path, &from, body.to_string()).await
    };
    ask(&writer, Method::PUT, "/kv/app/a", &json!("my secret")).await.expect(201);
    let swap = json!({ "expected": { "exists": true }, "data": "my secret" });
    ask(&writer, Method::POST, "/cas/app/a", &swap).await.expect(200);
    let txn = json!({ "success": [{ "put": { "key": "app/b", "data": 1 } },
        { "delete": { "key": "app/a" } }, { "put": { "key": "app/c", "data": 1 } }] });
    ask(&writer, Method::POST, "/txn", &txn).await.expect(200);
    ask(&writer, Method::DELETE, "/scan/app", &json!(null)).await.expect(200);
    // Neither request changes anything.
    ask(&writer, Method::DELETE, "/kv/app/a", &json!(null)).await.expect(404);
    ask(&writer, Method::GET, "/kv/app/a", &json!(null)).await.expect(403);
    guarded.node.client.get("/kv/app/a").await.expect(401);
    guarded.node.stop().await;

    let dir = guarded.node.place.data_dir();
    let lines = audited(&dir, "writes");
    let said: Vec<_> = lines
        .iter()
        .map(|line| ["kind", "key", "method", "route"].map(|name| text(&line[name])))
        .collect();
    assert_eq!(
        said,
        [
            ["put", "app/a", "PUT", "/kv/{key}"],
            ["swap", "app/a", "POST", "/cas/{key}"],
            ["put", "app/b", "POST", "/txn"],
            ["delete", "app/a", "POST", "/txn"],
            ["put", "app/c", "POST", "/txn"],
            ["delete", "app/b", "DELETE", "/scan/{prefix}"],
            ["delete", "app/c", "DELETE", "/scan/{prefix}"],
        ]
    );
    for line in &lines {
        assert_eq!((&line["sub"], &line["jti"]), (&shown["sub"], &shown["jti"]), "{line}");
        assert_eq!(line["address"], "203.0.113.7");
    }
    let refused = audited(&dir, "refusals");
    let said = refused.iter().map(|line| (&line["status"], &line["jti"], &line["path"]));
    let path = &json!("/kv/app/a");
    let expected = [(&json!(403), &shown["jti"], path), (&json!(401), &json!(null), path)];
    assert_eq!(said.collect::<Vec<_>>(), expected);
    assert_eq!(mode(&dir.join("audit")), 0o700);
    for file in fs::read_dir(dir.join("audit")).unwrap() {
        let file = file.unwrap().path();
        let text = fs::read_to_string(&file).unwrap();
        assert!(!text.contains("my secret") && !text.contains(&writer), "{text}");
        assert_eq!(mode(&file), 0o600);
    }
}
