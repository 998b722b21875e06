//! An in-memory engine that simulates a race. It removes records after a scan has seen them but
//! before their large values are read.

use std::collections::VecDeque;
use std::sync::Mutex;

use bytes::Bytes;

use crate::store::engine::memory::Memory;
use crate::store::engine::{Changes, Engine, Family, ScanVisitor, StorageError};

#[derive(Debug, Default)]
pub(crate) struct Racing {
    memory: Memory,
    dying: Mutex<VecDeque<Vec<String>>>,
}

impl Racing {
    /// Queues `keys` for removal after a scan. Each call applies to one scan, and a range read
    /// makes two: one for the tag and one for the values.
    pub(crate) fn remove_after_scan(&self, keys: &[&str]) {
        let keys = keys.iter().map(|key| (*key).to_owned()).collect();
        self.dying.lock().unwrap().push_back(keys);
    }
}

impl Engine for Racing {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.memory.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        self.memory.scan(family, from, to, visit)?;
        if family != Family::Records {
            return Ok(());
        }
        let keys = self.dying.lock().unwrap().pop_front().unwrap_or_default();
        self.commit(&keys.into_iter().map(|key| (family, key.into(), None)).collect())
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        self.memory.commit(changes)
    }

    fn reopen(&self) -> Result<(), StorageError> {
        self.memory.reopen()
    }
}
