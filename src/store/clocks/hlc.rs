//! The hybrid logical clock: how writes are timestamped, and how the timestamps and lifetimes from
//! a wrong clock are recognized and corrected. Nothing in this file reads a clock or touches
//! storage.

use std::time::Duration;

use super::horizon::STEP_MIN;
use super::trust::{ClockReading, ClockRules};
use crate::format::{Draft, LocalFlags, NewValue, Stored, Totals};
use kvs_core::model::{Dot, Header, Timestamp, Version};

/// The bounds on the range from which [`Stamps::spread`] draws. A commit and a push take longer than
/// the first.
const SPREAD_MIN: Duration = Duration::from_micros(64);
pub(crate) const SPREAD_MAX: Duration = Duration::from_millis(100);

/// The inputs for the dot and timestamp of the next write.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamps {
    pub totals: Totals,
    /// This process's last write. If `None`, the next write picks a new actor.
    pub last: Option<Dot>,
    /// The value of `last` when a peer's context last ruled out a resumed snapshot.
    pub sure: Option<Dot>,
    /// The most recent peer clock that agreed with the local one.
    pub peer_clock: Option<ClockReading>,
    /// When this process started, according to the first clock that a peer confirmed.
    pub confirmed_start: Option<Timestamp>,
    /// The same according to the fastest clock that has timestamped an unconfirmed write.
    pub fastest_start: Timestamp,
    /// The uptime at which the `GcHorizon` was last brought up to date.
    pub advanced_at: Option<Duration>,
    /// While the high-water mark is far ahead: the greatest timestamp to take from a site, until
    /// this uptime.
    pub site_limit: Option<(Timestamp, Duration)>,
    /// The timestamp of this process's last write.
    pub last_timestamp: Timestamp,
    /// The high-water mark as of the last commit, and the uptime at which it got there.
    pub raised: (Timestamp, Duration),
}

impl Stamps {
    /// How far a write should skip beyond a high-water mark that is ahead of the clock. Otherwise all
    /// nodes that have that mark would give their next writes the same timestamp.
    ///
    /// Nodes adopt each other's marks, so the skips add up. Each is therefore shorter than the time
    /// for which the mark has stood still, and the clock catches up at any load.
    pub(crate) fn spread(&self, uptime: Duration, random: u64) -> Duration {
        let (mark, since) = self.raised;
        if self.totals.high_water == self.last_timestamp {
            return Duration::ZERO;
        }
        let stood = if mark == self.totals.high_water {
            uptime.saturating_sub(since)
        } else {
            Duration::ZERO
        };
        let range = Timestamp::ZERO.plus((stood / 4).clamp(SPREAD_MIN, SPREAD_MAX));
        Duration::from_micros(random % range.micros())
    }
}

impl ClockRules {
    /// Timestamps a write that is made at `time`. It beats the record that it has `replaced`, and
    /// everything that this node has seen and another node may have.
    pub(crate) fn next_timestamp(
        self,
        time: Timestamp,
        replaced: Option<Timestamp>,
        high_water: Timestamp,
    ) -> Timestamp {
        // A timestamp further ahead is either covered by the high-water mark or was never sent to a
        // peer.
        let replaced = replaced.filter(|at| !self.is_far_ahead(*at, time));
        time.max(replaced.unwrap_or_default().max(high_water).next())
    }
}

/// Finds and corrects the *skewed* writes of this node: those that a wrong clock has timestamped.
pub(crate) struct SkewCheck<'a> {
    pub rules: ClockRules,
    pub now: Timestamp,
    /// How long the process has been running, by the monotonic clock.
    pub uptime: Duration,
    pub stamps: &'a Stamps,
}

impl SkewCheck<'_> {
    /// A later timestamp comes from a clock that was ahead, and was never sent to a peer.
    pub(crate) fn present_until(&self) -> Timestamp {
        self.stamps.totals.high_water.next().max(self.rules.fastest(self.now))
    }

    /// Whether some records may have to be restamped: they lie in the future, or the clock has been
    /// set back since it timestamped them.
    pub(crate) fn has_skewed_writes(&self) -> bool {
        self.stamps.totals.latest > self.present_until()
            || self.rules.is_far_ahead(self.stamps.fastest_start.plus(self.uptime), self.now)
    }

    /// Whether a fast clock has set the timestamp or the lifetime of this record.
    pub(crate) fn is_skewed(&self, header: &Header, flags: LocalFlags) -> bool {
        self.has_wrong_timestamp(header, flags) || self.has_wrong_end(header, flags)
    }

    /// When this process started, according to the present clock.
    pub(crate) fn started_at(&self) -> Timestamp {
        self.now.minus(self.uptime)
    }

    /// Whether this process made the write. Only then do the uptimes in its flags mean anything.
    pub(crate) fn is_fresh(&self, write: &Header) -> bool {
        self.stamps.last.is_some_and(|last| last.actor == write.dot.actor)
    }

    /// Converts an uptime from the flags of `write` to the present clock, if this process made it.
    fn by_present_clock(&self, write: &Header, uptime: Option<Duration>) -> Option<Timestamp> {
        if self.is_fresh(write) { Some(self.started_at().plus(uptime?)) } else { None }
    }

    /// Whether the clock that gave a write the timestamp `at` was ahead, and no peer can have that
    /// write. `error` is how far ahead it was, if that is known.
    fn was_ahead(&self, at: Timestamp, error: Option<Duration>) -> bool {
        at > self.present_until()
            || (at > self.stamps.totals.high_water.next() && error > Some(self.rules.drift_max))
    }

    fn has_wrong_timestamp(&self, header: &Header, flags: LocalFlags) -> bool {
        let at = header.version.timestamp;
        let right = self.by_present_clock(header, flags.written_after);
        self.was_ahead(at, right.map(|right| at.since(right)))
    }

    fn has_wrong_end(&self, header: &Header, flags: LocalFlags) -> bool {
        let Some(end) = header.expires_at else { return false };
        let set_at = flags.lifetime_set_at.unwrap_or(header.version.timestamp);
        let right = self.by_present_clock(header, flags.ends_after);
        self.was_ahead(set_at, right.map(|right| end.since(right)))
    }

    /// Corrects whichever of a record's timestamp and lifetime was set by a fast clock.
    pub(crate) fn backdate(&self, old: &Stored) -> Draft {
        let totals = self.stamps.totals;
        let timestamp = if self.has_wrong_timestamp(&old.header, old.flags) {
            // After a restart the real time is unknown, and any later guess could beat a later
            // write.
            self.by_present_clock(&old.header, old.flags.written_after).unwrap_or(Timestamp::ZERO)
        } else {
            // Only the lifetime moves. The version must rise, in case a peer has the old record.
            old.header.version.timestamp.next()
        };
        let timestamp = timestamp.max(totals.high_water.next());

        // The record stays unconfirmed, so that it does not raise the high-water mark for the next
        // one.
        let mut flags = LocalFlags { unconfirmed: true, ..old.flags };
        let mut expires_at = old.header.expires_at;
        if let Some(end) = &mut expires_at
            && self.has_wrong_end(&old.header, old.flags)
        {
            let left = match self.by_present_clock(&old.header, flags.ends_after) {
                Some(right) => right.since(self.now),
                None => end.since(totals.known_time()),
            };
            // An expired value must also look expired to a peer whose clock is slightly behind.
            *end = if left.is_zero() { timestamp.min(self.now) } else { self.now.plus(left) };
            flags.lifetime_set_at = None;
        }
        flags.expired = expires_at.is_some_and(|end| end <= self.now);
        flags.ends_early &= !flags.expired;

        // Keep the dot and the origin. A copy of this disk may restamp the same write much later,
        // and peers must still recognize it as one they have replaced or deleted.
        let header = Header {
            version: Version { timestamp, ..old.header.version },
            expires_at,
            ..old.header.clone()
        };
        Draft { header, value: NewValue::Restamped, flags }
    }

    /// The uptime at which a value's lifetime ends, if this process set it.
    fn monotonic_end(&self, stored: &Stored) -> Option<Duration> {
        if self.is_fresh(&stored.header) { stored.flags.ends_after } else { None }
    }

    /// Whether this process saw the value's lifetime pass. It is then dead whatever the clock
    /// shows.
    pub(crate) fn has_had_its_lifetime(&self, stored: &Stored) -> bool {
        self.monotonic_end(stored).is_some_and(|end| end <= self.uptime + STEP_MIN)
    }

    /// Whether an expired local value got its lifetime from a slow clock that has been corrected.
    pub(crate) fn was_cut_short(&self, stored: &Stored) -> bool {
        if stored.flags.ends_early {
            // While the clock is still behind the write, the value has had its full lifetime.
            return !self.rules.is_far_ahead(stored.header.version.timestamp, self.now);
        }
        let Some(end) = self.monotonic_end(stored) else { return false };
        let Some(expires_at) = stored.header.expires_at else { return false };
        // A clock that jumps ahead after a peer has confirmed it is probably wrong now, and only
        // hides the value.
        let started_at = self.stamps.confirmed_start.unwrap_or(self.started_at());
        !self.has_had_its_lifetime(stored)
            && self.rules.is_far_ahead(started_at.plus(end), expires_at)
    }
}
