//! The current record of each key, and values too large to store inline.
//!
//! | column family | key | value |
//! |---|---|---|
//! | `records` | key | a [`Stored`] record |
//! | `values` | key, NUL, value name | the value of exactly one record or revision |
//!
//! Callers only say which record to store. History, indexes, the causal context and the change
//! feed are all derived from it here.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::check::{Check, HARMLESS, REPAIR};
use super::commits::CommitMarker;
use super::context::{self, Totals};
use super::feed::Cause;
use super::overlay::Overlay;
use super::stored::{Body, LocalFlags, Stored, Touched, ValueName, matches_content, value_name};
use super::{WriteBatch, expiry, history, scan_while};
use crate::engine::{Engine, Family};
use crate::sites::quota;
use crate::{StorageError, checked_key, missing_value};
use kvs_core::model::{Content, Header, Key};
use kvs_core::proto::merkle::Sum;

/// Returns the key of a large value. NUL is a safe separator because keys cannot contain it.
#[must_use]
pub fn blob_key(key: &Key, name: &ValueName) -> Vec<u8> {
    [key.as_bytes(), &[0], name].concat()
}

/// Returns the key that a [`blob_key`] was made from.
pub(crate) fn owner_of(blob_key: &[u8]) -> &[u8] {
    blob_key.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// A key's record at the start of a batch and now.
pub(crate) struct RecordSlot {
    pub before: Option<Arc<Stored>>,
    pub now: Option<Arc<Stored>>,
    /// The encoding of `now`, reused for the history and the cache.
    pub raw: Option<Bytes>,
    is_written: bool,
    /// Whether the key is in the read set that the commit validates.
    is_expected: bool,
}

/// A record that has been accepted but not yet stored.
pub(crate) struct Draft {
    pub header: Header,
    pub value: NewValue,
    pub flags: LocalFlags,
}

pub(crate) enum NewValue {
    /// Empty for a tombstone.
    Bytes(Bytes),
    /// Keep the current value; only its lifetime changes.
    Touched,
    /// Keep the current value; this is the same write with a corrected dot or timestamp.
    Restamped,
}

impl WriteBatch<'_> {
    /// Returns the record of `key`, live or dead. A key must be read before it is written.
    pub(crate) fn current(&mut self, key: &Key) -> Result<Option<Arc<Stored>>, StorageError> {
        if let Some(slot) = self.pending.records.get(key) {
            return Ok(slot.now.clone());
        }
        let raw = match self.shared.recent.get(key) {
            Some(raw) => Some(raw),
            None => self.shared.engine.get(Family::Records, key.as_bytes())?,
        };
        self.overlay.bytes += raw.as_ref().map_or(0, Bytes::len);
        let now = match &raw {
            Some(raw) => Some(Arc::new(Stored::decode_for(key.as_bytes(), raw)?)),
            None => None,
        };
        let slot = RecordSlot {
            before: now.clone(),
            now: now.clone(),
            raw,
            is_written: false,
            is_expected: false,
        };
        self.pending.records.insert(key.clone(), slot);
        Ok(now)
    }

    /// Has the engine check at the commit that `key` still has the record that was read. A swap then
    /// does not have to trust the cache.
    pub(crate) fn expect_unchanged(&mut self, key: &Key) {
        let slot = self.slot(key);
        if !slot.is_written && !std::mem::replace(&mut slot.is_expected, true) {
            let expected = (Family::Records, key.as_bytes().to_vec(), slot.raw.clone());
            self.overlay.changes.expected.push(expected);
        }
    }

    pub(crate) fn live(&mut self, key: &Key) -> Result<Option<Arc<Stored>>, StorageError> {
        Ok(self.current(key)?.filter(|stored| stored.is_live(self.now)))
    }

    pub(crate) fn value(&mut self, key: &Key, stored: &Stored) -> Result<Bytes, StorageError> {
        match &stored.body {
            Body::Inline(value) => Ok(value.clone()),
            Body::Apart(name) => {
                let value = match self.shared.recent.value(key, &stored.header.content) {
                    Some(cached) => Some(cached),
                    None => self.overlay.get(Family::Values, &blob_key(key, name))?,
                };
                self.overlay.bytes += value.as_ref().map_or(0, Bytes::len);
                value.ok_or_else(|| missing_value(key))
            }
        }
    }

    /// Stores a write made on this node. `kind` is its name in the audit log.
    pub(crate) fn put_local(&mut self, key: &Key, draft: Draft, kind: &'static str) {
        self.audit(kind, key, draft.header.version);
        self.use_dot(draft.header.dot);
        if draft.flags.ends_after.is_some() {
            self.note_lifetime();
        }
        if let Some(uptime) = draft.flags.written_after {
            // This is the process's start time by the present clock. If it ever moves back, the clock
            // was ahead.
            let fastest = &mut self.pending.stamps.fastest_start;
            *fastest = draft.header.version.timestamp.minus(uptime).max(*fastest);
        }
        self.put(key, draft, Cause::Client);
    }

    /// Replaces the record of `key` and announces the change.
    pub(crate) fn put(&mut self, key: &Key, Draft { header, value, flags }: Draft, cause: Cause) {
        let old = self.slot(key).now.clone();
        if let Some(old) = &old {
            self.announce_missed_expiry(key, old);
        }
        let old_raw = self.slot(key).raw.take();
        // The old dot of a restamped write may also belong to another write, which peers must not
        // skip.
        let replaced = if matches!(value, NewValue::Restamped) { None } else { old.as_ref() };
        let is_touch = matches!(value, NewValue::Touched);
        let is_pushed =
            cause == Cause::Client && !flags.unconfirmed && self.shared.settings.is_small(&header);
        let pushed = match &value {
            _ if !is_pushed => None,
            // Copy, or the feed would keep the entire request buffer alive.
            NewValue::Bytes(value) => Some(Bytes::copy_from_slice(value)),
            _ => old.as_ref().and_then(|old| self.value(key, old).ok()),
        };
        let is_delete_on_full_disk =
            header.content == Content::Tombstone && self.shared.require_space().is_err();
        let (revisions, touched, body) = match (value, old.as_deref()) {
            // Copying deleted values to the history would use up what is left of the disk.
            (NewValue::Bytes(value), Some(old)) if is_delete_on_full_disk => {
                drop_value(&mut self.overlay, key, old);
                (history::drop_history(&mut self.overlay, key, old), None, Body::Inline(value))
            }
            (NewValue::Bytes(value), old) => {
                // Pick the name first, so that it can't collide with a revision dropped below.
                let body = self.put_value(key, &header, value);
                let depth = self.shared.settings.history_depth;
                let kept = old.zip(old_raw).map(|(old, raw)| {
                    history::push_revision(&mut self.overlay, key, old, raw, depth)
                });
                (kept.unwrap_or_default(), None, body)
            }
            (NewValue::Touched, Some(old)) => {
                assert_eq!(old.header.content, header.content, "a touch must keep the value");
                let times = 1 + old.touched.map_or(0, |touched| touched.times);
                let touched = Touched { times, written_at: old.written_at() };
                (old.revisions, Some(touched), old.body.clone())
            }
            (NewValue::Restamped, Some(old)) => (old.revisions, old.touched, old.body.clone()),
            (NewValue::Touched | NewValue::Restamped, None) => unreachable!("{key} has no value"),
        };
        let mut change = self.next_change(key, &header, cause);
        change.replaced = replaced.map(|old| old.header.dot);
        // A write may be restamped until a peer has confirmed this node's clock. So replication has to
        // read it from the store, which checks it against the clock's high-water mark.
        if !flags.unconfirmed {
            change.is_touch = is_touch;
            change.body = pushed;
        }
        self.pending.feed.push(change);
        self.set_record(key, Some(Stored { header, flags, revisions, touched, body }));
    }

    /// Removes the current record with its value and history, leaving no tombstone.
    pub(crate) fn remove(&mut self, key: &Key, current: &Stored) {
        self.announce_missed_expiry(key, current);
        drop_value(&mut self.overlay, key, current);
        history::drop_history(&mut self.overlay, key, current);
        self.set_record(key, None);
    }

    /// Marks a record that is about to be replaced, so that the history shows it as superseded.
    pub(super) fn mark_superseded(&mut self, key: &Key, current: &Stored) {
        let flags = LocalFlags { superseded: true, ..current.flags };
        self.slot(key).raw = Some(Stored { flags, ..current.clone() }.encode());
    }

    /// Writes or deletes the entry itself, and updates everything derived from it.
    pub(super) fn set_record(&mut self, key: &Key, mut new: Option<Stored>) {
        let old = self.slot(key).now.take();
        if let Err(error) =
            quota::charge(self.shared, &mut self.overlay, key, old.as_deref(), new.as_mut())
        {
            self.overlay.fail(error);
        }
        let raw = new.as_ref().map(Stored::encode);
        let new = new.map(Arc::new);
        self.overlay.set(Family::Records, key.as_bytes().to_vec(), raw.clone());
        let slot = self.slot(key);
        slot.raw = raw;
        slot.is_written = true;
        slot.now.clone_from(&new);
        if key.is_strong()
            && let Some(new) = &new
        {
            self.shared.votes.index(key, &new.header);
        }
        self.update_context(key, old.as_deref(), new.as_deref());
        expiry::update_indexes(&mut self.overlay, key, old.as_deref(), new.as_deref());
    }

    fn slot(&mut self, key: &Key) -> &mut RecordSlot {
        let slot = self.pending.records.get_mut(key);
        slot.unwrap_or_else(|| unreachable!("{key} must be read before it is written"))
    }

    fn put_value(&mut self, key: &Key, header: &Header, value: Bytes) -> Body {
        if value.len() < self.shared.settings.blob_threshold_bytes {
            return Body::Inline(value);
        }
        let mut name = value_name(header);
        // A machine resumed from a snapshot can receive a record twice, and the first copy may
        // still be in the history.
        if self.slot(key).now.is_some()
            && self.overlay.get_or_fail(Family::Values, &blob_key(key, &name)).is_some()
        {
            name = self.shared.clock.random();
        }
        self.overlay.value_bytes.0 += value.len() as u64;
        self.overlay.set(Family::Values, blob_key(key, &name), Some(value));
        Body::Apart(name)
    }

    pub(super) fn finish_records(&mut self) {
        self.pending.records.retain(|_, slot| slot.is_written);
        for slot in self.pending.records.values() {
            let Some(stored) = &slot.now else { continue };
            let is_same = |old: &Stored| {
                let flags = LocalFlags { charge: old.flags.charge, ..stored.flags };
                (&old.header, old.flags) == (&stored.header, flags)
            };
            assert!(
                !self.pending.feed.is_empty() || slot.before.as_deref().is_some_and(is_same),
                "a record changed without a feed entry"
            );
            // This comes last because a sweep in the same batch cannot see new index entries and
            // may have moved past them.
            if let Some((family, at)) = stored.index() {
                self.pending.cached_meta.due.add(family, at);
            }
        }
    }
}

pub(super) fn drop_value(overlay: &mut Overlay<'_>, key: &Key, stored: &Stored) {
    if let Body::Apart(name) = &stored.body {
        overlay.value_bytes.1 += stored.header.content.size();
        overlay.delete(Family::Values, &blob_key(key, name));
    }
}

/// Whether there is a record with a value, even an expired one.
pub(crate) fn has_value(record: Option<&Stored>) -> bool {
    record.is_some_and(|stored| stored.header.content != Content::Tombstone)
}

/// Reads the value of a record or revision, and checks it against its hash.
pub(crate) fn read_value(
    engine: &dyn Engine,
    key: &Key,
    stored: &Stored,
) -> Result<Bytes, StorageError> {
    let value = match &stored.body {
        Body::Inline(value) => Some(value.clone()),
        Body::Apart(name) => engine.get(Family::Values, &blob_key(key, name))?,
    };
    value.filter(|it| matches_content(&stored.header.content, it)).ok_or_else(|| missing_value(key))
}

/// Limits on one chunk of [`verify`], which bound its memory use.
const CHUNK_RECORDS_MAX: usize = 1024;
const CHUNK_REVISIONS_MAX: u64 = 16 << 10;

const REWRITE: &str = "write the key again with `kvs put`, using the value from another member or \
                       a backup";

/// The large values that a chunk refers to, by [`blob_key`].
type ExpectedValues = BTreeMap<Vec<u8>, Content>;

/// Checks every record and everything derived from it. Records, revisions and values sort in the
/// same key order, so they are scanned side by side in chunks.
pub(crate) fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    let mut sum = Sum::default();
    let mut totals = Totals::default();
    let mut next = Some(Vec::new());
    while let Some(from) = next.take() {
        let mut histories = BTreeMap::new();
        let mut values = BTreeMap::new();
        let mut revisions = 0;
        scan_while(check.engine, Family::Records, &from, None, |key, raw| {
            if histories.len() >= CHUNK_RECORDS_MAX || revisions >= CHUNK_REVISIONS_MAX {
                next = Some(key.to_vec());
                return Ok(false);
            }
            check.count();
            let stored = verify_entry(check, Family::Records, key, raw, &mut values);
            histories.insert(key.to_vec(), stored.as_ref().map(|stored| stored.revisions));
            let Some(stored) = stored else { return Ok(true) };
            revisions += u64::from(stored.revisions.count);
            check.done.counts.add(key, stored.is_dead());
            match &check.merkle_key {
                Some(merkle_key) => sum.add(&merkle_key.element(key, &stored.header.hash())),
                None => sum.count += 1,
            }
            let key = checked_key(key)?;
            context::verify_record(check, &key, &stored);
            expiry::verify_record(check, &key, &stored);
            totals.add(&key, &stored);
            Ok(true)
        })?;
        history::verify(check, &from, next.as_deref(), &histories, |check, key, raw| {
            verify_entry(check, Family::History, key, raw, &mut values)
        })?;
        verify_values(check, &from, next.as_deref(), values)?;
    }
    if check.merkle_key.is_some() {
        check.done.fingerprint = Some(sum.fingerprint());
    }
    context::verify_totals(check, totals);
    let key = check.merkle_key.as_ref();
    if let Err(error) = CommitMarker::load(check.engine).and_then(|marker| marker.check(key, sum)) {
        check.found(Family::Records, b"", &error.to_string(), REPAIR);
    }
    Ok(())
}

/// Checks a record or revision. A large value is added to `values` to be checked later.
fn verify_entry(
    check: &mut Check<'_>,
    family: Family,
    key: &[u8],
    raw: &[u8],
    values: &mut ExpectedValues,
) -> Option<Stored> {
    let advice = |for_record| if family == Family::History { history::ADVICE } else { for_record };
    let parsed_key = check.decoded(family, key, checked_key(key), advice(REPAIR))?;
    let stored = Stored::decode_for(key, &Bytes::copy_from_slice(raw));
    let stored = check.decoded(family, key, stored, advice(REPAIR))?;
    let content = &stored.header.content;
    match &stored.body {
        Body::Inline(value) if matches_content(content, value) => {}
        Body::Inline(_) => check.found(family, key, "the value is corrupt", advice(REWRITE)),
        Body::Apart(name) => drop(values.insert(blob_key(&parsed_key, name), content.clone())),
    }
    Some(stored)
}

fn verify_values(
    check: &mut Check<'_>,
    from: &[u8],
    to: Option<&[u8]>,
    mut expected: ExpectedValues,
) -> Result<(), StorageError> {
    let report = |check: &mut Check<'_>, entry: &[u8], problem, advice| {
        check.found(Family::Values, owner_of(entry), problem, advice);
    };
    check.each(Family::Values, from, to, |check, entry, value| {
        match expected.remove(entry) {
            Some(content) if matches_content(&content, value) => check.done.values += 1,
            Some(_) => report(check, entry, "the value is corrupt", REWRITE),
            None => report(check, entry, "no record or revision refers to this value", HARMLESS),
        }
        Ok(())
    })?;
    for entry in expected.keys() {
        report(check, entry, "the value of the record or of a revision is missing", REWRITE);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::key;
    use crate::verify::tests::{filled, plant, stored};

    #[tokio::test]
    async fn verify_finds_damaged_records_and_values() {
        let (engine, records) = (&filled().await.0, Family::Records);
        // The records no longer add up to what the last commit left.
        let sum = ("records", "");
        plant(engine, records, b"a", Some(b"?"), &[("records", "a"), sum]);
        plant(engine, records, b"a", None, &[("feed", "a"), sum]);
        let orphans = [("feed", "large"), ("history", "large"), ("values", "large"), sum];
        plant(engine, records, b"large", None, &orphans);
        let other = stored(engine, "a");
        plant(engine, records, b"no//key", Some(&other.encode()), &[("records", "no//key")]);
        let other = Stored { body: Body::Inline("smalL".into()), ..stored(engine, "a") };
        plant(engine, records, b"a", Some(&other.encode()), &[("records", "a")]);
        let name = value_name(&stored(engine, "large").header);
        let at = blob_key(&key("large"), &name);
        plant(engine, Family::Values, &at, None, &[("values", "large")]);
        plant(engine, Family::Values, &at, Some(&[4; 9000]), &[("values", "large")]);
        plant(engine, Family::Values, &blob_key(&key("a"), &name), Some(b"x"), &[("values", "a")]);
    }
}
