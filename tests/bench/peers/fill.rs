//! Measures what it costs to fill a new member with JSON documents of 1 kB, beside the previous release.

use std::sync::LazyLock;

use rand::random_range;
use serde_json::json;

use super::figure::figure;
use super::footprint::disk_bytes;
use super::load::{self, Target};
use super::rounds;
use super::servers::OLD;
use super::settings::number;
use super::support::cluster::converged;
use super::support::command::{binary, old_binary};
use super::support::{Node, SOON, Testbed};

const COSTS: [&str; 3] = ["CPU, µs", "disk, bytes", "traffic, bytes"];

pub async fn run() {
    let records: u64 = number("KVS_BENCH_DOCUMENTS", 500_000);
    let mut builds = Vec::new();
    for build in [binary()].into_iter().chain(old_binary()) {
        let testbed = load::clustered().running(build);
        let full = testbed.node("n1", &[]).await;
        let keys = (0..records).map(|n| format!("orders/{}", load::scattered(n, records)));
        load::preload_with(&Target::of(&full), keys, order).await;
        load::settle(&[full.pid()]).await;
        builds.push((testbed, full, Vec::new()));
    }
    for _ in 0..rounds() {
        for (testbed, full, costs) in &mut builds {
            costs.push(fill(testbed, full).await.map(|cost| cost / records as f64));
        }
    }
    let ours = &builds[0].2;
    for (at, name) in COSTS.into_iter().enumerate() {
        figure(
            &format!("Filling a member, for each document: {name}"),
            ours.iter().map(|it| it[at]),
        );
        if let Some((.., theirs)) = builds.get(1) {
            let ratios = ours.iter().zip(theirs).map(|(ours, theirs)| ours[at] / theirs[at]);
            figure(&format!("Filling a member: {name} / {OLD}"), ratios);
        }
    }
}

/// Returns the [`COSTS`]. The CPU time is that of both members.
async fn fill(testbed: &Testbed, full: &Node) -> [f64; 3] {
    let before = load::cpu(&[full.pid()]);
    let mut new = testbed.place("n2", &[full]).start().await;
    converged(&[full, &new], 10 * SOON).await;
    let both = [full.pid(), new.pid()];
    load::settle(&both).await;
    let cpu = (load::cpu(&both) - before) * 1e6;
    let traffic = new.client.metric("kvs_peer_bytes_total", &[]).await;
    new.stop().await;
    let disk = disk_bytes(&new.place.data_dir());
    std::fs::remove_dir_all(&new.place.dir).expect("it is removed");
    [cpu, disk as f64, traffic as f64]
}

/// Returns a document that zstd compresses to half on its own, and to a third among others.
pub fn order() -> Vec<u8> {
    let item = |_| {
        json!({
            "sku": format!("SKU-{:06}", random_range(0..1_000_000)),
            "title": words(2),
            "cents": random_range(1..10_000),
            "quantity": random_range(1..10),
            "currency": "EUR",
        })
    };
    let order = json!({
        "id": uuid::Uuid::new_v4(),
        "customer": words(2),
        "note": words(30),
        "items": Vec::from_iter((0..8).map(item)),
    });
    order.to_string().into_bytes()
}

fn words(count: usize) -> String {
    static WORDS: LazyLock<Vec<String>> = LazyLock::new(|| {
        let letter = |_| char::from(b"etaoinshrdlucmfw"[random_range(0..16)]);
        (0..3000).map(|_| (0..random_range(3..10)).map(letter).collect()).collect()
    });
    Vec::from_iter((0..count).map(|_| WORDS[random_range(0..WORDS.len())].as_str())).join(" ")
}
