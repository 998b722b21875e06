//! Saved parts of the Merkle tree, so that a start does not have to read every record.
//!
//! | key | value |
//! |---|---|
//! | the start of a span | the sum and end of each leaf in it, and a checksum |
//!
//! A span is a few adjacent leaves. The commit that changes a record also deletes the span around
//! it, so every stored span is correct, even after a crash or in a copy of the directory. A start
//! reads the records in the gaps between spans, and a background task keeps filling these gaps.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::check::{Check, REPAIR};
use super::codec::{self, DECODE_BYTES_MAX};
use super::overlay::Overlay;
use super::records::RecordSlot;
use super::scan_while;
use crate::engine::{Engine, Family};
use crate::read::merkle::{KeyBounds, RangeSums, read_leaves};
use crate::{Maintenance, Shared, StorageError, WriteError};
use kvs_core::model::Key;
use kvs_core::proto::merkle::{BlockSum, ElementKey, ShortId, Sum};

/// About 64 records. Longer spans need less memory, but each write discards more.
const SPAN_LEAVES: usize = 4;
/// How many spans one step may save and visit, which keeps it to a few milliseconds.
const SAVED_MAX: usize = 512;
const VISITED_MAX: usize = 4096;
const SAVE_EVERY: Duration = Duration::from_secs(1);

/// About this many spans are compared with the records when they are loaded.
const SAMPLES: usize = 64;

type Boundary = Box<[u8]>;

#[derive(Debug, PartialEq, Eq)]
struct Span {
    end: Option<Boundary>,
    records: u64,
}

impl Span {
    /// Whether the span's records add up to the first of `leaves`.
    fn matches(
        &self,
        engine: &dyn Engine,
        key: &ElementKey,
        start: &[u8],
        leaves: &[BlockSum<RangeSums>],
    ) -> Result<bool, StorageError> {
        let actual = read_leaves(engine, key, (start, self.end.as_deref()))?;
        let inside =
            leaves.iter().take_while(|(at, _)| self.end.as_ref().is_none_or(|end| at < end));
        // The very first leaf starts before its records, and may have none.
        let saved = inside.map(|(_, sums)| sums).filter(|sums| sums.all.count > 0);
        Ok(saved.eq(actual.iter().map(|(_, sums)| sums)))
    }
}

/// Disjoint spans by their start.
type Spans = BTreeMap<Boundary, Span>;

/// Finds the spans that depend on `key`. That includes one that ends there, because a boundary
/// exists only as long as its record.
fn around<'a>(spans: &'a Spans, key: &'a [u8]) -> impl Iterator<Item = (&'a Boundary, &'a Span)> {
    let before = spans.range::<[u8], _>((Unbounded, Included(key))).rev();
    before.take_while(move |(_, span)| span.end.as_deref().is_none_or(|end| key <= end))
}

/// An in-memory index of this family, as of the last commit.
#[derive(Default)]
pub(crate) struct SavedTree {
    spans: Spans,
    /// The number of records in all spans.
    records: u64,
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
    /// loss from the check of the [last commit](super::commits).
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
        tree: &crate::read::merkle::Tree,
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

/// A leaf's two sums and its end. The sum of live records is omitted if all of them are live.
pub(crate) type StoredLeaf<K> = (Sum, Option<Sum>, Option<K>);

fn checksum(key: &ElementKey, start: &[u8], body: &[u8]) -> ShortId {
    key.element(start, blake3::hash(body).as_bytes()).short()
}

fn decode(
    key: &ElementKey,
    start: &[u8],
    value: &[u8],
) -> Option<(Span, Vec<BlockSum<RangeSums>>)> {
    let (body, _) =
        value.split_last_chunk().filter(|(body, sum)| **sum == checksum(key, start, body))?;
    let stored: Vec<StoredLeaf<bytes::Bytes>> =
        codec::decode::<_, DECODE_BYTES_MAX>("merkle", body).ok()?;
    let mut span = Span { end: Some(start.into()), records: 0 };
    let mut leaves = Vec::new();
    for (all, live, end) in stored {
        leaves.push((span.end?, RangeSums { all, live: live.unwrap_or(all) }));
        span = Span { end: end.as_deref().map(Box::from), records: span.records + all.count };
    }
    Some((span, leaves))
}

impl SpanChanges {
    /// Saves the next missing spans as they were before this batch.
    pub(crate) fn save_spans(&mut self, shared: &Shared, overlay: &mut Overlay<'_>) {
        self.drop_unusable_spans(shared, overlay);
        let tree = shared.tree();
        let mut saved = shared.saved_tree.lock();
        let key = &shared.merkle_key;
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
        saved.cursor = leaves.next().map(|(start, _)| start.into()).unwrap_or_default();
    }

    /// Deletes the spans around the changed records, including any that this batch saved.
    pub(super) fn finish_spans(
        &mut self,
        shared: &Shared,
        overlay: &mut Overlay<'_>,
        changed: &BTreeMap<Key, RecordSlot>,
    ) {
        if changed.is_empty() {
            return;
        }
        self.drop_unusable_spans(shared, overlay);
        let saved = shared.saved_tree.lock();
        for key in changed.keys() {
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

    fn drop_unusable_spans(&mut self, shared: &Shared, overlay: &mut Overlay<'_>) {
        if !std::mem::replace(&mut self.drops_unusable, true) {
            for start in &shared.saved_tree.lock().unusable {
                overlay.delete(Family::Merkle, start);
            }
        }
    }
}

impl Shared {
    /// Whether a start would read more than `limit` records, and storage can accept spans.
    pub(crate) fn should_save_tree(&self, limit: u64) -> bool {
        let records = self.root.lock().sum.count;
        let unsaved = records.saturating_sub(self.saved_tree.lock().records);
        records > self.settings.unsaved_records_max
            && unsaved > limit
            && self.disk().obstacle().is_none()
    }
}

impl Maintenance {
    /// Saves part of the Merkle tree whenever a start would be slow, until `stop` is cancelled.
    pub async fn run_tree_saver(self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.store.shared.clock.tick(SAVE_EVERY)).await.is_some() {
            if self.store.shared.should_save_tree(self.store.shared.settings.unsaved_records_max) {
                // The writer reports storage failures.
                stop.run_until_cancelled(self.save_tree()).await;
            }
        }
    }

    async fn save_tree(&self) -> Result<(), WriteError> {
        let job = self.store.run(None, |batch| {
            batch.pending.spans.save_spans(batch.shared, &mut batch.overlay);
            Ok(())
        });
        job.await
    }
}

/// Checks every span that a start would use against the records.
pub(crate) fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    let Some(key) = check.merkle_key.clone() else { return Ok(()) };
    check.each(Family::Merkle, &[], None, |check, start, value| {
        let Some((span, leaves)) = decode(&key, start, value) else { return Ok(()) };
        // The records pass reports records that cannot be read.
        if let Ok(false) = span.matches(check.engine, &key, start, &leaves) {
            check.found(Family::Merkle, start, "the saved sums do not match the records", REPAIR);
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;
    use crate::Settings;
    use crate::Store;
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
                        batch.pending.spans.save_spans(batch.shared, &mut batch.overlay);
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
