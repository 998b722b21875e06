//! Applies the [rules for a site's time](super::site_time): reads the clocks, and stores the results.
//!
//! A correction takes effect with the commit that has adapted the lifetimes.

use std::time::Duration;

use parking_lot::Mutex;

use super::ClockState;
use super::batch::RESTAMPED_MAX;
use super::horizon::STEP_MIN;
use super::site_time::{MachineError, OwnLifetime, Remedy, SAVE_EVERY, SiteTime, Step};
use super::trust::{ClockReading, ClockRules, advanced};
use crate::engine::{Engine, Family};
use crate::families::context::Totals;
use crate::families::feed::Cause;
use crate::families::records::{Draft, NewValue};
use crate::families::stored::{LocalFlags, Stored};
use crate::families::{WriteBatch, meta};
use crate::{SiteSide, StorageError, WriteError};
use kvs_core::model::{Header, Key, Timestamp};
use kvs_runtime::clock::Clock;

/// A smaller difference from the hub is not worth a correction.
const TOLERANCE: Duration = Duration::from_millis(50);
/// How long a call of [`SiteSide::keep_hub_time`] lasts.
const HUB_TIME_KEPT: Duration = Duration::from_secs(2);

/// What a site keeps in memory about its time.
pub(super) struct SiteClock {
    /// As of the last commit.
    time: Mutex<SiteTime>,
    /// From the last time of the previous process to the first time of this one.
    stop: Step,
    /// What [`meta::UNCHECKED_SINCE`] was at the start.
    unchecked_since: Option<Timestamp>,
    /// The uptime until which the site ignores its machine's clock.
    connected_until: Mutex<Duration>,
}

impl SiteClock {
    pub(super) fn start(
        engine: &dyn Engine,
        clock: &Clock,
        rules: ClockRules,
        saved: &Totals,
    ) -> Result<Self, StorageError> {
        let error = MachineError {
            ahead: meta::get(engine, meta::MACHINE_AHEAD)?.unwrap_or_default(),
            was_right: meta::get(engine, meta::MACHINE_WAS_RIGHT)?.unwrap_or_default(),
        };
        let known = saved.clock;
        let certain = saved.before_jump.map_or(known, |it| it.min(known));
        let time = SiteTime::start(rules, known, certain, error, clock.machine_time());
        if rules.is_plausible(time.started_at) {
            clock.set(time.started_at);
        }
        Ok(Self {
            time: time.into(),
            stop: Step { from: known, to: time.started_at },
            unchecked_since: meta::get(engine, meta::UNCHECKED_SINCE)?,
            connected_until: Mutex::default(),
        })
    }
}

impl ClockState {
    /// Returns `None` on a member.
    pub(super) fn site_time(&self) -> Option<SiteTime> {
        self.site.as_ref().map(|site| *site.time.lock())
    }

    pub(crate) fn publish(&self, time: SiteTime) {
        if let Some(site) = &self.site {
            self.clock.set(time.started_at.plus(self.uptime()));
            *site.time.lock() = time;
        }
    }
}

impl SiteSide<'_> {
    /// Follows a hub whose clock was at or up to `uncertainty` past this `reading`.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn take_time(
        self,
        reading: ClockReading,
        uncertainty: Duration,
    ) -> Result<(), WriteError> {
        let clocks = &self.store.shared.clocks;
        let Some(old) = clocks.site_time() else { return Ok(()) };
        self.keep_hub_time();
        let (now, earliest) = (clocks.clock.now(), advanced(reading, clocks.clock.instant()));
        let right = now.clamp(earliest, earliest.plus(uncertainty));
        let error = old.error.measured(clocks.rules, clocks.clock.machine_time(), right);
        let is_known = old == SiteTime::by_hub(old.started_at, error);
        if (is_known && right.distance(now) < TOLERANCE) || !clocks.rules.is_plausible(right) {
            return Ok(());
        }
        let time = SiteTime::by_hub(right.minus(clocks.uptime()), error);
        while !self.store.run(None, move |batch| Ok(batch.correct(time)?)).await? {}
        if !clocks.rules.are_close(right, now) {
            let seconds = right.distance(now).as_secs();
            tracing::warn!("this site's clock was off by {seconds} s; using the hub's time");
        }
        Ok(())
    }

    /// Keeps the site from following its machine's clock. Call this at least once a second while its
    /// hub answers.
    pub fn keep_hub_time(self) {
        let clocks = &self.store.shared.clocks;
        if let Some(site) = &clocks.site {
            *site.connected_until.lock() = clocks.uptime() + HUB_TIME_KEPT;
        }
    }

    /// Whether the machine's clock has been set since [`Self::take_time`] compared it with a hub's.
    #[must_use]
    pub fn has_machine_stepped(self) -> bool {
        let clocks @ ClockState { rules, clock, .. } = &self.store.shared.clocks;
        clocks.site_time().is_some_and(|SiteTime { error, .. }| {
            error != error.measured(*rules, clock.machine_time(), clock.now())
        })
    }

    /// Follows the machine's clock now, without waiting for the next sweep.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn take_machine_time(self) -> Result<(), WriteError> {
        while !self.store.run(None, |batch| Ok(batch.follow_machine()?)).await? {}
        Ok(())
    }
}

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
    pub(crate) fn follow_machine(&mut self) -> Result<bool, StorageError> {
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
        self.correct(time)
    }

    /// Once the `time` is checked, the step to it has dealt with the unchecked lifetimes.
    fn forget_unchecked(&mut self, time: SiteTime) -> Result<(), StorageError> {
        if time.is_checked() && self.overlay.meta::<Timestamp>(meta::UNCHECKED_SINCE)?.is_some() {
            self.overlay.delete(Family::Meta, meta::UNCHECKED_SINCE.as_bytes());
        }
        Ok(())
    }

    /// Makes a correction, or else a part of the work for it. Returns whether it is done.
    fn correct(&mut self, time: SiteTime) -> Result<bool, StorageError> {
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
            self.restate(key, old.header.clone(), flags, step.from);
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
            self.restate(key, Header { expires_at, ..old.header.clone() }, flags, step.to);
            // It may be the step back that is wrong.
            if step.to < step.from {
                self.mark_unchecked(set_at.minus(TOLERANCE));
            }
        }
        Ok(true)
    }

    /// Stores a value again under the same version, as of the time `now`.
    fn restate(&mut self, key: &Key, header: Header, flags: LocalFlags, now: Timestamp) {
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
