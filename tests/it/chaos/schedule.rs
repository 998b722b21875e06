//! Generates the faults for a chaos run from its seed.

use std::ops::Range;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::clients::Crowd;
use super::rig::{NODES, Rig, SMALL_DISK};
use crate::support::skip;

/// The duration of a fault, measured in responses.
pub const HOLD: usize = 250;
/// Maximum clock offset in milliseconds, chosen so that any two nodes stay within
/// `sync.clock_drift_max`.
const CLOCK_OFF_MAX: i64 = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The cluster is split in half.
    Halves,
    /// One direction of one link is cut.
    OneWay,
    /// Each node in turn is cut off from all others.
    Rolling,
    /// One node is isolated until the others declare it down.
    Isolation,
    /// Every link loses packets.
    Lossy,
    /// Every link delays, duplicates, reorders and throttles packets.
    Slow,
    /// `kill -9`, then an immediate restart.
    Kill,
    /// An isolated node is killed, so its peers cannot mask any data loss.
    KillAlone,
    /// All nodes but one are killed and restarted.
    KillMost,
    /// A node is paused until the others declare it down.
    Pause,
    /// A node is killed and restarted with an empty disk.
    EmptyDisk,
    /// A node is down while the others delete many keys.
    Absence,
    /// A node's disk is rolled back to a snapshot.
    SetBack,
    /// The disk fills up until the node rejects writes.
    FullDisk,
    /// The wall clock jumps.
    Clock,
}

pub const OF_LINKS: [Fault; 6] =
    [Fault::Halves, Fault::OneWay, Fault::Rolling, Fault::Isolation, Fault::Lossy, Fault::Slow];
pub const OF_NODES: [Fault; 9] = [
    Fault::Kill,
    Fault::KillAlone,
    Fault::KillMost,
    Fault::Pause,
    Fault::EmptyDisk,
    Fault::Absence,
    Fault::SetBack,
    Fault::FullDisk,
    Fault::Clock,
];

/// Returns `times` copies of each fault in random order.
pub fn plan<T: Copy>(faults: &[T], times: usize, rng: &mut StdRng) -> Vec<T> {
    let mut plan = faults.repeat(times);
    plan.shuffle(rng);
    plan
}

/// Makes a link lose every packet.
fn cut(link: &mut crate::support::proxy::Link) {
    link.loss = 1.0;
}

/// Which nodes a fault has hit, and when.
pub struct Hit {
    pub nodes: Vec<usize>,
    pub during: Range<Duration>,
}

impl Fault {
    /// Injects the fault, clears it, and lets the clients run for a while after that.
    pub async fn happen(self, rig: &mut Rig, crowd: &Crowd, rng: &mut StdRng) {
        let at = rng.random_range(0..NODES);
        self.hit(at, rig, crowd, rng).await;
        crowd.goes_on(HOLD).await;
    }

    /// Injects the fault at or around the node `at`, lets the clients run, then clears it.
    pub async fn hit(self, at: usize, rig: &mut Rig, crowd: &Crowd, rng: &mut StdRng) -> Hit {
        let other = (at + rng.random_range(1..NODES)) % NODES;
        let is_of_links = OF_LINKS.contains(&self);
        if !is_of_links {
            crowd.goes_on(rng.random_range(1..HOLD)).await;
        }
        let from = crowd.now();
        if is_of_links {
            self.hit_links([at, other], rig, crowd, rng).await;
            rig.heal();
        } else {
            self.hit_node(at, rig, crowd, rng).await;
        }
        let is_hit = |node: &usize| match self {
            Self::Halves | Self::OneWay => [at, other].contains(node),
            Self::Rolling | Self::Lossy | Self::Slow => true,
            Self::KillMost => *node != at,
            Self::FullDisk => *node == SMALL_DISK,
            _ => *node == at,
        };
        Hit { nodes: (0..NODES).filter(is_hit).collect(), during: from..crowd.now() }
    }

    async fn hit_links(
        self,
        [at, other]: [usize; 2],
        rig: &mut Rig,
        crowd: &Crowd,
        rng: &mut StdRng,
    ) {
        match self {
            Self::Halves => {
                let first = [at, other];
                cut_between(rig, |node| first.contains(&node));
                let outside = (0..NODES).find(|node| !first.contains(node)).expect("two are left");
                rig.nodes[at].shows(&rig.nodes[outside].id, "down").await;
                crowd.goes_on(HOLD).await;
            }
            Self::OneWay => {
                rig.link(at, other, cut);
                rig.rewire();
                crowd.goes_on(HOLD).await;
            }
            Self::Rolling => {
                for alone in 0..NODES {
                    rig.heal();
                    cut_between(rig, |node| node == (at + alone) % NODES);
                    crowd.goes_on(HOLD / 2).await;
                }
            }
            Self::Isolation => {
                cut_between(rig, |node| node == at);
                rig.nodes[other].shows(&rig.nodes[at].id, "down").await;
                crowd.goes_on(HOLD).await;
            }
            _ => {
                self.begin(rig, rng);
                crowd.goes_on(2 * HOLD).await;
            }
        }
    }

    /// Degrades every link until the rig heals it.
    pub fn begin(self, rig: &mut Rig, rng: &mut StdRng) {
        let loss = rng.random_range(0.1..0.4);
        let twice = rng.random_range(0.05..0.2);
        let delay_max = Duration::from_millis(rng.random_range(5..60));
        let rate = rng.random_range(100_000..1_000_000);
        rig.every_link(|link| match self {
            Self::Lossy => link.loss = loss,
            _ => {
                (link.twice, link.delay_max) = (twice, delay_max);
                link.bytes_per_second = Some(rate);
            }
        });
        rig.rewire();
    }

    /// Applies the fault to the node `at`.
    async fn hit_node(self, at: usize, rig: &mut Rig, crowd: &Crowd, rng: &mut StdRng) {
        match self {
            Self::Kill => rig.kill_and_restart(at).await,
            Self::KillAlone => {
                cut_between(rig, |node| node == at);
                crowd.goes_on(HOLD).await;
                rig.kill_and_restart(at).await;
                crowd.goes_on(HOLD).await;
                rig.heal();
            }
            Self::KillMost => {
                for killed in (0..NODES).filter(|node| *node != at) {
                    rig.kill_and_restart(killed).await;
                }
            }
            Self::Pause => {
                let (paused, other) = (&rig.nodes[at], &rig.nodes[(at + 1) % NODES]);
                paused.pause();
                other.shows(&paused.id, "down").await;
                crowd.goes_on(HOLD / 2).await;
                paused.resume();
            }
            Self::EmptyDisk => rig.empty(at, crowd).await,
            Self::Absence => rig.keep_away(at, crowd, 4 * HOLD).await,
            Self::SetBack => rig.set_back(at, crowd, HOLD).await,
            Self::FullDisk => {
                if !rig.fill_disk().await {
                    skip("a full disk needs a mount namespace");
                }
            }
            _ => {
                let _ = rig.set_clock(at, rng.random_range(-CLOCK_OFF_MAX..=CLOCK_OFF_MAX));
            }
        }
    }
}

/// Cuts every link between a node in `part` and a node outside of it.
pub fn cut_between(rig: &mut Rig, part: impl Fn(usize) -> bool) {
    for from in 0..NODES {
        for to in (0..NODES).filter(|to| part(from) != part(*to)) {
            rig.link(from, to, cut);
        }
    }
    rig.rewire();
}
