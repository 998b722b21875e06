//! Which unknown ends of a log's runs this member has told a consumer of.
//!
//! An acknowledgement names only entries. Its member may know of a run that the consumer's page did
//! not, and must not take that run's gap for told.

use std::collections::BTreeMap;
use std::time::Duration;

/// The most ends that are remembered. Any other is closed by its first acknowledgement.
const ENDS_MAX: usize = 100_000;
/// A consumer that reads on another member has had a page with the gap after this long.
const TOLD_ELSEWHERE_AFTER: Duration = Duration::from_secs(600);
const KEPT: Duration = Duration::from_secs(86_400);

/// For each writer's hash and run, the uptime from which the run's end counts as told.
#[derive(Default)]
pub(crate) struct RunEnds {
    told_from: BTreeMap<([u8; 32], u64), Duration>,
    purged_at: Duration,
}

impl RunEnds {
    /// Notes that a page has the gap at the end of this run.
    pub(crate) fn tell(&mut self, writer: &str, run: u64, uptime: Duration) {
        self.note(writer, run, uptime, uptime);
    }

    /// Notes that an acknowledgement has passed the end of this run. Returns whether it may close it.
    pub(crate) fn pass(&mut self, writer: &str, run: u64, uptime: Duration) -> bool {
        self.note(writer, run, uptime, uptime + TOLD_ELSEWHERE_AFTER)
    }

    /// Returns whether the end counts as told by now.
    fn note(&mut self, writer: &str, run: u64, uptime: Duration, told_from: Duration) -> bool {
        if uptime > self.purged_at + KEPT {
            self.told_from.retain(|_, from| *from + KEPT > uptime);
            self.purged_at = uptime;
        }
        let name = (*blake3::hash(writer.as_bytes()).as_bytes(), run);
        if self.told_from.len() >= ENDS_MAX && !self.told_from.contains_key(&name) {
            return true;
        }
        let from = self.told_from.entry(name).or_insert(told_from);
        *from = told_from.min(*from);
        *from <= uptime
    }
}
