//! An in-memory index of the strong keys that have a value in this node's replica.
//!
//! A key is added before its value is committed and removed after its delete is committed. The
//! index may therefore list extra keys, but never misses a key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::engine::{Engine, StorageError};
use crate::format::records::visit_headers;
use kvs_core::model::{Content, Header, Key, Prefix, TextPrefix};
use kvs_core::proto::quorum::{Register, VoterConfig};

/// A `ReplicaPage` ends once it has this many keys.
const PAGE_KEYS_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct StrongKeys(Mutex<Index>);

#[derive(Default)]
struct Index {
    config: Arc<VoterConfig>,
    by_name: BTreeMap<Key, Register>,
    by_register: BTreeMap<Register, BTreeSet<Key>>,
    /// The keys whose records may be [orphans](is_orphan).
    suspects: BTreeSet<Key>,
}

/// Whether a record comes from outside the current generation, and could make the replicas differ
/// from the register. A node that was away during a recovery brings such records.
pub(crate) fn is_orphan(config: &VoterConfig, key: &Key, header: &Header) -> bool {
    config.is_founded()
        && header.dot.actor != config.actor(config.register(key))
        && (header.content != Content::Tombstone || header.version.timestamp > config.floor)
}

fn start<'a>(prefix: &'a TextPrefix, after: Option<&'a Key>) -> Bound<&'a str> {
    after.map_or(Bound::Included(prefix.as_str()), |key| Bound::Excluded(key.as_str()))
}

impl Index {
    fn range(
        &self,
        prefix: &TextPrefix,
        after: Option<&Key>,
    ) -> impl Iterator<Item = (&Key, &Register)> {
        let rest = self.by_name.range::<str, _>((start(prefix, after), Bound::Unbounded));
        rest.take_while(|(key, _)| prefix.covers(key))
    }

    fn insert(&mut self, key: &Key, header: &Header) {
        if header.content != Content::Tombstone && !self.by_name.contains_key(key.as_str()) {
            let register = self.config.register(key);
            self.by_name.insert(key.clone(), register);
            self.by_register.entry(register).or_default().insert(key.clone());
        }
        if is_orphan(&self.config, key, header) {
            self.suspects.insert(key.clone());
        } else {
            self.suspects.remove(key);
        }
    }
}

pub(crate) fn visit_strong(
    engine: &dyn Engine,
    mut visit: impl FnMut(&Key, &Header),
) -> Result<(), StorageError> {
    let all = Prefix::strong();
    visit_headers(engine, &all.first(), all.end().as_deref(), |key, summary| {
        if let Ok(key) = Key::from_bytes(key) {
            visit(&key, &summary.header);
        }
        ControlFlow::Continue(())
    })
}

impl StrongKeys {
    pub(super) fn load(
        engine: &dyn Engine,
        config: &Arc<VoterConfig>,
    ) -> Result<Self, StorageError> {
        let mut index = Index { config: Arc::clone(config), ..Index::default() };
        visit_strong(engine, |key, header| index.insert(key, header))?;
        Ok(Self(index.into()))
    }

    /// Builds the index again if `config` begins a generation. No write may be in progress.
    pub(super) fn rebuild_for_generation(
        &self,
        engine: &dyn Engine,
        config: &Arc<VoterConfig>,
    ) -> Result<(), StorageError> {
        let old = Arc::clone(&self.0.lock().config);
        if (old.seed, old.is_founded()) != (config.seed, config.is_founded()) {
            let new = Self::load(engine, config)?;
            *self.0.lock() = std::mem::take(&mut new.0.lock());
        }
        Ok(())
    }

    /// Adds a key. Call this before its record is committed.
    pub(crate) fn insert(&self, key: &Key, header: &Header) {
        self.0.lock().insert(key, header);
    }

    pub(super) fn remove(&self, key: &Key) {
        let index = &mut *self.0.lock();
        let register = index.by_name.remove(key.as_str());
        if let Some(keys) = register.and_then(|register| index.by_register.get_mut(&register)) {
            keys.remove(key);
        }
    }

    pub(crate) fn in_register(&self, register: Register) -> BTreeSet<Key> {
        self.0.lock().by_register.get(&register).cloned().unwrap_or_default()
    }

    /// Returns up to `count` keys whose records may be orphans.
    pub(crate) fn suspects(&self, count: usize) -> Vec<Key> {
        self.0.lock().suspects.iter().take(count).cloned().collect()
    }

    pub(crate) fn clear_suspect(&self, key: &Key) {
        self.0.lock().suspects.remove(key);
    }

    /// Returns the registers that have a key under `prefix`.
    pub(crate) fn registers(&self, prefix: &TextPrefix) -> BTreeSet<Register> {
        self.0.lock().range(prefix, None).map(|(_, register)| *register).collect()
    }

    /// Returns the next keys under `prefix` that may have a value or an orphan, in order, and
    /// whether more may follow.
    pub(crate) fn page(
        &self,
        prefix: &TextPrefix,
        after: Option<&Key>,
    ) -> (Vec<(Key, Register)>, bool) {
        let index = self.0.lock();
        let values = index.range(prefix, after).take(PAGE_KEYS_MAX);
        let mut keys: Vec<_> = values.map(|(key, register)| (key.clone(), *register)).collect();
        // An orphan tombstone can hide a value that the register has.
        let suspects = index.suspects.range::<str, _>((start(prefix, after), Bound::Unbounded));
        let suspects = suspects.take_while(|key| prefix.covers(key)).take(PAGE_KEYS_MAX);
        keys.extend(suspects.map(|key| (key.clone(), index.config.register(key))));
        drop(index);
        keys.sort();
        keys.dedup();
        keys.truncate(PAGE_KEYS_MAX);
        let is_full = keys.len() == PAGE_KEYS_MAX;
        (keys, is_full)
    }
}
