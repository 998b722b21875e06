//! Sessions find and exchange the records that differ, and send little else.

use std::fmt::Write as _;

use serde_json::Value;

use crate::support::{Cluster, Node, SOON, Testbed, command::kvs_with, ensure, eventually, scale};

const BYTES_MAX: u64 = 20_000;

fn sum(answer: &Value, field: &str) -> u64 {
    let peers = answer["peers"].as_array().expect("peers");
    peers.iter().map(|peer| peer[field].as_u64().expect("a number")).sum()
}

/// Returns the node's total session traffic in both directions.
async fn session_bytes(node: &Node) -> u64 {
    node.client.metric("kvs_peer_bytes_total", &[("stream", "session")]).await
}

/// Starts two nodes with the same 20,000 records and pushes disabled.
async fn filled() -> Cluster {
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = testbed.set("storage.durability", "os").cluster(2).await;
    cluster.synced().await;
    let mut lines = String::new();
    let records = 20_000 * scale();
    for n in 0..records {
        // Spread the keys evenly over the key space.
        let name = blake3::hash(&n.to_le_bytes()).to_hex();
        let _ = writeln!(lines, r#"{{"key":"data/{}/{}","data":{n}}}"#, &name[..2], &name[2..18]);
    }
    let url = cluster.nodes[0].url().to_owned();
    let imported = kvs_with(["--url", &url, "-o", "json", "import", "-"], lines.as_bytes());
    assert_eq!(imported.expect(0).json()["imported"], records);
    cluster.synced().await;
    cluster.converged().await;
    for node in &cluster.nodes {
        assert_eq!(node.client.cluster().await["keys"], records);
    }
    cluster
}

#[tokio::test]
#[ignore = "slow"]
async fn one_difference_among_many_records_costs_less_than_20_000_bytes() {
    let cluster = filled().await;
    let (a, b) = (&cluster.nodes[0], &cluster.nodes[1]);
    let page = a.client.get("/scan/data/7f?limit=4").await.json();
    let path = |at: usize| format!("/kv/{}", page["items"][at]["key"].as_str().expect("a key"));
    // Identical nodes exchange only the opening messages.
    let idle = b.client.sync().await;
    assert_eq!((sum(&idle, "records_received"), sum(&idle, "records_sent")), (0, 0));
    assert!(sum(&idle, "bytes_sent") + sum(&idle, "bytes_received") < 1_200, "{idle}");
    // Start sessions from both sides. Test the delete last, because one node may drop the tombstone
    // before the other.
    let steps = [
        (b, "replaced", path(0)),
        (b, "added", "/kv/data/new-0".to_owned()),
        (a, "replaced", path(1)),
        (a, "added", "/kv/data/new-1".to_owned()),
        (b, "deleted", path(2)),
    ];
    for (driver, kind, path) in &steps {
        match *kind {
            "deleted" => a.client.delete(path).await.expect(200),
            "replaced" => a.client.put(path, "other").await.expect(200),
            _ => a.client.put(path, "new").await.expect(201),
        };
        let expected = a.client.get(path).await;
        let before = (session_bytes(a).await, session_bytes(b).await);
        let answer = driver.client.sync().await;
        let moved = if driver.id == b.id { "records_received" } else { "records_sent" };
        assert_eq!(sum(&answer, moved), 1, "{kind}: {answer}");
        let records = sum(&answer, "records_sent") + sum(&answer, "records_received");
        // The nodes cannot tell which version is newer until one has been sent.
        assert!(records <= if *kind == "added" { 1 } else { 2 }, "{kind}: {answer}");
        let told = sum(&answer, "bytes_sent") + sum(&answer, "bytes_received");
        assert!((1..BYTES_MAX).contains(&told), "{kind}: {answer}");
        for (node, before) in [(a, before.0), (b, before.1)] {
            eventually(SOON, "the node counts what the answer tells", async || {
                let counted = session_bytes(node).await - before;
                ensure(counted == told, || format!("{kind}: {counted} bytes: {answer}"))
            })
            .await;
        }
        let read = b.client.get(path).await;
        assert_eq!((read.status, &read.body), (expected.status, &expected.body), "{kind}");
    }
    cluster.converged().await;
    assert_eq!(a.client.fingerprint().await, b.client.fingerprint().await);
}

/// Each node has records that the other lacks, scattered across the key space.
#[tokio::test]
#[ignore = "slow"]
async fn one_session_exchanges_records_both_ways() {
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = testbed.cluster(2).await;
    cluster.synced().await;
    let (a, b) = (&cluster.nodes[0], &cluster.nodes[1]);
    for n in 1..=300 {
        let owner = if n % 3 == 0 { a } else { b };
        owner.client.put(&format!("/kv/{n}"), vec![b'x'; n * 10]).await.expect(201);
    }
    // A key that both nodes wrote.
    a.client.put("/kv/both", "first").await.expect(201);
    b.client.put("/kv/both", "second").await.expect(201);
    assert_ne!(a.client.fingerprint().await, b.client.fingerprint().await);
    assert_eq!(a.client.cluster().await["converged"], false);
    let answer = a.client.sync().await;
    assert_eq!((sum(&answer, "records_sent"), sum(&answer, "records_received")), (100, 201));
    for node in [a, b] {
        assert_eq!(node.client.get("/kv/both").await.text(), "second", "the later write");
        assert_eq!(node.client.cluster().await["keys"], 301);
    }
    // The report of the lost write is a new record, and these nodes push nothing.
    a.client.sync().await;
    assert_eq!(a.client.fingerprint().await, b.client.fingerprint().await);
    cluster.converged().await;
}

/// After a missed touch, a session from either side must not resend the value.
#[tokio::test]
#[ignore = "slow"]
async fn a_touch_of_a_large_value_that_a_node_missed_costs_headers() {
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = testbed.cluster(2).await;
    cluster.synced().await;
    let (a, b) = (&cluster.nodes[0], &cluster.nodes[1]);
    let large = crate::support::client::noise(16 << 20, 1);
    a.client.put("/kv/large", large.clone()).await.expect(201);
    a.client.sync().await;
    for driver in [a, b] {
        a.client.post("/touch/large?ttl=1h", "").await.expect(200);
        let answer = driver.client.sync().await;
        let told = sum(&answer, "bytes_sent") + sum(&answer, "bytes_received");
        assert!(told < BYTES_MAX, "{answer}");
        let (here, there) = (a.client.get("/kv/large").await, b.client.get("/kv/large").await);
        assert_eq!((here.status, here.header("etag")), (there.status, there.header("etag")));
        assert!(there.body == large && there.header("kvs-expires-at").is_some());
    }
    cluster.converged().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn large_values_go_over_sessions_too() {
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = testbed.cluster(2).await;
    let (a, b) = (&cluster.nodes[0], &cluster.nodes[1]);
    let large = crate::support::client::noise(16 << 20, 1);
    for key in ["1", "2", "3"] {
        a.client.put(&format!("/kv/{key}"), large.clone()).await.expect(201);
    }
    b.client.put("/kv/4", large.clone()).await.expect(201);
    a.client.sync().await;
    for node in [a, b] {
        for key in ["1", "2", "3", "4"] {
            assert!(node.client.get(&format!("/kv/{key}")).await.body == large, "{key}");
        }
    }
    cluster.converged().await;
}

/// A peer's last report can be stale, so matching fingerprints do not prove that it is in sync.
#[tokio::test]
async fn a_session_brings_what_was_written_since_the_last_report() {
    let testbed = Testbed::clustered().set("sync.push", false).without_routine_sessions();
    let cluster = testbed.cluster(2).await;
    cluster.synced().await;
    let (a, b) = (&cluster.nodes[0].client, &cluster.nodes[1].client);
    for n in 0..10 {
        a.put(&format!("/kv/{n}"), "new").await.expect(201);
        b.sync().await;
        b.get(&format!("/kv/{n}")).await.expect(200);
    }
}
