//! An in-memory index of the strong keys that have a value in this node's copy, by register.
//!
//! A key is added before its value is committed and removed after its delete is, so the index may
//! list too much but never too little.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Mutex;

use super::digest::visit_headers;
use crate::model::{Content, Key, Prefix, TextPrefix};
use crate::proto::quorum::Register;
use crate::store::engine::Engine;
use crate::store::{StorageError, Store, lock};

#[derive(Default)]
pub struct StrongKeys(Mutex<BTreeMap<Register, BTreeSet<Key>>>);

impl StrongKeys {
    pub fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let index = Self::default();
        let all = Prefix::strong();
        visit_headers(engine, &all.first(), all.end().as_deref(), |key, summary| {
            if let Ok(key) = Key::from_bytes(key)
                && summary.header.content != Content::Tombstone
            {
                index.insert(&key);
            }
            ControlFlow::Continue(())
        })?;
        Ok(index)
    }

    pub fn insert(&self, key: &Key) {
        lock(&self.0).entry(Register::of(key)).or_default().insert(key.clone());
    }

    pub fn remove(&self, key: &Key) {
        if let Some(keys) = lock(&self.0).get_mut(&Register::of(key)) {
            keys.remove(key);
        }
    }

    pub fn of(&self, register: Register) -> BTreeSet<Key> {
        lock(&self.0).get(&register).cloned().unwrap_or_default()
    }

    /// Returns the registers that have a key under `prefix`.
    pub fn registers(&self, prefix: &TextPrefix) -> Vec<Register> {
        let index = lock(&self.0);
        let covered = index.iter().filter(|(_, keys)| keys.iter().any(|key| prefix.covers(key)));
        covered.map(|(register, _)| *register).collect()
    }
}

impl Store {
    /// Returns the registers that have a key under `prefix` in this node's copy.
    pub async fn strong_registers(&self, prefix: &TextPrefix) -> Vec<Register> {
        let prefix = prefix.clone();
        self.blocking(move |store| store.shared.strong_keys.registers(&prefix)).await
    }
}
