//! A reader that goes on where the ring has passed it.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::broadcast;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

use super::{FeedEntry, FeedPosition};
use crate::store::Store;

/// How many changes are read from the disk at a time.
const READ_ENTRIES: usize = 1024;

/// Changes that a reader can no longer get: the window has passed it, or cannot be read, or another
/// epoch has begun. It must read the records themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missed {
    /// How many changes, at least.
    pub entries: u64,
}

/// Reads all changes in order, from the moment when it was made: those of the ring, and where it
/// fell behind the ring, those of the window on the disk.
///
/// [`Self::next`] waits; [`Self::try_next`] gives what is in memory. After [`Missed`] the reader
/// goes on with the changes from then on.
pub struct FeedReader {
    store: Store,
    ring: broadcast::Receiver<Arc<FeedEntry>>,
    /// How far changes were given out.
    position: FeedPosition,
    /// Changes that were read from the disk and not given out yet.
    backlog: VecDeque<Arc<FeedEntry>>,
    /// Whether the ring has passed `position`, so that the disk must be read.
    is_behind: bool,
}

impl Store {
    /// A reader of all changes from now on.
    #[must_use]
    pub fn read_feed_from_now(&self) -> FeedReader {
        // in this order, so that no change lies between the two
        let ring = self.shared.feed.subscribe();
        let position = self.feed_position();
        let (store, backlog) = (self.clone(), VecDeque::new());
        FeedReader { store, ring, position, backlog, is_behind: false }
    }

    /// Reads up to `limit` changes after `position` from disk. If they are unavailable, moves
    /// `position` to the end of the feed and returns [`Missed`].
    pub(super) async fn read_or_skip(
        &self,
        position: &mut FeedPosition,
        limit: usize,
    ) -> Result<Vec<FeedEntry>, Missed> {
        let after = *position;
        match self.blocking(move |store| store.read_feed(after, limit)).await {
            Ok(Some(entries)) => return Ok(entries),
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "cannot read the feed; resetting the reader"),
        }
        *position = self.feed_position();
        Err(Missed { entries: position.position.saturating_sub(after.position) })
    }
}

impl FeedReader {
    /// A reader of all changes after `position`.
    pub(super) fn after(store: &Store, position: FeedPosition) -> Self {
        let ring = store.shared.feed.subscribe();
        Self { store: store.clone(), ring, position, backlog: VecDeque::new(), is_behind: true }
    }

    /// How far changes were given out.
    pub(super) fn position(&self) -> FeedPosition {
        self.position
    }

    /// The next change. Waits for ever once the store is closed.
    ///
    /// # Errors
    /// [`Missed`], when changes are lost to this reader.
    pub async fn next(&mut self) -> Result<Arc<FeedEntry>, Missed> {
        loop {
            if let Some(entry) = self.try_next() {
                return Ok(entry);
            }
            if self.is_behind {
                let entries = self.store.read_or_skip(&mut self.position, READ_ENTRIES).await;
                self.is_behind = false;
                self.backlog.extend(entries?.into_iter().map(Arc::new));
                continue;
            }
            match self.ring.recv().await {
                Ok(entry) => self.receive(entry),
                Err(RecvError::Lagged(_)) => self.is_behind = true,
                // the reader's store holds the sending side
                Err(RecvError::Closed) => std::future::pending().await,
            }
        }
    }

    /// The next change, if it is in memory.
    pub fn try_next(&mut self) -> Option<Arc<FeedEntry>> {
        while self.backlog.is_empty() && !self.is_behind {
            match self.ring.try_recv() {
                Ok(entry) => self.receive(entry),
                Err(TryRecvError::Lagged(_)) => self.is_behind = true,
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        self.backlog.pop_front().inspect(|entry| self.position.position = entry.position)
    }

    /// Queues an entry from the ring. The backlog must be empty.
    fn receive(&mut self, entry: Arc<FeedEntry>) {
        match entry.position.cmp(&(self.position.position + 1)) {
            // Already read from disk.
            Ordering::Less => {}
            Ordering::Equal => self.backlog.push_back(entry),
            Ordering::Greater => self.is_behind = true,
        }
    }
}
