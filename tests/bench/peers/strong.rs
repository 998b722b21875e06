//! Compares the strong keys with etcd, on three nodes each.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::figure::{figure, spread};
use super::lines::Speaker;
use super::servers::{self, KVS, Protocol, Server};
use super::{CLUSTER_WORKS, Client, OWN_KEYS, Work, compare, load, rounds};

const KEYS: u64 = 100_000;
/// The keys for measuring a pause, which takes new clusters for each round.
const FEW_KEYS: u64 = 1000;
/// Half of the round trip between two distant nodes.
const ONE_WAY: Duration = Duration::from_millis(5);
/// A client that gets no response for this long tries again. etcd loses what it had forwarded to a
/// dead leader.
const PATIENCE: Duration = Duration::from_millis(250);
/// The number of requests whose traffic is counted.
const COUNTED: u64 = 900;
/// How long a client goes on after a node is killed.
const AFTER_KILL: Duration = Duration::from_secs(5);

async fn start(delay: Duration, keys: u64) -> Vec<Server> {
    let mut servers = servers::clusters(delay).await;
    fill(&mut servers, keys).await;
    servers
}

/// Moves on to strong keys, and writes each of them once.
pub async fn fill(servers: &mut [Server], keys: u64) {
    for server in servers {
        server.prefix = "strong/";
        let mut clients = super::connect(server, Work::Fill, keys).await;
        load::warm_up(&mut clients, Duration::ZERO, keys + u64::from(load::clients())).await;
    }
}

/// Moves the registers that each client swaps to its node. A node takes a register over after it has
/// forwarded five requests in a row.
pub(super) async fn take_over(clients: &mut Vec<Client>) {
    for _ in 0..6 * OWN_KEYS {
        load::run(clients, Duration::ZERO, None).await;
    }
}

pub async fn throughput(servers: &[Server], keys: u64) {
    let more = [
        (Work::Increment, "increment of one counter"),
        (Work::CrowdedPut, "put with many clients"),
        // This comes last, because the registers remember its uuids for ten minutes.
        (Work::KeyedPut, "put with an idempotency key"),
    ];
    for (work, name) in CLUSTER_WORKS.into_iter().chain(more) {
        compare(&format!("Strong {name}"), servers, work, keys).await;
    }
    print_traffic(&servers[0]).await;
}

pub async fn latency() {
    print_latencies("on loopback", &start(Duration::ZERO, KEYS).await).await;
    print_latencies("with round trips of 10 ms", &start(ONE_WAY, KEYS).await).await;

    // kvs forwards a write to the node that last wrote its key, which may be the one that is killed.
    compare_pauses("Pause after a voter is killed", 1).await;
    compare_pauses("Pause after a voter is killed, with shared keys", FEW_KEYS).await;
}

async fn compare_pauses(name: &str, keys: u64) {
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..rounds() {
        for server in start(Duration::ZERO, FEW_KEYS).await {
            let pauses = if server.name == KVS { &mut ours } else { &mut theirs };
            pauses.push(pause_after_kill(&server, keys).await.as_secs_f64() * 1e3);
        }
    }
    println!("{name}, ms\n  kvs  {ours:.0?}\n  etcd {theirs:.0?}");
    if !theirs.is_empty() {
        let typical = spread(&theirs).0;
        figure(&format!("{name} / etcd"), ours.iter().map(|pause| pause / typical));
    }
}

/// Counts the frame bytes between the nodes for one client, whose requests cannot share a frame.
async fn print_traffic(server: &Server) {
    let cluster = server.cluster().expect("kvs comes first");
    let sent = async || {
        let mut bytes = 0;
        for node in &cluster.nodes {
            bytes += node.client.metric("kvs_peer_bytes_total", &[("direction", "sent")]).await;
        }
        bytes as f64
    };
    let large = vec![b'v'; 500_000];
    cluster.nodes[0].client.put("/kv/strong/@group/large", large).await.expect(201);
    let mut speakers = join_all((0..3).map(|node| Speaker::open(server, node))).await;
    for (prefix, place) in [("strong/k/", ""), ("strong/@group/", " beside a large value")] {
        for name in ["put", "get"] {
            server.turn(async {}).await;
            let before = sent().await;
            for n in 0..COUNTED {
                let key = format!("{prefix}{}", load::scattered(n, KEYS));
                let speaker = &mut speakers[n as usize % 3];
                assert!(if name == "put" {
                    speaker.put(&key).await
                } else {
                    speaker.get(&key).await
                });
            }
            let bytes = (sent().await - before) / COUNTED as f64;
            figure(&format!("Bytes between nodes for a strong {name}{place}"), [bytes]);
        }
    }
}

/// Measures one client, which uses each node in turn.
async fn print_latencies(place: &str, servers: &[Server]) {
    println!("One client {place}");
    for (work, name) in [(Work::Swap, "swap"), (Work::Get, "get")] {
        for server in servers {
            let mut all = load::Measured::new(Duration::ZERO);
            for node in 0..3 {
                let mut client = vec![Client::open(server, node, work, KEYS).await];
                take_over(&mut client).await;
                all.add(&load::run(&mut client, load::span(2.0), None).await);
            }
            let (p50, p99) = (all.percentile(50.0), all.percentile(99.0));
            println!("  {:<5} {name:<5} p50 {p50:.2?}, p99 {p99:.2?}", server.name);
        }
    }
}

/// Kills a voter, or etcd's leader, and returns the longest time between two writes of a client of
/// another node. The client chooses at random among this many `keys`.
async fn pause_after_kill(server: &Server, keys: u64) -> Duration {
    let mut victim = 0;
    while server.protocol == Protocol::Etcd && !Speaker::open(server, victim).await.leads().await {
        victim += 1;
    }
    let write = async {
        let mut speaker = Speaker::open(server, victim + 1).await;
        let (began, mut last) = (Instant::now(), Instant::now());
        let mut longest = Duration::ZERO;
        while last < began + AFTER_KILL {
            let key = format!("strong/k/{}", rand::random_range(0..keys));
            match timeout(PATIENCE, speaker.put(&key)).await {
                Ok(true) => {
                    longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed())
                }
                Ok(false) => {}
                Err(_) => speaker = Speaker::open(server, victim + 1).await,
            }
        }
        longest
    };
    let kill = async {
        sleep(PATIENCE).await;
        server.kill(victim as usize % server.processes.len());
    };
    tokio::join!(write, kill).0
}
