//! With `durability = "sync"`, acknowledged writes survive the loss of all unsynced data.

use kvs::clock::Clock;
use kvs::store::rocks::DATABASE_DIR;
use rand::RngExt;

use crate::support::load::Load;
use crate::support::node::Surroundings;
use crate::support::power::Power;
use crate::support::{Node, Site, scale};

const ROUNDS: usize = 6;
/// Maximum number of acknowledgements before the power fails.
const ACKS_MAX: usize = 300;

/// Starts a node whose syncs are recorded. Returns `None` without a C compiler.
async fn noted(site: &Site) -> Option<(Node, Power)> {
    let mut place = site.place("n1", &[]);
    let power = Power::new(&place.dir).ok()?;
    let environment = power.environment.clone();
    place.surround(Surroundings { environment, ..Surroundings::default() });
    Some((place.start().await, power))
}

/// Kills the node under load and discards unsynced data. Returns the number of bytes lost.
async fn lose_power(node: &mut Node, power: &Power, load: &mut Load) -> u64 {
    let acks = Clock::system().rng().random_range(1..ACKS_MAX);
    let running = load.start(&node.client);
    running.reaches(acks).await;
    node.kill();
    load.take(running.end().await);
    power.cut(&node.place.data_dir().join(DATABASE_DIR))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_loss_of_power_loses_no_acknowledged_write() {
    let Some((mut node, power)) = noted(&Site::alone()).await else { return };
    let mut load = Load::new();
    for _ in 0..ROUNDS * scale() {
        lose_power(&mut node, &power, &mut load).await;
        node = node.restart().await;
        load.verify(&node.client).await;
    }
}

/// With `durability = "os"`, recent writes may be lost but the store stays consistent. This also
/// proves that the simulated power loss really discards data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_syncs_a_loss_of_power_loses_only_the_latest_writes() {
    let site = Site::alone().set("storage.durability", "os");
    let Some((mut node, power)) = noted(&site).await else { return };
    let lost = lose_power(&mut node, &power, &mut Load::new()).await;
    assert!(lost > 0, "everything had been synced");
    node = node.restart().await;
    let answer = node.client.put("/kv/k", "v").await;
    assert_eq!(answer.status, 201);
}
