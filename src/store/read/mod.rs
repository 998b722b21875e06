//! The read path: single keys here, and ranges in [`scan`] and [`children`]. The [Merkle
//! tree](merkle) and the cache of [`recent`] records live in memory.
//!
//! Reads go straight to the engine and never wait for the writer.

pub(super) mod changed;
pub(super) mod children;
pub(super) mod large;
pub(super) mod merkle;
pub(super) mod recent;
mod replica;
mod scan;
pub(super) mod site_reports;

use bytes::Bytes;

use super::engine::{Family, ScanStep, ValueLookup};
use super::families::records::blob_key;
use super::families::stored::{Body, Stored};
use super::{Entry, Shared, StorageError, Store, missing_value};
use kvs_core::model::{Dot, Header, Key, Record, Timestamp};

impl Store {
    /// Returns the live value of `key`. Large values are read on a blocking thread.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn get(&self, key: &Key) -> Result<Option<Entry>, StorageError> {
        while let Some(entry) = self.peek(key)? {
            if entry.body.is_some() {
                return Ok(Some(entry));
            }
            let again = key.clone();
            let found = self.blocking(move |store| store.get_now(&again)).await?;
            if found.is_some() {
                return Ok(found);
            }
            // The value expired or was deleted between the two reads.
        }
        Ok(None)
    }

    fn living(&self, key: &Key) -> Result<Option<Stored>, StorageError> {
        Ok(self.shared.stored(key)?.filter(|stored| stored.is_live(self.shared.now())))
    }

    /// The blocking version of [`Self::get`].
    pub(super) fn get_now(&self, key: &Key) -> Result<Option<Entry>, StorageError> {
        let live = self.shared.live(key)?;
        Ok(live.map(|(stored, body)| Entry { header: stored.header, body: Some(body) }))
    }

    /// Like [`Self::get`], but leaves out the bytes of a large value, or one that was just replaced.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn peek(&self, key: &Key) -> Result<Option<Entry>, StorageError> {
        let Some(mut stored) = self.living(key)? else { return Ok(None) };
        self.shared
            .inline_small(key, &mut stored, &|at| self.shared.engine.get(Family::Values, at))?;
        Ok(Some(stored.into_entry()))
    }

    /// Returns when a key that was found absent lost its value, if this node has a record of it. If
    /// the record is live again or still, that is taken to be just after it was written.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn absent_since(&self, key: &Key) -> Result<Option<Timestamp>, StorageError> {
        Ok(self.shared.stored(key)?.map(|stored| {
            let written = stored.header.version.timestamp;
            if stored.is_live(self.shared.now()) {
                return written.next();
            }
            stored.header.expires_at.unwrap_or(written)
        }))
    }

    /// The dot of the record of `key`, live or dead.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn dot_of(&self, key: &Key) -> Result<Option<Dot>, StorageError> {
        Ok(self.shared.stored(key)?.map(|stored| stored.header.dot))
    }

    /// Returns the header of the key's live value.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn head(&self, key: &Key) -> Result<Option<Header>, StorageError> {
        Ok(self.living(key)?.map(|stored| stored.header))
    }

    /// Returns the record of `key`, live or dead.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn record(&self, key: &Key) -> Result<Option<Record>, StorageError> {
        let Some(mut stored) = self.shared.stored(key)? else { return Ok(None) };
        self.shared
            .inline_small(key, &mut stored, &|at| self.shared.engine.get(Family::Values, at))?;
        if let Body::Inline(body) = stored.body {
            return Ok(Some(Record { header: stored.header, body }));
        }
        let key = key.clone();
        self.blocking(move |store| store.record_now(&key)).await
    }

    /// The blocking version of [`Self::record`].
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn record_now(&self, key: &Key) -> Result<Option<Record>, StorageError> {
        let found = self.shared.whole(key)?;
        Ok(found.map(|(stored, body)| Record { header: stored.header, body }))
    }
}

impl Stored {
    /// Includes the bytes only if they are stored inline.
    pub(crate) fn into_entry(self) -> Entry {
        let body = match self.body {
            Body::Inline(body) => Some(body),
            Body::Apart(_) => None,
        };
        Entry { header: self.header, body }
    }
}

impl Shared {
    pub(super) fn stored(&self, key: &Key) -> Result<Option<Stored>, StorageError> {
        self.recent
            .or_read(key, || self.engine.get(Family::Records, key.as_bytes()))?
            .map(|bytes| Stored::decode_for(key.as_bytes(), &bytes))
            .transpose()
    }

    /// Moves a small value into its record, if it is among the `values`.
    fn inline_small(
        &self,
        key: &Key,
        stored: &mut Stored,
        values: &ValueLookup<'_>,
    ) -> Result<(), StorageError> {
        if let Body::Apart(name) = &stored.body
            && self.settings.is_small(&stored.header)
            && let Some(value) = values(&blob_key(key, name))?
        {
            stored.body = Body::Inline(value);
        }
        Ok(())
    }

    /// Scans the encoded records in `[from, to)` until `visit` stops or fails.
    fn scan_with_values(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8], &ValueLookup<'_>) -> Result<ScanStep, StorageError>,
    ) -> Result<(), StorageError> {
        let mut last = Ok(ScanStep::Next);
        self.engine.scan_with_values(from, to, &mut |key, bytes, values| {
            last = visit(key, bytes, values);
            last.clone().unwrap_or(ScanStep::Stop)
        })?;
        last.map(drop)
    }

    /// Returns the record of `key` together with its value.
    pub(super) fn whole(&self, key: &Key) -> Result<Option<(Stored, Bytes)>, StorageError> {
        let mut found = self.stored(key)?;
        while let Some(stored) = found {
            if let Some(body) = self.value(key, &stored)? {
                return Ok(Some((stored, body)));
            }
            // Either the record changed between the two reads, or its value is lost.
            found = self.stored(key)?;
            if found.as_ref().is_some_and(|now| *now == stored) {
                return Err(missing_value(key));
            }
        }
        Ok(None)
    }

    /// Returns the value of `stored`, or `None` if it has since been dropped.
    pub(super) fn value(&self, key: &Key, stored: &Stored) -> Result<Option<Bytes>, StorageError> {
        match &stored.body {
            Body::Inline(body) => Ok(Some(body.clone())),
            Body::Apart(name) => self.large_reads.run(stored.header.content.size(), || {
                self.engine.get(Family::Values, &blob_key(key, name))
            }),
        }
    }

    /// Like [`Self::whole`], but only for a live value.
    pub(super) fn live(&self, key: &Key) -> Result<Option<(Stored, Bytes)>, StorageError> {
        Ok(self.whole(key)?.filter(|(stored, _)| stored.is_live(self.now())))
    }
}
