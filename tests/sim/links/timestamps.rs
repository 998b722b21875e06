//! The timestamps of members whose clocks are behind the high-water mark.

use std::time::Duration;

use futures_util::future::join_all;
use kvs_core::model::Timestamp;
use kvs_runtime::clock::Source as _;
use kvs_store::testing::put;
use tokio::time::{Instant, sleep};

use super::{Cluster, SECOND, with_cluster};
use crate::topology::Topology;

async fn write(cluster: &Cluster, slot: usize, key: &str) -> Timestamp {
    cluster.node(slot).store.write(put(key, b"x")).await.expect("the disk is good").timestamp
}

/// How far the first member's high-water mark is ahead of a correct clock.
fn lead(cluster: &Cluster) -> Duration {
    cluster.node(0).store.clocks().high_water().since(cluster.world.nodes[1].clock.now())
}

#[test]
fn two_members_behind_a_fast_clock_give_their_writes_different_timestamps() {
    with_cluster(3, Topology::default(), async |cluster| {
        cluster.world.nodes[0].clock.step(5_000_000);
        let mut ties = 0;
        for _ in 0..200 {
            write(cluster, 0, "other").await;
            sleep(SECOND / 10).await;
            let (a, b) = tokio::join!(write(cluster, 1, "key"), write(cluster, 2, "key"));
            ties += usize::from(a == b);
        }
        assert!(ties <= 1, "{ties} ties");
    });
}

#[test]
#[ignore = "slow"]
fn the_lead_of_the_high_water_mark_shrinks_while_every_member_writes() {
    // The pauses decide whether the mark rises in many small steps or in few large ones.
    for (pause, clients) in [(SECOND / 1000, 4), (SECOND / 10, 1)] {
        with_cluster(5, Topology::default(), async |cluster| {
            cluster.world.nodes[0].clock.step(5_000_000);
            write(cluster, 0, "other").await;
            cluster.world.nodes[0].clock.step(-5_000_000);
            let (before, end) = (lead(cluster), Instant::now() + 2 * SECOND);
            let cluster = &*cluster;
            let client = |n: usize| async move {
                while Instant::now() < end {
                    write(cluster, n % 5, &format!("key/{n}")).await;
                    sleep(pause).await;
                }
            };
            join_all((0..5 * clients).map(client)).await;
            assert!(before > 4 * SECOND && before - lead(cluster) > SECOND, "{:?}", lead(cluster));
        });
    }
}
