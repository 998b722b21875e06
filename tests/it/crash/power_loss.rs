//! With `durability = "sync"`, acknowledged writes survive the loss of all unsynced data.

use std::collections::BTreeSet;
use std::path::PathBuf;

use kvs_runtime::clock::Clock;
use kvs_store::rocks::DATABASE_DIR;
use rand::RngExt;

use super::ext4::{Ext4, write_back_some_pages};
use crate::load::Load;
use crate::support::command::kvs;
use crate::support::node::Surroundings;
use crate::support::power::Power;
use crate::support::{Node, SOON, Testbed, ensure, eventually, scale, skip};

const ROUNDS: usize = 6;
/// Maximum number of acknowledgements before the power fails.
const ACKS_MAX: usize = 300;

/// Starts a node whose syncs are recorded. Returns `None` without a C compiler.
async fn noted(testbed: &Testbed) -> Option<(Node, Power)> {
    let mut place = testbed.place("n1", &[]);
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
#[ignore = "slow"]
async fn a_loss_of_power_loses_no_acknowledged_write() {
    let Some((mut node, power)) = noted(&Testbed::alone()).await else { return };
    let mut load = Load::default();
    for _ in 0..ROUNDS * scale() {
        lose_power(&mut node, &power, &mut load).await;
        node = node.restart().await;
        load.verify(&node.client).await;
    }
}

/// With `durability = "os"`, recent writes may be lost but the store stays consistent. This also
/// proves that the simulated power loss really discards data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_syncs_a_loss_of_power_loses_only_the_latest_writes() {
    let testbed = Testbed::alone().set("storage.durability", "os");
    let Some((mut node, power)) = noted(&testbed).await else { return };
    let lost = lose_power(&mut node, &power, &mut Load::default()).await;
    assert!(lost > 0, "everything had been synced");
    node = node.restart().await;
    let answer = node.client.put("/kv/k", "v").await;
    assert_eq!(answer.status, 201);
}

fn write_ahead_logs(node: &Node) -> impl Iterator<Item = PathBuf> {
    let files = node.place.data_dir().join(DATABASE_DIR).read_dir().expect("a database");
    let paths = files.map(|file| file.expect("an entry").path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "log"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_real_file_system_that_loses_power_keeps_every_acknowledged_write() {
    let mut place = Testbed::alone().place("n1", &[]);
    let disk = match Ext4::new(&place.dir) {
        Ok(disk) => disk,
        Err(reason) => return skip(&format!("cannot mount an ext4: {reason}")),
    };
    let data_dir = disk.root.join("data").display().to_string();
    place.set("node.data_dir", data_dir.as_str());
    // The original keeps the directory until the disk is unmounted.
    let mut node = place.clone().start().await;
    let mut load = Load::default();
    for round in 0..2 * scale() {
        let running = load.start(&node.client);
        // The power fails in the first log, in the second, or once old logs have been retired.
        let mut logs = BTreeSet::new();
        eventually(5 * SOON, "the log rolls over", async || {
            logs.extend(write_ahead_logs(&node).max());
            ensure(logs.len() >= [1, 2, 6][round % 3], || format!("{logs:?}"))
        })
        .await;
        let more = Clock::system().rng().random_range(1..ACKS_MAX);
        running.reaches(running.answers() + more).await;
        node.kill();
        if round % 2 == 1 {
            write_ahead_logs(&node).for_each(|log| write_back_some_pages(&log));
        }
        disk.lose_power().await;
        load.take(running.end().await);
        let verified = kvs(["verify", "-o", "json", "--data-dir", &data_dir]).expect(0).json();
        node = node.restart().await;
        assert_eq!(verified["fingerprint"], node.client.fingerprint().await);
        load.verify(&node.client).await;
    }
}
