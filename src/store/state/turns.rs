//! Lets the requests that patch a key outside the writer take turns.
//!
//! Of all the patches that were computed from one version, only one can be stored. Without turns,
//! each of the others would be computed again, and again after the next winner. A turn reserves
//! nothing: the writer still checks that the record is the one that was patched.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use kvs_core::model::Key;

/// A fair lock for each key that is being patched.
#[derive(Default)]
pub(crate) struct PatchTurns(Mutex<HashMap<Key, Arc<tokio::sync::Mutex<()>>>>);

/// One request's turn at all of its keys. Ends on drop.
pub(crate) type Turn = Vec<OwnedMutexGuard<()>>;

impl PatchTurns {
    /// Waits for the turn at each key. Going in the order of the keys rules out a deadlock.
    pub(crate) async fn take(&self, keys: BTreeSet<&Key>) -> Turn {
        let locks: Vec<_> = {
            let mut by_key = self.0.lock();
            by_key.retain(|_, lock| Arc::strong_count(lock) > 1);
            keys.into_iter().map(|key| Arc::clone(by_key.entry(key.clone()).or_default())).collect()
        };
        let mut turn = Turn::new();
        for lock in locks {
            turn.push(lock.lock_owned().await);
        }
        turn
    }
}
