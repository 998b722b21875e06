//! Measures how the costs of one node grow with its data: documents of 1 kB under scattered keys,
//! loaded in transactions of 500.
//!
//! `cargo bench --bench growth` uses release nodes with default settings.
//!
//! - `KVS_BENCH_SIZES` (100000,1000000,3000000): the numbers of keys at which to measure
//! - `KVS_BENCH_FILL` (3000000): the size at which a new member is filled

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod figure;
mod load;
mod settings;

use std::ops::Range;
use std::time::{Duration, Instant};

use figure::{figure, point};
use kvs_support as support;
use load::{DOCUMENT_BYTES, Target};
use settings::number;
use support::{Node, Testbed, ensure, eventually};

const FILLED_WITHIN: Duration = Duration::from_secs(1800);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let sizes = number("KVS_BENCH_SIZES", "100000,1000000,3000000".to_owned());
    let testbed = load::clustered();
    let mut node = testbed.node("n1", &[]).await;
    let mut keys = 0;
    let mut columns = Vec::new();
    for size in sizes.split(',').map(|size| size.parse().expect("a number")) {
        let column;
        (node, column) = grow(node, keys..size).await;
        keys = size;
        for (name, value) in ROWS.iter().zip(column) {
            point(name, "kvs", size as f64, value);
        }
        columns.push(column);
        if size == number("KVS_BENCH_FILL", 3_000_000) {
            fill(&testbed, &node).await;
        }
    }
    let [first, .., last] = columns[..] else { return };
    figure("CPU for a write, most keys / fewest", [last[0] / first[0]]);
    figure("Bytes written for each byte stored, most keys", [last[1]]);
    figure("Restart after kill -9, most keys / fewest", [last[2] / first[2]]);
    figure("Peak memory, most keys, MB", [last[3]]);
}

const ROWS: [&str; 7] = [
    "CPU for a write, µs",
    "Bytes written per byte stored",
    "Restart after kill -9, s",
    "Peak memory, MB",
    "CPU for a read, µs",
    "CPU for a scanned value, µs",
    "Disk use, GB",
];

fn key(n: u64) -> String {
    format!("doc/{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Adds `keys`, kills the node at once, and returns the [`ROWS`]. The costs of writing are those of
/// the added keys, and include the compactions that are left for the next process.
async fn grow(mut node: Node, keys: Range<u64>) -> (Node, [f64; 7]) {
    let count = (keys.end - keys.start) as f64;
    let cpu = |node: &Node| load::cpu(&[node.pid()]);
    let (cpu_before, written_before) = (cpu(&node), load::written(node.pid()));
    load::preload_with(&Target::of(&node), keys.clone().map(key), load::document).await;
    let mut used = cpu(&node) - cpu_before;
    let mut written = load::written(node.pid()) - written_before;
    let peak = node.memory_peak();
    node.kill();
    let began = Instant::now();
    node = node.restart().await;
    node.serves().await;
    let restart = began.elapsed().as_secs_f64();
    let started = cpu(&node);
    load::settle(&[node.pid()]).await;
    used += cpu(&node) - started;
    written += load::written(node.pid());

    let before = cpu(&node);
    let get = move |_| load::get(format!("/kv/{}", key(rand::random_range(0..keys.end))));
    let mut readers = load::repeaters(&Target::of(&node), load::clients(), get).await;
    let reads = load::run(&mut readers, load::span(2.0), None).await.count();
    let read = (cpu(&node) - before) / reads as f64;

    let before = cpu(&node);
    let mut scanned = 0;
    let mut after = String::new();
    for _ in 0..20 {
        let path = format!("/scan/doc?values=true&limit=1000{after}");
        let page = node.client.get(&path).await.expect(200).json();
        scanned += page["items"].as_array().expect("a list").len();
        after = page["next"].as_str().map(|next| format!("&after={next}")).unwrap_or_default();
    }
    let column = [
        used / count * 1e6,
        written / count / (key(0).len() + DOCUMENT_BYTES) as f64,
        restart,
        peak.max(node.memory_peak()) as f64 / 1e6,
        read * 1e6,
        (cpu(&node) - before) / scanned as f64 * 1e6,
        node.client.metric("kvs_storage_used_bytes", &[]).await as f64 / 1e9,
    ];
    (node, column)
}

async fn fill(testbed: &Testbed, full: &Node) {
    let fingerprint = full.client.fingerprint().await;
    let (began, before) = (Instant::now(), load::cpu(&[full.pid()]));
    let mut empty = testbed.place("n2", &[full]).start().await;
    eventually(FILLED_WITHIN, "the new node serves all records", async || {
        let ready = empty.client.get("/health/ready").await;
        let done = ready.status == 200 && empty.client.fingerprint().await == fingerprint;
        ensure(done, || ready.text())
    })
    .await;
    figure("Filling a new member, s", [began.elapsed().as_secs_f64()]);
    load::settle(&[empty.pid()]).await;
    figure("Filling a new member, GB written", [load::written(empty.pid()) / 1e9]);
    let [sender, receiver] = [load::cpu(&[full.pid()]) - before, load::cpu(&[empty.pid()])];
    println!("CPU for that: {sender:.0} s on the full member, {receiver:.0} s on the new one");
    empty.stop().await;
}
