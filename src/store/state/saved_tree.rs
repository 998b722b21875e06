//! Saved parts of the Merkle tree, so that a start does not have to read every record.
//!
//! A span is a few adjacent leaves. The commit that changes a record also deletes the span around
//! it, so every stored span is correct, even after a crash or in a copy of the directory. A start
//! reads the records in the gaps between spans, and a background task keeps filling these gaps.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use parking_lot::Mutex;

use super::tree::Tree;
use crate::engine::{Engine, Family, StorageError};
use crate::format::merkle::{checksum, decode};
use crate::format::{Boundary, KeyBounds, Overlay, RangeSums, Span, StoredLeaf, codec, scan_while};
use kvs_core::model::Key;
use kvs_core::proto::merkle::{BlockSum, ElementKey};

/// About 64 records. Longer spans need less memory, but each write discards more.
const SPAN_LEAVES: usize = 4;
/// How many spans one step may save and visit, which keeps it to a few milliseconds.
const SAVED_MAX: usize = 512;
const VISITED_MAX: usize = 4096;

/// About this many spans are compared with the records when they are loaded.
const SAMPLES: usize = 64;

/// Disjoint spans by their start.
type Spans = BTreeMap<Boundary, Span>;

/// Finds the spans that depend on `key`. That includes one that ends there, because a boundary
/// exists only as long as its record.
fn around<'a>(spans: &'a Spans, key: &'a [u8]) -> impl Iterator<Item = (&'a Boundary, &'a Span)> {
    let before = spans.range::<[u8], _>((Unbounded, Included(key))).rev();
    before.take_while(move |(_, span)| span.end.as_deref().is_none_or(|end| key <= end))
}

/// An in-memory index of the saved Merkle tree, as of the last commit.
#[derive(Default)]
pub(crate) struct SavedTree {
    spans: Spans,
    /// The number of records in all spans.
    pub records: u64,
    /// Entries that are damaged or were saved under another Merkle key. That key could come back,
    /// so they must not survive a change.
    unusable: Vec<Boundary>,
    /// Where the next step continues, so that busy ranges cannot starve the others.
    cursor: Boundary,
}

/// A batch's changes to [`SavedTree`].
#[derive(Default)]
pub(crate) struct SpanChanges {
    added: Spans,
    removed: Vec<Boundary>,
    drops_unusable: bool,
}

impl SavedTree {
    /// Returns the index and all saved leaves.
    pub(crate) fn load(
        engine: &dyn Engine,
        key: &ElementKey,
    ) -> Result<(Self, Vec<BlockSum<RangeSums>>), StorageError> {
        let mut saved = Self::default();
        let mut spans = Vec::new();
        let mut all = Vec::new();
        scan_while(engine, Family::Merkle, &[], None, |start, value| {
            if let Some((span, leaves)) = decode(key, start, value) {
                saved.records += span.records;
                spans.push((start.into(), span));
                all.extend(leaves);
            } else {
                saved.unusable.push(start.into());
            }
            Ok(true)
        })?;
        saved.spans = Spans::from_iter(spans);
        if !saved.is_plausible(engine, key, &all)? {
            tracing::error!("the database was changed outside kvs; reading all records");
            saved.unusable.extend(std::mem::take(&mut saved.spans).into_keys());
            saved.records = 0;
            all = Vec::new();
        }
        Ok((saved, all))
    }

    /// Detects damage from outside, such as a tool that dropped a file. Stale spans would hide the
    /// loss from the check of the [last commit](crate::format::commits).
    fn is_plausible(
        &self,
        engine: &dyn Engine,
        key: &ElementKey,
        leaves: &[BlockSum<RangeSums>],
    ) -> Result<bool, StorageError> {
        let mut neighbours = self.spans.values().zip(self.spans.keys().skip(1));
        if !neighbours.all(|(span, next)| span.end.as_ref().is_some_and(|end| end <= next)) {
            return Ok(false);
        }
        for (start, span) in self.spans.iter().step_by(1 + self.spans.len() / SAMPLES) {
            let (_, rest) = leaves.split_at(leaves.partition_point(|(at, _)| at < start));
            if !span.matches(engine, key, start, rest)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The ranges that no span covers, in key order.
    pub(crate) fn gaps(&self) -> Vec<KeyBounds<'_>> {
        let ends = self.spans.values().filter_map(|span| span.end.as_deref());
        let starts = self.spans.keys().map(|start| Some(&**start));
        let between = [&[][..]].into_iter().chain(ends).zip(starts.chain([None]));
        between.filter(|(from, to)| Some(*from) != *to).collect()
    }

    pub(crate) fn publish(&mut self, committed: &mut SpanChanges) {
        if committed.drops_unusable {
            self.unusable = Vec::new();
        }
        for start in &committed.removed {
            self.records -= self.spans.remove(start).map_or(0, |span| span.records);
        }
        for (start, span) in std::mem::take(&mut committed.added) {
            self.records += span.records;
            self.spans.insert(start, span);
        }
    }

    /// Panics unless the index matches the disk and every saved leaf matches `tree`.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn check_invariants(
        &self,
        engine: &dyn Engine,
        tree: &Tree,
    ) -> Result<(), StorageError> {
        let (stored, leaves) = Self::load(engine, &tree.key)?;
        assert_eq!((&stored.spans, stored.records), (&self.spans, self.records));
        assert!(leaves.is_sorted_by(|a, b| a.0 < b.0), "saved spans overlap");
        for (start, sums) in &leaves {
            let actual = tree.merkle.leaves(start).next();
            assert_eq!(actual, Some((&**start, sums)), "a saved leaf is stale");
        }
        Ok(())
    }
}

impl SpanChanges {
    /// Saves the next missing spans as they were before this batch.
    pub(crate) fn save_spans(
        &mut self,
        tree: &Tree,
        saved: &mut SavedTree,
        overlay: &mut Overlay<'_>,
    ) {
        self.drop_unusable_spans(saved, overlay);
        let key = &tree.key;
        let added = &mut self.added;
        // A second step could wrap around and overlap the first.
        if !added.is_empty() {
            return;
        }
        let mut leaves = tree.merkle.leaves(&saved.cursor).peekable();
        for _ in 0..VISITED_MAX {
            if added.len() >= SAVED_MAX {
                break;
            }
            let Some(&(start, _)) = leaves.peek() else { break };
            let end = around(&saved.spans, start).next().map(|(_, span)| span.end.as_deref());
            if let Some(end) = end.filter(|end| *end != Some(start)) {
                while leaves.next_if(|(at, _)| end.is_none_or(|end| *at < end)).is_some() {}
                continue;
            }
            let mut stored: Vec<StoredLeaf<&[u8]>> = Vec::new();
            while stored.len() < SPAN_LEAVES
                && let Some((_, sums)) = leaves.next_if(|(at, _)| !saved.spans.contains_key(*at))
            {
                let live = if sums.live == sums.all { None } else { Some(sums.live) };
                stored.push((sums.all, live, leaves.peek().map(|(end, _)| *end)));
            }
            let mut value = codec::encode(&stored);
            value.extend(checksum(key, start, &value));
            overlay.put(Family::Merkle, start, &value);
            let end = leaves.peek().map(|(end, _)| Box::from(*end));
            let records = stored.iter().map(|(all, ..)| all.count).sum();
            added.insert(start.into(), Span { end, records });
        }
        saved.cursor = leaves.next().map_or_default(|(start, _)| start.into());
    }

    /// Deletes the spans around the changed records, including any that this batch saved.
    pub(crate) fn finish_spans<'k>(
        &mut self,
        saved: &Mutex<SavedTree>,
        overlay: &mut Overlay<'_>,
        changed: impl ExactSizeIterator<Item = &'k Key>,
    ) {
        if changed.len() == 0 {
            return;
        }
        let saved = &*saved.lock();
        self.drop_unusable_spans(saved, overlay);
        for key in changed {
            for spans in [&saved.spans, &self.added] {
                let stale = around(spans, key.as_bytes());
                self.removed.extend(stale.map(|(start, _)| start.clone()));
            }
        }
        self.removed.dedup();
        for start in &self.removed {
            self.added.remove(start);
            overlay.delete(Family::Merkle, start);
        }
    }

    fn drop_unusable_spans(&mut self, saved: &SavedTree, overlay: &mut Overlay<'_>) {
        if !std::mem::replace(&mut self.drops_unusable, true) {
            for start in &saved.unusable {
                overlay.delete(Family::Merkle, start);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::Settings;
    use crate::api::Store;
    use crate::memory::Memory;
    use crate::tests::{Opened, START, foreign, key, put, rocks, settings};
    use crate::verify::tests::{plant, verified};
    use kvs_runtime::clock::{Clock, Fixed};
    use kvs_runtime::telemetry::Metrics;

    const KEYS: u64 = 300;

    /// Fills a store and stops it, which saves the whole Merkle tree.
    async fn fill(engine: Arc<dyn Engine>, clock: &Arc<Fixed>) {
        let opened =
            Opened::with(engine, clock, &Settings { unsaved_records_max: 0, ..settings() });
        let records = (0..KEYS).map(|n| (key(&n.to_string()), foreign(START, 1, Some(b"x"))));
        opened.store.sessions().apply(records.collect()).await.unwrap();
        opened.close();
    }

    /// Opens the engine as if its store had been killed, and returns how many records were saved.
    fn restart(engine: Arc<dyn Engine>, clock: &Arc<Fixed>) -> u64 {
        let clock = Clock::from_source(clock.clone());
        let (store, _) = Store::open(engine, clock, Metrics::new(), &settings()).unwrap();
        store.check_invariants(true);
        store.shared.saved_tree.lock().records
    }

    #[tokio::test]
    async fn a_stop_saves_everything_and_a_write_discards_little() {
        let (dir, clock) = (tempfile::tempdir().unwrap(), Fixed::new(START, 1));
        fill(rocks(dir.path()), &clock).await;
        let engine = rocks(dir.path());
        assert_eq!(restart(engine.clone(), &clock), KEYS);
        let opened = Opened::new(engine.clone(), &clock);
        opened.store.write(put("150", b"y")).await.unwrap();
        assert!((KEYS / 2..KEYS).contains(&restart(engine.clone(), &clock)));
        opened.store.maintenance().save_tree().await.unwrap();
        assert_eq!(restart(engine.clone(), &clock), KEYS);
        assert_eq!(verified(engine.as_ref()).1, []);
        opened.close();
    }

    #[tokio::test]
    async fn a_crash_after_any_commit_leaves_the_tree_that_a_scan_gives() {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
        fill(engine.clone(), &clock).await;
        let (opened, mut rng) = (Opened::new(engine.clone(), &clock), StdRng::seed_from_u64(1));
        let (store, element_key) = (&opened.store, ElementKey::new(&settings().merkle_key));
        // Mostly change boundaries, so that leaves split and merge.
        let mut keys: Vec<_> = (0..KEYS).map(|n| key(&n.to_string())).collect();
        keys.retain(|key| element_key.place(key.as_bytes()).level > 0 || rng.random_bool(0.03));
        for round in 1..100 {
            let key = keys[rng.random_range(0..keys.len())].clone();
            let [removes, saves, is_live]: [bool; 3] = rng.random();
            store.shared.saved_tree.lock().cursor = [rng.random_range(b'0'..b'3')].into();
            if removes {
                let remove = store.run(None, move |batch| {
                    if let Some(stored) = batch.current(&key)? {
                        batch.remove(&key, &stored);
                    }
                    if saves {
                        batch.save_merkle_spans();
                    }
                    Ok(())
                });
                remove.await.unwrap();
            } else {
                store.maintenance().save_tree().await.unwrap();
                let record = foreign(START + round, 1, is_live.then_some(b"y"));
                store.sessions().apply(vec![(key, record)]).await.unwrap();
            }
            restart(engine.clone(), &clock);
        }
        store.check_invariants(true);
        opened.close();
    }

    #[tokio::test]
    async fn spans_do_not_survive_a_write_under_another_merkle_key() {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
        fill(engine.clone(), &clock).await;
        let other = Settings { merkle_key: [6; 32], ..settings() };
        let opened = Opened::with(engine.clone(), &clock, &other);
        opened.store.check_invariants(true);
        opened.store.write(put("150", b"y")).await.unwrap();
        opened.close();
        assert_eq!(restart(engine, &clock), 0);
    }

    #[tokio::test]
    async fn spans_do_not_hide_records_that_were_lost_outside_kvs() {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
        fill(engine.clone(), &clock).await;
        let lost = (100..120).map(|n| (Family::Records, n.to_string().into(), None));
        engine.commit(&lost.collect()).unwrap();
        let opened = Store::open(engine, Clock::from_source(clock), Metrics::new(), &settings());
        assert!(opened.err().unwrap().to_string().contains("there are 280 records"));
    }

    #[tokio::test]
    async fn damaged_spans_are_ignored_and_verify_finds_stale_ones() {
        let (engine, clock) = (Arc::new(Memory::default()), Fixed::new(START, 1));
        fill(engine.clone(), &clock).await;
        let first = engine.get(Family::Merkle, b"").unwrap().unwrap();
        for at in 0..first.len() {
            let mut damaged = first.to_vec();
            damaged[at] ^= 1;
            assert!(decode(&ElementKey::new(&settings().merkle_key), b"", &damaged).is_none());
        }
        plant(
            &engine,
            Family::Records,
            b"0",
            None,
            &[("merkle", ""), ("feed", "0"), ("records", "")],
        );
    }
}
