//! An in-memory engine for tests and the simulator.
//!
//! Commits are atomic and scans see a snapshot, as with RocksDB. To simulate a restart, open a
//! new store on the same engine. It acts as a disk without a cache, so that tests take the slow path
//! of each read, and fail if a worker thread does.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use super::{
    Changes, Engine, Family, Fill, RecordVisitor, ScanVisitor, StorageError, require_wait,
    scan_unchanging,
};

type Entries = BTreeMap<(Family, Vec<u8>), Bytes>;

/// Stores all families in one ordered map.
#[derive(Debug, Default)]
pub struct Memory {
    entries: RwLock<Arc<Entries>>,
}

impl Memory {
    fn entries(&self) -> Arc<Entries> {
        self.entries.read().clone()
    }
}

impl Engine for Memory {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        require_wait()?;
        Ok(self.entries().get(&(family, key.to_vec())).cloned())
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        require_wait()?;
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

    fn scan_with_values(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut RecordVisitor<'_>,
    ) -> Result<(), StorageError> {
        scan_unchanging(&Self { entries: self.entries().into() }, from, to, visit)
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        let mut entries = self.entries.write();
        changes.check(|family, key| Ok(entries.get(&(family, key.to_vec()))))?;
        // Copy on write, so that running scans keep their snapshot.
        let entries = Arc::make_mut(&mut entries);
        for (family, key, value) in changes.writes.iter().cloned() {
            match value {
                Some(value) => entries.insert((family, key), value),
                None => entries.remove(&(family, key)),
            };
        }
        Ok(())
    }

    fn reopen(&self) -> Result<(), StorageError> {
        Ok(())
    }

    fn replace(&self, fill: &mut Fill<'_>) -> Result<Option<PathBuf>, StorageError> {
        let new = Self::default();
        fill(&new)?;
        *self.entries.write() = new.entries();
        Ok(None)
    }
}
