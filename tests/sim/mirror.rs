//! A client that mirrors a node's live values with a scan and a watch. It resumes from its last
//! position when the node restarts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvs_core::model::{Content, Key, Prefix, Version};
use kvs_store::Store;
use kvs_store::feed::{Cause, FeedPosition, WatchedChange, Watcher};

/// How often an idle mirror updates its position.
const HEARTBEAT: Duration = Duration::from_secs(15);
/// Delay before retrying a failed read.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Copy {
    values: BTreeMap<Key, Version>,
    /// The position that `values` reflects, or `None` if a rescan is needed.
    position: Option<FeedPosition>,
    changes: u64,
}

/// The mirror, updated by a task in the node's process.
#[derive(Clone, Default)]
pub struct Mirror(Arc<Mutex<Copy>>);

impl Mirror {
    fn copy(&self) -> MutexGuard<'_, Copy> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of watch events applied.
    pub fn changes(&self) -> u64 {
        self.copy().changes
    }

    /// Whether it has exactly these values.
    pub fn is_equal(&self, values: &BTreeMap<Key, Version>) -> bool {
        let copy = self.copy();
        copy.position.is_some() && copy.values == *values
    }

    pub fn version(&self, key: &Key) -> Option<Version> {
        self.copy().values.get(key).copied()
    }

    /// Forces a rescan.
    pub fn forget(&self) {
        self.copy().position = None;
    }

    /// Follows the node's changes forever.
    pub async fn follow(self, store: Store) {
        let since = self.copy().position;
        let mut watcher = store.feed().watch(Prefix::all(), since);
        loop {
            if self.copy().position.is_none() && !self.read_anew(&store, &mut watcher).await {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            let position = match tokio::time::timeout(HEARTBEAT, watcher.next()).await {
                Ok(Ok(change)) => {
                    let before = self.take(&change);
                    check_gap(&store, before, change.at).await;
                    continue;
                }
                Ok(Err(_)) => None,
                Err(_) => Some(watcher.position()),
            };
            self.copy().position = position;
        }
    }

    /// Rescans all values. The position is taken first so that the watch covers concurrent changes.
    async fn read_anew(&self, store: &Store, watcher: &mut Watcher) -> bool {
        let position = watcher.position();
        let Ok(page) = store.scan(&Prefix::all(), None, usize::MAX, None).await else {
            return false;
        };
        let values = page.items.into_iter().map(|(key, entry)| (key, entry.header.version));
        let mut copy = self.copy();
        (copy.values, copy.position) = (values.collect(), Some(position));
        true
    }

    /// Returns the position before the change.
    fn take(&self, change: &WatchedChange) -> FeedPosition {
        let mut copy = self.copy();
        let (entry, before) = (&change.entry, copy.position.expect("it has read the values"));
        assert_eq!(change.at.epoch, before.epoch, "a watcher is told of a new epoch");
        assert!(change.at.position > before.position, "a watcher is told of each change once");
        (copy.position, copy.changes) = (Some(change.at), copy.changes + 1);
        let is_dead = matches!(entry.cause, Cause::Expiry | Cause::ObservedRemove)
            || entry.header.content == Content::Tombstone;
        match entry.cause {
            Cause::Superseded { .. } => {}
            _ if is_dead => drop(copy.values.remove(&entry.key)),
            _ => drop(copy.values.insert(entry.key.clone(), entry.header.version)),
        }
        before
    }
}

/// Checks that only internal keys, which no watcher is shown, have changed between two positions.
async fn check_gap(store: &Store, before: FeedPosition, at: FeedPosition) {
    let count = (at.position - before.position - 1) as usize;
    if count > 0
        && let Ok(Some(entries)) = store.blocking(move |it| it.feed().read(before, count)).await
    {
        let mut skipped = entries.iter().filter(|entry| entry.position < at.position);
        assert!(skipped.all(|entry| entry.key.is_internal()), "a watcher misses no change");
    }
}
