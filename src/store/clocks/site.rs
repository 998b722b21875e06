//! A site's own time. Its machine may have no clock battery and no NTP.
//!
//! It starts from the last time that it knew, and counts what passes, sleep included. Only a
//! *correction* makes it step: to its hub's time or, until it has met a hub, to its machine's. Each
//! correction keeps what is left of a lifetime, or has the value reported. "Why a site's values get
//! their lifetime" in `src/DESIGN.md` has the rules.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use super::batch::RESTAMPED_MAX;
use super::horizon::STEP_MIN;
use super::trust::{ClockReading, ClockRules, advanced};
use super::{ClockState, DOWNTIME_MAX};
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

/// What this process knows about its time.
pub(super) struct SiteTime {
    /// The last time of the process before it, and its own first one.
    known: Timestamp,
    started_at: Timestamp,
    /// What [`meta::UNCHECKED_SINCE`] was at the start.
    unchecked_since: Option<Timestamp>,
    is_from_hub: AtomicBool,
    /// See [`meta::MACHINE_AHEAD`].
    machine_ahead: Mutex<Duration>,
}

/// A step of a site's time. It takes effect with the commit that has adapted the lifetimes.
#[derive(Clone, Copy)]
pub(crate) struct Correction {
    /// When this process started, by the new time.
    started_at: Timestamp,
    /// Set if that time is a hub's: how far the machine's clock is ahead of it.
    machine_ahead: Option<Duration>,
}

impl Correction {
    fn is_from_hub(self) -> bool {
        self.machine_ahead.is_some()
    }
}

/// What a correction does to a value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Remedy {
    /// Its end moves by the same step.
    Move,
    /// It is reported when it expires.
    Report,
}

impl SiteTime {
    pub(super) fn start(
        engine: &dyn Engine,
        clock: &Clock,
        rules: ClockRules,
        saved: &Totals,
    ) -> Result<Self, StorageError> {
        let ahead = meta::get(engine, meta::MACHINE_AHEAD)?.unwrap_or_default();
        let machine = machine_time(clock, rules, ahead);
        // The machine can take back a jump of months. A board without a battery loses less than that.
        let is_taken_back = |from: &Timestamp| {
            machine.is_some_and(|now| *from <= now && saved.clock.since(now) > DOWNTIME_MAX)
        };
        let known = saved.before_jump.filter(is_taken_back).unwrap_or(saved.clock);
        let started_at = known.max(machine.unwrap_or_default());
        if rules.is_plausible(started_at) {
            clock.set(started_at);
        }
        let unchecked_since = meta::get(engine, meta::UNCHECKED_SINCE)?;
        Ok(Self {
            known,
            started_at,
            unchecked_since,
            is_from_hub: false.into(),
            machine_ahead: ahead.into(),
        })
    }
}

/// What the machine's clock shows, less what it is known to be `ahead`, if that is plausible.
fn machine_time(clock: &Clock, rules: ClockRules, ahead: Duration) -> Option<Timestamp> {
    Some(clock.machine_time().minus(ahead)).filter(|it| rules.is_plausible(*it))
}

impl ClockState {
    pub(crate) fn publish(&self, Correction { started_at, machine_ahead }: Correction) {
        self.clock.set(started_at.plus(self.uptime()));
        if let Some((site, ahead)) = self.site.as_ref().zip(machine_ahead) {
            *site.machine_ahead.lock() = ahead;
            site.is_from_hub.store(true, Relaxed);
            *self.baseline.lock() = (self.clock.now(), self.clock.instant());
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
        let (now, earliest) = (clocks.clock.now(), advanced(reading, clocks.clock.instant()));
        let right = now.clamp(earliest, earliest.plus(uncertainty));
        let ahead = clocks.clock.machine_time().since(right);
        let is_known = clocks.site.as_ref().is_some_and(|it| {
            it.is_from_hub.load(Relaxed) && it.machine_ahead.lock().abs_diff(ahead) < STEP_MIN
        });
        if (is_known && right.distance(now) < TOLERANCE) || !clocks.rules.is_plausible(right) {
            return Ok(());
        }
        let correction =
            Correction { started_at: right.minus(clocks.uptime()), machine_ahead: Some(ahead) };
        while !self.store.run(None, move |batch| Ok(batch.correct(correction)?)).await? {}
        if !clocks.rules.are_close(right, now) {
            let seconds = right.distance(now).as_secs();
            tracing::warn!("this site's clock was off by {seconds} s; using the hub's time");
        }
        Ok(())
    }
}

impl<'a> WriteBatch<'a> {
    /// Returns `None` unless this is a site that has yet to get its time from a hub.
    fn unchecked_time(&self) -> Option<&'a SiteTime> {
        let has_just_got_it = self.pending.correction.is_some_and(Correction::is_from_hub);
        self.shared
            .clocks
            .site
            .as_ref()
            .filter(|it| !it.is_from_hub.load(Relaxed) && !has_just_got_it)
    }

    /// Call this for each local write that sets a lifetime.
    pub(crate) fn note_lifetime(&mut self) {
        if let Some(site) = self.unchecked_time()
            && self.overlay.get_or_fail(Family::Meta, meta::UNCHECKED_SINCE.as_bytes()).is_none()
        {
            self.overlay.put_meta(meta::UNCHECKED_SINCE, &site.known);
        }
    }

    /// Follows a step of the machine's clock, while that is the best that a site has. Returns `false`
    /// if it has to be called again.
    pub(crate) fn follow_machine(&mut self) -> Result<bool, StorageError> {
        let ClockState { rules, clock, .. } = &self.shared.clocks;
        let Some(site) = self.unchecked_time() else { return self.note_machine_step() };
        let machine = machine_time(clock, *rules, *site.machine_ahead.lock());
        let uptime = self.shared.clocks.uptime();
        let started_at = site.known.max(machine.unwrap_or_default().minus(uptime));
        let right = started_at.plus(self.uptime);
        if !rules.is_plausible(right) {
            return Ok(true);
        }
        if right.distance(self.clock) >= STEP_MIN
            && !self.correct(Correction { started_at, machine_ahead: None })?
        {
            return Ok(false);
        }
        // Otherwise the next start would repeat a jump that has been taken back.
        if rules.is_far_ahead(self.totals().clock, right) {
            self.totals().clock = right;
            self.pending.stores_totals = true;
        }
        Ok(true)
    }

    /// With a hub's time, a site ignores a step of its machine's clock. Its next start has to as well.
    fn note_machine_step(&mut self) -> Result<bool, StorageError> {
        let ClockState { clock, site, .. } = &self.shared.clocks;
        let ahead = clock.machine_time().since(clock.now());
        let has_stepped =
            site.as_ref().is_some_and(|it| it.machine_ahead.lock().abs_diff(ahead) >= STEP_MIN);
        if !has_stepped || self.pending.correction.is_some() {
            return Ok(true);
        }
        let started_at = self.clock.minus(self.uptime);
        self.correct(Correction { started_at, machine_ahead: Some(ahead) })
    }

    /// Makes a correction, or else a part of the work for it. Returns whether it is done.
    fn correct(&mut self, correction: Correction) -> Result<bool, StorageError> {
        let (from, to) = (self.now, correction.started_at.plus(self.uptime));
        let Totals { latest, high_water, .. } = *self.totals();
        let unchecked_since = self.overlay.meta(meta::UNCHECKED_SINCE)?;
        let stored_ahead = self.overlay.meta(meta::MACHINE_AHEAD)?.unwrap_or_default();
        let may_affect_values =
            latest > high_water || self.shared.clocks.rules.is_far_ahead(to, from);
        if may_affect_values && to.distance(from) >= TOLERANCE {
            let find = |batch: &Self, wanted| {
                batch.find_keys(RESTAMPED_MAX, |header, flags| {
                    batch.remedy(header, flags, to, unchecked_since) == Some(wanted)
                })
            };
            let doomed = find(self, Remedy::Report)?;
            for key in &doomed {
                let Some(old) = self.current(key)? else { continue };
                let flags = LocalFlags { ends_early: true, ..old.flags };
                self.restate(key, old.header.clone(), flags, from);
            }
            if doomed.len() >= RESTAMPED_MAX {
                return Ok(false);
            }
            // This cannot be spread over commits. Any others expire early, and are reported then.
            for key in &find(self, Remedy::Move)? {
                let Some(old) = self.current(key)? else { continue };
                let moved = |end: Timestamp| to.plus(end.since(from)).minus(from.since(end));
                let header =
                    Header { expires_at: old.header.expires_at.map(moved), ..old.header.clone() };
                // Otherwise restamping would take the lifetime for one of the old clock, and move it again.
                let lifetime_set_at = Some(moved(old.lifetime_set_at()));
                self.restate(key, header, LocalFlags { lifetime_set_at, ..old.flags }, to);
            }
        }
        (self.clock, self.now) = (to, to);
        self.pending.correction = Some(correction);
        let totals = self.totals();
        totals.clock = totals.clock.max(to);
        let had_jumped = correction.is_from_hub() && totals.before_jump.take().is_some();
        self.pending.stores_totals |= had_jumped || to.distance(from) >= STEP_MIN;
        if let Some(ahead) = correction.machine_ahead {
            if unchecked_since.is_some() {
                self.overlay.delete(Family::Meta, meta::UNCHECKED_SINCE.as_bytes());
            }
            if ahead.abs_diff(stored_ahead) >= STEP_MIN {
                self.overlay.put_meta(meta::MACHINE_AHEAD, &ahead);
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

    /// Decides what a step from the present time `to` another does to a record.
    fn remedy(
        &self,
        header: &Header,
        flags: LocalFlags,
        to: Timestamp,
        unchecked_since: Option<Timestamp>,
    ) -> Option<Remedy> {
        let (rules, high_water) = (self.shared.clocks.rules, self.pending.stamps.totals.high_water);
        let end = header.expires_at.filter(|_| self.is_local(header))?;
        let set_at = flags.lifetime_set_at.unwrap_or(header.version.timestamp);
        // A value that has expired must not return when the time goes back.
        if end <= self.now.min(to) {
            return None;
        }
        let is_fresh = self.skew_check().is_fresh(header) && flags.ends_after.is_some();
        let is_unchecked = unchecked_since.is_some_and(|since| set_at > since);
        // After a restart, a large step may be time that has really passed while the power was off.
        let is_known_error = is_fresh || (is_unchecked && rules.are_close(to, self.now));
        if is_known_error && flags.unconfirmed && set_at > high_water {
            return Some(Remedy::Move);
        }
        let may_be_early = is_unchecked || (is_fresh && self.has_seen(header.dot));
        (may_be_early && !flags.ends_early && rules.is_far_ahead(to, self.now))
            .then_some(Remedy::Report)
    }

    /// Whether a value has ended while this site was stopped, by a clock that may have been set
    /// meanwhile. One that was about to end anyway does not count.
    pub(crate) fn has_ended_by_start(&self, stored: &Stored) -> bool {
        let ClockState { rules, site, .. } = &self.shared.clocks;
        let Some((site, end)) = site.as_ref().zip(stored.header.expires_at) else { return false };
        site.unchecked_since.is_some_and(|since| stored.lifetime_set_at() > since)
            && self.is_local(&stored.header)
            && !self.skew_check().is_fresh(&stored.header)
            && rules.is_far_ahead(end, site.known)
            && end <= site.started_at
    }
}
