//! The store's part in the exchange between a site and its hub.
//!
//! A site serves the records that its hub has, plus its own writes that the hub has not seen.
//!
//! - `on_hub` has the rules for the hub, which trusts nothing that a site says about other nodes.
//! - `on_site` has the rules for the site, and `outbox` tracks its unsent writes.
//! - `sums` computes the sums of ranges that both sides compare.
//! - `quota` counts the storage that a site uses.
//! - `lost` turns a site's lost-write reports into records.

pub(super) mod lost;
mod on_hub;
pub(super) mod on_site;
pub(super) mod outbox;
pub(super) mod quota;
mod sums;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::engine::Engine;
use super::families::records::NewValue;
use super::families::stored::Stored;
use super::families::{WriteBatch, meta};
use super::read::merkle::visit_headers;
use super::{Settings, StorageError, Store, WriteError};
use kvs_core::model::site::KeyRange;
use kvs_core::model::{Content, ContentType, Header, Key, SiteNumber, SiteScope};
use kvs_core::proto::site::Offer;

/// What the three handles of this module keep in memory.
pub(super) struct SitesState {
    /// `None` on a member.
    scope: Option<Mutex<Arc<SiteScope>>>,
    served: watch::Sender<Arc<SiteScope>>,
    /// On a member, the quota of each site that it has heard of.
    quotas: Mutex<BTreeMap<SiteNumber, u64>>,
    /// Created when it is first needed, since most members have no sites.
    public_sums: OnceLock<sums::PublicSums>,
}

impl SitesState {
    pub(crate) fn load(engine: &dyn Engine, settings: &Settings) -> Result<Self, StorageError> {
        let grant: meta::Grant = meta::get(engine, meta::GRANT)?.unwrap_or_default();
        let scope = settings.site.map(|_| Arc::new(grant.terms.scope).into());
        Ok(Self {
            scope,
            served: watch::Sender::new(grant.served.into()),
            quotas: Mutex::default(),
            public_sums: OnceLock::new(),
        })
    }

    pub(crate) fn scope(&self) -> Option<Arc<SiteScope>> {
        self.scope.as_ref().map(|scope| scope.lock().clone())
    }
}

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

    fn offer_now(self, key: Key, value_bytes_max: usize) -> Result<Option<Offer>, StorageError> {
        let Some(stored) = self.store.shared.stored(&key)? else { return Ok(None) };
        // A hub uses `release` instead, because it may have no peer to confirm its clock.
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

impl WriteBatch<'_> {
    fn put_internal(&mut self, key: &Key, value: Option<Bytes>) {
        let current = match self.current(key) {
            Ok(current) => current,
            Err(error) => return self.overlay.fail(error),
        };
        let (kind, content) = match &value {
            Some(value) => ("put", Content::value(ContentType::octet_stream(), value)),
            None if current.as_ref().is_some_and(|it| !it.is_dead()) => {
                ("delete", Content::Tombstone)
            }
            None => return,
        };
        let stamp = self.stamp(None, false);
        let header = stamp.header(current.as_deref(), content, None);
        self.put_local(key, stamp.draft(header, NewValue::Bytes(value.unwrap_or_default())), kind);
    }

    /// Finds the value for a record that replaces `current`. If none was sent, only that record can
    /// supply it. Looking it up by its hash would let a site read other keys.
    fn value_for(
        &mut self,
        key: &Key,
        current: Option<&Stored>,
        header: &Header,
        body: Option<Bytes>,
    ) -> Result<Option<NewValue>, StorageError> {
        Ok(match (current, body) {
            (Some(old), _) if header.is_touch_of(&old.header) => Some(NewValue::Touched),
            (_, Some(body)) => Some(NewValue::Bytes(body)),
            (Some(old), None) if old.header.content == header.content => {
                Some(NewValue::Bytes(self.value(key, old)?))
            }
            (_, None) => None,
        })
    }
}
