//! Tests for scans, histories and lost writes.

use std::sync::Arc;

use serde_json::{Value, json};
use uuid::Uuid;

use super::rig;
use crate::ops::Ops;
use kvs_core::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, NodeId, Prefix, Record, Timestamp, Version,
};
use kvs_store::memory::Memory;
use kvs_store::testing::write_header;
use kvs_store::{Change, Lifetime, Write};

/// A newer write from another node, concurrent with `lost`.
fn winner(lost: &Header, body: Option<&'static [u8]>) -> Record {
    let origin = NodeId::from_u128(9);
    let timestamp = lost.version.timestamp.next();
    let header = Header {
        version: Version { timestamp, origin_joined_at: Timestamp::ZERO, uuid: Uuid::from_u128(5) },
        dot: Dot::new(9, lost.dot.counter.get()),
        origin,
        parent: None,
        ancestry: Ancestry::default(),
        expires_at: None,
        content: body.map_or(Content::Tombstone, |b| Content::value(ContentType::json(), b)),
    };
    Record { header, body: body.unwrap_or_default().into() }
}

/// Writes `value`, then merges a write that supersedes it.
pub(super) async fn lose(ops: &Ops, key: &str, value: &str, body: Option<&'static [u8]>) {
    let put = Change::put(ContentType::json(), value.to_owned().into(), Lifetime::Unbounded);
    let key = Key::parse(key).unwrap();
    let store = &ops.handles().store;
    // The examples of the API description name this write.
    let uuid = "6f3c9a52-7c3c-4b6f-9d11-0f5f0c2b9a10".parse().ok();
    let write = Write { key: key.clone(), change: put, conditions: Vec::new(), uuid };
    let lost = write_header(store, write).await;
    store.sessions().apply(vec![(key, winner(&lost, body))]).await.unwrap();
}

async fn get(ops: &Arc<Ops>, path: &str) -> Value {
    rig::json(rig::send(ops, rig::request("GET", path, "")).await).await
}

#[tokio::test]
async fn a_report_shows_both_writes_and_a_page_leads_to_the_next() {
    let ops = rig::ops(Arc::new(Memory::default()), |config| config.limits.body_bytes_max = 5000);
    for number in 0..5 {
        lose(&ops, &format!("app/{number}"), &format!("[{number}]"), Some(b"{\"won\" : 1}")).await;
    }
    lose(&ops, "large", &format!("\"{}\"", "x".repeat(6000)), None).await;
    let all = get(&ops, "/superseded/").await;
    assert_eq!(all["items"].as_array().unwrap().len(), 5, "the large one gets its own page");
    let first = &all["items"][0];
    assert_eq!(first["lost"]["data"], serde_json::json!([0]));
    assert_eq!(first["winner"]["data"], serde_json::json!({ "won": 1 }));
    assert_eq!((&first["key"], &first["causal"]), (&"app/0".into(), &"concurrent".into()));
    assert!(first.get("txn").is_none() && first["at"].as_str().unwrap().ends_with('Z'));
    let next = all["next"].as_str().unwrap();
    let last = get(&ops, &format!("/superseded?since={next}")).await;
    assert_eq!(last["items"][0]["lost"]["size"], 6002);
    assert_eq!(last["items"][0]["winner"]["deleted"], true);
    assert!(last["items"][0]["winner"].get("size").is_none());
    let next = last["next"].as_str().unwrap();
    let none = get(&ops, &format!("/superseded?since={next}")).await;
    assert_eq!(none["items"], serde_json::json!([]));
    assert_eq!((&none["next"], &none["truncated"]), (&last["next"], &false.into()));
    let some = get(&ops, "/superseded/app?limit=2").await;
    assert_eq!(some["items"].as_array().unwrap().len(), 2);
    let exact = get(&ops, "/superseded/app/?limit=1&exact=true").await;
    assert_eq!(exact["items"][0]["winner"]["data"], serde_json::json!({ "won": 1 }));
    // Another node's cursor restarts the listing, which misses nothing.
    let other = get(&ops, "/superseded?since=0123456789abcdef-3_0123456789abcdef-1").await;
    assert_eq!((other["items"].as_array().unwrap().len(), &other["truncated"]), (5, &false.into()));
}

#[tokio::test]
async fn invalid_parameters_are_rejected_before_the_store_is_read() {
    let ops = rig::ops(Arc::new(Memory::default()), |config| {
        config.revision_history_enabled = false;
    });
    let both = format!("/history/k?limit=5&uuid={}", Uuid::nil());
    for (path, code) in [
        ("/superseded?since=x-1", "bad_cursor"),
        ("/superseded?since=0123456789abcdef-", "bad_cursor"),
        ("/superseded?since=0123456789ABCDEF-1", "bad_cursor"),
        ("/superseded?after=x", "unknown_field"),
        // Not base64, the prefix itself, padded, not a key, a directory, another prefix.
        ("/scan/a?after=!", "bad_cursor"),
        ("/scan/a?after=YQ", "bad_cursor"),
        ("/scan/a?after=YS9i=", "bad_cursor"),
        ("/scan/a?after=YS8v", "bad_cursor"),
        ("/scan/a?after=YS9iLw", "bad_cursor"),
        ("/scan/a?after=Yi9j", "bad_cursor"),
        ("/history/", "bad_key"),
        ("/history/k?uuid", "bad_request"),
        ("/history/k?uuid=x", "bad_request"),
        (&both, "bad_request"),
        ("/history/k", "feature_disabled"),
    ] {
        assert_eq!(get(&ops, path).await["code"], code, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_page_never_shows_half_of_a_transaction_across_many_tombstones() {
    let ops = rig::ops(Arc::new(Memory::default()), |_| {});
    let txn = async |ops: &Arc<Ops>, operations: Vec<Value>| {
        let body = json!({ "success": operations }).to_string();
        assert_eq!(rig::send(ops, rig::request("POST", "/txn", body)).await.status(), 200);
    };
    let put = |key: &str| json!({ "put": { "key": key, "data": 1 } });
    let delete = |key: &str| json!({ "delete": { "key": key } });
    let between: Vec<_> = (0..1000).map(|n| format!("p/m{n}")).collect();
    txn(&ops, between.iter().map(|key| put(key)).collect()).await;
    txn(&ops, between.iter().map(|key| delete(key)).chain([put("p/a")]).collect()).await;
    let mover = async {
        for _ in 0..300 {
            txn(&ops, vec![delete("p/a"), put("p/z")]).await;
            txn(&ops, vec![delete("p/z"), put("p/a")]).await;
        }
    };
    let scanner = async {
        loop {
            let page = ops.handles().store.scan(&Prefix::all(), None, 10, None).await.unwrap();
            assert_eq!(page.items.len(), 1, "{page:?}");
        }
    };
    tokio::select! {
        biased;
        () = mover => {}
        () = scanner => {}
    }
}
