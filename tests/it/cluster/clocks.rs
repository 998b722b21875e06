//! Nodes with skewed clocks stop syncing, report the problem, and lose nothing once it is fixed.

use std::time::Duration;

use futures_util::future::join_all;
use kvs::clock::Clock;
use kvs::model::Timestamp;
use reqwest::Method;

use crate::support::client::text;
use crate::support::command::kvs;
use crate::support::node::{Place, Surroundings};
use crate::support::skew::{Skew, SkewedClock};
use crate::support::{Answer, Cluster, Node, SOON, Site, ensure, eventually};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;
/// How long a clock stays wrong: enough for several sweeps and sessions.
const WRONG_FOR: Duration = Duration::from_secs(5);

/// Creates `count` clocks. Returns `None` if the C library cannot be built.
fn clocks_of(site: &Site, count: usize) -> Option<Vec<SkewedClock>> {
    let skew = Skew::build(site.file("").as_ref()).ok()?;
    Some((1..=count).map(|n| skew.clock(site.file(&format!("clock{n}")).as_ref())).collect())
}

/// Configures node `n` to use its own clock.
fn place(site: &Site, clocks: &[SkewedClock], n: usize, seeds: &[&Node]) -> Place {
    let mut place = site.place(&format!("n{n}"), seeds);
    let environment = clocks[n - 1].environment.clone();
    place.surround(Surroundings { environment, ..Surroundings::default() });
    place
}

/// Starts a cluster with one clock per node. Returns `None` if the C library cannot be built.
async fn cluster(count: usize) -> Option<(Cluster, Vec<SkewedClock>)> {
    // Short enough that a node trusting its wrong clock would drop live values.
    let site = Site::clustered().set("storage.tombstones_kept", "1s");
    let clocks = clocks_of(&site, count)?;
    let place = |n: usize, seeds: &[&Node]| place(&site, &clocks, n, seeds);
    let first = place(1, &[]).start().await;
    let others: Vec<_> = (2..=count).map(|n| place(n, &[&first])).collect();
    let others = join_all(others.into_iter().map(|place| place.start())).await;
    let nodes = [first].into_iter().chain(others).collect();
    let cluster = Cluster { nodes, site };
    cluster.converged().await;
    Some((cluster, clocks))
}

fn status(node: &Node) -> String {
    kvs(["--url", node.url(), "status"]).expect(0).text()
}

#[tokio::test]
async fn a_node_whose_clock_disagrees_with_most_is_not_ready_and_says_why() {
    let Some((cluster, clocks)) = cluster(3).await else { return };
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
            node.client.get("/health/ready").await.expect(200);
            node.logs(&["WARN", "the clock of member n3", "this node's"]).await;
        }
        clocks[2].set(0);
        off.serves().await;
        off.logs(&["INFO", "this node's clock no longer disagrees"]).await;
        cluster.synced().await;
    }
}

/// Tries to take a lock for an hour.
async fn lock(node: &Node, key: &str, holder: &'static str) -> Answer {
    let path = format!("/kv/{key}?ttl=1h");
    node.client.send(Method::PUT, &path, &[("if-none-match", "*")], holder).await
}

/// Checks that `written` was restamped with the current time and kept its one-hour TTL.
async fn has_present_time(node: &Node, key: &str, written: &Answer) {
    let found = node.client.get(&format!("/kv/{key}?format=envelope")).await.expect(200);
    assert_eq!(found.uuid(), written.uuid());
    let expires_at = Timestamp::from_rfc3339(&text(&found.json()["expires_at"])).expect("a time");
    let now = Clock::system().now();
    let in_an_hour = now.plus(Duration::from_secs(3_600));
    for (at, expected) in [(found.timestamp(), now), (expires_at.micros(), in_an_hour)] {
        assert!(at.abs_diff(expected.micros()) < 300_000_000, "{}", found.text());
    }
}

/// Runs one of three nodes with its clock `skew_ms` ahead for five seconds.
async fn runs_ahead(skew_ms: i64) {
    let Some((mut cluster, clocks)) = cluster(3).await else { return };
    let (right, off) = (&cluster.nodes[0], &cluster.nodes[2]);
    let large = "x".repeat(100_000);
    right.client.put("/kv/plain", "x").await.expect(201);
    off.client.put("/kv/large?ttl=1h", large.clone()).await.expect(201);
    for key in ["held", "taken"] {
        lock(off, key, "first").await.expect(201);
    }
    cluster.converged().await;

    clocks[2].set(skew_ms);
    let wrong = tokio::time::sleep(WRONG_FOR);
    off.client.get("/kv/held").await.refused(404, "key_not_found");
    let taken = lock(off, "taken", "second").await.expect(201);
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
            has_present_time(node, "taken", &taken).await;
        }
    };
    all_is_there(&cluster).await;
    cluster.replace(2, Node::kill_and_restart).await;
    all_is_there(&cluster).await;
    let after = lock(&cluster.nodes[2], "after", "x").await.expect(201);
    has_present_time(&cluster.nodes[2], "after", &after).await;
    cluster.nodes[0].client.put("/kv/from-off", "y").await.expect(200);
    cluster.nodes[2].reads("/kv/from-off", "y").await;
}

#[tokio::test]
async fn a_clock_two_hours_ahead_loses_no_value_and_no_lock() {
    runs_ahead(2 * HOUR_MS).await;
}

#[tokio::test]
async fn a_clock_400_days_ahead_loses_no_value_and_no_lock() {
    runs_ahead(400 * DAY_MS).await;
}

#[tokio::test]
async fn a_clock_300_years_ahead_loses_no_value_and_no_lock() {
    runs_ahead(300 * 365 * DAY_MS).await;
}

#[tokio::test]
async fn a_single_node_loses_nothing_to_a_clock_ahead_and_passes_no_wrong_time_on() {
    let run = async |skew_ms| {
        let Some((mut cluster, clocks)) = cluster(1).await else { return };
        let node = &mut cluster.nodes[0];
        let held = lock(node, "held", "first").await.expect(201);
        clocks[0].set(skew_ms);
        let far = lock(node, "far", "x").await.expect(201);
        tokio::time::sleep(WRONG_FOR).await;
        node.stop().await;
        clocks[0].set(0);
        cluster.replace(0, Node::restart).await;
        lock(&cluster.nodes[0], "held", "second").await.expect(412);
        cluster.nodes.push(cluster.site.node("n2", &[&cluster.nodes[0]]).await);
        cluster.converged().await;
        let new = lock(&cluster.nodes[1], "new", "x").await.expect(201);
        for (key, written) in [("held", held), ("far", far), ("new", new)] {
            has_present_time(&cluster.nodes[1], key, &written).await;
        }
    };
    join_all([2 * HOUR_MS, 400 * DAY_MS, 300 * 365 * DAY_MS].map(run)).await;
}

#[tokio::test]
async fn a_node_that_once_started_in_the_future_is_a_member_after_its_next_start() {
    let Some((mut cluster, clocks)) = cluster(2).await else { return };
    clocks[1].set(400 * DAY_MS);
    cluster.replace(1, Node::kill_and_restart).await;
    let far = lock(&cluster.nodes[1], "far", "x").await.expect(201);
    cluster.nodes[1].cannot_sync_with(&cluster.nodes[0], "clock").await;
    cluster.nodes[1].stop().await;
    clocks[1].set(0);
    cluster.replace(1, Node::restart).await;
    cluster.converged().await;
    has_present_time(&cluster.nodes[0], "far", &far).await;
}

#[tokio::test]
async fn a_machine_that_boots_in_1970_changes_nothing_before_its_clock_is_right() {
    let Some((mut cluster, clocks)) = cluster(2).await else { return };
    let held = lock(&cluster.nodes[1], "held", "first").await.expect(201);
    cluster.nodes[0].client.put("/kv/changed", "old").await.expect(201);
    cluster.converged().await;
    let before = cluster.nodes[1].client.fingerprint().await;
    cluster.nodes[1].kill();
    cluster.nodes[0].client.put("/kv/meanwhile", "x").await.expect(201);
    let of_right = cluster.nodes[0].client.fingerprint().await;

    let now_ms = i64::try_from(Clock::system().now().micros() / 1_000).expect("a time");
    clocks[1].set(10_000 - now_ms);
    cluster.replace(1, Node::restart).await;
    let [right, off] = &cluster.nodes[..] else { unreachable!("two nodes") };
    let wrong = tokio::time::sleep(WRONG_FOR);
    off.cannot_sync_with(right, "clock").await;
    wrong.await;
    assert_eq!(off.client.fingerprint().await, before);
    // It still serves its own clients.
    lock(off, "held", "second").await.expect(412);
    let changed = off.client.put("/kv/changed?ttl=1h", "new").await.expect(200);
    off.cannot_sync_with(right, "clock").await;
    right.cannot_sync_with(off, "clock").await;
    assert_eq!(right.client.fingerprint().await, of_right);

    clocks[1].set(0);
    cluster.converged().await;
    for node in [right, off] {
        node.client.get("/kv/meanwhile").await.expect(200);
        has_present_time(node, "held", &held).await;
        has_present_time(node, "changed", &changed).await;
    }
}
