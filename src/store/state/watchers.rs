//! The subscribers to the feed, indexed by the keys that they watch.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OnceCell, mpsc};

use crate::format::FeedEntry;
use crate::types::{FeedPosition, Scope};
use kvs_core::model::Key;

/// A change and its rendered events, which are built once and shared by all watchers.
#[derive(Debug)]
pub struct WatchedChange {
    /// The change.
    pub entry: Arc<FeedEntry>,
    /// Its position in the feed.
    pub at: FeedPosition,
    /// The event including the value, or `None` if that is large or no longer stored.
    pub whole: OnceCell<Option<Bytes>>,
    /// The event without the value.
    pub bare: OnceCell<Bytes>,
}

impl WatchedChange {
    pub(crate) fn new(entry: Arc<FeedEntry>, epoch: u64) -> Arc<Self> {
        let at = FeedPosition { epoch, position: entry.position };
        Arc::new(Self { entry, at, whole: OnceCell::new(), bare: OnceCell::new() })
    }
}

type WatchQueue = mpsc::Sender<Arc<WatchedChange>>;

/// The current subscribers.
#[derive(Debug)]
pub(crate) struct Watchers {
    of_key: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// Indexed by prefix.
    below: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// Indexed by text prefix.
    starting: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// The position of the last change dispatched.
    pub dispatched: FeedPosition,
}

/// Filters the queues for `name`, and removes the entry if none remain.
pub(crate) fn retain(
    queues: &mut HashMap<Arc<str>, Vec<WatchQueue>>,
    name: &str,
    keep: impl FnMut(&WatchQueue) -> bool,
) {
    if let Some(at) = queues.get_mut(name) {
        at.retain(keep);
        if at.is_empty() {
            queues.remove(name);
        }
    }
}

impl Watchers {
    /// Dispatching starts after `latest`.
    pub(super) fn new(latest: FeedPosition) -> Self {
        Self {
            of_key: HashMap::new(),
            below: HashMap::new(),
            starting: HashMap::new(),
            dispatched: latest,
        }
    }

    /// Returns the map for `scope` and the name to look up in it.
    pub(crate) fn at<'a>(
        &mut self,
        scope: &'a Scope,
    ) -> (&mut HashMap<Arc<str>, Vec<WatchQueue>>, &'a str) {
        match scope {
            Scope::Key(key) => (&mut self.of_key, key.as_str()),
            Scope::Below(prefix) => (&mut self.below, prefix.as_str()),
            Scope::Starting(prefix) => (&mut self.starting, prefix.as_str()),
        }
    }

    /// Queues a change for every matching subscriber, dropping those whose queue is full.
    pub(crate) fn dispatch(&mut self, entry: Arc<FeedEntry>) {
        assert!(entry.position > self.dispatched.position, "changes are dispatched in order");
        self.dispatched.position = entry.position;
        let is_unwatched =
            self.below.is_empty() && self.of_key.is_empty() && self.starting.is_empty();
        if is_unwatched || entry.key.is_internal() {
            return;
        }
        let key = entry.key.clone();
        let change = WatchedChange::new(entry, self.dispatched.epoch);
        let has_room = |queue: &WatchQueue| queue.try_send(Arc::clone(&change)).is_ok();
        retain(&mut self.of_key, key.as_str(), has_room);
        // A watch covers the key of its own name. A list that waits merely looks again.
        retain(&mut self.below, key.as_str(), has_room);
        for prefix in prefixes(&key) {
            retain(&mut self.below, prefix, has_room);
        }
        if !self.starting.is_empty() {
            let text = key.as_str();
            for start in (0..=text.len()).filter_map(|end| text.get(..end)) {
                retain(&mut self.starting, start, has_room);
            }
        }
    }

    /// Drops all subscribers after the dispatcher has missed changes, so they catch up from disk.
    pub(crate) fn clear(&mut self, latest: FeedPosition) {
        self.below.clear();
        self.of_key.clear();
        self.starting.clear();
        self.dispatched = latest;
    }
}

/// All prefixes that cover a key.
pub(crate) fn prefixes(key: &Key) -> impl Iterator<Item = &str> {
    let text = key.as_str();
    let cuts = text.match_indices('/').filter_map(|(at, _)| text.get(..at));
    std::iter::once("").chain(cuts)
}
