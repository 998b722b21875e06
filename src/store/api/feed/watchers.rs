//! Delivers changes to watchers, in order. Changes to internal keys are left out.
//!
//! A single dispatcher task reads the feed and queues each change only for the subscribers that
//! match its key. A watcher whose queue overflows, or whose changes are evicted, resubscribes and
//! catches up from disk. So a slow watcher never blocks the writer or other watchers.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TryRecvError;
use tokio_util::sync::CancellationToken;

use super::Feed;
use super::reader::{FeedReader, Missed};
use crate::api::{Maintenance, Store};
use crate::state::WatchedChange;
use crate::state::watchers::{Delivery, retain};
use crate::types::{FeedPosition, Scope};
use kvs_core::model::Prefix;

/// The capacity of a watcher's queue.
const QUEUE_DELIVERIES_MAX: usize = 1024;
/// The most changes that are dispatched together. Even with the largest values that events show,
/// they fit in the memory for waiting changes.
const DISPATCH_CHANGES_MAX: usize = 128;
/// The capacity of a watcher's catch-up buffer. It is small because all watchers may be catching up
/// at once after a restart.
const BACKLOG_CHANGES_MAX: usize = 32;
/// The number of changes per disk read.
const READ_ENTRIES: usize = 256;

/// A subscription to the changes in a [`Scope`]. Unsubscribes when dropped.
pub struct Subscription {
    store: Store,
    scope: Scope,
    /// Closed by the dispatcher if it overflows.
    queue: mpsc::Receiver<Delivery>,
    /// The rest of the delivery that a watcher has last taken from the queue.
    opened: Option<Delivery>,
    /// The queue receives the changes after this position.
    after: u64,
}

impl Subscription {
    fn subscribe(store: &Store, scope: Scope, capacity: usize) -> Self {
        let (sender, queue) = mpsc::channel(capacity);
        let mut registry = store.shared.feed.watchers.lock();
        let (queues, name) = registry.at(&scope);
        queues.entry(Arc::from(name)).or_default().push(sender);
        let after = registry.dispatched.position;
        Self { store: store.clone(), scope, queue, opened: None, after }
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
    /// Changes read but not yet returned.
    backlog: VecDeque<Arc<WatchedChange>>,
    /// Changes between `read` and the start of this subscription have to come from disk.
    live: Option<Subscription>,
}

impl Feed<'_> {
    /// Watches `prefix` for changes after `since`, which defaults to the current position.
    pub fn watch(self, prefix: Prefix, since: Option<FeedPosition>) -> Watcher {
        let read = since.unwrap_or_else(|| self.position());
        Watcher { store: self.store.clone(), prefix, read, backlog: VecDeque::new(), live: None }
    }

    /// Subscribes to changes in `scope`. Subscribe before reading, so that no change is missed.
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
            let Ok(first) = next else {
                watchers.lock().clear(reader.position());
                continue;
            };
            let entries = std::iter::once(first).chain(std::iter::from_fn(|| reader.try_next()));
            let entries: Vec<_> = entries.take(DISPATCH_CHANGES_MAX).collect();
            watchers.lock().dispatch(&entries);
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
            if self.has_next()
                && let Some(change) = self.backlog.pop_front()
            {
                return Ok(change);
            }
            match self.live.as_mut().filter(|live| live.after <= self.read.position) {
                Some(live) => live.opened = live.queue.recv().await,
                None => self.catch_up().await?,
            }
        }
    }

    /// Whether the next change is in memory, so that it needs no waiting.
    pub fn has_next(&mut self) -> bool {
        while self.backlog.is_empty() && self.take_queued() {}
        !self.backlog.is_empty()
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
            if !self.take_queued()
                && (self.live.is_none() || self.position().position < end.position)
            {
                self.catch_up().await?;
            }
        }
        let is_due = self.backlog.front().is_some_and(|next| next.at.position <= end.position);
        Ok(if is_due { self.backlog.pop_front() } else { None })
    }

    /// Moves on without waiting or reading the disk. Returns whether that was possible.
    fn take_queued(&mut self) -> bool {
        let Some(live) = self.live.as_mut().filter(|live| live.after <= self.read.position) else {
            return false;
        };
        let next = match live.opened.take().map_or_else(|| live.queue.try_recv(), Ok) {
            Ok(delivery) => {
                // After an eviction, this is where catching up begins.
                self.read.position = self.read.position.max(delivery.after);
                delivery.split_first()
            }
            Err(TryRecvError::Empty) => return false,
            Err(TryRecvError::Disconnected) => None,
        };
        let Some((change, rest)) = next else {
            self.live = None;
            return false;
        };
        live.opened = rest;
        // It may have been read from disk already.
        if change.at.position > self.read.position {
            self.read.position = change.at.position;
            self.backlog.push_back(change);
        }
        true
    }

    /// The position to resume from. It advances with the feed even if nothing changes under the
    /// prefix.
    pub fn position(&mut self) -> FeedPosition {
        let dispatched = self.store.shared.feed.watchers.lock().dispatched;
        // A closed queue may have missed changes, even if it is empty.
        let is_drained = |live: &Subscription| {
            let is_empty = live.opened.is_none() && live.queue.is_empty();
            live.after <= self.read.position && is_empty && !live.queue.is_closed()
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
                QUEUE_DELIVERIES_MAX,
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
                self.backlog.push_back(WatchedChange::new(entry, self.read.epoch));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::watchers::prefixes;
    use kvs_core::model::Key;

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
