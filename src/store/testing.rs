//! Helpers for tests, in this crate and those above it.

#![allow(missing_docs, clippy::must_use_candidate, clippy::unwrap_used, reason = "test code")]

use std::collections::BTreeSet;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::engine::memory::Memory;
use crate::engine::{Changes, Engine, Family, ScanVisitor, StorageError};
use crate::{Change, Lifetime, Store, Write};
use kvs_core::model::{Condition, ContentType, Expected, Header, Key};

pub fn header_of(store: &Store, at: &str) -> Header {
    store.record_now(&key(at)).unwrap().unwrap().header
}

/// Makes a write and returns the header that it has stored.
pub async fn write_header(store: &Store, write: Write) -> Header {
    let key = write.key.clone();
    store.write(write).await.unwrap();
    header_of(store, key.as_str())
}

pub fn key(text: &str) -> Key {
    Key::parse(text).unwrap()
}

pub fn put(at: &str, body: &[u8]) -> Write {
    let content_type = ContentType::octet_stream();
    let body = Bytes::copy_from_slice(body);
    plain(at, Change::put(content_type, body, Lifetime::Unbounded))
}

pub fn plain(at: &str, change: Change) -> Write {
    Write { key: key(at), change, conditions: Vec::new(), uuid: None }
}

pub fn expecting(mut write: Write, expected: Expected) -> Write {
    write.conditions.push(Condition::Expect(expected));
    write
}

/// An in-memory engine that simulates a race. It removes records after a scan has seen them but
/// before their large values are read.
#[derive(Debug, Default)]
pub struct Racing {
    memory: Memory,
    dying: Mutex<BTreeSet<Vec<u8>>>,
}

impl Racing {
    /// Scans still find `keys`, but each is removed just before it is read on its own.
    pub fn remove_after_scan(&self, keys: &[&str]) {
        self.dying.lock().extend(keys.iter().map(|key| key.as_bytes().to_vec()));
    }
}

impl Engine for Racing {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        if family == Family::Records && self.dying.lock().remove(key) {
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
