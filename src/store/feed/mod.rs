//! Readers of the feed, which lists every record change on this node in commit order.
//!
//! Positions are consecutive within an epoch, even across restarts. A [`FeedReader`] follows an
//! in-memory ring and falls back to the disk when it lags, so a slow reader never blocks the
//! writer. See `families::feed` for how changes are stored.

mod reader;
mod watchers;

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::broadcast;

use super::families::feed::Window;
pub use super::families::feed::{Cause, FeedEntry, FeedPosition};
use super::{StorageError, Store};
pub use reader::{FeedReader, Missed};
use watchers::Watchers;
pub use watchers::{Scope, Subscription, WatchedChange, Watcher};

/// What [`Feed`] keeps in memory.
pub(super) struct FeedState {
    window: Mutex<Window>,
    ring: broadcast::Sender<Arc<FeedEntry>>,
    watchers: Mutex<Watchers>,
}

impl FeedState {
    pub(crate) fn new(window: Window, ring_entries: usize) -> Self {
        Self {
            watchers: Watchers::new(window.latest()).into(),
            window: window.into(),
            ring: broadcast::Sender::new(ring_entries),
        }
    }

    pub(crate) fn window(&self) -> MutexGuard<'_, Window> {
        self.window.lock()
    }

    pub(crate) fn broadcast(&self, entries: Vec<FeedEntry>) {
        for entry in entries {
            // Sending only fails if there are no subscribers.
            let _ = self.ring.send(Arc::new(entry));
        }
    }
}

/// Reads and watches the changes on this node.
#[derive(Clone, Copy, Debug)]
pub struct Feed<'a> {
    pub(super) store: &'a Store,
}

impl Feed<'_> {
    /// The number of changes in the window and their size in bytes.
    #[must_use]
    pub fn size(self) -> (u64, u64) {
        let log = self.store.shared.feed.window().log;
        (log.len(), log.bytes)
    }

    /// The position of the latest change. All changes up to it are visible to reads.
    #[must_use]
    pub fn position(self) -> FeedPosition {
        self.store.shared.feed.window().latest()
    }

    /// A position that includes every change that a read has seen so far. A commit is visible a
    /// moment before it is in the feed.
    pub async fn settled_position(self) -> FeedPosition {
        // The empty job is a barrier. It only fails if nothing can be committed.
        let _ = self.store.run(None, |_| Ok(())).await;
        self.position()
    }

    /// Reads the changes that follow `after`, up to `entries_max` rounded up to a whole block. May
    /// block.
    ///
    /// Returns `None` if `after` is outside the window or from another epoch. The caller must then
    /// reread the records and continue from [`Self::position`].
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub(super) fn read(
        self,
        after: FeedPosition,
        entries_max: usize,
    ) -> Result<Option<Vec<FeedEntry>>, StorageError> {
        self.store.shared.read_feed(after, entries_max)
    }
}
