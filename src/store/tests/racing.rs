//! An in-memory engine that simulates a race. It removes records after a scan has seen them but
//! before their large values are read.

use std::collections::BTreeSet;
use std::sync::Mutex;

use bytes::Bytes;

use crate::store::engine::memory::Memory;
use crate::store::engine::{Changes, Engine, Family, ScanVisitor, StorageError};

#[derive(Debug, Default)]
pub(crate) struct Racing {
    memory: Memory,
    dying: Mutex<BTreeSet<Vec<u8>>>,
}

impl Racing {
    /// Scans still find `keys`, but each is removed just before it is read on its own.
    pub(crate) fn remove_after_scan(&self, keys: &[&str]) {
        self.dying.lock().unwrap().extend(keys.iter().map(|key| key.as_bytes().to_vec()));
    }
}

impl Engine for Racing {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if family == Family::Records && self.dying.lock().unwrap().remove(key) {
            self.commit(&[(family, key.to_vec(), None)].into_iter().collect())?;
        }
        self.memory.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.memory.scan(family, from, to, visit)
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        self.memory.commit(changes)
    }

    fn reopen(&self) -> Result<(), StorageError> {
        self.memory.reopen()
    }
}
