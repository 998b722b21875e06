//! An in-memory index of the strong keys that have a value in this node's replica.
//!
//! A key is added before its value is committed and removed after its delete is, so the index may
//! list too much but never too little.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use parking_lot::Mutex;

use super::Votes;
use crate::engine::Engine;
use crate::read::merkle::visit_headers;
use crate::{StorageError, WriteError};
use kvs_core::model::{Content, Header, Key, Prefix, TextPrefix, Timestamp};
use kvs_core::proto::quorum::{Register, VoterConfig};

#[derive(Default)]
pub(super) struct StrongKeys(Mutex<Index>);

#[derive(Default)]
struct Index {
    config: Arc<VoterConfig>,
    by_name: BTreeMap<Box<str>, Register>,
    by_register: BTreeMap<Register, BTreeSet<Key>>,
    /// The keys whose records may be [orphans](is_orphan).
    suspects: BTreeSet<Key>,
}

/// Whether a record comes from outside the current generation, and could make the replicas differ
/// from the register. A node that was away during a recovery brings such records.
pub(super) fn is_orphan(config: &VoterConfig, key: &Key, header: &Header) -> bool {
    config.is_founded()
        && header.dot.actor != config.actor(config.register(key))
        && (header.content != Content::Tombstone || header.version.timestamp > config.floor)
}

impl Index {
    fn insert(&mut self, key: &Key, header: &Header) {
        if header.content != Content::Tombstone && !self.by_name.contains_key(key.as_str()) {
            let register = self.config.register(key);
            self.by_name.insert(key.as_str().into(), register);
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
    pub(super) fn follow(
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

    pub(super) fn insert(&self, key: &Key, header: &Header) {
        self.0.lock().insert(key, header);
    }

    pub(super) fn remove(&self, key: &Key) {
        let index = &mut *self.0.lock();
        let register = index.by_name.remove(key.as_str());
        if let Some(keys) = register.and_then(|register| index.by_register.get_mut(&register)) {
            keys.remove(key);
        }
    }

    pub(super) fn of(&self, register: Register) -> BTreeSet<Key> {
        self.0.lock().by_register.get(&register).cloned().unwrap_or_default()
    }

    /// Returns the registers that have a key under `prefix`.
    pub(super) fn registers(&self, prefix: &TextPrefix) -> BTreeSet<Register> {
        let index = self.0.lock();
        let from =
            index.by_name.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        let covered = from.take_while(|(name, _)| name.starts_with(prefix.as_str()));
        covered.map(|(_, register)| *register).collect()
    }
}

impl Votes<'_> {
    /// Returns the registers that have a key in this node's replica, and a timestamp that no record
    /// of this node or its peers is known to exceed.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn survey_replica(self) -> Result<(BTreeSet<Register>, Timestamp), StorageError> {
        let job = self.store.blocking(|store| {
            let mut latest = store.clocks().high_water();
            visit_strong(&*store.shared.engine, |_, header| {
                latest = latest.max(header.version.timestamp);
            })?;
            Ok((store.shared.votes.keys.registers(&(&Prefix::strong()).into()), latest))
        });
        job.await
    }

    /// Returns up to `count` orphans in this node's replica, with their timestamps.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn orphans(self, count: usize) -> Result<BTreeMap<Key, Timestamp>, WriteError> {
        let suspects: Vec<_> =
            self.store.shared.votes.keys.0.lock().suspects.iter().take(count).cloned().collect();
        if suspects.is_empty() {
            return Ok(BTreeMap::new());
        }
        // Only the writer can tell that no orphan is about to be committed.
        let job = self.store.run(None, move |batch| {
            let config = batch.acceptor().view().config;
            let mut orphans = BTreeMap::new();
            for key in suspects {
                match batch.current(&key)? {
                    Some(it) if is_orphan(&config, &key, &it.header) => {
                        orphans.insert(key, it.header.version.timestamp);
                    }
                    _ => drop(batch.shared.votes.keys.0.lock().suspects.remove(&key)),
                }
            }
            Ok(orphans)
        });
        job.await
    }
}
