//! Tells a scan which keys have changed since it began.
//!
//! A scan reads one snapshot, but skips dead records with the help of the Merkle tree, which may be
//! older or newer than that snapshot. The two can only disagree about these keys.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use kvs_core::model::Key;

/// The keys of each commit, in order.
type Commits = Mutex<Vec<Arc<[Key]>>>;

#[derive(Default)]
pub(crate) struct RunningScans {
    /// The keys of the latest commit, which the Merkle tree may not show yet.
    latest: Arc<[Key]>,
    scans: Vec<Weak<Commits>>,
}

pub(crate) struct ChangedKeys(Arc<Commits>);

impl RunningScans {
    /// The writer calls this before each commit.
    pub(crate) fn announce(&mut self, keys: Arc<[Key]>) {
        for scan in self.scans.iter().filter_map(Weak::upgrade) {
            scan.lock().push(keys.clone());
        }
        self.latest = keys;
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
    /// Returns the first changed key that is not before `from`.
    pub(crate) fn first_from(&self, from: &[u8]) -> Option<Key> {
        let commits = self.0.lock();
        let firsts = commits
            .iter()
            .filter_map(|keys| keys.get(keys.partition_point(|key| key.as_bytes() < from)));
        firsts.min().cloned()
    }
}
