//! Sessions and locks on real nodes, in real time.

use futures_util::future::join_all;
use serde_json::json;

use super::{acquire, create_session, hold, pair, three_voters};
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

#[tokio::test]
#[ignore = "slow"]
async fn a_lock_has_one_holder_through_all_nodes() {
    let nodes = three_voters(Testbed::clustered()).await.nodes;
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
    let node = Testbed::alone().node("n1", &[]).await;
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
async fn many_held_keys_take_few_reads_and_show_no_holder_that_has_ended() {
    let node = Testbed::alone().node("n1", &[]).await;
    let client = &node.client;
    let mut held = Vec::new();
    for number in 10..50 {
        let (key, session) =
            (format!("strong/@g/{number}"), create_session(client, &json!({})).await);
        assert!(acquire(client, &key, &session).await);
        held.push((key, Some(session)));
    }
    let gets =
        json!(Vec::from_iter(held.iter().map(|it| json!({"KV": {"Verb": "get", "Key": it.0}}))));
    let holders = async |is_txn| -> Vec<_> {
        let pairs = if is_txn {
            let results = client.put("/v1/txn", gets.to_string()).await.expect(200).json();
            results["Results"].as_array().unwrap().iter().map(|it| it["KV"].clone()).collect()
        } else {
            client.get("/v1/kv/strong/?recurse").await.expect(200).json()
        };
        pairs
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["Session"].as_str().map(String::from))
            .collect()
    };
    let reads = async || client.metric("kvs_quorum_requests_total", &[("kind", "read")]).await;
    for (place, is_txn) in [(3, true), (7, false)] {
        let before = reads().await;
        holders(is_txn).await;
        let taken = reads().await - before;
        assert!(taken < 20, "{taken} reads");

        let ended = held[place].1.take().unwrap();
        client.put(&format!("/v1/session/destroy/{ended}"), "").await.expect(200);
        assert_eq!(holders(is_txn).await, Vec::from_iter(held.iter().map(|it| it.1.clone())));
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_holder_is_told_when_its_node_loses_the_majority() {
    let nodes = three_voters(Testbed::clustered().set("quorum.timeout", "10s")).await.nodes;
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
#[ignore = "slow"]
async fn a_session_expires_after_a_restart() {
    let node = Testbed::alone().node("n1", &[]).await;
    let holder = create_session(&node.client, &json!({"TTL": "10s", "Behavior": "delete"})).await;
    assert!(acquire(&node.client, "strong/job", &holder).await);
    let node = node.kill_and_restart().await;
    let index = &pair(&node.client, "strong/job").await["ModifyIndex"];
    node.client.get(&format!("/v1/kv/strong/job?index={index}&wait=50s")).await.expect(404);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_session_may_name_another_member() {
    let nodes = three_voters(Testbed::clustered()).await.nodes;
    let (client, other) = (&nodes[0].client, &nodes[1].place.name);
    nodes[0].shows(&nodes[1].id, "alive").await;
    let id = create_session(client, &json!({ "Node": other })).await;
    let listed = client.get(&format!("/v1/session/node/{other}")).await.json();
    assert_eq!([&listed[0]["ID"], &listed[0]["Node"]], [&json!(id), &json!(other)]);
}

/// Waits until stale reads say that the node is in contact, or that it is not.
async fn admits_contact(node: &Node, paths: &[&str], has_contact: bool) {
    for path in paths {
        eventually(SOON, path, async || {
            let answer = node.client.get(path).await;
            let said = ["x-consul-knownleader", "x-consul-lastcontact"].map(|it| answer.header(it));
            let millis = said[1].and_then(|it| it.parse::<u64>().ok());
            let is_right = said[0] == Some(&has_contact.to_string())
                && millis.is_some_and(|it| (it == 0) == has_contact);
            ensure(is_right, || format!("{said:?}"))
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stale_read_admits_that_its_node_is_cut_off() {
    let mut nodes = three_voters(Testbed::clustered()).await.nodes;
    let shop = site::start(&nodes[0], "shop", &["--read", "app"]).await;
    let paths = ["/v1/kv/app/a?stale", "/v1/kv/strong/?stale&recurse", "/v1/session/list?stale"];
    admits_contact(&nodes[0], &paths, true).await;
    admits_contact(&shop, &paths[..1], true).await;
    nodes[1].stop().await;
    nodes[2].stop().await;
    admits_contact(&nodes[0], &paths, false).await;
    nodes[0].stop().await;
    admits_contact(&shop, &paths[..1], false).await;
}
