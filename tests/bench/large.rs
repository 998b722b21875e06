//! Measures reads, memory, restarts and initial sync with a large data set, and latency in an idle
//! or half-loaded cluster.
//!
//! `cargo bench --bench large` uses release nodes with default settings.
//!
//! - `KVS_BENCH_RECORDS` (1000000): number of records
//! - `KVS_BENCH_SECONDS` (5): duration of each measurement
//! - `KVS_BENCH_ROUNDS` (5): repetitions of the short measurements

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod figure;
mod raw;
mod settings;
#[path = "../support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the integration tests use the rest")]
mod support;

use std::time::{Duration, Instant};

use figure::figure;
use serde_json::Value;
use settings::number;
use support::cluster::converged;
use support::command::kvs;
use support::{Node, Site};

const VALUE_BYTES: usize = 100;
/// How many records raw RocksDB commits at once.
const GROUP: u32 = 1000;
/// Number of samples of the disk's commit latency.
const COMMITS: usize = 1000;
/// Rounds of puts to run while waiting for compactions.
const COMPACTION_ROUNDS: u32 = 12;
/// Timeout for the initial sync.
const FILLED_WITHIN: Duration = Duration::from_secs(1800);

fn main() {
    let records = number("KVS_BENCH_RECORDS", 1_000_000_u32);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        // Restore the defaults, which the test helpers shorten.
        let site = Site::clustered().set("gossip.probe_period", "1s").set("sync.interval", "10s");
        let node = site.node("n1", &[]).await;
        reads(&node, records);
        busy(&node);
        compactions(&node).await;
        let node = restarts(node).await;
        let second = fill(&site, &node, records).await;
        let second = catch_up(&node, second).await;
        let third = serve_bootstrap(&site, &node).await;
        lag(&node, &second);
        idle(&third).await;
    });
}

fn row(what: &str, value: impl std::fmt::Display) {
    println!("{what:<58} {value}");
}

/// Runs `kvs bench` against `url` and parses its report.
fn bench(url: &str, arguments: &[&str]) -> Value {
    let span = format!("{}s", number("KVS_BENCH_SECONDS", 5));
    let common = ["--url", url, "-o", "json", "bench", "--for", &span];
    let ended = kvs(common.iter().chain(arguments)).expect(0);
    serde_json::from_slice(&ended.out).expect("JSON")
}

fn rate(told: &Value) -> f64 {
    told["answered_per_second"].as_f64().expect("a rate")
}

fn percentile(told: &Value, name: &str) -> Duration {
    Duration::from_micros(told["microseconds"][name].as_u64().expect("a time"))
}

fn reads(node: &Node, records: u32) {
    let few = rate(&bench(node.url(), &["get", "--keys", "1000"]));
    row("reads of 1,000 keys a second", format!("{few:.0}"));
    let many = rate(&bench(node.url(), &["get", "--keys", &records.to_string(), "--keep"]));
    row(&format!("reads of {records} keys"), format!("{many:.0} ({:.2} of these)", many / few));
    figure("memory with many records, MB", [node.memory_now() as f64 / 1e6]);
}

/// Returns half of the sustained put rate. Uses the slowest of three rounds, because background
/// work only affects some of them.
fn half_of_the_peak(node: &Node) -> String {
    let rounds = (0..3).map(|_| rate(&bench(node.url(), &["put"])));
    let peak = rounds.fold(f64::INFINITY, f64::min);
    row("puts a second, for a while", format!("{peak:.0}"));
    format!("{:.0}", peak / 2.0)
}

/// Compares write latency at half load with the disk's commit latency.
fn busy(node: &Node) {
    let half = half_of_the_peak(node);
    let ratios = rounds().map(|_| {
        let alone = slow_commit();
        let put = percentile(&bench(node.url(), &["put", "--rate", &half]), "p99");
        put.as_secs_f64() / alone.as_secs_f64()
    });
    figure("put at half of the peak, p99, of a commit's p99", ratios);
}

fn rounds() -> std::ops::Range<u32> {
    0..number("KVS_BENCH_ROUNDS", 5)
}

/// Builds a key of the same length as `kvs bench` uses.
fn key(n: usize) -> String {
    format!("bench/{n:032}")
}

/// Returns the p99 latency of a synced RocksDB commit.
fn slow_commit() -> Duration {
    let (_dir, engine) = raw::open();
    let commit = |n: usize| {
        let began = Instant::now();
        raw::put_all(&engine, std::iter::once(key(n)), &[b'v'; VALUE_BYTES]);
        began.elapsed()
    };
    let mut times: Vec<_> = (0..COMMITS).map(commit).collect();
    times.sort();
    times[COMMITS * 99 / 100]
}

async fn restarts(mut node: Node) -> Node {
    let (mut killed, mut stopped) = (Vec::new(), Vec::new());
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
    figure("restart after kill -9, s", killed);
    figure("restart after an orderly stop, s", stopped);
    node
}

/// Adds an empty node and waits for its initial sync.
async fn fill(site: &Site, full: &Node, records: u32) -> Node {
    let (_dir, engine) = raw::open();
    let began = Instant::now();
    for group in 0..records / GROUP {
        let first = (group * GROUP) as usize;
        let keys = (first..first + GROUP as usize).map(key);
        raw::put_all(&engine, keys, &[b'v'; VALUE_BYTES]);
    }
    let raw = f64::from(records) / began.elapsed().as_secs_f64();
    drop(engine);
    let began = Instant::now();
    let empty = site.node("n2", &[full]).await;
    converged(&[full, &empty], FILLED_WITHIN).await;
    let filled = f64::from(records) / began.elapsed().as_secs_f64();
    row("an empty node is filled, records a second", format!("{filled:.0}"));
    figure("filling an empty node, of loading raw RocksDB", [filled / raw]);
    empty
}

/// Returns the p99.9 put latency in seconds at the rate `half`.
fn slow_put(url: &str, half: &str) -> f64 {
    percentile(&bench(url, &["put", "--rate", half]), "p99.9").as_secs_f64()
}

/// Runs puts at half load through several compactions.
async fn compactions(node: &Node) {
    let unmerged = async || {
        let text = node.client.get("/metrics").await.expect(200).text();
        let line = text.lines().find_map(|line| line.strip_prefix("kvs_engine_level0_files "));
        line.expect("their number").parse::<f64>().expect("a number")
    };
    let half = half_of_the_peak(node);
    let (mut with, mut without) = (Vec::new(), Vec::new());
    for _ in 0..COMPACTION_ROUNDS {
        let before = unmerged().await;
        let took = slow_put(node.url(), &half);
        // Puts add at most two files per round, so the count falls if a compaction ran.
        if unmerged().await < before { with.push(took) } else { without.push(took) }
    }
    row(
        "rounds of puts with a compaction, and without",
        format!("{} {}", with.len(), without.len()),
    );
    if !with.is_empty() && !without.is_empty() {
        let quiet = figure::spread(&without).0;
        let ratios = with.into_iter().map(|took| took / quiet);
        figure("put during a compaction, p99.9, of a quiet one", ratios);
    }
}

/// Compares put latency at half load before and during `other`.
async fn beside<T>(full: &Node, what: &str, other: impl AsyncFnOnce() -> T) -> T {
    let (url, half) = (full.url().to_owned(), half_of_the_peak(full));
    let quiet = slow_put(&url, &half);
    let puts = tokio::task::spawn_blocking(move || slow_put(&url, &half));
    let done = other().await;
    let beside = puts.await.expect("it ends");
    figure(&format!("put while {what}, p99.9, of a quiet one"), [beside / quiet]);
    done
}

/// Measures puts on `full` while another node catches up.
async fn catch_up(full: &Node, mut other: Node) -> Node {
    other.stop().await;
    bench(full.url(), &["put", "--keep"]);
    let back = async || other.restart().await;
    let other = beside(full, "a session brings what another node missed", back).await;
    converged(&[full, &other], FILLED_WITHIN).await;
    other
}

/// Measures puts on `full` during another node's initial sync.
async fn serve_bootstrap(site: &Site, full: &Node) -> Node {
    let join = async || site.node("n3", &[full]).await;
    let empty = beside(full, "a newcomer is filled", join).await;
    converged(&[full, &empty], FILLED_WITHIN).await;
    empty
}

/// Measures the replication delay when idle and at half load.
fn lag(node: &Node, other: &Node) {
    let lag = || {
        let told = percentile(&bench(node.url(), &["lag", "--also", other.url()]), "p99");
        told.as_secs_f64() * 1000.0
    };
    let above = rounds().map(|_| lag() - slow_commit().as_secs_f64() * 1000.0);
    figure("a write shows on an idle node, p99, ms above a commit", above);
    let half = half_of_the_peak(node);
    let busy = rounds().map(|_| {
        std::thread::scope(|scope| {
            scope.spawn(|| bench(node.url(), &["put", "--rate", &half]));
            lag()
        })
    });
    figure("a write shows at half of the peak, p99, ms", busy);
}

async fn idle(node: &Node) {
    let cpu = async || {
        let text = node.client.get("/metrics").await.expect(200).text();
        let line = text.lines().find_map(|line| line.strip_prefix("process_cpu_seconds_total "));
        line.expect("its time").parse::<f64>().expect("a number")
    };
    let sent = async || {
        let direction = [("direction", "sent")];
        let gossip = node.client.metric("kvs_gossip_bytes_total", &direction).await;
        gossip + node.client.metric("kvs_peer_bytes_total", &direction).await
    };
    let (began, busy, bytes) = (Instant::now(), cpu().await, sent().await);
    tokio::time::sleep(Duration::from_secs(60)).await;
    let seconds = began.elapsed().as_secs_f64();
    let part = (cpu().await - busy) / seconds * 100.0;
    let bytes = u32::try_from(sent().await - bytes).expect("few");
    figure("an idle node sends, B/s", [f64::from(bytes) / seconds]);
    figure("an idle node takes, % of a processor", [part]);
}
