//! Measures reads, memory, restarts and initial sync with a large data set, and latency in an idle
//! or half-loaded cluster.
//!
//! `cargo bench --bench large` uses release nodes with default settings.
//!
//! - `KVS_BENCH_RECORDS` (1000000): number of records
//! - `KVS_BENCH_KEYS` (100000): additional keys that the puts overwrite, all with full histories
//! - `KVS_BENCH_WARM_UP` (60): minimum seconds of load before puts are measured
//! - `KVS_BENCH_SECONDS` (4): duration of each measurement
//! - `KVS_BENCH_ROUNDS` (5): repetitions of the short measurements
//! - `KVS_BENCH_PAUSES` (0): 1 only measures the latency of puts at half load

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod figure;
mod load;
mod raw;
mod settings;

use std::time::{Duration, Instant};

use figure::figure;
use kvs_support as support;
use load::{Measured, Repeater, Target, VALUE, settle};
use settings::number;
use support::cluster::converged;
use support::{Node, Testbed, ensure, eventually};

/// How many records raw RocksDB commits at once.
const GROUP: u32 = 1000;
/// Number of samples of the disk's commit latency.
const COMMITS: usize = 1000;
/// Rounds of puts to run while waiting for compactions.
const COMPACTION_ROUNDS: u32 = 12;
/// Timeout for the initial sync.
const FILLED_WITHIN: Duration = Duration::from_secs(600);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let records = number("KVS_BENCH_RECORDS", 1_000_000_u32);
    let testbed = load::clustered();
    let node = testbed.node("n1", &[]).await;
    load::preload(&Target::of(&node), (0..records as usize).map(key)).await;
    let get = move |_| load::get(format!("/kv/{}", key(rand::random_range(0..records as usize))));
    let reads = load::rate(&node, span(), get).await;
    row(&format!("reads a second among {records} keys"), format!("{reads:.0}"));
    figure("Memory with 1M records, MB", [node.memory_now() as f64 / 1e6]);
    if number("KVS_BENCH_PAUSES", 0) == 1 {
        return busy(&node).await;
    }
    let node = restarts(node).await;
    let mut second = fill(&testbed, &node, records).await;
    second.stop().await;
    busy(&node).await;
    let node = restarts_under_load(node).await;
    let second = beside(&node, "a peer catches up", second.restart()).await;
    let third = beside(&node, "a new node syncs", testbed.node("n3", &[&node])).await;
    idle(&[&node, &second, &third]).await;
    lag(&node, &second).await;
}

fn span() -> Duration {
    load::span(4.0)
}

fn keys() -> u64 {
    number("KVS_BENCH_KEYS", 100_000)
}

fn row(what: &str, value: impl std::fmt::Display) {
    println!("{what:<58} {value}");
}

async fn writers(node: &Node) -> Vec<Repeater> {
    let keys = keys();
    let first = u64::from(rand::random::<u32>());
    let put = move |n| load::put(format!("/kv/k/{}", load::scattered(first + n, keys)));
    load::repeaters(&Target::of(node), load::clients(), put).await
}

async fn puts(node: &Node, span: Duration, rate: Option<u32>) -> Measured {
    let mut writers = writers(node).await;
    // One request each, so that accepting the connections is not measured.
    load::run(&mut writers, Duration::ZERO, None).await;
    let puts = load::run(&mut writers, span, rate).await;
    if puts.rejected() > 0.0 {
        row("REJECTED puts a second", format!("{:.0}", puts.rejected()));
    }
    puts
}

/// Returns half of the sustained put rate.
async fn half_of_the_peak(node: &Node) -> u32 {
    let peak = puts(node, 2 * span(), None).await.rate();
    row("peak puts a second", format!("{peak:.0}"));
    (peak / 2.0) as u32
}

/// Runs puts at half load through several compactions.
async fn busy(node: &Node) {
    load::warm_up(&mut writers(node).await, load::warm_up_span(), keys() * load::VERSIONS).await;
    let unmerged = async || {
        let text = node.client.get("/metrics").await.expect(200).text();
        let line = text.lines().find_map(|line| line.strip_prefix("kvs_engine_level0_files "));
        line.expect("their number").parse::<f64>().expect("a number")
    };
    let half = half_of_the_peak(node).await;
    let mut ratios = Vec::new();
    let mut with = Vec::new();
    let mut without = Vec::new();
    for _ in 0..COMPACTION_ROUNDS {
        // The node's background work must neither slow the baseline nor finish unmeasured.
        node.pause();
        let commit = slow_commit();
        node.resume();
        let before = unmerged().await;
        let puts = puts(node, span(), Some(half)).await;
        let [p50, p99, p999] = [50.0, 99.0, 99.9].map(|part| puts.percentile(part));
        row("put p50, p99, p99.9; commit p99", format!("{p50:?}, {p99:?}, {p999:?}; {commit:.0?}"));
        ratios.push(p99.div_duration_f64(p50));
        // Puts add few files per round, so the count falls if a compaction ran.
        let rounds = if unmerged().await < before { &mut with } else { &mut without };
        rounds.push(p999.as_secs_f64());
    }
    figure("Put p99 at half of peak load / median put", ratios);
    if !with.is_empty() && !without.is_empty() {
        let quiet = figure::spread(&without).0;
        figure("Put p99.9 during compaction / baseline", with.iter().map(|took| took / quiet));
    }
    // This bounds the share of the latency that the client and the network cause.
    settle(&[node.pid()]).await;
    let get = |_| load::get("/kv/k/0".into());
    let mut readers = load::repeaters(&Target::of(node), load::clients(), get).await;
    let gets = load::run(&mut readers, span(), Some(half)).await;
    let [p50, p99] = [50.0, 99.0].map(|part| gets.percentile(part));
    row("get p50, p99 at the same rate", format!("{p50:?}, {p99:?}"));
}

fn rounds() -> std::ops::Range<u32> {
    0..number("KVS_BENCH_ROUNDS", 5)
}

/// Builds the key of a record. It has 47 bytes.
fn key(n: usize) -> String {
    format!("bench/{n:041}")
}

/// Returns the p99 latency of a synced RocksDB commit.
fn slow_commit() -> Duration {
    let (_dir, engine) = raw::open();
    let commit = |n: usize| {
        let began = Instant::now();
        raw::put_all(&engine, std::iter::once(key(n)), VALUE);
        began.elapsed()
    };
    let mut times: Vec<_> = (0..COMMITS).map(commit).collect();
    times.sort();
    times[COMMITS * 99 / 100]
}

async fn restarts(mut node: Node) -> Node {
    let mut killed = Vec::new();
    let mut stopped = Vec::new();
    for _ in rounds() {
        // Give the node a WAL to replay.
        node.client.put("/kv/restart", "x").await;
        node.kill();
        let began = Instant::now();
        node = node.restart().await;
        killed.push(began.elapsed().as_secs_f64());
        node.stop().await;
        let began = Instant::now();
        node = node.restart().await;
        stopped.push(began.elapsed().as_secs_f64());
    }
    figure("Restart after kill -9, s", killed);
    figure("Restart after a graceful shutdown, s", stopped);
    node
}

async fn restarts_under_load(mut node: Node) -> Node {
    let mut times = Vec::new();
    for _ in rounds() {
        puts(&node, span() / 2, None).await;
        node.kill();
        let began = Instant::now();
        node = node.restart().await;
        times.push(began.elapsed().as_secs_f64());
    }
    figure("Restart after kill -9 at peak load, s", times);
    node
}

/// Adds an empty node and waits for its initial sync.
async fn fill(testbed: &Testbed, full: &Node, records: u32) -> Node {
    settle(&[full.pid()]).await;
    let (_dir, engine) = raw::open();
    let began = Instant::now();
    for group in 0..records / GROUP {
        let first = (group * GROUP) as usize;
        let keys = (first..first + GROUP as usize).map(key);
        raw::put_all(&engine, keys, VALUE);
    }
    let raw = f64::from(records) / began.elapsed().as_secs_f64();
    drop(engine);
    let place = testbed.place("n2", &[full]);
    let fingerprint = full.client.fingerprint().await;
    let began = Instant::now();
    let empty = place.start().await;
    eventually(FILLED_WITHIN, "the new node serves all records", async || {
        let ready = empty.client.get("/health/ready").await;
        let done = ready.status == 200 && empty.client.fingerprint().await == fingerprint;
        ensure(done, || ready.text())
    })
    .await;
    let filled = f64::from(records) / began.elapsed().as_secs_f64();
    row("records a second: initial sync, raw RocksDB", format!("{filled:.0}, {raw:.0}"));
    figure("Initial sync / loading raw RocksDB", [filled / raw]);
    empty
}

/// Compares put latency at half load before and after `other` starts.
async fn beside(full: &Node, what: &str, other: impl Future<Output = Node>) -> Node {
    let half = Some(half_of_the_peak(full).await);
    let quiet = puts(full, span(), half).await.percentile(99.9);
    let (busy, other) = tokio::join!(puts(full, span(), half), other);
    let ratio = busy.percentile(99.9).div_duration_f64(quiet);
    figure(&format!("Put p99.9 while {what} / baseline"), [ratio]);
    converged(&[full, &other], FILLED_WITHIN).await;
    other
}

/// Returns the p99 of the time from a write's response until `other` shows it, in milliseconds.
async fn delay(node: &Node, other: &Node) -> f64 {
    let path = format!("/kv/lag/{}", rand::random::<u64>());
    let waiting = format!("{path}?wait=1m");
    let mut writer = Target::of(node).connect().await;
    let mut reader = Target::of(other).connect().await;
    let mut condition = String::new();
    let mut measured = Measured::new(span() / 2);
    let end = Instant::now() + span() / 2;
    while measured.count() == 0 || Instant::now() < end {
        let write = async {
            // An overloaded node may reject the write, and the reader would wait in vain.
            while writer.ask("PUT", &path, "", b"x").await == 503 {}
            Instant::now()
        };
        let read = async {
            assert_eq!(reader.ask("GET", &waiting, &condition, b"").await, 200);
            Instant::now()
        };
        let (written_at, shown_at) = tokio::join!(write, read);
        measured.took(shown_at.saturating_duration_since(written_at));
        condition = format!("if-none-match: \"{}\"\r\n", writer.field("uuid").expect("a version"));
    }
    measured.percentile(99.0).as_secs_f64() * 1000.0
}

/// Measures the replication delay when idle and at half load.
async fn lag(node: &Node, other: &Node) {
    let mut idle = Vec::new();
    for _ in rounds() {
        idle.push(delay(node, other).await - slow_commit().as_secs_f64() * 1000.0);
    }
    figure("Replication delay when idle, p99, ms beyond a commit", idle);
    let half = Some(half_of_the_peak(node).await);
    let mut busy = Vec::new();
    for _ in rounds() {
        // Each round starts without a backlog from the previous one.
        node.client.post("/cluster/sync", "").await;
        let (_, delay) = tokio::join!(puts(node, span() / 2, half), delay(node, other));
        busy.push(delay);
    }
    figure("Replication delay at half of peak load, p99, ms", busy);
}

async fn idle(nodes: &[&Node; 3]) {
    converged(nodes, FILLED_WITHIN).await;
    let processes = nodes.map(Node::pid);
    settle(&processes).await;
    let sent = async || {
        let client = &nodes[2].client;
        let direction = [("direction", "sent")];
        let gossip = client.metric("kvs_gossip_bytes_total", &direction).await;
        gossip + client.metric("kvs_peer_bytes_total", &direction).await
    };
    let cpu = || processes.map(|process| load::cpu(&[process]));
    let span = 10 * span();
    let bytes = sent().await;
    let before = cpu();
    tokio::time::sleep(span).await;
    let used = cpu().into_iter().zip(before).map(|(after, before)| after - before);
    figure("Idle CPU per node, % of a core", used.map(|used| used / span.as_secs_f64() * 100.0));
    figure("Idle traffic per node, B/s", [(sent().await - bytes) as f64 / span.as_secs_f64()]);
}
