//! Delivers changes to watchers, in order. Changes to internal keys are left out.
//!
//! A single dispatcher task reads the feed and queues each change only for the subscribers that
//! match its key. A watcher whose queue overflows is unsubscribed. It then resubscribes and catches
//! up from disk, so a slow watcher never blocks the writer or other watchers.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{OnceCell, mpsc};
use tokio_util::sync::CancellationToken;

use super::{FeedEntry, FeedPosition, FeedReader, Missed};
use crate::{Feed, Maintenance, Store};
use kvs_core::model::{Key, Prefix, TextPrefix};

/// The capacity of a watcher's queue.
const QUEUE_CHANGES_MAX: usize = 256;
/// The capacity of a watcher's catch-up buffer. It is small because all watchers may be catching up
/// at once after a restart.
const BACKLOG_CHANGES_MAX: usize = 32;
/// The number of changes per disk read.
const READ_ENTRIES: usize = 256;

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
    fn new(entry: Arc<FeedEntry>, epoch: u64) -> Arc<Self> {
        let at = FeedPosition { epoch, position: entry.position };
        Arc::new(Self { entry, at, whole: OnceCell::new(), bare: OnceCell::new() })
    }
}

type WatchQueue = mpsc::Sender<Arc<WatchedChange>>;

/// The keys that a subscription, a list or a delete covers.
#[derive(Clone, Debug)]
pub enum Scope {
    /// One key.
    Key(Key),
    /// Every key under a prefix.
    Below(Prefix),
    /// Every key that starts with a text.
    Starting(TextPrefix),
}

impl Scope {
    /// Returns the inclusive lower bound of its keys, and the exclusive upper one if there is any.
    pub(crate) fn bounds(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        match self {
            Self::Key(key) => (key.as_bytes().to_vec(), Some([key.as_bytes(), &[0]].concat())),
            Self::Below(prefix) => (prefix.first(), prefix.end()),
            Self::Starting(prefix) => (prefix.as_str().into(), prefix.end()),
        }
    }
}

/// The current subscribers.
#[derive(Debug)]
pub(super) struct Watchers {
    of_key: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// Indexed by prefix.
    below: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// Indexed by text prefix.
    starting: HashMap<Arc<str>, Vec<WatchQueue>>,
    /// The position of the last change dispatched.
    dispatched: FeedPosition,
}

/// Filters the queues for `name`, and removes the entry if none remain.
fn retain(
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
    fn at<'a>(&mut self, scope: &'a Scope) -> (&mut HashMap<Arc<str>, Vec<WatchQueue>>, &'a str) {
        match scope {
            Scope::Key(key) => (&mut self.of_key, key.as_str()),
            Scope::Below(prefix) => (&mut self.below, prefix.as_str()),
            Scope::Starting(prefix) => (&mut self.starting, prefix.as_str()),
        }
    }

    /// Queues a change for every matching subscriber, dropping those whose queue is full.
    fn dispatch(&mut self, entry: Arc<FeedEntry>) {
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
    fn clear(&mut self, latest: FeedPosition) {
        self.below.clear();
        self.of_key.clear();
        self.starting.clear();
        self.dispatched = latest;
    }
}

/// All prefixes that cover a key.
fn prefixes(key: &Key) -> impl Iterator<Item = &str> {
    let text = key.as_str();
    let cuts = text.match_indices('/').filter_map(|(at, _)| text.get(..at));
    std::iter::once("").chain(cuts)
}

/// A subscription to the changes in a [`Scope`]. Unsubscribes when dropped.
pub struct Subscription {
    store: Store,
    scope: Scope,
    /// Closed by the dispatcher if it overflows.
    queue: mpsc::Receiver<Arc<WatchedChange>>,
    /// The queue receives the changes after this position.
    after: u64,
}

impl Subscription {
    fn subscribe(store: &Store, scope: Scope, capacity: usize) -> Self {
        let (sender, queue) = mpsc::channel(capacity);
        let mut registry = store.shared.feed.watchers.lock();
        let (queues, name) = registry.at(&scope);
        queues.entry(Arc::from(name)).or_default().push(sender);
        Self { store: store.clone(), scope, queue, after: registry.dispatched.position }
    }

    /// Waits until something may have changed since the previous call. Cancel safe.
    pub async fn next(&mut self) {
        // An overflow also means that something changed.
        if self.queue.recv().await.is_none() {
            *self = self.store.feed().changes(self.scope.clone());
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        // The dispatcher has already removed a queue that overflowed.
        if self.queue.is_closed() {
            return;
        }
        self.queue.close();
        let mut registry = self.store.shared.feed.watchers.lock();
        let (queues, name) = registry.at(&self.scope);
        retain(queues, name, |queue| !queue.is_closed());
    }
}

/// An ordered stream of the changes under a prefix, and to the key of that name.
pub struct Watcher {
    store: Store,
    prefix: Prefix,
    /// Every matching change up to this position has been returned or is in `backlog`.
    read: FeedPosition,
    /// Changes read from disk but not yet returned.
    backlog: VecDeque<Arc<WatchedChange>>,
    /// Changes between `read` and the start of this subscription have to come from disk.
    live: Option<Subscription>,
}

impl Feed<'_> {
    /// Watches `prefix` for changes after `since`, which defaults to the current position.
    #[must_use]
    pub fn watch(self, prefix: Prefix, since: Option<FeedPosition>) -> Watcher {
        let read = since.unwrap_or_else(|| self.position());
        Watcher { store: self.store.clone(), prefix, read, backlog: VecDeque::new(), live: None }
    }

    /// Subscribes to changes in `scope`. Subscribe before reading, so that no change is missed.
    #[must_use]
    pub fn changes(self, scope: Scope) -> Subscription {
        Subscription::subscribe(self.store, scope, 1)
    }
}

impl Maintenance {
    /// Runs the dispatcher until `stop` is cancelled.
    pub async fn run_watch_dispatcher(self, stop: CancellationToken) {
        let watchers = &self.store.shared.feed.watchers;
        let mut reader = FeedReader::after(&self.store, watchers.lock().dispatched);
        while let Some(next) = stop.run_until_cancelled(reader.next()).await {
            match next {
                Ok(entry) => watchers.lock().dispatch(entry),
                Err(Missed { .. }) => watchers.lock().clear(reader.position()),
            }
            while let Some(entry) = reader.try_next() {
                watchers.lock().dispatch(entry);
            }
        }
    }
}

impl Watcher {
    /// Waits for the next change. Cancel safe. Waits forever once the store is closed.
    ///
    /// # Errors
    /// Returns [`Missed`] if changes are no longer available. The watcher then continues from the
    /// end of the feed.
    pub async fn next(&mut self) -> Result<Arc<WatchedChange>, Missed> {
        loop {
            if let Some(change) = self.backlog.pop_front() {
                return Ok(change);
            }
            let Some(live) = self.live.as_mut().filter(|live| live.after <= self.read.position)
            else {
                self.catch_up().await?;
                continue;
            };
            match live.queue.recv().await {
                Some(change) if change.entry.position > self.read.position => {
                    self.read.position = change.entry.position;
                    return Ok(change);
                }
                // Already read from disk.
                Some(_) => {}
                None => self.live = None,
            }
        }
    }

    /// Like [`Self::next`], but returns `None` once it has returned all changes up to `end`, which
    /// must be a position that the feed has reached.
    ///
    /// # Errors
    /// Returns [`Missed`] if changes are no longer available.
    pub async fn next_until(
        &mut self,
        end: FeedPosition,
    ) -> Result<Option<Arc<WatchedChange>>, Missed> {
        // Until there is a subscription, the position has not been checked, and may be another node's.
        while self.backlog.is_empty() && (self.live.is_none() || self.read.position < end.position)
        {
            if !self.take_queued(end) {
                self.catch_up().await?;
            }
        }
        let is_due = self.backlog.front().is_some_and(|next| next.at.position <= end.position);
        Ok(if is_due { self.backlog.pop_front() } else { None })
    }

    /// Moves towards `end` without reading the disk. Returns whether that was possible.
    fn take_queued(&mut self, end: FeedPosition) -> bool {
        let Some(live) = self.live.as_mut().filter(|live| live.after <= self.read.position) else {
            return false;
        };
        match live.queue.try_recv() {
            Ok(change) if change.at.position > self.read.position => {
                self.read.position = change.at.position;
                self.backlog.push_back(change);
            }
            Ok(_) => {}
            Err(TryRecvError::Empty) => return self.position().position >= end.position,
            Err(TryRecvError::Disconnected) => self.live = None,
        }
        true
    }

    /// The position to resume from. It advances with the feed even if nothing changes under the
    /// prefix.
    pub fn position(&mut self) -> FeedPosition {
        let dispatched = self.store.shared.feed.watchers.lock().dispatched;
        // A closed queue may have missed changes, even if it is empty.
        let is_drained = |live: &Subscription| {
            live.after <= self.read.position && live.queue.is_empty() && !live.queue.is_closed()
        };
        if self.backlog.is_empty() && self.live.as_ref().is_some_and(is_drained) {
            self.read.position = self.read.position.max(dispatched.position);
        }
        let given = self.backlog.front().map(|change| change.entry.position - 1);
        FeedPosition { position: given.unwrap_or(self.read.position), ..self.read }
    }

    /// Reads a batch of changes from disk. Subscribes first, so that there is no gap.
    async fn catch_up(&mut self) -> Result<(), Missed> {
        // The subscription is only kept once the read succeeds. If this future is cancelled, the
        // next call therefore validates the position again.
        let live = self.live.take().unwrap_or_else(|| {
            Subscription::subscribe(
                &self.store,
                Scope::Below(self.prefix.clone()),
                QUEUE_CHANGES_MAX,
            )
        });
        let entries = self.store.feed().read_or_skip(&mut self.read, READ_ENTRIES).await?;
        if entries.is_empty() {
            self.read.position = self.read.position.max(live.after);
        }
        self.live = Some(live);
        for entry in entries {
            if self.backlog.len() == BACKLOG_CHANGES_MAX {
                // The remaining entries are picked up later.
                break;
            }
            assert!(entry.position > self.read.position, "the window is read in order");
            self.read.position = entry.position;
            if self.prefix.names_or_covers(&entry.key) && !entry.key.is_internal() {
                self.backlog.push_back(WatchedChange::new(Arc::new(entry), self.read.epoch));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefixes_of_a_key_are_those_that_cover_it() {
        let key = Key::parse("app/x/yy").unwrap();
        let found: Vec<_> = prefixes(&key).collect();
        assert_eq!(found, ["", "app", "app/x"]);
        for text in ["", "app", "app/x", "app/x/yy", "ap", "app/x/y"] {
            let covers = Prefix::parse(text).unwrap().covers(&key);
            assert_eq!(covers, found.contains(&text), "{text}");
        }
    }
}
