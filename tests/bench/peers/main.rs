//! Compares kvs with Valkey, NATS, etcd, Consul, a bare HTTP server and its own previous release,
//! alternating between them.
//!
//! `cargo bench --bench peers` looks for the servers on the `PATH`, and reports their versions and
//! any that are missing. `tests/long.sh bench peers` first fetches them.
//!
//! - `KVS_BENCH_SECONDS` (2): a round takes 0.5 to 1.5 times this, depending on its workload
//! - `KVS_BENCH_WARM_UP` (60): minimum seconds of puts before kvs is measured
//! - `KVS_BENCH_ROUNDS` (5): rounds from which the median and range are taken
//! - `KVS_BENCH_CLIENTS` (64): number of connections
//! - `KVS_BENCH_KEYS` (100000): number of keys
//! - `KVS_BENCH_MANY` (1000000): number of keys for a second read test, and for YCSB
//! - `KVS_BENCH_DOCUMENTS` (500000): number of documents for `documents` and `fill`
//! - `KVS_BENCH_REVERSE` (0): 1 reverses the order of the servers in the first round
//! - `KVS_BENCH_ONLY` (all): any of `get,put,uncontended,contended,increment,lock,many,cluster`
//!   and `strong,bulk,latency,ycsb,consul,fill,documents,footprint`
//! - `KVS_BENCH_LOCAL` (all): the workloads of `cluster`, any of `get,put,swap,list`
//! - `KVS_BENCH_YCSB` (all): the kinds of keys for YCSB, any of `local,strong`
//! - `KVS_BENCH_STORES` (all): for single nodes, any of `bare,valkey,nats,etcd,history`
//! - `KVS_TEST_BIN` (this build): the kvs binary to measure
//! - `KVS_TEST_OLD_BIN` (none): the binary of the previous release
//!
//! Only kvs and Consul check credentials. The bare server receives the same token, and ignores it.
//!
//! etcd, NATS and Valkey are measured twice: with a connection for each client, and with one shared
//! connection to each member, as a single program would have. The better result counts.
//!
//! kvs is warmed up until every key has a full history. The other stores get a sixth of the time
//! and at least one write per key, so they are measured with less accumulated data.
//!
//! kvs, etcd, NATS (`sync_interval: always`) and Valkey (`appendfsync always`) sync every write.
//! Valkey runs only as a single node. The clients share the CPU with the servers.

#![allow(clippy::disallowed_methods, reason = "time is real here")]

mod bulk;
mod consul;
mod delay;
mod documents;
#[path = "../figure.rs"]
mod figure;
mod fill;
mod footprint;
mod lines;
#[path = "../load/mod.rs"]
mod load;
mod nats;
mod servers;
#[path = "../settings.rs"]
mod settings;
mod strong;
mod valkey;
mod ycsb;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use figure::figure;
use futures_util::future::join_all;
use kvs_support as support;
use lines::{Connections, Seen, Speaker};
use load::Caller;
use servers::{KVS, OLD, Protocol, Server};
use settings::number;
use tokio::sync::Barrier;

/// The workload to measure.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    /// Puts all keys equally often.
    Fill,
    Get,
    Put,
    /// Like `Put`, with an idempotency key for kvs, as its clients send one.
    KeyedPut,
    /// Like `Put`, with eight times as many clients.
    CrowdedPut,
    /// Like `Put`, with four clients.
    SparsePut,
    /// Lists this many keys with their values.
    List(u64),
    /// Like `List`, with JSON documents of 1 kB.
    Documents(u64),
    /// Each client swaps its own keys, without contention.
    Swap,
    /// All clients swap the same key. With kvs, they take turns.
    Hot,
    /// All clients increment one counter. Only kvs does that in a single request here.
    Increment,
    /// All clients compete for one lock. Only kvs has blocking requests.
    Lock,
}

const WORKS: [(Work, &str); 6] = [
    (Work::Get, "Get"),
    (Work::Put, "Put"),
    (Work::Swap, "Uncontended swap"),
    (Work::Hot, "Contended swap"),
    (Work::Increment, "Increment of one counter"),
    (Work::Lock, "Lock handover"),
];

const CLUSTER_WORKS: [(Work, &str); 7] = [
    (Work::Get, "get"),
    (Work::Put, "put"),
    (Work::SparsePut, "put from four clients"),
    (Work::Swap, "swap"),
    (Work::List(20), "list of 20 keys"),
    (Work::List(1000), "list of 1000 keys"),
    (Work::Documents(100), "list of 100 documents"),
];

fn main() {
    if let Ok(address) = std::env::var(servers::BARE) {
        return servers::serve_bare(&address);
    }
    servers::print_versions();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let keys = number("KVS_BENCH_KEYS", 100_000);
        if wanted("many") || WORKS.iter().any(|(_, name)| wanted(name)) {
            single_nodes(keys).await;
        }
        if wanted("cluster") || wanted("strong") || wanted("consul") {
            three_nodes(keys).await;
        }
        if wanted("bulk") {
            bulk::run().await;
        }
        if wanted("latency") {
            strong::latency().await;
        }
        if wanted("ycsb") {
            ycsb::run().await;
        }
        if wanted("fill") {
            fill::run().await;
        }
        if wanted("documents") {
            documents::run().await;
        }
        if wanted("footprint") {
            footprint::run().await;
        }
    });
}

async fn single_nodes(keys: u64) {
    let mut servers = servers::single().await;
    warm_up(&servers, keys).await;
    for (work, name) in WORKS.into_iter().filter(|(_, name)| wanted(name)) {
        compare(name, &servers, work, keys).await;
    }
    if wanted("uncontended") {
        // Alternate the two on the same number of keys.
        let own = u64::from(load::clients()) * OWN_KEYS;
        let mut swaps = Vec::new();
        for _ in 0..rounds() {
            let put = measure(&servers[0], Connections::Separate, Work::Put, own).await.rate;
            swaps.push(
                measure(&servers[0], Connections::Separate, Work::Swap, own).await.rate / put,
            );
        }
        figure("Uncontended swap / put", swaps);
    }
    if wanted("many") {
        let many = number("KVS_BENCH_MANY", 1_000_000);
        servers.retain(|server| server.protocol == Protocol::Bare || server.name == KVS);
        let more = (keys..many).map(|n| format!("k/{n}"));
        servers[0].turn(load::preload(&servers[0].target(0), more)).await;
        compare("Get among 1M keys", &servers, Work::Get, many).await;
    }
}

/// These comparisons share their clusters, because filling one takes minutes.
async fn three_nodes(keys: u64) {
    let mut servers = servers::clusters(Duration::ZERO).await;
    servers.extend(servers::nats(3).await);
    servers.retain(|server| server.is_ours() || wanted("cluster") || wanted("strong"));
    servers.extend(servers::old_cluster().await);
    let without_consul = servers.len();
    if wanted("consul") {
        servers.extend(consul::start(&servers[0]).await);
    }
    if wanted("cluster") || wanted("consul") {
        warm_up(&servers, keys).await;
    }
    if wanted("cluster") {
        for (work, name) in CLUSTER_WORKS.into_iter().filter(|it| chosen("KVS_BENCH_LOCAL", it.1)) {
            compare(&format!("Local {name}"), &servers[..without_consul], work, keys).await;
        }
    }
    if wanted("consul") {
        consul::compare_all("Local", &servers, keys).await;
    }
    if wanted("strong") || wanted("consul") {
        strong::fill(&mut servers, keys).await;
    }
    if wanted("consul") {
        consul::compare_all("Strong", &servers, keys).await;
    }
    servers.truncate(without_consul);
    if wanted("strong") {
        strong::throughput(&servers, keys).await;
    }
}

/// Returns whether `variable` is unset or lists a word of `name`.
fn chosen(variable: &str, name: &str) -> bool {
    let Ok(list) = std::env::var(variable) else { return true };
    name.split(' ').any(|word| list.split(',').any(|listed| listed.eq_ignore_ascii_case(word)))
}

fn wanted(name: &str) -> bool {
    chosen("KVS_BENCH_ONLY", name)
}

fn rounds() -> u32 {
    number("KVS_BENCH_ROUNDS", 5)
}

fn in_order(servers: &[Server]) -> Vec<&Server> {
    let mut all: Vec<_> = servers.iter().collect();
    if number("KVS_BENCH_REVERSE", 0) == 1 {
        all.reverse();
    }
    all
}

async fn warm_up(servers: &[Server], keys: u64) {
    for server in in_order(servers).into_iter().filter(|server| server.protocol != Protocol::Bare) {
        let (part, versions) = if server.is_ours() { (1, load::VERSIONS) } else { (6, 1) };
        let began = Instant::now();
        let span = load::warm_up_span() / part;
        let fill = async {
            let mut clients = connect(server, Work::Fill, keys).await;
            load::warm_up(&mut clients, span, keys * versions).await;
        };
        server.turn(fill).await;
        println!("warmed up {} for {:.0?}", server.name, began.elapsed());
    }
}

/// Brings a server into the state that all rounds of `work` should find.
async fn prepare(server: &Server, work: Work) {
    if let Work::List(count) | Work::Documents(count) = work {
        let write = async |client| {
            let mut speaker = Speaker::open(server, client).await;
            let prefix = speaker.list_prefix(server.prefix, count);
            for key in (u64::from(client)..count).step_by(load::clients() as usize) {
                let key = format!("{prefix}/{key}");
                assert!(if work == Work::List(count) {
                    speaker.put(&key).await
                } else {
                    speaker.put_json(&key, &fill::order()).await
                });
            }
        };
        join_all((0..load::clients()).map(write)).await;
    }
    if work == Work::Swap && server.is_ours() {
        strong::take_over(&mut connect(server, work, OWN_KEYS).await).await;
    }
    load::settle(&server.processes).await;
}

/// Measures the servers in turn and prints how kvs compares with each.
async fn compare(name: &str, servers: &[Server], work: Work, keys: u64) {
    let able = in_order(servers).into_iter().filter(|server| server.does(work));
    let mut all = Vec::new();
    for server in able {
        all.extend(server.ways_to_connect().iter().map(|way| (server, *way, Vec::new())));
        server.turn(prepare(server, work)).await;
    }
    for _ in 0..rounds() {
        for (server, way, rounds) in &mut all {
            rounds.push(measure(server, *way, work, keys).await);
        }
        // No server should always go first, or always follow the same one.
        all.reverse();
    }
    all.sort_by_key(|(server, way, _)| (!server.is_ours(), server.name, *way as u8));
    println!("{name}");
    let (.., ours) = all.iter().find(|it| it.0.name == KVS).expect("kvs does everything");
    let rate =
        |rounds: &[Round]| figure::spread(&Vec::from_iter(rounds.iter().map(|it| it.rate))).0;
    for (server, way, rounds) in &all {
        let spread = |of: fn(&Round) -> f64| figure::spread(&Vec::from_iter(rounds.iter().map(of)));
        let (median, least, most) = spread(|round| round.rate);
        println!(
            "  {:<20} {median:>7.0}/s ({least:.0} to {most:.0}); CPU per success: server {:.1} µs, \
             client {:.1} µs; p99 {:.1} ms",
            format!("{}{}", server.name, if *way == Connections::Shared { ", shared" } else { "" }),
            spread(|round| round.server_micros).0,
            spread(|round| round.client_micros).0,
            spread(|round| round.p99_millis).0
        );
        let is_best = all.iter().all(|it| it.0.name != server.name || rate(&it.2) <= median);
        if server.name != KVS && is_best {
            let ratios = ours.iter().zip(rounds).map(|(ours, theirs)| ours.rate / theirs.rate);
            figure(&format!("{name} / {}", server.name), ratios);
            let tails = ours.iter().zip(rounds).map(|(a, b)| a.p99_millis / b.p99_millis);
            figure(&format!("{name}, p99 / {}", server.name), tails);
        }
    }
    compare_cpu(name, servers, work, keys).await;
    if work == Work::Hot {
        let ratios = ours.iter().map(|round| round.unfairness);
        figure("Contended swap: wait of the slowest client / median client", ratios);
    }
}

/// Loads kvs and its previous release at the same time. From one turn to the next, the machine's
/// speed changes by more than the 5% that this has to detect.
async fn compare_cpu(name: &str, servers: &[Server], work: Work, keys: u64) {
    let Some(old) = servers.iter().find(|server| server.name == OLD) else { return };
    let start = Barrier::new(2);
    let run = |server| measure_from(&start, server, Connections::Separate, work, keys);
    let mut ratios = Vec::new();
    let both = [&servers[0], old];
    for round in 0..rounds() as usize {
        let (first, second) = (round % 2, 1 - round % 2);
        let done = join_all([both[first], both[second]].map(run)).await;
        ratios.push(done[first].server_micros / done[second].server_micros);
    }
    figure(&format!("{name}, CPU / {OLD}"), ratios);
}

struct Round {
    /// Successful operations per second.
    rate: f64,
    p99_millis: f64,
    /// CPU time per success, including what a cluster needs to catch up afterwards.
    server_micros: f64,
    client_micros: f64,
    /// The slowest client's mean time per success, divided by the median client's.
    unfairness: f64,
}

async fn measure(server: &Server, way: Connections, work: Work, keys: u64) -> Round {
    measure_from(&Barrier::new(1), server, way, work, keys).await
}

async fn measure_from(
    start: &Barrier,
    server: &Server,
    way: Connections,
    work: Work,
    keys: u64,
) -> Round {
    let span = load::span(2.0).mul_f64(match work {
        // Long enough to include flushes and compactions.
        Work::Put => 1.5,
        Work::KeyedPut | Work::CrowdedPut | Work::SparsePut | Work::Hot => 1.0,
        _ => 0.5,
    });
    let cpu = || [load::cpu(&server.processes), load::cpu(&[std::process::id()])];
    let run = async {
        let mut clients = connect(server, work, keys).await;
        way.apply(server, clients.iter_mut().map(|client| &mut client.speaker));
        // A client's first swap of a key is unconditional, so it must not count.
        for _ in 0..if work == Work::Swap { OWN_KEYS } else { 1 } {
            load::run(&mut clients, Duration::ZERO, None).await;
        }
        clients.iter_mut().for_each(|client| client.successes = 0);
        start.wait().await;
        (cpu(), load::run(&mut clients, span, None).await, clients)
    };
    let (before, measured, clients) = server.turn(run).await;
    let micros = |at: usize| (cpu()[at] - before[at]) * 1e6 / measured.count() as f64;
    let successes: Vec<_> = clients.iter().map(|client| client.successes.max(1) as f64).collect();
    let (median, least, _) = figure::spread(&successes);
    Round {
        rate: measured.rate(),
        p99_millis: measured.percentile(99.0).as_secs_f64() * 1e3,
        server_micros: micros(0),
        client_micros: micros(1),
        unfairness: median / least,
    }
}

/// The number of keys that each client swaps without contention.
const OWN_KEYS: u64 = 16;

struct Client {
    speaker: Speaker,
    prefix: &'static str,
    work: Work,
    keys: u64,
    number: u32,
    successes: u64,
    seen: [Seen; OWN_KEYS as usize],
}

async fn connect(server: &Server, work: Work, keys: u64) -> Vec<Client> {
    let clients = match work {
        Work::CrowdedPut => 8 * load::clients(),
        Work::SparsePut => 4,
        _ => load::clients(),
    };
    join_all((0..clients).map(|number| Client::open(server, number, work, keys))).await
}

impl Client {
    async fn open(server: &Server, number: u32, work: Work, keys: u64) -> Self {
        let speaker = Speaker::open(server, number).await;
        let prefix = server.prefix;
        Self { speaker, prefix, work, keys, number, successes: 0, seen: Default::default() }
    }
}

impl Caller for Client {
    async fn call(&mut self) -> bool {
        static FILLED: AtomicU64 = AtomicU64::new(0);
        let Self { speaker, prefix, seen, keys, .. } = self;
        let any_key = || format!("{prefix}k/{}", rand::random_range(0..*keys));
        let done = match self.work {
            Work::Fill => {
                let key = load::scattered(FILLED.fetch_add(1, Ordering::Relaxed), *keys);
                while !speaker.put(&format!("{prefix}k/{key}")).await {}
                true
            }
            Work::Get => speaker.get(&any_key()).await,
            Work::Put | Work::CrowdedPut | Work::SparsePut => speaker.put(&any_key()).await,
            Work::KeyedPut => speaker.put_once(&any_key()).await,
            Work::List(count) | Work::Documents(count) => {
                speaker.list(&speaker.list_prefix(prefix, count), count).await
            }
            Work::Swap => {
                let own = (self.successes % OWN_KEYS) as usize;
                speaker.swap(&format!("{prefix}own/{}/{own}", self.number), &mut seen[own]).await
            }
            Work::Hot => speaker.swap_in_turn("hot", &mut seen[0]).await,
            Work::Increment => speaker.increment(&format!("{prefix}count"), &mut seen[0]).await,
            Work::Lock => speaker.lock("lock", &mut seen[0]).await,
        };
        self.successes += u64::from(done);
        done
    }
}
