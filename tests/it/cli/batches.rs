//! `kvs import`, `kvs get` and `kvs del` with many keys.

use serde_json::json;

use crate::support::client::noise;
use crate::support::command::{on, on_with};
use crate::support::guarded::Guarded;
use crate::support::{Node, Testbed};

async fn single_requests(node: &Node) -> u64 {
    node.client.metric("kvs_http_requests_total", &[("route", "/kv/{key}")]).await
}

/// Runs each command on `count` keys, and returns how many requests were for a single key.
async fn import_get_and_delete(node: &Node, count: usize) -> u64 {
    let keys: Vec<_> = (0..count).map(|n| format!("k/{n}")).collect();
    let line = |key: &String, text: &str| json!({ "key": key, "text": text }).to_string() + "\n";
    let lines: String = keys.iter().map(|key| line(key, key)).collect();
    let import = |options: &[&str], lines: &str| {
        let words = [&["-o", "json", "import", "-"], options].concat();
        on_with(node, &words, lines.as_bytes()).expect(0).json()
    };
    // The last line for a key wins.
    assert_eq!(import(&[], &(line(&keys[1], "first") + &lines))["imported"], count + 1);
    assert_eq!(import(&["--changed"], &lines)["unchanged"], count);
    assert_eq!(import(&["--changed", "--dry-run"], &lines)["unchanged"], count);
    assert_eq!(import(&["--if-absent"], &lines)["kept"], count);

    let keys: Vec<_> = keys.iter().map(String::as_str).collect();
    let with_missing = |command| on(node, &[&[command, "none"], &keys[..]].concat());
    let got = with_missing("get").expect(1);
    assert!(got.err.contains("no such key: none") && got.text() == keys.join("\n") + "\n");
    let deleted = with_missing("del").expect(1).text();
    assert!(deleted.lines().map(|line| line.split(' ').nth(1).unwrap()).eq(keys), "{deleted}");
    assert_eq!(node.client.cluster().await["keys"], 0);
    single_requests(node).await
}

#[tokio::test]
async fn many_keys_share_their_requests_unless_the_node_refuses_that() {
    let node = Testbed::alone().node("n1", &[]).await;
    assert_eq!(import_get_and_delete(&node, 1100).await, 0);
    let strict = Testbed::alone().set("limits.txn_operations_max", 2).node("n1", &[]).await;
    assert_ne!(import_get_and_delete(&strict, 20).await, 0);
}

#[tokio::test]
async fn a_batch_prints_what_single_requests_would() {
    let node = Testbed::alone().set("limits.body_bytes_max", 1 << 20).node("n1", &[]).await;
    node.client.put_json("/kv/json", " {\"a\":\n1.0} ").await.expect(201);
    node.client.put("/kv/bytes?ttl=1h", noise(100, 1)).await.expect(201);
    node.client.put("/kv/large", noise(2 << 20, 2)).await.expect(201);
    let keys = ["json", "large", "bytes", "json"];
    for (format, end) in [("text", "\n"), ("json", "")] {
        let get = |keys: &[&str]| on(&node, &[&["-o", format, "get"], keys].concat()).expect(0).out;
        let each = keys.map(|key| [get(&[key]), end.into()].concat());
        assert!(get(&keys) == each.concat(), "{format}");
    }
}

#[tokio::test]
async fn a_forbidden_key_does_not_keep_the_others_from_being_deleted() {
    let guarded = Guarded::new().await;
    let token = guarded.token(&["read:app", "write:app"], "1h");
    let run = |words: &[&str]| on(&guarded.node, &[&["--token", &token], words].concat());
    run(&["put", "app/a", "x"]).expect(0);
    let ended = run(&["del", "other", "app/a"]).expect(1);
    assert!(ended.err.contains("write:other") && ended.text().starts_with("deleted app/a"));
}
