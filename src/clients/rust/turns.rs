//! Of all the swaps of one version, only one can win. So a client's updates of a key take turns, and
//! only compete with other clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

#[derive(Default)]
pub(crate) struct Turns(Mutex<BTreeMap<String, Queue>>);

#[derive(Default)]
struct Queue {
    turn: Arc<tokio::sync::Mutex<()>>,
    length: usize,
}

/// A place in a key's queue.
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    key: &'a str,
    held: Option<OwnedMutexGuard<()>>,
}

impl Turns {
    /// Waits for the turn, which lasts until it is dropped.
    pub(crate) async fn take<'a>(&'a self, key: &'a str) -> Turn<'a> {
        let turn = {
            let mut queues = self.0.lock();
            let queue = queues.entry(key.to_owned()).or_default();
            queue.length += 1;
            queue.turn.clone()
        };
        let mut place = Turn { turns: self, key, held: None };
        place.held = Some(turn.lock_owned().await);
        place
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.0.lock();
        match queues.get_mut(self.key) {
            Some(queue) if queue.length > 1 => queue.length -= 1,
            _ => drop(queues.remove(self.key)),
        }
    }
}
