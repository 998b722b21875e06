//! How a node timestamps its writes, corrects them, and advances its GC horizon.

use crate::Rule;
use crate::world::{KEYS, NODES, Node, Record, World, has, one};

/// `sync.clock_drift_max`.
pub const DRIFT: i64 = 60;
/// `storage.tombstones_kept`, for which a time has to last.
pub const PROBATION: i64 = 400;

#[derive(Clone, Copy, Default)]
pub struct GcHorizon {
    pub time: i64,
    candidate: i64,
    lasted: i64,
}

impl GcHorizon {
    pub fn new(time: i64) -> Self {
        Self { time, candidate: time, lasted: 0 }
    }
}

impl World {
    pub fn clock(&self, n: usize) -> i64 {
        self.time + self.nodes[n].offset
    }

    /// Whether the node's clock agrees with one that is off by `offset`.
    pub fn agrees(&self, n: usize, offset: i64) -> bool {
        (self.nodes[n].offset - offset).abs() <= DRIFT || !self.obeys(Rule::Agree)
    }

    fn is_confirmed(&self, n: usize) -> bool {
        self.nodes[n].peer_offset.is_some_and(|offset| self.agrees(n, offset))
    }

    pub fn raise_high_water(&mut self, n: usize, to: i64) {
        self.nodes[n].high_water = self.nodes[n].high_water.max(to);
    }

    /// Returns the timestamp for a write that replaces `old`.
    pub fn next_timestamp(&self, n: usize, old: Option<Record>) -> i64 {
        let now = self.clock(n);
        let high_water = if self.obeys(Rule::High) { self.nodes[n].high_water } else { 0 };
        // A timestamp further ahead is either covered by the high-water mark or was never sent.
        let replaced = old.map(|old| old.timestamp).filter(|at| *at <= now + DRIFT);
        now.max(high_water.max(replaced.unwrap_or_default()) + 1)
    }

    pub fn may_send(&self, n: usize, new: Record) -> bool {
        let owes_nothing_to_the_clock = new.timestamp <= self.nodes[n].high_water + 1;
        owes_nothing_to_the_clock
            || (self.is_confirmed(n) && !self.has_skewed_writes(n))
            || !self.obeys(Rule::Withhold)
    }

    /// When the write was made by the node's present clock, if the node can tell.
    fn right_timestamp(&self, n: usize, record: Record) -> Option<i64> {
        let Node { fresh, offset, .. } = self.nodes[n];
        if has(fresh, record.dot) { Some(self.writes[record.dot].made_at + offset) } else { None }
    }

    fn is_skewed(&self, n: usize, record: Record) -> bool {
        let right = match self.right_timestamp(n, record) {
            Some(right) if self.obeys(Rule::KnownError) => right,
            _ => self.clock(n),
        };
        let is_unsent = record.timestamp > self.nodes[n].high_water + 1;
        is_unsent && record.timestamp > right + DRIFT && self.obeys(Rule::Restamp)
    }

    pub fn has_skewed_writes(&self, n: usize) -> bool {
        self.nodes[n].held.iter().flatten().any(|record| self.is_skewed(n, *record))
    }

    /// Prepares for a session with a peer whose clock agrees. Afterwards, every record may be sent.
    pub fn confirm(&mut self, n: usize, peer: usize) {
        self.nodes[n].peer_offset = Some(self.nodes[peer].offset);
        self.excuse_undatable(n);
        (0..KEYS).for_each(|key| self.restamp(n, key));
        let timestamps = self.nodes[n].held.into_iter().flatten().map(|it| it.timestamp);
        self.raise_high_water(n, timestamps.fold(self.clock(n).min(self.clock(peer)), i64::max));
    }

    fn restamp(&mut self, n: usize, key: usize) {
        let Some(old) = self.nodes[n].held[key].filter(|it| self.is_skewed(n, *it)) else {
            return;
        };
        let guess = if self.obeys(Rule::Earliest) { 0 } else { self.clock(n) };
        let timestamp =
            self.right_timestamp(n, old).unwrap_or(guess).max(self.nodes[n].high_water + 1);
        let record = Record { timestamp, ..old };
        self.nodes[n].held[key] = Some(record);
        self.writes[record.dot].record = record;
    }

    /// Tells the judge which unsent writes are from before a restart, and no longer lie in the future.
    /// The node cannot know whether their timestamps are wrong.
    pub fn excuse_undatable(&mut self, n: usize) {
        let Node { held, high_water, fresh, .. } = self.nodes[n];
        for record in held.into_iter().flatten() {
            if record.timestamp > high_water
                && !has(fresh, record.dot)
                && !self.is_skewed(n, record)
            {
                self.undatable |= one(record.dot);
            }
        }
    }

    pub fn pass(&mut self, elapsed: i64) {
        self.time += elapsed;
        let probation = if self.obeys(Rule::Probation) { PROBATION } else { 0 };
        for n in 0..NODES {
            let clock = self.clock(n);
            let counts = self.is_confirmed(n) || !self.obeys(Rule::Confirmed);
            let horizon = &mut self.nodes[n].horizon;
            horizon.time = clock.min(horizon.time + elapsed);
            horizon.candidate = clock.min(horizon.candidate + elapsed);
            if counts {
                horizon.lasted += elapsed;
            }
            if horizon.lasted >= probation {
                horizon.time = horizon.candidate;
            }
            if horizon.time == horizon.candidate {
                horizon.candidate = clock;
                horizon.lasted = 0;
            }
        }
    }

    /// The store checks the clock before each merge, so a step ends the node's sessions.
    pub fn set_clock(&mut self, n: usize, offset: i64) {
        self.disconnect(n);
        self.nodes[n].offset = offset;
    }
}
