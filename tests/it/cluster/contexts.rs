//! Deleted values must stay deleted after their tombstones are dropped, even if an offline node
//! returns. Also covers very large contexts.

use kvs_core::model::Dot;
use kvs_core::proto::wire::{Push, Pushed};
use kvs_runtime::clock::Clock;
use rand::RngExt;
use serde_json::{Value, json};

use crate::support::client::text;
use crate::support::peer::{Peer, pushed, record};
use crate::support::{Cluster, Node, SOON, Testbed, ensure, eventually};

const DELETED: usize = 1_000;

/// Writes `count` values under `prefix`.
async fn fill(node: &Node, prefix: &str, count: usize) {
    let put = |n| json!({"put": {"key": format!("{prefix}/{n}"), "data": n}});
    for puts in (0..count).map(put).collect::<Vec<_>>().chunks(1_000) {
        let txn = json!({"compare": [], "success": puts, "failure": []});
        node.client.post_json("/txn", &txn).await.expect(200);
    }
}

async fn items(node: &Node, route: &str) -> Vec<Value> {
    let page = node.client.get(&format!("{route}?limit=1000")).await.expect(200).json();
    page["items"].as_array().expect("items").clone()
}

/// Waits until each of `nodes` has `keys` live values and no dead record.
async fn drop_the_dead(nodes: &[Node], keys: usize) {
    eventually(SOON, "the dead records are dropped", async || {
        for node in nodes {
            let view = node.client.cluster().await;
            ensure(view["keys"] == keys && view["tombstones"] == 0, || view.to_string())?;
        }
        Ok(())
    })
    .await;
}

/// Starts three nodes with the key `kept` and many keys under `gone`, half of them written by n3.
async fn three() -> Cluster {
    let testbed = Testbed::clustered().dropping_tombstones().detecting_failures();
    let cluster = testbed.set("gossip.forget_after", "1s").cluster(3).await;
    cluster.nodes[0].client.put("/kv/kept", "x").await.expect(201);
    fill(&cluster.nodes[0], "gone/n1", DELETED / 2).await;
    fill(&cluster.nodes[2], "gone/n3", DELETED / 2).await;
    cluster.converged().await;
    cluster
}

/// Deletes the `gone` prefix and writes `later` on the last node, then waits for the tombstones to
/// be dropped.
async fn delete_for_good(nodes: &[Node]) {
    let client = &nodes.last().expect("a node").client;
    assert_eq!(client.delete("/scan/gone").await.expect(200).json()["deleted"], DELETED);
    client.put("/kv/later", "x").await.expect(201);
    drop_the_dead(nodes, 2).await;
}

/// Starts a node on stale data and writes `own` to it before it can reach any of the others.
async fn returns_with_a_write(cluster: &mut Cluster, start: impl Future<Output = Node>) {
    cluster.nodes.iter().for_each(Node::pause);
    let node = start.await;
    assert_eq!(items(&node, "/scan/gone").await.len(), DELETED, "its data is stale");
    node.client.put("/kv/own", "x").await.expect(201);
    cluster.nodes.iter().for_each(Node::resume);
    cluster.nodes.push(node);
}

/// Checks that all nodes end up with exactly `keys`.
async fn all_have(cluster: &Cluster, keys: &[&str]) {
    cluster.converged().await;
    for node in &cluster.nodes {
        let found: Vec<_> = items(node, "/scan/").await.iter().map(|i| text(&i["key"])).collect();
        assert_eq!(found, keys, "on {}", node.place.name);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_that_was_away_brings_its_new_writes_and_no_deleted_value() {
    let mut cluster = three().await;
    let mut away = cluster.nodes.remove(2);
    away.kill();
    delete_for_good(&cluster.nodes).await;
    let let_go = async |node: &Node| node.client.metric("kvs_let_go_total", &[]).await;
    let before = let_go(&cluster.nodes[0]).await;
    returns_with_a_write(&mut cluster, away.restart()).await;
    all_have(&cluster, &["kept", "later", "own"]).await;
    assert_eq!(let_go(&cluster.nodes[0]).await, before, "none returned even for a moment");
    assert!(cluster.metric("kvs_store_collected_total", &[]).await > 0);

    let back = &cluster.nodes[2];
    assert_eq!(let_go(back).await, DELETED as u64);
    for (writer, causal) in [("n1", "let_go"), ("n3", "unknown")] {
        let reports = items(back, &format!("/superseded/gone/{writer}")).await;
        assert_eq!(reports.len(), DELETED / 2);
        for report in reports {
            assert!(report["causal"] == causal && report["winner"].is_null(), "{report}");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn with_50_000_actors_an_opening_between_two_busy_nodes_stays_below_20_kb() {
    // Disable pushes so that every session starts with different contexts.
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let mut cluster = testbed.cluster(2).await;
    let mut rng = Clock::system().rng();
    let dots: Vec<_> = (0..50_000).map(|_| Dot::new(rng.random(), 1)).collect();
    let peer = Peer::connect(&cluster.testbed, "n9", &cluster.nodes[0]).await;
    for (n, replaced) in dots.chunks(1_000).enumerate() {
        // Each copy of the record names another write that it replaced.
        let record = pushed(record(&format!("old/{n}"), b"x"));
        let copy = |dot: &Dot| Pushed { replaced: Some(*dot), ..record.clone() };
        let records = replaced.iter().map(copy).collect();
        peer.send_push(&Push::Records { now: Clock::system().now(), records }).await;
        cluster.nodes[0].reads(&format!("/kv/old/{n}"), "x").await;
    }
    cluster.synced().await;
    cluster.replace(1, Node::kill_and_restart).await;
    cluster.converged().await;
    let [first, second] = &cluster.nodes[..] else { unreachable!("two nodes") };

    // The second node now knows these dots, so it ignores their records.
    let late = dots.iter().step_by(499).map(|dot| {
        let mut late = record(&format!("late/{}", dot.actor), b"x");
        late.header.dot = *dot;
        late
    });
    let peer = Peer::connect(&cluster.testbed, "n9", second).await;
    peer.push(late.chain([record("late/unseen", b"x")]).collect()).await;
    second.reads("/kv/late/unseen", "x").await;
    assert_eq!(items(second, "/scan/late").await.len(), 1);
    cluster.synced().await;

    let spent = async || first.client.metric("kvs_sync_context_bytes_total", &[]).await;
    for round in 0..5 {
        fill(first, &format!("first/{round}"), 100).await;
        fill(second, &format!("second/{round}"), 100).await;
        let before = spent().await;
        first.client.sync().await;
        let bytes = spent().await - before;
        println!("an opening took {bytes} bytes");
        assert!((1..20_000).contains(&bytes), "{bytes} bytes");
        first.client.get(&format!("/kv/second/{round}/99")).await.expect(200);
        second.client.get(&format!("/kv/first/{round}/99")).await.expect(200);
    }
}
