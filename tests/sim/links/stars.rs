//! Sites behind NAT that reach only hubs, and the full mesh for comparison.

use std::time::Duration;

use tokio::time::sleep;

use super::{Cluster, SECOND, with_cluster};
use crate::network::Traffic;
use crate::node::Up;
use crate::plan::DAY;
use crate::topology::{Door, Site, Topology};
use crate::world::in_virtual_time;

/// A star whose sites advertise private addresses, each of which two sites have.
fn star(hubs: usize, count: usize, is_metered: bool) -> Topology {
    let mut sites = vec![Site::default(); hubs];
    for host in (2..=254).flat_map(|host| [host, host]).cycle().take(count) {
        sites.push(Site { door: Door::Nat { host }, is_metered, ..Site::default() });
    }
    Topology { hubs, sites }
}

/// Returns how many records each node has received in pushes, and all nodes in sessions.
fn records_received(cluster: &Cluster) -> (Vec<u64>, u64) {
    let received = [("direction", "received")];
    let pushed = |up: &Up| up.metrics.push_records.get_or_create(&received).get();
    let synced = |up: &Up| up.metrics.sync_records.get_or_create(&received).get();
    (cluster.world.up().map(pushed).collect(), cluster.world.up().map(synced).sum())
}

/// Writes once on each node. Every other node must get each write in exactly one push.
async fn check_pushed_once(cluster: &mut Cluster) {
    let nodes = cluster.world.plan.nodes;
    let mut expected = vec![0; nodes];
    for writer in 0..nodes {
        cluster.put(writer, 100).await;
        cluster.until(Duration::from_millis(50), "all have it", Cluster::is_complete).await;
        sleep(SECOND).await;
        (0..nodes).filter(|slot| *slot != writer).for_each(|slot| expected[slot] += 1);
        assert_eq!(records_received(cluster), (expected.clone(), 0), "node {writer} wrote");
    }
}

#[test]
fn a_hub_passes_each_write_on_once() {
    with_cluster(6, star(1, 5, false), check_pushed_once);
}

#[test]
fn only_one_of_two_hubs_passes_a_write_on() {
    with_cluster(7, star(2, 5, false), check_pushed_once);
}

#[test]
fn nothing_is_passed_on_in_a_full_mesh() {
    with_cluster(5, Topology::default(), async |cluster| {
        check_pushed_once(cluster).await;
        for up in cluster.world.up() {
            let sent = up.metrics.push_records.get_or_create(&[("direction", "sent")]).get();
            assert_eq!(sent, 4, "it sent only its own write");
        }
    });
}

#[test]
fn the_other_hub_takes_over_when_one_dies() {
    for dead in [0, 1] {
        with_cluster(6, star(2, 4, false), async |cluster| {
            cluster.world.take_down(dead);
            cluster.put(2, 100).await;
            cluster.until(15 * SECOND, "all have the first", Cluster::is_complete).await;
            sleep(5 * SECOND).await;
            cluster.put(3, 100).await;
            cluster.until(SECOND / 20, "all have the second", Cluster::is_complete).await;
        });
    }
}

#[test]
fn a_site_is_back_soon_after_its_address_changes() {
    for (is_metered, within) in [(false, 3 * SECOND), (true, 30 * SECOND)] {
        with_cluster(3, star(1, 2, is_metered), async |cluster| {
            cluster.world.network().change_address(2);
            cluster.put(1, 100).await;
            cluster.until(within, "it has the write", Cluster::is_complete).await;
        });
    }
}

#[test]
fn an_idle_mesh_sends_no_datagrams() {
    with_cluster(10, Topology::default(), async |cluster| {
        sleep(600 * SECOND).await;
        let sent: Vec<_> = cluster.take_traffic().iter().map(|it| it.0.datagram_bytes).collect();
        assert_eq!(sent, [0; 10]);
    });
}

#[test]
fn everybody_stays_alive_in_a_healthy_star() {
    for (hubs, is_metered) in [(1, false), (2, false), (1, true)] {
        with_cluster(hubs + 12, star(hubs, 12, is_metered), async |cluster| {
            for step in 0..2_400 {
                // The second half is idle.
                if step < 1_200 && step % 50 == 0 {
                    cluster.put(step / 50 % 12, 100).await;
                }
                sleep(SECOND / 10).await;
                assert!(cluster.world.all_are_alive(), "{hubs} hubs, after {step} steps");
            }
        });
    }
}

/// Returns the traffic since the last call, both ways: that of the hub and that of a mean site,
/// multiplied by `times / per`.
fn take_shares(cluster: &Cluster, times: u64, per: u64) -> (Traffic, Traffic) {
    let all: Vec<_> = cluster.take_traffic().into_iter().map(|(out, back)| out.and(back)).collect();
    let scaled = |traffic: Traffic, per: u64| Traffic {
        datagram_bytes: traffic.datagram_bytes * times / per,
        stream_bytes: traffic.stream_bytes * times / per,
    };
    let sites = all[1..].iter().fold(Traffic::default(), |sum, site| sum.and(*site));
    (scaled(all[0], per), scaled(sites, per * (all.len() as u64 - 1)))
}

fn show(what: &str, (hub, site): (Traffic, Traffic)) {
    println!("{what}: a site {site:?}, the hub {hub:?}");
}

/// Forms a star, lets it idle and writes to it. Returns the bytes of an idle site in a day.
async fn measure_star(is_metered: bool) -> u64 {
    const WRITES: usize = 100;
    let sites = usize::try_from(crate::number("KVS_SIM_SITES").unwrap_or(30)).expect("few sites");
    println!("{sites} sites, metered: {is_metered}; IP bytes in both directions");
    let mut cluster = Cluster::start(1 + sites, star(1, sites, is_metered));
    let has_formed = |it: &Cluster| it.world.up().all(Up::serves) && it.world.all_are_alive();
    cluster.until(15 * SECOND, "all serve and see each other", has_formed).await;
    sleep(30 * SECOND).await;
    show("forming, and the next 30 s", take_shares(&cluster, 1, 1));

    let idle = 100 * SECOND;
    sleep(idle).await;
    let (hub, site) = take_shares(&cluster, DAY.as_secs(), idle.as_secs());
    show("an idle day, at the pace of the next 100 s", (hub, site));

    for write in 0..WRITES {
        cluster.put(1 + write % sites, 100).await;
        sleep(SECOND / 20).await;
    }
    cluster.until(SECOND, "all have all writes", Cluster::is_complete).await;
    show("each of 20 writes of 100 B a second", take_shares(&cluster, 1, WRITES as u64));
    cluster.world.agree().await;
    cluster.world.check_panics();
    site.datagram_bytes + site.stream_bytes
}

#[test]
fn a_large_star_converges_with_little_traffic() {
    assert!(in_virtual_time(1, measure_star(false)) <= 120_000_000);
}

#[test]
fn a_large_star_of_metered_sites_converges_with_less() {
    assert!(in_virtual_time(1, measure_star(true)) <= 10_000_000);
}
