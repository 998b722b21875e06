//! Compares kvs with Consul, on three nodes each. Both get the same requests, in Consul's API and with
//! the same token.
//!
//! Gets and lists are `?stale` for local keys and `?consistent` for strong ones. A swap is a get and
//! a put with `?cas`. Consul's writes wait for a majority whatever the key.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio::time::sleep;

use super::figure::{figure, spread};
use super::lines::ask_consul;
use super::load::VALUE;
use super::servers::{self, OLD, Server};
use super::support::{SOON, ensure, eventually};
use super::{CLUSTER_WORKS, compare};

/// The number of writes whose delay is measured.
const WRITES: usize = 120;

/// Starts Consul, and waits until it has a leader.
pub async fn start(ours: &Server) -> Option<Server> {
    let server = servers::consul_cluster(ours).await?;
    for node in 0..3 {
        let mut line = server.target(node).connect().await;
        eventually(SOON, "it accepts writes", async || {
            let status = ask_consul(&mut line, "PUT", "ready", VALUE).await;
            ensure(status == 200, || String::from_utf8_lossy(line.body()).into_owned())
        })
        .await;
    }
    Some(server)
}

pub async fn compare_all(kind: &str, servers: &[Server], keys: u64) {
    let servers = servers::in_consul_api(servers);
    for (work, name) in CLUSTER_WORKS {
        compare(&format!("{kind} {name} in Consul's API"), &servers, work, keys).await;
    }
    println!("{kind} write until both other nodes have it in their own copies, ms");
    let mut medians = Vec::new();
    for server in servers.iter().filter(|server| server.name != OLD) {
        let (median, least, most) = spread(&delays(server).await);
        println!("  {:<20} {median:.1} ({least:.1} to {most:.1})", server.name);
        medians.push(median);
    }
    if let [ours, theirs] = medians[..] {
        figure(&format!("{kind} write until every node has it / Consul"), [ours / theirs]);
    }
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
