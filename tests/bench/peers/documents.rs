//! Measures JSON documents of 1 kB, with more of them than the cache holds, beside the previous release.
//!
//! On the slow disk, each read of a data file takes a millisecond, as if there were no page cache.

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::figure::{figure, spread};
use super::fill::order;
use super::lines::Speaker;
use super::load::{self, Caller};
use super::servers::{self, Server};
use super::settings::number;
use super::support::cluster::converged;
use super::support::stalls::Stalls;
use super::{Work, compare, rounds};

const READ_TIME: Duration = Duration::from_millis(1);
const HOT_KEYS: u64 = 1000;

pub async fn run() {
    let count = number("KVS_BENCH_DOCUMENTS", 500_000);
    let (mut servers, disks) = start(1, count).await;
    slow_disk("", &servers, &disks, count).await;
    servers.extend(servers::etcd(1, Duration::ZERO).await);
    compare("Get of a hot document", &servers[..disks.len()], Work::Get, HOT_KEYS).await;
    compare("List of 100 documents", &servers, Work::Documents(100), count).await;
    compare("List of 20 small values", &servers, Work::List(20), count).await;
    drop(servers);
    let (servers, disks) = start(3, count).await;
    slow_disk(" on three nodes", &servers, &disks, count).await;
}

/// Starts and fills each build. Also returns the disks of each.
async fn start(nodes: usize, count: u64) -> (Vec<Server>, Vec<Vec<Stalls>>) {
    let (servers, disks): (Vec<_>, _) = servers::on_own_disks(nodes).await.into_iter().unzip();
    for server in &servers {
        let fill = async {
            let keys = (0..count).map(|n| format!("k/{}", load::scattered(n, count)));
            load::preload_with(&server.target(0), keys, order).await;
            caught_up(server).await;
            load::settle(&server.processes).await;
        };
        server.turn(fill).await;
    }
    (servers, disks)
}

async fn caught_up(server: &Server) {
    if let Some(cluster) = server.cluster().filter(|cluster| cluster.nodes.len() > 1) {
        converged(&Vec::from_iter(&cluster.nodes), Duration::from_secs(600)).await;
    }
}

async fn slow_disk(place: &str, servers: &[Server], disks: &[Vec<Stalls>], count: u64) {
    disks.iter().flatten().for_each(|disk| disk.delay_reads(READ_TIME));
    let mut results = vec![Vec::new(); servers.len()];
    let mut order: Vec<_> = (0..servers.len()).collect();
    for _ in 0..rounds() {
        for at in &order {
            results[*at].push(servers[*at].turn(measure(&servers[*at], count)).await);
        }
        order.reverse();
    }
    let names = ["random gets", "ms for a cached key", "random puts", "replicated puts"];
    for (column, name) in names.into_iter().enumerate() {
        let name = format!("Slow disk{place}: {name}");
        for (server, rounds) in servers.iter().zip(&results) {
            let (median, least, most) = spread(&Vec::from_iter(rounds.iter().map(|it| it[column])));
            println!("{name}, {}: {median:.1} ({least:.1} to {most:.1})", server.name);
            if server.name != servers[0].name {
                let ratios = results[0].iter().zip(rounds).map(|(a, b)| a[column] / b[column]);
                figure(&format!("{name} / {}", server.name), ratios);
            }
        }
    }
    disks.iter().flatten().for_each(|disk| disk.delay_reads(Duration::ZERO));
}

/// Returns the rate of gets, the median time for a cached key meanwhile, and the rate of puts. The
/// last rate also counts the time until all nodes have those puts.
async fn measure(server: &Server, count: u64) -> [f64; 4] {
    let span = load::span(2.0);
    let mut readers = connect(server, load::clients(), count, false).await;
    let mut cached = connect(server, 1, 1, false).await;
    load::run(&mut cached, Duration::ZERO, None).await;
    let (gets, cached) =
        tokio::join!(load::run(&mut readers, span, None), load::run(&mut cached, span, Some(5)));
    let mut writers = connect(server, load::clients(), count, true).await;
    let began = Instant::now();
    let puts = load::run(&mut writers, span, None).await;
    caught_up(server).await;
    let replicated = puts.count() as f64 / began.elapsed().as_secs_f64();
    [gets.rate(), cached.percentile(50.0).as_secs_f64() * 1e3, puts.rate(), replicated]
}

struct Client {
    speaker: Speaker,
    keys: u64,
    writes: bool,
}

async fn connect(server: &Server, clients: u32, keys: u64, writes: bool) -> Vec<Client> {
    let open = async |client| Client { speaker: Speaker::open(server, client).await, keys, writes };
    join_all((0..clients).map(open)).await
}

impl Caller for Client {
    async fn call(&mut self) -> bool {
        let key = format!("k/{}", rand::random_range(0..self.keys));
        if self.writes {
            self.speaker.put_value(&key, &load::document()).await
        } else {
            self.speaker.get(&key).await
        }
    }
}
