//! Clients' reads: single keys here, ranges in [`scan`] and [`children`], and earlier states in
//! [`past`].
//!
//! Reads never wait for the writer. A read of one key or a short range stays on its worker thread if it
//! finds everything in memory, and otherwise moves to a blocking thread; see [`Store::read`].

pub(crate) mod children;
pub(crate) mod past;
mod scan;

use uuid::Uuid;

use super::Store;
use crate::engine::StorageError;
use crate::format::{Body, Stored};
use crate::shared::Shared;
use crate::types::{Entry, Revision};
use kvs_core::model::{Dot, Header, Key, Record, Timestamp};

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
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn get_now(&self, key: &Key) -> Result<Option<Entry>, StorageError> {
        let live = self.shared.live_with_value(key)?;
        Ok(live.map(|(stored, body)| Entry { header: stored.header, body: Some(body) }))
    }

    /// Like [`Self::get`], but leaves out the bytes of a large value, or one that was just replaced.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn peek(&self, key: &Key) -> Result<Option<Entry>, StorageError> {
        let key = key.clone();
        self.read(move |store| store.peek_now(&key)).await
    }

    /// The blocking version of [`Self::peek`].
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn peek_now(&self, key: &Key) -> Result<Option<Entry>, StorageError> {
        let found = self.shared.live_record(key)?.map(|it| self.shared.with_small_value(key, it));
        Ok(found.transpose()?.map(Stored::into_entry))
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
        Ok(self.read_key(key, Shared::live_record).await?.map(|stored| stored.header))
    }

    /// The blocking version of [`Self::head`].
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn head_now(&self, key: &Key) -> Result<Option<Header>, StorageError> {
        Ok(self.shared.live_record(key)?.map(|stored| stored.header))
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
        let found = self.shared.record_with_value(key)?;
        Ok(found.map(|(stored, body)| Record { header: stored.header, body }))
    }

    /// Returns up to `limit` revisions of `key`, newest first. Values larger than
    /// `value_bytes_max` are omitted.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn history(
        &self,
        key: &Key,
        limit: usize,
        value_bytes_max: u64,
    ) -> Result<Vec<Revision>, StorageError> {
        let key = key.clone();
        let is_small = move |stored: &Stored| stored.header.content.size() <= value_bytes_max;
        self.blocking(move |store| store.shared.history(&key, limit, is_small)).await
    }

    /// Returns the newest revision of `key` that has this uuid, including its value.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn revision(&self, key: &Key, uuid: Uuid) -> Result<Option<Revision>, StorageError> {
        let key = key.clone();
        let matches = move |stored: &Stored| stored.header.version.uuid == uuid;
        let all = self.blocking(move |store| store.shared.history(&key, usize::MAX, matches));
        Ok(all.await?.into_iter().find(|revision| revision.header.version.uuid == uuid))
    }
}
