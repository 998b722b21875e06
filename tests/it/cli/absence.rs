//! What operators and watchers see while a member is away, and when it returns.

use serde_json::{Value, json};

use super::commands::on;
use crate::support::cluster::converged;
use crate::support::{Events, Node, SOON, Testbed, ensure, eventually};

/// Waits until `node` reports that its only peer is missing `count` writes. `node` must sort last
/// by name.
async fn is_ahead_by(node: &Node, count: u64) {
    eventually(SOON, "the writes are counted", async || {
        let shown = node.client.cluster().await;
        let is_right = shown["unreplicated"] == count && shown["members"][0]["unseen"] == count;
        ensure(is_right, || shown.to_string())
    })
    .await;
}

#[tokio::test]
async fn status_counts_what_a_member_has_missed_since_it_left() {
    let testbed = Testbed::clustered();
    let stays = testbed.node("n2", &[]).await;
    let mut leaves = testbed.node("n1", &[&stays]).await;
    leaves.serves().await;
    stays.client.put("/kv/shared", "x").await.expect(201);
    is_ahead_by(&stays, 0).await;
    let before = stays.client.cluster().await["node"]["fingerprint_at"].clone();

    on(&stays, &["leave", "n1"]).failed(1, &["this node is n2"]);
    leaves.stop().await;
    stays.shows(&leaves.id, "stopped").await;
    for key in ["/kv/a", "/kv/b", "/kv/c"] {
        stays.client.put(key, "x").await.expect(201);
    }
    is_ahead_by(&stays, 3).await;
    let since = async || stays.member(&leaves.id).await.expect("listed")["since"].clone();
    let stopped_at = since().await;
    assert!(stopped_at.as_str() > before.as_str(), "{stopped_at} is not after {before}");
    let status = on(&stays, &["status"]).expect(0).text();
    for part in ["; stopped: n1\n", "unreplicated     3\n", "n1 since 2", "not seen 3 writes"] {
        assert!(status.contains(part), "{part} is missing: {status}");
    }
    assert!(stays.client.get("/metrics").await.text().contains("\nkvs_unreplicated_writes 3.0\n"));
    assert_eq!(since().await, stopped_at);

    let _back = leaves.restart().await;
    is_ahead_by(&stays, 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_value_that_is_let_go_is_a_delete_for_watchers_and_can_be_restored() {
    let testbed = Testbed::clustered().dropping_tombstones().set("gossip.forget_after", "1s");
    let stays = testbed.node("n1", &[]).await;
    let mut away = testbed.node("n2", &[&stays]).await;
    away.serves().await;
    let uuid = stays.client.put("/kv/app/k", "old").await.expect(201).uuid();
    converged(&[&stays, &away], SOON).await;
    let position = Events::open(away.http, "/watch/app", None).await.last_id;
    away.stop().await;
    stays.client.delete("/kv/app/k").await.expect(200);
    eventually(SOON, "the tombstone is dropped", async || {
        // Without a peer, tombstones only age when there are writes.
        stays.client.put("/kv/other", "x").await;
        let shown = stays.client.cluster().await;
        ensure(shown["tombstones"] == 0, || shown.to_string())
    })
    .await;

    let back = away.restart().await;
    let mut events = Events::open(back.http, "/watch/app", Some(&position)).await;
    let mut told = json!({});
    for _ in 0..2 {
        let event = events.next().await.expect("an event");
        told[event.name] = event.data;
    }
    assert_eq!((&told["delete"]["uuid"], &told["delete"]["deleted"]), (&json!(uuid), &json!(true)));
    let report = &told["superseded"];
    assert_eq!((&report["causal"], &report["winner"]), (&json!("let_go"), &Value::Null));
    // The list adds the names of the nodes.
    let mut named = report.clone();
    (named["member"], named["lost_by"]) = (json!("n2"), json!("n1"));
    assert_eq!(back.client.get("/superseded").await.json()["items"], json!([named]));
    back.client.get("/kv/app/k").await.refused(404, "key_not_found");

    on(&back, &["superseded", "--resolve", "app/k", "--keep", "lost"]).expect(0);
    converged(&[&stays, &back], SOON).await;
    assert_eq!(stays.client.get("/kv/app/k").await.text(), "old");
}
