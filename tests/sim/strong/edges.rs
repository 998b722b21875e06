//! Strong keys in the situations that an operator meets: distance, poor links, a wrong clock, a
//! power cut and a voter that was away.

use std::cell::Cell;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvs_cluster::quorum::QuorumError;
use kvs_core::model::status::VoterState;
use kvs_core::model::{Condition, ContentType, Expected, Key, Receipt};
use kvs_runtime::clock::Clock;
use kvs_store::repair::repair;
use kvs_store::{Change, Lifetime, ReadyFor, StorageError, Write, WriteError};
use tokio::time::{Instant, sleep};

use super::clients::list;
use crate::clock::EPOCH_US;
use crate::node::{Node, Up};
use crate::plan::{DAY, HOUR_US, Noise, Plan};
use crate::topology::{Location, Topology};
use crate::world::{World, in_virtual_time};

const SECOND: Duration = Duration::from_secs(1);
const LOCK: &str = "strong/@job/lock";

pub(super) struct Cluster(pub World);

/// Four nodes on fast links, without clients or faults.
pub(super) fn calm() -> Plan {
    let mut plan = Plan { tombstones_kept: DAY, ..crate::regressions::plan(4, []) };
    plan.load.clients = 0;
    plan.noise.delay_ms_max = 1;
    plan
}

/// Runs a test in which the first `voters` vote.
fn with_quorum(voters: usize, plan: Plan, test: impl AsyncFnOnce(&mut Cluster)) {
    in_virtual_time(1, async {
        let mut cluster = Cluster::found(voters, World::new(plan)).await;
        test(&mut cluster).await;
        cluster.0.check_panics();
    });
}

fn names(slots: impl IntoIterator<Item = usize>) -> Vec<String> {
    slots.into_iter().map(|slot| format!("n{slot}")).collect()
}

fn key(text: &str) -> Key {
    Key::parse(text).expect("a key")
}

pub fn put(name: &str, bytes: usize, lifetime: Lifetime) -> Write {
    let change = Change::put(ContentType::octet_stream(), vec![0; bytes].into(), lifetime);
    Write { key: key(name), change, conditions: Vec::new(), uuid: None }
}

fn lock() -> Write {
    let conditions = vec![Condition::Expect(Expected::Absent)];
    Write { conditions, ..put(LOCK, 1, Lifetime::For(60 * SECOND)) }
}

fn is_held(result: &Result<Receipt, QuorumError>) -> bool {
    matches!(result, Err(QuorumError::Rejected(WriteError::PreconditionFailed { .. })))
}

impl Cluster {
    pub async fn found(voters: usize, mut world: World) -> Self {
        (0..4).for_each(|slot| world.start(slot));
        world.agree().await;
        let (cluster, names) = (Self(world), names(0..voters));
        cluster.node(0).quorum.init(&names, false, || async { Ok(()) }).await.expect("all are up");
        cluster
    }

    pub fn node(&self, slot: usize) -> &Up {
        self.0.nodes[slot].up.as_ref().expect("it is up")
    }

    pub async fn write(&self, slot: usize, write: Write) -> Result<Receipt, QuorumError> {
        self.node(slot).quorum.write(write, None).await
    }

    async fn put(&self, slot: usize, name: &str, bytes: usize) -> Result<Receipt, QuorumError> {
        self.write(slot, put(name, bytes, Lifetime::Unbounded)).await
    }

    async fn list(&self, slot: usize, prefix: &str) -> Vec<uuid::Uuid> {
        let listed = list(&self.node(slot).quorum, prefix.into()).await.expect("a majority");
        listed.iter().map(|(_, entry)| entry.header.version.uuid).collect()
    }

    fn cut(&self, is_cut: impl Fn(usize, usize) -> bool) -> u64 {
        self.0.network().cut(self.0.ways(|a, b| is_cut(a, b) || is_cut(b, a)))
    }

    /// Returns how many writes a voter's vote for a key has.
    fn voted(&self, slot: usize, name: &str) -> u64 {
        let store = &self.node(slot).store;
        let config = store.votes().view().config;
        store.votes().vote(&config, config.register(&key(name))).0.head.count()
    }
}

#[test]
#[ignore = "slow"]
fn a_far_client_keeps_its_lock_among_busy_near_ones() {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    // Node 2 votes, and node 3 does not.
    for far in [2, 3] {
        let mut locations = vec![Location::default(); 4];
        locations[far].distance = ROUND_TRIP / 2;
        with_quorum(3, Plan { topology: Topology { locations }, ..calm() }, async |cluster| {
            let cluster = &*cluster;
            let mut held = cluster.write(far, lock()).await.expect("it is free").uuid;
            let hold = async {
                for _ in 0..50 {
                    let renewal = Write {
                        key: key(LOCK),
                        change: Change::Touch(Lifetime::For(2 * SECOND)),
                        conditions: vec![Condition::Expect(Expected::Uuid(held))],
                        uuid: None,
                    };
                    let began = Instant::now();
                    held = cluster.write(far, renewal).await.expect("it holds the lock").uuid;
                    assert!(began.elapsed() <= 4 * ROUND_TRIP, "n{far}: {:?}", began.elapsed());
                    sleep(SECOND / 3).await;
                }
            };
            let compete = async |near| {
                loop {
                    assert!(is_held(&cluster.write(near, lock()).await));
                    cluster.put(near, "strong/@job/near", 1).await.expect("a majority is near");
                    sleep(SECOND / 12).await;
                }
            };
            tokio::select! {
                biased;
                () = hold => {}
                _ = futures_util::future::join_all([0, 1, 1].map(compete)) => {}
            }
        });
    }
}

#[test]
fn nodes_that_reach_one_old_voter_do_not_become_the_voters() {
    with_quorum(3, calm(), async |cluster| {
        cluster.put(0, "strong/a", 1).await.expect("all are up");
        let before = cluster.node(0).store.votes().view();
        cluster.cut(|a, b| a == 3 && b != 0);
        sleep(30 * SECOND).await;
        let refused = cluster.node(0).quorum.set_voters(&names([3])).await.expect_err("cut off");
        assert!(refused.to_string().contains("n3 is not connected to a majority"), "{refused}");
        assert_eq!(cluster.node(0).store.votes().view(), before);
        cluster.put(3, "strong/a", 1).await.expect("one voter is enough to ask");
    });
}

#[test]
fn a_write_avoids_a_voter_that_has_just_fallen_silent() {
    for silent in 0..3 {
        with_quorum(3, calm(), async |cluster| {
            cluster.put(3, "strong/a", 1).await.expect("all are up");
            sleep(2 * SECOND).await;
            cluster.cut(|a, _| a == silent);
            cluster.put(3, "strong/a", 1).await.expect("a majority is left");
        });
    }
}

/// Has node 3, which does not vote, write without uuids during `disturb`. Every write has to succeed,
/// and to take effect once.
fn relayed_writes_survive(disturb: impl AsyncFnOnce(&mut Cluster)) {
    with_quorum(3, calm(), async |cluster| {
        let (quorum, is_over) = (cluster.node(3).quorum.clone(), Cell::new(false));
        let write = async |_| {
            let mut count = 0;
            while !is_over.get() {
                let write = put(LOCK, 1, Lifetime::Unbounded);
                quorum.write(write, None).await.expect("a majority is up");
                count += 1;
            }
            count
        };
        let (counts, ()) = tokio::join!(futures_util::future::join_all((0..3).map(write)), async {
            sleep(SECOND / 10).await;
            disturb(cluster).await;
            is_over.set(true);
        });
        let voted = (0..3).map(|slot| cluster.voted(slot, LOCK)).max();
        assert_eq!(voted, Some(counts.into_iter().sum()));
    });
}

#[test]
fn a_voter_that_stops_in_good_order_fails_no_relayed_write() {
    relayed_writes_survive(async |cluster| {
        for slot in 0..3 {
            cluster.0.nodes[slot].up.take().expect("it is up").stop().await;
            sleep(SECOND / 10).await;
            cluster.0.take_down(slot);
            cluster.0.start(slot);
            sleep(SECOND).await;
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_connection_that_is_replaced_fails_no_relayed_write() {
    relayed_writes_survive(async |cluster| {
        for _ in 0..4 {
            cluster.0.network().set_noise(Noise { broken: 0.5, ..Noise::quiet() });
            sleep(SECOND / 20).await;
            cluster.0.network().heal();
            sleep(3 * SECOND).await;
        }
    });
}

#[test]
fn a_member_that_has_long_been_cut_off_refuses_at_once() {
    with_quorum(3, calm(), async |cluster| {
        // Node 3 still reaches a voter, but that voter has no majority.
        let cut = cluster.cut(|a, b| a < 2 && b >= 2);
        sleep(12 * SECOND).await;
        let began = Instant::now();
        for slot in [2, 3] {
            let quorum = &cluster.node(slot).quorum;
            assert!(matches!(quorum.read(&key(LOCK)).await, Err(QuorumError::NoQuorum(_))));
            assert!(matches!(cluster.put(slot, LOCK, 1).await, Err(QuorumError::NoQuorum(_))));
            assert!(list(quorum, "strong/a/".into()).await.is_err());
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
        cluster.0.network().uncut(cut);
        sleep(10 * SECOND).await;
        for slot in [2, 3] {
            cluster.put(slot, LOCK, 1).await.expect("the route is back");
        }
    });
}

#[test]
fn a_list_shows_what_its_replica_lacks_or_takes_for_expired() {
    with_quorum(3, Plan { push: false, ..calm() }, async |cluster| {
        for round in 0..3 {
            // The later lists only ask what has changed since the first.
            let write = put("strong/a/lease", 1, Lifetime::For(60 * SECOND));
            let written = cluster.write(0, write).await.expect("all are up").uuid;
            for slot in 1..4 {
                assert_eq!(cluster.list(slot, "strong/a/").await, [written], "round {round}");
            }
        }
        sleep(58 * SECOND).await;
        cluster.0.nodes[3].clock.step(4_000_000);
        assert_eq!(cluster.list(3, "strong/a/").await.len(), 1);
        sleep(8 * SECOND).await;
        assert_eq!(cluster.list(3, "strong/a/").await.len(), 0);
    });
}

#[test]
fn a_long_list_takes_one_small_round() {
    with_quorum(3, calm(), async |cluster| {
        let names: Vec<_> = (0..1100).map(|number| format!("strong/a/{number}")).collect();
        let puts = names.iter().map(|name| cluster.put(0, name, 1));
        futures_util::future::try_join_all(puts).await.expect("all are up");
        cluster.put(0, LOCK, 1).await.expect("all are up");
        sleep(5 * SECOND).await;
        // Only the group is read from the voters.
        for (slot, prefix, grouped) in [(1, "strong/a/", 0), (3, "strong/a/", 0), (1, "strong/", 1)]
        {
            // The first list learns all the counts, from each voter once it has been the quickest.
            let mut least = u64::MAX;
            for _ in 0..20 {
                cluster.0.network().take_traffic(slot);
                assert_eq!(cluster.list(slot, prefix).await.len(), names.len() + grouped);
                sleep(SECOND / 20).await;
                least = least.min(cluster.0.network().take_traffic(slot).1.stream_bytes);
            }
            assert!(least < 1000, "node {slot} has received {least} bytes");
        }
    });
}

#[test]
fn a_list_does_not_show_a_value_that_a_recovery_has_left_behind() {
    with_quorum(1, calm(), async |cluster| {
        let cut = cluster.cut(|a, _| a == 0);
        sleep(30 * SECOND).await;
        cluster.put(0, "strong/a/orphan", 1).await.expect("it is the only voter");
        let quorum = &cluster.node(1).quorum;
        quorum.recover(&names([1]), true, || async { Ok(()) }).await.expect("it is forced");
        cluster.0.network().uncut(cut);
        cluster.node(0).store.votes().await_view(|it| it.config.generation == 2).await;
        // A list only uses the replica once the node is connected to the new voter, and the orphan
        // is deleted soon after that.
        for _ in 0..100 {
            assert_eq!(cluster.list(0, "strong/a/").await.len(), 0);
            sleep(SECOND / 10).await;
        }
    });
}

#[test]
fn a_read_through_slow_voters_is_not_abandoned_for_ever() {
    // Node 3 is near the first two voters, but each of them needs a far one.
    let mut locations = vec![Location::default(); 4];
    locations[2].distance = SECOND / 5;
    with_quorum(3, Plan { topology: Topology { locations }, ..calm() }, async |cluster| {
        cluster.put(3, LOCK, 1).await.expect("all are up");
        cluster.cut(|a, b| (a, b) == (0, 1) || (a, b) == (2, 3));
        sleep(30 * SECOND).await;
        cluster.node(3).quorum.read(&key(LOCK)).await.expect("a majority is in reach");
    });
}

#[test]
fn a_single_voter_that_is_a_day_ahead_gives_no_lock_away() {
    with_quorum(1, calm(), async |cluster| {
        // One peer cannot outnumber its clock.
        let cut = cluster.cut(|a, _| a > 1);
        sleep(60 * SECOND).await;
        cluster.write(1, lock()).await.expect("it is free");
        cluster.0.nodes[0].clock.step(24 * HOUR_US);
        let quorum = cluster.node(0).quorum.clone();
        let early = tokio::spawn(async move { quorum.write(lock(), None).await });
        sleep(4 * SECOND).await;
        cluster.0.nodes[0].clock.step(-24 * HOUR_US);
        assert!(early.await.expect("no panic").is_err());
        cluster.0.network().uncut(cut);
        sleep(20 * SECOND).await;
        assert!(is_held(&cluster.write(1, lock()).await));
        assert!(cluster.0.up().all(|up| up.store.clocks().high_water_lead().is_none()));
    });
}

#[test]
fn a_clock_that_is_slightly_wrong_ends_no_lock_early() {
    // Just within `sync.clock_drift_max`, so that the node may still propose.
    const ERROR_US: i64 = 4_000_000;
    for (at_the_start, near_the_end) in [(-ERROR_US, 0), (0, ERROR_US)] {
        with_quorum(3, calm(), async |cluster| {
            cluster.0.nodes[0].clock.set(at_the_start);
            cluster.write(0, lock()).await.expect("it is free");
            cluster.0.nodes[0].clock.set(near_the_end);
            sleep(58 * SECOND).await;
            assert!(is_held(&cluster.write(0, lock()).await), "the lock has two holders");
            sleep(3 * SECOND).await;
            cluster.write(0, lock()).await.expect("it has expired");
        });
    }
}

#[test]
fn a_lock_outlasts_a_power_cut_even_if_local_writes_are_not_synced() {
    with_quorum(3, Plan { synced: false, ..calm() }, async |cluster| {
        cluster.write(0, lock()).await.expect("it is free");
        (0..4).for_each(|slot| cluster.0.lose_power(slot, usize::MAX));
        (0..4).for_each(|slot| cluster.0.start(slot));
        cluster.0.agree().await;
        assert!(is_held(&cluster.write(1, lock()).await), "the lock has two holders");
    });
}

#[test]
fn a_voter_that_has_missed_a_write_fetches_it_before_it_votes_alone() {
    // Its own stale votes are the first that it gets.
    let mut locations = vec![Location::default(); 4];
    locations[2].distance = SECOND / 50;
    with_quorum(3, Plan { topology: Topology { locations }, ..calm() }, async |cluster| {
        cluster.0.take_down(2);
        let written = cluster.put(0, "strong/n", 1).await.expect("a majority is left");
        cluster.0.start(2);
        sleep(SECOND).await;
        let (Up { quorum, store, .. }, alone) = (cluster.node(2), names([2]));
        let change = async { quorum.set_voters(&alone).await.expect("all are up") };
        tokio::join!(change, async {
            store.votes().await_view(|it| it.config.voters.len() == 1).await;
            assert_eq!(cluster.voted(2, "strong/n"), 0, "it has caught up before the change");
        });
        let kept = quorum.read(&key("strong/n")).await.expect("no write is lost");
        assert_eq!(kept.map(|it| it.header.version.uuid), Some(written.uuid));
    });
}

#[test]
fn a_voter_that_was_away_catches_up_without_a_request() {
    with_quorum(3, calm(), async |cluster| {
        cluster.put(2, "strong/n", 1).await.expect("all are up");
        let cut = cluster.cut(|a, _| a == 2);
        sleep(30 * SECOND).await;
        for _ in 0..3 {
            cluster.put(0, "strong/n", 1).await.expect("a majority is left");
        }
        assert_eq!(cluster.voted(2, "strong/n"), 1);
        cluster.0.network().uncut(cut);
        sleep(60 * SECOND).await;
        assert_eq!(cluster.voted(2, "strong/n"), 4);
    });
}

#[test]
fn a_restored_voter_votes_within_seconds() {
    // The backup is from the current epoch, or from an earlier one.
    for changes in 0..2 {
        with_quorum(3, calm(), async |cluster| {
            cluster.put(0, LOCK, 1).await.expect("all are up");
            let host = cluster.0.nodes[2].disk.host.clone();
            let backup = cluster.0.nodes[2].disk.copy(host);
            for voters in [[0, 1, 3], [0, 1, 2]].into_iter().take(2 * changes) {
                cluster.node(0).quorum.set_voters(&names(voters)).await.expect("all are up");
            }
            cluster.0.take_down(2);
            let clock = Clock::from_source(cluster.0.nodes[2].clock.clone());
            repair(&backup, &clock).expect("it gets a new id, as in a restore");
            cluster.0.nodes[2].disk = backup.into();
            assert!(cluster.0.nodes[2].start(&cluster.0.common, &mut cluster.0.rng));
            sleep(5 * SECOND).await;
            let Up { store, identity, .. } = cluster.node(2);
            assert!(store.votes().view().votes(identity.node), "after {changes} changes");
        });
    }
}

#[test]
fn a_recovery_keeps_a_write_that_is_only_in_a_survivors_vote() {
    with_quorum(3, Plan { push: false, ..calm() }, async |cluster| {
        let written = cluster.put(0, "strong/n", 1).await.expect("all are up");
        cluster.cut(|a, _| a == 0);
        let survivor =
            (1..3).find(|slot| cluster.voted(*slot, "strong/n") == 1).expect("a majority");
        cluster.cut(|a, _| a == 3 - survivor);
        sleep(30 * SECOND).await;
        let copy = cluster.node(survivor).store.head_now(&key("strong/n")).expect("a good disk");
        assert!(copy.is_none(), "a session has brought the write");

        let quorum = &cluster.node(3).quorum;
        quorum.recover(&names([3]), false, || async { Ok(()) }).await.expect("it has company");
        let kept = quorum.read(&key("strong/n")).await.expect("it votes").expect("a value");
        assert_eq!(kept.header.version.uuid, written.uuid);
        assert!(kept.header.version.timestamp > written.timestamp);
    });
}

#[test]
fn a_full_register_names_its_large_keys_and_still_takes_a_lock() {
    with_quorum(3, calm(), async |cluster| {
        let config = cluster.node(0).store.votes().view().config;
        let register = config.register(&key("strong/b/lock"));
        let all = (0..).map(|n| format!("strong/a/{n}"));
        let aimed: Vec<_> =
            all.filter(|it| config.register(&key(it)) == register).take(5).collect();
        // Only a node can aim like this. Under another secret, the same names are spread out.
        let other = kvs_core::proto::quorum::VoterConfig { secret: [0; 32], ..(*config).clone() };
        assert!(aimed.iter().any(|it| other.register(&key(it)) != other.register(&key(&aimed[0]))));

        for name in &aimed[..4] {
            cluster.put(0, name, (512 << 10) - 400).await.expect("there is room");
        }
        let refusal = cluster.put(0, &aimed[4], 2000).await;
        let Err(QuorumError::Rejected(WriteError::RegisterFull(largest))) = refusal else {
            panic!("the register is not full: {refusal:?}");
        };
        assert!(largest.contains(&key(&aimed[0])), "{largest:?}");
        cluster.put(1, "strong/b/lock", 1000).await.expect("small values have a reserve");
    });
}

#[test]
#[ignore = "slow"]
fn an_idle_register_drops_its_expired_values_and_its_uuids() {
    with_quorum(3, Plan { tombstones_kept: 2 * SECOND, ..calm() }, async |cluster| {
        let write = Write { uuid: Some(uuid::Uuid::from_u128(1)), ..lock() };
        cluster.write(0, write).await.expect("it is free");
        sleep(800 * SECOND).await;
        let votes = cluster.node(0).store.votes();
        let config = votes.view().config;
        let head = votes.vote(&config, config.register(&key(LOCK))).0.head;
        assert_eq!((head.bytes, head.remembered), (0, 0));
    });
}

/// Makes the voter that node 3 prefers sick at many moments of a renewal. Each write of the others
/// must take under two seconds, and they must all know of the sickness.
fn others_move_on(sicken: impl Fn(&Node)) {
    for delay_ms in (0..24).step_by(4) {
        let mut locations = vec![Location::default(); 4];
        locations[1].distance = Duration::from_millis(3);
        locations[2].distance = Duration::from_millis(3);
        with_quorum(3, Plan { topology: Topology { locations }, ..calm() }, async |cluster| {
            if delay_ms > 0 {
                cluster.put(3, LOCK, 1).await.expect("all are well");
            }
            let writes = async {
                for slot in [3, 3, 3, 1, 2, 3] {
                    let began = Instant::now();
                    cluster.put(slot, LOCK, 1).await.expect("two voters are well");
                    assert!(began.elapsed() < 2 * SECOND, "n{slot}: {:?}", began.elapsed());
                }
            };
            tokio::join!(writes, async {
                sleep(Duration::from_millis(delay_ms)).await;
                sicken(&cluster.0.nodes[0]);
            });
            sleep(4 * SECOND).await;
            assert!(cluster.node(0).store.check_readiness(ReadyFor::Writes, false).is_err());
            for node in (0..4).map(|slot| cluster.node(slot)) {
                let status = node.quorum.status().await.expect("there are voters");
                assert_eq!((status.voters[0].state, status.voting()), (VoterState::Unfit, 2));
                node.quorum.update_metrics();
                assert_eq!(node.metrics.quorum_voters_voting.get(), 2);
            }
        });
    }
}

#[test]
fn others_move_on_from_a_voter_whose_disk_hangs() {
    others_move_on(|node| node.disk_ms_max.store(1 << 36, Ordering::Relaxed));
}

#[test]
fn every_acknowledged_write_reaches_the_copies_however_many_voters_are_full() {
    for full in 1..=3 {
        with_quorum(3, calm(), async |cluster| {
            cluster.put(0, LOCK, 1).await.expect("all are well");
            cluster.0.nodes[..full].iter().for_each(|node| node.disk.set_free_bytes(1));
            sleep(3 * SECOND).await;
            let written = cluster.put(3, LOCK, 2).await;
            sleep(SECOND).await;
            let copy = cluster.node(3).store.record_now(&key(LOCK)).expect("a good disk");
            let is_new = copy.expect("a value").body.len() == 2;
            assert_eq!((written.is_ok(), is_new), (full < 3, full < 3), "{full}: {written:?}");
            let delete = Write { change: Change::Delete, ..put(LOCK, 0, Lifetime::Unbounded) };
            cluster.write(3, delete).await.expect("a delete needs no room");
        });
    }
}

#[test]
#[ignore = "slow"]
fn others_move_on_from_a_voter_whose_clock_is_wrong() {
    for by_us in [HOUR_US, -HOUR_US, -EPOCH_US] {
        others_move_on(|node| node.clock.step(by_us));
    }
}

#[test]
#[ignore = "slow"]
fn others_move_on_from_a_voter_whose_storage_fails() {
    for error in [StorageError::Engine, StorageError::Full, StorageError::Corrupt] {
        others_move_on(|node| node.disk.fail_for_good(error("simulated".to_owned())));
    }
}

#[test]
fn a_jump_of_all_clocks_ends_no_lifetime_that_began_before_it() {
    for voters in [1, 3] {
        with_quorum(voters, calm(), async |cluster| {
            cluster.write(0, lock()).await.expect("it is free");
            cluster.0.nodes.iter().for_each(|node| node.clock.step(400 * 24 * HOUR_US));
            sleep(20 * SECOND).await;
            assert!(cluster.node(0).quorum.read(&key(LOCK)).await.expect("they agree").is_some());
            assert!(is_held(&cluster.write(0, lock()).await));
            for _ in 0..2 {
                sleep(61 * SECOND).await;
                cluster.write(0, lock()).await.expect("it has had its time");
            }
        });
    }
}

#[test]
fn a_value_that_an_outnumbered_clock_hides_cannot_be_replaced() {
    with_quorum(1, calm(), async |cluster| {
        let create = || Write { key: key("counter"), ..lock() };
        let store = &cluster.node(3).store;
        store.write(create()).await.expect("it is absent");
        cluster.0.nodes[3].clock.step(HOUR_US);
        assert!(matches!(
            store.write(create()).await,
            Err(WriteError::Failed(StorageError::Hidden))
        ));
        sleep(61 * SECOND).await;
        store.write(create()).await.expect("it has expired by every clock");
    });
}

#[test]
fn a_write_whose_voter_loses_power_is_in_doubt_and_safe_to_retry() {
    with_quorum(3, calm(), async |cluster| {
        // Node 3 prefers the voter that is near.
        (1..3).for_each(|far| cluster.0.network().set_delay((far, 3), SECOND / 50));
        sleep(10 * SECOND).await;
        let millis = u64::try_from(EPOCH_US / 1000).expect("a date") + 10_000;
        let uuid = uuid::Builder::from_unix_timestamp_millis(millis, &[0; 10]).into_uuid();
        let write = || Write { uuid: Some(uuid), ..lock() };
        cluster.put(3, "strong/a", 1).await.expect("all are up");
        cluster.0.lose_power(0, usize::MAX);
        assert!(matches!(cluster.write(3, write()).await, Err(QuorumError::OutcomeUnknown)));
        for slot in [3, 1] {
            assert_eq!(cluster.write(slot, write()).await.expect("two voters are up").uuid, uuid);
        }
        assert_eq!(cluster.voted(1, LOCK), 1);
    });
}

#[test]
#[ignore = "slow"]
fn a_voter_that_has_missed_many_large_values_soon_stands_in_for_another() {
    const ROUND_TRIP: Duration = Duration::from_millis(70);
    // The voter that was away answers the clients, or only votes.
    for slot in [2, 0] {
        with_quorum(3, calm(), async |cluster| {
            cluster.0.take_down(2);
            let names: Vec<_> = (0..600).map(|number| format!("strong/a/{number}")).collect();
            let puts = names.iter().map(|name| cluster.put(0, name, 20_000));
            futures_util::future::try_join_all(puts).await.expect("a majority is left");
            let location = Location { distance: ROUND_TRIP / 4, ..Location::default() };
            (0..4).for_each(|slot| cluster.0.network().relocate(slot, location));
            cluster.0.start(2);
            sleep(2 * SECOND).await;
            cluster.0.nodes[1].up.take().expect("it is up").stop().await;
            let began = Instant::now();
            let read = async |name: &String| {
                cluster.node(slot).quorum.read(&key(name)).await.expect("a majority is up");
            };
            futures_util::future::join_all(names.iter().take(100).map(read)).await;
            let reads = began.elapsed();
            // This prefix could cover a group, so the list has to read every register.
            assert_eq!(cluster.list(slot, "strong/").await.len(), names.len());
            println!("n{slot}: reads {reads:?}, list {:?}", began.elapsed() - reads);
            assert!(reads < 20 * ROUND_TRIP, "the reads through n{slot} took {reads:?}");
        });
    }
}
