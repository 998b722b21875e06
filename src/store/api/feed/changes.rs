//! The last step of a sync session, on the sending side.
//!
//! A comparison reads each key at another moment, so it can bring a part of a transaction that was
//! committed meanwhile. Together with the changes since it began, read from one snapshot, it has
//! brought the sender's state at one moment.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::Feed;
use crate::engine::{ScanStep, StorageError};
use crate::format::values::blob_key;
use crate::format::{Body, Cause, Stored};
use crate::state::ChangedKeys;
use crate::types::FeedPosition;
use kvs_core::model::{Dot, Key};
use kvs_core::proto::site::Offer;
use kvs_core::proto::unit::UnitSize;

/// The number of changes per disk read.
const READ_ENTRIES: usize = 4096;

/// Which changes a receiver needs.
pub struct Wanted<'a> {
    /// Whether it holds a key.
    pub holds: &'a dyn Fn(&Key) -> bool,
    /// Whether it is known to have a write or its successor.
    pub has_seen: &'a dyn Fn(Dot) -> bool,
    /// Larger values are left out.
    pub value_bytes_max: u64,
}

/// The current state of the keys that have changed.
#[derive(Debug)]
pub struct Changes {
    /// Their records.
    pub offers: Vec<Offer>,
    /// Whether the timestamp of a record may yet be corrected.
    pub is_unconfirmed: bool,
    /// Every change up to here is included.
    pub until: FeedPosition,
}

impl Feed<'_> {
    /// Reads the keys that have changed after `since`. There are none unless a transaction or a
    /// removal is among the changes. May block.
    ///
    /// Returns `None` if the changes are too old or too many, or if one of the keys has no record any
    /// more. Only a new comparison can then tell which record the receiver has to remove.
    ///
    /// Await [`Self::position_after_barrier`] first, or the last commit that the comparison has read
    /// could be overlooked.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn changes_since(
        self,
        since: FeedPosition,
        wanted: &Wanted<'_>,
    ) -> Result<Option<Changes>, StorageError> {
        let shared = &self.store.shared;
        let later = shared.scans.lock().register();
        // While the writer holds this lock, a commit is in neither `later` nor the feed.
        let until = {
            let _root = shared.root.lock();
            self.position()
        };
        let Some((mut keys, has_txn)) = self.changed_keys(since, until, wanted)? else {
            return Ok(None);
        };
        // The single writes are still needed if a transaction follows before the next request.
        let until = if has_txn { until } else { since };
        let mut changes = Changes { offers: vec![], is_unconfirmed: false, until };
        if !has_txn {
            return Ok(Some(changes));
        }
        let high_water = shared.causal_state.lock().stored.high_water;
        let mut later = Some(later);
        let mut size = UnitSize::default();
        shared.scan_with_values(&[], None, |at, raw, values| {
            // The snapshot has been taken by now, so this has every commit that is in it.
            for commit in later.take().iter().flat_map(ChangedKeys::commits) {
                keys.extend(commit.iter().filter(|key| (wanted.holds)(key)).cloned());
            }
            if keys.first().is_some_and(|key| key.as_bytes() == at)
                && let Some(key) = keys.pop_first()
                && let stored = Stored::decode_for(at, &Bytes::copy_from_slice(raw))?
                && !(wanted.has_seen)(stored.header.dot)
            {
                changes.is_unconfirmed |= stored.may_be_restamped(high_water);
                let body = match stored.body {
                    _ if stored.header.content.size() > wanted.value_bytes_max => None,
                    Body::Inline(body) => Some(body),
                    Body::Apart(name) => values(&blob_key(&key, &name))?,
                };
                size.add(&key, body.as_ref().map_or(0, |it| it.len() as u64));
                changes.offers.push(Offer { key, header: stored.header, body });
            }
            let next = keys.first().filter(|key| key.as_bytes() > at && !size.is_too_large());
            Ok(next.map_or(ScanStep::Stop, |key| ScanStep::Seek(key.as_bytes().to_vec())))
        })?;
        Ok((keys.is_empty() && !size.is_too_large()).then_some(changes))
    }

    /// Also returns whether any of the changes may belong to a transaction.
    fn changed_keys(
        self,
        mut after: FeedPosition,
        until: FeedPosition,
        wanted: &Wanted<'_>,
    ) -> Result<Option<(BTreeSet<Key>, bool)>, StorageError> {
        let (mut keys, mut has_txn) = (BTreeSet::new(), false);
        loop {
            let Some(entries) = self.read(after, READ_ENTRIES)? else { return Ok(None) };
            after.position += entries.len() as u64;
            for entry in entries.into_iter().filter(|it| (wanted.holds)(&it.key)) {
                let is_removal = entry.cause == Cause::ObservedRemove;
                if is_removal || (entry.is_write() && !(wanted.has_seen)(entry.header.dot)) {
                    has_txn |= is_removal || entry.header.is_in_txn();
                    keys.insert(entry.key);
                }
            }
            if after.position >= until.position {
                return Ok(Some((keys, has_txn)));
            }
        }
    }
}
