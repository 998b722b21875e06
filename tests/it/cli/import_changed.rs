//! `kvs import --changed`, which writes only what differs.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use super::commands::{on, on_with, write};
use crate::support::client::noise;
use crate::support::guarded::Guarded;
use crate::support::{Node, Testbed};

fn import(node: &Node, from: &str, input: &str) -> Value {
    let arguments = ["-o", "json", "import", "--changed", "--prefix", "p", from];
    on_with(node, &arguments, input.as_bytes()).expect(0).json()
}

fn counts(imported: u64, unchanged: u64) -> Value {
    json!({"imported": imported, "skipped": 0, "unchanged": unchanged})
}

async fn revisions(node: &Node, key: &str) -> usize {
    let history = node.client.get(&format!("/history/{key}")).await.expect(200).json();
    history["revisions"].as_array().expect("revisions").len()
}

#[tokio::test]
async fn only_files_with_other_bytes_or_another_type_are_written() {
    let node = Testbed::alone().node("n1", &[]).await;
    let home = tempfile::tempdir().expect("a directory");
    let dir = home.path().to_str().expect("text");
    let file = |name: &str, content: &[u8]| write(&home.path().join(name), content, 0o644);
    let mut large = noise(3 << 20, 1).to_vec();
    file("large", &large);
    file("empty", b"");
    for name in ["same.json", "same.html", "longer", "shorter", "retyped.txt", "deleted"] {
        file(name, b"12");
    }
    assert_eq!(import(&node, dir, ""), counts(8, 0));
    let writes = async || node.client.metric("kvs_store_writes_total", &[("kind", "write")]).await;
    let fingerprint = node.client.fingerprint().await;
    assert_eq!(import(&node, dir, ""), counts(0, 8));
    assert_eq!(writes().await, 8);

    *large.last_mut().expect("a byte") ^= 1;
    file("large", &large);
    file("longer", b"123");
    file("shorter", b"1");
    let planned = on(&node, &["import", "--changed", "--dry-run", "--prefix", "p", dir]);
    let planned = planned.expect(0).text();
    assert!(planned.contains("p/longer") && !planned.contains("p/same"), "{planned}");
    assert!(planned.ends_with("would import 3 records, 0 skipped, 5 unchanged\n"), "{planned}");
    assert_eq!(node.client.fingerprint().await, fingerprint);

    let csv = [("content-type", "text/csv")];
    node.client.send(Method::PUT, "/kv/p/retyped.txt", &csv, "12").await.expect(200);
    node.client.delete("/kv/p/deleted").await.expect(200);
    assert_eq!(import(&node, dir, ""), counts(5, 3));
    for name in ["large", "longer", "shorter", "deleted"] {
        let stored = node.client.get(&format!("/kv/p/{name}")).await.expect(200).body;
        assert!(stored == fs::read(home.path().join(name)).expect("a file"), "{name}");
    }
    assert_eq!(import(&node, dir, ""), counts(0, 8));
    assert_eq!(revisions(&node, "p/same.json").await, 1);
}

#[tokio::test]
async fn a_new_lifetime_is_applied_without_a_new_revision() {
    let node = Testbed::alone().node("n1", &[]).await;
    let load = |life: &str| import(&node, "-", &format!(r#"{{"key":"a","data":1{life}}}"#));
    let expiry = async || {
        let response = node.client.get("/kv/p/a").await.expect(200);
        response.header("kvs-expires-at").map(str::to_owned)
    };
    assert_eq!(load(r#","ttl":"1h""#), counts(1, 0));
    let first = expiry().await.expect("an expiry");
    assert_eq!(load(r#","ttl":"keep""#), counts(0, 1));
    assert_eq!(load(&format!(r#","expires_at":"{first}""#)), counts(0, 1));
    assert_eq!(load(r#","ttl":"1h""#), counts(1, 0));
    assert!(expiry().await > Some(first), "each import renews a TTL");
    assert_eq!(load(r#","expires_at":"2100-06-01T00:00:00Z""#), counts(1, 0));
    assert!(expiry().await.is_some_and(|at| at.starts_with("2100")));
    assert_eq!(load(""), counts(1, 0));
    assert_eq!(expiry().await, None);
    assert_eq!(revisions(&node, "p/a").await, 1);
}

#[tokio::test]
async fn a_token_that_cannot_read_stops_the_import_before_it_writes() {
    let guarded = Guarded::new().await;
    let load = |scopes: &[&str]| {
        let token = guarded.token(scopes, "1h");
        let arguments = ["--token", &token, "import", "--changed", "-"];
        on_with(&guarded.node, &arguments, br#"{"key":"a","data":1}"#)
    };
    load(&["write:"]).failed(1, &["--changed has to read", "read:"]);
    let text = load(&["read:", "write:"]).expect(0).text();
    assert_eq!(text, "imported 1 record, 0 skipped, 0 unchanged\n");
}
