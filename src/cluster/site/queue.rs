//! A queue of keys whose current records have to be transferred.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvs_core::model::Key;

/// First in, first out, and a key waits only once. So a key that changes constantly neither fills
/// the queue nor starves the others.
#[derive(Default)]
pub(super) struct KeyQueue {
    /// Each key has a ticket, in order of arrival.
    waiting: VecDeque<(u64, Key)>,
    is_waiting: BTreeSet<Key>,
    under_way: BTreeMap<Key, u64>,
    next_ticket: u64,
}

impl KeyQueue {
    /// Returns `false` if the key is waiting already.
    pub(super) fn push(&mut self, key: Key) -> bool {
        let is_new = self.is_waiting.insert(key.clone());
        if is_new {
            self.waiting.push_back((self.next_ticket, key));
            self.next_ticket += 1;
        }
        is_new
    }

    pub(super) fn is_waiting(&self, key: &Key) -> bool {
        self.is_waiting.contains(key)
    }

    /// Whether the key is waiting or under way.
    pub(super) fn contains(&self, key: &Key) -> bool {
        self.is_waiting(key) || self.under_way.contains_key(key)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.under_way.is_empty()
    }

    /// Whether there is a next key, and it is not still under way. It would travel twice otherwise.
    pub(super) fn is_ready(&self) -> bool {
        self.waiting.front().is_some_and(|(_, key)| !self.under_way.contains_key(key))
    }

    /// Takes the next key, which is under way until [`Self::finish`].
    pub(super) fn take(&mut self) -> Option<Key> {
        if !self.is_ready() {
            return None;
        }
        let (ticket, key) = self.waiting.pop_front()?;
        self.is_waiting.remove(&key);
        self.under_way.insert(key.clone(), ticket);
        Some(key)
    }

    pub(super) fn finish(&mut self, key: &Key) {
        self.under_way.remove(key);
    }

    /// Stands for all keys that have been pushed so far.
    pub(super) fn watermark(&self) -> u64 {
        self.next_ticket
    }

    pub(super) fn has_taken(&self, watermark: u64) -> bool {
        self.waiting.front().is_none_or(|(ticket, _)| *ticket >= watermark)
    }

    pub(super) fn has_finished(&self, watermark: u64) -> bool {
        self.has_taken(watermark) && self.under_way.values().all(|ticket| *ticket >= watermark)
    }

    /// Puts the keys that are under way back in their places.
    pub(super) fn requeue_in_flight(&mut self) {
        let Self { waiting, under_way, .. } = std::mem::take(self);
        let under_way = under_way.into_iter().map(|(key, ticket)| (ticket, key));
        self.extend(under_way.chain(waiting).collect::<BTreeMap<_, _>>().into_values());
    }
}

impl Extend<Key> for KeyQueue {
    fn extend<T: IntoIterator<Item = Key>>(&mut self, keys: T) {
        for key in keys {
            self.push(key);
        }
    }
}
