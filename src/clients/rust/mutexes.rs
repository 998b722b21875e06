//! Of all the swaps of one version, only one can win. So a client's updates of a key run one at a
//! time, and only compete with other clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

#[derive(Default)]
pub(crate) struct KeyMutexes(Mutex<BTreeMap<String, Queue>>);

#[derive(Default)]
struct Queue {
    mutex: Arc<tokio::sync::Mutex<()>>,
    length: usize,
}

/// A place in a key's queue.
pub(crate) struct KeyGuard<'a> {
    mutexes: &'a KeyMutexes,
    key: &'a str,
    held: Option<OwnedMutexGuard<()>>,
}

impl KeyMutexes {
    /// Waits for the key's mutex, which is held until the guard is dropped.
    pub(crate) async fn lock<'a>(&'a self, key: &'a str) -> KeyGuard<'a> {
        let mutex = {
            let mut queues = self.0.lock();
            let queue = queues.entry(key.to_owned()).or_default();
            queue.length += 1;
            queue.mutex.clone()
        };
        let mut place = KeyGuard { mutexes: self, key, held: None };
        place.held = Some(mutex.lock_owned().await);
        place
    }
}

impl Drop for KeyGuard<'_> {
    fn drop(&mut self) {
        let mut queues = self.mutexes.0.lock();
        match queues.get_mut(self.key) {
            Some(queue) if queue.length > 1 => queue.length -= 1,
            _ => drop(queues.remove(self.key)),
        }
    }
}
