//! Applies the clock rules in the writer.

use super::belief::trial;
use super::dating::Dating;
use super::trust::ClockReading;
use crate::StorageError;
use crate::families::Group;
use crate::families::feed::Cause;
use kvs_core::model::Timestamp;

/// The most records to correct in one transaction.
const RESTAMPED_MAX: usize = 32_768;

impl Group<'_> {
    pub fn dating(&self) -> Dating<'_> {
        Dating {
            rules: self.shared.clocks.rules,
            now: self.now,
            uptime: self.uptime,
            stamps: &self.pending.stamps,
        }
    }

    pub fn has_misdated(&self) -> bool {
        self.dating().has_misdated()
    }

    /// Whether *high* may rise: the clock is confirmed, and no write is waiting to be restamped.
    pub fn may_share(&self) -> bool {
        self.is_confirmed && !self.has_misdated()
    }

    /// The time of a new write. While the clock is implausible, writes count on from the latest one.
    pub fn write_time(&self) -> Timestamp {
        if self.shared.clocks.rules.is_plausible(self.clock) { self.now } else { self.now.next() }
    }

    /// Whether the clock is known to be behind.
    pub fn is_clock_behind(&self) -> bool {
        let rules = self.shared.clocks.rules;
        let high = self.pending.stamps.totals.high;
        // If a peer confirms a clock that is far behind *high*, it is *high* that is wrong.
        !rules.is_plausible(self.clock)
            || (!self.is_confirmed && rules.is_far_ahead(high, self.now))
    }

    /// Takes a peer's `reading` as a confirmation of the clock. Returns whether *high* now covers
    /// every record, so that all of them can be sent.
    pub fn confirm_clock(&mut self, reading: ClockReading) -> Result<bool, StorageError> {
        // The clock may have been stepped while this job was queued.
        if !self.shared.clocks.confirms(reading, self.clock) {
            return Ok(false);
        }
        self.is_confirmed = true;
        let started_at = self.dating().started_at();
        let stamps = &mut self.pending.stamps;
        stamps.peer_clock = Some(reading);
        stamps.confirmed_start.get_or_insert(started_at);
        if !stamps.totals.belief.has_had_peer {
            stamps.totals.belief.has_had_peer = true;
            self.pending.stores_totals = true;
        }
        // Once *high* covers a record, its date is final.
        if !self.restamp_misdated()? {
            return Ok(false);
        }
        let latest = self.totals().latest;
        let slower_clock = self.now.min(reading.0);
        self.totals().raise(latest.max(slower_clock));
        // Otherwise a restart could restamp a record that a peer already has.
        self.pending.stores_totals |= latest > self.shared.knowledge().stored.high;
        Ok(true)
    }

    /// Corrects the records that a fast clock has dated and that were never sent. Call this only
    /// after a peer has confirmed the clock. Returns `true` if none are left.
    pub fn restamp_misdated(&mut self) -> Result<bool, StorageError> {
        debug_assert!(
            self.shared.clocks.rules.is_plausible(self.clock),
            "nobody can have confirmed it"
        );
        let totals = *self.totals();
        let limit = self.dating().present_until();
        if self.has_misdated() {
            let mut latest = Timestamp::ZERO;
            let keys = self.find_keys(RESTAMPED_MAX, |header, marks| {
                let is_wrong = self.dating().is_misdated(header, marks);
                if !is_wrong {
                    latest = latest.max(header.version.timestamp);
                }
                is_wrong
            })?;
            for key in &keys {
                let Some(old) = self.current(key)? else { continue };
                let draft = self.dating().backdate(&old);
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
            self.pending.stamps.fastest_start = self.dating().started_at();
        }
        self.totals().clock = self.now;
        self.pending.stores_totals |= totals.known_time() > limit;
        Ok(true)
    }

    /// Brings the believed time up to date. The sweep calls this every second.
    pub fn watch_clock(&mut self) {
        let stamps = &mut self.pending.stamps;
        let watched_at = stamps.watched_at.replace(self.uptime).unwrap_or(self.uptime);
        if !self.shared.clocks.rules.is_plausible(self.clock) {
            return;
        }
        let trial = trial(self.shared.settings.tombstones_kept, self.shared.disk().headroom == 0);
        let totals = &mut stamps.totals;
        let elapsed = self.uptime.saturating_sub(watched_at);
        totals.belief.advance(elapsed, self.clock, self.is_confirmed, trial);

        // Every write saves it too. A stale copy only delays things, unless the clock has gone back.
        let stored = self.shared.knowledge().stored.belief;
        let is_refuted = stored.is_refuted_by(self.clock);
        let is_stale = totals.belief.has_outgrown(&stored, trial);
        self.pending.stores_totals |= is_refuted || (is_stale && totals.dead_bytes > 0);
    }
}
