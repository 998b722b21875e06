//! Tests for `/sites`, for the lost-write reports that a hostile site may store, and for hiding
//! internal keys.

#![expect(clippy::disallowed_methods, reason = "the tests plant the sites' statuses")]

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};

use super::{listing, rig};
use crate::ops::Ops;
use kvs_cluster::peer::site_key;
use kvs_core::model::site::SiteNumber;
use kvs_core::model::{Key, NodeId, Timestamp};
use kvs_core::proto::wire;
use kvs_store::memory::Memory;
use kvs_store::{Causal, LostWrite};

async fn send(ops: &Arc<Ops>, method: &str, path: &str, body: &str) -> Value {
    rig::json(rig::send(ops, rig::request(method, path, body.to_owned())).await).await
}

async fn add_van(ops: &Arc<Ops>) -> SiteNumber {
    let body =
        json!({ "public_key": site_key(&[1; 32]).to_string(), "write": ["van"], "hubs": ["a"] });
    let site = send(ops, "PUT", "/sites/van", &body.to_string()).await;
    SiteNumber::within(NodeId::from_bytes(
        site["id"].as_str().unwrap().parse::<uuid::Uuid>().unwrap().into_bytes(),
    ))
}

fn entry(key: &str, value: impl Into<Bytes>) -> (Key, Option<Bytes>) {
    (Key::parse(key).unwrap(), Some(value.into()))
}

fn keys(page: &Value) -> Vec<&str> {
    page["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_mistake_is_explained_and_changes_no_site() {
    let ops = rig::hub();
    add_van(&ops).await;
    let before = send(&ops, "GET", "/sites", "").await;
    let same_key =
        json!({ "hubs": ["a"], "public_key": before["sites"][0]["public_key"] }).to_string();
    for (name, body, words) in [
        ("van", r#"{"read":[".kvs/sites"]}"#, "reserved"),
        ("van", r#"{"write":["a//b"]}"#, "empty segment"),
        ("van", r#"{"write":null}"#, "write"),
        ("van", r#"{"writes":[]}"#, "`write`"),
        ("van", r#"{"hubs":["udp://a"]}"#, "peer address"),
        ("van", r#"{"public_key":"00"}"#, "64 hex digits"),
        ("a%2Fb", "{}", "name"),
        ("bus", "{}", "public_key"),
        ("bus", &same_key, "used before"),
    ] {
        let problem = send(&ops, "PUT", &format!("/sites/{name}"), body).await;
        assert_eq!(problem["status"], 400, "{body}: {problem}");
        assert!(problem["detail"].as_str().unwrap().contains(words), "{problem}");
    }
    assert_eq!(send(&ops, "GET", "/sites", "").await, before);
    let alone = rig::ops(Arc::new(Memory::default()), |_| {});
    assert_eq!(send(&alone, "GET", "/sites", "").await["code"], "feature_disabled");
}

#[tokio::test]
async fn a_site_cannot_hide_reports_or_pass_off_forged_ones() {
    let ops = rig::hub();
    let store = &ops.handles().store;
    let place = add_van(&ops).await.lost_prefix();
    listing::lose(&ops, "config/a", "1", None).await;
    let real = send(&ops, "GET", "/superseded", "").await;
    let uuid = real["items"][0]["lost"]["uuid"].as_str().unwrap();
    send(&ops, "PUT", "/kv/sample", "forged").await;
    let mut lost = store.record_now(&Key::parse("sample").unwrap()).unwrap().unwrap();
    lost.header.version.uuid = uuid.parse().unwrap();
    let report = |name: &str, key: &str| {
        let report = LostWrite {
            key: Key::parse(key).unwrap(),
            at: Timestamp::ZERO,
            causal: Causal::Concurrent,
            in_txn: false,
            winner: None,
            lost: lost.clone(),
        };
        entry(&format!("{place}/{name}"), wire::encode(&report))
    };
    let garbage = entry(&format!("{place}/b"), "garbage");
    let stored =
        vec![garbage, report("c", ".kvs/sites/van"), report("d", "config/a"), report("e", "van/1")];
    store.hub().put_internal(stored).await.unwrap();
    let after = |page: &Value| format!("/superseded?since={}", page["next"].as_str().unwrap());
    let page = send(&ops, "GET", &after(&real), "").await;
    assert_eq!(keys(&page), ["config/a", "van/1"]);
    assert_eq!([0, 1].map(|n| page["items"][n]["unverified"] == true), [true, false]);
    assert_eq!(keys(&send(&ops, "GET", "/superseded/van", "").await), ["van/1"]);

    store.hub().put_internal(vec![report("a", "van/0")]).await.unwrap();
    let page = send(&ops, "GET", &after(&page), "").await;
    assert_eq!(keys(&page), ["van/0"], "a late report is found, although it sorts first");

    store
        .hub()
        .put_internal((0..1500).map(|n| report(&format!("f{n}"), "van/many")).collect())
        .await
        .unwrap();
    let page = send(&ops, "GET", &after(&page), "").await;
    assert_eq!((keys(&page).len(), &page["truncated"]), (995, &json!(true)));
    send(&ops, "DELETE", &format!("/superseded/van/many?uuid={uuid}"), "").await;
    let page = send(&ops, "GET", &after(&page), "").await;
    assert_eq!((keys(&page).len(), &page["truncated"]), (505, &json!(false)));

    send(&ops, "DELETE", &format!("/superseded/config/a?uuid={uuid}&site=van"), "").await;
    assert_eq!(send(&ops, "GET", "/superseded/config", "").await["items"], real["items"]);
    send(&ops, "DELETE", "/sites/van", "").await;
    let item = &send(&ops, "GET", "/superseded/van", "").await["items"][0];
    assert_eq!((&item["site"], &item["unverified"]), (&json!("van"), &json!(true)));
}

#[tokio::test]
async fn ranges_skip_the_internal_keys_and_none_of_their_neighbours() {
    let ops = rig::ops(Arc::new(Memory::default()), |_| {});
    let store = &ops.handles().store;
    let neighbours = [".kv", ".kvs-a", ".kvs0", "a/.kvs"];
    for key in neighbours {
        send(&ops, "PUT", &format!("/kv/{key}"), "1").await;
    }
    let tag = rig::send(&ops, rig::request("GET", "/ls", "")).await.headers()["etag"].clone();
    let internal = (0..300).map(|n| entry(&format!(".kvs/{n}"), "1")).chain([entry(".kvs", "1")]);
    store.hub().put_internal(internal.collect()).await.unwrap();
    assert_eq!(keys(&send(&ops, "GET", "/scan", "").await), neighbours);
    // This cursor is `.kvs/1`.
    assert_eq!(keys(&send(&ops, "GET", "/scan?after=Lmt2cy8x", "").await), neighbours[2..]);
    let mut delete = rig::request("DELETE", "/scan?all=true", "");
    delete.headers_mut().insert("if-match", tag);
    assert_eq!(rig::json(rig::send(&ops, delete).await).await, json!({ "deleted": 4 }));
    assert_eq!((store.counts().keys, store.counts().tombstones), (0, 4));
    store.check_invariants(true);
}
