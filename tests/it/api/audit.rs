//! Audit logging of writes and denied requests.

use std::collections::BTreeMap;
use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::client::{noise, text};
use crate::support::command::{kvs, mode, on};
use crate::support::guarded::{Guarded, make_key};
use crate::support::node::audited;
use crate::support::{Client, Testbed, site};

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

#[tokio::test]
#[ignore = "slow"]
async fn a_hub_logs_who_a_site_says_has_written_each_key_even_after_an_outage() {
    let mut hub = Testbed::clustered().set("audit.enabled", true).node("n1", &[]).await;
    on(&hub, &["quorum", "init", "n1", "--force"]).expect(0);
    let keys = tempfile::tempdir().unwrap();
    make_key(&keys, "shop");
    let key = keys.path().join("shop.key").display().to_string();
    let long = "ü".repeat(100);
    let tokens = ["ann", "bob", &long].map(|sub| {
        let new = ["token", "new", "--key", &key, "--expires", "1h", "--scope", "admin"];
        kvs(new.iter().chain(&["--sub", sub])).expect(0).text().trim().to_owned()
    });
    // The site keeps no log of its own.
    let join = site::add(&hub, "shop", &["--write", "shop", "--write", "strong/shop"]);
    let mut place = site::place("shop", &join);
    place.set("auth.keys_dir", keys.path().display().to_string());
    place.set("auth.allow_anonymous_write", true);
    place.guard(&tokens[0]);
    let shop = place.start().await;
    site::settled(&shop).await;
    let [ann, bob, cut] = tokens.map(|token| Client::new(shop.http).with_token(&token));

    // Each of these travels in another way.
    ann.put("/kv/shop/small", "1").await.expect(201);
    bob.put("/kv/shop/large", noise(100_000, 1)).await.expect(201);
    let put = json!({"put": {"key": "shop/txn", "text": "x".repeat(100_000)}});
    let other = json!({"put": {"key": "shop/txn2", "text": "x"}});
    cut.post_json("/txn", &json!({"success": [put, other]})).await.expect(200);
    bob.put("/kv/strong/shop/a", "1").await.expect(201);
    ann.put("/kv/shop/deleted", "1").await.expect(201);
    site::settled(&shop).await;

    // The overwritten write makes one unit of the backlog, which takes many frames.
    hub.stop().await;
    ann.put("/kv/shop/anonymous", "1").await.expect(201);
    let mut expected = BTreeMap::new();
    for (n, (client, sub)) in (0..200).zip([(&ann, "ann"), (&bob, "bob")].into_iter().cycle()) {
        client.put(&format!("/kv/shop/{n}"), "1").await.expect(201);
        expected.insert(format!("put shop/{n}"), json!(sub));
    }
    Client::new(shop.http).put("/kv/shop/anonymous", "2").await.expect(200);
    bob.delete("/kv/shop/deleted").await.expect(200);
    let shop = shop.kill_and_restart().await;
    let mut hub = hub.restart().await;
    site::settled(&shop).await;
    hub.stop().await;

    let cut = json!("ü".repeat(62) + "…");
    let others = [
        ("put shop/small", json!("ann")),
        ("put shop/large", json!("bob")),
        ("put shop/txn", cut.clone()),
        ("put shop/txn2", cut),
        ("put strong/shop/a", json!("bob")),
        ("put shop/deleted", json!("ann")),
        ("delete shop/deleted", json!("bob")),
        ("put shop/anonymous", Value::Null),
    ];
    expected.extend(others.map(|(write, sub)| (write.to_owned(), sub)));
    let mut lines = audited(&hub.place.data_dir(), "writes");
    lines.retain(|line| line["site"] == "shop");
    for line in &lines {
        assert!(line["sub"].is_null() && line["jti"].is_null(), "nothing is verified: {line}");
        assert_eq!(line["claimed_jti"].is_string(), line["key"] == "strong/shop/a", "{line}");
    }
    let write = |line: &Value| format!("{} {}", text(&line["kind"]), text(&line["key"]));
    let claims = lines.iter().map(|line| (write(line), line["claimed_sub"].clone()));
    assert_eq!(claims.collect::<BTreeMap<_, _>>(), expected);
}
