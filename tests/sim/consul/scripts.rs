//! Deadlines that only a calm cluster has to meet, and races that random runs rarely hit.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::checker::{Lock, TTL};
use super::client::{Client, Failed, Stall};
use super::{Cluster, SECOND, calm};
use crate::faults::Action;
use crate::plan::Event;
use crate::world::in_virtual_time;

const DELAY: Duration = Duration::from_secs(15);

fn with_cluster(script: impl AsyncFnOnce(&mut Cluster)) {
    in_virtual_time(1, async {
        let mut cluster = Cluster::start(calm(3)).await;
        script(&mut cluster).await;
        cluster.check_history();
    });
}

/// Plays `race` once for each step of the slow client's request, which stalls there for 4 seconds.
fn at_each_step<F: Future<Output = ()>>(race: impl Fn(Client, Client) -> F) {
    for after_steps in 1.. {
        let counts = in_virtual_time(1, async {
            let cluster = Cluster::start(calm(3)).await;
            let stall = Some(Stall { after_steps, lasting: 4 * SECOND });
            race(cluster.client(0), Client { stall, ..cluster.client(1) }).await;
            cluster.check_history()
        });
        if !counts.contains_key("stalls") {
            assert!(after_steps > 2, "the request has no steps to stall between");
            return;
        }
    }
}

#[test]
fn a_cut_off_holder_is_told_long_before_its_lock_passes_on() {
    with_cluster(async |cluster| {
        let began = Instant::now();
        let holder = cluster.client(2);
        holder.take(Lock::Release, DELAY).await.expect("it is free");
        let monitor = tokio::spawn(async move { holder.watch(Lock::Release, "1m").await });
        sleep(SECOND).await;
        cluster.world.act(Action::Begin(Event::Isolated { at: 2, lasting: 10 * TTL })).await;
        assert_eq!(monitor.await.unwrap(), Err(Failed));
        assert!(began.elapsed() < 8 * SECOND, "told after {:?}", began.elapsed());

        let rival = cluster.client(0);
        assert_eq!(rival.watch(Lock::Release, "1m").await.unwrap().unwrap().session, None);
        assert!(began.elapsed() < 2 * TTL + SECOND, "freed after {:?}", began.elapsed());
        sleep(DELAY.saturating_sub(SECOND)).await;
        assert_eq!(rival.take(Lock::Release, DELAY).await, None);
        sleep(2 * SECOND).await;
        rival.take(Lock::Release, DELAY).await.expect("the delay is over");
    });
}

#[test]
fn equal_queries_share_their_rechecks_and_all_learn_of_a_cut() {
    const WATCHERS: u64 = 20;
    for query in ["kv/strong/absent?", "kv/strong/absent?recurse", "session/list?"] {
        with_cluster(async |cluster| {
            let metrics = cluster.world.up().nth(2).expect("all are up").metrics.clone();
            let count = |kind| {
                metrics.quorum_requests.get_or_create(&[("kind", kind), ("outcome", "done")]).get()
            };
            let mut watchers = Vec::new();
            for _ in 0..WATCHERS {
                watchers.push(tokio::spawn(cluster.client(2).hold(query.to_owned())));
                sleep(SECOND / 10).await;
            }
            sleep(SECOND).await;
            let before = count("read") + count("list");
            sleep(15 * SECOND).await;
            let reads = count("read") + count("list") - before;
            assert!((3..WATCHERS).contains(&reads), "{query}: {reads} reads");

            let began = Instant::now();
            cluster.world.act(Action::Begin(Event::Isolated { at: 2, lasting: 10 * TTL })).await;
            for watcher in watchers {
                assert_eq!(watcher.await.unwrap(), Err(Failed));
            }
            assert!(began.elapsed() < 8 * SECOND, "{query}: told after {:?}", began.elapsed());
        });
    }
}

#[test]
fn abandoned_locks_are_freed_after_all_nodes_restart() {
    with_cluster(async |cluster| {
        for lock in Lock::ALL {
            cluster.client(0).take(lock, DELAY).await.expect("it is free");
        }
        sleep(SECOND).await;
        for at in 0..3 {
            cluster.world.act(Action::Begin(Event::Killed { at, absent: SECOND })).await;
        }
        cluster.check_cleanup(2 * TTL + DELAY + 5 * SECOND).await;
    });
}

#[test]
fn a_leap_of_all_clocks_ends_no_session() {
    with_cluster(async |cluster| {
        let client = cluster.client(0);
        let holder = client.take(Lock::Delete, Duration::ZERO).await.expect("it is free");
        cluster.world.pass_days();
        sleep(TTL).await;
        assert_eq!(client.take(Lock::Delete, DELAY).await, None);
        assert_eq!(client.renew(holder).await, Ok(true));
    });
}

#[test]
fn a_slow_renewal_does_not_revive_a_session() {
    at_each_step(|quick, slow| async move {
        let id = quick.create(Lock::Release, DELAY).await.unwrap();
        let renewal = tokio::spawn(async move { slow.renew(id).await });
        sleep(SECOND).await;
        quick.destroy(id).await.unwrap();
        let _ = renewal.await.unwrap();
        assert_eq!(quick.renew(id).await, Ok(false));
    });
}

#[test]
#[ignore = "slow"]
fn a_slow_reader_does_not_undo_the_delay_of_a_later_holder() {
    at_each_step(|quick, slow| async move {
        let first = quick.take(Lock::Release, SECOND).await.expect("it is free");
        quick.destroy(first).await.unwrap();
        let reader = tokio::spawn(async move { slow.read(Lock::Release, "").await });
        sleep(2 * SECOND).await;
        let second = quick.take(Lock::Release, DELAY).await.expect("the delay is over");
        quick.destroy(second).await.unwrap();
        quick.read(Lock::Release, "").await.unwrap();
        let _ = reader.await.unwrap();
        assert_eq!(quick.take(Lock::Release, DELAY).await, None);
    });
}

/// The key is absent before and after the other holder, so a swap cannot tell that there was one.
#[test]
fn a_slow_acquire_respects_the_delay_of_a_holder_that_came_and_went() {
    at_each_step(|quick, slow| async move {
        let id = quick.create(Lock::Delete, DELAY).await.unwrap();
        let acquire = tokio::spawn(async move { slow.acquire(id).await });
        sleep(SECOND).await;
        if let Some(holder) = quick.take(Lock::Delete, DELAY).await {
            quick.destroy(holder).await.unwrap();
            assert_eq!(quick.read(Lock::Delete, "").await, Ok(None));
        }
        let _ = acquire.await.unwrap();
    });
}
