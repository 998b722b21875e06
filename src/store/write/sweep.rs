//! The sweep, which announces expiry and drops old dead records.
//!
//! Whether a value has expired depends only on its header and the clock. The sweep marks an expired
//! value for the feed, the counts and range tags, and clears the mark if the clock goes back. A
//! fast clock therefore hides values but never loses them. Dropping a record is permanent, so that
//! decision uses the [GC horizon](crate::Clocks::gc_horizon) instead.
//!
//! Unless space has run out, the sweep stops before the first dead record that may be
//! [held](crate::Holds). The [review](super::review) deals with those from there on.

use std::sync::Arc;
use std::time::Duration;

use crate::batch::WriteBatch;
use crate::clocks::horizon::cutoff;
use crate::engine::{Family, StorageError};
use crate::format::expiry::{expiry_key, read_index, split_key};
use crate::format::{Cause, IndexEntry, Stored, history, scan_while};
use crate::shared::Shared;
use crate::state::Due;
use kvs_core::model::{Key, Timestamp};

/// The most values that one sweep marks, and roughly the most records and revisions it drops.
pub(crate) const SWEEP_MAX: usize = 256;
/// The longest interval between sweeps.
pub(crate) const SWEEP_EVERY: Duration = Duration::from_secs(1);
/// The pause between sweeps. Together with `SWEEP_MAX`, it limits their share of the writer's
/// time.
pub(crate) const SWEEP_PAUSE: Duration = Duration::from_millis(10);

/// The result of one sweep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Swept {
    /// Values marked as expired.
    pub expired: u64,
    /// Dead records dropped.
    pub dropped: u64,
    /// Whether there is more to do right away.
    pub more: bool,
}

/// Sets and clears expiry marks to match the clock.
pub(crate) fn mark_expired(
    batch: &mut WriteBatch<'_>,
    swept: &mut Swept,
) -> Result<(), StorageError> {
    let shared = batch.shared;
    let now = batch.now;
    let from = batch.due().expiry;
    let soon = now.plus(SWEEP_EVERY);
    let mut expired = read_index(&*shared.engine, Family::Expiry, from, soon, SWEEP_MAX + 1)?;
    let count = expired.partition_point(|(at, ..)| *at <= now).min(SWEEP_MAX);
    let next = expired.split_off(count).first().map(|(at, ..)| *at);
    let marked_to = batch.due().marked_to.take().unwrap_or(Timestamp::MAX);
    let mut revived =
        read_index(&*shared.engine, Family::Expired, now.next(), marked_to, SWEEP_MAX)?;
    // `next()` saturates at the maximum timestamp.
    revived.retain(|(at, ..)| *at > now);
    for entry @ (_, key, family) in expired.iter().chain(&revived) {
        let Some(mut stored) = indexed_record(batch, entry)?.map(Arc::unwrap_or_clone) else {
            continue;
        };
        if *family == Family::Expiry {
            batch.announce_expiry(key, &stored);
            stored.flags.ends_early = false;
            swept.expired += 1;
        } else {
            batch.announce(key, &stored.header, Cause::Revival);
        }
        stored.flags.expired = *family == Family::Expiry;
        batch.set_record(key, Some(stored));
    }
    batch.due().expiry = next.unwrap_or(soon);
    batch.due().marked_to = (revived.len() < SWEEP_MAX).then_some(now);
    swept.more = revived.len() == SWEEP_MAX || next.is_some_and(|at| at <= now);
    Ok(())
}

fn is_over_limit(batch: &WriteBatch<'_>) -> bool {
    batch.pending.stamps.totals.dead_bytes > batch.shared.settings.dead_bytes_max
}

/// Whether dead records have to make room, so that live ones are not refused.
fn needs_disk_space(batch: &WriteBatch<'_>) -> bool {
    batch.pending.stamps.totals.dead_bytes > batch.shared.disk().headroom
}

/// Whether the dead records take four fifths of their room.
pub(crate) fn is_near_limit(shared: &Shared, dead_bytes: u64) -> bool {
    dead_bytes > shared.settings.dead_bytes_max.min(shared.disk().headroom) / 5 * 4
}

/// Drops the oldest dead records if they are old enough or use too much space.
pub(crate) fn drop_dead(batch: &mut WriteBatch<'_>, swept: &mut Swept) -> Result<(), StorageError> {
    let settings = &batch.shared.settings;
    if batch.shared.clocks.error(batch.clock).is_some() {
        return Ok(());
    }
    let horizon = batch.totals().horizon;
    let unheld = batch.shared.holds.lock().earliest().minus(Duration::from_micros(1));
    let cutoff = cutoff(&horizon, settings.tombstones_kept).min(unheld);
    // A value that expired more recently may still be live by a peer's clock.
    let expired_everywhere = batch.shared.clocks.rules.slowest(horizon.time);
    let mut to = cutoff;
    let mut work = 0;
    if is_over_limit(batch) || needs_disk_space(batch) {
        to = Timestamp::MAX;
        work = drop_outlived(batch, expired_everywhere.next(), swept)?;
    }
    let mut dead = Vec::new();
    let mut due = *batch.due();
    for (family, to) in [(Family::Tombstones, to), (Family::Expired, to.min(expired_everywhere))] {
        let start = due.start(family);
        let found = read_index(&*batch.shared.engine, family, *start, to, SWEEP_MAX + 1)?;
        *start = found.last().map_or(to.next().max(*start), |(at, ..)| *at);
        dead.extend(found);
    }
    dead.sort_unstable();
    for entry @ (at, key, family) in &dead {
        // Give the peers a moment to receive a tombstone.
        let makes_room =
            needs_disk_space(batch) && batch.now.since(*at) >= settings.clock_drift_max;
        let should_drop = *at <= cutoff || is_over_limit(batch) || makes_room;
        if !should_drop || work >= SWEEP_MAX {
            swept.more |= should_drop;
            due.add(*family, *at);
        } else if let Some(stored) = indexed_record(batch, entry)? {
            work += drop_record(batch, key, &stored, swept)?;
        }
    }
    *batch.due() = Due { outlived: batch.due().outlived, ..due };
    Ok(())
}

/// Makes room with the values that expired at `from` or later, as far as this process saw their
/// lifetime pass. The others are left to their origin. Returns the work done.
fn drop_outlived(
    batch: &mut WriteBatch<'_>,
    from: Timestamp,
    swept: &mut Swept,
) -> Result<usize, StorageError> {
    let rules = batch.shared.clocks.rules;
    let to = if needs_disk_space(batch) { batch.now } else { rules.slowest(batch.now) };
    let from = from.max(batch.due().outlived);
    let found = read_index(&*batch.shared.engine, Family::Expired, from, to, SWEEP_MAX)?;
    swept.more |= found.len() == SWEEP_MAX;
    let mut work = 0;
    for entry @ (at, key, _) in &found {
        if work >= SWEEP_MAX || !(is_over_limit(batch) || needs_disk_space(batch)) {
            batch.due().outlived = *at;
            swept.more |= work >= SWEEP_MAX;
            break;
        }
        if let Some(stored) = indexed_record(batch, entry)?
            && batch.skew_check().has_had_its_lifetime(&stored)
        {
            work += drop_record(batch, key, &stored, swept)?;
        }
        // A transaction gives many values the same end, so more of them may follow.
        batch.due().outlived = if work > 0 { *at } else { at.next() };
    }
    Ok(work)
}

/// Whether a recovery is under way, in which only a tombstone may show that a vote is outdated.
fn is_founding(batch: &WriteBatch<'_>) -> bool {
    let config = batch.shared.votes.view().config;
    config.exists() && !config.is_founded() && !config.voters.is_empty()
}

/// Drops a dead record, and returns how many entries that removed.
pub(super) fn drop_record(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    stored: &Stored,
    swept: &mut Swept,
) -> Result<usize, StorageError> {
    // A sync session removes such a record later.
    if batch.must_keep_dead_record(key, stored)?
        || batch.is_after_gap(key, &stored.header)
        || (key.is_strong() && is_founding(batch))
    {
        return Ok(0);
    }
    if needs_disk_space(batch) {
        batch.shared.disk().has_garbage = true;
    }
    // `remove` reads revisions that may have large values, and an error there would fail the
    // whole batch. One bad disk block must not stop values from ever being marked.
    if stored.revisions.large > 0 {
        history::find_version(&mut batch.overlay, key, stored, |_| false)?;
    }
    let holds = batch.shared.holds.lock().clone();
    let is_held = stored.index().is_some_and(|(_, at)| holds.needs(key, at));
    batch.pending.held_dropped += u64::from(is_held);
    batch.remove(key, stored);
    swept.dropped += 1;
    batch.pending.collected += 1;
    Ok(1 + usize::from(stored.revisions.count))
}

/// Drops the histories of the next records in an index. Returns how many there were and where
/// to continue.
pub(crate) fn drop_histories(
    batch: &mut WriteBatch<'_>,
    family: Family,
    from: &[u8],
) -> Result<(u64, Option<Vec<u8>>), StorageError> {
    let (entries, next) = next_entries(batch, family, from)?;
    let mut dropped = 0;
    for entry @ (_, key, _) in &entries {
        if let Some(stored) = indexed_record(batch, entry)? {
            dropped += u64::from(drop_history(batch, key, stored));
        }
    }
    Ok((dropped, next))
}

/// Drops the earlier revisions of a record. Returns whether it had any.
pub(super) fn drop_history(batch: &mut WriteBatch<'_>, key: &Key, stored: Arc<Stored>) -> bool {
    if stored.revisions.count == 0 {
        return false;
    }
    let revisions = history::drop_history(&mut batch.overlay, key, &stored);
    batch.set_record(key, Some(Stored { revisions, ..Arc::unwrap_or_clone(stored) }));
    true
}

/// Returns one step's entries of an index, and where the next step begins.
pub(super) fn next_entries(
    batch: &WriteBatch<'_>,
    family: Family,
    from: &[u8],
) -> Result<(Vec<IndexEntry>, Option<Vec<u8>>), StorageError> {
    let mut entries = Vec::new();
    scan_while(batch.shared.engine.as_ref(), family, from, None, |entry, _| {
        entries.push(entry.to_vec());
        Ok(entries.len() <= SWEEP_MAX)
    })?;
    let next = if entries.len() > SWEEP_MAX { entries.pop() } else { None };
    let entries = entries.iter().filter_map(|entry| split_key(entry));
    let entries = entries.filter_map(|(at, key)| Some((at, Key::from_bytes(key).ok()?, family)));
    Ok((entries.collect(), next))
}

/// Returns the record that an index entry points to, or deletes the entry if it is stale.
pub(super) fn indexed_record(
    batch: &mut WriteBatch<'_>,
    (at, key, family): &IndexEntry,
) -> Result<Option<Arc<Stored>>, StorageError> {
    match batch.current(key) {
        Ok(Some(stored)) if stored.index() == Some((*family, *at)) => return Ok(Some(stored)),
        Ok(_) => batch.overlay.delete(*family, &expiry_key(*at, key)),
        // One damaged record must not block the sweep.
        Err(error) if error.is_damage() => {
            tracing::error!(%error, "cannot sweep a record; run `kvs verify`");
        }
        Err(error) => return Err(error),
    }
    Ok(None)
}
