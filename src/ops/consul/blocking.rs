//! Blocking queries.
//!
//! A client sends back the index of its last response, and the next one is held while its index
//! would be the same. A key's index is its timestamp. A list's is a digest of its versions, since a
//! late merge or a delete changes a list without raising its newest timestamp.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::model::Key;
use crate::ops::access::Caller;
use crate::ops::error::Error;
use crate::ops::memory::Reserved;
use crate::ops::{Consistency, Ops};
use crate::store::feed::Scope;

/// How often a held read asks the majority again. If that fails, a holder knows that it must stop.
const LOOK_AGAIN: Duration = Duration::from_secs(5);
/// Keeps a list's index far below 2^53, so that any JSON parser reads it exactly.
const COUNT_MAX: u64 = (1 << 18) - 1;

#[derive(Clone, Copy)]
pub(crate) struct ReadOptions {
    /// Whether this node's copy of the strong keys will do.
    pub(crate) is_stale: bool,
    /// The index that the client already has, or 0 to respond at once.
    pub(crate) index: u64,
    pub(crate) wait: Duration,
}

pub(crate) struct Indexed<T> {
    /// Never 0.
    pub(crate) index: u64,
    pub(crate) found: Reserved<Vec<T>>,
}

impl ReadOptions {
    pub(super) fn consistency(self, is_strong: bool) -> Consistency {
        if is_strong && !self.is_stale { Consistency::Quorum } else { Consistency::Local }
    }

    /// Returns the index of a list. The client carries the counter in the upper bits, so it sees the
    /// index grow even if it changes nodes.
    pub(super) fn list_index(self, digest: &blake3::Hasher) -> u64 {
        let [a, b, c, d, ..] = *digest.finalize().as_bytes();
        let digest = u64::from(u32::from_le_bytes([a, b, c, d]));
        let is_known = self.index != 0 && self.index & u64::from(u32::MAX) == digest;
        if is_known { self.index } else { ((self.index >> 32) % COUNT_MAX + 1) << 32 | digest }
    }
}

impl Ops {
    /// Repeats `read` while its index is the client's. It wakes when something in `scope` changes,
    /// or a key that an item `depends_on`.
    pub(super) async fn hold<T, F: Future<Output = Result<Indexed<T>, Error>>>(
        &self,
        caller: &Caller,
        scope: Scope,
        consistency: Consistency,
        options: ReadOptions,
        read: impl Fn() -> F,
        depends_on: impl Fn(&T) -> Option<Key>,
    ) -> Result<Indexed<T>, Error> {
        self.check_serving()?;
        if options.index == 0 {
            return read().await;
        }
        let mut waiter = self.change_waiter(caller, options.wait, scope);
        let look_again = (consistency == Consistency::Quorum).then_some(LOOK_AGAIN);
        loop {
            let began = self.clock().instant();
            let current = read().await?;
            if current.index != options.index {
                return Ok(current);
            }
            let keys: BTreeSet<_> = current.found.value.iter().filter_map(&depends_on).collect();
            // A waiting request must not keep the memory of a response.
            drop(current);
            // Changes that the client cannot see must not keep the node reading all the time.
            tokio::time::sleep(self.clock().instant() - began).await;
            // A key that was not followed yet may have changed since the read.
            if !waiter.follow(keys) && !waiter.changed(look_again).await? {
                return read().await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_index_grows_with_each_change_and_stays_otherwise() {
        let mut options = ReadOptions { is_stale: false, index: 0, wait: Duration::ZERO };
        let mut digest = blake3::Hasher::new();
        for _ in 0..100 {
            let index = options.list_index(digest.update(b"x"));
            assert!(index > options.index);
            options.index = index;
            assert_eq!(options.list_index(&digest), index);
        }
        options.index = u64::MAX;
        assert!((1..1 << 53).contains(&options.list_index(&digest)));
    }
}
