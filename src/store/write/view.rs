//! What decisions read: the store as the group in progress has changed it so far.
//!
//! A view reads and changes nothing. All changes pass the one writer, so a decision and its effects
//! rest on the same state.

use std::collections::BTreeMap;

use bytes::Bytes;
use uuid::Uuid;

use super::Rules;
use super::reports::StoredReport;
use crate::model::record::RecordHash;
use crate::model::{Ancestry, Content, Dot, Header, Key, NodeId, Timestamp, Version};
use crate::store::context::Stamps;
use crate::store::disk::layout::{self, Body, Extent, Stored, ValueName};
use crate::store::engine::{Family, Transaction};
use crate::store::{CURRENT_BYTES_MAX, Entry, ReadError, Shared, WriteError, missing_value};

/// The entry that a key has now, decoded and as it is stored.
#[derive(Clone, Debug)]
pub(in crate::store) struct CurrentEntry {
    pub stored: Stored,
    pub raw: Bytes,
}

/// What digest and counts hold of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) struct Leaf {
    pub hash: RecordHash,
    pub is_dead: bool,
}

impl Leaf {
    pub fn of(stored: &Stored) -> Self {
        Self { hash: stored.hash, is_dead: stored.is_dead() }
    }
}

/// The entry of one key before the group and now.
pub(super) struct Slot {
    pub before: Option<Leaf>,
    pub now: Option<CurrentEntry>,
    pub written: bool,
}

/// The records that the group has read, as it has changed them so far.
#[derive(Default)]
pub(super) struct Entries {
    pub slots: BTreeMap<Key, Slot>,
    /// How many bytes the group has read and written, about.
    pub bytes: usize,
}

/// A view of the store for one decision.
pub(in crate::store) struct View<'g> {
    pub(super) shared: &'g Shared,
    pub(super) transaction: &'g mut (dyn Transaction + 'g),
    pub(super) entries: &'g mut Entries,
    pub(super) rules: &'g Rules,
    /// The clock when the group began.
    pub(in crate::store) now: Timestamp,
    /// The remembered requests, this group's included.
    pub(super) requests: Extent,
    /// The reports of superseded writes, this group's included.
    pub(super) reports: Extent,
    pub(super) stamps: Stamps,
    /// Whether the clock agrees with that of the last peer that this node met.
    pub(super) is_confirmed: bool,
}

impl View<'_> {
    /// The entry of `key`, dead or alive.
    pub fn current(&mut self, key: &Key) -> Result<Option<CurrentEntry>, ReadError> {
        if let Some(slot) = self.entries.slots.get(key) {
            return Ok(slot.now.clone());
        }
        let raw = match self.shared.recent.get(key) {
            Some(raw) => Some(raw),
            None => self.transaction.get_for_update(Family::Records, key.as_bytes())?,
        };
        self.entries.bytes += raw.as_ref().map_or(0, Bytes::len);
        let decode = |raw: Bytes| -> Result<_, ReadError> {
            Ok(CurrentEntry { stored: Stored::decode_for(key.as_bytes(), &raw)?, raw })
        };
        let now = raw.map(decode).transpose()?;
        let before = now.as_ref().map(|entry| Leaf::of(&entry.stored));
        let slot = Slot { before, now: now.clone(), written: false };
        self.entries.slots.insert(key.clone(), slot);
        Ok(now)
    }

    /// `current`, if it holds a live value.
    pub(super) fn live<'a>(&self, current: Option<&'a CurrentEntry>) -> Option<&'a CurrentEntry> {
        current.filter(|entry| entry.stored.is_live(self.now))
    }

    /// The refusal of a condition, with the live value.
    pub(super) fn precondition_failed(
        &mut self,
        key: &Key,
        current: Option<&CurrentEntry>,
    ) -> WriteError {
        let Some(entry) = self.live(current) else {
            return WriteError::PreconditionFailed { current: None };
        };
        let header = entry.stored.header.clone();
        let mut body = None;
        if header.content.size() <= CURRENT_BYTES_MAX {
            match self.body(key, &entry.stored) {
                Ok(found) => body = Some(found),
                Err(error) => return WriteError::Failed(error),
            }
        }
        WriteError::PreconditionFailed { current: Some(Box::new(Entry { header, body })) }
    }

    /// The bytes of the value of `stored`.
    pub fn body(&mut self, key: &Key, stored: &Stored) -> Result<Bytes, ReadError> {
        match &stored.body {
            Body::Inline(body) => Ok(body.clone()),
            Body::Apart(name) => {
                let at = layout::blob_key(key, name);
                let body = self.transaction.get_for_update(Family::Values, &at)?;
                self.entries.bytes += body.as_ref().map_or(0, Bytes::len);
                body.ok_or_else(|| missing_value(key))
            }
        }
    }

    /// The name of a new value of `key`, brought by the record of this hash. A record can come
    /// twice, after a resumed machine forgot it, and the value that it brought first is a revision.
    pub(super) fn free_name(
        &mut self,
        key: &Key,
        hash: RecordHash,
    ) -> Result<ValueName, ReadError> {
        let at = layout::blob_key(key, &hash);
        let is_free = self.transaction.get_for_update(Family::Values, &at)?.is_none();
        Ok(if is_free { hash } else { self.shared.clock.random() })
    }

    /// The revision of `key` with this number.
    pub fn revision(&mut self, key: &Key, number: u64) -> Result<Option<Stored>, ReadError> {
        let at = layout::revision_key(key, number);
        let raw = self.transaction.get_for_update(Family::History, &at)?;
        raw.map(|raw| Stored::decode_for(key.as_bytes(), &raw)).transpose()
    }

    /// The entry of `requests` at this key.
    pub(super) fn request(&mut self, at: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(self.transaction.get_for_update(Family::Requests, at)?)
    }

    /// The report with this number, and the length of its entry.
    pub(super) fn report(
        &mut self,
        number: u64,
    ) -> Result<Option<(StoredReport, usize)>, ReadError> {
        let at = layout::report_key(number);
        let Some(raw) = self.transaction.get_for_update(Family::Superseded, &at)? else {
            return Ok(None);
        };
        Ok(Some((layout::decode_meta(layout::REPORTS, &raw)?, raw.len())))
    }

    /// A uuid for a version that the client has given none.
    pub(super) fn new_uuid(&self) -> Uuid {
        self.shared.clock.uuid()
    }

    /// Whether `origin` is this node, under its present id or a former one.
    pub(super) fn is_own(&self, origin: NodeId) -> bool {
        origin == self.shared.node() || self.shared.former_ids.contains(&origin)
    }

    /// The time of a new write. While the clock cannot be right, it continues from the records.
    pub(super) fn write_time(&self) -> Timestamp {
        let totals = self.stamps.totals;
        if self.rules.is_plausible(self.now) {
            self.now
        } else {
            totals.latest.max(totals.high).next()
        }
    }

    pub(super) fn new_dot(&mut self) -> Dot {
        let first = || Dot::new(self.shared.clock.actor(self.shared.opened_at), 1);
        *self.stamps.last.insert(self.stamps.last.map_or_else(first, Dot::next))
    }

    /// The header of a new write over `before`. Its version is greater than every version that this
    /// node has seen and another node may have.
    pub(super) fn header_over(
        &mut self,
        before: Option<&Header>,
        uuid: Uuid,
        content: Content,
        expires_at: Option<Timestamp>,
    ) -> Header {
        let (now, identity) = (self.write_time(), self.shared.identity);
        // one further ahead is either covered by high, or was never sent and does not count
        let replaced = before
            .map(|header| header.version.timestamp)
            .filter(|at| at.since(now) <= self.rules.clock_drift_max);
        let timestamp = now.max(replaced.unwrap_or_default().max(self.stamps.totals.high).next());
        Header {
            version: Version { timestamp, origin_joined_at: identity.joined_at, uuid },
            dot: self.new_dot(),
            revision: 0,
            origin: identity.node,
            parent: before.map(|header| header.version.uuid),
            ancestry: Ancestry::after_write(
                before.map(|header| &header.ancestry),
                identity.node,
                timestamp,
            ),
            expires_at,
            content,
        }
    }
}
