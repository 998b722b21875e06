//! How writes share their pushes under load.

use std::time::Duration;

use futures_util::future::join_all;
use kvs_store::testing::put;
use rand::Rng as _;
use tokio::time::{Instant, sleep};

use super::{Cluster, SECOND, with_cluster};
use crate::client::transact;
use crate::topology::Topology;

const MILLISECOND: Duration = Duration::from_millis(1);

/// The mean time from a write until the peer has it, if `earlier` writes came just before it.
async fn delay(cluster: &mut Cluster, earlier: usize, is_awaited: bool) -> Duration {
    const ROUNDS: u32 = 50;
    let mut total = Duration::ZERO;
    for _ in 0..ROUNDS {
        sleep(SECOND).await;
        let store = cluster.node(0).store.clone();
        let writes = (0..earlier).map(|n| store.write(put(&format!("earlier/{n}"), b"x")));
        assert!(join_all(writes).await.iter().all(Result::is_ok));
        let key = cluster.put(0, 10).await;
        let began = Instant::now();
        if is_awaited {
            store.sessions().flush_pushes();
        }
        while !cluster.has(1, &key) {
            assert!(began.elapsed() < SECOND, "the write was not pushed");
            sleep(MILLISECOND).await;
        }
        total += began.elapsed();
    }
    total / ROUNDS
}

#[test]
fn only_a_write_under_load_that_nobody_awaits_is_held_back() {
    with_cluster(2, Topology::default(), async |cluster| {
        let lone = delay(cluster, 0, false).await;
        let second = delay(cluster, 1, false).await;
        let awaited = delay(cluster, 4, true).await;
        let gathered = delay(cluster, 4, false).await;
        println!("{lone:?} {second:?} {awaited:?} {gathered:?}");
        assert!(second.max(awaited) < lone + 3 * MILLISECOND);
        assert!(gathered > lone + 3 * MILLISECOND);
    });
}

#[test]
fn a_bulk_load_on_a_fast_link_is_pushed() {
    with_cluster(2, Topology::default(), async |cluster| {
        let store = cluster.node(0).store.clone();
        for round in 0..4 {
            cluster.take_traffic();
            // The simulated feed keeps few entries in memory, so the keys have to make it long.
            let key = |_| [(); 20].map(|()| cluster.world.rng.next_u64().to_string()).concat();
            let keys: Vec<_> = (0..60).map(key).collect();
            let writes: Vec<_> = keys.iter().map(|key| (key.as_str(), Some(32))).collect();
            transact(&store, &mut cluster.world.rng, &writes).await;
            cluster.keys_written += keys.len();
            cluster.until(SECOND, "the peer has the transaction", Cluster::is_complete).await;
            sleep(SECOND / 10).await;
            // After an offer, the peer has to ask for each value.
            let (sent, _) = cluster.take_traffic().remove(1);
            println!("{} bytes", sent.stream_bytes);
            assert_eq!(sent.stream_bytes > 1000, round == 0);
        }
    });
}
