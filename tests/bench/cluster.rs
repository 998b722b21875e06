//! Measures throughput, replication delay and session cost against baselines from the same run.
//!
//! `cargo bench --bench cluster` starts release nodes and prints a table. It makes no assertions,
//! because timings are noisy.

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod raw;
#[path = "../support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the integration tests use the rest")]
mod support;

use std::fmt::Write as _;
use std::fs;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use support::{Client, Cluster, Node, SOON, Site, ensure, eventually};

/// Number of records in the large store.
const RECORDS: usize = 60_000;
/// How long each rate is measured.
const SPAN: Duration = Duration::from_secs(3);
/// Concurrent connections per node.
const CLIENTS: usize = 64;
/// Number of samples of the replication delay.
const VISIBLE_WRITES: usize = 500;

fn main() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        rates().await;
        visible().await;
        sessions().await;
    });
}

fn row(what: &str, value: impl std::fmt::Display) {
    println!("{what:<58} {value}");
}

/// Returns the operations per second of `CLIENTS` clients that repeat `act`.
async fn rate(client: &Client, act: impl AsyncFn(&Client, usize) + Copy) -> f64 {
    let began = Instant::now();
    let clients = (0..CLIENTS).map(|number| async move {
        let mut done = 0_usize;
        while began.elapsed() < SPAN {
            act(client, number * 1_000_000 + done).await;
            done += 1;
        }
        done
    });
    let done: usize = join_all(clients).await.into_iter().sum();
    f64::from(u32::try_from(done).expect("few")) / began.elapsed().as_secs_f64()
}

/// Compares a node's throughput with raw RocksDB on the same disk.
async fn rates() {
    let site = Site::alone();
    let node = site.node("n1", &[]).await;
    let client = &node.client;
    let raw = raw::rate(SPAN, &[b'v'; 100]);
    row("raw RocksDB, groups of 64 puts of 100 B, a sync each, puts/s", format!("{raw:.0}"));
    let bare = rate(client, async |c, _| drop(c.get("/health/live").await)).await;
    row("HTTP and nothing behind it (GET /health/live), requests/s", format!("{bare:.0}"));
    let value = vec![b'v'; 100];
    let value = &value;
    let puts =
        rate(client, async |c, n| drop(c.put(&format!("/kv/b/{n}"), value.clone()).await)).await;
    row(
        "durable PUT of 100 B, 64 clients, puts/s",
        format!("{puts:.0} ({:.2} of bare)", puts / bare),
    );
    let gets = rate(client, async |c, n| drop(c.get(&format!("/kv/b/{n}")).await)).await;
    row("GET, 64 clients, gets/s", format!("{gets:.0} ({:.2} of bare)", gets / bare));
    let swaps = rate(client, async |c, _| {
        let body = r#"{"expected":{"exists":true},"data":1}"#;
        drop(c.post("/cas/b/0", body).await);
    });
    let swaps = swaps.await;
    row(
        "swap of one hot key, 64 clients, swaps/s",
        format!("{swaps:.0} ({:.2} of PUT)", swaps / puts),
    );
}

/// The time from sending a write until another node serves it.
async fn visible() {
    let cluster = Site::clustered().set("sync.interval", "1h").cluster(3).await;
    let (near, far) = (&cluster.nodes[0].client, &cluster.nodes[1].client);
    let (mut acked, mut seen) = (Vec::new(), Vec::new());
    for n in 0..VISIBLE_WRITES {
        let path = format!("/kv/v/{n}");
        let began = Instant::now();
        near.put(&path, "value").await.expect(201);
        acked.push(began.elapsed());
        while far.get(&path).await.status != 200 {}
        seen.push(began.elapsed());
    }
    row("PUT acknowledged, one client, p50 / p99", quantiles(&mut acked));
    row("PUT sent to visible on another node, p50 / p99", quantiles(&mut seen));
    row("memory of an idle node of three", memory(&cluster.nodes[2]));
}

fn quantiles(times: &mut [Duration]) -> String {
    times.sort();
    let at = |part: usize| times[(times.len() * part / 100).min(times.len() - 1)];
    format!("{:.1?} / {:.1?}", at(50), at(99))
}

fn memory(node: &Node) -> String {
    format!("{} MB", node.memory_now() / 1_000_000)
}

/// Measures sessions with pushes disabled.
async fn sessions() {
    let site = Site::clustered().set("sync.push", false).set("sync.interval", "1h");
    let mut cluster = site.cluster(3).await;
    let mut lines = String::new();
    for n in 0..RECORDS {
        let value = format!("value {n} ").repeat(15);
        let _ = writeln!(lines, r#"{{"key":"app/{}/{n}","data":{{"v":"{value}"}}}}"#, n % 100);
    }
    let file = cluster.site.file("records.ndjson");
    fs::write(&file, &lines).expect("a file");
    row("the large store: records / bytes of NDJSON", format!("{RECORDS} / {}", lines.len()));
    let began = Instant::now();
    support::command::kvs(["--url", cluster.nodes[0].url(), "import", &file]).expect(0);
    row("kvs import into one node", format!("{:.1?}", began.elapsed()));
    cluster.nodes[0].client.sync().await;
    cluster.converged().await;
    row("memory of a node with them", memory(&cluster.nodes[0]));
    for differing in [0, 1, 1000] {
        session(&cluster, differing).await;
    }
    empty_third(&mut cluster).await;
}

/// Measures one session with `differing` differences scattered across the key space.
async fn session(cluster: &Cluster, differing: usize) {
    for n in 0..differing {
        let n = n * (RECORDS / differing.max(1)) + 7;
        let path = format!("/kv/app/{}/{n}", n % 100);
        cluster.nodes[0].client.put(&path, vec![b'x'; 150]).await.expect(200);
    }
    let answer = cluster.nodes[1].client.sync().await;
    let id = &cluster.nodes[0].id;
    let peers = answer["peers"].as_array().expect("peers");
    let peer = peers.iter().find(|peer| peer["id"] == *id).expect("the first node");
    let (sent, received) = (&peer["bytes_sent"], &peer["bytes_received"]);
    let (rounds, took) = (&peer["rounds"], &peer["duration_ms"]);
    let what = format!("session, {differing} of {RECORDS} differ: sent / received / rounds");
    row(&what, format!("{sent} B / {received} B / {rounds}, {took} ms"));
    cluster.nodes[2].client.sync().await;
}

async fn empty_third(cluster: &mut Cluster) {
    let mut third = cluster.nodes.remove(2);
    third.stop().await;
    fs::remove_dir_all(third.place.data_dir()).expect("its data");
    let began = Instant::now();
    let third = third.restart().await;
    eventually(SOON, "the empty node has everything", async || {
        let keys = third.client.cluster().await["keys"].as_u64();
        ensure(keys == Some(RECORDS as u64), || format!("{keys:?}"))
    })
    .await;
    row("empty third node: start to all records", format!("{:.1?}", began.elapsed()));
    let received = third
        .client
        .metric("kvs_peer_bytes_total", &[("direction", "received"), ("stream", "session")]);
    row("empty third node: bytes received in sessions", received.await);
}
