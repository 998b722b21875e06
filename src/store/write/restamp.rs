//! Corrects local writes made while the clock was ahead, or after the machine was resumed from a
//! snapshot. Both are rare, so the writer simply scans all headers to find them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use super::decide::Stamp;
use crate::model::{Header, Timestamp};
use crate::proto::context::Context;
use crate::store::families::Group;
use crate::store::families::records::NewValue;
use crate::store::families::stored::{Marks, Stored};
use crate::store::read::digest::visit_headers;
use crate::store::{StorageError, checked_key};

/// The most future-dated records to correct in one transaction.
const RESTAMPED_MAX: usize = 32_768;

impl Group<'_> {
    /// Moves future-dated records that were never sent back to the present. Call this only after a
    /// peer has confirmed the clock. Returns `true` if none are left.
    pub fn restamp_future(&mut self) -> Result<bool, StorageError> {
        let (totals, last) = (*self.totals(), self.pending.stamps.last);
        let limit = totals.high.max(self.now.plus(self.shared.settings.clock_drift_max));
        if totals.latest <= limit {
            return Ok(true);
        }
        let mut latest = Timestamp::ZERO;
        let is_future = |header: &Header| {
            let at = header.version.timestamp;
            if at <= limit {
                latest = latest.max(at);
            }
            at > limit
        };
        let count = self.restamp(RESTAMPED_MAX, is_future, |stamp, stored| {
            let old = &stored.header;
            let new = stamp.header(Some(stored), old.content.clone(), None);
            let ahead = old.version.timestamp.since(new.version.timestamp);
            let expires_at = old.expires_at.map(|at| at.minus(ahead));
            // Keep the dot. A copy of this disk may restamp the same write much later, and peers
            // must still recognize it as one they have replaced or deleted.
            Header { dot: old.dot, parent: old.parent, expires_at, ..new }
        });
        // No new dots were used, so the counter continues where it was.
        self.pending.stamps.last = last;
        let count = count?;
        tracing::warn!(count, "the clock was ahead; moving affected records to the present time");
        if count < RESTAMPED_MAX {
            self.totals().latest = latest.max(self.totals().high);
        }
        Ok(count < RESTAMPED_MAX)
    }

    /// Switches to a new actor and forgets the `unsure` dots, which may each have been used twice.
    /// The records keep their versions, so the outcome of merges does not change.
    pub fn restamp_unsure(&mut self, mut unsure: Context) -> Result<(), StorageError> {
        let last = self.pending.stamps.last.take();
        let cutoff = self.now.minus(self.shared.settings.tombstones_kept);
        let mut kept = Context::default();
        let is_wrong = |header: &Header| {
            // An old write may have been deleted since, and a new dot would bring it back.
            if unsure.contains(header.dot) && header.version.timestamp < cutoff {
                kept.insert(header.dot);
            }
            unsure.contains(header.dot) && !kept.contains(header.dot)
        };
        let new_dot = |stamp: &Stamp, old: &Stored| Header { dot: stamp.dot, ..old.header.clone() };
        let count = self.restamp(usize::MAX, is_wrong, new_dot);
        // On failure, keep the old actor so that the next session detects the problem again.
        let count = count.inspect_err(|_| self.pending.stamps.last = last)?;
        tracing::warn!(
            count,
            "this machine was resumed from a snapshot; resending its last writes"
        );
        unsure.remove(&kept);
        self.pending.forgotten = unsure;
        Ok(())
    }

    /// Corrects the headers of up to roughly `limit` records and returns their number.
    fn restamp(
        &mut self,
        limit: usize,
        mut is_wrong: impl FnMut(&Header) -> bool,
        correct: impl Fn(&Stamp, &Stored) -> Header,
    ) -> Result<usize, StorageError> {
        let (in_group, mut keys) = (&self.pending.records, BTreeSet::new());
        visit_headers(self.shared.engine.as_ref(), &[], None, |key, summary| {
            if is_wrong(&summary.header) {
                keys.extend(checked_key(key).ok().filter(|key| !in_group.contains_key(key)));
            }
            if keys.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        // The scan does not see this group's writes.
        for (key, slot) in in_group {
            if slot.now.as_ref().is_some_and(|stored| is_wrong(&stored.header)) {
                keys.insert(key.clone());
            }
        }
        for key in &keys {
            let Some(old) = self.current(key)? else { continue };
            let marks = Marks { expired: false, ..old.marks };
            let stamp = Stamp { marks, ..self.stamp(Some(old.header.version.uuid), false) };
            self.put_local(key, stamp.draft(correct(&stamp, &old), NewValue::Restamped), "restamp");
        }
        Ok(keys.len())
    }
}
