//! Sets a site's time from its hub's clock or its machine's.

use std::time::Duration;

use super::SiteSide;
use crate::clocks::site_time::TOLERANCE;
use crate::clocks::trust::extrapolate;
use crate::clocks::{ClockReading, ClockState, SiteTime};
use crate::types::WriteError;

/// How long a call of [`SiteSide::keep_hub_time`] lasts.
const HUB_TIME_KEPT: Duration = Duration::from_secs(2);

impl SiteSide<'_> {
    /// Follows a hub whose clock was at or up to `uncertainty` past this `reading`.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn sync_to_hub_clock(
        self,
        reading: ClockReading,
        uncertainty: Duration,
    ) -> Result<(), WriteError> {
        let clocks = &self.store.shared.clocks;
        let Some(old) = clocks.site_time() else { return Ok(()) };
        self.keep_hub_time();
        let (now, earliest) = (clocks.clock.now(), extrapolate(reading, clocks.clock.instant()));
        let right = now.clamp(earliest, earliest.plus(uncertainty));
        let error = old.error.measured(clocks.rules, clocks.clock.machine_time(), right);
        let is_known = old == SiteTime::by_hub(old.started_at, error);
        if (is_known && right.distance(now) < TOLERANCE) || !clocks.rules.is_plausible(right) {
            return Ok(());
        }
        let time = SiteTime::by_hub(right.minus(clocks.uptime()), error);
        while !self.store.run(None, move |batch| Ok(batch.correct_time(time)?)).await? {}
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

    /// Whether the machine's clock has been set since the last [`Self::sync_to_hub_clock`].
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
    pub async fn sync_to_machine_clock(self) -> Result<(), WriteError> {
        while !self.store.run(None, |batch| Ok(batch.sync_to_machine_clock()?)).await? {}
        Ok(())
    }
}
