//! An in-memory index of the strong keys that have a value in this node's replica.
//!
//! A key is added before its value is committed and removed after its delete is committed. The
//! index may therefore list extra keys, but never misses a key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;

use super::Votes;
use crate::engine::Engine;
use crate::read::merkle::visit_headers;
use crate::{Entry, StorageError, WriteError};
use kvs_core::model::{Content, Dot, Header, Key, Prefix, Record, TextPrefix, Timestamp};
use kvs_core::proto::context::Run;
use kvs_core::proto::quorum::{Register, VoterConfig};

/// A [`ReplicaPage`] ends once it has reached one of these.
const PAGE_KEYS_MAX: usize = 1024;
const PAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct StrongKeys(Mutex<Index>);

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
pub(super) fn is_orphan(config: &VoterConfig, key: &Key, header: &Header) -> bool {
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
        self.0.lock().range(prefix, None).map(|(_, register)| *register).collect()
    }

    /// Returns the next keys under `prefix` that may have a value or an orphan, in order, and
    /// whether more may follow.
    fn page(&self, prefix: &TextPrefix, after: Option<&Key>) -> (Vec<(Key, Register)>, bool) {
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

/// A part of a list from this node's replica.
#[derive(Debug, Default)]
pub struct ReplicaPage {
    /// The values that the list can show.
    pub values: Vec<(Key, Entry)>,
    /// The keys that have to be read from the quorum. Their records are orphans, have expired or
    /// cannot be read.
    pub doubtful: Vec<Key>,
    /// The key to continue after, or `None` at the end.
    pub next: Option<Key>,
}

impl Votes<'_> {
    /// Removes each register whose writes this node's replica has seen, up to the given count. The
    /// result stays true for as long as [`Self::reopenings`] does not change.
    pub fn retain_unseen(self, config: &VoterConfig, counts: &mut BTreeMap<Register, u64>) {
        let context = &self.store.shared.causal_state.lock().context;
        counts.retain(|register, count| {
            *count > 0 && !context.covers(Run::up_to(Dot::new(config.actor(*register), *count)))
        });
    }

    /// How often storage has been reopened, which can take back commits that were not synced.
    #[must_use]
    pub fn reopenings(self) -> u64 {
        self.store.shared.reopenings.load(Ordering::SeqCst)
    }

    /// Reads the next keys under `prefix` from this node's replica, except for those in the
    /// `skipped` registers.
    pub async fn list_replica(
        self,
        config: &VoterConfig,
        (prefix, after): (&TextPrefix, Option<&Key>),
        skipped: &BTreeSet<Register>,
        now: Timestamp,
    ) -> ReplicaPage {
        let (keys, has_more) = self.state().keys.page(prefix, after);
        let next = keys.last().filter(|_| has_more).map(|(key, _)| key.clone());
        let mut page =
            ReplicaPage { next, values: Vec::with_capacity(keys.len()), doubtful: Vec::new() };
        let mut bytes = 0;
        for (key, register) in keys.into_iter().filter(|(_, it)| !skipped.contains(it)) {
            // Cached records are read on this thread, as for a get, so let other tasks run in between.
            tokio::task::coop::consume_budget().await;
            match self.store.record(&key).await {
                Ok(None) => {}
                Ok(Some(Record { header, body }))
                    if header.dot.actor == config.actor(register) && header.is_live(now) =>
                {
                    bytes += body.len();
                    page.values.push((key.clone(), Entry { header, body: Some(body) }));
                    if bytes >= PAGE_BYTES_MAX {
                        page.next = Some(key);
                        break;
                    }
                }
                Ok(Some(_)) | Err(_) => page.doubtful.push(key),
            }
        }
        page
    }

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
