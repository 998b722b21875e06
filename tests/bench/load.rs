//! Puts servers under load with the client of `kvs bench`.

#![allow(dead_code, reason = "each benchmark uses a part")]

use std::convert::Infallible;
use std::ffi::{c_int, c_long};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use kvs::cli::bench::{Caller, Line, Measured, Target, drive};
use kvs::clock::Clock;

use super::settings::number;
use super::support::{SOON, Site};

pub const VALUE: &[u8] = &[b'v'; 100];
/// The number of writes after which a key's history is full, at the default depth.
pub const VERSIONS: u64 = 9;

pub fn clients() -> u32 {
    number("KVS_BENCH_CLIENTS", 64)
}

/// Returns `KVS_BENCH_SECONDS`, which may be a fraction.
pub fn span(otherwise: f64) -> Duration {
    Duration::from_secs_f64(number("KVS_BENCH_SECONDS", otherwise))
}

/// How long a node is loaded before it is measured.
pub fn warm_up_span() -> Duration {
    Duration::from_secs(number("KVS_BENCH_WARM_UP", 60))
}

/// Returns a cluster's site with the default intervals, which the test helpers shorten.
pub fn clustered() -> Site {
    Site::clustered().set("gossip.probe_period", "1s").set("sync.interval", "10s")
}

pub fn target(server: SocketAddr) -> Target {
    Target::new(&format!("http://{server}"), None).expect("a URL")
}

pub async fn connect(server: SocketAddr) -> Line {
    target(server).connect().await.expect("the server listens")
}

/// Maps each run of `keys` consecutive numbers onto all keys, in scattered order.
pub fn scattered(n: u64, keys: u64) -> u64 {
    const PRIME: u64 = 2_654_435_761;
    n % keys * PRIME % keys
}

/// A request's method, path, header lines and body.
pub type Request = (&'static str, String, String, Vec<u8>);

pub fn get(path: String) -> Request {
    ("GET", path, String::new(), Vec::new())
}

pub fn put(path: String) -> Request {
    ("PUT", path, String::new(), VALUE.to_vec())
}

/// A connection that sends the next request of a shared sequence.
pub struct Repeater {
    line: Line,
    next: Arc<dyn Fn() -> Request + Send + Sync>,
}

impl Caller for Repeater {
    type Error = Infallible;

    async fn call(&mut self) -> Result<u16, Infallible> {
        let (method, path, headers, body) = (self.next)();
        let status = self.line.ask(method, &path, &headers, &body).await.expect("an answer");
        assert!(status < 400 || status == 503, "{}", String::from_utf8_lossy(self.line.body()));
        Ok(status)
    }
}

/// Opens `count` connections that together send `make(0)`, `make(1)` and so on.
pub async fn repeaters(
    target: &Target,
    count: u32,
    make: impl Fn(u64) -> Request + Send + Sync + 'static,
) -> Vec<Repeater> {
    let sent = AtomicU64::new(0);
    let next = Arc::new(move || make(sent.fetch_add(1, Ordering::Relaxed)));
    let mut all = Vec::new();
    for _ in 0..count {
        let line = target.connect().await.expect("the server listens");
        all.push(Repeater { line, next: next.clone() });
    }
    all
}

/// Like [`drive`], but panics if the server hangs.
pub async fn run(
    callers: &mut Vec<impl Caller<Error = Infallible>>,
    span: Duration,
    rate: Option<u32>,
) -> Measured {
    let clock = Clock::system();
    let driven = tokio::time::timeout(span + SOON, drive(callers, span, rate, &clock));
    let Ok(measured) = driven.await.expect("the server answers");
    measured
}

/// Returns the throughput of the requests built by `make`.
pub async fn rate(
    server: SocketAddr,
    span: Duration,
    make: impl Fn(u64) -> Request + Send + Sync + 'static,
) -> f64 {
    run(&mut repeaters(&target(server), clients(), make).await, span, None).await.rate()
}

/// Runs for at least `span`, and until `count` requests have succeeded.
pub async fn warm_up(
    callers: &mut Vec<impl Caller<Error = Infallible>>,
    span: Duration,
    count: u64,
) {
    let mut done = run(callers, span, None).await.count();
    while done < count {
        let more = run(callers, Duration::from_secs(1), None).await.count();
        assert!(more > 0, "the server refuses everything");
        done += more;
    }
}

/// Writes the keys `k/N` in large transactions.
pub async fn preload(node: SocketAddr, keys: Range<u64>) {
    let (mut line, value) = (connect(node).await, BASE64_STANDARD.encode(VALUE));
    for first in keys.clone().step_by(1000) {
        let put = |n| format!(r#"{{"put":{{"key":"k/{n}","data_base64":"{value}"}}}}"#);
        let puts: Vec<_> = (first..keys.end.min(first + 1000)).map(put).collect();
        let txn = format!(r#"{{"success":[{}]}}"#, puts.join(","));
        assert_eq!(line.ask("POST", "/txn", "", txn.as_bytes()).await.expect("an answer"), 200);
    }
}

/// Returns the CPU seconds that the processes have used. `/proc` counts in steps of 10 ms, which is
/// too coarse for an idle node.
pub fn cpu(processes: &[u32]) -> f64 {
    // SAFETY: these match the C library, where a `timespec` is two longs.
    unsafe extern "C" {
        safe fn clock_getcpuclockid(process: u32, clock: &mut c_int) -> c_int;
        safe fn clock_gettime(clock: c_int, time: &mut [c_long; 2]) -> c_int;
    }
    let used = |process: &u32| {
        let (mut clock, mut time) = (0, [0; 2]);
        assert_eq!(clock_getcpuclockid(*process, &mut clock), 0, "the process runs");
        assert_eq!(clock_gettime(clock, &mut time), 0);
        time[0] as f64 + time[1] as f64 / 1e9
    };
    processes.iter().map(used).sum()
}

/// Gives the processes up to ten seconds to finish their background work.
pub async fn settle(processes: &[u32]) {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(10) {
        let before = cpu(processes);
        tokio::time::sleep(Duration::from_millis(100)).await;
        if cpu(processes) - before < 0.01 {
            return;
        }
    }
}
