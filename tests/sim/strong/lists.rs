//! Quorum lists on slow, uneven links, where a push can arrive long after a sync session has brought
//! news of a later write.
//!
//! Clients on the voters create keys and delete them again, while every node lists the keys. A list
//! must show each key that existed throughout, and no key that was deleted before the list began.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use kvs_store::{Change, Lifetime, Write};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};

use super::clients;
use super::edges::{Cluster, calm, put};
use crate::plan::{Plan, pick};
use crate::world::{World, in_virtual_time};

const LASTING: Duration = Duration::from_secs(30);

/// What the clients have been told.
#[derive(Default)]
struct Keys {
    /// Their put has succeeded, and their delete has not begun.
    live: BTreeSet<String>,
    deleted: BTreeSet<String>,
    lists: u64,
}

/// Returns the number of lists, and a hash of all that happened.
pub fn play(seed: u64) -> (u64, String) {
    in_virtual_time(seed, async {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(53).wrapping_add(23));
        let mut millis = |choices: &[u64]| Duration::from_millis(*pick(&mut rng, choices));
        let dead_bytes_max = if seed % 3 == 2 { 0 } else { 1 << 30 };
        let mut world = World::new(Plan { seed, dead_bytes_max, ..calm() });
        world.common.config.sync.interval = millis(&[100, 200]);
        world.common.config.quorum.timeout = Duration::from_secs(20);
        let cluster = Cluster::found(3, world).await;
        // Node 3 does not vote.
        for way in [(0, 2), (0, 3)] {
            cluster.0.network().set_delay(way, millis(&[300, 600]));
        }
        for way in [(1, 3), (2, 3)] {
            cluster.0.network().set_delay(way, millis(&[0, 10, 30]));
        }
        let keys = RefCell::default();
        let writers = [0, 0, 0, 1]
            .into_iter()
            .enumerate()
            .map(|(client, slot)| write(&cluster, slot, &keys, client, StdRng::from_rng(&mut rng)));
        let listers = [1, 2, 3, 3].map(|slot| list(&cluster, slot, &keys));
        let _ =
            timeout(LASTING, async { tokio::join!(join_all(writers), join_all(listers)) }).await;
        cluster.0.check_panics();
        let Keys { deleted, lists, .. } = keys.into_inner();
        assert!(deleted.len() > 20 && lists > 20, "too little happened to prove anything");
        (lists, cluster.0.network().trace())
    })
}

async fn write(
    cluster: &Cluster,
    slot: usize,
    keys: &RefCell<Keys>,
    client: usize,
    mut rng: StdRng,
) {
    for number in 0..u32::MAX {
        let name = format!("strong/a/{client}-{number}");
        let create = || put(&name, 1, Lifetime::Unbounded);
        for _ in 0..*pick(&mut rng, &[1, 1, 3]) {
            cluster.write(slot, create()).await.expect("all are up");
        }
        keys.borrow_mut().live.insert(name.clone());
        sleep(Duration::from_millis(rng.random_range(0..200))).await;
        keys.borrow_mut().live.remove(&name);
        let delete = Write { change: Change::Delete, ..create() };
        cluster.write(slot, delete).await.expect("all are up");
        keys.borrow_mut().deleted.insert(name);
        sleep(Duration::from_millis(rng.random_range(0..400))).await;
    }
}

async fn list(cluster: &Cluster, slot: usize, keys: &RefCell<Keys>) {
    loop {
        let (live, deleted) = (keys.borrow().live.clone(), keys.borrow().deleted.clone());
        let listed = clients::list(&cluster.node(slot).quorum, "strong/a/".into()).await;
        let listed = listed.expect("all are up");
        let listed: BTreeSet<_> = listed.into_iter().map(|(key, _)| key.to_string()).collect();
        let stale: Vec<_> = listed.intersection(&deleted).collect();
        assert!(stale.is_empty(), "node {slot} lists {stale:?}, which had been deleted");
        let missing = &(&live & &keys.borrow().live) - &listed;
        assert!(missing.is_empty(), "node {slot} does not list {missing:?}");
        keys.borrow_mut().lists += 1;
        sleep(Duration::from_millis(100)).await;
    }
}

#[test]
#[ignore = "slow"]
fn a_list_on_uneven_links_shows_no_deleted_key() {
    crate::many::play_seeds(0..3, play);
}
