//! Transactions between members that die, part, or have only brief contacts. The auditor checks
//! every commit for a torn one.

use std::time::Duration;

use tokio::time::sleep;

use super::slow::{APART, CONTACT, with_slow_member};
use super::{Cluster, SECOND, with_cluster};
use crate::client::{DELETE, lock, transact};
use crate::consistency::Checks;
use crate::topology::Rate;

/// Runs a test on members of which the last has a link that carries 32 kB a second.
fn with_members(nodes: usize, test: impl AsyncFnOnce(&mut Cluster)) {
    with_cluster(nodes, with_slow_member(nodes, Rate::kbit(256, SECOND)), test);
}

impl Cluster {
    async fn transact(&mut self, slot: usize, writes: &[(&str, Option<usize>)]) {
        let store = self.node(slot).store.clone();
        transact(&store, &mut self.world.rng, writes).await;
    }

    /// Makes transactions that each write a new key and rewrite a count.
    async fn count_up(&mut self, slot: usize, times: usize, bytes: usize) {
        for _ in 0..times {
            self.keys_written += 1;
            let (key, count) = (format!("k/{:04}", self.keys_written), format!("count/{slot}"));
            self.transact(slot, &[(&key, Some(bytes)), (&count, Some(8))]).await;
        }
    }

    fn keys(&self, slot: usize) -> u64 {
        self.node(slot).store.counts().keys
    }

    fn audit(&self) -> Checks {
        let mut audit = lock(&self.world.audit);
        audit.follow_commits();
        audit.consistency.checks.clone()
    }

    async fn end_without_exemption(&mut self) {
        self.world.agree().await;
        let checks = self.audit();
        assert!(checks.atomic > 0 && checks.exempted() == 0, "{checks:?}");
    }
}

#[test]
fn a_member_that_dies_between_a_small_key_and_a_large_one_leaves_neither() {
    with_members(3, async |cluster| {
        cluster.transact(2, &[("manifest", Some(10)), ("image", Some(200_000))]).await;
        sleep(2 * SECOND).await;
        cluster.world.take_down(2);
        sleep(APART).await;
        cluster.audit();
        assert_eq!((cluster.keys(0), cluster.keys(1)), (0, 0));
        cluster.world.start(2);
        cluster.end_without_exemption().await;
        assert_eq!(cluster.keys(0), 2);
    });
}

#[test]
fn a_session_shows_no_half_of_the_transactions_that_overlap_it() {
    with_members(3, async |cluster| {
        cluster.transact(0, &[("a", Some(10)), ("z", Some(10))]).await;
        sleep(SECOND).await;
        let cut = cluster.isolate(2);
        sleep(APART).await;
        cluster.count_up(0, 200, 1_000).await;
        cluster.transact(0, &[("a", DELETE), ("z", Some(100_000))]).await;
        cluster.world.network().uncut(cut);
        for round in 0..40 {
            cluster.count_up(round % 2, 1, 100).await;
            sleep(Duration::from_millis(500)).await;
        }
        cluster.end_without_exemption().await;
    });
}

/// A contact carries 640 kB, and each member is 1.2 MB ahead of the other.
#[test]
fn brief_contacts_deliver_a_backlog_of_transactions() {
    with_members(2, async |cluster| {
        let mut cut = cluster.isolate(1);
        for slot in [0, 1] {
            cluster.count_up(slot, 200, 4_000).await;
            cluster.count_up(slot, 2, 200_000).await;
        }
        let mut contacts = 0;
        while cluster.keys(0).min(cluster.keys(1)) < 406 {
            let arrived = (cluster.keys(0), cluster.keys(1));
            assert!(contacts < 12, "the members have only {arrived:?} keys");
            sleep(APART).await;
            cluster.world.network().uncut(cut);
            sleep(CONTACT).await;
            cut = cluster.isolate(1);
            contacts += 1;
        }
        println!("{contacts} contacts, {:?}", cluster.audit());
        assert!(contacts > 1, "the contacts were too long");
    });
}
