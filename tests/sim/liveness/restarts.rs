//! A member that restarts catches up before it serves, but never waits for long.

use std::time::Duration;

use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use super::faults::Fault;
use super::{Run, SECOND, STEP};
use crate::plan::HOUR_US;
use crate::topology::{Location, Rate};
use crate::world::in_virtual_time;

const KEY: &str = "/kv/local/a";

fn with_cluster(test: impl AsyncFnOnce(&mut Run)) {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        run.stop_clients();
        run.demand(0, "PUT", KEY, "old").await;
        // The members now count as having run for long.
        run.pass(40 * SECOND).await;
        test(&mut run).await;
    });
}

impl Run {
    pub(super) async fn stop(&mut self, slot: usize) {
        self.world.nodes[slot].up.take().expect("it is up").stop().await;
        self.world.take_down(slot);
    }

    pub(super) fn start_now(&mut self, slot: usize) {
        self.start_at(slot, Duration::ZERO);
        self.supervise(slot);
    }

    /// Returns a node's first answer about the key, and the whole seconds until then.
    async fn first_answer(&mut self, slot: usize) -> (String, u64) {
        let began = Instant::now();
        loop {
            let is_ready = self.send(slot, "GET", "/health/ready", "").await.is_success();
            let response = self.send(slot, "GET", KEY, "").await;
            if response.is_success() {
                return (response.text, began.elapsed().as_secs());
            }
            assert!(!is_ready && response.text.contains("nothing was"), "{response:?}");
            assert!(began.elapsed() < 60 * SECOND, "node {slot} does not serve");
        }
    }

    /// Has node 2 write so much that it takes about this many `seconds` to cross a node's link.
    async fn outrun(&mut self, slot: usize, seconds: u32) {
        for number in 0..3 * seconds {
            let value: String = (0..20_000).map(|_| self.rng.random_range('0'..='z')).collect();
            self.demand(2, "PUT", &format!("/kv/bulk/{number}"), &value).await;
        }
        self.demand(2, "PUT", KEY, "new").await;
        let rate = Some(Rate::kbit(400, SECOND / 2));
        self.world.network().relocate(slot, Location { rate, ..Location::default() });
    }
}

#[test]
fn a_restarted_member_serves_once_it_has_the_writes_of_every_member() {
    with_cluster(async |run| {
        run.stop(0).await;
        // The member that has the write is the last to be reached.
        let _cut = run.world.network().cut(run.world.ways(|a, b| a == 2 && b != 0));
        run.world.network().set_delay((0, 2), STEP);
        run.demand(2, "PUT", KEY, "new").await;
        run.start_now(0);
        let (value, seconds) = run.first_answer(0).await;
        assert!(value == "new" && seconds < 3, "{value} after {seconds} s");
    });
}

#[test]
fn a_restarted_member_waits_for_distant_members() {
    with_cluster(async |run| {
        run.stop(0).await;
        run.demand(2, "PUT", KEY, "new").await;
        for way in run.world.ways(|a, b| a == 0 || b == 0) {
            run.world.network().set_delay(way, 6 * SECOND / 10);
        }
        run.start_now(0);
        assert_eq!(run.first_answer(0).await.0, "new");
    });
}

#[test]
fn a_restarted_member_without_a_network_serves_its_copy_after_three_seconds() {
    with_cluster(async |run| {
        run.stop(0).await;
        run.world.network().cut(run.world.ways(|a, b| a == 0 || b == 0));
        run.start_now(0);
        assert_eq!(run.first_answer(0).await, ("old".to_owned(), 3));
    });
}

#[test]
fn a_restarted_member_that_cannot_sync_serves_its_copy_after_three_seconds() {
    for fault in [Fault::LowDisk, Fault::WrongClock { by_us: HOUR_US }] {
        with_cluster(async |run| {
            run.stop(0).await;
            run.demand(2, "PUT", KEY, "new").await;
            run.inject(0, fault);
            run.start_now(0);
            assert_eq!(run.first_answer(0).await, ("old".to_owned(), 3), "{fault:?}");
        });
    }
}

#[test]
fn members_that_restart_together_wait_for_the_one_that_has_the_writes() {
    with_cluster(async |run| {
        for slot in (0..run.members()).filter(|slot| *slot != 2) {
            run.stop(slot).await;
        }
        run.outrun(2, 6).await;
        (0..2).for_each(|slot| run.start_now(slot));
        let (value, seconds) = run.first_answer(0).await;
        assert!(value == "new" && (4..30).contains(&seconds), "{value} after {seconds} s");
    });
}

#[test]
fn a_dial_that_has_failed_does_not_end_the_wait() {
    with_cluster(async |run| {
        run.stop(0).await;
        run.outrun(0, 20).await;
        run.world.common.config.sync.catch_up_wait = 100 * SECOND;
        run.world.network().set_blocked(0, true);
        run.start_now(0);
        run.pass(7 * SECOND).await;
        assert!(run.up(0).peers.borrow().values().all(|peer| peer.error.is_some()));
        run.world.network().set_blocked(0, false);
        assert_eq!(run.first_answer(0).await.0, "new");
    });
}

#[test]
fn members_that_all_restart_do_not_block_each_other() {
    with_cluster(async |run| {
        for slot in 0..run.members() {
            run.stop(slot).await;
        }
        (0..run.members()).for_each(|slot| run.start_now(slot));
        assert_eq!(run.first_answer(0).await, ("old".to_owned(), 0));
    });
}

#[test]
fn a_member_that_is_still_syncing_serves_after_thirty_seconds() {
    with_cluster(async |run| {
        run.stop(0).await;
        run.outrun(0, 40).await;
        run.start_now(0);
        assert_eq!(run.first_answer(0).await.1, 30);
    });
}

#[test]
fn a_member_that_is_catching_up_serves_only_what_the_quorum_decides() {
    with_cluster(async |run| {
        run.stop(0).await;
        run.stop(1).await;
        run.world.common.config.sync.catch_up_wait = 600 * SECOND;
        run.start_now(0);
        run.pass(4 * SECOND).await;
        for (method, path) in [
            ("PUT", "/kv/strong/a"),
            ("GET", "/kv/strong/a"),
            ("GET", "/scan/strong?consistency=quorum"),
            ("GET", "/v1/kv/strong/a"),
            ("GET", "/cluster"),
        ] {
            run.demand_at_once(0, method, path).await;
        }
        for (method, path, body) in [
            ("PUT", KEY, "new"),
            ("GET", "/health/readable", ""),
            ("GET", "/kv/strong/a?consistency=local", ""),
            ("GET", "/scan/local", ""),
            ("GET", "/watch/local", ""),
            ("DELETE", "/scan/local", ""),
            ("POST", "/txn", r#"{"success":[{"get":{"key":"local/a"}}]}"#),
            ("DELETE", "/v1/kv/strong?recurse", ""),
            ("GET", "/v1/kv/local/a", ""),
            ("PUT", "/v1/kv/local/a?cas=0", ""),
            ("PUT", "/v1/txn", r#"[{"KV":{"Verb":"get","Key":"local/a"}}]"#),
        ] {
            let response = run.send(0, method, path, body).await;
            assert!(response.text.contains("catching up"), "{method} {path}: {response:?}");
        }
        run.start_now(1);
        assert_eq!(run.first_answer(0).await, ("old".to_owned(), 0));
    });
}

#[test]
fn a_member_that_stops_in_good_order_delivers_its_last_write() {
    with_cluster(async |run| {
        // The value must need more round trips than the rest of the stop. On a slow link, the voter's
        // last messages would queue behind it, and so wait for it by accident.
        let distance = Duration::from_millis(50);
        run.world.network().relocate(0, Location { distance, ..Location::default() });
        let value: String = (0..500_000).map(|_| run.rng.random_range('0'..='z')).collect();
        run.demand(0, "PUT", KEY, &value).await;
        run.stop(0).await;
        assert!(run.demand(1, "GET", KEY, "").await == value, "the write has stayed behind");
    });
}

#[test]
fn a_member_that_two_nodes_retire_at_once_is_not_listed_again() {
    with_cluster(async |run| {
        run.stop(2).await;
        run.pass(10 * SECOND).await;
        // Neither hears of the other's retirement before it has made its own.
        let cut = run.world.network().cut(run.world.ways(|_, _| true));
        for slot in [0, 1] {
            run.demand(slot, "POST", "/cluster/leave", r#"{"name":"n2","force":true}"#).await;
            sleep(Duration::from_millis(1)).await;
        }
        run.world.network().uncut(cut);
        for _ in 0..100 {
            for slot in [0, 1] {
                let cluster = run.demand(slot, "GET", "/cluster", "").await;
                assert!(!cluster.contains(r#""name":"n2""#), "node {slot}: {cluster}");
            }
            sleep(SECOND / 10).await;
        }
    });
}
