//! The read wing: one key here, ranges in [`scan`] and [`children`], earlier revisions in
//! [`history`], reports of lost writes in [`superseded`]. Beside the data lie the [`digest`] and
//! the [`recent`] records.
//!
//! Reads go to the engine and never wait for the writer.

pub(super) mod children;
pub(super) mod digest;
mod history;
pub(super) mod large;
pub(super) mod recent;
mod scan;
mod superseded;

use bytes::Bytes;

use super::disk::layout::{self, Body, Stored, ValueName};
use super::engine::Family;
use super::{Entry, ReadError, Shared, Store, missing_value};
use crate::model::{Header, Key, Record};

impl Store {
    /// The live value of `key` with its bytes. A value kept apart from its header is read on a
    /// thread that may block.
    ///
    /// # Errors
    /// When storage fails or the record is damaged.
    pub async fn get(&self, key: &Key) -> Result<Option<Entry>, ReadError> {
        while let Some(stored) = self.living(key)? {
            if let Body::Inline(body) = stored.body {
                return Ok(Some(Entry { header: stored.header, body: Some(body) }));
            }
            let again = key.clone();
            let found = self.blocking(move |store| store.get_now(&again)).await?;
            if found.is_some() {
                return Ok(found);
            }
            // it expired or was deleted between the two reads
        }
        Ok(None)
    }

    /// The entry of `key`, if there is a live value.
    fn living(&self, key: &Key) -> Result<Option<Stored>, ReadError> {
        Ok(self.shared.stored(key)?.filter(|stored| stored.is_live(self.shared.now())))
    }

    /// As [`Self::get`], on a thread that may block.
    pub(super) fn get_now(&self, key: &Key) -> Result<Option<Entry>, ReadError> {
        let live = self.shared.live(key)?;
        Ok(live.map(|(stored, body)| Entry { header: stored.header, body: Some(body) }))
    }

    /// The live value of `key`, with its bytes where they lie behind the header.
    ///
    /// # Errors
    /// When storage fails or the record is damaged.
    pub fn peek(&self, key: &Key) -> Result<Option<Entry>, ReadError> {
        Ok(self.living(key)?.map(|stored| {
            let body = match stored.body {
                Body::Inline(body) => Some(body),
                Body::Apart(_) => None,
            };
            Entry { header: stored.header, body }
        }))
    }

    /// The header of the live value of `key`.
    ///
    /// # Errors
    /// When storage fails or the record is damaged.
    pub fn head(&self, key: &Key) -> Result<Option<Header>, ReadError> {
        Ok(self.peek(key)?.map(|entry| entry.header))
    }

    /// The record of `key`, dead or alive.
    ///
    /// # Errors
    /// When storage fails or the record is damaged.
    pub async fn record(&self, key: &Key) -> Result<Option<Record>, ReadError> {
        let Some(stored) = self.shared.stored(key)? else { return Ok(None) };
        if let Body::Inline(body) = stored.body {
            return Ok(Some(Record { header: stored.header, body }));
        }
        let key = key.clone();
        self.blocking(move |store| store.record_now(&key)).await
    }

    /// As [`Self::record`], on a thread that may block.
    ///
    /// # Errors
    /// When storage fails or the record is damaged.
    pub fn record_now(&self, key: &Key) -> Result<Option<Record>, ReadError> {
        let found = self.shared.whole(key)?;
        Ok(found.map(|(stored, body)| Record { header: stored.header, body }))
    }
}

impl Shared {
    /// The entry of `key`.
    pub(super) fn stored(&self, key: &Key) -> Result<Option<Stored>, ReadError> {
        let read = || self.engine.get(Family::Records, key.as_bytes());
        self.recent
            .or_read(key, read)?
            .map(|bytes| Stored::decode_for(key.as_bytes(), &bytes))
            .transpose()
    }

    /// The entry of `key` with its bytes.
    pub(super) fn whole(&self, key: &Key) -> Result<Option<(Stored, Bytes)>, ReadError> {
        let mut found = self.stored(key)?;
        while let Some(stored) = found {
            let body = match &stored.body {
                Body::Inline(body) => Some(body.clone()),
                Body::Apart(name) => self.value(key, name, &stored.header)?,
            };
            if let Some(body) = body {
                return Ok(Some((stored, body)));
            }
            // its record was replaced or dropped between the two reads, or is damaged
            found = self.stored(key)?;
            if found.as_ref().is_some_and(|now| *now == stored) {
                return Err(missing_value(key));
            }
        }
        Ok(None)
    }

    /// The value of `key` that lies apart from its `header` under this name; `None` if it is gone.
    fn value(
        &self,
        key: &Key,
        name: &ValueName,
        header: &Header,
    ) -> Result<Option<Bytes>, ReadError> {
        let at = layout::blob_key(key, name);
        let read = || self.engine.get(Family::Values, &at);
        Ok(self.large_reads.run(header.content.size(), read)?)
    }

    /// As [`Self::whole`], if there is a live value.
    pub(super) fn live(&self, key: &Key) -> Result<Option<(Stored, Bytes)>, ReadError> {
        Ok(self.whole(key)?.filter(|(stored, _)| stored.is_live(self.now())))
    }
}
