//! Reads and replaces records in a batch. Callers only say which record to store. History,
//! indexes, the causal context and the change feed are all derived from it here.

use std::sync::Arc;

use bytes::Bytes;

use super::{Pending, WriteBatch};
use crate::engine::{Family, StorageError};
use crate::format::reports::is_member_report;
use crate::format::stored::value_name;
use crate::format::values::{blob_key, drop_value};
use crate::format::{
    Body, Cause, Draft, LocalFlags, NewValue, Stored, Touched, expiry, history, missing_value,
};
use crate::state::{Due, quota};
use crate::types::Causal;
use kvs_core::model::{Content, ContentType, Header, Key, SiteNumber};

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

impl WriteBatch<'_> {
    /// Announces the expiry of a value that is being replaced before the sweep reached it, so that
    /// watchers still see both events.
    pub(super) fn announce_missed_expiry(&mut self, key: &Key, stored: &Stored) {
        if stored.is_due(self.now) {
            self.announce_expiry(key, stored);
        }
    }

    /// Announces an expiry, and reports the write as lost if a clock correction cut it short.
    pub(crate) fn announce_expiry(&mut self, key: &Key, stored: &Stored) {
        if self.skew_check().was_cut_short(stored) || self.was_cut_short_on_site(stored) {
            self.report_lost(key, stored, None, Causal::Unknown);
        }
        self.announce(key, &stored.header, Cause::Expiry);
    }

    pub(crate) fn due(&mut self) -> &mut Due {
        &mut self.pending.cached_meta.due
    }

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
        self.pending.stamps.last_timestamp = draft.header.version.timestamp;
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

    /// Says that the changes in the feed from the index `start` on lack no part of a transaction, so
    /// that they may be pushed to a node whatever it has.
    pub(crate) fn end_unit(&mut self, start: usize) {
        let Pending { feed, units, .. } = &mut self.pending;
        if feed.iter().skip(start).any(|entry| entry.is_write() && entry.header.is_in_txn()) {
            units.push(start..feed.len());
        }
    }

    /// Replaces the record of `key` and announces the change.
    pub(crate) fn put(&mut self, key: &Key, draft: Draft, cause: Cause) {
        let old = self.slot(key).now.clone();
        self.update_subject(key, old.as_deref(), Some(&draft));
        let Draft { header, value, flags } = draft;
        if let Some(old) = &old {
            self.announce_missed_expiry(key, old);
        }
        let old_raw = self.slot(key).raw.take();
        // The old dot of a restamped write may also belong to another write, which peers must not
        // skip.
        let replaced = if matches!(value, NewValue::Restamped) { None } else { old.as_ref() };
        let is_touch = matches!(value, NewValue::Touched);
        // A hub cannot push a later version in place of one from a transaction.
        let is_pushed = (cause == Cause::Client || header.is_in_txn())
            && !flags.unconfirmed
            && self.shared.settings.is_small(&header);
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
                // A report is dismissed or trimmed in order to be rid of its values.
                let is_report = is_member_report(key)
                    || (self.shared.is_site() && SiteNumber::of_report(key).is_some());
                let depth = if is_report { 0 } else { self.shared.settings.history_depth };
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
        if !key.is_internal() && !key.is_strong() {
            let Header { version, expires_at, .. } = current.header;
            let end = expires_at.unwrap_or(version.timestamp);
            let end = if current.is_live(self.now) { self.now } else { end };
            let until = &mut self.pending.cached_meta.forgotten_until;
            *until = Some(until.unwrap_or(self.shared.opened_at).max(end));
        }
        drop_value(&mut self.overlay, key, current);
        history::drop_history(&mut self.overlay, key, current);
        self.update_subject(key, Some(current), None);
        self.set_record(key, None);
    }

    /// Like [`Self::remove`], but tells watchers if the value was still live.
    pub(crate) fn remove_observed(&mut self, key: &Key, current: &Stored) {
        if current.is_live(self.now) {
            self.announce(key, &current.header, Cause::ObservedRemove);
        }
        self.remove(key, current);
    }

    /// Marks a record that is about to be replaced, so that the history shows it as superseded.
    pub(super) fn mark_superseded(&mut self, key: &Key, current: &Stored) {
        let flags = LocalFlags { superseded: true, ..current.flags };
        self.slot(key).raw = Some(Stored { flags, ..current.clone() }.encode());
    }

    /// Writes or deletes the entry itself, and updates everything derived from it.
    pub(crate) fn set_record(&mut self, key: &Key, mut new: Option<Stored>) {
        let old = self.slot(key).now.take();
        if let Err(error) =
            quota::charge(&self.shared.sites, &mut self.overlay, key, old.as_deref(), new.as_mut())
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
            self.shared.votes.keys.insert(key, &new.header);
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

    pub(crate) fn put_internal(&mut self, key: &Key, value: Option<Bytes>) {
        let current = match self.current(key) {
            Ok(current) => current,
            Err(error) => return self.overlay.fail(error),
        };
        let (kind, content) = match &value {
            Some(value) => ("put", Content::value(ContentType::octet_stream(), value)),
            None if current.as_ref().is_some_and(|it| !it.is_dead()) => {
                ("delete", Content::Tombstone)
            }
            None => return,
        };
        let stamp = self.stamp(None, false);
        let header = stamp.header(current.as_deref(), content, None);
        self.put_local(key, stamp.draft(header, NewValue::Bytes(value.unwrap_or_default())), kind);
    }

    /// Finds the value for a record that replaces `current`. If none was sent, only that record can
    /// supply it. Looking it up by its hash would let a site read other keys.
    pub(crate) fn value_for(
        &mut self,
        key: &Key,
        current: Option<&Stored>,
        header: &Header,
        body: Option<Bytes>,
    ) -> Result<Option<NewValue>, StorageError> {
        Ok(match (current, body) {
            (Some(old), _) if header.is_touch_of(&old.header) => Some(NewValue::Touched),
            (_, Some(body)) => Some(NewValue::Bytes(body)),
            (Some(old), None) if old.header.content == header.content => {
                Some(NewValue::Bytes(self.value(key, old)?))
            }
            (_, None) => None,
        })
    }

    /// Whether this is a site that has to keep a dead record until its hub has dropped it. That is
    /// so unless the history shows that no write in the record's line has ever left the site.
    pub(crate) fn must_keep_dead_record(
        &mut self,
        key: &Key,
        dead: &Stored,
    ) -> Result<bool, StorageError> {
        if !self.shared.is_site() {
            return Ok(false);
        }
        let high_water = self.totals().high_water;
        let is_private = |it: &Stored| it.may_be_restamped(high_water);
        let first = history::find_version(&mut self.overlay, key, dead, |it| {
            !is_private(it) || it.header.parent.is_none()
        })?;
        Ok(!first.is_some_and(|first| is_private(&first)))
    }

    /// Stores another node's record. With `causal`, the `current` one is reported as lost.
    pub(crate) fn replace(
        &mut self,
        key: &Key,
        current: Option<&Stored>,
        (header, value): (Header, NewValue),
        causal: Option<Causal>,
        cause: Cause,
    ) {
        let mut flags = LocalFlags { named: true, ..LocalFlags::default() };
        if let Some(old) = current {
            flags.replaced_same_timestamp =
                old.header.version.timestamp == header.version.timestamp;
            if let Some(causal) = causal {
                self.report_lost(key, old, Some(&header), causal);
            }
        }
        self.put(key, Draft { header, value, flags }, cause);
    }
}
