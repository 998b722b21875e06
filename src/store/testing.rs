//! Helpers for tests, in this crate and those above it.

#![allow(missing_docs, clippy::must_use_candidate, clippy::unwrap_used, reason = "test code")]

use std::path::Path;

use bytes::Bytes;

use crate::api::reports::index::Indexer;
use crate::engine::rocks::{Rocks, RocksSettings};
use crate::engine::{Changes, EngineEntry, Family, StorageError};
use crate::format::Verifier;
use crate::format::let_go;
use crate::state::CachedMeta;
use crate::state::CausalState;
use crate::state::FeedWindow;
use crate::state::Tree;
use crate::state::reports::ReportIndex;
use crate::{
    Change, Lifetime, MergeResult, ReportPage, Reporter, Reports, Store, SyncSessions, Write,
    WriteError,
};
use kvs_core::model::{Condition, ContentType, Expected, Header, Key, Prefix, Record};

impl Store {
    /// Recomputes [`Self::fingerprint`] from all records. No write may be in progress.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn recomputed_fingerprint(&self) -> Result<[u8; 32], StorageError> {
        let tree = Tree::build(self.shared.engine.as_ref(), &self.shared.merkle_key)?;
        Ok(tree.merkle.root().all.fingerprint())
    }

    /// Checks the Merkle tree for consistency. If `settled` is set,
    /// also compares all in-memory state with the disk; no write may be in progress.
    ///
    /// # Panics
    /// Panics if an invariant is violated or storage cannot be read.
    #[expect(clippy::expect_used, reason = "the caller knows that the store can be read")]
    pub fn check_invariants(&self, settled: bool) {
        let tree = self.shared.tree.read();
        tree.merkle.check_invariants();
        if settled {
            let engine = self.shared.engine.as_ref();
            let scanned =
                Tree::build(engine, &self.shared.merkle_key).expect("the store can be read");
            tree.merkle.check_against(&scanned.merkle);
            let root = *self.shared.root.lock();
            assert_eq!(root, scanned.root(engine), "the root does not match the records");
            assert_eq!(
                FeedWindow::load(engine).expect("the feed can be read"),
                *self.shared.feed.window()
            );
            let saved = self.shared.saved_tree.lock().check_invariants(engine, &tree);
            saved.expect("the saved tree can be read");
            let cached = self.shared.cached_meta();
            let stored = CachedMeta::load(engine).expect("the meta entries can be read");
            let marker =
                stored.marker.verify_sum(self.shared.settings.merkle_key, tree.merkle.root().all);
            let marker = marker.expect("the last commit left these records");
            assert_eq!(CachedMeta { marker, due: cached.due, ..stored }, cached);
            let mut problems = Vec::new();
            let mut report = |found| problems.push(found);
            let mut check = Verifier::new(engine, &|_| {}, &mut report);
            let_go::verify(&mut check).expect("the reports can be read");
            assert_eq!(problems, []);
            let stored = CausalState::load(engine).expect("the context can be read");
            assert_eq!(
                stored.context,
                self.sessions().context(),
                "the cached context differs from the disk"
            );
            self.shared.recent.check_invariants(engine).expect("the records can be read");
        }
    }
}

impl SyncSessions<'_> {
    /// Merges complete records ([`Record::is_intact`]) as if a peer had pushed them.
    ///
    /// # Errors
    /// See [`Self::apply_pushed`].
    pub async fn apply(self, records: Vec<(Key, Record)>) -> Result<MergeResult, WriteError> {
        self.apply_pushed(records, Vec::new(), Vec::new()).await
    }
}

impl Rocks {
    /// Like [`Self::open_with`], with a typical limit on open files.
    ///
    /// # Errors
    /// See [`Self::open_with`].
    pub fn open(dir: &Path, cache_bytes: usize, sync: bool) -> Result<Self, StorageError> {
        let usual = RocksSettings { data_files_max: 1024, ..RocksSettings::OFFLINE };
        Self::open_with(dir, RocksSettings { cache_bytes, sync, ..usual })
    }
}

impl Changes {
    /// Adds an entry to write.
    pub fn put(&mut self, family: Family, key: &[u8], value: &[u8]) {
        self.writes.push((family, key.to_vec(), Some(Bytes::copy_from_slice(value))));
    }

    /// Adds an entry to remove.
    pub fn delete(&mut self, family: Family, key: &[u8]) {
        self.writes.push((family, key.to_vec(), None));
    }
}

impl FromIterator<EngineEntry> for Changes {
    fn from_iter<I: IntoIterator<Item = EngineEntry>>(writes: I) -> Self {
        Self { writes: writes.into_iter().collect(), ..Self::default() }
    }
}

impl Reports<'_> {
    /// Lists all of this node's own reports, without the index that the node uses. This blocks.
    pub fn own_now(self) -> ReportPage {
        let mut indexer = Indexer { store: self.store, index: &mut ReportIndex::default() };
        indexer.update_members().unwrap();
        let mut page = indexer.page(&Prefix::all(), None, (usize::MAX, usize::MAX)).unwrap();
        page.items.retain(|report| report.by == Reporter::Own);
        page.truncated |= self.store.shared.cached_meta().reports.has_evicted;
        page
    }
}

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
