//! A node can leave without losing writes, and rejoin later.

use serde_json::json;

use crate::support::command::kvs;
use crate::support::{SOON, Site, client::text, cluster::converged};

#[tokio::test]
async fn a_node_replicates_before_it_leaves_and_rejoins_with_its_id() {
    let site = Site::clustered().set("sync.push", false).without_routine_sessions();
    let mut cluster = site.cluster(3).await;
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
    first.shows(&last.id, "stopped").await;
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
async fn leaving_with_unreplicated_writes_requires_force() {
    let mut cluster = Site::clustered().cluster(2).await;
    cluster.nodes[0].kill();
    let node = &cluster.nodes[1];
    node.client.put("/kv/a", "x").await.expect(201);
    let refused = node.client.post_json("/cluster/leave", &json!({"name": "n2"})).await;
    let refused = refused.refused(409, "not_replicated");
    assert!(text(&refused.json()["detail"]).contains("--force"), "{}", refused.text());
    for wrong in [json!({"name": "n2", "force": 1}), json!({"name": "n1", "force": true})] {
        node.client.post_json("/cluster/leave", &wrong).await.refused(400, "bad_request");
    }
    // The node keeps serving.
    node.client.put("/kv/b", "x").await.expect(201);
    let said = kvs(["leave", "n2", "--force", "-o", "json", "--url", node.client.url()]).expect(0);
    assert_eq!(said.json(), json!({"superseded": 0}));
    assert_eq!(cluster.nodes[1].ended(SOON).await, 0);
}
