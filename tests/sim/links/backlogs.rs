//! Small writes must not wait for a backlog of large values, whatever the backlog and the link.

use std::time::Duration;

use kvs_core::model::Key;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::{Cluster, SECOND, with_cluster};
use crate::many;
use crate::plan::pick;
use crate::topology::{Location, Rate, Topology};

/// The time that a backlog needs at the rate of its link.
pub const BACKLOG_TIME: Duration = Duration::from_secs(40);
/// The sizes of a flag and of a configuration file, and how long each may take during a backlog.
pub const SMALL_WRITES: [(usize, Duration); 2] =
    [(2, Duration::from_secs(3)), (20_000, Duration::from_secs(5))];
/// What a new connection and its first sync session may add to those times.
pub const RECONNECTION: Duration = Duration::from_secs(6);

/// Draws a link that carries a configuration file in well under a second.
pub fn draw_link(rng: &mut StdRng) -> (Rate, Location) {
    let rate = Rate::kbit(*pick(rng, &[1_000, 2_000, 4_000]), SECOND / 4);
    let distance = Duration::from_millis(*pick(rng, &[0, 5, 18]));
    (rate, Location { rate: Some(rate), distance, ..Location::default() })
}

/// Draws the sizes of values that together need [`BACKLOG_TIME`].
pub fn draw_backlog(rng: &mut StdRng, rate: Rate) -> Vec<usize> {
    let size_max = *pick(rng, &[100_000, 500_000, 2_000_000]);
    let mut sizes = Vec::new();
    while rate.time(sizes.iter().sum()) < BACKLOG_TIME {
        sizes.push(rng.random_range(70_000..size_max));
    }
    sizes
}

async fn check_spread(cluster: &Cluster, key: &Key, began: Instant, within: Duration) {
    let is_everywhere = |it: &Cluster| (0..it.world.plan.nodes).all(|slot| it.has(slot, key));
    cluster.until(within.saturating_sub(began.elapsed()), key.as_str(), is_everywhere).await;
}

/// Makes small writes on `writer`, ends the `cut` if there is one, and waits for them.
async fn check_small_writes(cluster: &mut Cluster, writer: usize, cut: Option<u64>) {
    let mut written = Vec::new();
    for (bytes, within) in SMALL_WRITES {
        written.push((cluster.put(writer, bytes).await, within));
    }
    let began = Instant::now();
    cut.inspect(|cut| cluster.world.network().uncut(*cut));
    for (key, within) in written {
        check_spread(cluster, &key, began, within + cut.map_or(Duration::ZERO, |_| RECONNECTION))
            .await;
    }
}

fn play(seed: u64) {
    let rng = &mut StdRng::seed_from_u64(seed);
    let nodes = rng.random_range(2..5);
    let (rate, link) = draw_link(rng);
    let backlog = draw_backlog(rng, rate);
    // Either all members have such a link, or one has, and the others share a LAN.
    let locations = vec![link; *pick(rng, &[1, nodes])];
    let writer = *pick(rng, &[0, 1]);
    let begins_offline = rng.random_bool(0.5);
    println!("seed {seed}: {nodes} nodes, {locations:?}, {} values on {writer}", backlog.len());
    with_cluster(nodes, Topology { locations }, async |cluster| {
        let mut cut = begins_offline.then(|| cluster.isolate(writer));
        for bytes in &backlog {
            cluster.put(writer, *bytes).await;
        }
        let mut outages = Duration::ZERO;
        let began = Instant::now();
        for _ in 0..3 {
            if cut.is_some() {
                let outage = *pick(rng, &[1, 5, 15]) * SECOND;
                sleep(outage).await;
                outages += outage + RECONNECTION;
            }
            check_small_writes(cluster, *pick(rng, &[0, 1]), cut).await;
            sleep(SECOND.mul_f64(rng.random_range(0.0..5.0))).await;
            cut = rng.random_bool(0.3).then(|| cluster.isolate(writer));
        }
        cut.inspect(|cut| cluster.world.network().uncut(*cut));
        // A link that carried everything twice would miss this. The last value is relayed hop by hop.
        let relayed = backlog.iter().max().expect("a value") * (nodes - 2);
        let within = rate.time(backlog.iter().sum::<usize>() + relayed) * 17 / 10 + outages;
        let left = within.saturating_sub(began.elapsed());
        cluster.until(left, "the backlog", Cluster::is_complete).await;
    });
}

#[test]
fn small_writes_overtake_a_few_backlogs() {
    many::play_seeds(0..2, play);
}

#[test]
#[ignore = "slow"]
fn small_writes_overtake_any_backlog() {
    many::play_seeds(2..12, play);
}
