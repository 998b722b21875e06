//! The context (the writes this node has seen) and the totals that new timestamps are based on.
//! Both are stored in the same transaction as the records they describe.
//!
//! | key | value |
//! |---|---|
//! | actor, first counter | the last actor and counter of a run of dots |
//! | actor | empty; this data directory has written under that actor |
//! | empty | the number of the last [commit](crate::format::commits) |

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::check::{REPAIR, Verifier};
use super::overlay::Overlay;
use super::stored::Stored;
use super::{meta, scan_while};
use crate::engine::{Engine, Family, StorageError};
use kvs_core::model::{Dot, Key, SiteNumber, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};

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
    pub(crate) fn raise_high_water(&mut self, high_water: Timestamp) {
        self.high_water = self.high_water.max(high_water);
    }

    /// The latest time that this node knows of without reading its clock.
    pub(crate) fn known_time(&self) -> Timestamp {
        self.high_water.max(self.latest).max(self.clock)
    }

    pub(crate) fn add(&mut self, key: &Key, stored: &Stored) {
        let timestamp = stored.header.version.timestamp;
        if !stored.flags.unconfirmed {
            self.raise_high_water(timestamp);
        }
        self.latest = self.latest.max(timestamp);
        self.dead_bytes = self.dead_bytes.saturating_add(stored.dead_bytes(key.as_bytes()));
    }
}

/// A time that has certainly been reached, unless the clock was ahead for a whole probation period.
///
/// It advances with the monotonic clock and never passes the wall clock. When the wall clock is
/// further ahead, after a step or a restart, that time is put on probation. The horizon moves there
/// once the node has run for `storage.tombstones_kept` without seeing it taken back.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GcHorizon {
    pub time: Timestamp,
    /// The time on probation, which advances in the same way, and how long it has lasted.
    pub candidate: Timestamp,
    pub lasted: Duration,
    /// From then on, a probation period only runs while a peer confirms the clock.
    pub has_had_peer: bool,
}

/// Returns the context, and the actors that this data directory has written under.
pub(crate) fn read_context(
    engine: &dyn Engine,
) -> Result<(CausalContext, BTreeSet<u64>), StorageError> {
    let mut context = CausalContext::default();
    let mut actors = BTreeSet::new();
    scan_while(engine, Family::CausalContext, &[0], None, |key, value| {
        if let (Ok(actor), []) = (key.try_into(), value) {
            actors.insert(u64::from_be_bytes(actor));
        } else {
            let malformed = || StorageError::damaged("context", "malformed run of counters");
            context.extend([decode_run(key, value).ok_or_else(malformed)?]);
        }
        Ok(true)
    })?;
    Ok((context, actors))
}

/// Returns `None` for any other row of the context.
pub fn decode_run(key: &[u8], value: &[u8]) -> Option<Run> {
    match (key.as_chunks(), value.as_chunks()) {
        (([actor, first], []), ([last_actor, last], [])) if key <= value => {
            Some(Run(dot_from(*actor, *first), dot_from(*last_actor, *last)))
        }
        _ => None,
    }
}

pub(crate) fn dot_bytes(dot: Dot) -> [[u8; 8]; 2] {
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

/// Checks that the context is readable, and keeps it for [`verify_record`].
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
    check.context = Some(read_context(check.engine)?.0.into());
    Ok(())
}

/// Checks that a local write is in the context. Records from peers, which are always marked
/// `named`, may be added later.
pub(super) fn verify_record(check: &mut Verifier<'_>, key: &Key, stored: &Stored) {
    let Some(context) = &check.context else { return };
    // A site's context has only its unsent writes.
    let is_members = SiteNumber::of_node(stored.header.origin).is_none();
    if is_members && !stored.flags.named && !context.contains(stored.header.dot) {
        let problem = "this local write is missing from the context";
        check.found(Family::CausalContext, key.as_bytes(), problem, REPAIR);
    }
}

/// Compares the stored totals with the `actual` ones, computed from all records.
pub(super) fn verify_totals(check: &mut Verifier<'_>, actual: Totals) {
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
    use crate::verify::tests::{filled, plant, report_place, stored};

    #[tokio::test]
    async fn verify_finds_wrong_runs_and_totals() {
        let (engine, _) = filled().await;
        plant(&engine, Family::CausalContext, b"?", Some(b""), &[("context", "")]);
        // Cut the run of local writes short.
        let dot = stored(&engine, "swept").header.dot;
        let [first, last] = [Dot::new(dot.actor, 1), dot].map(|dot| dot_bytes(dot).concat());
        let report = report_place(&engine);
        let missing = [("context", "expires"), ("context", report.as_str())];
        plant(&engine, Family::CausalContext, &first, Some(&last), &missing);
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
