//! Watchers: they learn every change below a prefix, in order.
//!
//! One task reads the feed and hands each change to the watchers whose prefix covers its key, so
//! that a change costs all others nothing. A watcher that does not keep up loses its place there.
//! It reads the window on the disk until it has caught up, and takes a place again: a slow one
//! holds up neither the writer nor the others.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{OnceCell, mpsc};
use tokio_util::sync::CancellationToken;

use super::{FeedEntry, FeedPosition, FeedReader, Missed};
use crate::model::{Key, Prefix};
use crate::store::Store;

/// How many changes wait for a watcher before it loses its place.
const QUEUE_CHANGES_MAX: usize = 256;
/// How many changes that were read from the disk wait for a watcher: few, as all watchers may read
/// it at once, after a restart of the node.
const BACKLOG_CHANGES_MAX: usize = 32;
/// How many changes are read from the disk at a time.
const READ_ENTRIES: usize = 256;

/// A change, and the texts that its first watcher makes of it, for all.
#[derive(Debug)]
pub struct WatchedChange {
    /// The change.
    pub entry: Arc<FeedEntry>,
    /// Where it stands in the feed.
    pub at: FeedPosition,
    /// As it is shown with the value.
    pub whole: OnceCell<Bytes>,
    /// As it is shown without the value.
    pub bare: OnceCell<Bytes>,
}

impl WatchedChange {
    fn new(entry: Arc<FeedEntry>, epoch: u64) -> Arc<Self> {
        let at = FeedPosition { epoch, position: entry.position };
        Arc::new(Self { entry, at, whole: OnceCell::new(), bare: OnceCell::new() })
    }
}

type Queue = mpsc::Sender<Arc<WatchedChange>>;

/// Who is dispatched changes.
#[derive(Debug)]
pub(in crate::store) struct Watchers(Mutex<Registry>);

/// What somebody wants to learn the changes of.
#[derive(Clone, Debug)]
pub enum Scope {
    /// One key.
    Key(Key),
    /// All that lies below a prefix.
    Below(Prefix),
}

#[derive(Debug)]
struct Registry {
    of_key: HashMap<Arc<str>, Vec<Queue>>,
    /// By the text of the prefix.
    below: HashMap<Arc<str>, Vec<Queue>>,
    /// All changes up to here were dispatched.
    dispatched: FeedPosition,
}

impl Registry {
    /// Where the registry of `scope` are, and their name there.
    fn at<'a>(&mut self, scope: &'a Scope) -> (&mut HashMap<Arc<str>, Vec<Queue>>, &'a str) {
        match scope {
            Scope::Key(key) => (&mut self.of_key, key.as_str()),
            Scope::Below(prefix) => (&mut self.below, prefix.as_str()),
        }
    }
}

/// Keeps the registry at `name` that `keep`, and the name while it has some.
fn retain(
    queues: &mut HashMap<Arc<str>, Vec<Queue>>,
    name: &str,
    keep: impl FnMut(&Queue) -> bool,
) {
    if let Some(at) = queues.get_mut(name) {
        at.retain(keep);
        if at.is_empty() {
            queues.remove(name);
        }
    }
}

impl Watchers {
    /// Nobody watches; changes are dispatched from the one after `latest`.
    pub fn new(latest: FeedPosition) -> Self {
        let (of_key, below) = (HashMap::new(), HashMap::new());
        Self(Mutex::new(Registry { of_key, below, dispatched: latest }))
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// All changes up to here were dispatched.
    fn dispatched(&self) -> FeedPosition {
        self.registry().dispatched
    }

    /// Hands a change to all whose scope it is in. Who has no room for it loses its place.
    fn dispatch(&self, entry: Arc<FeedEntry>) {
        let mut registry = self.registry();
        assert!(entry.position > registry.dispatched.position, "changes are dispatched in order");
        registry.dispatched.position = entry.position;
        if registry.below.is_empty() && registry.of_key.is_empty() {
            return;
        }
        let key = entry.key.clone();
        let change = WatchedChange::new(entry, registry.dispatched.epoch);
        let has_room = |queue: &Queue| queue.try_send(Arc::clone(&change)).is_ok();
        retain(&mut registry.of_key, key.as_str(), has_room);
        for prefix in prefixes(&key) {
            retain(&mut registry.below, prefix, has_room);
        }
    }

    /// Takes all registry away: changes were missed, so everybody reads the disk from where it is.
    fn clear(&self, latest: FeedPosition) {
        let mut registry = self.registry();
        registry.below.clear();
        registry.of_key.clear();
        registry.dispatched = latest;
    }
}

/// All prefixes that cover a key.
fn prefixes(key: &Key) -> impl Iterator<Item = &str> {
    let text = key.as_str();
    let cuts = text.match_indices('/').filter_map(|(at, _)| text.get(..at));
    std::iter::once("").chain(cuts)
}

/// A subscription to the changes in a [`Scope`]. Unsubscribes when dropped.
pub struct Changes {
    store: Store,
    scope: Scope,
    /// Closed by the dispatcher if it overflows.
    queue: mpsc::Receiver<Arc<WatchedChange>>,
    /// The queue receives the changes after this position.
    after: u64,
}

impl Changes {
    fn subscribe(store: &Store, scope: Scope, capacity: usize) -> Self {
        let (sender, queue) = mpsc::channel(capacity);
        let mut registry = store.shared.watchers.registry();
        let (queues, name) = registry.at(&scope);
        queues.entry(Arc::from(name)).or_default().push(sender);
        Self { store: store.clone(), scope, queue, after: registry.dispatched.position }
    }

    /// Waits until something may have changed since the previous call. Cancel safe.
    pub async fn next(&mut self) {
        // An overflow also means that something changed.
        if self.queue.recv().await.is_none() {
            *self = self.store.changes(self.scope.clone());
        }
    }
}

impl Drop for Changes {
    fn drop(&mut self) {
        // The dispatcher has already removed a queue that overflowed.
        if self.queue.is_closed() {
            return;
        }
        self.queue.close();
        let mut registry = self.store.shared.watchers.registry();
        let (queues, name) = registry.at(&self.scope);
        retain(queues, name, |queue| !queue.is_closed());
    }
}

/// Reads all changes below a prefix, in order.
pub struct Watcher {
    store: Store,
    prefix: Prefix,
    /// All changes below the prefix up to here were given out or wait in `backlog`.
    read: FeedPosition,
    /// Changes that were read from the disk and not given out yet.
    backlog: VecDeque<Arc<WatchedChange>>,
    /// Changes between `read` and the start of this subscription have to come from disk.
    live: Option<Changes>,
}

impl Store {
    /// A watcher of the changes below `prefix` after `since`; without it, of those from now on.
    #[must_use]
    pub fn watch(&self, prefix: Prefix, since: Option<FeedPosition>) -> Watcher {
        let read = since.unwrap_or_else(|| self.feed_position());
        Watcher { store: self.clone(), prefix, read, backlog: VecDeque::new(), live: None }
    }

    /// Subscribes to changes in `scope`. Subscribe before reading, so that no change is missed.
    #[must_use]
    pub fn changes(&self, scope: Scope) -> Changes {
        Changes::subscribe(self, scope, 1)
    }

    /// Hands changes to watchers, until `stop`.
    pub async fn keep_watched(self, stop: CancellationToken) {
        let watchers = &self.shared.watchers;
        let mut reader = FeedReader::after(&self, watchers.dispatched());
        while let Some(next) = stop.run_until_cancelled(reader.next()).await {
            match next {
                Ok(entry) => watchers.dispatch(entry),
                Err(Missed { .. }) => watchers.clear(reader.position()),
            }
            while let Some(entry) = reader.try_next() {
                watchers.dispatch(entry);
            }
        }
    }
}

impl Watcher {
    /// The next change. Waits for ever once the store is closed. May be dropped while it waits.
    ///
    /// # Errors
    /// [`Missed`], when changes are lost to this watcher; it then goes on with those from now on.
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
                // it was read from the disk already
                Some(_) => {}
                None => self.live = None,
            }
        }
    }

    /// Where to go on: all changes up to there were given out. Moves on with the feed although
    /// nothing changes below the prefix.
    ///
    /// # Errors
    /// As [`Self::next`]: records may have left without a change.
    pub fn position(&mut self) -> FeedPosition {
        let dispatched = self.store.shared.watchers.dispatched();
        // one that has lost its place may have missed what was dispatched since
        let is_drained = |live: &Changes| {
            live.after <= self.read.position && live.queue.is_empty() && !live.queue.is_closed()
        };
        if self.backlog.is_empty() && self.live.as_ref().is_some_and(is_drained) {
            self.read.position = self.read.position.max(dispatched.position);
        }
        let given = self.backlog.front().map(|change| change.entry.position - 1);
        FeedPosition { position: given.unwrap_or(self.read.position), ..self.read }
    }

    /// Reads changes from the disk. Takes a place first, so that nothing lies between the two.
    async fn catch_up(&mut self) -> Result<(), Missed> {
        // The subscription is only kept once the read succeeds. If this future is cancelled, the
        // next call therefore validates the position again.
        let live = self.live.take().unwrap_or_else(|| {
            Changes::subscribe(&self.store, Scope::Below(self.prefix.clone()), QUEUE_CHANGES_MAX)
        });
        let entries = self.store.read_or_skip(&mut self.read, READ_ENTRIES).await?;
        if entries.is_empty() {
            self.read.position = self.read.position.max(live.after);
        }
        self.live = Some(live);
        for entry in entries {
            if self.backlog.len() == BACKLOG_CHANGES_MAX {
                // the rest is read again
                break;
            }
            assert!(entry.position > self.read.position, "the window is read in order");
            self.read.position = entry.position;
            if self.prefix.covers(&entry.key) {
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
