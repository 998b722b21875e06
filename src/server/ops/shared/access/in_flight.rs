//! Counts each client's unfinished writes. When the store's writer is overloaded, it rejects writes
//! only from the clients that have many in flight.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::BuildHasher as _;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Caller;

/// This many writes of each client are accepted, even under overload.
const SHARE: usize = 16;

/// The number of writes by the hash of their address and token. Cheap to clone.
#[derive(Clone, Default)]
pub(in crate::ops) struct WritesInFlight(Arc<Mutex<HashMap<u64, usize>>>);

/// Counts one write until it is dropped.
pub(in crate::ops) struct WriteInFlight {
    all: WritesInFlight,
    client: u64,
    pub(in crate::ops) is_within_share: bool,
}

impl WritesInFlight {
    pub(in crate::ops) fn begin(&self, caller: &Caller) -> WriteInFlight {
        let mut counts = self.0.lock();
        let client = counts.hasher().hash_one((caller.address, caller.token_id()));
        let count = counts.entry(client).or_default();
        *count += 1;
        // The node's own writes keep sessions alive, and with them locks.
        let is_within_share = *count <= SHARE || caller.is_node;
        WriteInFlight { all: self.clone(), client, is_within_share }
    }
}

impl Drop for WriteInFlight {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.all.0.lock().entry(self.client) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}
