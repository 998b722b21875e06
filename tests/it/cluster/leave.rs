//! A node can leave without losing writes, and rejoin later.

use futures_util::future::join_all;
use serde_json::json;

use crate::support::command::{kvs, on};
use crate::support::{Node, SOON, Testbed, client::text, cluster::converged, ensure, eventually};

/// Waits until no node lists the one that is `gone`, or has a metric that would raise an alert.
async fn forget(nodes: &[Node], gone: &Node) {
    for node in nodes {
        eventually(SOON, "it is forgotten", async || {
            let metrics = node.client.get("/metrics").await.text();
            ensure(!metrics.contains(&gone.id), || format!("{} lists it", node.place.name))
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_dead_member_is_forgotten_once_it_is_replaced_or_removed() {
    let mut cluster = Testbed::clustered().detecting_failures().cluster(3).await;
    let mut old = cluster.nodes.remove(2);
    old.kill();
    let mut place = cluster.testbed.place("n3-again", &[&cluster.nodes[0]]);
    place.set("node.name", "n3");
    place.set("peer.cert", cluster.testbed.file("n3.pem"));
    place.set("peer.key", cluster.testbed.file("n3-key.pem"));
    cluster.nodes.push(place.start().await);
    forget(&cluster.nodes, &old).await;
    cluster.nodes[0].client.gauge_reaches("kvs_converged", 1).await;

    let mut new = cluster.nodes.remove(2);
    new.kill();
    let first = &cluster.nodes[0];
    first.shows(&new.id, "down").await;
    on(first, &["leave", "n3"]).failed(1, &["--force"]);
    on(first, &["leave", "n3", "--force"]).expect(0);
    forget(&cluster.nodes, &new).await;
    first.client.gauge_reaches("kvs_converged", 1).await;
    let site = on(first, &["-o", "json", "site", "add", "van", "--read", ""]).expect(0).json();
    assert_eq!(site["hubs"].as_array().map(Vec::len), Some(2));
    first.shows(&new.restart().await.id, "alive").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_replicates_before_it_leaves_and_rejoins_with_its_id() {
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let mut cluster = testbed.cluster(3).await;
    cluster.synced().await;
    let mut last = cluster.nodes.remove(2);
    for number in 0..50 {
        last.client.put(&format!("/kv/{number}"), "x").await.expect(201);
    }
    assert_eq!(last.client.cluster().await["unreplicated"], 50);
    let said = kvs(["leave", "n3", "--url", last.client.url()]).expect(0).text();
    assert!(said.contains("left the cluster"), "{said}");
    assert_eq!(last.ended(SOON).await, 0);
    let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    forget(&cluster.nodes, &last).await;
    first.client.sync().await;
    for number in 0..50 {
        first.client.get(&format!("/kv/{number}")).await.expect(200);
    }
    first.client.delete("/kv/0").await.expect(200);
    first.client.sync().await;
    // Its directory still contains the deleted value.
    let id = last.id.clone();
    let last = last.restart().await;
    assert_eq!(last.id, id);
    converged(&[first, second, &last], SOON).await;
    last.client.get("/kv/0").await.refused(404, "key_not_found");
    last.client.put("/kv/51", "x").await.expect(201);
}

#[tokio::test]
#[ignore = "slow"]
async fn leaving_with_unreplicated_writes_requires_force() {
    let mut cluster = Testbed::clustered().detecting_failures().cluster(2).await;
    cluster.nodes[0].kill();
    let node = &cluster.nodes[1];
    node.client.put("/kv/a", "x").await.expect(201);
    let refused = node.client.post_json("/cluster/leave", &json!({"name": "n2"})).await;
    let refused = refused.refused(409, "not_replicated");
    assert!(text(&refused.json()["detail"]).contains("--force"), "{}", refused.text());
    for wrong in [json!({"name": "n2", "force": 1}), json!({"name": "n1"})] {
        node.client.post_json("/cluster/leave", &wrong).await.refused(400, "bad_request");
    }
    // The node keeps serving.
    node.client.put("/kv/b", "x").await.expect(201);
    let said = kvs(["leave", "n2", "--force", "-o", "json", "--url", node.client.url()]).expect(0);
    assert_eq!(said.json(), json!({"superseded": 0}));
    assert_eq!(cluster.nodes[1].ended(SOON).await, 0);
}

/// Asks all `nodes` to leave at once, and checks that one of them stays and takes writes.
async fn one_stays(nodes: &[Node], path: &str) {
    let leave = async |node: &Node| {
        node.client.post_json("/cluster/leave", &json!({"name": node.place.name})).await
    };
    let answers = join_all(nodes.iter().map(leave)).await;
    let refused = nodes.iter().zip(answers).find(|(_, answer)| answer.status != 200);
    let (node, answer) = refused.expect("one of them is refused");
    answer.refused(409, "not_replicated");
    node.client.put(path, "y").await.expect(200);
}

#[tokio::test]
#[ignore = "slow"]
async fn two_voters_of_three_cannot_leave_at_once() {
    let cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].init_quorum().await;
    for node in &cluster.nodes {
        node.sees_all_vote().await;
    }
    cluster.nodes[0].client.put("/kv/strong/a", "x").await.expect(201);
    // Whoever proposes a write accepts it too, and so knows that strong keys are in use.
    for node in &cluster.nodes[1..] {
        node.client.put("/kv/strong/a", "x").await.expect(200);
    }
    one_stays(&cluster.nodes[1..], "/kv/strong/a").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn two_nodes_cannot_leave_their_writes_to_each_other() {
    let cluster = Testbed::clustered().cluster(3).await;
    cluster.nodes[0].client.put("/kv/a", "x").await.expect(201);
    cluster.nodes[1].reads("/kv/a", "x").await;
    // Both wait for the third until it is marked down, so their handovers overlap.
    cluster.nodes[2].pause();
    one_stays(&cluster.nodes[..2], "/kv/a").await;
}
