//! [YCSB](https://github.com/brianfrankcooper/YCSB/wiki/Core-Workloads)'s workloads A, B, C and F on
//! three nodes, with more and more clients. A record is one document of 1 kB.
//!
//! Beside local keys, etcd's reads are serializable, and beside strong keys, linearizable.
//!
//! Each round begins with the server's files in the page cache. kvs and its previous release are also
//! compared with their files evicted. etcd is not, because it maps its file, which keeps it cached.

use std::fs::File;
use std::io::BufReader;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use rustix::fs::{Advice, fadvise};

use super::figure::{figure, point, spread};
use super::lines::{Connections, Speaker};
use super::load::{self, Caller};
use super::servers::{self, KVS, Protocol, Server};
use super::settings::number;
use super::{chosen, rounds};

/// The guide says to plan for 100 MB of strong keys.
const STRONG_RECORDS_MAX: u64 = 100_000;
const CLIENTS: [u32; 4] = [3, 12, 48, 192];
/// YCSB's default.
const ZIPFIAN_EXPONENT: f64 = 0.99;

#[derive(Clone, Copy)]
struct Workload {
    name: &'static str,
    /// The share of operations that only read.
    reads: f64,
    /// Whether a write reads the record and swaps it, again and again until it succeeds.
    swaps: bool,
}

const WORKLOADS: [Workload; 4] = [
    Workload { name: "A", reads: 0.5, swaps: false },
    Workload { name: "B", reads: 0.95, swaps: false },
    Workload { name: "C", reads: 1.0, swaps: false },
    Workload { name: "F", reads: 0.5, swaps: true },
];

pub async fn run() {
    let many = number("KVS_BENCH_MANY", 1_000_000);
    for (kind, prefix, records) in
        [("local", "", many), ("strong", "strong/", many.min(STRONG_RECORDS_MAX))]
    {
        if !chosen("KVS_BENCH_YCSB", kind) {
            continue;
        }
        let keys = Arc::new(Keys::new(prefix, records));
        let mut servers = servers::clusters(Duration::ZERO).await;
        servers.extend(servers::old_cluster().await);
        for server in &servers {
            server.turn(fill(server, &keys)).await;
        }
        for workload in WORKLOADS {
            compare(&format!("YCSB {}, {kind} keys", workload.name), &servers, &keys, workload)
                .await;
        }
    }
}

/// Finds the load at which each server is fastest, and compares them there in several rounds.
async fn compare(name: &str, servers: &[Server], keys: &Arc<Keys>, workload: Workload) {
    let mut peaks = Vec::new();
    for server in servers {
        let mut best = Vec::new();
        let search = async {
            for clients in CLIENTS {
                let mut runs = Vec::new();
                for way in server.ways_to_connect() {
                    runs.push((measure(server, *way, keys, workload, clients).await, *way));
                }
                let fastest = runs.iter().max_by_key(|(done, _)| done.rate() as u64);
                let (done, way) = fastest.expect("there is a way");
                point(name, server.name, done.rate(), done.percentile(99.0).as_secs_f64() * 1e3);
                if done.rejected() > 0.0 {
                    println!("{} rejected {:.0} a second", server.name, done.rejected());
                }
                best.push((done.rate() as u64, *way, clients));
            }
        };
        files(server).for_each(cache);
        server.turn(search).await;
        let (_, way, clients) = best.into_iter().max_by_key(|it| it.0).expect("there is a load");
        peaks.push((server, way, clients));
    }
    compare_peaks(name, &peaks, keys, workload, cache).await;
    peaks.retain(|(server, ..)| server.is_ours());
    if peaks.len() > 1 && keys.prefix.is_empty() {
        compare_peaks(&format!("{name}, cold page cache"), &peaks, keys, workload, evict).await;
    }
}

/// Before each round, calls `prepare` for each of the server's files.
async fn compare_peaks(
    name: &str,
    peaks: &[(&Server, Connections, u32)],
    keys: &Arc<Keys>,
    workload: Workload,
    prepare: fn(File),
) {
    let mut peaks =
        Vec::from_iter(peaks.iter().map(|&(server, way, clients)| (server, way, clients, vec![])));
    for _ in 0..rounds() {
        for (server, way, clients, rates) in &mut peaks {
            files(server).for_each(prepare);
            rates.push(server.turn(measure(server, *way, keys, workload, *clients)).await.rate());
        }
        peaks.reverse();
    }
    let (.., ours) = peaks.iter().find(|it| it.0.name == KVS).expect("kvs does everything");
    for (server, _, clients, rates) in &peaks {
        let (median, least, most) = spread(rates);
        println!(
            "{name}, {}: {median:.0}/s ({least:.0} to {most:.0}), {clients} clients",
            server.name
        );
        if server.name != KVS {
            figure(
                &format!("{name} / {}", server.name),
                ours.iter().zip(rates).map(|(a, b)| a / b),
            );
        }
    }
}

fn files(server: &Server) -> impl Iterator<Item = File> {
    let entries = server.dirs.iter().flat_map(walkdir::WalkDir::new).flatten();
    // A compaction may delete a file before it is opened.
    entries.filter(|it| it.file_type().is_file()).filter_map(|it| File::open(it.path()).ok())
}

/// Some virtual machines evict idle pages even though they have memory to spare, which would favour
/// the server that was filled last.
fn cache(file: File) {
    let mut file = BufReader::with_capacity(1 << 20, file);
    std::io::copy(&mut file, &mut std::io::sink()).expect("it is read");
}

fn evict(file: File) {
    fadvise(file, 0, None, Advice::DontNeed).expect("it is evicted");
}

async fn fill(server: &Server, keys: &Keys) {
    let all: Vec<_> = (0..keys.cumulative.len()).map(|rank| keys.name(rank)).collect();
    if server.protocol == Protocol::Etcd {
        let mut speaker = Speaker::open(server, 0).await;
        for batch in all.chunks(load::TXN_KEYS) {
            speaker.put_all_in_etcd(batch, load::document).await;
        }
    } else if keys.prefix.is_empty() {
        load::preload_with(&server.target(0), all.into_iter(), load::document).await;
    } else {
        let parts = (0..).zip(all.chunks(all.len().div_ceil(load::clients() as usize)));
        join_all(parts.map(async |(client, part)| {
            let mut speaker = Speaker::open(server, client).await;
            for key in part {
                while !speaker.put_value(key, &load::document()).await {}
            }
        }))
        .await;
    }
    if let Some(cluster) = server.cluster() {
        let nodes: Vec<_> = cluster.nodes.iter().collect();
        super::support::cluster::converged(&nodes, Duration::from_secs(600)).await;
    }
}

async fn measure(
    server: &Server,
    way: Connections,
    keys: &Arc<Keys>,
    workload: Workload,
    clients: u32,
) -> load::Measured {
    let open = async |client| Client {
        speaker: Speaker::open(server, client).await,
        keys: keys.clone(),
        workload,
    };
    let mut clients = join_all((0..clients).map(open)).await;
    way.apply(server, clients.iter_mut().map(|client| &mut client.speaker));
    load::run(&mut clients, load::span(2.0) / 4, None).await;
    load::run(&mut clients, load::span(2.0), None).await
}

/// Keys with Zipfian popularity. The popular ones are scattered among the others.
struct Keys {
    prefix: &'static str,
    /// The sum of the weights up to each rank.
    cumulative: Vec<f64>,
}

impl Keys {
    fn new(prefix: &'static str, count: u64) -> Self {
        let sums = (1..=count).scan(0.0, |sum, rank| {
            *sum += (rank as f64).powf(-ZIPFIAN_EXPONENT);
            Some(*sum)
        });
        Self { prefix, cumulative: sums.collect() }
    }

    fn name(&self, rank: usize) -> String {
        format!(
            "{}user/{}",
            self.prefix,
            load::scattered(rank as u64, self.cumulative.len() as u64)
        )
    }

    fn draw(&self) -> String {
        let at = rand::random_range(0.0..*self.cumulative.last().expect("a key"));
        self.name(self.cumulative.partition_point(|sum| *sum <= at))
    }
}

struct Client {
    speaker: Speaker,
    keys: Arc<Keys>,
    workload: Workload,
}

impl Caller for Client {
    async fn call(&mut self) -> bool {
        let key = self.keys.draw();
        if rand::random_bool(self.workload.reads) {
            return self.speaker.get(&key).await;
        }
        let document = load::document();
        if !self.workload.swaps {
            return self.speaker.put_value(&key, &document).await;
        }
        // A failed swap returns the current record, so one read is enough.
        let mut seen = self.speaker.get_version(&key).await;
        while !self.speaker.swap_value(&key, &mut seen, &document).await {}
        true
    }
}
