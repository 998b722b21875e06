//! The stored context, and what new writes are stamped from. Both change in the transaction of the
//! records, and memory follows after the commit.

use std::ops::ControlFlow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::engine::{Engine, Family};
use super::layout::{self, Stored};
use super::{ReadError, Shared, Store, meta};
use crate::model::{Dot, Key, Timestamp};
use crate::proto::context::{Context, Run};

/// What a wall clock showed, and when by this node's monotonic clock.
pub(super) type ClockReading = (Timestamp, Instant);

/// The numbers that are stored beside the context.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Totals {
    /// The greatest timestamp that this node has taken from a peer, or may have given to one.
    pub high: Timestamp,
    /// No record has a greater timestamp.
    pub latest: Timestamp,
    /// The greatest timestamp that a local write has replaced with a lower one, after the clock
    /// went back. A copy of this disk may still have such a write.
    pub retracted: Timestamp,
    pub dead_bytes: u64,
}

impl Totals {
    pub fn raise(&mut self, high: Timestamp) {
        self.high = self.high.max(high);
    }

    pub fn add(&mut self, key: &Key, stored: &Stored) {
        let timestamp = stored.header.version.timestamp;
        if !stored.marks.unconfirmed {
            self.raise(timestamp);
        }
        self.latest = self.latest.max(timestamp);
        self.dead_bytes = self.dead_bytes.saturating_add(stored.dead_bytes(key.as_bytes()));
    }

    pub fn remove(&mut self, key: &Key, stored: &Stored) {
        self.dead_bytes = self.dead_bytes.saturating_sub(stored.dead_bytes(key.as_bytes()));
    }
}

/// What the dot and the timestamp of the next write come from.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stamps {
    pub totals: Totals,
    /// The last write of this process; `None` makes the next one draw an actor.
    pub last: Option<Dot>,
    /// What `last` was when a peer's context last showed no sign of a resumed snapshot.
    pub sure: Option<Dot>,
    /// The clock of the last peer that agreed with this node's.
    pub peer_clock: Option<ClockReading>,
}

/// The state after the last commit.
#[derive(Debug)]
pub(super) struct Knowledge {
    pub context: Arc<Context>,
    /// The actors under which this data directory has taken writes.
    pub actors: Vec<u64>,
    pub stamps: Stamps,
    /// The totals on disk. A high that only clocks have raised is not worth a sync.
    pub stored: Totals,
}

/// How a group changes the [`Knowledge`].
#[derive(Debug, Default)]
pub(super) struct Learnt {
    pub seen: Context,
    pub forgotten: Context,
    pub actors: Vec<u64>,
    pub stamps: Stamps,
    /// Store the totals even if the context stays the same.
    pub stores_totals: bool,
}

impl Learnt {
    pub fn is_stored(&self) -> bool {
        self.stores_totals || self.seen.runs().chain(self.forgotten.runs()).next().is_some()
    }

    pub fn change(&self, context: &mut Context) {
        context.unite(&self.seen);
        context.remove(&self.forgotten);
    }
}

impl Knowledge {
    pub fn load(engine: &dyn Engine) -> Result<Self, ReadError> {
        let (mut context, mut actors, mut is_damaged) = (Context::default(), Vec::new(), false);
        engine.scan(Family::Context, &[], None, &mut |key, value| {
            match (key.as_chunks(), value.as_chunks()) {
                (([actor], []), ([], [])) => actors.push(u64::from_be_bytes(*actor)),
                (([actor, first], []), ([last], [])) if first <= last => {
                    let [actor, first, last] = [*actor, *first, *last].map(u64::from_be_bytes);
                    context.extend([Run(Dot::new(actor, first), last)]);
                }
                _ => is_damaged = true,
            }
            ControlFlow::Continue(())
        })?;
        if is_damaged {
            return Err(ReadError::damaged("context", "an entry is not a run of counters"));
        }
        let totals = meta(engine, layout::TOTALS)?.unwrap_or_default();
        let stamps = Stamps { totals, ..Stamps::default() };
        Ok(Self { context: Arc::new(context), actors, stamps, stored: totals })
    }

    pub fn follow(&mut self, learnt: Learnt) {
        if learnt.is_stored() {
            learnt.change(Arc::make_mut(&mut self.context));
            self.stored = learnt.stamps.totals;
        }
        self.actors.extend(learnt.actors);
        self.stamps = learnt.stamps;
    }
}

impl Shared {
    /// Whether a peer's clock, which has run on since it was read, agrees with `now`.
    pub(super) fn confirms(&self, (shown, at): ClockReading, now: Timestamp) -> bool {
        self.rules.clocks_agree(now, shown.plus(self.clock.instant() - at))
    }
}

impl Store {
    /// The writes that this node has seen, apart from some that it still holds.
    #[must_use]
    pub fn context(&self) -> Arc<Context> {
        self.shared.knowledge().context.clone()
    }

    /// The greatest timestamp that this node has taken from a peer, or may have given to one.
    #[must_use]
    pub fn high(&self) -> Timestamp {
        self.shared.knowledge().stamps.totals.high
    }

    /// Whether this node exchanges data with one whose clock shows `peer` now.
    #[must_use]
    pub fn agrees_with(&self, peer: Timestamp) -> bool {
        self.shared.rules.clocks_agree(self.shared.now(), peer)
    }
}
