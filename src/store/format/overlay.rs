//! The raw gets, puts and deletes of a batch. They stay in memory until the batch commits.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::engine::{Changes, Engine, Family, StorageError};

pub(crate) struct Overlay<'a> {
    engine: &'a dyn Engine,
    pub changes: Changes,
    /// The result of the first `indexed` writes. Most batches never read from their overlay, so
    /// [`Self::get`] builds this on demand.
    index: BTreeMap<(Family, Vec<u8>), Option<Bytes>>,
    indexed: usize,
    /// Approximate number of bytes read and written so far.
    pub bytes: usize,
    /// The size of the large values that were added, and of those that were dropped.
    pub value_bytes: (u64, u64),
    /// The first error during a write. Once this is set, the overlay must not be committed.
    pub failure: Option<StorageError>,
}

impl<'a> Overlay<'a> {
    pub(crate) fn new(engine: &'a dyn Engine) -> Self {
        let (changes, index) = Default::default();
        Self { engine, changes, index, indexed: 0, bytes: 0, value_bytes: (0, 0), failure: None }
    }

    /// Reads an entry, taking the overlay's own changes into account.
    pub(crate) fn get(
        &mut self,
        family: Family,
        key: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        for (family, key, value) in self.changes.writes.iter().skip(self.indexed).cloned() {
            self.index.insert((family, key), value);
        }
        self.indexed = self.changes.writes.len();
        match self.index.get(&(family, key.to_vec())) {
            Some(written) => Ok(written.clone()),
            None => self.engine.get(family, key),
        }
    }

    /// Reads an entry in the middle of a write. An error fails the overlay and returns `None`.
    pub(crate) fn get_or_fail(&mut self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.get(family, key).map_err(|error| self.fail(error)).ok()?
    }

    /// Writes or removes an entry without copying it.
    pub(crate) fn set(&mut self, family: Family, key: Vec<u8>, value: Option<Bytes>) {
        self.bytes += value.as_ref().map_or(0, |value| key.len() + value.len());
        self.changes.writes.push((family, key, value));
    }

    pub(crate) fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.set(family, key.to_vec(), Some(Bytes::copy_from_slice(value)));
    }

    pub(crate) fn delete(&mut self, family: Family, key: &[u8]) {
        self.set(family, key.to_vec(), None);
    }

    pub(crate) fn fail(&mut self, error: StorageError) {
        self.failure.get_or_insert(error);
    }

    pub(crate) fn has_changes(&self) -> bool {
        !self.changes.writes.is_empty()
    }

    pub(crate) fn commit(self) -> Result<(), StorageError> {
        self.engine.commit(&self.changes)
    }
}
