//! The load generator of the benchmarks. Nodes require a token, as they do when deployed.

#![allow(dead_code, unused_imports, reason = "each benchmark uses a part")]

mod drive;
mod line;

use std::ffi::{c_int, c_long};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
pub use drive::{Caller, Measured, run};
pub use line::{Line, Target};

use super::settings::number;
use super::support::{Node, Testbed};

pub const VALUE: &[u8] = &[b'v'; 100];
pub const DOCUMENT_BYTES: usize = 1000;
/// The number of writes after which a key's history is full, at the default depth.
pub const VERSIONS: u64 = 9;
/// The size of the transactions that fill a server.
pub const TXN_KEYS: usize = 500;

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

/// Returns a testbed for standalone nodes.
pub fn alone() -> Testbed {
    Testbed::alone().with_default_timers().guarded()
}

/// Returns a cluster's testbed with the default intervals, which the test helpers shorten.
pub fn clustered() -> Testbed {
    Testbed::clustered().with_default_timers().guarded()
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
    async fn call(&mut self) -> bool {
        let (method, path, headers, body) = (self.next)();
        let status = self.line.ask(method, &path, &headers, &body).await;
        assert!(status < 400 || status == 503, "{}", String::from_utf8_lossy(self.line.body()));
        status < 400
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
        let line = target.connect().await;
        all.push(Repeater { line, next: next.clone() });
    }
    all
}

/// Returns the throughput of the requests built by `make`.
pub async fn rate(
    node: &Node,
    span: Duration,
    make: impl Fn(u64) -> Request + Send + Sync + 'static,
) -> f64 {
    run(&mut repeaters(&Target::of(node), clients(), make).await, span, None).await.rate()
}

/// Runs for at least `span`, and until `count` requests have succeeded.
pub async fn warm_up(callers: &mut Vec<impl Caller>, span: Duration, count: u64) {
    let mut done = run(callers, span, None).await.count();
    while done < count {
        let more = run(callers, Duration::from_secs(1), None).await.count();
        assert!(more > 0, "the server rejects everything");
        done += more;
    }
}

/// Returns random text, which compresses to three quarters at best.
pub fn document() -> Vec<u8> {
    let mut random = [0_u8; DOCUMENT_BYTES / 4 * 3];
    rand::fill(&mut random);
    BASE64_STANDARD.encode(random).into_bytes()
}

/// Writes [`VALUE`] to `keys`, in large transactions.
pub async fn preload(target: &Target, keys: impl Iterator<Item = String>) {
    preload_with(target, keys, || VALUE.to_vec()).await;
}

/// Like [`preload`], with a new `value` for each key.
pub async fn preload_with(
    target: &Target,
    keys: impl Iterator<Item = String>,
    value: fn() -> Vec<u8>,
) {
    let mut line = target.connect().await;
    let mut puts = keys.map(|key| {
        let value = BASE64_STANDARD.encode(value());
        format!(r#"{{"put":{{"key":"{key}","data_base64":"{value}"}}}}"#)
    });
    loop {
        let batch: Vec<_> = puts.by_ref().take(TXN_KEYS).collect();
        if batch.is_empty() {
            return;
        }
        let txn = format!(r#"{{"success":[{}]}}"#, batch.join(","));
        assert_eq!(line.ask("POST", "/txn", "", txn.as_bytes()).await, 200);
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
        let mut clock = 0;
        let mut time = [0; 2];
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

/// Returns the bytes that a process has sent to the disk.
pub fn written(process: u32) -> f64 {
    let counts = std::fs::read_to_string(format!("/proc/{process}/io")).expect("the process runs");
    let bytes = counts.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    bytes.expect("a count").parse().expect("a number")
}
