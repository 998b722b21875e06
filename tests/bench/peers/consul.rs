//! Compares kvs with Consul, on three nodes each. Both get the same requests, in Consul's API and with
//! the same token.
//!
//! Gets are `?stale` for local keys and `?consistent` for strong ones. A swap is a get and a put with
//! `?cas`. Consul's writes wait for a majority whatever the key.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::figure::{figure, spread};
use super::lines::ask_consul;
use super::load::VALUE;
use super::servers::{self, Server};
use super::support::{SOON, ensure, eventually};
use super::{Work, compare, strong, warm_up};

/// The number of writes whose delay is measured.
const WRITES: usize = 120;

pub async fn run(keys: u64) {
    let Some(mut servers) = servers::consul_clusters().await else { return };
    for server in &servers {
        await_leader(server).await;
    }
    warm_up(&servers, keys).await;
    compare_all("Local", &servers, keys).await;
    strong::fill(&mut servers, keys).await;
    compare_all("Strong", &servers, keys).await;
}

async fn await_leader(server: &Server) {
    for node in 0..3 {
        let mut line = server.target(node).connect().await;
        eventually(SOON, "it accepts writes", async || {
            let status = ask_consul(&mut line, "PUT", "ready", VALUE).await;
            ensure(status == 200, || String::from_utf8_lossy(line.body()).into_owned())
        })
        .await;
    }
}

async fn compare_all(kind: &str, servers: &[Server], keys: u64) {
    for (work, name) in [(Work::Get, "get"), (Work::Put, "put"), (Work::Swap, "swap")] {
        compare(&format!("{kind} {name}"), servers, work, keys).await;
    }
    println!("{kind} write until both other nodes have it in their own copies, ms");
    let mut medians = Vec::new();
    for server in servers {
        let (median, least, most) = spread(&delays(server).await);
        println!("  {:<20} {median:.1} ({least:.1} to {most:.1})", server.name);
        medians.push(median);
    }
    figure(&format!("{kind} write until every node has it / Consul"), [medians[0] / medians[1]]);
}

/// Writes through each node in turn on an idle cluster. Returns the milliseconds from sending each
/// write until the other nodes, which are asked without a pause, have both shown it.
async fn delays(server: &Server) -> Vec<f64> {
    let targets = [0, 1, 2].map(|node| server.target(node));
    let mut lines = join_all(targets.iter().map(|target| target.connect())).await;
    let mut delays = Vec::new();
    for n in 0..WRITES {
        // A steady pace could fall into step with Raft's timer.
        sleep(Duration::from_millis(rand::random_range(0..100))).await;
        lines.rotate_left(1);
        let key = format!("{}new/{n}", server.prefix);
        let began = Instant::now();
        assert_eq!(ask_consul(&mut lines[0], "PUT", &key, VALUE).await, 200);
        for reader in &mut lines[1..] {
            while ask_consul(reader, "GET", &format!("{key}?stale"), b"").await != 200 {
                assert!(began.elapsed() < SOON, "{key} does not arrive");
            }
        }
        delays.push(began.elapsed().as_secs_f64() * 1e3);
    }
    delays
}
