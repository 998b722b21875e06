//! The handles for the exchange between a site and its hub. The rules are in [`crate::sites`].

pub(crate) mod attempts;
mod hub;
pub(crate) mod outbox;
pub(crate) mod queue;
mod site;
mod sums;
mod time;
mod wipe;

use std::ops::ControlFlow;

use bytes::Bytes;

use super::Store;
use crate::engine::StorageError;
use crate::format::Stored;
use crate::format::records::visit_headers;
use crate::format::subjects::StoredSubject;
use crate::types::WriteError;
use kvs_core::model::site::KeyRange;
use kvs_core::model::{Header, Key};
use kvs_core::proto::site::{Offer, SiteClaim};

/// A hub's view of the store: what it takes from its sites, and what it tells them.
#[derive(Clone, Copy, Debug)]
pub struct HubSide<'a> {
    pub(super) store: &'a Store,
}

/// A site's view of the store: its scope, its unsent writes, and how it follows its hub.
#[derive(Clone, Copy, Debug)]
pub struct SiteSide<'a> {
    pub(super) store: &'a Store,
}

/// The reads with which both a site and its hub compare and send records.
#[derive(Clone, Copy, Debug)]
pub struct SharedRanges<'a> {
    pub(super) store: &'a Store,
}

impl HubSide<'_> {
    /// Writes [internal](Key::is_internal) keys atomically. `None` deletes a key. This works in any
    /// mode and on a low disk, so that a stolen site can always be removed.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn put_internal(self, values: Vec<(Key, Option<Bytes>)>) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            for (key, value) in values {
                batch.put_internal(&key, value);
            }
            Ok(())
        });
        job.await
    }
}

impl SharedRanges<'_> {
    /// Reads the record of `key` in order to send it. A value above `value_bytes_max` is left out.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data, and on a site if the record may yet be restamped.
    pub async fn offer(
        self,
        key: Key,
        value_bytes_max: usize,
    ) -> Result<Option<Offer>, StorageError> {
        let read =
            move |store: &Store| store.shared_ranges().offer_now(key.clone(), value_bytes_max);
        self.store.read(read).await
    }

    /// Like [`Self::offer`], and on a site adds the `sub` of the client that wrote the record.
    ///
    /// # Errors
    /// Fails in the same cases.
    pub async fn offer_with_subject(
        self,
        key: Key,
        value_bytes_max: usize,
    ) -> Result<Option<(Offer, Option<SiteClaim>)>, StorageError> {
        let read = move |store: &Store| {
            let subject = || StoredSubject::read(store.shared.engine.as_ref(), &key);
            // A write may come between two reads, on either side of the record's.
            let before = subject()?;
            let offer = store.shared_ranges().offer_now(key.clone(), value_bytes_max)?;
            let after = subject()?;
            Ok(offer.map(|offer| {
                let uuid = offer.header.version.uuid;
                (offer, before.of(uuid).or_else(|| after.of(uuid)))
            }))
        };
        self.store.read(read).await
    }

    /// Like [`Self::offer`], but may block.
    ///
    /// # Errors
    /// Fails in the same cases.
    pub fn offer_now(
        self,
        key: Key,
        value_bytes_max: usize,
    ) -> Result<Option<Offer>, StorageError> {
        let Some(stored) = self.store.shared.stored(&key)? else { return Ok(None) };
        // A hub uses `finalize_timestamps` instead, because it may have no peer to confirm its clock.
        if self.store.shared.is_site()
            && stored.may_be_restamped(self.store.shared.causal_state.lock().stored.high_water)
        {
            return Err(StorageError::Unconfirmed);
        }
        self.offer_of(key, stored, value_bytes_max).map(Some)
    }

    fn offer_of(self, key: Key, stored: Stored, bytes_max: usize) -> Result<Offer, StorageError> {
        let is_sent = stored.header.content.size() <= bytes_max as u64;
        let body = if is_sent { self.store.shared.value(&key, &stored)? } else { None };
        Ok(Offer { key, header: stored.header, body })
    }

    /// Collects up to `limit` results of `wanted` for the records in `range`, live or dead.
    /// May block.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn find<T>(
        self,
        range: &KeyRange,
        limit: usize,
        mut wanted: impl FnMut(Key, &Header) -> Option<T>,
    ) -> Result<Vec<T>, StorageError> {
        let mut found = Vec::new();
        visit_headers(
            self.store.shared.engine.as_ref(),
            &range.start,
            Some(&range.end),
            |key, record| {
                found.extend(Key::from_bytes(key).ok().and_then(|key| wanted(key, &record.header)));
                if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        )?;
        Ok(found)
    }
}

impl Store {
    /// The handle for a hub.
    pub fn hub(&self) -> HubSide<'_> {
        HubSide { store: self }
    }

    /// The handle for a site.
    pub fn site(&self) -> SiteSide<'_> {
        SiteSide { store: self }
    }

    /// The handle for the reads that a hub and a site have in common.
    pub fn shared_ranges(&self) -> SharedRanges<'_> {
        SharedRanges { store: self }
    }
}
