//! Bounds on what the nodes' clocks permit.

use std::time::Duration;

use kvs_core::model::{Header, Key, Timestamp};
use tokio::time::Instant;

use super::disks::Made;
use super::{Audit, id};
use crate::clock::is_plausible;
use crate::disk::Commit;

/// Maximum delay between a clock check and the commit, allowing for a paused node.
const UNDER_WAY_MAX: Duration = Duration::from_secs(30);

/// Maximum error that network delays add to a clock check.
const BLUR: Duration = Duration::from_secs(1);

impl Audit {
    /// Returns the latest time that two clocks could have agreed on by `at`.
    pub(super) fn shared_time(&self, at: Instant) -> Timestamp {
        let mut times: Vec<_> = self.clocks.iter().map(|clock| clock.furthest(at)).collect();
        times.sort_unstable();
        times[times.len() - 2].plus(self.rules.clock_drift_max + BLUR)
    }

    /// Returns whether the node may take it for certain that `time` has been reached.
    pub(super) fn has_lasted(&self, commit: &Commit, time: Timestamp) -> bool {
        let own = &self.clocks[commit.slot];
        let skew_us = own.skew_for(time, commit.at);
        // A disk that was copied from another node brings along what that one has seen.
        let clocks =
            if self.disk(commit.slot) == 0 { std::slice::from_ref(own) } else { &self.clocks };
        let lasted: Duration = clocks.iter().map(|it| it.time_ahead(skew_us, commit.at)).sum();
        let is_alone = self.taken(commit.slot) == Timestamp::ZERO;
        time <= commit.now
            && (is_alone || time <= self.shared_time(commit.at))
            && lasted >= self.rules.tombstones_kept
    }

    /// Returns the write that set the lifetime of `header`, as it was before any restamping.
    pub(super) fn first_lifetime_setter(&self, header: &Header) -> &Made {
        let mut made = &self.writes[&id(self.lifetime_setter(header))];
        while let Some(first) = made.replaced.filter(|_| made.is_restamp) {
            made = &self.writes[&id(self.lifetime_setter(&self.writes[&first].header))];
        }
        made
    }

    /// Returns whether as much real time has passed as the client asked for.
    pub(super) fn has_had_its_lifetime(&self, commit: &Commit, header: &Header) -> bool {
        let made = self.first_lifetime_setter(header);
        let lifetime = made.header.expires_at.unwrap_or_default().since(made.now);
        commit.at - made.at + BLUR >= lifetime || !is_plausible(made.now)
    }

    /// Returns the write that set the lifetime of `header`, which may only have kept it.
    pub(super) fn lifetime_setter<'a>(&'a self, header: &'a Header) -> &'a Header {
        let line = std::iter::successors(Some(header), |write| self.replaced(write));
        line.take_while(|write| write.expires_at == header.expires_at).last().unwrap_or(header)
    }

    /// Checks that restamping `old` as `new` gives a wrong clock no advantage.
    pub(super) fn check_restamp(
        &self,
        commit: &Commit,
        key: &Key,
        old: &Header,
        new: &Header,
    ) -> Result<(), &'static str> {
        let identity =
            |it: &Header| (it.version.uuid, it.origin, it.parent, it.expires_at.is_some());
        if identity(old) != identity(new) || old.content != new.content {
            return Err("changed more than its times");
        }
        let made_at = self.writes[&id(old)].at;
        let really_written = commit.now.minus(commit.at - made_at).plus(2 * BLUR);
        // A disk that lost an earlier restamp has the old record again, beside a later high-water
        // mark.
        let held_since = self.steps(commit.slot, key).last().map_or(made_at, |step| step.at);
        let known = self.shared_time(held_since).max(self.taken(commit.slot).next());
        if new.version < old.version && new.version.timestamp > really_written.max(known) {
            return Err("is dated later than it was written");
        }
        if new.expires_at > old.expires_at {
            return Err("lives longer than it was meant to");
        }
        let setter = &self.writes[&id(self.lifetime_setter(old))];
        let set_at = setter.header.version.timestamp;
        let was_set_in_time = set_at <= commit.now.minus(commit.at - setter.at);
        if was_set_in_time && new.expires_at != old.expires_at {
            return Err("moved a lifetime that no fast clock had set");
        }
        Ok(())
    }

    /// Returns whether a node's clock could have agreed with another shortly before `at`.
    pub(super) fn agreed_lately(&self, slot: usize, at: Instant) -> bool {
        let skews = |slot: usize| self.clocks[slot].skews_within(UNDER_WAY_MAX, at);
        let (own, most) = (skews(slot), self.rules.clock_drift_max + BLUR);
        let mut others = (0..self.clocks.len()).filter(|other| *other != slot).flat_map(skews);
        // A push carries its send time, so a delay makes a fast clock look closer than it is. That
        // never happens with a slow clock.
        let agrees = |own: i64, other: i64| {
            let delay = if other > own { UNDER_WAY_MAX } else { Duration::ZERO };
            Duration::from_micros(own.abs_diff(other)) <= most + delay
        };
        others.any(|other| own.iter().any(|own| agrees(*own, other)))
    }
}
