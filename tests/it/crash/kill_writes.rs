//! After `kill -9`, no acknowledged write is lost and the Merkle tree matches the data.

use std::path::Path;
use std::sync::Arc;

use kvs_core::model::Prefix;
use kvs_runtime::clock::Clock;
use kvs_runtime::telemetry::Metrics;
use kvs_store::rocks::{DATABASE_DIR, Rocks};
use kvs_store::{Settings, Store};
use rand::RngExt;

use crate::load::Load;
use crate::support::{Node, SOON, Testbed, cluster::converged, peer, scale};

const ROUNDS: usize = 5;
const CLUSTER_ROUNDS: usize = 6;
/// Maximum number of responses before the node is killed.
const ACKS_MAX: usize = 400;

/// Opens a stopped node's store.
pub fn opened(data_dir: &Path, merkle_key: [u8; 32]) -> Store {
    let engine =
        Rocks::open(&data_dir.join(DATABASE_DIR), 8 << 20, true).expect("the database opens");
    let settings = Settings { merkle_key, ..Settings::default() };
    let opened = Store::open(Arc::new(engine), Clock::system(), Metrics::new(), &settings);
    opened.expect("the store opens").0
}

/// Recomputes a stopped node's fingerprint from its records.
pub fn recomputed(data_dir: &Path, merkle_key: [u8; 32]) -> String {
    let recomputed =
        opened(data_dir, merkle_key).recomputed_fingerprint().expect("every record is whole");
    blake3::Hash::from_bytes(recomputed).to_hex().to_string()
}

/// Checks that stopped nodes have the same lasting values and correct Merkle trees.
pub async fn hold_the_same(nodes: &[Node], merkle_key: [u8; 32]) {
    let mut all = Vec::new();
    for node in nodes {
        let store = opened(&node.place.data_dir(), merkle_key);
        let recomputed = store.recomputed_fingerprint().expect("every record is whole");
        assert_eq!(recomputed, store.fingerprint(), "the Merkle tree of {}", node.place.name);
        let page = store.scan(&Prefix::all(), None, usize::MAX, None).await;
        let items = page.expect("every record is whole").items;
        // A value may expire between the looks at two nodes.
        let lasting = items.into_iter().filter(|(_, entry)| entry.header.expires_at.is_none());
        all.push(lasting.map(|(key, entry)| (key, entry.header)).collect::<Vec<_>>());
    }
    for (node, live) in nodes.iter().zip(&all) {
        assert!(*live == all[0], "{} holds other records", node.place.name);
    }
}

/// Starts a stopped or killed node and checks that its data has not changed.
pub(super) async fn reopened(node: Node, fingerprint: &str, context: &str) -> Node {
    assert_eq!(fingerprint, recomputed(&node.place.data_dir(), [0; 32]), "{context}");
    let node = node.restart().await;
    assert_eq!(node.client.fingerprint().await, fingerprint, "{context}");
    node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_kill_loses_no_write_tears_no_transaction_and_changes_no_answer() {
    kill_again_and_again(&Testbed::alone(), 2 * ROUNDS * scale()).await;
}

/// Unsynced writes are in the page cache, which outlives the process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_syncs_a_kill_loses_no_acknowledged_write() {
    let testbed = Testbed::alone().set("storage.durability", "os");
    kill_again_and_again(&testbed, ROUNDS * scale()).await;
}

async fn kill_again_and_again(testbed: &Testbed, rounds: usize) {
    let mut rng = Clock::system().rng();
    let mut load = Load::default();
    let mut node = testbed.node("n1", &[]).await;
    for round in 0..rounds {
        let running = load.start(&node.client);
        running.reaches(rng.random_range(1..ACKS_MAX)).await;
        node.kill();
        load.take(running.end().await);
        node = node.restart().await;
        load.verify(&node.client).await;
        load.resolve(&node.client).await;
        load.retry(&node.client).await;
        // Even rounds check the Merkle tree that a start rebuilt, and odd ones a Merkle tree that
        // has followed many writes.
        let fingerprint;
        if round.is_multiple_of(2) {
            fingerprint = node.client.fingerprint().await;
            node.kill();
        } else {
            let running = load.start(&node.client);
            running.reaches(ACKS_MAX / 4).await;
            load.take(running.stop().await);
            fingerprint = node.client.fingerprint().await;
            node.stop().await;
        }
        node = reopened(node, &fingerprint, &format!("round {round}")).await;
        load.verify(&node.client).await;
    }
    let Load { writes, retries, resolved, .. } = load;
    println!("{writes} writes, {retries} retries, {resolved} accepted only when sent again");
    assert!(writes > 20 * rounds && retries > 0 && resolved > 0, "too little happened");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_member_killed_under_load_comes_back_with_every_acknowledged_write() {
    let testbed = Testbed::clustered();
    let key = peer::secret(&testbed).merkle_key();
    let mut load = Load::default();
    let mut rng = Clock::system().rng();
    let mut cluster = testbed.cluster(2).await;
    for round in 0..CLUSTER_ROUNDS * scale() {
        // Alternate between killing the writing node and its peer.
        let killed = round % 2;
        let running = load.start(&cluster.nodes[0].client);
        running.reaches(rng.random_range(1..ACKS_MAX)).await;
        cluster.nodes[killed].kill();
        load.take(if killed == 0 { running.end().await } else { running.stop().await });
        cluster.replace(killed, Node::restart).await;
        // The writes must be on the acknowledging node immediately, and on both eventually.
        load.verify(&cluster.nodes[0].client).await;
        cluster.converged().await;
        load.verify(&cluster.nodes[1].client).await;
    }
    for node in &mut cluster.nodes {
        node.stop().await;
    }
    hold_the_same(&cluster.nodes, key).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_whose_nodes_are_all_killed_comes_back_whole() {
    let testbed = Testbed::clustered();
    let mut load = Load::default();
    let mut cluster = testbed.cluster(3).await;
    let running = load.start(&cluster.nodes[1].client);
    running.reaches(ACKS_MAX).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    load.take(running.end().await);
    let mut nodes = Vec::new();
    for node in std::mem::take(&mut cluster.nodes) {
        nodes.push(node.restart().await);
    }
    load.verify(&nodes[1].client).await;
    converged(&nodes.iter().collect::<Vec<_>>(), SOON).await;
    for node in &nodes {
        load.verify(&node.client).await;
    }
}
