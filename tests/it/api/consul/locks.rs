//! Sessions and locks on real nodes, in real time.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;

use super::{acquire, create_session, hold, pair, patient_site, three_voters};
use crate::support::{SOON, ensure, eventually};

#[tokio::test]
async fn a_lock_has_one_holder_through_all_nodes() {
    let nodes = three_voters("60s").await.nodes;
    let mut rivals = Vec::new();
    for node in nodes.iter().chain(&nodes) {
        rivals.push((&node.client, create_session(&node.client, &json!({})).await));
    }
    for turn in 1..=20 {
        let race = rivals.iter().map(|(client, session)| acquire(client, "strong/job", session));
        let won = join_all(race).await;
        assert_eq!(won.iter().filter(|won| **won).count(), 1, "{won:?}");
        assert_eq!(pair(&nodes[0].client, "strong/job").await["LockIndex"], turn);
        let (client, winner) = &rivals[won.iter().position(|won| *won).unwrap()];
        let released = client.put(&format!("/v1/kv/strong/job?release={winner}"), "").await;
        assert_eq!(released.text(), "true");
    }
}

#[tokio::test]
async fn the_keys_of_an_ended_session_go_at_once_and_keep_their_delay() {
    let node = patient_site().node("n1", &[]).await;
    let client = &node.client;
    let holder = create_session(client, &json!({"Behavior": "delete", "LockDelay": "60s"})).await;
    let keys = ["strong/a", "strong/tree/b", "strong/web/1/x", "strong/web/1/y"];
    for key in keys {
        assert!(acquire(client, key, &holder).await, "{key}");
    }
    let folders = "/v1/kv/strong/web/?keys&separator=/";
    assert_eq!(client.get(folders).await.json(), json!(["strong/web/1/"]));

    client.put(&format!("/v1/session/destroy/{holder}"), "").await.expect(200);
    assert_eq!(client.delete("/v1/kv/strong/a").await.text(), "true");
    assert_eq!(client.delete("/v1/kv/strong/tree?recurse").await.text(), "true");
    client.get(folders).await.expect(404);
    let next = create_session(client, &json!({})).await;
    for key in keys {
        assert!(!acquire(client, key, &next).await, "{key}");
    }
}

#[tokio::test]
async fn a_holder_is_told_when_its_node_loses_the_majority() {
    let nodes = three_voters("10s").await.nodes;
    let client = &nodes[2].client;
    let holder = create_session(client, &json!({})).await;
    assert!(acquire(client, "strong/job", &holder).await);
    nodes[2].reads("/v1/kv/strong/job?stale&raw", "").await;
    let (_, monitor) = hold(client, "strong/job?consistent").await;
    nodes[0].pause();
    nodes[1].pause();
    let message = monitor.await.unwrap().expect(500).text();
    assert!(message.starts_with("No cluster leader"), "{message}");
    assert_eq!(pair(client, "strong/job?stale").await["Session"], holder);
}

#[tokio::test]
async fn a_lock_passes_on_after_twice_the_ttl_and_the_delay() {
    let mut nodes = three_voters("60s").await.nodes;
    let client = &nodes[0].client.clone();
    // This session is the older one, so only its renewals let it outlast the holder.
    let next = create_session(client, &json!({"TTL": "10s"})).await;
    let renewal = format!("/v1/session/renew/{next}");
    let began = Instant::now();
    let holder = create_session(&nodes[2].client, &json!({"TTL": "10s", "LockDelay": "2s"})).await;
    assert!(acquire(&nodes[2].client, "strong/job", &holder).await);
    let (_, mut held) = hold(client, "strong/job?consistent").await;
    nodes[2].kill();

    let freed = loop {
        nodes[1].client.put(&renewal, "").await.expect(200);
        if let Ok(answer) = tokio::time::timeout(Duration::from_secs(1), &mut held).await {
            break answer.unwrap().expect(200);
        }
    };
    assert_eq!(freed.json()[0].get("Session"), None);
    assert!(began.elapsed() >= Duration::from_secs(20));
    eventually(SOON, "the delay is over", async || {
        ensure(acquire(client, "strong/job", &next).await, String::new)
    })
    .await;
    assert!(began.elapsed() >= Duration::from_secs(22));
    let sessions = client.get("/scan/strong/.consul/sessions?consistency=quorum").await.json();
    assert_eq!(sessions["items"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn a_session_expires_after_a_restart() {
    let node = patient_site().node("n1", &[]).await;
    let holder = create_session(&node.client, &json!({"TTL": "10s", "Behavior": "delete"})).await;
    assert!(acquire(&node.client, "strong/job", &holder).await);
    let node = node.kill_and_restart().await;
    let index = &pair(&node.client, "strong/job").await["ModifyIndex"];
    node.client.get(&format!("/v1/kv/strong/job?index={index}&wait=50s")).await.expect(404);
}
