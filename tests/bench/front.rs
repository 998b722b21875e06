//! Measures the overhead of scans, watches, HTTPS, tokens and the audit log.
//!
//! Run with `cargo bench --bench front`.
//!
//! - `KVS_BENCH_SECONDS` (2): duration of each measurement
//! - `KVS_BENCH_KEYS` (1000000): size of the largest prefix
//! - `KVS_BENCH_WATCHERS` (5000): number of watchers

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod load;
mod settings;

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvs_support as support;
use load::{Request, Target, rate};
use settings::number;
use support::Testbed;

/// Few enough keys for their histories to be full almost at once.
const KEYS: u64 = 64;

#[tokio::main]
async fn main() {
    let span = load::span(2.0);
    ranges(number("KVS_BENCH_KEYS", 1_000_000), span).await;
    secure(span).await;
    guarded(span).await;
    audited(span).await;
    watchers(number("KVS_BENCH_WATCHERS", 5000), span).await;
}

fn put(n: u64) -> Request {
    load::put(format!("/kv/k/{}", n % KEYS))
}

fn get(n: u64) -> Request {
    load::get(format!("/kv/k/{}", n % KEYS))
}

/// Compares a conditional scan of an unchanged prefix with a single read and a full scan.
async fn ranges(most: u64, span: Duration) {
    let node = load::alone().node("n1", &[]).await;
    let mut filled = 0;
    for keys in [1000, 100_000, 1_000_000].into_iter().filter(|keys| *keys <= most) {
        load::preload(&Target::of(&node), (filled..keys).map(|n| format!("k/{n}"))).await;
        filled = keys;
        load::settle(&[node.pid()]).await;
        let page = node.client.get("/scan/k?limit=1").await;
        let known = format!("if-none-match: {}\r\n", page.header("etag").expect("a tag"));
        let status = Target::of(&node).connect().await.ask("GET", "/scan/k", &known, b"").await;
        assert_eq!(status, 304);
        let scan = move |_| ("GET", "/scan/k".into(), known.clone(), Vec::new());
        let unchanged = rate(&node, span, scan).await;
        let get = rate(&node, span, get).await;
        let began = Instant::now();
        let scan = node.client.send(
            reqwest::Method::GET,
            "/scan/k",
            &[("accept", "application/x-ndjson")],
            "",
        );
        let whole = scan.await.expect(200).text().lines().count();
        println!(
            "{keys} keys, unchanged: {unchanged:.0} conditional scans/s ({:.2} of reads of one \
             key); reading all {whole} takes {:.0} ms",
            unchanged / get,
            began.elapsed().as_secs_f64() * 1000.0
        );
    }
}

/// Compares HTTPS with plain HTTP.
async fn secure(span: Duration) {
    let plain = load::alone().node("n1", &[]).await;
    let testbed = load::alone().secure();
    let node = testbed.node("n1", &[]).await;
    let ca = std::fs::read_to_string(testbed.file("ca.pem")).expect("a CA");
    let tls = Target::of(&node).secure(&ca);
    for (what, make) in [("puts", put as fn(u64) -> Request), ("reads", get)] {
        let clear = rate(&plain, span, make).await;
        let mut lines = load::repeaters(&tls, load::clients(), make).await;
        let secure = load::run(&mut lines, span, None).await.rate();
        println!("{what}: {clear:.0}/s; over HTTPS: {secure:.0}/s ({:.2})", secure / clear);
    }
    let began = Instant::now();
    let count = 500_u32;
    for _ in 0..count {
        tls.connect().await;
    }
    println!(
        "  a new connection takes {:.1} ms",
        began.elapsed().as_secs_f64() * 1000.0 / f64::from(count)
    );
}

/// Compares throughput with and without tokens.
async fn guarded(span: Duration) {
    let plain = Testbed::alone().node("n1", &[]).await;
    let node = load::alone().node("n1", &[]).await;
    for (what, make) in [("puts", put as fn(u64) -> Request), ("reads", get)] {
        let open = rate(&plain, span, make).await;
        let with = rate(&node, span, make).await;
        println!("{what}: {open:.0}/s; with a token: {with:.0}/s ({:.2})", with / open);
    }
}

/// Compares puts with and without the audit log.
async fn audited(span: Duration) {
    let plain = load::alone().node("n1", &[]).await;
    let keeping = load::alone().set("audit.enabled", true).node("n1", &[]).await;
    let without = rate(&plain, span, put).await;
    let with = rate(&keeping, span, put).await;
    println!("puts: {without:.0}/s; with an audit log: {with:.0}/s ({:.2})", with / without);
}

/// Measures put throughput and fan-out latency for a key with many watchers.
async fn watchers(count: u32, span: Duration) {
    let testbed = load::alone().set("limits.connections_per_address_max", 16_384);
    let node = testbed.node("n1", &[]).await;
    let alone = rate(&node, span, put).await;
    let mut lines = join_all((0..count).map(async |_| {
        let mut line = Target::of(&node).connect().await;
        line.begin("/watch/loud").await;
        line
    }))
    .await;
    let beside = rate(&node, span, put).await;
    println!(
        "puts: {alone:.0}/s; while {count} clients watch another prefix: {beside:.0}/s ({:.2})",
        beside / alone
    );
    let mut times = Vec::new();
    for round in 0..10 {
        let key = format!("loud/{round}");
        let began = Instant::now();
        node.client.put(&format!("/kv/{key}"), "x").await.expect(201);
        let seen = lines.iter_mut().map(|line| line.until(key.as_bytes()));
        join_all(seen).await;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    println!(
        "  a change reaches all {count} watchers within {:.0} ms (median of 10)",
        times[5].as_secs_f64() * 1000.0
    );
}
