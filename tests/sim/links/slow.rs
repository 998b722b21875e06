//! Links with a low rate, a long queue, or only brief contacts.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Cluster, SECOND, with_cluster, with_settings};
use crate::topology::{Location, Rate, Topology};
use kvs_runtime::config::Config;

pub const CONTACT: Duration = Duration::from_secs(20);
/// Long enough for both ends to give up the connection.
pub const APART: Duration = Duration::from_secs(41);

/// A mesh whose last node is on a slow link.
pub fn with_slow_member(nodes: usize, rate: Rate) -> Topology {
    let mut locations = vec![Location::default(); nodes];
    locations[nodes - 1] = Location { rate: Some(rate), ..Location::default() };
    Topology { locations }
}

/// Writes values on one of two nodes while they are apart. Returns how many contacts deliver them.
fn contacts_needed(writer: usize, values: usize, bytes: usize) -> u32 {
    let mut contacts = 0;
    with_cluster(2, with_slow_member(2, Rate::kbit(256, SECOND)), async |cluster| {
        let mut cut = cluster.isolate(1);
        for _ in 0..values {
            cluster.put(writer, bytes).await;
        }
        while !cluster.is_complete() && contacts < 10 {
            sleep(APART).await;
            cluster.world.network().uncut(cut);
            sleep(CONTACT).await;
            cut = cluster.isolate(1);
            contacts += 1;
        }
    });
    println!("{values} values of {bytes} B from node {writer}: {contacts} contacts");
    contacts
}

/// A contact carries 640 kB, so three is the ideal.
#[test]
fn brief_contacts_deliver_many_small_values() {
    for writer in [0, 1] {
        assert!((3..=4).contains(&contacts_needed(writer, 400, 4_000)));
    }
}

/// Two contacts are the ideal.
#[test]
fn brief_contacts_deliver_a_large_value() {
    for writer in [0, 1] {
        assert!((2..=3).contains(&contacts_needed(writer, 1, 1_000_000)));
    }
}

#[test]
fn a_small_write_overtakes_a_large_value_and_nobody_is_down() {
    let rate = Rate::kbit(128, 8 * SECOND);
    for (writer, reader) in [(0, 1), (1, 0)] {
        with_cluster(2, with_slow_member(2, rate), async |cluster| {
            let large = cluster.put(writer, 500_000).await;
            // By now the large value fills the queue.
            let head_start = 10 * SECOND;
            sleep(head_start).await;
            let small = cluster.put(writer, 1).await;
            let has = |cluster: &Cluster, key| {
                assert!(cluster.world.all_are_alive(), "a busy link is not a failure");
                cluster.has(reader, key)
            };
            let took = cluster.until(20 * SECOND, "the small one", |it| has(it, &small)).await;
            assert!(!cluster.has(reader, &large));
            let left = (rate.time(500_000) * 3 / 2).saturating_sub(head_start + took);
            cluster.until(left, "the large one", |it| has(it, &large)).await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_slow_member_that_is_behind_four_peers_receives_the_data_once() {
    // With a short queue, the round trips do not show that the link is full.
    let cases = [(200, 4_000, SECOND), (2, 400_000, SECOND), (1, 800_000, SECOND / 8)];
    for (values, bytes, queue) in cases {
        with_cluster(5, with_slow_member(5, Rate::kbit(256, queue)), async |cluster| {
            let cut = cluster.isolate(4);
            sleep(APART).await;
            for value in 0..values {
                cluster.put(value % 4, bytes).await;
            }
            sleep(5 * SECOND).await;
            cluster.take_traffic();
            cluster.world.network().uncut(cut);
            cluster.until(45 * SECOND, "it has caught up", Cluster::is_complete).await;
            // Any second copy is still on its way.
            sleep(30 * SECOND).await;
            let (_, received) = cluster.take_traffic()[4];
            let percent = received.stream_bytes * 100 / (values * bytes) as u64;
            println!("{values} values of {bytes} B: received {percent}% of the data");
            assert!((100..=125).contains(&percent));
        });
    }
}

/// Each session outlasts the sync interval, so the next one starts as soon as it has ended.
#[test]
fn a_requested_sync_gets_its_turn_between_the_sessions_of_a_busy_writer() {
    let (rate, bytes) = (Rate::kbit(1_000, SECOND), 100_000);
    let only_sessions = |it: &mut Config| (it.sync.push, it.sync.interval) = (false, SECOND / 4);
    let askers: [&[usize]; 3] = [&[0], &[1], &[0, 1]];
    for (writer, askers) in [0, 1].into_iter().flat_map(|writer| askers.map(|it| (writer, it))) {
        with_settings(only_sessions, 2, with_slow_member(2, rate), async |cluster| {
            let write = async |cluster: &mut Cluster| {
                cluster.put(writer, bytes).await;
                sleep(rate.time(bytes)).await;
            };
            for _ in 0..5 {
                write(cluster).await;
            }
            let mut answers = Vec::new();
            for &asker in askers {
                let (request, answer) = tokio::sync::oneshot::channel();
                cluster.node(asker).sync.send(request).await.expect("it is up");
                answers.push(answer);
            }
            for answer in answers {
                let answer = tokio::spawn(answer);
                while !answer.is_finished() {
                    write(cluster).await;
                }
                let results = answer.await.expect("no panic").expect("it is up");
                assert_eq!(results[0].error, None, "{writer} writes, and {askers:?} ask");
            }
        });
    }
}

/// Writes large values on node 0 for three minutes, at `percent` of the rate of its link. Returns the
/// longest time that any of them took to reach all nodes.
async fn worst_lag(cluster: &mut Cluster, rate: Rate, percent: u32) -> Duration {
    let bytes = 100_000;
    let began = Instant::now();
    let mut under_way = Vec::new();
    let mut worst = Duration::ZERO;
    while began.elapsed() < 180 * SECOND {
        under_way.push((cluster.put(0, bytes).await, Instant::now()));
        sleep(rate.time(bytes) * 100 / percent).await;
        under_way.retain(|(key, written_at)| {
            worst = worst.max(written_at.elapsed());
            (0..cluster.world.plan.nodes).any(|slot| !cluster.has(slot, key))
        });
    }
    let (sent, _) = cluster.take_traffic()[0];
    let copies = sent.stream_bytes * 100 / (cluster.keys_written * bytes) as u64;
    println!(
        "at {percent}% of the rate, the worst lag is {worst:?}, and the writer sent {copies}%"
    );
    worst
}

/// At 70%, the writer's link has no room for a second copy, so its peers must help each other.
#[test]
#[ignore = "slow"]
fn distant_members_keep_up_with_a_busy_writer() {
    let rate = Rate::kbit(1_000, SECOND / 4);
    let distant = Location { rate: Some(rate), distance: SECOND / 40, ..Location::default() };
    for (percent, seconds) in [(45, 10), (70, 30)] {
        with_cluster(3, Topology { locations: vec![distant; 3] }, async |cluster| {
            assert!(worst_lag(cluster, rate, percent).await < seconds * SECOND);
        });
    }
}

/// The link has no room for a second copy, so the others must get the values from each other.
#[test]
#[ignore = "slow"]
fn a_busy_writer_on_a_slow_link_sends_each_value_once() {
    let rate = Rate::kbit(1_000, SECOND);
    let slow = Location { rate: Some(rate), ..Location::default() };
    with_cluster(5, Topology { locations: vec![slow] }, async |cluster| {
        assert!(worst_lag(cluster, rate, 90).await < 15 * SECOND);
    });
}

#[test]
fn one_value_leaves_a_slow_member_once() {
    let (rate, bytes) = (Rate::kbit(256, SECOND), 400_000);
    with_cluster(5, with_slow_member(5, rate), async |cluster| {
        cluster.put(4, bytes).await;
        cluster.until(rate.time(bytes) * 3 / 2, "all have it", Cluster::is_complete).await;
    });
}

/// The slow member is the nearest, so it is the first to ask for the value.
#[test]
fn a_member_does_not_wait_for_a_slow_one_to_receive_a_value() {
    let far = Location { distance: SECOND / 40, ..Location::default() };
    let slow = Location { rate: Some(Rate::kbit(128, SECOND / 4)), ..Location::default() };
    with_cluster(3, Topology { locations: vec![far, far, slow] }, async |cluster| {
        let key = cluster.put(0, 1_000_000).await;
        cluster.until(12 * SECOND, "the fast one has it", |it| it.has(1, &key)).await;
        assert!(!cluster.has(2, &key));
    });
}

#[test]
fn a_large_value_counts_as_replicated_once_it_is_stored_and_needs_no_session() {
    with_cluster(2, with_slow_member(2, Rate::kbit(256, SECOND)), async |cluster| {
        let peer = cluster.node(1).identity.node;
        let written_at = Instant::now();
        let key = cluster.put(0, 100_000).await;
        let is_confirmed = |it: &Cluster| {
            let writer = it.node(0);
            let is_seen = writer.store.sessions().unseen(peer) == Some(0);
            let has_lag = writer.peers.borrow()[&peer].unconfirmed_since.is_some();
            assert!(it.has(1, &key) || (!is_seen && has_lag), "it is confirmed too early");
            is_seen && !has_lag
        };
        sleep(SECOND / 10).await;
        cluster.until(5 * SECOND, "it is confirmed", is_confirmed).await;
        let synced_from = cluster.node(0).peers.borrow()[&peer].synced_from;
        assert!(synced_from < Some(written_at.into_std()));
    });
}

/// The key is overwritten several times in each round trip, so no offered version is still there
/// when the peer asks for it.
#[test]
fn a_large_value_that_keeps_changing_arrives_and_holds_up_no_other() {
    let rate = Rate::kbit(1_000, SECOND / 4);
    let slow = Location { rate: Some(rate), distance: SECOND / 20, ..Location::default() };
    with_cluster(2, Topology { locations: vec![slow] }, async |cluster| {
        let hot = cluster.put(0, 30_000).await;
        let mut other = None;
        for round in 0..200 {
            cluster.overwrite(0, &hot, 30_000).await;
            if round == 100 {
                other = Some(cluster.put(0, 30_000).await);
            }
            sleep(SECOND / 40).await;
        }
        assert!(cluster.has(1, &hot) && other.is_some_and(|key| cluster.has(1, &key)));
    });
}

#[test]
fn a_returning_member_does_not_wait_for_a_slow_peer_that_has_the_same_values() {
    let link = |kbit| Location {
        rate: Some(Rate::kbit(kbit, SECOND / 4)),
        distance: SECOND / 50,
        ..Location::default()
    };
    let locations = vec![link(128), link(20_000), link(20_000)];
    with_cluster(3, Topology { locations }, async |cluster| {
        let cut = cluster.isolate(2);
        for _ in 0..30 {
            cluster.put(1, 200_000).await;
        }
        let has_all = |it: &Cluster| it.node(0).store.counts().keys == 30;
        cluster.until(600 * SECOND, "the slow one has them", has_all).await;
        // The slow peer is the first to be reached.
        let second_cut = cluster.world.network().cut([(1, 2), (2, 1)].into());
        cluster.world.network().uncut(cut);
        sleep(10 * SECOND).await;
        cluster.world.network().uncut(second_cut);
        cluster.until(20 * SECOND, "all have them", Cluster::is_complete).await;
    });
}

/// The pushes cannot keep up with the burst, and the next session has to wait for the running one.
#[test]
fn a_burst_of_small_values_overtakes_the_large_values_of_a_session() {
    with_cluster(2, with_slow_member(2, Rate::kbit(1_000, SECOND / 4)), async |cluster| {
        let cut = cluster.isolate(1);
        sleep(APART).await;
        for _ in 0..50 {
            cluster.put(0, 200_000).await;
        }
        cluster.world.network().uncut(cut);
        sleep(10 * SECOND).await;
        let mut keys = Vec::new();
        for _ in 0..60 {
            keys.push(cluster.put(0, 8_000).await);
        }
        cluster.until(15 * SECOND, "the burst", |it| keys.iter().all(|key| it.has(1, key))).await;
    });
}

#[test]
fn a_value_that_grows_in_the_queue_leaves_its_lane() {
    with_cluster(2, with_slow_member(2, Rate::kbit(1_000, SECOND / 4)), async |cluster| {
        cluster.put(0, 60_000).await;
        sleep(SECOND / 10).await;
        let growing = cluster.put(0, 20_000).await;
        cluster.overwrite(0, &growing, 3_000_000).await;
        sleep(2 * SECOND).await;
        let key = cluster.put(0, 20_000).await;
        cluster.until(2 * SECOND, "the next value of that lane", |it| it.has(1, &key)).await;
        cluster.until(40 * SECOND, "the one that has grown", Cluster::is_complete).await;
    });
}
