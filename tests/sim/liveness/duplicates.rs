//! A second process with a member's name. The network checks in every run that a process takes no
//! part in the quorum once it has learnt of its rejection.

use std::sync::Arc;
use std::time::Duration;

use kvs_server::node::NodeError;
use kvs_store::Lifetime;
use tokio::time::{Instant, sleep};

use super::{GRACE, Run, SECOND, STEP};
use crate::strong::edges::put;
use crate::world::in_virtual_time;

fn with_cluster(test: impl AsyncFnOnce(&mut Run)) {
    in_virtual_time(1, async {
        let mut run = Run::found(1).await;
        run.stop_clients();
        run.pass(20 * SECOND).await;
        test(&mut run).await;
    });
}

impl Run {
    /// Returns the nodes that report a copy of a voter.
    pub(super) fn reports_of_copies(&self) -> Vec<usize> {
        let nodes = self.world.nodes.iter().filter_map(|it| Some((it.slot, it.up.as_ref()?)));
        let reporting = nodes.filter(|(_, up)| up.store.votes().copied_voter().is_some());
        reporting.map(|(slot, _)| slot).collect()
    }

    /// Starts a copy of node 1 that only node 0 reaches. Node 0 restarts, and meets the copy first.
    async fn meet_copy_first(&mut self) {
        let cut = |is_cut: &dyn Fn(usize, usize) -> bool| {
            self.world.network().cut(self.world.ways(|a, b| is_cut(a, b) || is_cut(b, a)))
        };
        let from_original = cut(&|a, b| (a, b) == (0, 1));
        cut(&|a, b| a == self.spare() && b != 0);
        self.crash(0);
        self.start_at(0, Duration::ZERO);
        self.duplicate(1, true);
        self.pass(2 * SECOND).await;
        self.world.network().uncut(from_original);
    }

    fn all_members(&self) -> Vec<usize> {
        (0..self.members()).collect()
    }

    async fn writes(&self, slot: usize) -> bool {
        self.up(slot).quorum.write(put("strong/a", 1, Lifetime::Unbounded), None).await.is_ok()
    }

    /// Keeps `writer` writing until `slot` has been rejected, and then checks that `slot` is out.
    async fn check_is_rejected(&self, slot: usize, writer: usize) {
        let began = Instant::now();
        while self.world.network().rejection(slot).is_none() {
            assert!(began.elapsed() < GRACE, "node {slot} is not rejected");
            self.writes(writer).await;
            sleep(STEP / 10).await;
        }
        assert!(!self.writes(slot).await, "node {slot} still proposes");
        // This needs no vote of the rejected process, but asks for one.
        self.writes(writer).await;
        sleep(2 * SECOND).await;
        assert!(matches!(self.up(slot).exit(), Some(Err(NodeError::Duplicate(_)))));
    }
}

#[test]
fn a_voter_stops_at_once_if_a_member_prefers_its_copy() {
    with_cluster(async |run| {
        run.meet_copy_first().await;
        run.check_is_rejected(1, 2).await;
        let reports = run.reports_of_copies();
        assert!(reports.contains(&0) && reports.contains(&2), "{reports:?}");
    });
}

#[test]
fn the_copy_of_a_sole_voter_stops_deciding_once_it_is_rejected() {
    with_cluster(async |run| {
        run.up(1).quorum.set_voters(&["n1".to_owned()]).await.expect("all are up");
        let spare = run.spare();
        let cut = run.world.network().cut(run.world.ways(|a, b| a == spare || b == spare));
        run.duplicate(1, true);
        run.pass(20 * SECOND).await;
        assert!(run.writes(spare).await, "no rule can prevent this");
        run.world.network().uncut(cut);
        run.check_is_rejected(spare, spare).await;
    });
}

#[test]
fn the_report_of_a_copy_outlasts_restarts_and_ends_with_a_recovery() {
    with_cluster(async |run| {
        run.duplicate(1, true);
        run.pass(5 * SECOND).await;
        let reports = run.reports_of_copies();
        assert!(!reports.is_empty());
        for slot in 0..run.members() {
            run.crash(slot);
            run.start_at(slot, SECOND);
        }
        run.pass(10 * SECOND).await;
        let names = ["n0", "n1", "n2"].map(str::to_owned);
        run.up(1).quorum.set_voters(&names[..1]).await.expect("all are up");
        assert_eq!(run.reports_of_copies(), reports);
        run.up(1).quorum.recover(&names, true, || async { Ok(()) }).await.expect("all are up");
        run.pass(SECOND).await;
        assert_eq!(run.reports_of_copies(), [0; 0]);
    });
}

#[test]
fn an_empty_duplicate_is_not_reported_as_a_copy() {
    with_cluster(async |run| {
        run.duplicate(1, false);
        run.pass(5 * SECOND).await;
        assert!(run.world.network().rejection(run.spare()).is_some());
        assert_eq!(run.reports_of_copies(), [0; 0]);
    });
}

#[test]
fn a_voter_that_returns_after_it_was_replaced_is_not_reported_as_a_copy() {
    with_cluster(async |run| {
        run.crash(1);
        run.duplicate(1, false);
        run.pass(GRACE).await;
        run.start_now(1);
        sleep(5 * SECOND).await;
        assert!(run.world.network().rejection(1).is_some());
        assert_eq!(run.reports_of_copies(), [0; 0]);
    });
}

#[test]
fn a_voter_that_moves_to_another_machine_is_not_reported_as_a_copy() {
    for crashes in [false, true] {
        with_cluster(async |run| {
            if crashes {
                run.crash(1);
            } else {
                run.stop(1).await;
            }
            run.duplicate(1, true);
            run.pass(GRACE).await;
            assert!(run.writes(run.spare()).await);
            assert_eq!(run.reports_of_copies(), [0; 0]);
        });
    }
}

#[test]
fn a_voter_that_moves_twice_in_a_moment_is_not_reported_as_a_copy() {
    for steps in [1, 3, 6, 12] {
        with_cluster(async |run| {
            let spare = run.spare();
            run.crash(1);
            run.duplicate(1, true);
            run.pass(steps * STEP).await;
            run.crash(spare);
            let nodes = &mut run.world.nodes;
            nodes[1].disk = Arc::new(nodes[spare].disk.copy(nodes[1].disk.host.clone()));
            run.start_now(1);
            run.pass(20 * SECOND).await;
            assert_eq!(run.reports_of_copies(), [0; 0], "after {steps} steps");
            assert!(run.writes(1).await);
        });
    }
}

#[test]
fn a_copy_that_has_just_stopped_is_reported() {
    // The copy waits for the name during the short pause, and gets it during the long one.
    for pause in [5 * STEP, 10 * SECOND] {
        with_cluster(async |run| {
            run.world.network().set_paused(1, true);
            run.duplicate(1, true);
            run.pass(pause).await;
            run.crash(run.spare());
            run.world.network().set_paused(1, false);
            run.pass(10 * SECOND).await;
            assert_eq!(run.reports_of_copies(), run.all_members(), "after {pause:?}");
        });
    }
}

#[test]
fn a_copy_that_starts_together_with_the_original_is_reported() {
    with_cluster(async |run| {
        run.crash(1);
        run.start_now(1);
        // Two processes that start in the same microsecond would pass for one.
        sleep(STEP / 10).await;
        run.duplicate(1, true);
        run.pass(2 * SECOND).await;
        assert!(run.world.network().rejection(run.spare()).is_some());
        run.pass(2 * SECOND).await;
        assert_eq!(run.reports_of_copies(), run.all_members());
    });
}

#[test]
fn a_member_that_was_away_learns_of_a_copy_but_cannot_report_it_after_a_recovery() {
    with_cluster(async |run| {
        run.crash(2);
        run.duplicate(1, true);
        run.pass(5 * SECOND).await;
        run.start_now(2);
        run.pass(5 * SECOND).await;
        assert_eq!(run.reports_of_copies(), run.all_members());

        let cut = run.world.network().cut(run.world.ways(|a, b| a == 2 || b == 2));
        run.pass(GRACE).await;
        let names = ["n0".to_owned()];
        run.up(0).quorum.recover(&names, true, || async { Ok(()) }).await.expect("it is up");
        run.pass(SECOND).await;
        assert_eq!(run.reports_of_copies(), [2]);
        run.world.network().uncut(cut);
        run.pass(GRACE).await;
        assert_eq!(run.reports_of_copies(), [0; 0]);
    });
}
