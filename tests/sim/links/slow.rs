//! Links with a low rate, a long queue, or only brief contacts.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Cluster, SECOND, with_cluster};
use crate::topology::{Location, Rate, Topology};

const CONTACT: Duration = Duration::from_secs(20);
/// Long enough for both ends to give up the connection.
const APART: Duration = Duration::from_secs(41);

/// A mesh whose last node is on a slow link.
fn with_slow_member(nodes: usize, rate: Rate) -> Topology {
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
    for (values, bytes) in [(200, 4_000), (2, 400_000)] {
        with_cluster(5, with_slow_member(5, Rate::kbit(256, SECOND)), async |cluster| {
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

/// Large values are left to sessions, so one side starts another as soon as the last has ended.
#[test]
fn a_requested_sync_gets_its_turn_between_the_sessions_of_a_busy_writer() {
    let (rate, bytes) = (Rate::kbit(1_000, SECOND), 100_000);
    let askers: [&[usize]; 3] = [&[0], &[1], &[0, 1]];
    for (writer, askers) in [0, 1].into_iter().flat_map(|writer| askers.map(|it| (writer, it))) {
        with_cluster(2, with_slow_member(2, rate), async |cluster| {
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
    println!("at {percent}% of the rate, the worst lag is {worst:?}");
    worst
}

/// The writer and one peer always have another session to run, which the third node has to wait for.
#[test]
fn a_busy_writer_does_not_starve_a_distant_member() {
    let rate = Rate::kbit(1_000, SECOND);
    let distant = Location { rate: Some(rate), distance: SECOND / 40, ..Location::default() };
    with_cluster(3, Topology { locations: vec![distant; 3] }, async |cluster| {
        assert!(worst_lag(cluster, rate, 45).await < 100 * SECOND);
    });
}

/// The link has no room for a second copy, so the others must get the values from each other.
#[test]
fn a_busy_writer_on_a_slow_link_stays_with_one_peer() {
    let rate = Rate::kbit(1_000, SECOND);
    let slow = Location { rate: Some(rate), ..Location::default() };
    with_cluster(5, Topology { locations: vec![slow] }, async |cluster| {
        assert!(worst_lag(cluster, rate, 90).await < 45 * SECOND);
    });
}
