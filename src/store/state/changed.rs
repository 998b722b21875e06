//! Tells a scan which keys have changed since it began.
//!
//! A scan reads one snapshot, but skips dead records with the help of the Merkle tree, which may be
//! older or newer than that snapshot. The two can only disagree about these keys.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::format::KeyBounds;
use kvs_core::model::Key;

/// The keys of each commit, in order.
type Commits = Mutex<Vec<Arc<[Key]>>>;

#[derive(Default)]
pub(crate) struct RunningScans {
    /// The keys of the commit that the Merkle tree does not show yet, if any.
    latest: Arc<[Key]>,
    scans: Vec<Weak<Commits>>,
}

pub(crate) struct ChangedKeys(Arc<Commits>);

impl RunningScans {
    /// The writer calls this before each commit.
    pub(crate) fn begin_change(&mut self, keys: Arc<[Key]>) {
        for scan in self.scans.iter().filter_map(Weak::upgrade) {
            scan.lock().push(keys.clone());
        }
        self.latest = keys;
    }

    /// The writer calls this once it has locked the Merkle tree to apply the commit.
    pub(crate) fn end_change(&mut self) {
        self.latest = Arc::default();
    }

    /// Whether the Merkle tree may lack a change in `[from, to)` that reads can already see.
    pub(crate) fn is_changing(&self, (from, to): KeyBounds<'_>) -> bool {
        first_from(&self.latest, from).is_some_and(|key| to.is_none_or(|to| key.as_bytes() < to))
    }

    /// A scan calls this before it takes its snapshot.
    pub(crate) fn register(&mut self) -> ChangedKeys {
        let commits = Arc::new(Mutex::new(vec![self.latest.clone()]));
        self.scans.retain(|scan| scan.strong_count() > 0);
        self.scans.push(Arc::downgrade(&commits));
        ChangedKeys(commits)
    }
}

impl ChangedKeys {
    /// The keys of each commit so far.
    pub(crate) fn commits(&self) -> Vec<Arc<[Key]>> {
        self.0.lock().clone()
    }

    /// Returns the first changed key that is not before `from`.
    pub(crate) fn first_from(&self, from: &[u8]) -> Option<Key> {
        self.0.lock().iter().filter_map(|keys| first_from(keys, from)).min().cloned()
    }
}

fn first_from<'a>(keys: &'a [Key], from: &[u8]) -> Option<&'a Key> {
    keys.get(keys.partition_point(|key| key.as_bytes() < from))
}
