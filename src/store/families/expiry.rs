//! Three indexes by time, and the sweep that announces expiry and drops old dead records.
//!
//! | family | lists | ordered by |
//! |---|---|---|
//! | `expiry` | values with a lifetime that are not marked as expired | `expires_at` |
//! | `expired` | values marked as expired | `expires_at` |
//! | `tombstones` | deleted keys | time of deletion |
//!
//! Whether a value has expired depends only on its header and the clock. The sweep marks an expired
//! value for the feed, the counts and range tags, and clears the mark if the clock goes back. A
//! fast clock therefore hides values but never loses them. Dropping a record is permanent, so that
//! decision uses the [GC horizon](crate::Clocks::gc_horizon) instead.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::check::Check;
use super::feed::Cause;
use super::overlay::Overlay;
use super::stored::Stored;
use super::{WriteBatch, history, scan_while};
use crate::engine::Family;
use crate::{Causal, Maintenance, Shared, StorageError, WriteError};
use kvs_core::model::{Content, Key, Timestamp};

/// The most values that one sweep marks, and roughly the most records and revisions it drops.
pub(crate) const SWEEP_MAX: usize = 256;
/// The pause between sweeps. Together with [`SWEEP_MAX`], it limits their share of the writer's
/// time.
const PAUSE: Duration = Duration::from_millis(10);
const PAUSE_FAILED: Duration = Duration::from_secs(5);
/// The longest interval between sweeps.
const SWEEP_EVERY: Duration = Duration::from_secs(1);
const DUE_COUNTED_MAX: usize = 10_000;

/// Returns the key of an entry in any of the three indexes.
#[must_use]
pub(crate) fn expiry_key(at: Timestamp, key: &Key) -> Vec<u8> {
    [&at.micros().to_be_bytes(), key.as_bytes()].concat()
}

fn split_key(entry: &[u8]) -> Option<(Timestamp, &[u8])> {
    let (at, key) = entry.split_first_chunk()?;
    Some((Timestamp::new(u64::from_be_bytes(*at)).ok()?, key))
}

type IndexEntry = (Timestamp, Key, Family);

impl Stored {
    /// The index that lists this record, if any, and the time it is listed under.
    pub(crate) fn index(&self) -> Option<(Family, Timestamp)> {
        if self.header.content == Content::Tombstone {
            return Some((Family::Tombstones, self.header.version.timestamp));
        }
        let family = if self.flags.expired { Family::Expired } else { Family::Expiry };
        Some((family, self.header.expires_at?))
    }

    /// Whether the value has expired but the sweep has not marked it yet.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        !self.flags.expired && self.header.expires_at.is_some_and(|at| at <= now)
    }
}

/// The sweep's position in each index. Scanning from the start would have to skip the engine's
/// deletion markers every time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    // Lower bounds for the entries of each index.
    pub expiry: Timestamp,
    expired: Timestamp,
    tombstones: Timestamp,
    /// An upper bound for the expiry times of marked values, if known.
    marked_to: Option<Timestamp>,
    /// Where [`drop_outlived`] continues in the `expired` index.
    outlived: Timestamp,
}

impl Due {
    fn start(&mut self, family: Family) -> &mut Timestamp {
        match family {
            Family::Expiry => &mut self.expiry,
            Family::Expired => &mut self.expired,
            _ => &mut self.tombstones,
        }
    }

    /// Moves the position back, if necessary, to include an entry.
    pub(crate) fn add(&mut self, family: Family, at: Timestamp) {
        let start = self.start(family);
        *start = at.min(*start);
        if family == Family::Expired {
            self.marked_to = self.marked_to.map(|to| to.max(at));
            self.outlived = self.outlived.min(at);
        }
    }
}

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

impl Maintenance {
    /// Runs one bounded step of the sweep.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub(crate) async fn sweep(&self) -> Result<Swept, WriteError> {
        let job = self.store.run(Some("sweep"), |batch| {
            let mut swept = Swept::default();
            if !batch.follow_machine()? {
                return Ok(Swept { more: true, ..swept });
            }
            batch.advance_horizon();
            // This must precede the marking, or values that expired by a fast clock would be revived.
            if batch.is_confirmed && !batch.restamp_skewed()? {
                return Ok(Swept { more: true, ..swept });
            }
            mark_expired(batch, &mut swept)?;
            drop_dead(batch, &mut swept)?;
            Ok(swept)
        });
        job.await
    }

    /// Drops the earlier revisions of all dead records, and returns how many keys had any.
    pub(crate) async fn drop_dead_histories(&self) -> Result<u64, WriteError> {
        let mut dropped = 0;
        for family in [Family::Tombstones, Family::Expired] {
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let step = self
                    .store
                    .run(Some("sweep"), move |batch| Ok(drop_histories(batch, family, &from)?));
                let (keys, rest) = step.await?;
                dropped += keys;
                next = rest;
            }
        }
        Ok(dropped)
    }

    /// Sweeps whenever something is due, until `stop` is cancelled.
    pub async fn run_gc(self, stop: CancellationToken) {
        let sweeps = async {
            tokio::time::sleep(PAUSE).await;
            loop {
                match self.sweep().await {
                    Ok(Swept { more: true, .. }) => tokio::time::sleep(PAUSE).await,
                    Ok(_) => {
                        let wait = self
                            .store
                            .shared
                            .cached_meta()
                            .due
                            .expiry
                            .since(self.store.shared.now());
                        let due = async {
                            let earlier = self.store.shared.due_earlier.notified();
                            let _ = tokio::time::timeout(wait, earlier).await;
                            tokio::time::sleep(PAUSE).await;
                        };
                        let tick = self.store.shared.clock.until_tick(SWEEP_EVERY);
                        let _ = tokio::time::timeout(tick, due).await;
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
    /// Whether any expiry marks may be out of date.
    pub(crate) fn is_due(&self) -> bool {
        let now = self.now();
        let next_expiry = self.cached_meta().due.expiry;
        next_expiry <= now || self.may_revive(now)
    }

    /// Whether a value that is marked as expired may be live at `now`.
    pub(crate) fn may_revive(&self, now: Timestamp) -> bool {
        self.cached_meta().due.marked_to.is_none_or(|to| to > now)
    }

    /// Counts expired values that are not marked yet, up to [`DUE_COUNTED_MAX`].
    pub(crate) fn count_due(&self) -> Result<u64, StorageError> {
        let from = self.cached_meta().due.expiry;
        let due = self.read_index(Family::Expiry, from, self.now(), DUE_COUNTED_MAX)?;
        Ok(due.iter().filter(|(_, key, _)| !key.is_internal()).count() as u64)
    }

    /// Returns the first `limit` committed entries in `from..=to`.
    fn read_index(
        &self,
        family: Family,
        from: Timestamp,
        to: Timestamp,
        limit: usize,
    ) -> Result<Vec<IndexEntry>, StorageError> {
        let mut entries = Vec::new();
        if from <= to {
            let [from, to] = [from.micros(), to.micros() + 1].map(u64::to_be_bytes);
            scan_while(self.engine.as_ref(), family, &from, Some(&to), |entry, _| {
                if let Some((at, key)) = split_key(entry) {
                    entries.extend(Key::from_bytes(key).map(|key| (at, key, family)));
                }
                Ok(entries.len() < limit)
            })?;
        }
        Ok(entries)
    }
}

impl WriteBatch<'_> {
    /// Announces the expiry of a value that is being replaced before the sweep reached it, so that
    /// watchers still see both events.
    pub(super) fn announce_missed_expiry(&mut self, key: &Key, stored: &Stored) {
        if stored.is_due(self.now) {
            self.announce_expiry(key, stored);
        }
    }

    /// Announces an expiry, and reports the write as lost if a clock correction cut it short.
    fn announce_expiry(&mut self, key: &Key, stored: &Stored) {
        if self.skew_check().was_cut_short(stored) || self.was_cut_short_on_site(stored) {
            self.report(key, stored, None, Causal::Unknown);
        }
        self.announce(key, &stored.header, Cause::Expiry);
    }

    fn due(&mut self) -> &mut Due {
        &mut self.pending.cached_meta.due
    }
}

/// Sets and clears expiry marks to match the clock.
fn mark_expired(batch: &mut WriteBatch<'_>, swept: &mut Swept) -> Result<(), StorageError> {
    let shared = batch.shared;
    let now = batch.now;
    let from = batch.due().expiry;
    let soon = now.plus(SWEEP_EVERY);
    let mut expired = shared.read_index(Family::Expiry, from, soon, SWEEP_MAX + 1)?;
    let count = expired.partition_point(|(at, ..)| *at <= now).min(SWEEP_MAX);
    let next = expired.split_off(count).first().map(|(at, ..)| *at);
    let marked_to = batch.due().marked_to.take().unwrap_or(Timestamp::MAX);
    let mut revived = shared.read_index(Family::Expired, now.next(), marked_to, SWEEP_MAX)?;
    // `next()` saturates at the maximum timestamp.
    revived.retain(|(at, ..)| *at > now);
    for entry @ (_, key, family) in expired.iter().chain(&revived) {
        let Some(mut stored) = listed(batch, entry)?.map(Arc::unwrap_or_clone) else { continue };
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
fn is_in_the_way(batch: &WriteBatch<'_>) -> bool {
    batch.pending.stamps.totals.dead_bytes > batch.shared.disk().headroom
}

/// Drops the oldest dead records if they are old enough or use too much space.
fn drop_dead(batch: &mut WriteBatch<'_>, swept: &mut Swept) -> Result<(), StorageError> {
    let settings = &batch.shared.settings;
    if batch.shared.clocks.error(batch.clock).is_some() {
        return Ok(());
    }
    let horizon = batch.totals().horizon;
    let cutoff = horizon.cutoff(settings.tombstones_kept);
    // A value that expired more recently may still be live by a peer's clock.
    let expired_everywhere = batch.shared.clocks.rules.slowest(horizon.time);
    let mut to = cutoff;
    let mut work = 0;
    if is_over_limit(batch) || is_in_the_way(batch) {
        to = Timestamp::MAX;
        work = drop_outlived(batch, expired_everywhere.next(), swept)?;
    }
    let mut dead = Vec::new();
    let mut due = *batch.due();
    for (family, to) in [(Family::Tombstones, to), (Family::Expired, to.min(expired_everywhere))] {
        let start = due.start(family);
        let found = batch.shared.read_index(family, *start, to, SWEEP_MAX + 1)?;
        *start = found.last().map_or(to.next().max(*start), |(at, ..)| *at);
        dead.extend(found);
    }
    dead.sort_unstable();
    for entry @ (at, key, family) in &dead {
        // Give the peers a moment to receive a tombstone.
        let makes_room = is_in_the_way(batch) && batch.now.since(*at) >= settings.clock_drift_max;
        let should_drop = *at <= cutoff || is_over_limit(batch) || makes_room;
        if !should_drop || work >= SWEEP_MAX {
            swept.more |= should_drop;
            due.add(*family, *at);
        } else if let Some(stored) = listed(batch, entry)? {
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
    let to = if is_in_the_way(batch) { batch.now } else { rules.slowest(batch.now) };
    let from = from.max(batch.due().outlived);
    let found = batch.shared.read_index(Family::Expired, from, to, SWEEP_MAX)?;
    swept.more |= found.len() == SWEEP_MAX;
    let mut work = 0;
    for entry @ (at, key, _) in &found {
        if work >= SWEEP_MAX || !(is_over_limit(batch) || is_in_the_way(batch)) {
            batch.due().outlived = *at;
            swept.more |= work >= SWEEP_MAX;
            break;
        }
        if let Some(stored) = listed(batch, entry)?
            && batch.skew_check().has_had_its_lifetime(&stored)
        {
            work += drop_record(batch, key, &stored, swept)?;
        }
        // A transaction gives many values the same end, so more of them may follow.
        batch.due().outlived = if work > 0 { *at } else { at.next() };
    }
    Ok(work)
}

/// Drops a dead record, and returns how many entries that removed.
fn drop_record(
    batch: &mut WriteBatch<'_>,
    key: &Key,
    stored: &Stored,
    swept: &mut Swept,
) -> Result<usize, StorageError> {
    // A sync session removes such a record later.
    if batch.keeps_dead(key, stored)? || batch.follows_gap(key, &stored.header) {
        return Ok(0);
    }
    if is_in_the_way(batch) {
        batch.shared.disk().has_garbage = true;
    }
    // `remove` reads revisions that may have large values, and an error there would fail the
    // whole batch. One bad disk block must not stop values from ever being marked.
    if stored.revisions.large > 0 {
        history::find_version(&mut batch.overlay, key, stored, |_| false)?;
    }
    batch.remove(key, stored);
    swept.dropped += 1;
    batch.pending.collected += 1;
    Ok(1 + usize::from(stored.revisions.count))
}

/// Drops the histories of the next records in an index. Returns how many there were and where
/// to continue.
fn drop_histories(
    batch: &mut WriteBatch<'_>,
    family: Family,
    from: &[u8],
) -> Result<(u64, Option<Vec<u8>>), StorageError> {
    let mut entries = Vec::new();
    scan_while(batch.shared.engine.as_ref(), family, from, None, |entry, _| {
        entries.push(entry.to_vec());
        Ok(entries.len() <= SWEEP_MAX)
    })?;
    let next = if entries.len() > SWEEP_MAX { entries.pop() } else { None };
    let mut dropped = 0;
    for (at, key) in entries.iter().filter_map(|entry| split_key(entry)) {
        let Ok(key) = Key::from_bytes(key) else { continue };
        let stored = listed(batch, &(at, key.clone(), family))?;
        if let Some(stored) = stored.filter(|stored| stored.revisions.count > 0) {
            let revisions = history::drop_history(&mut batch.overlay, &key, &stored);
            batch.set_record(&key, Some(Stored { revisions, ..Arc::unwrap_or_clone(stored) }));
            dropped += 1;
        }
    }
    Ok((dropped, next))
}

/// Returns the record that an index entry points to, or deletes the entry if it is stale.
fn listed(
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

pub(super) fn update_indexes(
    overlay: &mut Overlay<'_>,
    key: &Key,
    old: Option<&Stored>,
    new: Option<&Stored>,
) {
    if let Some((family, at)) = old.and_then(Stored::index) {
        overlay.delete(family, &expiry_key(at, key));
    }
    if let Some((family, at)) = new.and_then(Stored::index) {
        overlay.put(family, &expiry_key(at, key), &[]);
    }
}

/// Checks that every entry of an index points to a matching record.
pub(crate) fn verify(check: &mut Check<'_>, family: Family) -> Result<(), StorageError> {
    const ADVICE: &str = "no action is needed; the node drops the entry when it becomes due";
    check.each(family, &[], None, |check, entry, _| {
        let Some((at, key)) = split_key(entry) else {
            check.found(family, entry, "malformed index key", ADVICE);
            return Ok(());
        };
        match check.engine.get(Family::Records, key)?.map(|raw| Stored::decode_for(key, &raw)) {
            // The records pass reports this.
            Some(Err(_)) => {}
            Some(Ok(stored)) if stored.index() == Some((family, at)) => {
                check.done.expiring += u64::from(family == Family::Expiry);
            }
            _ => check.found(family, key, &format!("stale entry for {}", at.rfc3339()), ADVICE),
        }
        Ok(())
    })
}

/// Checks that a record is listed in its index.
pub(crate) fn verify_record(check: &mut Check<'_>, key: &Key, stored: &Stored) {
    const ADVICE: &str = "reads are correct, but the sweep skips the key until it is written again";
    let Some((family, at)) = stored.index() else { return };
    let problem = match check.engine.get(family, &expiry_key(at, key)) {
        Ok(Some(_)) => return,
        Ok(None) => format!("the index entry for {} is missing", at.rfc3339()),
        Err(error) => error.to_string(),
    };
    check.found(family, key.as_bytes(), &problem, ADVICE);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::key;
    use crate::verify::tests::{filled, plant, stored};

    #[tokio::test]
    async fn verify_finds_missing_and_stale_index_entries() {
        let (engine, _) = filled().await;
        for (family, name) in
            [(Family::Expiry, "expires"), (Family::Expired, "swept"), (Family::Tombstones, "a/b")]
        {
            let (_, at) = stored(&engine, name).index().unwrap();
            let expected = [(family.name(), name)];
            plant(&engine, family, &expiry_key(at, &key(name)), None, &expected);
            plant(&engine, family, &expiry_key(at.next(), &key(name)), Some(b""), &expected);
        }
        let mut marked = stored(&engine, "expires");
        marked.flags.expired = true;
        let expected = [
            ("expiry", "expires"),
            ("expired", "expires"),
            ("feed", "expires"),
            ("meta", "totals"),
        ];
        plant(&engine, Family::Records, b"expires", Some(&marked.encode()), &expected);
    }
}
