//! How writes spread between members.

use std::time::Duration;

use tokio::time::sleep;

use super::{Cluster, SECOND, with_cluster};
use crate::node::Up;
use crate::topology::Topology;

/// Returns how many records each node has received in pushes, and all nodes in sessions.
fn records_received(cluster: &Cluster) -> (Vec<u64>, u64) {
    let received = [("direction", "received")];
    let pushed = |up: &Up| up.metrics.push_records.get_or_create(&received).get();
    let synced = |up: &Up| up.metrics.sync_records.get_or_create(&received).get();
    (cluster.world.up().map(pushed).collect(), cluster.world.up().map(synced).sum())
}

/// Writes once on each node. Every other node must get each write in exactly one push.
async fn check_pushed_once(cluster: &mut Cluster) {
    let nodes = cluster.world.plan.nodes;
    let mut expected = vec![0; nodes];
    for writer in 0..nodes {
        cluster.put(writer, 100).await;
        cluster.until(Duration::from_millis(50), "all have it", Cluster::is_complete).await;
        sleep(SECOND).await;
        (0..nodes).filter(|slot| *slot != writer).for_each(|slot| expected[slot] += 1);
        assert_eq!(records_received(cluster), (expected.clone(), 0), "node {writer} wrote");
    }
}

#[test]
fn each_write_is_pushed_to_each_member_once() {
    with_cluster(5, Topology::default(), check_pushed_once);
}

#[test]
fn members_that_cannot_reach_each_other_stay_alive_and_converge_through_a_third() {
    with_cluster(3, Topology::default(), async |cluster| {
        cluster.world.network().cut([(1, 2), (2, 1)].into());
        sleep(60 * SECOND).await;
        for writer in [1, 2] {
            cluster.put(writer, 100).await;
            cluster.until(15 * SECOND, "all have it", Cluster::is_complete).await;
            assert!(cluster.world.all_are_alive(), "indirect probes succeed");
        }
    });
}
