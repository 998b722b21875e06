//! Reads the feed from the in-memory ring, falling back to disk when the reader lags.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::broadcast;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};

use super::Feed;
use crate::api::Store;
use crate::format::FeedEntry;
use crate::types::FeedPosition;

/// The number of changes per disk read.
const READ_ENTRIES: usize = 1024;

/// The requested changes have been trimmed, cannot be read or belong to another epoch. The reader
/// has to reload the records instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Missed {
    /// A lower bound on the number of missed changes.
    pub entries: u64,
}

/// An ordered stream of all changes on this node.
pub struct FeedReader {
    store: Store,
    ring: broadcast::Receiver<Arc<FeedEntry>>,
    /// The position of the last change returned.
    position: FeedPosition,
    /// Changes received but not yet returned.
    backlog: VecDeque<Arc<FeedEntry>>,
    /// Whether the next change has left the ring and must be read from disk.
    is_behind: bool,
}

impl Feed<'_> {
    /// Returns a reader that starts at the end of the feed.
    pub fn read_from_now(self) -> FeedReader {
        // Subscribe before taking the position, so that no change is missed.
        let ring = self.store.shared.feed.ring.subscribe();
        let position = self.position();
        FeedReader {
            store: self.store.clone(),
            ring,
            position,
            backlog: VecDeque::new(),
            is_behind: false,
        }
    }

    /// Reads up to `limit` changes after `position` from disk. If they are unavailable, moves
    /// `position` to the end of the feed and returns [`Missed`].
    pub(super) async fn read_or_skip(
        self,
        position: &mut FeedPosition,
        limit: usize,
    ) -> Result<Vec<FeedEntry>, Missed> {
        let after = *position;
        // Otherwise a disk that cannot be read would reset a reader over and over, without a pause.
        if after == self.position() {
            return Ok(Vec::new());
        }
        match self.store.blocking(move |store| store.feed().read(after, limit)).await {
            Ok(Some(entries)) => return Ok(entries),
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "cannot read the feed; resetting the reader"),
        }
        *position = self.position();
        Err(Missed { entries: position.position.saturating_sub(after.position) })
    }
}

impl FeedReader {
    pub(super) fn after(store: &Store, position: FeedPosition) -> Self {
        let ring = store.shared.feed.ring.subscribe();
        Self { store: store.clone(), ring, position, backlog: VecDeque::new(), is_behind: true }
    }

    pub(super) fn position(&self) -> FeedPosition {
        self.position
    }

    /// Waits for the next change. Waits forever once the store is closed.
    ///
    /// # Errors
    /// Returns [`Missed`] if changes are no longer available. The reader then continues from the
    /// end of the feed.
    pub async fn next(&mut self) -> Result<Arc<FeedEntry>, Missed> {
        loop {
            if let Some(entry) = self.try_next() {
                return Ok(entry);
            }
            if self.is_behind {
                let entries =
                    self.store.feed().read_or_skip(&mut self.position, READ_ENTRIES).await;
                self.is_behind = false;
                self.backlog.extend(entries?.into_iter().map(Arc::new));
                continue;
            }
            match self.ring.recv().await {
                Ok(entry) => self.receive(entry),
                Err(RecvError::Lagged(_)) => self.is_behind = true,
                // This can't happen, because `self.store` keeps the sender alive.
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
