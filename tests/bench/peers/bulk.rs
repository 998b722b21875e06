//! Measures the CPU time that three nodes need for new keys that one client writes in transactions.

use std::time::Duration;

use super::figure::figure;
use super::lines::Speaker;
use super::load::{self, VALUE};
use super::rounds;
use super::servers::{self, Protocol, Server};

const KEYS: u64 = 200_000;

pub async fn run() {
    let mut servers = servers::clusters(Duration::ZERO).await;
    servers.extend(servers::old_cluster().await);
    let mut costs = vec![Vec::new(); servers.len()];
    for round in 0..rounds() {
        for (server, costs) in servers.iter().zip(&mut costs) {
            let before = load::cpu(&server.processes);
            server.turn(write(server, round)).await;
            costs.push((load::cpu(&server.processes) - before) * 1e6 / KEYS as f64);
        }
    }
    figure("Keys in transactions: CPU for each, µs", costs[0].iter().copied());
    for (server, theirs) in servers.iter().zip(&costs).skip(1) {
        let ratios = costs[0].iter().zip(theirs).map(|(ours, theirs)| theirs / ours);
        figure(&format!("Keys in transactions, by CPU time / {}", server.name), ratios);
    }
}

async fn write(server: &Server, round: u32) {
    let keys = (0..KEYS).map(|n| format!("bulk/{round}/{}", load::scattered(n, KEYS)));
    if server.protocol == Protocol::Kvs {
        return load::preload(&server.target(0), keys).await;
    }
    let mut speaker = Speaker::open(server, 0).await;
    for keys in Vec::from_iter(keys).chunks(load::TXN_KEYS) {
        speaker.put_all_in_etcd(keys, || VALUE.to_vec()).await;
    }
}
