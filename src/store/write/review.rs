//! The review of the dead records that the sweep leaves alone, because they may be
//! [held](crate::Holds).
//!
//! It drops the old records that nobody waits for, and the history of the others. When room is
//! getting short, it also drops younger records that nobody waits for, so that the held ones can stay.

use std::collections::BTreeSet;

use super::sweep::{
    SWEEP_MAX, Swept, drop_history, drop_record, indexed_record, is_near_limit, next_entries,
};
use crate::batch::WriteBatch;
use crate::clocks::horizon::cutoff;
use crate::engine::{Family, StorageError};
use crate::format::expiry::expiry_key;
use crate::format::{Stored, history};
use crate::state::quota;
use kvs_core::model::{SiteNumber, Timestamp};

/// One pass over an index of dead records, oldest first.
pub(crate) struct Review {
    pub family: Family,
    /// The sites whose dead records nearly filled their quota when the pass began.
    pub crowded: BTreeSet<SiteNumber>,
    /// Whether those sites' old records go even if they are held. Otherwise one absent node could
    /// stop their writes.
    pub ends_holds: bool,
}

impl Review {
    /// Takes the step that begins at the entry `from`. Returns where the next one begins.
    pub(crate) fn step(
        &self,
        batch: &mut WriteBatch<'_>,
        from: &[u8],
        swept: &mut Swept,
    ) -> Result<Option<Vec<u8>>, StorageError> {
        let shared = batch.shared;
        if shared.clocks.error(batch.clock).is_some() {
            return Ok(None);
        }
        let holds = shared.holds.lock().clone();
        let horizon = batch.totals().horizon;
        let cutoff = cutoff(&horizon, shared.settings.tombstones_kept);
        let dead_everywhere = match self.family {
            // A value that expired more recently may still be live by a peer's clock.
            Family::Expired => shared.clocks.rules.slowest(horizon.time),
            _ => Timestamp::MAX,
        };
        let (entries, next) = next_entries(batch, self.family, from)?;
        let mut work = 0;
        for entry @ (at, key, _) in &entries {
            let is_old = *at <= cutoff;
            // Without holds, there is nothing to spare, and the sweep keeps the limit by itself.
            let is_short = holds.earliest() < Timestamp::MAX
                && is_near_limit(shared, batch.totals().dead_bytes);
            let may_go_early = !self.ends_holds && (is_short || !self.crowded.is_empty());
            if *at > dead_everywhere || !(is_old || may_go_early) {
                return Ok(None);
            }
            if work >= SWEEP_MAX {
                return Ok(Some(expiry_key(*at, key)));
            }
            let Some(stored) = indexed_record(batch, entry)? else { continue };
            let is_crowding = self.is_crowding(batch, &stored)?;
            let is_held = if is_short { holds.needs(key, *at) } else { holds.contains(key, *at) };
            let goes = if is_held {
                self.ends_holds && is_crowding
            } else {
                is_old || is_short || is_crowding
            };
            let dropped = if goes { drop_record(batch, key, &stored, swept)? } else { 0 };
            work += dropped;
            if dropped == 0 && is_old {
                // A damaged revision must fail only this step, and not the jobs beside it.
                history::find_version(&mut batch.overlay, key, &stored, |_| false)?;
                work += usize::from(stored.revisions.count);
                drop_history(batch, key, stored);
            }
        }
        Ok(next)
    }

    /// Whether the site that pays for this record needs its room.
    fn is_crowding(&self, batch: &mut WriteBatch<'_>, dead: &Stored) -> Result<bool, StorageError> {
        let Some(site) = dead.payer().filter(|it| self.crowded.contains(it)) else {
            return Ok(false);
        };
        Ok(quota::usage(&mut batch.overlay, site)?.is_crowded(batch.shared.sites.quota(site)))
    }
}
