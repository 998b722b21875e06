//! Measures tombstone collection and its effect on concurrent puts and later scans.
//!
//! `cargo bench --bench collect` uses an in-process RocksDB store with syncing enabled.
//!
//! - `KVS_BENCH_DEAD` (1000000): number of tombstones
//! - `KVS_BENCH_CLIENTS` (16): concurrent writers

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod figure;
mod settings;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use figure::figure;
use kvs_core::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, NodeId, Prefix, Record, Timestamp, Version,
};
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;
use kvs_store::rocks::Rocks;
use kvs_store::{Change, Lifetime, Settings, Store, Write};
use settings::number;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

/// How many records are merged at once to fill the store.
const BATCH: u64 = 1000;
const CACHE_BYTES: usize = 64 << 20;

fn row(what: &str, value: impl std::fmt::Display) {
    println!("{what:<60} {value}");
}

fn main() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let dead = number("KVS_BENCH_DEAD", 1_000_000_u64);
    runtime.block_on(collection(dead));
}

fn key(n: u64) -> Key {
    Key::parse(&format!("sessions/{n:012}")).expect("a key")
}

/// Builds a remote record written at `at`. Without a body, it is a tombstone.
fn record(at: Timestamp, body: Option<&[u8]>) -> Record {
    let origin = NodeId::from_u128(7);
    let uuid = Uuid::from_u128(u128::from(at.micros()) << 1 | u128::from(body.is_some()));
    let version = Version { timestamp: at, origin_joined_at: Timestamp::saturating(1), uuid };
    let content = match body {
        Some(body) => Content::value(ContentType::octet_stream(), body),
        None => Content::Tombstone,
    };
    // `fill` spaces its timestamps ten microseconds apart.
    let dot = Dot::new(u64::MAX - u64::from(body.is_some()), (at.micros() / 10) % (1 << 32));
    let header = Header {
        version,
        dot,
        origin,
        parent: None,
        ancestry: Ancestry::default(),
        expires_at: None,
        content,
    };
    Record { header, body: Bytes::copy_from_slice(body.unwrap_or_default()) }
}

/// Fills a store with 100-byte values deleted before `now`, followed by one page of live values.
async fn fill(store: &Store, dead: u64, now: Timestamp) {
    for begin in (0..dead).step_by(usize::try_from(BATCH).expect("it fits")) {
        let numbers = begin..dead.min(begin + BATCH);
        for body in [Some(&[7_u8; 100][..]), None] {
            let at = |n: u64| {
                let micros = now.micros() - 10 * (dead - n) - u64::from(body.is_some());
                Timestamp::saturating(micros)
            };
            let records = numbers.clone().map(|n| (key(n), record(at(n), body))).collect();
            store.sessions().apply(records).await.expect("merged");
        }
    }
    for n in 0..1000 {
        store.write(put(format!("sessions/live/{n}"))).await.expect("written");
    }
}

fn put(at: String) -> Write {
    let body = Bytes::from_static(&[7; 100]);
    let change = Change::put(ContentType::octet_stream(), body, Lifetime::Unbounded);
    Write { key: Key::parse(&at).expect("a key"), change, conditions: Vec::new(), uuid: None }
}

/// Collects `dead` tombstones that are two days old.
async fn collection(dead: u64) {
    let dir = tempfile::tempdir().expect("a directory");
    let clock = Clock::system();
    let engine = Arc::new(Rocks::open(dir.path(), CACHE_BYTES, true).expect("a database"));
    // The time must last this long before anything is dropped.
    let settings = Settings { tombstones_kept: Duration::from_secs(1), ..Settings::default() };
    let opened = Store::open(engine, clock.clone(), Metrics::new(), &settings);
    let (store, writer) = opened.expect("a store");
    let writer = std::thread::spawn(move || writer.run_blocking());
    let now = clock.now();
    fill(&store, dead, now.minus(2 * Settings::default().tombstones_kept)).await;
    store.sessions().open(clock.now()).await.expect("a store").expect("a peer confirms the clock");
    row("dead records", store.counts().tombstones);
    row("  bytes of the directory", bytes(dir.path()));
    row("  a page behind the dead, ms", page(&store).await);
    let stop = Arc::new(AtomicBool::new(false));
    let puts = tokio::spawn(putting(store.clone(), stop.clone()));
    tokio::time::sleep(Duration::from_secs(5)).await;
    stop.store(true, Ordering::Relaxed);
    let quiet = puts.await.expect("no panic");
    row("  puts without it", described(&quiet));
    let stop = Arc::new(AtomicBool::new(false));
    let began = Instant::now();
    let puts = tokio::spawn(putting(store.clone(), stop.clone()));
    let end = CancellationToken::new();
    let sweeping = tokio::spawn(store.maintenance().run_gc(end.clone()));
    while store.counts().tombstones > 0 {
        assert!(began.elapsed() < Duration::from_secs(300), "the collection does not finish");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    end.cancel();
    sweeping.await.expect("no panic");
    row("  collection, s", format!("{:.1}", began.elapsed().as_secs_f64()));
    stop.store(true, Ordering::Relaxed);
    let beside = puts.await.expect("no panic");
    row("  puts during it", described(&beside));
    let ratio = part(&beside, 999).as_secs_f64() / part(&quiet, 999).as_secs_f64();
    figure("Put p99.9 during tombstone collection / baseline", [ratio]);
    row("  dead records left", store.counts().tombstones);
    for wait in [0, 2] {
        tokio::time::sleep(Duration::from_secs(wait)).await;
        row(&format!("  a page behind the dead, ms, after {wait} s more"), page(&store).await);
    }
    row("  bytes of the directory", bytes(dir.path()));
    drop(store);
    writer.join().expect("no panic");
}

/// Runs puts until `stop` is set and returns their sorted latencies.
async fn putting(store: Store, stop: Arc<AtomicBool>) -> Vec<Duration> {
    let clients: Vec<_> = (0..number("KVS_BENCH_CLIENTS", 16_u64))
        .map(|client| {
            let store = store.clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                let mut took = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let began = Instant::now();
                    let at = format!("puts/{client}/{}", took.len() % 1000);
                    store.write(put(at)).await.expect("written");
                    took.push(began.elapsed());
                }
                took
            })
        })
        .collect();
    let mut took = Vec::new();
    for client in clients {
        took.append(&mut client.await.expect("no panic"));
    }
    took.sort_unstable();
    took
}

/// Returns the quantile at `part` per mille.
fn part(sorted: &[Duration], part: usize) -> Duration {
    sorted.get(sorted.len() * part / 1000).copied().unwrap_or_default()
}

fn described(took: &[Duration]) -> String {
    let ms = |at| part(took, at).as_secs_f64() * 1000.0;
    let p50 = ms(500);
    let p99 = ms(990);
    let p999 = ms(999);
    format!("p50 {p50:.2} ms, p99 {p99:.2} ms, p999 {p999:.2} ms, of {}", took.len())
}

/// Times a 100-item scan that starts in the deleted range.
async fn page(store: &Store) -> String {
    let began = Instant::now();
    let prefix = Prefix::parse("sessions").expect("a prefix");
    let page = store.scan(&prefix, None, 100, None).await.expect("scanned");
    assert_eq!(page.items.len(), 100, "the live ones lie behind the dead");
    format!("{:.1}", began.elapsed().as_secs_f64() * 1000.0)
}

fn bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).expect("a directory");
    entries.map(|entry| entry.and_then(|e| e.metadata()).map_or(0, |m| m.len())).sum()
}
