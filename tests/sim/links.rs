//! What replication promises on the links between members, including slow and brief ones.

pub mod backlogs;
mod gathering;
mod mesh;
mod slow;
mod timestamps;
mod transactions;

use std::time::Duration;

use kvs_core::model::{ContentType, Key};
use kvs_store::{Change, Lifetime, Write};
use rand::Rng;
use tokio::time::{Instant, sleep};

use crate::network::Traffic;
use crate::node::Up;
use crate::plan::{DAY, Plan};
use crate::topology::Topology;
use crate::world::{World, in_virtual_time};
use kvs_runtime::config::Config;

const SECOND: Duration = Duration::from_secs(1);

/// A cluster without clients or faults. Each test makes its own writes.
struct Cluster {
    world: World,
    keys_written: usize,
}

/// Runs a test with a cluster that has formed and come to rest.
fn with_cluster(nodes: usize, topology: Topology, test: impl AsyncFnOnce(&mut Cluster)) {
    with_settings(|_| (), nodes, topology, test);
}

/// The same after a `change` to the settings of all nodes.
fn with_settings(
    change: fn(&mut Config),
    nodes: usize,
    topology: Topology,
    test: impl AsyncFnOnce(&mut Cluster),
) {
    in_virtual_time(1, async {
        let mut cluster = Cluster::start(change, nodes, topology);
        cluster.world.agree().await;
        sleep(20 * SECOND).await;
        cluster.take_traffic();
        test(&mut cluster).await;
        cluster.world.check_panics();
    });
}

impl Cluster {
    /// Starts all nodes, with the default `[sync]` settings unless `change` sets others.
    fn start(change: fn(&mut Config), nodes: usize, topology: Topology) -> Self {
        let mut plan =
            Plan { topology, tombstones_kept: DAY, ..crate::regressions::plan(nodes, []) };
        plan.load.clients = 0;
        // The time that a push spends in a queue looks like a difference between the clocks.
        plan.clock_drift_max = 60 * SECOND;
        let mut world = World::new(plan);
        world.common.config.sync.interval = 10 * SECOND;
        change(&mut world.common.config);
        (0..nodes).for_each(|slot| world.start(slot));
        Self { world, keys_written: 0 }
    }

    fn node(&self, slot: usize) -> &Up {
        self.world.nodes[slot].up.as_ref().expect("it is up")
    }

    /// Writes a new key with a value that can't be compressed.
    async fn put(&mut self, slot: usize, bytes: usize) -> Key {
        self.keys_written += 1;
        let key = Key::parse(&format!("k/{:04}", self.keys_written)).expect("a key");
        self.overwrite(slot, &key, bytes).await;
        key
    }

    async fn overwrite(&mut self, slot: usize, key: &Key, bytes: usize) {
        let mut body = vec![0; bytes];
        self.world.rng.fill_bytes(&mut body);
        let change = Change::put(ContentType::octet_stream(), body.into(), Lifetime::Unbounded);
        let write = Write { key: key.clone(), change, conditions: Vec::new(), uuid: None };
        self.node(slot).store.write(write).await.expect("the disk is good");
    }

    fn has(&self, slot: usize, key: &Key) -> bool {
        self.node(slot).store.head_now(key).expect("the disk is good").is_some()
    }

    /// Returns whether every node has every key that was written.
    fn is_complete(&self) -> bool {
        self.world.up().all(|up| up.store.counts().keys == self.keys_written as u64)
    }

    /// Waits until `done`, and returns how long that took.
    async fn until(&self, within: Duration, what: &str, done: impl Fn(&Self) -> bool) -> Duration {
        let began = Instant::now();
        while !done(self) {
            assert!(began.elapsed() < within, "not within {within:?}: {what}");
            sleep(Duration::from_millis(10)).await;
        }
        println!("{what} after {:?}", began.elapsed());
        began.elapsed()
    }

    /// Cuts a node off from all others, and returns the id of the cut.
    fn isolate(&self, slot: usize) -> u64 {
        self.world.network().cut(self.world.ways(|a, b| a == slot || b == slot))
    }

    /// Returns what each node has sent and received since the last call.
    fn take_traffic(&self) -> Vec<(Traffic, Traffic)> {
        (0..self.world.plan.nodes).map(|slot| self.world.network().take_traffic(slot)).collect()
    }
}
