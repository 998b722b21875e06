//! The read path: single keys here, and ranges in [`scan`] and [`children`]. The [Merkle
//! tree](merkle) and the cache of [`recent`] records live in memory.
//!
//! Reads never wait for the writer. A read of one key stays on its worker thread if it finds
//! everything in memory, and otherwise moves to a blocking thread; see [`Store::read`].

pub(super) mod changed;
pub(super) mod children;
pub(super) mod large;
pub(super) mod merkle;
pub(super) mod recent;
mod replica;
mod scan;
pub(super) mod site_reports;

use bytes::Bytes;

use super::engine::{Family, ScanStep, ValueLookup, require_wait};
use super::families::records::blob_key;
use super::families::stored::{Body, Stored};
use super::{Entry, Shared, StorageError, Store, missing_value};
use kvs_core::model::{Dot, Header, Key, Record, Timestamp};

/// Whether a value that had to be read from the engine is cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caching {
    Fill,
    /// For reads that go through much data once, and would only evict what is in use.
    Bypass,
}

impl Store {
    /// Returns the live value of `key`. Large values are read on a blocking thread.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn get(&self, key: &Key) -> Result<Option<Entry>, StorageError> {
        while let Some(entry) = self.peek(key).await? {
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

    /// Calls [`Self::read`] for one key.
    pub(crate) async fn read_key<T: Send + 'static>(
        &self,
        key: &Key,
        work: impl Fn(&Shared, &Key) -> T + Send + 'static,
    ) -> T {
        let key = key.clone();
        self.read(move |store| work(&store.shared, &key)).await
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
    pub async fn peek(&self, key: &Key) -> Result<Option<Entry>, StorageError> {
        self.read_key(key, |shared, key| {
            let found = shared.living(key)?.map(|it| shared.with_small_value(key, it));
            Ok(found.transpose()?.map(Stored::into_entry))
        })
        .await
    }

    /// Returns when a key that was found absent lost its value, if this node has a record of it. If
    /// the record is live again or still, that is taken to be just after it was written.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn absent_since(&self, key: &Key) -> Result<Option<Timestamp>, StorageError> {
        Ok(self.read_key(key, Shared::stored).await?.map(|stored| {
            let written = stored.header.version.timestamp;
            if stored.is_live(self.shared.now()) {
                return written.next();
            }
            stored.header.expires_at.unwrap_or(written)
        }))
    }

    /// The dot of the record of `key`, live or dead. May block.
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
    pub async fn head(&self, key: &Key) -> Result<Option<Header>, StorageError> {
        Ok(self.read_key(key, Shared::living).await?.map(|stored| stored.header))
    }

    /// The blocking version of [`Self::head`].
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn head_now(&self, key: &Key) -> Result<Option<Header>, StorageError> {
        Ok(self.shared.living(key)?.map(|stored| stored.header))
    }

    /// Returns the record of `key`, live or dead.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn record(&self, key: &Key) -> Result<Option<Record>, StorageError> {
        let found = self.read_key(key, |shared, key| {
            shared.stored(key)?.map(|it| shared.with_small_value(key, it)).transpose()
        });
        let Some(stored) = found.await? else { return Ok(None) };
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

    fn living(&self, key: &Key) -> Result<Option<Stored>, StorageError> {
        Ok(self.stored(key)?.filter(|stored| stored.is_live(self.now())))
    }

    /// Calls [`Self::inline_small`] for a single record.
    pub(super) fn with_small_value(
        &self,
        key: &Key,
        mut stored: Stored,
    ) -> Result<Stored, StorageError> {
        let values = |at: &[u8]| self.engine.get(Family::Values, at);
        self.inline_small(key, &mut stored, &values, Caching::Fill)?;
        Ok(stored)
    }

    /// Moves a small value into its record, if it is cached or among the `values`.
    fn inline_small(
        &self,
        key: &Key,
        stored: &mut Stored,
        values: &ValueLookup<'_>,
        caching: Caching,
    ) -> Result<(), StorageError> {
        let Stored { header, body, .. } = stored;
        let Body::Apart(name) = body else { return Ok(()) };
        if !self.settings.is_small(header) {
            return Ok(());
        }
        if let Some(cached) = self.recent.value(key, &header.content) {
            *body = Body::Inline(cached);
        } else if let Some(value) = values(&blob_key(key, name))? {
            if caching == Caching::Fill {
                self.recent.insert_value(key, &header.content, &value);
            }
            *body = Body::Inline(value);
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
            Body::Apart(name) => {
                let content = &stored.header.content;
                if !self.settings.is_small(&stored.header) {
                    // Even from memory, copying it could hold up a worker thread.
                    require_wait()?;
                } else if let Some(cached) = self.recent.value(key, content) {
                    return Ok(Some(cached));
                }
                let read = || self.engine.get(Family::Values, &blob_key(key, name));
                self.large_reads.run(content.size(), read)
            }
        }
    }

    /// Like [`Self::whole`], but only for a live value.
    pub(super) fn live(&self, key: &Key) -> Result<Option<(Stored, Bytes)>, StorageError> {
        Ok(self.whole(key)?.filter(|(stored, _)| stored.is_live(self.now())))
    }
}
