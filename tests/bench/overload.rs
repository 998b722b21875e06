//! Measures latency and rejections at a sustainable write rate and under overload.
//!
//! `cargo bench --bench overload` sends requests on a fixed schedule and measures latency from the
//! scheduled time, which avoids coordinated omission.
//!
//! - `KVS_BENCH_SECONDS` (5): duration of each measurement
//! - `KVS_BENCH_CONNECTIONS` (2000): number of connections
//! - `KVS_BENCH_FACTOR` (3): overload as a multiple of the sustainable rate
//! - `KVS_BENCH_BYTES` (8192): value size. With small values, the clients become the bottleneck.

#![allow(clippy::disallowed_methods, reason = "time is real here")]

#[allow(dead_code, reason = "another benchmark uses the rest")]
mod line;
mod settings;
#[path = "../support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the integration tests use the rest")]
mod support;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures_util::future::join_all;
use line::Line;
use settings::number;
use support::Site;
use tokio::time::{Instant, sleep_until};

/// Warm-up time for each rate, since the node queues short bursts.
const SETTLES: Duration = Duration::from_secs(1);

/// The results of one measurement.
#[derive(Default)]
struct Seen {
    accepted: Vec<Duration>,
    refused: usize,
    /// Time until the last response.
    took: Duration,
}

/// Number of keys to cycle through.
const KEYS: usize = 2000;

/// Requests are built in advance to leave more CPU for the node.
static PUTS: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let width = number("KVS_BENCH_BYTES", 8192);
    let put = |at: usize| {
        let value = format!("{at:0width$}");
        let (length, head) = (value.len(), format!("PUT /kv/k/{at} HTTP/1.1\r\nhost: 127.0.0.1"));
        format!("{head}\r\ncontent-length: {length}\r\n\r\n{value}").into_bytes()
    };
    (0..KEYS).map(put).collect()
});

/// Writes in a closed loop and returns the rate.
async fn closed(node: SocketAddr, span: Duration) -> f64 {
    let end = Instant::now() + span;
    let clients = (0..64).map(|at| {
        tokio::spawn(async move {
            let (mut line, request, mut done) = (Line::open(node).await, &PUTS[at], 0_u32);
            while Instant::now() < end {
                assert!(line.ask(request).await < 300);
                done += 1;
            }
            done
        })
    });
    let done: u32 = join_all(clients).await.into_iter().map(|done| done.expect("it ends")).sum();
    f64::from(done) / span.as_secs_f64()
}

/// Writes at a fixed rate, with one request per connection at a time.
async fn open(node: SocketAddr, rate: f64, connections: u32, span: Duration) -> Seen {
    let lines = join_all((0..connections).map(|_| Line::open(node))).await;
    let (next, begin) = (Arc::new(AtomicU32::new(0)), Instant::now());
    let clients = lines.into_iter().map(|mut line| {
        let next = Arc::clone(&next);
        tokio::spawn(async move {
            let mut seen = Seen::default();
            loop {
                // The next idle connection takes the next request.
                let at = next.fetch_add(1, Ordering::Relaxed);
                let due = begin + Duration::from_secs_f64(f64::from(at) / rate);
                if due >= begin + SETTLES + span {
                    return seen;
                }
                sleep_until(due).await;
                let status = line.ask(&PUTS[at as usize % KEYS]).await;
                match status {
                    _ if due < begin + SETTLES => {}
                    503 => seen.refused += 1,
                    _ => seen.accepted.push(due.elapsed()),
                }
            }
        })
    });
    let mut all = Seen::default();
    for seen in join_all(clients).await {
        let seen = seen.expect("it ends");
        all.accepted.extend(seen.accepted);
        all.refused += seen.refused;
    }
    all.took = begin.elapsed() - SETTLES;
    all.accepted.sort_unstable();
    all
}

fn part(sorted: &[Duration], percent: usize) -> f64 {
    let at = sorted.len().saturating_sub(1) * percent / 100;
    sorted.get(at).map_or(0.0, |time| time.as_secs_f64() * 1000.0)
}

/// Samples the latency of `/health/ready`.
async fn health(node: SocketAddr, span: Duration) -> Vec<Duration> {
    let (mut line, mut times) = (Line::open(node).await, Vec::new());
    tokio::time::sleep(SETTLES).await;
    let end = Instant::now() + span;
    while Instant::now() < end {
        let began = Instant::now();
        let status = line.ask(b"GET /health/ready HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n").await;
        assert_eq!(status, 200, "the node is ready");
        times.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    times.sort_unstable();
    times
}

fn main() {
    let span = Duration::from_secs(number("KVS_BENCH_SECONDS", 5));
    let connections = number("KVS_BENCH_CONNECTIONS", 2000);
    let factor = f64::from(number("KVS_BENCH_FACTOR", 3_u32));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    LazyLock::force(&PUTS);
    runtime.block_on(async {
        let node = Site::alone().node("n1", &[]).await;
        let most = closed(node.http, span).await;
        println!("puts of 64 clients that wait for their answers: {most:.0}/s");
        // Above two thirds of the peak, the node occasionally falls behind the schedule.
        let sustained = most * 2.0 / 3.0;
        for rate in [sustained, sustained * factor] {
            let (seen, health) =
                tokio::join!(open(node.http, rate, connections, span), health(node.http, span));
            let a_second = |count: usize| count as f64 / seen.took.as_secs_f64();
            println!(
                "{rate:.0}/s sent: {:.0}/s accepted, half in {:.1} ms, 99 % in {:.1} ms; {:.0}/s \
                 refused; /health/ready 99 % in {:.1} ms",
                a_second(seen.accepted.len()),
                part(&seen.accepted, 50),
                part(&seen.accepted, 99),
                a_second(seen.refused),
                part(&health, 99),
            );
        }
    });
}
