//! Blocking queries.
//!
//! A request blocks until the result's index differs from the one that the client sent. A key's
//! index is its timestamp.
//!
//! A list's index is `counter << 32 | digest`. It needs a digest of the listed versions, because a
//! late merge or a delete changes a list without raising its newest timestamp. The counter is the
//! counter in the client's index, plus 1.

use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;

use crate::ops::shared::access::Caller;
use crate::ops::shared::error::Error;
use crate::ops::shared::memory::Reserved;
use crate::ops::shared::range::short_hash;
use crate::ops::shared::waiting::{Poll, Wake, long_poll};
use crate::ops::{Consistency, Ops};
use kvs_core::model::Key;
use kvs_store::feed::Scope;

/// Keeps a list's index far below 2^53, so that any JSON parser reads it exactly.
const COUNT_MAX: u64 = (1 << 18) - 1;
/// The timestamps from the years 2005 to 2112. Every index of a list is below them.
const TIMESTAMPS: Range<u64> = (COUNT_MAX + 1) << 32..1 << 52;
/// How long a list is held for a client that sent a timestamp. That does not tell whether the client
/// has missed a delete or a late merge, so it has to be answered soon.
const TIMESTAMP_WAIT_MAX: Duration = Duration::from_secs(10);
/// The most sessions that one query watches. It notices the end of the others when their locks are
/// released.
const WATCHED_MAX: usize = 16;

#[derive(Clone, Copy)]
pub(crate) struct ReadOptions {
    /// Whether this node's replica of the strong keys will do.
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

/// An item in the response to a blocking query.
pub(super) trait QueryItem {
    fn modify_index(&self) -> u64;

    /// Another key whose change would change this item.
    fn depends_on(&self) -> Option<Key>;
}

impl ReadOptions {
    pub(super) fn consistency(self, is_strong: bool) -> Consistency {
        if is_strong && !self.is_stale { Consistency::Quorum } else { Consistency::Local }
    }

    /// Returns the index of a list. The client carries the counter in the upper bits, so it sees the
    /// index grow even if it changes nodes.
    pub(super) fn list_index(self, digest: u64) -> u64 {
        let digest = digest & u64::from(u32::MAX);
        let is_known = self.index != 0 && self.index & u64::from(u32::MAX) == digest;
        if is_known { self.index } else { ((self.index >> 32) % COUNT_MAX + 1) << 32 | digest }
    }
}

/// Repeats `read` while its index is the client's. It wakes when something in `scope` changes,
/// or a key that an item depends on. Queries with the same `view` must read the same items.
pub(super) async fn blocking_query<T: QueryItem, F: Future<Output = Result<Indexed<T>, Error>>>(
    ops: &Ops,
    caller: &Caller,
    scope: Scope,
    view: impl Fn() -> String,
    consistency: Consistency,
    options: ReadOptions,
    read: impl Fn() -> F,
) -> Result<Indexed<T>, Error> {
    ops.check_serving_by(Some(consistency))?;
    if options.index == 0 {
        return read().await;
    }
    // Some clients wait on a list with its newest `ModifyIndex`, and would spin if they were
    // answered at once.
    let has_timestamp = !matches!(scope, Scope::Key(_)) && TIMESTAMPS.contains(&options.index);
    let wait = if has_timestamp { options.wait.min(TIMESTAMP_WAIT_MAX) } else { options.wait };
    let known = OnceLock::new();
    let poll = || async {
        let began = ops.clock().instant();
        let current = read().await?;
        let items = &current.found.value;
        let known = known.get_or_init(|| {
            let has_changed = items.iter().any(|item| item.modify_index() > options.index);
            if has_timestamp && !has_changed { current.index } else { options.index }
        });
        if current.index != *known {
            return Ok(Poll::Ready(Some(current)));
        }
        let keys = items.iter().filter_map(QueryItem::depends_on).take(WATCHED_MAX).collect();
        // A waiting request must not keep the memory of a response.
        drop(current);
        let mut wake = Wake { keys, ..Wake::default() };
        if consistency == Consistency::Quorum {
            // Identical queries share their quorum reads. The shift drops the client's counter.
            let query = short_hash(&[view().as_bytes(), &(known << 32).to_le_bytes()]);
            wake.when =
                Some(Box::pin(ops.rechecks.confirm(query, ops.clock().instant()).wait_until_due()));
        }
        // Sleep as long as the read took, or irrelevant changes could keep the node reading all the time.
        tokio::time::sleep(ops.clock().instant() - began).await;
        Ok(Poll::Pending(None, wake))
    };
    let until = ops.clock().instant() + wait;
    // `Ops::with_short_timeout` says why it is only half.
    let route_wait = ops.route_wait(Some(consistency)).map(|wait| wait / 2);
    match long_poll(ops, scope, (until, route_wait), ops.hold_wait_slot(caller), poll).await? {
        Some(changed) => Ok(changed),
        None => read().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_index_grows_with_each_change_and_stays_otherwise() {
        let mut options = ReadOptions { is_stale: false, index: 0, wait: Duration::ZERO };
        for digest in (0..100).rev() {
            let index = options.list_index(digest);
            assert!(index > options.index);
            options.index = index;
            assert_eq!(options.list_index(digest), index);
        }
        options.index = u64::MAX;
        assert!((1..TIMESTAMPS.start).contains(&options.list_index(0)));
    }
}
