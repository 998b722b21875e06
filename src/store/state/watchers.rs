//! The subscribers to the feed, indexed by the keys that they watch, and the changes that wait for
//! them.
//!
//! All subscribers share one copy of each change, and one limit on the memory for those copies. A
//! subscriber gets many changes in one [`Delivery`], so a large transaction does not fill its queue.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, mpsc};

use crate::format::{Cause, FeedEntry};
use crate::types::{CURRENT_BYTES_MAX, FeedPosition, Scope};
use kvs_core::model::Key;

/// The memory for changes that wait for subscribers. Beyond it, the oldest are evicted.
const WAITING_BYTES_MAX: u64 = 32 << 20;
/// The memory for a change and its events, without the key and the value.
const CHANGE_BYTES: u64 = 1536;

/// A change and its rendered events, which are built once and shared by all watchers.
#[derive(Debug)]
pub struct WatchedChange {
    /// The change.
    pub entry: FeedEntry,
    /// Its position in the feed.
    pub at: FeedPosition,
    /// The event including the value, or `None` if that is large or no longer stored.
    pub whole: OnceCell<Option<Bytes>>,
    /// The event without the value.
    pub bare: OnceCell<Bytes>,
}

impl WatchedChange {
    pub(crate) fn new(entry: FeedEntry, epoch: u64) -> Arc<Self> {
        let at = FeedPosition { epoch, position: entry.position };
        Arc::new(Self { entry, at, whole: OnceCell::new(), bare: OnceCell::new() })
    }

    /// Leaves out the rest of the entry's unit, which would stay in memory uncounted.
    fn copy_of(entry: &FeedEntry, epoch: u64) -> Arc<Self> {
        let stored =
            FeedEntry::new(entry.position, entry.key.clone(), entry.header.clone(), entry.cause);
        Self::new(FeedEntry { body: entry.body.clone(), ..stored }, epoch)
    }

    /// Estimates its memory once its events have been rendered.
    fn bytes(&self) -> u64 {
        let FeedEntry { key, header, cause, .. } = &self.entry;
        let shown = match (cause, header.content.size()) {
            // The event also has the winner's value, whose size is not known here.
            (Cause::Superseded { .. }, _) => CURRENT_BYTES_MAX,
            (_, size @ ..=CURRENT_BYTES_MAX) => size,
            _ => 0,
        };
        CHANGE_BYTES + 3 * (key.as_bytes().len() as u64 + shown)
    }
}

/// Changes that were dispatched together: a list for each scope that had any. Eviction empties it.
type Lists = Mutex<Vec<Vec<Arc<WatchedChange>>>>;

/// The changes in one subscriber's scope that were dispatched together.
#[derive(Debug)]
pub(crate) struct Delivery {
    lists: Arc<Lists>,
    list: usize,
    next: usize,
    /// The subscriber's changes up to this position were in earlier deliveries.
    pub after: u64,
}

impl Delivery {
    /// Returns the next change and the rest, if there is any. Returns `None` after an eviction.
    pub(crate) fn split_first(mut self) -> Option<(Arc<WatchedChange>, Option<Self>)> {
        let lists = self.lists.lock();
        let (first, rest) = lists.get(self.list)?.get(self.next..)?.split_first()?;
        let (first, has_more) = (Arc::clone(first), !rest.is_empty());
        drop(lists);
        self.next += 1;
        Some((first, has_more.then_some(self)))
    }
}

type WatchQueue = mpsc::Sender<Delivery>;

/// The kind of a [`Scope`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Key,
    Below,
    Starting,
}

/// The current subscribers.
#[derive(Debug)]
pub(crate) struct Watchers {
    of_key: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// Indexed by prefix.
    below: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// Indexed by text prefix.
    starting: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// What subscribers may not have read yet, oldest first, with its size.
    waiting: VecDeque<(Weak<Lists>, u64)>,
    waiting_bytes: u64,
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
            waiting: VecDeque::new(),
            waiting_bytes: 0,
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

    /// Queues changes for every matching subscriber, dropping those whose queue is full.
    pub(crate) fn dispatch(&mut self, entries: &[Arc<FeedEntry>]) {
        let FeedPosition { epoch, position: after } = self.dispatched;
        let mut by_scope = BTreeMap::<_, Vec<_>>::new();
        let mut bytes = 0;
        for entry in entries {
            assert!(entry.position > self.dispatched.position, "changes are dispatched in order");
            self.dispatched.position = entry.position;
            if entry.key.is_internal() {
                continue;
            }
            let mut change = None;
            for scope in self.watched_scopes(&entry.key) {
                let change = change.get_or_insert_with(|| WatchedChange::copy_of(entry, epoch));
                by_scope.entry(scope).or_default().push(Arc::clone(change));
                bytes += size_of_val(change) as u64;
            }
            bytes += change.map_or(0, |change| change.bytes());
        }
        if by_scope.is_empty() {
            return;
        }
        let (scopes, lists): (Vec<_>, Vec<_>) = by_scope.into_iter().unzip();
        let lists = Arc::new(Mutex::new(lists));
        self.make_room(bytes);
        self.waiting.push_back((Arc::downgrade(&lists), bytes));
        self.waiting_bytes += bytes;
        for (list, (kind, name)) in scopes.into_iter().enumerate() {
            let queues = match kind {
                Kind::Key => &mut self.of_key,
                Kind::Below => &mut self.below,
                Kind::Starting => &mut self.starting,
            };
            let delivery = || Delivery { lists: Arc::clone(&lists), list, next: 0, after };
            retain(queues, name, |queue| queue.try_send(delivery()).is_ok());
        }
    }

    /// The scopes that cover `key` and have subscribers.
    fn watched_scopes<'k>(&self, key: &'k Key) -> impl Iterator<Item = (Kind, &'k str)> {
        let text = key.as_str();
        let of_key = self.of_key.contains_key(text).then_some((Kind::Key, text));
        // A watch covers the key of its own name. A list that waits merely looks again.
        let below = prefixes(key).chain([text]).filter(|name| self.below.contains_key(*name));
        let ends = if self.starting.is_empty() { 0..0 } else { 0..text.len() + 1 };
        let starts = ends.filter_map(|end| text.get(..end));
        let starts = starts.filter(|name| self.starting.contains_key(*name));
        let below = below.map(|name| (Kind::Below, name));
        of_key.into_iter().chain(below).chain(starts.map(|name| (Kind::Starting, name)))
    }

    /// Forgets the oldest changes if everyone has read them, and evicts them until `bytes` more fit.
    fn make_room(&mut self, bytes: u64) {
        while let Some((lists, size)) = self.waiting.pop_front_if(|(lists, _)| {
            lists.strong_count() == 0 || self.waiting_bytes + bytes > WAITING_BYTES_MAX
        }) {
            self.waiting_bytes -= size;
            if let Some(lists) = lists.upgrade() {
                *lists.lock() = Vec::new();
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
