//! Queues the writes that wait on this node for the same strong key to be absent, as for a lock.
//!
//! Only one of them can win. If a release woke them all, each would ask the quorum, and again when the
//! winner writes. So only the first in a queue follows the key. A queue reserves nothing: the quorum
//! still decides every write. The limits on waiting requests bound its memory.

use std::collections::{BTreeMap, HashMap};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use kvs_core::model::{Condition, Expected, Key, Tags};
use kvs_store::{Change, Write};

/// By key, and then in the order of arrival. A token is cancelled when its write becomes the first.
#[derive(Default)]
pub(in crate::ops) struct LockQueues(Mutex<HashMap<Key, BTreeMap<u64, CancellationToken>>>);

/// A place in a queue. Released on drop.
pub(in crate::ops) struct Place<'a> {
    queues: &'a LockQueues,
    key: &'a Key,
    number: u64,
    turn: CancellationToken,
}

impl LockQueues {
    /// Returns `None` unless `write` is a put that waits only for its key to be absent.
    pub(in crate::ops) fn join<'a>(&'a self, write: &'a Write) -> Option<Place<'a>> {
        let [Condition::Expect(Expected::Absent) | Condition::NoneMatch(Tags::Any)] =
            write.conditions.as_slice()
        else {
            return None;
        };
        // A patch may have tests as well.
        matches!(write.change, Change::Put { .. }).then_some(())?;
        let turn = CancellationToken::new();
        let mut all = self.0.lock();
        let queue = all.entry(write.key.clone()).or_default();
        let number = queue.last_key_value().map_or(0, |(last, _)| last + 1);
        if queue.is_empty() {
            turn.cancel();
        }
        queue.insert(number, turn.clone());
        Some(Place { queues: self, key: &write.key, number, turn })
    }
}

impl Place<'_> {
    /// Returns a future that waits until this is the first place, or `None` if it already is.
    pub(in crate::ops) fn turn(&self) -> Option<BoxFuture<'static, ()>> {
        if self.turn.is_cancelled() {
            return None;
        }
        Some(Box::pin(self.turn.clone().cancelled_owned()))
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut all = self.queues.0.lock();
        let Some(queue) = all.get_mut(self.key) else { return };
        queue.remove(&self.number);
        match queue.first_key_value() {
            Some((_, first)) => first.cancel(),
            None => drop(all.remove(self.key)),
        }
    }
}
