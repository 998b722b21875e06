//! The context (the writes this node has seen) and the totals that new timestamps are based on.
//! Both are stored in the same transaction as the records they describe.
//!
//! | key | value |
//! |---|---|
//! | actor, first counter | the last actor and counter of a run of dots |
//! | actor | empty; this data directory has written under that actor |
//! | empty | the number of the last [commit](super::commits) |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::check::{Check, REPAIR};
use super::overlay::Overlay;
use super::stored::Stored;
use super::{Pending, WriteBatch, meta, scan_while};
use crate::StorageError;
use crate::clocks::horizon::GcHorizon;
use crate::clocks::trust::ClockReading;
use crate::engine::{Engine, Family};
use kvs_core::model::site::SITE_ACTOR;
use kvs_core::model::{Dot, Header, Key, SiteNumber, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_runtime::clock::EARLIEST;

/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Totals {
    /// See [`Clocks::high_water`](crate::Clocks::high_water).
    pub high_water: Timestamp,
    /// An upper bound on the timestamps of all records.
    pub latest: Timestamp,
    /// The greatest plausible reading of the local clock since a peer last confirmed it.
    pub clock: Timestamp,
    /// The last reading before a [jump](crate::clocks::Jump) that has yet to last. On a site, the
    /// time without any step of its machine's clock: its last hub's, plus what it has counted since.
    pub before_jump: Option<Timestamp>,
    pub horizon: GcHorizon,
    pub dead_bytes: u64,
    /// On a site, the greatest of its actors that it has used or heard of.
    pub site_actor: u64,
}

impl Totals {
    pub(crate) fn raise(&mut self, high_water: Timestamp) {
        self.high_water = self.high_water.max(high_water);
    }

    /// The latest time that this node knows of without reading its clock.
    pub(crate) fn known_time(&self) -> Timestamp {
        self.high_water.max(self.latest).max(self.clock)
    }

    pub(crate) fn add(&mut self, key: &Key, stored: &Stored) {
        let timestamp = stored.header.version.timestamp;
        if !stored.flags.unconfirmed {
            self.raise(timestamp);
        }
        self.latest = self.latest.max(timestamp);
        self.dead_bytes = self.dead_bytes.saturating_add(stored.dead_bytes(key.as_bytes()));
    }
}

/// The inputs for the dot and timestamp of the next write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamps {
    pub totals: Totals,
    /// This process's last write. If `None`, the next write picks a new actor.
    pub last: Option<Dot>,
    /// The value of `last` when a peer's context last ruled out a resumed snapshot.
    pub sure: Option<Dot>,
    /// The most recent peer clock that agreed with the local one.
    pub peer_clock: Option<ClockReading>,
    /// When this process started, according to the first clock that a peer confirmed.
    pub confirmed_start: Option<Timestamp>,
    /// The same according to the fastest clock that has timestamped an unconfirmed write.
    pub fastest_start: Timestamp,
    /// The uptime at which the [`GcHorizon`] was last brought up to date.
    pub advanced_at: Option<Duration>,
    /// While the high-water mark is far ahead: the greatest timestamp to take from a site, until
    /// this uptime.
    pub site_limit: Option<(Timestamp, Duration)>,
}

/// The in-memory copy of this family, as of the last commit.
#[derive(Debug, Default)]
pub(crate) struct CausalState {
    pub context: Arc<CausalContext>,
    /// The actors this data directory has written under.
    pub actors: BTreeSet<u64>,
    pub stamps: Stamps,
    /// The totals on disk. They can lag, because raising the high-water mark from clocks alone is
    /// not worth a sync.
    pub stored: Totals,
}

impl CausalState {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let totals = meta::get(engine, meta::TOTALS)?.unwrap_or_default();
        let stamps = Stamps { totals, ..Stamps::default() };
        Ok(Self { stamps, stored: totals, ..Self::load_context(engine)? })
    }

    fn load_context(engine: &dyn Engine) -> Result<Self, StorageError> {
        let mut context = CausalContext::default();
        let mut actors = BTreeSet::new();
        scan_while(engine, Family::CausalContext, &[0], None, |key, value| {
            match (key.as_chunks(), value.as_chunks()) {
                (([actor], []), ([], [])) => actors.extend([u64::from_be_bytes(*actor)]),
                (([actor, first], []), ([last_actor, last], [])) if key <= value => {
                    context.extend([Run(dot_from(*actor, *first), dot_from(*last_actor, *last))]);
                }
                _ => return Err(StorageError::damaged("context", "malformed run of counters")),
            }
            Ok(true)
        })?;
        Ok(Self { context: Arc::new(context), actors, ..Self::default() })
    }

    pub(crate) fn publish(&mut self, committed: &Pending) {
        if committed.stores_context() {
            committed.change_context(Arc::make_mut(&mut self.context));
            self.stored = committed.stamps.totals;
        }
        self.actors.extend(&committed.new_actors);
        self.stamps = committed.stamps;
    }
}

fn dot_bytes(dot: Dot) -> [[u8; 8]; 2] {
    [dot.actor, dot.counter.get()].map(u64::to_be_bytes)
}

fn dot_from(actor: [u8; 8], counter: [u8; 8]) -> Dot {
    Dot::new(u64::from_be_bytes(actor), u64::from_be_bytes(counter))
}

pub(crate) fn put_run(overlay: &mut Overlay<'_>, Run(first, last): Run) {
    overlay.put(
        Family::CausalContext,
        dot_bytes(first).as_flattened(),
        dot_bytes(last).as_flattened(),
    );
}

impl Pending {
    pub(super) fn stores_context(&self) -> bool {
        self.stores_totals || !self.seen.is_empty() || !self.forgotten.is_empty()
    }

    fn change_context(&self, context: &mut CausalContext) {
        context.unite(&self.seen);
        context.remove(&self.forgotten);
    }
}

impl WriteBatch<'_> {
    pub(crate) fn totals(&mut self) -> &mut Totals {
        &mut self.pending.stamps.totals
    }

    pub(crate) fn has_seen(&self, dot: Dot) -> bool {
        self.context.contains(dot) || self.pending.seen.contains(dot)
    }

    /// Whether a strong record's register has an earlier write that this member has not seen. If the
    /// record were removed, nothing would keep that write from bringing back an older value.
    pub(crate) fn follows_gap(&self, key: &Key, header: &Header) -> bool {
        let Dot { actor, counter } = header.dot;
        let is_of_register = || {
            let config = self.shared.votes.view().config;
            config.is_founded() && actor == config.actor(config.register(key))
        };
        key.is_strong()
            && !self.shared.is_site()
            && counter.get() > 1
            && !self.context.covers(Run::up_to(Dot::new(actor, counter.get() - 1)))
            && is_of_register()
    }

    /// Adds a write to the context.
    pub(crate) fn see(&mut self, dot: Dot) {
        if !self.context.contains(dot) {
            self.pending.seen.insert(dot);
        }
    }

    /// The dot for the next local write. It stays available until that write is stored.
    pub(crate) fn next_dot(&self) -> Dot {
        if let Some(last) = self.pending.stamps.last {
            return last.next();
        }
        let random = self.shared.clock.actor(self.shared.clocks.opened_at);
        let Some(site) = self.shared.settings.site.map(SiteNumber::within) else {
            return Dot::new(random & !SITE_ACTOR, 1);
        };
        let minutes = self.clock.since(EARLIEST).as_secs() / 60;
        Dot::new(site.actor_after(self.pending.stamps.totals.site_actor, minutes, random), 1)
    }

    pub(super) fn use_dot(&mut self, dot: Dot) {
        debug_assert!(
            self.pending.stamps.last.is_none_or(|last| last.next() == dot),
            "a dot was skipped or used twice"
        );
        if dot.counter.get() == 1 && !self.has_seen(dot) {
            self.overlay.put(Family::CausalContext, &dot.actor.to_be_bytes(), &[]);
            self.pending.new_actors.push(dot.actor);
            if self.shared.is_site() {
                self.raise_site_actor(dot.actor);
            }
        }
        self.pending.stamps.last = Some(dot);
        self.see(dot);
    }

    /// Updates the context and totals when a key's record changes from `old` to `new`.
    pub(super) fn update_context(&mut self, key: &Key, old: Option<&Stored>, new: Option<&Stored>) {
        self.pending.stores_totals = true;
        if let Some(old) = old {
            // Keeping the dot of a removed record stops peers from bringing it back. A site leaves that
            // to its hub.
            if new.is_none_or(|new| new.header.dot != old.header.dot) && !self.shared.is_site() {
                self.see(old.header.dot);
            }
            let totals = self.totals();
            totals.dead_bytes = totals.dead_bytes.saturating_sub(old.dead_bytes(key.as_bytes()));
        }
        if let Some(new) = new {
            self.totals().add(key, new);
        }
    }

    /// Writes the totals and the runs that changed.
    pub(super) fn finish_context(&mut self) {
        if !self.pending.stores_context() {
            return;
        }
        let (old, runs) = self.changed_runs();
        let mut stale: BTreeSet<Dot> = old.runs().map(|Run(first, _)| first).collect();
        for run in runs.runs() {
            stale.remove(&run.0);
            put_run(&mut self.overlay, run);
        }
        for first in stale {
            self.overlay.delete(Family::CausalContext, dot_bytes(first).as_flattened());
        }
        let totals = *self.totals();
        self.overlay.put_meta(meta::TOTALS, &totals);
    }

    /// Returns the runs that this batch changes, as they were and as they will be.
    fn changed_runs(&self) -> (CausalContext, CausalContext) {
        let mut old = self.context.touching(&self.pending.seen);
        old.unite(&self.context.touching(&self.pending.forgotten));
        let mut new = old.clone();
        self.pending.change_context(&mut new);
        (old, new)
    }
}

/// Checks that the context is readable, and keeps it for [`verify_record`].
pub(crate) fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    check.context = Some(CausalState::load_context(check.engine)?.context);
    Ok(())
}

/// Checks that a local write is in the context. Records from peers, which are always marked
/// `named`, may be added later.
pub(crate) fn verify_record(check: &mut Check<'_>, key: &Key, stored: &Stored) {
    let Some(context) = &check.context else { return };
    // A site's context has only its unsent writes.
    let is_members = SiteNumber::of_node(stored.header.origin).is_none();
    if is_members && !stored.flags.named && !context.contains(stored.header.dot) {
        let problem = "this local write is missing from the context";
        check.found(Family::CausalContext, key.as_bytes(), problem, REPAIR);
    }
}

/// Compares the stored totals with the `actual` ones, computed from all records.
pub(crate) fn verify_totals(check: &mut Check<'_>, actual: Totals) {
    const ADVICE: &str = "dead records may be dropped too early or too late; live values are safe";
    let name = meta::TOTALS.as_bytes();
    let stored = meta::get(check.engine, meta::TOTALS);
    let Some(stored) = check.decoded(Family::Meta, name, stored, REPAIR) else { return };
    let Totals { high_water, latest, dead_bytes, .. } = stored.unwrap_or_default();
    for (field, bound, at) in
        [("high", high_water, actual.high_water), ("latest", latest, actual.latest)]
    {
        if bound < at {
            let problem = format!("`{field}` is earlier than a record written at {}", at.rfc3339());
            check.found(Family::Meta, name, &problem, REPAIR);
        }
    }
    if dead_bytes != actual.dead_bytes {
        let problem = format!("dead records use {} bytes, not {dead_bytes}", actual.dead_bytes);
        check.found(Family::Meta, name, &problem, ADVICE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::START;
    use crate::verify::tests::{filled, plant, stored};

    #[tokio::test]
    async fn verify_finds_wrong_runs_and_totals() {
        let (engine, _) = filled().await;
        plant(&engine, Family::CausalContext, b"?", Some(b""), &[("context", "")]);
        // Cut the run of local writes short.
        let dot = stored(&engine, "swept").header.dot;
        let [first, last] = [Dot::new(dot.actor, 1), dot].map(|dot| dot_bytes(dot).concat());
        plant(&engine, Family::CausalContext, &first, Some(&last), &[("context", "expires")]);
        let totals: Totals = meta::get(engine.as_ref(), meta::TOTALS).unwrap().unwrap();
        let early = Timestamp::saturating(START + 50_000_000 - 1);
        for wrong in [
            Totals { high_water: early, ..totals },
            Totals { latest: early, ..totals },
            Totals { dead_bytes: totals.dead_bytes + 1, ..totals },
        ] {
            let (name, wrong) = (meta::TOTALS, meta::encode(&wrong));
            plant(&engine, Family::Meta, name.as_bytes(), Some(&wrong), &[("meta", name)]);
        }
    }
}
