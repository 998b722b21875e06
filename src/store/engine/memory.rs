//! An in-memory engine for tests and the simulator.
//!
//! Transactions are atomic and scans see a snapshot, as with RocksDB. To simulate a restart, open a
//! new store on the same engine.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use bytes::Bytes;

use super::{Engine, Family, Opened, StorageError, Transaction, Visit};

type Entries = BTreeMap<(Family, Vec<u8>), Bytes>;

/// Stores all families in one ordered map.
#[derive(Debug, Default)]
pub struct Memory {
    entries: RwLock<Arc<Entries>>,
    note: Mutex<Option<Vec<u8>>>,
}

impl Memory {
    fn entries(&self) -> Arc<Entries> {
        self.entries.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Engine for Memory {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        Ok(self.entries().get(&(family, key.to_vec())).cloned())
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut Visit<'_>,
    ) -> Result<(), StorageError> {
        let entries = self.entries();
        let from = (family, from.to_vec());
        for ((at, key), value) in entries.range((Bound::Included(from), Bound::Unbounded)) {
            let inside = *at == family && to.is_none_or(|to| key.as_slice() < to);
            if !inside || visit(key, value) == ControlFlow::Break(()) {
                break;
            }
        }
        Ok(())
    }

    fn opened(&self) -> Result<Box<dyn Opened + '_>, StorageError> {
        Ok(Box::new(self))
    }

    fn reopen(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn leave_note(&self, note: &[u8]) -> Result<(), StorageError> {
        *self.note.lock().unwrap_or_else(PoisonError::into_inner) = Some(note.to_vec());
        Ok(())
    }

    fn take_note(&self) -> Option<Vec<u8>> {
        self.note.lock().unwrap_or_else(PoisonError::into_inner).take()
    }
}

impl Opened for &Memory {
    fn begin(&self) -> Box<dyn Transaction + '_> {
        Box::new(MemoryTransaction { engine: self, changes: BTreeMap::new() })
    }
}

struct MemoryTransaction<'a> {
    engine: &'a Memory,
    changes: BTreeMap<(Family, Vec<u8>), Option<Bytes>>,
}

impl Transaction for MemoryTransaction<'_> {
    fn get_for_update(
        &mut self,
        family: Family,
        key: &[u8],
    ) -> Result<Option<Bytes>, StorageError> {
        match self.changes.get(&(family, key.to_vec())) {
            Some(changed) => Ok(changed.clone()),
            None => self.engine.get(family, key),
        }
    }

    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<(), StorageError> {
        self.changes.insert((family, key.to_vec()), Some(Bytes::copy_from_slice(value)));
        Ok(())
    }

    fn delete(&mut self, family: Family, key: &[u8]) -> Result<(), StorageError> {
        self.changes.insert((family, key.to_vec()), None);
        Ok(())
    }

    fn commit(self: Box<Self>) -> Result<(), StorageError> {
        let mut entries = self.engine.entries.write().unwrap_or_else(PoisonError::into_inner);
        self.engine.take_note();
        // Copy on write, so that running scans keep their snapshot.
        let entries = Arc::make_mut(&mut entries);
        for (at, change) in self.changes {
            match change {
                Some(value) => entries.insert(at, value),
                None => entries.remove(&at),
            };
        }
        Ok(())
    }
}
