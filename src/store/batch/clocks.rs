//! Applies the clock rules in the writer.

use std::time::Duration;

use uuid::Uuid;

use super::WriteBatch;
use crate::clocks::{ClockReading, ClockRules, SkewCheck, horizon};
use crate::engine::StorageError;
use crate::format::{Cause, Draft, LocalFlags, NewValue, Stored};
use crate::state::Identity;
use kvs_core::model::{Ancestry, Content, Dot, Header, Timestamp, Version};

/// The most records to correct in one transaction.
pub(super) const RESTAMPED_MAX: usize = 32_768;

/// The current time, and everything else that goes into a new version.
#[derive(Clone, Copy)]
pub(crate) struct Stamp {
    /// The time that determines whether a value has expired.
    pub now: Timestamp,
    /// The time of the write. It equals `now` unless the clock is obviously wrong.
    pub write_time: Timestamp,
    /// How long the process has been running, by the monotonic clock.
    pub uptime: Duration,
    pub high_water: Timestamp,
    pub rules: ClockRules,
    /// Whether the write may be sent to peers as it is.
    pub may_share: bool,
    /// Whether the clock is known to be behind.
    pub is_behind: bool,
    pub identity: Identity,
    pub dot: Dot,
    pub uuid: Uuid,
    pub flags: LocalFlags,
    /// Whether the write has to be shown together with others. A single write cannot be torn.
    pub has_siblings: bool,
}

impl Stamp {
    /// Builds the header of a write that replaces `current`.
    pub(crate) fn header(
        &self,
        current: Option<&Stored>,
        content: Content,
        expires_at: Option<Timestamp>,
    ) -> Header {
        let Identity { node, joined_at, .. } = self.identity;
        let old = current.map(|stored| &stored.header);
        let replaced = old.map(|old| old.version.timestamp);
        let timestamp = self.rules.next_timestamp(self.write_time, replaced, self.high_water);
        let mut header = Header {
            version: Version { timestamp, origin_joined_at: joined_at, uuid: self.uuid },
            dot: self.dot,
            origin: node,
            parent: old.map(|old| old.version.uuid),
            ancestry: Ancestry::after(old, self.dot),
            expires_at,
            content,
        };
        if self.has_siblings {
            header.flag_in_txn();
        }
        header
    }

    pub(crate) fn draft(&self, header: Header, value: NewValue) -> Draft {
        // A timestamp directly after the high-water mark does not depend on the clock.
        let unconfirmed = !self.may_share && header.version.timestamp > self.high_water.next();
        let written_after = unconfirmed.then_some(self.uptime);
        Draft { header, value, flags: LocalFlags { unconfirmed, written_after, ..self.flags } }
    }
}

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
        self.totals().raise_high_water(latest.max(slower_clock));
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
        let probation = horizon::probation(
            self.shared.settings.tombstones_kept,
            self.shared.disk().headroom == 0,
        );
        let totals = &mut stamps.totals;
        let elapsed = self.uptime.saturating_sub(advanced_at);
        horizon::advance(&mut totals.horizon, elapsed, self.clock, self.is_confirmed, probation);

        // Every write saves it too. A stale copy only delays things, unless the clock has gone
        // back.
        let stored = self.shared.causal_state.lock().stored.horizon;
        let is_refuted = horizon::is_refuted_by(&stored, self.clock);
        let is_stale = horizon::has_outgrown(&totals.horizon, &stored, probation);
        self.pending.stores_totals |= is_refuted || (is_stale && totals.dead_bytes > 0);
    }

    /// The time that the next write has to come after: the high-water mark, or a little later.
    fn spread_high_water(&self) -> Timestamp {
        let stamps = &self.pending.stamps;
        let high_water = stamps.totals.high_water;
        // An unconfirmed write has to follow the mark directly, or it could not be sent.
        if high_water <= self.now || !self.may_share() {
            return high_water;
        }
        let random = u64::from_le_bytes(self.shared.clock.random());
        let spread = high_water.plus(stamps.spread(self.uptime, random));
        // A hub lets a site raise such a mark only slowly.
        let is_limited =
            self.shared.is_site() && self.shared.clocks.rules.is_far_ahead(spread, self.now);
        if is_limited { high_water } else { spread }
    }

    /// Returns the stamp for the next local write, generating a uuid if none is given.
    pub(crate) fn stamp(&self, uuid: Option<Uuid>, in_txn: bool) -> Stamp {
        Stamp {
            now: self.now,
            write_time: self.write_time(),
            uptime: self.uptime,
            high_water: self.spread_high_water(),
            rules: self.shared.clocks.rules,
            may_share: self.may_share(),
            is_behind: self.is_clock_behind(),
            identity: self.shared.identity,
            uuid: uuid.unwrap_or_else(|| self.shared.clock.uuid()),
            dot: self.next_dot(),
            flags: LocalFlags { named: uuid.is_some(), in_txn, ..LocalFlags::default() },
            has_siblings: false,
        }
    }
}
