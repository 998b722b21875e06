//! Nodes with skewed clocks stop syncing, report the problem, and lose nothing once it is fixed.

use std::time::Duration;

use futures_util::future::join_all;
use kvs_core::model::Timestamp;
use kvs_core::model::member::Report;
use kvs_core::proto::digest::Sum;
use kvs_core::proto::wire::{Request, Response};
use kvs_runtime::clock::Clock;
use reqwest::Method;

use crate::support::client::text;
use crate::support::command::{kvs, kvs_with};
use crate::support::node::{Place, Surroundings};
use crate::support::peer::{Peer, opening, push, record};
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
    // A lone node believes its own clock once that has lasted. The others must need a peer.
    let kept = if count == 1 { "1d" } else { "1s" };
    cluster_at(Site::clustered().set("storage.tombstones_kept", kept), count).await
}

async fn cluster_at(site: Site, count: usize) -> Option<(Cluster, Vec<SkewedClock>)> {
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

async fn expires(node: &Node, key: &str) {
    eventually(SOON, "the value expires", async || {
        let answer = node.client.get(&format!("/kv/{key}")).await;
        ensure(answer.status == 404, || answer.text())
    })
    .await;
}

/// Sets the clock of the node at `at`, either while it runs or while it is stopped.
async fn set_clock(cluster: &mut Cluster, at: usize, set: impl FnOnce(), restarts: bool) {
    if restarts {
        cluster.nodes[at].stop().await;
    }
    set();
    if restarts {
        cluster.replace(at, Node::restart).await;
    }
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
    // A node knows better than to judge expiry by an impossible date.
    let is_plausible = skew_ms < 100 * 365 * DAY_MS;
    off.client.get("/kv/held").await.expect(if is_plausible { 404 } else { 200 });
    let taken = off.client.put("/kv/taken?ttl=1h", "second").await;
    let taken = taken.expect(if is_plausible { 201 } else { 200 });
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
            has_sound_times(&cluster.nodes[1], key, &written).await;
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
    has_sound_times(&cluster.nodes[0], "far", &far).await;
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

    clocks[1].set(skew_of_1970());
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
        has_sound_times(node, "held", &held).await;
        has_sound_times(node, "changed", &changed).await;
    }
}

#[tokio::test]
async fn writes_of_a_fast_clock_lose_to_later_ones_and_expired_values_stay_expired() {
    for (skew_ms, restarts) in [(2 * HOUR_MS, false), (400 * DAY_MS, true)] {
        let Some((mut cluster, clocks)) = cluster_at(Site::clustered(), 2).await else { return };
        let [off, right] = &cluster.nodes[..] else { unreachable!("two nodes") };
        right.client.put("/kv/deleted", "x").await.expect(201);
        cluster.converged().await;
        clocks[0].set(skew_ms);
        for path in ["/kv/rewritten", "/kv/deleted", "/kv/lock?ttl=2s", "/kv/service?ttl=2s"] {
            assert!(off.client.put(path, "early").await.status < 300);
        }
        expires(off, "service").await;
        eventually(SOON, "the expiry is on disk", async || {
            let dead = off.client.metric("kvs_store_records", &[("state", "dead")]).await;
            ensure(dead == 2, || dead.to_string())
        })
        .await;
        lock(right, "lock", "late").await.expect(201);
        right.client.put("/kv/rewritten", "late").await.expect(201);
        right.client.delete("/kv/deleted").await.expect(200);

        set_clock(&mut cluster, 0, || clocks[0].set(0), restarts).await;
        for node in &cluster.nodes {
            node.client.put(&format!("/kv/after/{}", node.id), "x").await.expect(201);
        }
        cluster.converged().await;
        for node in &cluster.nodes {
            for key in ["service", "deleted"] {
                node.client.get(&format!("/kv/{key}")).await.refused(404, "key_not_found");
            }
            for key in ["lock", "rewritten"] {
                assert_eq!(node.client.get(&format!("/kv/{key}")).await.text(), "late", "{key}");
            }
        }
        assert_eq!(reported(&cluster.nodes[0]).await, ["deleted", "rewritten"]);
        assert_eq!(reported(&cluster.nodes[1]).await, [""; 0]);
    }
}

#[tokio::test]
async fn a_patch_under_a_fast_clock_does_not_move_the_lifetime() {
    let Some((cluster, clocks)) = cluster(2).await else { return };
    let client = &cluster.nodes[0].client;
    let first = client.put_json("/kv/a?ttl=3h", r#"{"n":1}"#).await.expect(201).json();
    cluster.converged().await;
    clocks[0].set(2 * HOUR_MS);
    let merge = [("content-type", "application/merge-patch+json")];
    client.send(Method::PATCH, "/kv/a", &merge, r#"{"n":2}"#).await.expect(200);
    clocks[0].set(0);
    cluster.nodes[1].reads("/kv/a", r#"{"n":2}"#).await;
    let found = cluster.nodes[1].client.get("/kv/a?format=envelope").await.json();
    assert_eq!(found["expires_at"], first["expires_at"]);
}

#[tokio::test]
async fn a_lone_node_in_1970_is_not_ready_hides_expired_values_and_reports_a_cut_lifetime() {
    let Some((mut cluster, clocks)) = cluster(1).await else { return };
    let node = &cluster.nodes[0];
    node.client.put("/kv/expired?ttl=1s", "x").await.expect(201);
    node.client.put("/kv/waited-for?ttl=1500ms", "x").await.expect(201);
    let absent = [("if-none-match", "*")];
    node.client.send(Method::PUT, "/kv/waited-for?wait=30s", &absent, "y").await.expect(201);

    set_clock(&mut cluster, 0, || clocks[0].set(skew_of_1970()), true).await;
    let node = &cluster.nodes[0];
    let refused = node.client.get("/health/ready").await.refused(503, "syncing");
    assert!(refused.text().contains("impossible date"), "{}", refused.text());
    node.client.get("/kv/expired").await.refused(404, "key_not_found");
    assert!(!node.client.get("/ls").await.expect(200).text().contains("expired"));
    node.client.put("/kv/day?ttl=1d", "x").await.expect(201);

    // It turns out that the machine was off for two days.
    clocks[0].set(2 * DAY_MS);
    node.serves().await;
    eventually(SOON, "the write is reported", async || {
        let keys = reported(node).await;
        ensure(keys == ["day"], || format!("{keys:?}"))
    })
    .await;
}

#[tokio::test]
async fn two_fast_clocks_of_five_drop_nothing_and_pass_no_wrong_time_on() {
    let Some((mut cluster, clocks)) = cluster(5).await else { return };
    cluster.nodes[0].client.put("/kv/month?ttl=30d", "x").await.expect(201);
    cluster.converged().await;
    cluster.synced().await;
    for restarts in [false, true] {
        let mut off = cluster.nodes.split_off(3);
        if restarts {
            off.iter_mut().for_each(Node::kill);
        }
        clocks[3..].iter().for_each(|clock| clock.set(400 * DAY_MS));
        if restarts {
            off = join_all(off.into_iter().map(Node::restart)).await;
        }
        let wrong = tokio::time::sleep(WRONG_FOR);
        let key = format!("/kv/from-off/{restarts}");
        off[0].client.put(&key, "x").await.expect(201);
        off[0].cannot_sync_with(&off[1], "clock").await;
        wrong.await;
        off[1].client.get(&key).await.refused(404, "key_not_found");
        off[1].client.get("/health/ready").await.refused(503, "syncing");

        clocks[3..].iter().for_each(|clock| clock.set(0));
        cluster.nodes.append(&mut off);
        cluster.converged().await;
        for node in &cluster.nodes {
            node.client.get("/kv/month").await.expect(200);
            assert_eq!(node.client.cluster().await["node"].get("high_ahead_ms"), None);
        }
    }
}

#[tokio::test]
async fn clocks_that_are_all_wrong_for_a_while_drop_nothing() {
    let Some((mut cluster, clocks)) = cluster_at(Site::clustered(), 3).await else { return };
    cluster.nodes[0].client.put("/kv/month?ttl=30d", "x").await.expect(201);
    cluster.converged().await;
    for restarts in [false, true] {
        clocks.iter().for_each(|clock| clock.set(400 * DAY_MS));
        if restarts {
            cluster.nodes = join_all(cluster.nodes.drain(..).map(Node::kill_and_restart)).await;
        }
        cluster.nodes[1].client.put(&format!("/kv/{restarts}"), "x").await.expect(201);
        cluster.converged().await;
        tokio::time::sleep(WRONG_FOR).await;
        clocks.iter().for_each(|clock| clock.set(0));
        cluster.converged().await;
        for node in &cluster.nodes {
            node.client.get("/kv/month").await.expect(200);
        }
    }
}

#[tokio::test]
async fn a_small_error_that_is_corrected_late_wins_nothing() {
    let site = Site::clustered().set("sync.clock_drift_max", "2s");
    let Some((cluster, clocks)) = cluster_at(site, 2).await else { return };
    let [off, right] = &cluster.nodes[..] else { unreachable!("two nodes") };
    right.client.put("/kv/deleted", "x").await.expect(201);
    cluster.converged().await;
    clocks[0].set(4_000);
    off.client.put("/kv/deleted", "early").await.expect(200);
    right.client.delete("/kv/deleted").await.expect(200);
    // Once this has expired, neither write lies in the future.
    off.client.put("/kv/lock?ttl=4s", "early").await.expect(201);
    expires(off, "lock").await;
    clocks[0].set(0);
    cluster.converged().await;
    for node in &cluster.nodes {
        for key in ["deleted", "lock"] {
            node.client.get(&format!("/kv/{key}")).await.refused(404, "key_not_found");
        }
    }
    assert_eq!(reported(off).await, ["deleted"]);
}

/// Replaces the first node's data with its backup, and leaves it stopped.
async fn restore(cluster: &mut Cluster) {
    cluster.nodes[0].stop().await;
    let data = cluster.nodes[0].place.data_dir();
    std::fs::remove_dir_all(&data).expect("the disk is lost");
    let backup = cluster.site.file("backups/copy");
    kvs(["restore", &backup, "--data-dir", data.to_str().expect("text")]).expect(0);
}

async fn pair_with_backups() -> Option<(Cluster, Vec<SkewedClock>)> {
    let site = Site::clustered();
    let dir = site.file("backups");
    cluster_at(site.set("backup.dir", dir), 2).await
}

#[tokio::test]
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
    set_clock(&mut cluster, 0, || clocks[0].set(0), true).await;
    cluster.converged().await;
    cluster.nodes[0].reads("/kv/a", "2").await;
    assert_eq!(reported(&cluster.nodes[0]).await, ["a"]);
}

#[tokio::test]
async fn timestamps_just_below_2201_stop_nothing_show_in_the_status_and_can_be_reset() {
    let late = Timestamp::YEAR_2201.minus(Duration::from_micros(1));
    for in_record in [false, true] {
        let mut cluster = Site::clustered().cluster(2).await;
        let first = &cluster.nodes[0];
        lock(first, "held", "x").await.expect(201);
        let peer = Peer::connect(&cluster.site, "n9", first).await;
        if in_record {
            let mut record = record("late", b"x");
            record.header.version.timestamp = late;
            peer.send_push(&push(vec![record])).await.expect("an answer");
        } else {
            let now = Clock::system().now();
            let report = Report {
                fingerprint: [0; 32],
                records: 0,
                syncing: false,
                misses_member: false,
                now,
            };
            let session = opening(late).into_iter().chain([
                Request::Runs(Vec::new()),
                Request::Begin { report, root: Sum::default() },
                Request::End { report },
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
        kvs(["gossip-key", "new", "--force", "--file", &cluster.site.file("secret")]).expect(0);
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
