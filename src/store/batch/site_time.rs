//! Applies the [rules for a site's time](crate::clocks::site_time), and stores the results.
//!
//! A correction takes effect with the commit that has adapted the lifetimes.

use super::WriteBatch;
use super::clocks::RESTAMPED_MAX;
use crate::clocks::horizon::STEP_MIN;
use crate::clocks::site_time::{SAVE_EVERY, TOLERANCE};
use crate::clocks::{ClockState, OwnLifetime, Remedy, SiteTime, Step};
use crate::engine::{Family, StorageError};
use crate::format::{Cause, Draft, LocalFlags, NewValue, Stored, Totals, meta};
use kvs_core::model::{Header, Key, Timestamp};

impl WriteBatch<'_> {
    fn site_time(&self) -> Option<SiteTime> {
        self.pending.correction.or_else(|| self.shared.clocks.site_time())
    }

    /// Call this for each local write that sets a lifetime.
    pub(crate) fn note_lifetime(&mut self) {
        let Some(time) = self.site_time() else { return };
        let ClockState { rules, clock, .. } = &self.shared.clocks;
        if !time.is_checked() {
            self.mark_unchecked(time.known);
        } else if rules.is_far_ahead(clock.machine_time().minus(time.error.ahead), self.now) {
            // The site may be stopped before it has followed this step, or its hub has refuted it.
            self.mark_unchecked(self.now.minus(TOLERANCE));
        }
    }

    /// Makes the lifetimes that were set after `since` count as unchecked.
    fn mark_unchecked(&mut self, since: Timestamp) {
        match self.overlay.meta::<Timestamp>(meta::UNCHECKED_SINCE) {
            Ok(Some(stored)) if stored <= since => {}
            Ok(_) => self.overlay.put_meta(meta::UNCHECKED_SINCE, &since),
            Err(error) => self.overlay.fail(error),
        }
    }

    /// Saves a site's time when that is due, and follows its machine's clock while it is offline.
    /// Returns `false` if it has to be called again.
    pub(crate) fn sync_to_machine_clock(&mut self) -> Result<bool, StorageError> {
        let clocks = &self.shared.clocks;
        let Some((site, old)) = clocks.site.as_ref().zip(self.site_time()) else { return Ok(true) };
        let saved = self.shared.causal_state.lock().stored.clock;
        self.pending.stores_totals |= self.totals().clock.since(saved) >= SAVE_EVERY;
        if self.uptime < *site.connected_until.lock() {
            return Ok(true);
        }
        let time = old.by_machine(clocks.rules, clocks.clock.machine_time().minus(clocks.uptime()));
        if time == old || !clocks.rules.is_plausible(time.started_at) {
            if old.has_met_hub {
                self.forget_unchecked(old)?;
            } else if !old.is_checked() {
                // A clock that advances across a later stop can still lack the time of this one.
                self.mark_unchecked(old.known);
            }
            return Ok(true);
        }
        self.correct_time(time)
    }

    /// Once the `time` is checked, the step to it has dealt with the unchecked lifetimes.
    fn forget_unchecked(&mut self, time: SiteTime) -> Result<(), StorageError> {
        if time.is_checked() && self.overlay.meta::<Timestamp>(meta::UNCHECKED_SINCE)?.is_some() {
            self.overlay.delete(Family::Meta, meta::UNCHECKED_SINCE.as_bytes());
        }
        Ok(())
    }

    /// Makes a correction, or else a part of the work for it. Returns whether it is done.
    pub(crate) fn correct_time(&mut self, time: SiteTime) -> Result<bool, StorageError> {
        let Some(old) = self.site_time() else { return Ok(true) };
        let (from, to) = (self.now, time.started_at.plus(self.uptime));
        if to.distance(from) >= TOLERANCE && !self.adapt_lifetimes(Step { from, to })? {
            return Ok(false);
        }
        self.forget_unchecked(time)?;
        (self.clock, self.now) = (to, to);
        self.pending.correction = Some(time);
        self.totals().clock = to;
        self.totals().before_jump = Some(time.certain.plus(self.uptime));
        self.pending.stores_totals |=
            to.distance(from).max(time.certain.distance(old.certain)) >= STEP_MIN;
        if time.error != old.error {
            self.overlay.put_meta(meta::MACHINE_AHEAD, &time.error.ahead);
            self.overlay.put_meta(meta::MACHINE_WAS_RIGHT, &time.error.was_right);
        }
        Ok(true)
    }

    /// Gives each value its remedy for a `step`. Returns `false` if it has to be called again.
    fn adapt_lifetimes(&mut self, step: Step) -> Result<bool, StorageError> {
        let rules = self.shared.clocks.rules;
        let Totals { latest, high_water, .. } = *self.totals();
        if latest <= high_water && !rules.is_far_ahead(step.to, step.from) {
            return Ok(true);
        }
        let doomed = self.find_keys(RESTAMPED_MAX, |header, flags| {
            !flags.ends_early && self.remedy_for(step, header, flags) == Some(Remedy::Report)
        })?;
        for key in &doomed {
            let Some(old) = self.current(key)? else { continue };
            let flags = LocalFlags { ends_early: true, ..old.flags };
            self.update_lifetime(key, old.header.clone(), flags, step.from);
        }
        if doomed.len() >= RESTAMPED_MAX {
            return Ok(false);
        }
        // This cannot be spread over commits. Any others expire early, and are reported then.
        let moving = self.find_keys(RESTAMPED_MAX, |header, flags| {
            self.remedy_for(step, header, flags) == Some(Remedy::Move)
        })?;
        for key in &moving {
            let Some(old) = self.current(key)? else { continue };
            let expires_at = old.header.expires_at.map(|end| step.moved(end));
            // Otherwise restamping would take the lifetime for one of the old clock, and move it again.
            let set_at = step.moved(old.lifetime_set_at());
            let flags = LocalFlags { lifetime_set_at: Some(set_at), ..old.flags };
            self.update_lifetime(key, Header { expires_at, ..old.header.clone() }, flags, step.to);
            // It may be the step back that is wrong.
            if step.to < step.from {
                self.mark_unchecked(set_at.minus(TOLERANCE));
            }
        }
        Ok(true)
    }

    /// Stores a value again under the same version, as of the time `now`.
    fn update_lifetime(&mut self, key: &Key, header: Header, flags: LocalFlags, now: Timestamp) {
        let flags = LocalFlags { expired: !header.is_live(now), ..flags };
        let cause = if flags.expired { Cause::Expiry } else { Cause::Client };
        self.put(key, Draft { header, value: NewValue::Restamped, flags }, cause);
    }

    fn remedy_for(&self, step: Step, header: &Header, flags: LocalFlags) -> Option<Remedy> {
        let set_at = flags.lifetime_set_at.unwrap_or(header.version.timestamp);
        let lifetime = OwnLifetime {
            set_at,
            end: header.expires_at.filter(|_| self.is_local(header))?,
            is_fresh: self.skew_check().is_fresh(header) && flags.ends_after.is_some(),
            is_private: flags.unconfirmed && set_at > self.pending.stamps.totals.high_water,
            is_unsent: self.has_seen(header.dot),
        };
        step.remedy(self.shared.clocks.rules, lifetime)
    }

    /// Whether a site has to report an expired value: a correction has marked it, or it was unchecked
    /// and has ended while the site was stopped.
    pub(crate) fn was_cut_short_on_site(&self, stored: &Stored) -> bool {
        let ClockState { rules, site, .. } = &self.shared.clocks;
        let Some((site, end)) = site.as_ref().zip(stored.header.expires_at) else { return false };
        let set_at = stored.lifetime_set_at();
        // A lifetime that has moved back leaves its write's timestamp in the future.
        let is_marked = stored.flags.ends_early && !rules.is_far_ahead(set_at, self.now);
        let was_unchecked = site.unchecked_since.is_some_and(|since| set_at > since)
            && self.is_local(&stored.header)
            && !self.skew_check().is_fresh(&stored.header);
        is_marked || (was_unchecked && site.stop.skips(*rules, end))
    }
}
