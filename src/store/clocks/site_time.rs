//! The rules for a site's time. Its machine may have no clock battery and no NTP. Nothing in this
//! file reads a clock or touches storage.
//!
//! A site starts from the last time that it knew, and counts what passes, sleep included. Only a
//! *correction* makes its time step: to its hub's time or, while it is offline, to its machine's.
//! "Why a site's values get their lifetime" in `src/design/sites.md` has the reason for each rule.

use std::time::Duration;

use super::horizon::STEP_MIN;
use super::trust::ClockRules;
use kvs_core::model::Timestamp;

/// A site saves its time at least this often, so that it knows when it was stopped.
pub(crate) const SAVE_EVERY: Duration = Duration::from_secs(120);
/// A clock that stands still without power seems to gain up to this much across a stop:
/// [`SAVE_EVERY`], plus the time to shut down and to boot.
const REBOOT_MAX: Duration = Duration::from_secs(300);
/// A board without a battery saves its clock hourly, so it can lose this much in one power cut.
const LOSS_MIN: Duration = Duration::from_secs(3600);
/// A clock that falls back further than this is taken to have been corrected.
const LOSS_MAX: Duration = Duration::from_secs(86_400);

/// A smaller difference from the hub is not worth a correction.
pub(crate) const TOLERANCE: Duration = Duration::from_millis(50);

/// How the machine's clock compared with the last hub's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MachineError {
    /// How far it was ahead, as a clock in local time is.
    pub ahead: Duration,
    /// The two clocks agreed.
    pub was_right: bool,
}

impl MachineError {
    /// Compares the clocks again, and ignores noise.
    pub(crate) fn measured(self, rules: ClockRules, machine: Timestamp, hub: Timestamp) -> Self {
        Self { was_right: rules.are_close(hub, machine), ..self.ahead_by(machine.since(hub)) }
    }

    fn ahead_by(self, ahead: Duration) -> Self {
        if ahead.abs_diff(self.ahead) < STEP_MIN { self } else { Self { ahead, ..self } }
    }
}

/// What a site knows about the time.
///
/// Each time in its fields and arguments is as of the start of this process, so it stays the same
/// while time passes. Add the uptime to get the present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SiteTime {
    /// The time that the site goes by.
    pub started_at: Timestamp,
    /// The hub's time, or else the last time of the previous process.
    pub known: Timestamp,
    /// The last hub's time, plus all that the site has counted since. It leaves out downtime.
    pub certain: Timestamp,
    pub error: MachineError,
    /// Whether this process has had the time from a hub.
    pub has_met_hub: bool,
}

impl SiteTime {
    /// The time of a new process. It is never earlier than `known`, because a step back needs a
    /// commit that moves the lifetimes along.
    pub(super) fn start(
        rules: ClockRules,
        known: Timestamp,
        certain: Timestamp,
        error: MachineError,
        machine: Timestamp,
    ) -> Self {
        let time = Self { started_at: known, known, certain, error, has_met_hub: false };
        Self { started_at: time.or_later(rules, machine), ..time }
    }

    /// The time of a site that has just read its hub's clock.
    pub(crate) fn by_hub(hub: Timestamp, error: MachineError) -> Self {
        Self { started_at: hub, known: hub, certain: hub, error, has_met_hub: true }
    }

    /// The time of an offline site, given what its `machine` shows.
    pub(crate) fn by_machine(mut self, rules: ClockRules, machine: Timestamp) -> Self {
        if rules.is_plausible(machine) {
            // A fast clock that is set back is less fast afterwards.
            let is_behind = rules.is_far_ahead(self.started_at, machine);
            let ahead_max = machine.since(if is_behind { self.certain } else { self.started_at });
            self.error = self.error.ahead_by(self.error.ahead.min(ahead_max));
            if self.is_taken_back(rules, machine) {
                self.known = self.certain.max(machine.minus(self.error.ahead));
            }
        }
        let started_at = self.or_later(rules, machine);
        if started_at.distance(self.started_at) >= STEP_MIN {
            self.started_at = started_at;
        }
        self
    }

    /// The known time, or the machine's if that is later and plausible.
    fn or_later(self, rules: ClockRules, machine: Timestamp) -> Timestamp {
        let machine = machine.minus(self.error.ahead);
        if rules.is_plausible(machine) { self.known.max(machine) } else { self.known }
    }

    /// Whether a `machine` that is behind the known time has been corrected, rather than lost time.
    fn is_taken_back(self, rules: ClockRules, machine: Timestamp) -> bool {
        // Between the two limits, it has to undo most of what the site has only from the machine.
        let loss_max = (self.known.since(self.certain) / 2).clamp(LOSS_MIN, LOSS_MAX);
        !rules.is_far_ahead(self.certain, machine) && self.known.since(machine) > loss_max
    }

    /// Whether this time includes the last downtime. A clock that has advanced across a stop either
    /// has a battery or has been set.
    pub(crate) fn is_checked(self) -> bool {
        let has_advanced = self.started_at.since(self.known) > REBOOT_MAX;
        self.has_met_hub || (has_advanced && self.error.was_right)
    }
}

/// The lifetime of a value that this site has written.
#[derive(Clone, Copy)]
pub(crate) struct OwnLifetime {
    pub set_at: Timestamp,
    pub end: Timestamp,
    /// This process has set it.
    pub is_fresh: bool,
    /// No hub can have the value.
    pub is_private: bool,
    /// No hub has acknowledged the value.
    pub is_unsent: bool,
}

/// What a correction does to a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Remedy {
    /// Its end moves by the same step.
    Move,
    /// It is reported when it expires.
    Report,
}

/// A step of a site's time, in a correction or across a stop.
#[derive(Clone, Copy)]
pub(crate) struct Step {
    pub from: Timestamp,
    pub to: Timestamp,
}

impl Step {
    pub(crate) fn moved(self, time: Timestamp) -> Timestamp {
        self.to.plus(time.since(self.from)).minus(self.from.since(time))
    }

    /// Decides what a correction does to a lifetime.
    pub(crate) fn remedy(self, rules: ClockRules, lifetime: OwnLifetime) -> Option<Remedy> {
        let Self { from, to } = self;
        // It has ended by both times. Any other has to move back with the time, or it would return.
        if lifetime.end <= from.min(to) {
            return None;
        }
        let is_from_future = to < from && rules.is_far_ahead(lifetime.set_at, to);
        // After a restart, a large step forward may be time that has passed while the power was off.
        let is_known_error = lifetime.is_fresh || rules.are_close(from, to) || is_from_future;
        if is_known_error && lifetime.is_private {
            return Some(Remedy::Move);
        }
        (lifetime.is_unsent && rules.is_far_ahead(to, from)).then_some(Remedy::Report)
    }

    /// Whether it passes the `end` of a lifetime that was not about to end anyway.
    pub(crate) fn skips(self, rules: ClockRules, end: Timestamp) -> bool {
        rules.is_far_ahead(end, self.from) && end <= self.to
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: i64 = 60;
    const HOUR: i64 = 60 * MINUTE;
    const DAY: i64 = 24 * HOUR;
    const RIGHT: MachineError = MachineError { ahead: Duration::ZERO, was_right: true };

    /// Counts seconds from the site's last contact with a hub.
    fn at(seconds: i64) -> Timestamp {
        Timestamp::saturating((1_800_000_000 + seconds).unsigned_abs() * 1_000_000)
    }

    fn rules() -> ClockRules {
        ClockRules { drift_max: Duration::from_secs(60), earliest: at(-365 * DAY) }
    }

    fn restart(error: MachineError, machine: Timestamp) -> SiteTime {
        SiteTime::start(rules(), at(0), at(0), error, machine)
    }

    #[test]
    fn a_restart_counts_the_downtime_only_if_the_machine_knows_it() {
        let local_time = RIGHT.measured(rules(), at(2 * HOUR), at(0));
        for (machine, error, clock, time, is_checked) in [
            ("has a battery", RIGHT, at(DAY), at(DAY), true),
            ("stands still without power", RIGHT, at(MINUTE), at(MINUTE), false),
            ("saves its clock hourly", RIGHT, at(-HOUR), at(0), false),
            ("starts in 1970", RIGHT, Timestamp::saturating(0), at(0), false),
            ("keeps local time", local_time, at(DAY + 2 * HOUR), at(DAY), false),
        ] {
            let site = restart(error, clock);
            assert_eq!((site.started_at, site.is_checked()), (time, is_checked), "{machine}");
        }
    }

    #[test]
    fn an_offline_site_follows_a_correction_but_not_a_clock_that_loses_time() {
        let fast = SiteTime::start(rules(), at(30 * DAY), at(0), RIGHT, at(30 * DAY));
        assert_eq!(fast.by_machine(rules(), at(HOUR)).started_at, at(HOUR));
        assert_eq!(fast.by_machine(rules(), at(30 * DAY - HOUR)).started_at, at(30 * DAY));
        // No clock can take back what a hub has said.
        assert_eq!(restart(RIGHT, at(0)).by_machine(rules(), at(-2 * DAY)).started_at, at(0));
    }

    #[test]
    fn a_correction_moves_only_the_lifetimes_that_no_hub_can_have() {
        let step = Step { from: at(0), to: at(DAY) };
        let fresh = OwnLifetime {
            set_at: at(0),
            end: at(HOUR),
            is_fresh: true,
            is_private: true,
            is_unsent: true,
        };
        let remedy = |lifetime| step.remedy(rules(), lifetime);
        assert!(remedy(fresh) == Some(Remedy::Move));
        assert_eq!(step.moved(fresh.end), at(DAY + HOUR));
        assert!(remedy(OwnLifetime { end: at(-1), ..fresh }).is_none());
        // The day may really have passed while the power was off.
        assert!(remedy(OwnLifetime { is_fresh: false, ..fresh }) == Some(Remedy::Report));
        assert!(remedy(OwnLifetime { is_private: false, is_unsent: false, ..fresh }).is_none());
    }
}
