//! The raw gets, puts and deletes of a group. Families reach the engine's transaction only through
//! this type.

use bytes::Bytes;

use crate::store::StorageError;
use crate::store::engine::{Family, Transaction};

pub struct Batch<'a> {
    transaction: Box<dyn Transaction + 'a>,
    /// Approximate number of bytes read and written so far.
    pub bytes: usize,
    pub has_changes: bool,
    /// The first error during a write. Once this is set, the batch must not be committed.
    pub failure: Option<StorageError>,
}

impl<'a> Batch<'a> {
    pub fn new(transaction: Box<dyn Transaction + 'a>) -> Self {
        Self { transaction, bytes: 0, has_changes: false, failure: None }
    }

    /// Reads an entry, taking the batch's own changes into account.
    pub fn get(&mut self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.transaction.get_for_update(family, key)
    }

    /// Reads an entry in the middle of a write. An error fails the batch and returns `None`.
    pub fn get_or_fail(&mut self, family: Family, key: &[u8]) -> Option<Bytes> {
        self.get(family, key).map_err(|error| self.fail(error)).ok()?
    }

    pub fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.bytes += key.len() + value.len();
        self.has_changes = true;
        if let Err(error) = self.transaction.put(family, key, value) {
            self.fail(error);
        }
    }

    pub fn delete(&mut self, family: Family, key: &[u8]) {
        self.has_changes = true;
        if let Err(error) = self.transaction.delete(family, key) {
            self.fail(error);
        }
    }

    pub fn fail(&mut self, error: StorageError) {
        self.failure.get_or_insert(error);
    }

    pub fn commit(self) -> Result<(), StorageError> {
        self.transaction.commit()
    }
}
