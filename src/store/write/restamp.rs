//! Corrects local writes made while the clock was ahead, or after the machine was resumed from a
//! snapshot. Both are rare, so the writer simply scans all headers to find them.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use crate::model::{Header, Key, Timestamp, Version};
use crate::proto::context::Context;
use crate::store::families::Group;
use crate::store::families::feed::Cause;
use crate::store::families::records::{Draft, NewValue};
use crate::store::families::stored::{Marks, Stored};
use crate::store::read::digest::visit_headers;
use crate::store::{StorageError, checked_key};

/// The most records to correct in one transaction.
const RESTAMPED_MAX: usize = 32_768;

impl Group<'_> {
    /// Corrects the records that a fast clock has dated and that were never sent. Call this only
    /// after a peer has confirmed the clock. Returns `true` if none are left.
    pub fn restamp_misdated(&mut self) -> Result<bool, StorageError> {
        let totals = *self.totals();
        let limit = totals.present_until(self.now, &self.shared.settings);
        if self.has_misdated() {
            let mut latest = Timestamp::ZERO;
            let keys = self.find_keys(RESTAMPED_MAX, |header, marks| {
                let is_wrong =
                    self.has_wrong_date(header, marks) || self.has_wrong_end(header, marks);
                if !is_wrong {
                    latest = latest.max(header.version.timestamp);
                }
                is_wrong
            })?;
            for key in &keys {
                let Some(old) = self.current(key)? else { continue };
                let draft = self.backdate(&old);
                latest = latest.max(draft.header.version.timestamp);
                let cause = if draft.marks.expired { Cause::Expiry } else { Cause::Client };
                self.audit("restamp", key, draft.header.version);
                self.put(key, draft, cause);
            }
            let count = keys.len();
            tracing::warn!(count, "the clock was ahead; correcting the records written meanwhile");
            if count >= RESTAMPED_MAX {
                return Ok(false);
            }
            self.totals().latest = latest;
            self.pending.stamps.fastest_start = self.started_at();
        }
        self.totals().clock = self.now;
        self.pending.stores_totals |= totals.known_time() > limit;
        Ok(true)
    }

    /// Converts an uptime from the marks of `write` to the present clock, if this process made it.
    fn by_present_clock(&self, write: &Header, uptime: Option<Duration>) -> Option<Timestamp> {
        if self.is_fresh(write) { Some(self.started_at().plus(uptime?)) } else { None }
    }

    /// Whether the clock that gave a write the timestamp `at` was ahead, and no peer can have that
    /// write. `error` is how far ahead it was, if that is known.
    fn was_ahead(&self, at: Timestamp, error: Option<Duration>) -> bool {
        let (totals, settings) = (&self.pending.stamps.totals, &self.shared.settings);
        at > totals.present_until(self.now, settings)
            || (at > totals.high.next() && error > Some(settings.clock_drift_max))
    }

    fn has_wrong_date(&self, header: &Header, marks: Marks) -> bool {
        let at = header.version.timestamp;
        let right = self.by_present_clock(header, marks.written_after);
        self.was_ahead(at, right.map(|right| at.since(right)))
    }

    fn has_wrong_end(&self, header: &Header, marks: Marks) -> bool {
        let Some(end) = header.expires_at else { return false };
        let set_at = marks.lifetime_set_at.unwrap_or(header.version.timestamp);
        let right = self.by_present_clock(header, marks.ends_after);
        self.was_ahead(set_at, right.map(|right| end.since(right)))
    }

    /// Corrects whichever of a record's timestamp and lifetime was set by a fast clock.
    fn backdate(&self, old: &Stored) -> Draft {
        let totals = self.pending.stamps.totals;
        let timestamp = if self.has_wrong_date(&old.header, old.marks) {
            // After a restart the real time is unknown, and any later guess could beat a later write.
            self.by_present_clock(&old.header, old.marks.written_after).unwrap_or(Timestamp::ZERO)
        } else {
            // Only the lifetime moves. The version must rise, in case a peer has the old record.
            old.header.version.timestamp.next()
        };
        let timestamp = timestamp.max(totals.high.next());

        // The record stays unconfirmed, so that it does not raise *high* for the next one.
        let mut marks = Marks { unconfirmed: true, ..old.marks };
        let mut expires_at = old.header.expires_at;
        if let Some(end) = &mut expires_at
            && self.has_wrong_end(&old.header, old.marks)
        {
            let left = match self.by_present_clock(&old.header, marks.ends_after) {
                Some(right) => right.since(self.now),
                None => end.since(totals.known_time()),
            };
            // An expired value must also look expired to a peer whose clock is slightly behind.
            *end = if left.is_zero() { timestamp.min(self.now) } else { self.now.plus(left) };
            marks.lifetime_set_at = None;
        }
        marks.expired = expires_at.is_some_and(|end| end <= self.now);
        marks.ends_early &= !marks.expired;

        // Keep the dot and the origin. A copy of this disk may restamp the same write much later,
        // and peers must still recognize it as one they have replaced or deleted.
        let header = Header {
            version: Version { timestamp, ..old.header.version },
            expires_at,
            ..old.header.clone()
        };
        Draft { header, value: NewValue::Restamped, marks }
    }

    /// Switches to a new actor and forgets the `unsure` dots, which may each have been used twice.
    /// The records keep their versions, so the outcome of merges does not change.
    pub fn restamp_unsure(&mut self, mut unsure: Context) -> Result<(), StorageError> {
        let last = self.pending.stamps.last.take();
        let cutoff = self.now.minus(self.shared.settings.tombstones_kept);
        let mut kept = Context::default();
        let is_wrong = |header: &Header, _| {
            // An old write may have been deleted since, and a new dot would bring it back.
            if unsure.contains(header.dot) && header.version.timestamp < cutoff {
                kept.insert(header.dot);
            }
            unsure.contains(header.dot) && !kept.contains(header.dot)
        };
        let count = self.give_new_dots(is_wrong);
        // On failure, keep the old actor so that the next session detects the problem again.
        let count = count.inspect_err(|_| self.pending.stamps.last = last)?;
        tracing::warn!(
            count,
            "this machine was resumed from a snapshot; resending its last writes"
        );
        unsure.remove(&kept);
        self.pending.forgotten.unite(&unsure);
        Ok(())
    }

    /// Writes the matching records again under new dots, and returns their number.
    fn give_new_dots(
        &mut self,
        is_wrong: impl FnMut(&Header, Marks) -> bool,
    ) -> Result<usize, StorageError> {
        let keys = self.find_keys(usize::MAX, is_wrong)?;
        for key in &keys {
            let Some(old) = self.current(key)? else { continue };
            let mut stamp = self.stamp(Some(old.header.version.uuid), false);
            stamp.marks = Marks { expired: false, ..old.marks };
            let header = Header { dot: stamp.dot, ..old.header.clone() };
            self.put_local(key, stamp.draft(header, NewValue::Restamped), "restamp");
        }
        Ok(keys.len())
    }

    /// Returns the keys of up to roughly `limit` matching records.
    pub fn find_keys(
        &self,
        limit: usize,
        mut is_wrong: impl FnMut(&Header, Marks) -> bool,
    ) -> Result<BTreeSet<Key>, StorageError> {
        let (in_group, mut keys) = (&self.pending.records, BTreeSet::new());
        visit_headers(self.shared.engine.as_ref(), &[], None, |key, summary| {
            if is_wrong(&summary.header, summary.marks) {
                keys.extend(checked_key(key).ok().filter(|key| !in_group.contains_key(key)));
            }
            if keys.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        // The scan does not see this group's writes.
        for (key, slot) in in_group {
            if slot.now.as_ref().is_some_and(|stored| is_wrong(&stored.header, stored.marks)) {
                keys.insert(key.clone());
            }
        }
        Ok(keys)
    }
}
