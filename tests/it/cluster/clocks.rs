//! Nodes with skewed clocks stop syncing, report the problem, and lose nothing once it is fixed.

use std::time::Duration;

use futures_util::future::join_all;
use kvs_core::model::Timestamp;
use kvs_core::model::member::StoreSummary;
use kvs_core::proto::merkle::Sum;
use kvs_core::proto::wire::{Request, Response};
use kvs_runtime::clock::Clock;
use reqwest::Method;

use crate::support::client::text;
use crate::support::command::{kvs, kvs_with};
use crate::support::node::{Place, Surroundings};
use crate::support::peer::{Peer, opening, push, record};
use crate::support::skew::{Skew, SkewedClock};
use crate::support::{Answer, Cluster, Node, SOON, Testbed, ensure, eventually};

const HOUR_MS: i64 = 3_600_000;
/// How long a clock stays wrong: enough for several sweeps and sessions.
const WRONG_FOR: Duration = Duration::from_secs(5);

/// Creates `count` clocks. Returns `None` if the C library cannot be built.
fn clocks_of(testbed: &Testbed, count: usize) -> Option<Vec<SkewedClock>> {
    let skew = Skew::build(testbed.file("").as_ref()).ok()?;
    Some((1..=count).map(|n| skew.clock(testbed.file(&format!("clock{n}")).as_ref())).collect())
}

/// Configures node `n` to use its own clock.
fn place(testbed: &Testbed, clocks: &[SkewedClock], n: usize, seeds: &[&Node]) -> Place {
    let mut place = testbed.place(&format!("n{n}"), seeds);
    let environment = clocks[n - 1].environment.clone();
    place.surround(Surroundings { environment, ..Surroundings::default() });
    place
}

/// Starts a cluster with one clock per node. Returns `None` if the C library cannot be built.
async fn cluster(count: usize) -> Option<(Cluster, Vec<SkewedClock>)> {
    cluster_at(Testbed::clustered().set("storage.tombstones_kept", "1s"), count).await
}

async fn cluster_at(testbed: Testbed, count: usize) -> Option<(Cluster, Vec<SkewedClock>)> {
    let clocks = clocks_of(&testbed, count)?;
    let place = |n: usize, seeds: &[&Node]| place(&testbed, &clocks, n, seeds);
    let first = place(1, &[]).start().await;
    let others: Vec<_> = (2..=count).map(|n| place(n, &[&first])).collect();
    let others = join_all(others.into_iter().map(|place| place.start())).await;
    let nodes = [first].into_iter().chain(others).collect();
    let cluster = Cluster { nodes, testbed };
    cluster.converged().await;
    Some((cluster, clocks))
}

fn skew_of_1970() -> i64 {
    10_000 - i64::try_from(Clock::system().now().micros() / 1_000).expect("a time")
}

/// The keys of the writes that the node has reported as superseded, sorted.
async fn reported(node: &Node) -> Vec<String> {
    let page = node.client.get("/superseded").await.expect(200).json();
    let items = page["items"].as_array().expect("a list");
    let mut keys: Vec<_> = items.iter().map(|item| text(&item["key"])).collect();
    keys.sort();
    keys
}

fn status(node: &Node) -> String {
    kvs(["--url", node.url(), "status"]).expect(0).text()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_whose_clock_disagrees_with_most_is_not_ready_and_says_why() {
    let Some((cluster, clocks)) = cluster_at(Testbed::clustered(), 3).await else {
        return;
    };
    let off = &cluster.nodes[2];
    off.serves().await;
    for (skew_ms, way) in [(HOUR_MS, "ahead of"), (-HOUR_MS, "behind")] {
        clocks[2].set(skew_ms);
        eventually(SOON, "it is not ready", async || {
            off.client.post("/cluster/sync", "").await.expect(200);
            let answer = off.client.get("/health/ready").await;
            ensure(answer.status == 503, || answer.text())
        })
        .await;
        let refused = off.client.get("/health/ready").await.refused(503, "syncing");
        let detail = text(&refused.json()["detail"]);
        assert!(detail.contains(way) && detail.contains("2 of its 2 live peers"), "{detail}");
        let readable = off.client.get("/health/readable").await.expect(200).json();
        assert_eq!(readable["unready"]["code"], "syncing");
        let shown = off.client.cluster().await;
        assert_eq!(text(&shown["node"]["clock_error"]), detail);
        assert!(status(off).contains("not ready        this node's clock is"));
        off.logs(&["WARN", "not ready", way]).await;
        eventually(SOON, "the metrics show it", async || {
            let skewed = off.client.metric("kvs_clock_skewed", &[]).await;
            ensure(skewed == 1, || skewed.to_string())
        })
        .await;
        // The other nodes can tell that their own clocks are right.
        for node in &cluster.nodes[..2] {
            node.cannot_sync_with(off, "clock").await;
            let member = node.member(&off.id).await.expect("a member");
            let shown = member["clock_skew_ms"].as_i64().expect("it is reached");
            assert!((shown - skew_ms).abs() < 60_000, "{shown}");
            node.serves().await;
            node.logs(&["WARN", "the clock of member n3", "this node's"]).await;
        }
        clocks[2].set(0);
        off.serves().await;
        off.logs(&["INFO", "this node's clock no longer looks wrong"]).await;
        cluster.synced().await;
    }
}

/// Tries to take a lock for an hour.
async fn lock(node: &Node, key: &str, holder: &'static str) -> Answer {
    let path = format!("/kv/{key}?ttl=1h");
    node.client.send(Method::PUT, &path, &[("if-none-match", "*")], holder).await
}

/// Checks that `written` is not dated in the future and has kept its one-hour TTL.
async fn has_sound_times(node: &Node, key: &str, written: &Answer) {
    let found = node.client.get(&format!("/kv/{key}?format=envelope")).await.expect(200);
    assert_eq!(found.uuid(), written.uuid());
    let expires_at = Timestamp::from_rfc3339(&text(&found.json()["expires_at"])).expect("a time");
    let now = Clock::system().now();
    let in_an_hour = now.plus(Duration::from_secs(3_600));
    assert!(found.timestamp() <= now.micros(), "{}", found.text());
    assert!(expires_at.distance(in_an_hour) < Duration::from_secs(300), "{}", found.text());
}

#[tokio::test]
#[ignore = "slow"]
async fn a_clock_two_hours_ahead_loses_no_value_and_no_lock() {
    let Some((mut cluster, clocks)) = cluster(3).await else { return };
    let (right, off) = (&cluster.nodes[0], &cluster.nodes[2]);
    let large = "x".repeat(100_000);
    right.client.put("/kv/plain", "x").await.expect(201);
    off.client.put("/kv/large?ttl=1h", large.clone()).await.expect(201);
    lock(off, "held", "first").await.expect(201);
    cluster.converged().await;

    clocks[2].set(2 * HOUR_MS);
    let wrong = tokio::time::sleep(WRONG_FOR);
    off.client.get("/kv/held").await.expect(404);
    let taken = off.client.put("/kv/taken?ttl=1h", "second").await.expect(201);
    off.client.put("/kv/from-off", "x").await.expect(201);
    right.client.put("/kv/from-right", "x").await.expect(201);
    right.cannot_sync_with(off, "clock").await;
    off.cannot_sync_with(right, "clock").await;
    wrong.await;
    right.client.get("/kv/from-off").await.refused(404, "key_not_found");
    off.client.get("/kv/from-right").await.refused(404, "key_not_found");
    lock(right, "held", "second").await.expect(412);

    clocks[2].set(0);
    lock(off, "held", "second").await.expect(412);
    let values = [("plain", "x"), ("large", &large), ("from-off", "x"), ("from-right", "x")];
    let all_is_there = async |cluster: &Cluster| {
        cluster.converged().await;
        for node in &cluster.nodes {
            for (key, value) in values.into_iter().chain([("held", "first")]) {
                let found = node.client.get(&format!("/kv/{key}")).await.expect(200);
                assert!(found.text() == value, "{key} on {}", node.place.name);
            }
            lock(node, "held", "second").await.expect(412);
            has_sound_times(node, "taken", &taken).await;
        }
    };
    all_is_there(&cluster).await;
    cluster.replace(2, Node::kill_and_restart).await;
    all_is_there(&cluster).await;
    let after = lock(&cluster.nodes[2], "after", "x").await.expect(201);
    has_sound_times(&cluster.nodes[2], "after", &after).await;
    cluster.nodes[0].client.put("/kv/from-off", "y").await.expect(200);
    cluster.nodes[2].reads("/kv/from-off", "y").await;
}

/// Replaces the first node's data with its backup, and leaves it stopped.
async fn restore(cluster: &mut Cluster) {
    cluster.nodes[0].stop().await;
    let data = cluster.nodes[0].place.data_dir();
    std::fs::remove_dir_all(&data).expect("the disk is lost");
    let backup = cluster.testbed.file("backups/copy");
    kvs(["restore", &backup, "--data-dir", data.to_str().expect("text")]).expect(0);
}

async fn pair_with_backups() -> Option<(Cluster, Vec<SkewedClock>)> {
    let testbed = Testbed::clustered();
    let dir = testbed.file("backups");
    cluster_at(testbed.set("backup.dir", dir), 2).await
}

#[tokio::test]
#[ignore = "slow"]
async fn ordinary_overwrites_are_not_reported_after_a_wrong_clock_and_a_restore() {
    for backs_up_while_wrong in [false, true] {
        let Some((mut cluster, clocks)) = pair_with_backups().await else { return };
        let node = &cluster.nodes[0];
        clocks[0].set(2 * HOUR_MS);
        node.client.put("/kv/a", "1").await.expect(201);
        if !backs_up_while_wrong {
            clocks[0].set(0);
            cluster.nodes[1].reads("/kv/a", "1").await;
        }
        kvs(["--url", node.url(), "backup", "copy"]).expect(0);
        clocks[0].set(0);
        cluster.nodes[1].reads("/kv/a", "1").await;
        node.client.put("/kv/a", "2").await.expect(200);
        cluster.nodes[1].reads("/kv/a", "2").await;

        restore(&mut cluster).await;
        cluster.replace(0, Node::restart).await;
        cluster.nodes[0].reads("/kv/a", "2").await;
        assert_eq!(reported(&cluster.nodes[0]).await, [""; 0]);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_write_made_in_1970_after_a_restore_is_reported_when_it_loses() {
    let Some((mut cluster, clocks)) = pair_with_backups().await else { return };
    let node = &cluster.nodes[0];
    node.client.put("/kv/a", "1").await.expect(201);
    cluster.converged().await;
    kvs(["--url", node.url(), "backup", "copy"]).expect(0);
    node.client.put("/kv/a", "2").await.expect(200);
    cluster.nodes[1].reads("/kv/a", "2").await;

    restore(&mut cluster).await;
    clocks[0].set(skew_of_1970());
    cluster.replace(0, Node::restart).await;
    cluster.nodes[0].client.put("/kv/a", "3").await.expect(200);
    cluster.nodes[0].stop().await;
    clocks[0].set(0);
    cluster.replace(0, Node::restart).await;
    cluster.converged().await;
    cluster.nodes[0].reads("/kv/a", "2").await;
    assert_eq!(reported(&cluster.nodes[0]).await, ["a"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn timestamps_just_below_2201_stop_nothing_show_in_the_status_and_can_be_reset() {
    let late = Timestamp::YEAR_2201.minus(Duration::from_micros(1));
    for in_record in [false, true] {
        let mut cluster = Testbed::clustered().cluster(2).await;
        let first = &cluster.nodes[0];
        lock(first, "held", "x").await.expect(201);
        let peer = Peer::connect(&cluster.testbed, "n9", first).await;
        if in_record {
            let mut record = record("late", b"x");
            record.header.version.timestamp = late;
            peer.send_push(&push(vec![record])).await.expect("an answer");
        } else {
            let now = Clock::system().now();
            let summary = StoreSummary {
                fingerprint: [0; 32],
                records: 0,
                syncing: false,
                misses_member: false,
                now,
            };
            let session = opening(late).into_iter().chain([
                Request::Runs(Vec::new()),
                Request::Begin { summary, root: Sum::default() },
                Request::End { summary },
            ]);
            assert!(matches!(peer.says(session).await.last(), Some(Response::Ended(_))));
        }
        for (n, node) in cluster.nodes.iter().enumerate() {
            let written = node.client.put("/kv/a", n.to_string()).await;
            assert!(written.timestamp() > late.micros());
            cluster.nodes[1 - n].reads("/kv/a", &n.to_string()).await;
        }
        cluster.converged().await;
        let second = &cluster.nodes[1];
        assert!(status(second).contains("ahead of the clock"), "{}", status(second));
        let metrics = second.client.get("/metrics").await.text();
        let gauge = metrics.lines().find_map(|line| line.strip_prefix("kvs_high_ahead_seconds "));
        assert!(gauge.expect("a sample").parse::<f64>().expect("a number") > 1e9);

        // Follow the runbook.
        for node in &cluster.nodes {
            kvs(["--url", node.url(), "mode", "read_only"]).expect(0);
        }
        kvs(["--url", second.url(), "sync"]).expect(0);
        let export = kvs(["--url", second.url(), "export"]).expect(0).text();
        for node in &mut cluster.nodes {
            node.stop().await;
            std::fs::remove_dir_all(node.place.data_dir()).expect("it is removed");
        }
        kvs(["gossip-key", "new", "--force", "--file", &cluster.testbed.file("secret")]).expect(0);
        for at in 0..2 {
            cluster.replace(at, Node::restart).await;
        }
        cluster.converged().await;
        kvs_with(["--url", cluster.nodes[0].url(), "import", "-"], export.as_bytes()).expect(0);
        cluster.converged().await;
        for node in &cluster.nodes {
            node.reads("/kv/a", "1").await;
            let held = node.client.get("/kv/held?format=envelope").await.expect(200);
            has_sound_times(node, "held", &held).await;
            assert!(!status(node).contains("ahead of the clock"));
        }
    }
}

#[tokio::test]
async fn a_jump_of_400_days_expires_no_strong_key_of_a_standalone_node() {
    let testbed = Testbed::clustered().set("clustering_enabled", false);
    let Some(clocks) = clocks_of(&testbed, 1) else { return };
    let node = place(&testbed, &clocks, 1, &[]).start().await;
    lock(&node, "strong/lock", "me").await.expect(201);
    clocks[0].set(400 * 24 * HOUR_MS);
    node.client.get("/kv/strong/lock").await.expect(200);
    let node = node.kill_and_restart().await;
    lock(&node, "strong/lock", "you").await.expect(412);
    clocks[0].set(0);
    assert_eq!(node.client.get("/kv/strong/lock").await.expect(200).text(), "me");
}
