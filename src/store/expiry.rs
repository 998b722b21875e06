//! The sweep: announces that values have expired, and drops records that have been dead for long.
//!
//! Whether a value has expired depends only on its header and the clock. The sweep marks it for
//! the feed, the counts and the tags of ranges, and takes the mark back if the clock goes back. So
//! a clock that is ahead hides values and loses none. Dropping cannot be undone, which is why one
//! reading of one clock never makes a record old.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::due::Due;
use super::engine::Family;
use super::feed::Cause;
use super::layout::{self, Stored};
use super::write::effects::{Effect, Effects};
use super::write::group::Group;
use super::write::job::Job;
use super::write::replace;
use super::{ReadError, Shared, Store, WriteError};
use crate::model::{Key, Timestamp};

/// How many values one sweep marks, and about how many records and revisions it drops.
pub(super) const SWEEP_MAX: usize = 256;
/// The pause between two sweeps. With [`SWEEP_MAX`] it bounds their share of the writer's time.
const PAUSE: Duration = Duration::from_millis(10);
const PAUSE_FAILED: Duration = Duration::from_secs(5);
/// The longest time between two sweeps.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// How many expired values the counts tell apart from live ones before they are marked.
const DUE_COUNTED_MAX: usize = 10_000;
/// Dead records go in steps of this length, so that all nodes drop the same ones.
const DROP_STEP: Duration = Duration::from_secs(60);
/// A node without other members trusts the earlier of two readings of its clock, this far apart.
const READINGS_APART: Duration = Duration::from_secs(300);

/// What a sweep did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// Values that it marked as expired.
    pub expired: u64,
    /// Dead records that it dropped.
    pub dropped: u64,
    /// Whether more is due.
    pub more: bool,
}

/// An entry of an index by time.
type Timed = (Timestamp, Key, Family);

impl Store {
    /// Does one bounded step of the sweep.
    ///
    /// # Errors
    /// When the node is stopping or storage failed.
    pub async fn sweep(&self) -> Result<Swept, WriteError> {
        self.submit(|reply| Job::Sweep { reply }).await
    }

    /// Sweeps whenever something is due, until `stop`.
    pub async fn keep_swept(self, stop: CancellationToken) {
        let sweeps = async {
            loop {
                tokio::time::sleep(PAUSE).await;
                match self.sweep().await {
                    Ok(Swept { more: true, .. }) => {}
                    Ok(_) => {
                        let wait = self.shared.due().expiry.since(self.shared.now());
                        let earlier = self.shared.due_earlier.notified();
                        let _ = tokio::time::timeout(wait.min(SWEEP_EVERY), earlier).await;
                    }
                    Err(WriteError::ShuttingDown) => return,
                    Err(error) => {
                        tracing::warn!(%error, "cannot sweep dead records; trying again in 5 s");
                        tokio::time::sleep(PAUSE_FAILED).await;
                    }
                }
            }
        };
        stop.run_until_cancelled(sweeps).await;
    }
}

impl Shared {
    pub(super) fn now(&self) -> Timestamp {
        self.clock.now()
    }

    pub(super) fn due(&self) -> MutexGuard<'_, Due> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_due(&self, due: Due) {
        if due.expiry < std::mem::replace(&mut *self.due(), due).expiry {
            self.due_earlier.notify_one();
        }
    }

    /// Whether some marks may disagree with the clock.
    pub(super) fn is_due(&self) -> bool {
        let (due, now) = (*self.due(), self.now());
        due.expiry <= now || due.marked_to.is_none_or(|to| to > now)
    }

    /// How many values have expired and are not marked yet, up to [`DUE_COUNTED_MAX`].
    pub(super) fn count_due(&self) -> Result<u64, WriteError> {
        let from = self.due().expiry;
        Ok(self.timed(Family::Expiry, from, self.now(), DUE_COUNTED_MAX)?.len() as u64)
    }

    /// The first `most` entries of an index in `[from, to]`, as the last commit left them.
    fn timed(
        &self,
        family: Family,
        from: Timestamp,
        to: Timestamp,
        most: usize,
    ) -> Result<Vec<Timed>, WriteError> {
        let mut entries = Vec::new();
        if from > to {
            return Ok(entries);
        }
        let [from, to] = [from.micros(), to.micros() + 1].map(u64::to_be_bytes);
        let scanned = self.engine.scan(family, &from, Some(&to), &mut |entry, _| {
            if let Some((at, key)) = layout::split_instant(entry) {
                entries.extend(Key::from_bytes(key).map(|key| (at, key, family)));
            }
            if entries.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        scanned.map_err(|error| WriteError::Failed(error.into()))?;
        Ok(entries)
    }
}

pub(super) fn sweep(group: &mut Group<'_>) -> Result<Swept, WriteError> {
    let mut swept = Swept::default();
    mark(group, &mut swept)?;
    drop_dead(group, &mut swept)?;
    Ok(swept)
}

/// Makes the marks agree with the clock.
fn mark(group: &mut Group<'_>, swept: &mut Swept) -> Result<(), WriteError> {
    let (shared, now, due) = (group.shared, group.now, group.follows.due);
    let soon = now.plus(SWEEP_EVERY);
    let mut expired = shared.timed(Family::Expiry, due.expiry, soon, SWEEP_MAX + 1)?;
    let count = expired.partition_point(|(at, ..)| *at <= now).min(SWEEP_MAX);
    let next = expired.split_off(count).first().map(|(at, ..)| *at);
    let marked_to = group.follows.due.marked_to.take().unwrap_or(Timestamp::MAX);
    let mut revived = shared.timed(Family::Expired, now.next(), marked_to, SWEEP_MAX)?;
    // the last timestamp has no next one
    revived.retain(|(at, ..)| *at > now);
    for entry @ (_, key, family) in expired.iter().chain(&revived) {
        let Some(mut stored) = listed(group, entry)? else { continue };
        stored.marks.expired = *family == Family::Expiry;
        swept.expired += u64::from(stored.marks.expired);
        let cause = if stored.marks.expired { Cause::Expiry } else { Cause::Revival };
        let mut effects = Effects::default();
        effects.announce(key, &stored.header, cause);
        effects.push(Effect::PutRecord { key: key.clone(), stored: Box::new(stored) });
        group.run(|_| Ok(((), effects)))?;
    }
    group.follows.due.expiry = next.unwrap_or(soon);
    group.follows.due.marked_to = (revived.len() < SWEEP_MAX).then_some(now);
    swept.more = revived.len() == SWEEP_MAX || next.is_some_and(|at| at <= now);
    Ok(())
}

/// Drops the oldest dead records, if they are old enough or take too much room.
fn drop_dead(group: &mut Group<'_>, swept: &mut Swept) -> Result<(), WriteError> {
    let (shared, rules) = (group.shared, &group.shared.rules);
    if !rules.is_plausible(group.now) {
        return Ok(());
    }
    let age = age_clock(group);
    let step = Timestamp::ZERO.plus(rules.tombstones_kept.min(DROP_STEP)).micros().max(1);
    let old = Timestamp::saturating(age.minus(rules.tombstones_kept).micros() / step * step);
    let is_crowded =
        |group: &mut Group<'_>| group.stamps().totals.dead_bytes > rules.dead_bytes_max;
    let to = if is_crowded(group) { Timestamp::MAX } else { old };
    // by the clock of a peer, a value that expired more recently may still be live
    let expired_to = to.min(age.minus(rules.clock_drift_max));
    let (mut dead, mut due) = (Vec::new(), group.follows.due);
    for (family, to) in [(Family::Tombstones, to), (Family::Expired, expired_to)] {
        let start = due.start(family);
        let found = shared.timed(family, *start, to, SWEEP_MAX + 1)?;
        *start = found.last().map_or(to.next().max(*start), |(at, ..)| *at);
        dead.extend(found);
    }
    dead.sort_unstable();
    let mut work = 0;
    for entry @ (at, key, family) in &dead {
        let goes = *at <= old || is_crowded(group);
        if !goes || work >= SWEEP_MAX as u64 {
            swept.more |= goes;
            due.add(*family, *at);
        } else if let Some(stored) = listed(group, entry)? {
            work += group.run(|view| {
                let mut effects = Effects::default();
                let dropped = replace::drop_record(view, key, &stored, &mut effects);
                Ok((dropped.map_err(WriteError::Failed)?, effects))
            })?;
            swept.dropped += 1;
        }
    }
    group.follows.due = due;
    Ok(())
}

/// The time by which the age of dead records is judged.
fn age_clock(group: &mut Group<'_>) -> Timestamp {
    let (now, instant, high) =
        (group.now, group.shared.clock.instant(), group.stamps().totals.high);
    let due = &mut group.follows.due;
    let (shown, at) = *due.reading.get_or_insert((now, instant));
    if instant - at >= READINGS_APART {
        (due.trusted, due.reading) = (shown.min(now), Some((now, instant)));
    }
    now.min(if group.shared.others.load(Ordering::Relaxed) { high } else { due.trusted })
}

/// The record that an entry lists. An entry that lists none is removed.
fn listed(group: &mut Group<'_>, (at, key, family): &Timed) -> Result<Option<Stored>, WriteError> {
    match group.run(|view| Ok((view.current(key), Effects::default())))? {
        Ok(Some(current)) if current.stored.index() == Some((*family, *at)) => {
            return Ok(Some(current.stored));
        }
        Ok(_) => group.delete(*family, &layout::expiry_key(*at, key))?,
        // it must not keep the others from being swept
        Err(error @ ReadError::Damaged { .. }) => {
            tracing::error!(%error, "cannot sweep a record; run `kvs verify`");
        }
        Err(error) => return Err(WriteError::Failed(error)),
    }
    Ok(None)
}
