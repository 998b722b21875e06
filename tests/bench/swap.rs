//! Compares the time, disk and memory cost of conditional writes, transactions, retries, expiry and
//! history with plain puts.
//!
//! `cargo bench --bench swap` measures release nodes over HTTP, an in-process store and raw
//! RocksDB.
//!
//! - `KVS_BENCH_SECONDS` (2): duration of each measurement
//! - `KVS_BENCH_ROUNDS` (5): rounds of the store and RocksDB comparison
//! - `KVS_BENCH_CLIENTS` (64): number of clients
//! - `KVS_BENCH_RECORDS` (50000): records in the in-process store

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod figure;
mod load;
mod raw;
mod settings;

use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use figure::figure;
use futures_util::future::join_all;
use kvs_core::model::{ContentType, Key};
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;
use kvs_store::rocks::{DATABASE_DIR, Rocks};
use kvs_store::{Change, Lifetime, Settings, Store, Write};
use kvs_support as support;
use load::Target;
use serde_json::json;
use settings::number;
use support::Node;

const DEPTH: u32 = 8;
/// Concurrent writers that fill a store.
const FILLERS: usize = 256;
/// Overwrites that fill a history of [`DEPTH`] and drop its oldest revision.
const OVERWRITES: usize = 9;

/// The number of keys that the HTTP clients cycle through.
const KEYS: u64 = 4000;

#[tokio::main]
async fn main() {
    let span = load::span(2.0);
    log_bytes("k").await;
    log_bytes(&format!("bench/{:032}", 0)).await;
    node_rates(span).await;
    store_rates(span).await;
    sizes().await;
}

fn row(what: &str, value: impl std::fmt::Display) {
    println!("{what:<66} {value}");
}

/// Prints a rate relative to plain puts.
fn ratio_row(what: &str, rate: f64, puts: f64) {
    row(what, format!("{rate:.0} ({:.2} of puts)", rate / puts));
}

/// Bytes that do not compress, different for each `n`.
fn noise(n: usize) -> Bytes {
    let mut bytes = vec![0; 100];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&n.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes.into()
}

/// Returns the operations per second of clients that together run `act(0)`, `act(1)` and so on.
async fn rate(span: Duration, act: impl AsyncFn(usize)) -> f64 {
    let began = Instant::now();
    let done = Cell::new(0);
    let client = async |_| {
        while began.elapsed() < span {
            act(done.replace(done.get() + 1)).await;
        }
    };
    join_all((0..load::clients()).map(client)).await;
    done.get() as f64 / began.elapsed().as_secs_f64()
}

// --- the in-process store ------------------------------------------------------------------------

struct Opened {
    store: Store,
    writer: std::thread::JoinHandle<()>,
}

impl Opened {
    fn new(dir: &Path, sync: bool, history_depth: u32) -> Self {
        let settings = Settings {
            feed_entries_max: 16,
            // Keep the feed small so that it does not count towards the per-record cost.
            feed_bytes_max: 1 << 20,
            superseded_bytes_max: 64 << 20,
            free_bytes_min: 0,
            boot: None,
            history_depth,
            idempotency_bytes_max: 4 << 30,
            ..Settings::default()
        };
        let engine = Arc::new(Rocks::open(dir, 64 << 20, sync).expect("it opens"));
        let opened = Store::open(engine, Clock::system(), Metrics::new(), &settings);
        let (store, writer) = opened.expect("the store opens");
        let writer = std::thread::spawn(move || writer.run_blocking());
        Self { store, writer }
    }

    fn close(self) {
        drop(self.store);
        self.writer.join().expect("the writer ends");
    }
}

fn put(key: &str, n: usize, lifetime: Lifetime, named: bool) -> Write {
    Write {
        key: Key::parse(key).expect("a key"),
        change: Change::put(ContentType::octet_stream(), noise(n), lifetime),
        conditions: Vec::new(),
        uuid: named.then(|| Clock::system().uuid()),
    }
}

async fn store_rates(span: Duration) {
    let dir = tempfile::tempdir().expect("a directory");
    let opened = Opened::new(dir.path(), true, DEPTH);
    let store = &opened.store;
    let records = number("KVS_BENCH_RECORDS", 50_000);
    for time in 0..OVERWRITES {
        fill(store, records, time, Lifetime::Unbounded, false).await;
    }
    let hour = Lifetime::For(Duration::from_secs(3600));
    let puts = async |lifetime, named| {
        rate(span, async |n| {
            let key = load::scattered(n as u64, records as u64);
            let write = put(&format!("bytes/{key:08}"), n, lifetime, named);
            store.write(write).await.expect("it is written");
        })
        .await
    };
    let mut plain = 0.0;
    let mut ratios = Vec::new();
    for _ in 0..number("KVS_BENCH_ROUNDS", 5) {
        let raw = raw::rate(span, &noise(0));
        plain = puts(Lifetime::Unbounded, false).await;
        row("raw RocksDB, groups of 64 puts of 100 B, a sync each, puts/s", format!("{raw:.0}"));
        row("store alone, in this process: puts of 100 B/s", format!("{plain:.0}"));
        ratios.push(plain / raw);
    }
    figure("In-process put / raw RocksDB", ratios);
    ratio_row("  with a uuid", puts(Lifetime::Unbounded, true).await, plain);
    ratio_row("  with a lifetime", puts(hour, false).await, plain);
    opened.close();
}

// --- a node over HTTP ----------------------------------------------------------------------------

/// Starts a node and fills the histories of [`KEYS`] keys under `prefix`.
async fn warm_node(prefix: &str) -> (Node, Vec<load::Repeater>) {
    let node = load::alone().node("n1", &[]).await;
    let prefix = prefix.to_owned();
    let put = move |n| {
        let path = format!("/kv/{prefix}/{:08}", load::scattered(n, KEYS));
        ("PUT", path, String::new(), noise(n as usize).to_vec())
    };
    let mut writers = load::repeaters(&Target::of(&node), load::clients(), put).await;
    load::warm_up(&mut writers, Duration::ZERO, KEYS * load::VERSIONS).await;
    (node, writers)
}

async fn log_bytes(prefix: &str) {
    let (node, mut writers) = warm_node(prefix).await;
    let mut each = Vec::new();
    for _ in 0..20 {
        let (log, before) = log_position(&node);
        let puts = load::run(&mut writers, Duration::from_millis(100), None).await.count();
        let (later_log, after) = log_position(&node);
        if later_log == log {
            each.push((after - before) as f64 / puts as f64);
        }
    }
    let name = "Bytes written to the write-ahead log per put of 100 bytes with full history";
    figure(&format!("{name}, {}-byte keys", prefix.len() + 9), each);
}

/// Returns the node's newest write-ahead log and its write offset. The file's size would not do for
/// a preallocated or recycled log.
fn log_position(node: &Node) -> (PathBuf, u64) {
    let process = PathBuf::from(format!("/proc/{}", node.pid()));
    let position = |file: fs::DirEntry| {
        let path = fs::read_link(file.path()).ok()?;
        let info = fs::read_to_string(process.join("fdinfo").join(file.file_name())).ok()?;
        let offset = info.split_whitespace().nth(1)?.parse().ok()?;
        (path.extension()? == "log").then_some((path, offset))
    };
    let files = fs::read_dir(process.join("fd")).expect("its files");
    files.flatten().filter_map(position).max().expect("an open log")
}

async fn node_rates(span: Duration) {
    fn key(n: u64) -> String {
        format!("k/{:08}", load::scattered(n, KEYS))
    }
    let (node, _) = warm_node("k").await;
    let plain = load::rate(&node, span, |n| load::put(format!("/kv/{}", key(n)))).await;
    row("a node over HTTP: puts of 100 B/s", format!("{plain:.0}"));
    let swap = br#"{"expected":{"exists":true},"data":1}"#;
    let swap = |_| ("POST", format!("/cas/{}", key(0)), String::new(), swap.to_vec());
    let one = load::rate(&node, span, swap).await;
    figure("Swap of one key expecting any value / put", [one / plain]);
    let named = |n| {
        let header = format!("idempotency-key: {}\r\n", Clock::system().uuid());
        ("PUT", format!("/kv/{}", key(n)), header, load::VALUE.to_vec())
    };
    ratio_row("  with a uuid", load::rate(&node, span, named).await, plain);
    let txn = |n| {
        let success = [0, 1, 2].map(|at| json!({"put": {"key": key(3 * n + at), "data": n}}));
        let compare = json!([{"key": key(3 * n), "expected": {"exists": true}}]);
        let body = json!({"compare": compare, "success": success}).to_string();
        ("POST", "/txn".into(), String::new(), body.into_bytes())
    };
    let txns = load::rate(&node, span, txn).await;
    ratio_row("  transactions of one compare and three puts/s", txns, plain);
    let expiring = |n| load::put(format!("/kv/{}?ttl=1h", key(n)));
    ratio_row("  with ?ttl=1h", load::rate(&node, span, expiring).await, plain);
}

// --- sizes ---------------------------------------------------------------------------------------

/// Measures disk and memory use for 100-byte records.
async fn sizes() {
    let records = number("KVS_BENCH_RECORDS", 50_000);
    let empty = load::alone().node("n1", &[]).await.memory_now();
    println!(
        "{records} records of 100 B that do not compress, keys of 14 B; bytes a record, after"
    );
    println!(
        "reopening (which writes all to tables); memory: a node that was started on them, less"
    );
    println!("an empty one; the Merkle tree of all keys, and what of them is in the block cache");
    let hour = Lifetime::For(Duration::from_secs(3600));
    let forever = Lifetime::Unbounded;
    sized("written once", records, (forever, false), (1, 0), empty).await;
    sized("  with a lifetime", records, (hour, false), (1, 0), empty).await;
    sized("  with a uuid (remembered)", records, (forever, true), (1, 0), empty).await;
    let times = OVERWRITES + 1;
    sized("overwritten 9 times, no history", records, (forever, false), (times, 0), empty).await;
    let kept = (times, DEPTH);
    let disk = sized("overwritten 9 times, history of 8", records, (forever, false), kept, empty);
    // The payload is a 14-byte key plus nine 100-byte revisions.
    figure("Disk use with full histories / size of keys and values", [disk.await as f64 / 914.0]);
}

async fn sized(
    what: &str,
    records: usize,
    (lifetime, named): (Lifetime, bool),
    (times, depth): (usize, u32),
    empty: u64,
) -> u64 {
    let testbed = load::alone()
        .set("revision_history_enabled", depth > 0)
        .set("limits.idempotency_bytes_max", 4_i64 << 30);
    let place = testbed.place("n1", &[]);
    let dir = place.data_dir().join(DATABASE_DIR);
    fs::create_dir_all(&dir).expect("a directory");
    let opened = Opened::new(&dir, false, depth);
    for time in 0..times {
        fill(&opened.store, records, time, lifetime, named).await;
    }
    opened.close();
    // Restarting flushes the WAL. Do it twice, because the first restart leaves a log of its own.
    for _ in 0..2 {
        Opened::new(&dir, false, depth).close();
    }
    let (tables, logs) = disk(&dir);
    let node: Node = place.start().await;
    let memory = node.memory_now().saturating_sub(empty);
    let each = |bytes: u64| bytes / records as u64;
    row(what, format!("disk {} (and logs {}), memory {}", each(tables), each(logs), each(memory)));
    each(tables)
}

async fn fill(store: &Store, records: usize, time: usize, lifetime: Lifetime, named: bool) {
    let fillers = (0..FILLERS).map(|filler| async move {
        for n in (filler..records).step_by(FILLERS) {
            let write = put(&format!("bytes/{n:08}"), n + time * records, lifetime, named);
            store.write(write).await.expect("it is written");
        }
    });
    join_all(fillers).await;
}

/// Returns the size of the tables and blobs, and the size of the WAL.
fn disk(dir: &Path) -> (u64, u64) {
    let mut tables = 0;
    let mut logs = 0;
    for file in fs::read_dir(dir).expect("a directory").map(|file| file.expect("a file")) {
        let bytes = file.metadata().map_or(0, |found| found.len());
        let path = file.path();
        match path.extension().and_then(|end| end.to_str()) {
            Some("sst" | "blob") => tables += bytes,
            Some("log") => logs += bytes,
            _ => {}
        }
    }
    (tables, logs)
}
