//! Compares kvs with Redis, NATS, etcd and a bare HTTP server, alternating between them.
//!
//! `cargo bench --bench peers` looks for the servers on the `PATH` (Debian packages `redis-server`,
//! `nats-server` and `etcd-server`) and reports any that are missing.
//!
//! - `KVS_BENCH_SECONDS` (2): duration of each measurement
//! - `KVS_BENCH_ROUNDS` (5): rounds from which the median and range are taken
//! - `KVS_BENCH_CLIENTS` (64): number of connections
//! - `KVS_BENCH_KEYS` (100000): number of keys
//! - `KVS_BENCH_MANY` (1000000): number of keys for a second read test
//!
//! kvs, etcd and Redis (`appendfsync always`) sync every write, while NATS syncs every two minutes.
//! Redis and NATS run only as single nodes. The clients share the CPU with the servers.

#![allow(clippy::disallowed_methods, reason = "time is real here")]

#[path = "../figure.rs"]
mod figure;
#[path = "../line.rs"]
#[allow(dead_code, reason = "other benchmarks use the rest")]
mod line;
mod lines;
mod servers;
#[path = "../settings.rs"]
mod settings;
#[path = "../../support/mod.rs"]
#[allow(dead_code, unused_imports, reason = "the integration tests use the rest")]
mod support;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use figure::figure;
use futures_util::future::join_all;
use lines::{Seen, Speaker};
use servers::{Protocol, Server};
use settings::number;

/// Value size. kvs stores the values as opaque bytes, not JSON.
const VALUE_BYTES: usize = 100;

/// The workload to measure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Get,
    Put,
    /// Each client swaps its own keys, without contention.
    Swap,
    /// All clients swap the same key, so most attempts fail.
    Hot,
    /// All clients increment one counter. Only kvs does that in a single request here.
    Increment,
    /// All clients compete for one lock. Only kvs has blocking requests.
    Lock,
}

impl Work {
    const ALL: [(Self, &'static str); 6] = [
        (Self::Get, "get"),
        (Self::Put, "put"),
        (Self::Swap, "swap of own keys"),
        (Self::Hot, "swap of one key by all"),
        (Self::Increment, "increment of one number by all"),
        (Self::Lock, "lock handed over among all"),
    ];
}

fn main() {
    if let Ok(address) = std::env::var(servers::BARE) {
        return servers::serve_bare(&address);
    }
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let keys = number("KVS_BENCH_KEYS", 100_000);
        let mut servers = servers::single().await;
        compare("", &servers, &Work::ALL, keys).await;
        // Alternate the two so that background noise affects both equally.
        let mut swaps = Vec::new();
        for _ in 0..rounds() {
            let put = measure(&servers[0], Work::Put, keys).await;
            swaps.push(measure(&servers[0], Work::Swap, keys).await / put);
        }
        figure("swap of own keys, of put", swaps);
        let many = number("KVS_BENCH_MANY", 1_000_000);
        println!("\n{many} keys");
        let is_read =
            |server: &Server| server.protocol == Protocol::Bare || server.name == servers::KVS;
        servers.retain(is_read);
        compare("among many keys: ", &servers, &Work::ALL[..1], many).await;
        drop(servers);
        println!("\nthree nodes on this machine");
        compare("three nodes: ", &servers::clusters().await, &Work::ALL[..2], keys).await;
    });
}

fn rounds() -> u32 {
    number("KVS_BENCH_ROUNDS", 5)
}

/// Measures the servers in turn and prints their results relative to the first. Result names are
/// prefixed with `scene`.
async fn compare(scene: &str, servers: &[Server], works: &[(Work, &str)], keys: u32) {
    for server in servers.iter().filter(|server| server.protocol != Protocol::Bare) {
        fill(server, keys).await;
    }
    for &(work, name) in works {
        let mut all: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
        let able: Vec<_> = servers.iter().filter(|server| server.does(work)).collect();
        for _ in 0..rounds() {
            for server in &able {
                let rate = measure(server, work, keys).await;
                all.entry(server.name).or_default().push(rate);
            }
        }
        println!("{name}");
        let first = &all[able[0].name];
        for server in &able {
            let rates = &all[server.name];
            let (median, least, most) = figure::spread(rates);
            println!(
                "  {:<34} {median:>8.0}/s  {:>5.2}   ({least:.0} to {most:.0})",
                server.name,
                median / figure::spread(first).0,
            );
            if server.name != able[0].name {
                let ratios = first.iter().zip(rates).map(|(first, other)| first / other);
                figure(&format!("{scene}{name}, of {}", server.name), ratios);
            }
        }
    }
}

/// Puts every key once.
async fn fill(server: &Server, keys: u32) {
    let clients = number("KVS_BENCH_CLIENTS", 64);
    let fill = |client: u32| async move {
        let mut speaker = Speaker::open(server, client).await;
        for key in (client..keys).step_by(clients as usize) {
            speaker.put(&format!("k/{key}")).await;
        }
    };
    join_all((0..clients).map(fill)).await;
}

/// Returns successful operations per second.
async fn measure(server: &Server, work: Work, keys: u32) -> f64 {
    let span = Duration::from_secs(number("KVS_BENCH_SECONDS", 2));
    let clients = number("KVS_BENCH_CLIENTS", 64);
    let speakers = join_all((0..clients).map(|at| Speaker::open(server, at))).await;
    let (began, end) = (Instant::now(), Instant::now() + span);
    let tasks = speakers
        .into_iter()
        .zip(0..)
        .map(|(speaker, client)| tokio::spawn(repeat(speaker, work, (client, clients), keys, end)));
    let done: u32 = join_all(tasks).await.into_iter().map(|done| done.expect("it ends")).sum();
    f64::from(done) / began.elapsed().as_secs_f64()
}

async fn repeat(
    mut speaker: Speaker,
    work: Work,
    (client, clients): (u32, u32),
    keys: u32,
    end: Instant,
) -> u32 {
    let (mut done, mut at) = (0, client);
    let mut seen = vec![Seen::default(); 16];
    while Instant::now() < end {
        // The linear congruential generator from Numerical Recipes.
        at = at.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let key = (u64::from(at) * u64::from(keys)) >> 32;
        let is_done = match work {
            Work::Get => speaker.get(&format!("k/{key}")).await,
            Work::Put => speaker.put(&format!("k/{key}")).await,
            Work::Swap => {
                // Use keys that belong to this client.
                let own = key as usize % seen.len();
                let key = format!("own/{}", client + clients * u32::try_from(own).expect("few"));
                speaker.swap(&key, &mut seen[own]).await
            }
            Work::Hot => speaker.swap("hot", &mut seen[0]).await,
            Work::Increment => speaker.increment("count", &mut seen[0]).await,
            Work::Lock => speaker.lock("lock", &mut seen[0]).await,
        };
        done += u32::from(is_done);
    }
    done
}
