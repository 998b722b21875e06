//! Applies the clock rules in the writer.

use super::hlc::SkewCheck;
use super::horizon::probation;
use super::trust::ClockReading;
use crate::StorageError;
use crate::families::WriteBatch;
use crate::families::feed::Cause;
use kvs_core::model::Timestamp;

/// The most records to correct in one transaction.
pub(super) const RESTAMPED_MAX: usize = 32_768;

impl WriteBatch<'_> {
    pub(crate) fn skew_check(&self) -> SkewCheck<'_> {
        SkewCheck {
            rules: self.shared.clocks.rules,
            now: self.now,
            uptime: self.uptime,
            stamps: &self.pending.stamps,
        }
    }

    pub(crate) fn has_skewed_writes(&self) -> bool {
        self.skew_check().has_skewed_writes()
    }

    /// Whether the high-water mark may rise: the clock is confirmed, and no write is waiting to be
    /// restamped.
    pub(crate) fn may_share(&self) -> bool {
        self.is_confirmed && !self.has_skewed_writes()
    }

    /// The time of a new write. While the clock is implausible, writes count on from the latest
    /// one.
    pub(crate) fn write_time(&self) -> Timestamp {
        if self.shared.clocks.rules.is_plausible(self.clock) { self.now } else { self.now.next() }
    }

    /// Whether the clock is known to be behind.
    pub(crate) fn is_clock_behind(&self) -> bool {
        let rules = self.shared.clocks.rules;
        let high_water = self.pending.stamps.totals.high_water;
        // If a peer confirms a clock that is far behind the high-water mark, it is the mark that is
        // wrong.
        !rules.is_plausible(self.clock)
            || (!self.is_confirmed && rules.is_far_ahead(high_water, self.now))
    }

    /// Takes a peer's `reading` as a confirmation of the clock. Returns whether the high-water mark
    /// now covers every record, so that all of them can be sent.
    pub(crate) fn confirm_clock(&mut self, reading: ClockReading) -> Result<bool, StorageError> {
        // The clock may have been stepped while this job was queued.
        if !self.shared.clocks.confirms(reading, self.clock) {
            return Ok(false);
        }
        self.is_confirmed = true;
        let started_at = self.skew_check().started_at();
        let stamps = &mut self.pending.stamps;
        stamps.peer_clock = Some(reading);
        stamps.confirmed_start.get_or_insert(started_at);
        if !stamps.totals.horizon.has_had_peer {
            stamps.totals.horizon.has_had_peer = true;
            self.pending.stores_totals = true;
        }
        // Once the high-water mark covers a record, its timestamp is final.
        if !self.restamp_skewed()? {
            return Ok(false);
        }
        let latest = self.totals().latest;
        let slower_clock = self.now.min(reading.0);
        self.totals().raise(latest.max(slower_clock));
        // Otherwise a restart could restamp a record that a peer already has.
        self.pending.stores_totals |= latest > self.shared.causal_state.lock().stored.high_water;
        Ok(true)
    }

    /// Corrects the records that a fast clock has timestamped and that were never sent. Call this
    /// only after a peer has confirmed the clock. Returns `true` if none are left.
    pub(crate) fn restamp_skewed(&mut self) -> Result<bool, StorageError> {
        debug_assert!(
            self.shared.clocks.rules.is_plausible(self.clock),
            "nobody can have confirmed it"
        );
        let totals = *self.totals();
        let limit = self.skew_check().present_until();
        if self.has_skewed_writes() {
            let mut latest = Timestamp::ZERO;
            let keys = self.find_keys(RESTAMPED_MAX, |header, flags| {
                let is_wrong = self.skew_check().is_skewed(header, flags);
                if !is_wrong {
                    latest = latest.max(header.version.timestamp);
                }
                is_wrong
            })?;
            for key in &keys {
                let Some(old) = self.current(key)? else { continue };
                let draft = self.skew_check().backdate(&old);
                latest = latest.max(draft.header.version.timestamp);
                let cause = if draft.flags.expired { Cause::Expiry } else { Cause::Client };
                self.audit("restamp", key, draft.header.version);
                self.put(key, draft, cause);
            }
            let count = keys.len();
            tracing::warn!(count, "the clock was ahead; correcting the records written meanwhile");
            if count >= RESTAMPED_MAX {
                return Ok(false);
            }
            self.totals().latest = latest;
            self.pending.stamps.fastest_start = self.skew_check().started_at();
        }
        self.totals().clock = self.now;
        self.pending.stores_totals |= totals.known_time() > limit;
        Ok(true)
    }

    /// Brings the GC horizon up to date. The sweep calls this every second.
    pub(crate) fn advance_horizon(&mut self) {
        let stamps = &mut self.pending.stamps;
        let advanced_at = stamps.advanced_at.replace(self.uptime).unwrap_or(self.uptime);
        if !self.shared.clocks.rules.is_plausible(self.clock) {
            return;
        }
        let probation =
            probation(self.shared.settings.tombstones_kept, self.shared.disk().headroom == 0);
        let totals = &mut stamps.totals;
        let elapsed = self.uptime.saturating_sub(advanced_at);
        totals.horizon.advance(elapsed, self.clock, self.is_confirmed, probation);

        // Every write saves it too. A stale copy only delays things, unless the clock has gone
        // back.
        let stored = self.shared.causal_state.lock().stored.horizon;
        let is_refuted = stored.is_refuted_by(self.clock);
        let is_stale = totals.horizon.has_outgrown(&stored, probation);
        self.pending.stores_totals |= is_refuted || (is_stale && totals.dead_bytes > 0);
    }
}
