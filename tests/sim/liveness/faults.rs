//! The faults that never heal.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvs_store::StorageError;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Run, SECOND};
use crate::clock::EPOCH_US;
use crate::disk::Disk;
use crate::faults::Action;
use crate::plan::{Event, HOUR_US, YEAR_US, pick};
use crate::topology::{Location, Rate};

/// The timeouts that a delay may be on either side of, in milliseconds: a voter's patience, a probe,
/// a proposer's commit, a status request, a client's commit, a strong request and a hub's commit.
const TIMEOUTS_MS: [u64; 7] = [25, 500, 1_000, 2_000, 3_000, 5_000, 10_000];

/// What is wrong with one member.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// Its free space is below the reserve.
    LowDisk,
    FullDisk,
    BrokenDisk,
    DamagedDisk,
    /// Every call to its disk fails.
    DeadDisk,
    /// Its disk takes writes, but fails every read.
    UnreadableDisk,
    /// Each commit takes up to twice this long.
    SlowDisk(Duration),
    /// Each sync takes exactly this long.
    SlowSync(Duration),
    WrongClock {
        by_us: i64,
    },
    Frozen,
    Off,
    /// It is killed again and again, and may lose its disk each time.
    Crashing {
        every: Duration,
        is_emptied: bool,
    },
    /// Its packets to the nodes in one mask are lost, and so are those from the nodes in the other.
    Cut {
        to: u32,
        from: u32,
    },
    Flapping {
        each: Duration,
    },
    /// Only its gossip gets through.
    Blocked,
    /// Its link adds this to each round trip.
    Far(Duration),
    NarrowLink {
        kbit: u32,
    },
}

impl Fault {
    pub fn draw(rng: &mut StdRng) -> Self {
        let delay =
            Duration::from_millis(*pick(rng, &TIMEOUTS_MS)).mul_f64(*pick(rng, &[0.8, 1.2]));
        match rng.random_range(0..26) {
            0..3 => Self::LowDisk,
            3 => Self::FullDisk,
            4 => Self::BrokenDisk,
            5 => Self::DamagedDisk,
            6 => Self::DeadDisk,
            7 | 8 => Self::SlowDisk(delay),
            9 => Self::SlowDisk(Duration::from_secs(1 << 20)),
            10 | 11 => {
                // The first two are on either side of `sync.clock_drift_max`.
                let errors = [4_000_000, 6_000_000, HOUR_US, YEAR_US, EPOCH_US];
                Self::WrongClock { by_us: *pick(rng, &errors) * *pick(rng, &[-1, 1]) }
            }
            12 => *pick(rng, &[Self::Frozen, Self::Off]),
            13 | 14 => {
                Self::Crashing { every: delay + 3 * SECOND, is_emptied: rng.random_bool(0.3) }
            }
            15 | 16 => {
                let to = rng.random();
                let from = if rng.random() { to } else { rng.random() };
                Self::Cut { to, from }
            }
            17 => Self::Flapping { each: delay.max(SECOND / 2) },
            18 => Self::Blocked,
            19 | 20 => Self::Far(delay),
            21 => Self::UnreadableDisk,
            // A write needs four syncs, and may have to wait for a fifth that is under way.
            22..25 => Self::SlowSync(Duration::from_millis(rng.random_range(600..1_000))),
            _ => Self::NarrowLink { kbit: *pick(rng, &[16, 128]) },
        }
    }

    /// Whether a strong write fits into `timeout` if all voters have this fault. Returns `None` if
    /// the fault does more than slow them down.
    pub fn round_fits(self, timeout: Duration) -> Option<bool> {
        // A relayed write takes four steps: the relay, the prepare, the accept and the publishing.
        let step = match self {
            Self::SlowSync(sync) => sync,
            // Even a batch that writes nothing is slow, so a step may have to wait for one.
            Self::SlowDisk(delay) => 4 * delay,
            Self::Far(delay) => 3 * delay,
            Self::NarrowLink { kbit } => 64 * SECOND / kbit,
            _ => return None,
        };
        Some(4 * step < timeout)
    }

    /// Whether a node can be well at one moment, and fail a request at the next.
    pub fn comes_and_goes(self) -> bool {
        matches!(self, Self::Crashing { .. } | Self::Flapping { .. })
    }

    pub fn kind(self) -> String {
        format!("{self:?}").chars().take_while(char::is_ascii_alphabetic).collect()
    }
}

fn has(mask: u32, slot: usize) -> bool {
    mask >> slot & 1 == 1
}

impl Run {
    pub(super) fn inject(&mut self, slot: usize, fault: Fault) {
        self.world.report(format!("node {slot} has {fault:?} from now on"));
        self.count(&fault.kind());
        self.faults.insert(slot, fault);
        let (node, network) = (&self.world.nodes[slot], self.world.network());
        let fail = |error: fn(String) -> StorageError| {
            node.disk.fail_for_good(error("simulated".to_owned()))
        };
        match fault {
            Fault::LowDisk => node.disk.set_free_bytes(1 << 20),
            Fault::FullDisk => fail(StorageError::Full),
            Fault::BrokenDisk => fail(StorageError::Engine),
            Fault::DamagedDisk => fail(StorageError::Corrupt),
            Fault::DeadDisk => {
                fail(StorageError::Engine);
                node.disk.set_readable(false);
            }
            Fault::UnreadableDisk => node.disk.set_readable(false),
            Fault::SlowSync(sync) => node.disk.set_sync_time(sync),
            Fault::SlowDisk(delay) => {
                node.disk_ms_max.store(delay.as_millis() as u64, Ordering::Relaxed);
            }
            Fault::WrongClock { by_us } => node.clock.step(by_us),
            Fault::Frozen => network.set_paused(slot, true),
            Fault::Off | Fault::Crashing { .. } => self.crash(slot),
            Fault::Cut { to, from } => {
                network.cut(
                    self.world
                        .ways(|a, b| (a == slot && has(to, b)) || (b == slot && has(from, a))),
                );
            }
            Fault::Flapping { each } => {
                let flapping =
                    Event::Contacts { at: slot, apart: each, contact: each, times: u32::MAX };
                self.world.plan_after(Duration::ZERO, Action::Begin(flapping));
            }
            Fault::Blocked => network.set_blocked(slot, true),
            Fault::Far(delay) => {
                network.relocate(slot, Location { distance: delay / 2, ..Location::default() })
            }
            Fault::NarrowLink { kbit } => {
                let rate = Some(Rate::kbit(kbit, 2 * SECOND));
                network.relocate(slot, Location { rate, ..Location::default() });
            }
        }
    }

    /// Whether a member has no link to any voter of the core that works in both directions.
    pub(super) fn is_cut_from_core(&self, slot: usize) -> bool {
        let Some(Fault::Cut { to, from }) = self.faults.get(&slot) else { return false };
        self.core().into_iter().filter(|other| *other < self.voters).all(|it| has(to | from, it))
    }

    pub(super) fn crash(&mut self, slot: usize) {
        self.world.take_down(slot);
        if let Some(Fault::Crashing { is_emptied: true, .. }) = self.faults.get(&slot) {
            let node = &mut self.world.nodes[slot];
            node.disk = Arc::new(Disk::new(node.disk.host.clone()));
        }
    }

    /// Gives the spare machine a member's name, and a copy of its disk or an empty one.
    pub(super) fn duplicate(&mut self, slot: usize, is_copy: bool) {
        self.world.report(format!("node {} is a duplicate of node {slot}", self.spare()));
        self.count("Duplicate");
        let spare = self.spare();
        let host = self.world.nodes[spare].disk.host.clone();
        self.world.nodes[spare].name = self.world.nodes[slot].name.clone();
        if is_copy {
            self.world.nodes[spare].disk = Arc::new(self.world.nodes[slot].disk.copy(host));
        }
        self.start_at(spare, Duration::ZERO);
    }
}
