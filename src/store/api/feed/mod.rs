//! Readers of the feed, which lists every record change on this node in commit order.
//!
//! Positions are consecutive within an epoch, even across restarts. A `FeedReader` follows an
//! in-memory ring and falls back to the disk when it lags, so a slow reader never blocks the
//! writer. See `format::feed` for how changes are stored.

mod changes;
mod reader;
mod watchers;

use super::Store;
use crate::engine::StorageError;
pub use crate::format::{Cause, FeedEntry};
pub use crate::state::WatchedChange;
pub use crate::types::{FeedPosition, Scope};
pub use changes::{Changes, Wanted};
pub use reader::{FeedReader, Missed};
pub use watchers::{Subscription, Watcher};

impl Store {
    /// The handle for the feed.
    pub fn feed(&self) -> Feed<'_> {
        Feed { store: self }
    }
}

/// Reads and watches the changes on this node.
#[derive(Clone, Copy, Debug)]
pub struct Feed<'a> {
    pub(super) store: &'a Store,
}

impl Feed<'_> {
    /// The number of changes in the window and their size in bytes.
    pub fn size(self) -> (u64, u64) {
        let log = self.store.shared.feed.window().log;
        (log.len(), log.bytes)
    }

    /// The position of the latest change. All changes up to it are visible to reads.
    pub fn position(self) -> FeedPosition {
        self.store.shared.feed.window().latest()
    }

    /// A position that includes every change that a read has seen so far. A commit is visible a
    /// moment before it is in the feed.
    pub async fn position_after_barrier(self) -> FeedPosition {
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
    pub fn read(
        self,
        after: FeedPosition,
        entries_max: usize,
    ) -> Result<Option<Vec<FeedEntry>>, StorageError> {
        self.store.shared.feed.read(&*self.store.shared.engine, after, entries_max)
    }
}
