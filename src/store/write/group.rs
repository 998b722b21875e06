//! A group: decisions in order, each seeing the effects of those before it, committed as one
//! transaction.
//!
//! Nothing leaves a group before its commit. What follows the commit in memory (digest, counts,
//! feed, context) is gathered here and handed to the writer once everything is durable.

use std::sync::Arc;

use super::durable::{CommitError, Durable, RecordDelta};
use super::effects::{Effect, Effects};
use super::view::{CurrentEntry, Entries, Leaf, View};
use crate::model::{Dot, Key, Timestamp};
use crate::proto::context::Context;
use crate::store::audit::lines::AuditLines;
use crate::store::context::{Learnt, Stamps};
use crate::store::disk::layout::{self, Extent, Stored, ValueName};
use crate::store::engine::{EngineError, Family, Opened, Transaction};
use crate::store::feed::Announcement;
use crate::store::{ReadError, Shared, WriteError, mode};

/// A group in progress.
///
/// Invariant: `transaction` holds the effects of all decisions so far, each whole or, after
/// `spoiled` was set, in part; then it is never committed.
pub(in crate::store) struct Group<'a> {
    pub shared: &'a Shared,
    transaction: Box<dyn Transaction + 'a>,
    pub(super) entries: Entries,
    /// The clock when the group began.
    pub now: Timestamp,
    /// See [`View::is_confirmed`].
    pub is_confirmed: bool,
    /// The context before the group.
    pub context: Arc<Context>,
    pub(super) audit: AuditLines,
    announcements: Vec<Announcement>,
    pub follows: Durable,
    /// Whether the transaction holds a change.
    changed: bool,
    /// Why the transaction must not be committed.
    pub(super) spoiled: Option<ReadError>,
}

impl<'a> Group<'a> {
    pub fn new(shared: &'a Shared, opened: &'a dyn Opened) -> Self {
        let (now, due) = (shared.clock.now(), *shared.due());
        let knowledge = shared.knowledge();
        let stamps = knowledge.stamps;
        Self {
            shared,
            transaction: opened.begin(),
            entries: Entries::default(),
            now,
            is_confirmed: stamps.peer_clock.is_some_and(|peer| shared.confirms(peer, now)),
            context: knowledge.context.clone(),
            audit: AuditLines::default(),
            announcements: Vec::new(),
            follows: Durable {
                due,
                learnt: Learnt { stamps, ..Learnt::default() },
                ..Durable::default()
            },
            changed: false,
            spoiled: None,
        }
    }

    pub fn stamps(&mut self) -> &mut Stamps {
        &mut self.follows.learnt.stamps
    }

    /// A meta entry, as the group has changed it so far.
    pub fn meta<T: serde::de::DeserializeOwned>(
        &mut self,
        name: &str,
    ) -> Result<Option<T>, WriteError> {
        let entry = self.transaction.get_for_update(Family::Meta, name.as_bytes());
        let entry = entry.map_err(|error| WriteError::Failed(error.into()))?;
        entry.map(|bytes| layout::decode_meta(name, &bytes)).transpose().map_err(WriteError::Failed)
    }

    pub fn has_seen(&self, dot: Dot) -> bool {
        self.context.contains(dot) || self.follows.learnt.seen.contains(dot)
    }

    /// Enters a write into the context.
    pub fn see(&mut self, dot: Dot) {
        if !self.context.contains(dot) {
            self.follows.learnt.seen.insert(dot);
        }
    }

    /// What the group has changed so far, in order.
    pub(super) fn announced(&self) -> &[Announcement] {
        &self.announcements
    }

    /// Decides on a view of the group, then applies the effects. After an error the decision has
    /// none.
    pub fn run<T>(
        &mut self,
        decide: impl FnOnce(&mut View<'_>) -> Result<(T, Effects), WriteError>,
    ) -> Result<T, WriteError> {
        let (requests, reports) = (self.requests(), self.reports());
        let mut view = View {
            shared: self.shared,
            transaction: self.transaction.as_mut(),
            entries: &mut self.entries,
            rules: &self.shared.rules,
            now: self.now,
            requests,
            reports,
            stamps: self.follows.learnt.stamps,
            is_confirmed: self.is_confirmed,
        };
        let (answer, effects) = decide(&mut view)?;
        self.follows.learnt.stamps.last = view.stamps.last;
        for effect in effects {
            self.apply(effect)?;
        }
        Ok(answer)
    }

    fn requests(&self) -> Extent {
        self.follows.requests.unwrap_or_else(|| *self.shared.requests())
    }

    fn reports(&self) -> Extent {
        self.follows.reports.unwrap_or_else(|| *self.shared.reports())
    }

    fn put_value(&mut self, key: &Key, name: &ValueName, body: &[u8]) -> Result<(), WriteError> {
        self.put(Family::Values, &layout::blob_key(key, name), body)
    }

    fn drop_value(&mut self, key: &Key, name: &ValueName) -> Result<(), WriteError> {
        self.delete(Family::Values, &layout::blob_key(key, name))
    }

    /// Makes one effect a part of the transaction. After an error nothing of the group may be
    /// committed, since a decision may be in it in part.
    pub fn apply(&mut self, effect: Effect) -> Result<(), WriteError> {
        match effect {
            Effect::PutRecord { key, stored } => self.set_record(&key, Some(*stored)),
            Effect::DropRecord { key } => self.set_record(&key, None),
            Effect::PutValue { key, name, body } => self.put_value(&key, &name, &body),
            Effect::DropValue { key, name } => self.drop_value(&key, &name),
            Effect::PutRevision { key, number, raw } => {
                self.put(Family::History, &layout::revision_key(&key, number), &raw)
            }
            Effect::DropRevision { key, number } => {
                self.delete(Family::History, &layout::revision_key(&key, number))
            }
            Effect::PutRequest { number, at, remembered } => {
                self.put_request(number, &at, &remembered)
            }
            Effect::DropRequest { number, at } => self.drop_request(number, &at),
            Effect::SetRequests(requests) => {
                self.follows.requests = Some(requests);
                Ok(())
            }
            Effect::PutReport { number, causal, report, value } => {
                self.put_report(number, causal, &report, value.as_deref())
            }
            Effect::DropReport { number, has_value } => self.drop_report(number, has_value),
            Effect::SetReports(reports) => {
                self.follows.reports = Some(reports);
                Ok(())
            }
            Effect::SetMode(mode) => {
                self.follows.mode = Some(mode);
                self.put(Family::Meta, mode::MODE.as_bytes(), &layout::encode_meta(&mode))
            }
            Effect::PutMeta { name, value } => self.put(Family::Meta, name.as_bytes(), &value),
            Effect::Announce(announcement) => {
                self.announcements.push(announcement);
                Ok(())
            }
            Effect::Audit { kind, key, version } => self.add_audit_line(kind, &key, version),
            Effect::Wrote(dot) => {
                if dot.counter.get() == 1 && !self.has_seen(dot) {
                    self.follows.learnt.actors.push(dot.actor);
                }
                self.see(dot);
                Ok(())
            }
        }
    }

    /// Puts or drops the record of a key, and derives indexes, totals and context from that.
    fn set_record(&mut self, key: &Key, new: Option<Stored>) -> Result<(), WriteError> {
        let new = new.map(|stored| CurrentEntry { raw: stored.encode(), stored });
        let slot = self.entries.slots.get_mut(key);
        let slot = slot.unwrap_or_else(|| unreachable!("{key} is written and was not read"));
        slot.written = true;
        self.follows.learnt.stores_totals = true;
        if let Some(CurrentEntry { stored, .. }) = slot.now.take() {
            // a record that leaves was let go on purpose
            if new.as_ref().is_none_or(|new| new.stored.header.dot != stored.header.dot) {
                self.see(stored.header.dot);
            }
            let (node, totals) = (self.shared.identity.node, &mut self.stamps().totals);
            let (old, new) = (stored.header.version, new.as_ref().map(|new| &new.stored.header));
            if new.is_some_and(|new| new.origin == node && new.version < old) {
                totals.retracted = totals.retracted.max(old.timestamp);
            }
            totals.remove(key, &stored);
            if let Some((family, at)) = stored.index() {
                self.delete(family, &layout::expiry_key(at, key))?;
            }
        }
        let Some(new) = new else { return self.delete(Family::Records, key.as_bytes()) };
        self.stamps().totals.add(key, &new.stored);
        if let Some((family, at)) = new.stored.index() {
            self.put(family, &layout::expiry_key(at, key), &[])?;
        }
        self.put(Family::Records, key.as_bytes(), &new.raw)?;
        if let Some(slot) = self.entries.slots.get_mut(key) {
            slot.now = Some(new);
        }
        Ok(())
    }

    pub fn put(&mut self, family: Family, at: &[u8], value: &[u8]) -> Result<(), WriteError> {
        self.entries.bytes += at.len() + value.len();
        self.change(|transaction| transaction.put(family, at, value))
    }

    pub fn delete(&mut self, family: Family, at: &[u8]) -> Result<(), WriteError> {
        self.change(|transaction| transaction.delete(family, at))
    }

    fn change(
        &mut self,
        change: impl FnOnce(&mut dyn Transaction) -> Result<(), EngineError>,
    ) -> Result<(), WriteError> {
        self.changed = true;
        change(self.transaction.as_mut()).map_err(|error| {
            let error = ReadError::from(error);
            self.spoiled.get_or_insert_with(|| error.clone());
            WriteError::Failed(error)
        })
    }

    /// How many bytes the group has read and written, about.
    pub(super) fn bytes(&self) -> usize {
        self.entries.bytes
    }

    /// Whether there is anything to commit.
    pub(super) fn has_changes(&self) -> bool {
        self.changed || self.follows.learnt.is_stored()
    }

    /// Checks what must hold before a commit, in time linear in the number of records it has read.
    ///
    /// # Panics
    /// When it does not: a bug.
    fn check_invariants(&self) {
        let mut written = false;
        for (key, slot) in &self.entries.slots {
            let now = slot.now.as_ref().map(|entry| Leaf::of(&entry.stored));
            assert!(slot.written || slot.before == now, "{key} changed and was not written");
            // dropping a dead record is no news
            written |= slot.written && now.is_some();
        }
        assert!(self.changed || !written, "a record was written and the group holds no change");
        let has_news = !self.follows.feed.added.is_empty();
        assert!(has_news || !written, "records changed and the feed does not say so");
    }

    /// Makes everything durable and readable; gives what memory must follow.
    pub(super) fn commit(mut self) -> Result<Durable, CommitError> {
        let _ = self.close();
        if let Some(error) = self.spoiled {
            return Err(CommitError::Nothing(error));
        }
        self.check_invariants();
        if self.changed {
            let at = self.follows.feed.added.first().map(|(block, _)| block.first);
            let slots = self.entries.slots.iter().filter(|(_, slot)| slot.written);
            self.shared.recent.begin_change(slots.map(|(key, _)| key));
            self.transaction.commit().map_err(|error| match (ReadError::from(error), at) {
                (error @ ReadError::NoDescriptor(_), Some(at)) => {
                    CommitError::NoDescriptor { error, at }
                }
                (error, _) => CommitError::Unknown(error),
            })?;
        }
        for (key, slot) in self.entries.slots.into_iter().filter(|(_, slot)| slot.written) {
            let new = slot.now.as_ref().map(|entry| Leaf::of(&entry.stored));
            if let Some((family, at)) = slot.now.as_ref().and_then(|entry| entry.stored.index()) {
                self.follows.due.add(family, at);
            }
            self.follows.entries.push((key.clone(), slot.now.map(|entry| entry.raw)));
            // one that came and went in the group was never in the digest
            if slot.before.is_some() || new.is_some() {
                self.follows.deltas.push(RecordDelta { key, old: slot.before, new });
            }
        }
        Ok(self.follows)
    }

    /// Writes what belongs to the group as a whole: the feed, the context, and which requests and
    /// reports there are. A failure spoils the group.
    fn close(&mut self) -> Result<(), WriteError> {
        self.close_audit()?;
        self.close_context()?;
        if let Some(requests) = self.follows.requests {
            let value = layout::encode_meta(&requests);
            self.put(Family::Meta, layout::REMEMBERED.as_bytes(), &value)?;
        }
        if let Some(reports) = self.follows.reports {
            let value = layout::encode_meta(&reports);
            self.put(Family::Meta, layout::REPORTS.as_bytes(), &value)?;
        }
        let announcements = std::mem::take(&mut self.announcements);
        if announcements.is_empty() {
            return Ok(());
        }
        let feed = self.shared.feed.window().plan(announcements);
        for (block, value) in &feed.added {
            self.put(Family::Feed, &layout::feed_key(block.first), value)?;
        }
        for block in &feed.dropped {
            self.delete(Family::Feed, &layout::feed_key(block.first))?;
        }
        self.follows.feed = feed;
        Ok(())
    }
}
