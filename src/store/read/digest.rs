//! The store's in-memory digest.
//!
//! The writer updates it after every commit. A clean shutdown saves it as the engine's note. If
//! there is no valid note at startup, the digest is rebuilt by scanning all records.

use std::ops::ControlFlow;
use std::thread;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::proto::digest::{Delta, Digest, Element, ElementKey, Piece, ShortId, Sum, Total};
use crate::store::engine::{Engine, Family};
use crate::store::families::stored::{self, Summary};
use crate::store::{Counts, StorageError};

/// Larger digests are not saved. At this size, serializing one takes about 130 MB of memory.
const NOTE_RECORDS_MAX: u64 = 1 << 24;

/// The digest sums for a key range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSums {
    /// Covers all records. Peers compare this sum.
    pub all: Sum,
    /// Excludes deleted and expired records. Range tags are derived from this sum.
    pub live: Sum,
}

/// One record's contribution to [`RangeSums`].
#[derive(Clone, Copy, Debug)]
pub struct Summand {
    pub element: Element,
    pub is_dead: bool,
}

impl RangeSums {
    fn change(&mut self, item: &Summand, change: fn(&mut Sum, &Element)) {
        change(&mut self.all, &item.element);
        if !item.is_dead {
            change(&mut self.live, &item.element);
        }
    }
}

impl Total for RangeSums {
    type Item = Summand;

    fn add(&mut self, item: &Summand) {
        self.change(item, Sum::add);
    }

    fn remove(&mut self, item: &Summand) {
        self.change(item, Sum::remove);
    }

    fn add_all(&mut self, other: &Self) {
        Total::add_all(&mut self.all, &other.all);
        Total::add_all(&mut self.live, &other.live);
    }

    fn remove_all(&mut self, other: &Self) {
        Total::remove_all(&mut self.all, &other.all);
        Total::remove_all(&mut self.live, &other.live);
    }

    fn count(&self) -> u64 {
        self.all.count
    }
}

/// The digest and the record counts.
pub struct Tree {
    pub digest: Digest<RangeSums>,
    pub counts: Counts,
    pub(super) key: ElementKey,
}

/// Visits the records in `[from, to)` in key order without copying their values.
pub fn visit_headers(
    engine: &dyn Engine,
    from: &[u8],
    to: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &Summary) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    try_scan(engine, from, to, |key, bytes| Ok(visit(key, &stored::decode_summary(key, bytes)?)))
}

/// Scans the encoded records in `[from, to)` until `visit` breaks or fails.
pub(super) fn try_scan(
    engine: &dyn Engine,
    from: &[u8],
    to: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, StorageError>,
) -> Result<(), StorageError> {
    let mut last = Ok(ControlFlow::Continue(()));
    engine.scan(Family::Records, from, to, &mut |key, bytes| {
        last = visit(key, bytes);
        *last.as_ref().unwrap_or(&ControlFlow::Break(()))
    })?;
    last.map(drop)
}

impl Tree {
    pub(super) fn empty(key: ElementKey) -> Self {
        Self { digest: Digest::empty(key.clone()), counts: Counts::default(), key }
    }

    /// Builds the digest with a parallel scan of all records. No writes may be in progress.
    pub fn build(engine: &dyn Engine, key: &ElementKey) -> Result<Self, StorageError> {
        let readers = thread::available_parallelism().map_or(1, usize::from);
        let cuts = engine.cuts(Family::Records, readers);
        let starts = [&[][..]].into_iter().chain(cuts.iter().map(|cut| &**cut));
        let ends = cuts.iter().map(|cut| Some(&**cut)).chain([None]);
        let mut tree = Self::empty(key.clone());
        thread::scope(|scope| {
            let read = |(from, to)| scope.spawn(move || read_part(engine, key, from, to));
            let readers: Vec<_> = starts.zip(ends).map(read).collect();
            for reader in readers {
                let part = reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                let (blocks, counts) = part?;
                for (start, sums) in &blocks {
                    tree.digest.append_block(start, sums);
                }
                tree.counts.keys += counts.keys;
                tree.counts.tombstones += counts.tombstones;
            }
            Ok(tree)
        })
    }

    /// The secret key used to hash the digest's elements.
    pub fn element_key(&self) -> ElementKey {
        self.key.clone()
    }

    /// Applies a commit that is already visible in `engine`. After an error, the tree is
    /// inconsistent and must be rebuilt.
    pub fn follow(
        &mut self,
        engine: &dyn Engine,
        deltas: &[Delta<Summand>],
    ) -> Result<(), StorageError> {
        self.digest.apply(deltas, &mut |from, to| leaf_sums(engine, &self.key, from, to))
    }

    /// Serializes the tree for the next startup, unless that would take too much memory.
    #[expect(clippy::expect_used, reason = "encoding plain data into memory cannot fail")]
    pub fn to_note(&self) -> Option<Vec<u8>> {
        if self.digest.root().count() > NOTE_RECORDS_MAX {
            return None;
        }
        let config = bincode::config::standard();
        let mut body = Vec::new();
        let counts = (self.counts.keys, self.counts.tombstones);
        bincode::serde::encode_into_std_write(counts, &mut body, config).expect("plain data");
        for block in self.digest.blocks() {
            bincode::serde::encode_into_std_write(block, &mut body, config).expect("plain data");
        }
        // Appending the checksum avoids copying the body, which may be large.
        let seal = seal(&self.key, &body);
        body.extend_from_slice(&seal);
        Some(body)
    }

    /// Loads a saved tree. Returns `None` if the note is corrupt or was written with another key.
    pub fn of_note(note: &[u8], key: &ElementKey) -> Option<Self> {
        let (mut body, sealed) = note.split_last_chunk()?;
        if *sealed != seal(key, body) {
            return None;
        }
        let config = bincode::config::standard();
        let mut tree = Self::empty(key.clone());
        let (counts, used) = bincode::serde::borrow_decode_from_slice(body, config).ok()?;
        (tree.counts.keys, tree.counts.tombstones) = counts;
        body = body.get(used..)?;
        while !body.is_empty() {
            let ((start, sums), used): ((&[u8], RangeSums), _) =
                bincode::serde::borrow_decode_from_slice(body, config).ok()?;
            tree.digest.append_block(start, &sums);
            body = body.get(used..)?;
        }
        Some(tree)
    }
}

/// A keyed checksum. It cannot collide with a record's element, because no record has an empty key.
fn seal(key: &ElementKey, body: &[u8]) -> ShortId {
    key.element(&[], blake3::hash(body).as_bytes()).short()
}

/// Counts the records in `[from, to)` and sums them into blocks for [`Digest::append_block`].
fn read_part(
    engine: &dyn Engine,
    key: &ElementKey,
    from: &[u8],
    to: Option<&[u8]>,
) -> Result<(Vec<Piece<RangeSums>>, Counts), StorageError> {
    let (mut blocks, mut counts) = (Vec::<Piece<RangeSums>>::new(), Counts::default());
    visit_headers(engine, from, to, |at, summary| {
        if blocks.is_empty() || key.place(at).level > 0 {
            blocks.push((at.into(), RangeSums::default()));
        }
        if let Some((_, sums)) = blocks.last_mut() {
            sums.add(&summand(key, at, summary));
        }
        counts.add(summary.is_dead);
        ControlFlow::Continue(())
    })?;
    Ok((blocks, counts))
}

fn summand(key: &ElementKey, at: &[u8], summary: &Summary) -> Summand {
    Summand { element: key.element(at, &summary.header.hash()), is_dead: summary.is_dead }
}

/// Computes the sums for `[from, to)` by scanning the engine.
pub fn leaf_sums(
    engine: &dyn Engine,
    key: &ElementKey,
    from: &[u8],
    to: Option<&[u8]>,
) -> Result<RangeSums, StorageError> {
    let mut sums = RangeSums::default();
    visit_headers(engine, from, to, |at, summary| {
        sums.add(&summand(key, at, summary));
        ControlFlow::Continue(())
    })?;
    Ok(sums)
}

/// Derives a range's entity tag from the sum of its live values.
pub fn tag_of(sum: &Sum) -> Uuid {
    let [bytes @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = sum.fingerprint();
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

impl Counts {
    pub(in crate::store) fn add(&mut self, is_dead: bool) {
        *self.of(is_dead) += 1;
    }

    pub(in crate::store) fn remove(&mut self, is_dead: bool) {
        let count = self.of(is_dead);
        assert!(*count > 0, "record count underflow");
        *count -= 1;
    }

    fn of(&mut self, is_dead: bool) -> &mut u64 {
        if is_dead { &mut self.tombstones } else { &mut self.keys }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::clock::Fixed;
    use crate::store::engine::Engine;
    use crate::store::engine::memory::Memory;
    use crate::store::tests::{Opened, START, delete, put, rocks};

    #[tokio::test]
    async fn an_orderly_stop_leaves_the_digest_that_a_scan_gives() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Fixed::new(START, 1);
        for engine in [Arc::new(Memory::default()) as Arc<dyn Engine>, rocks(dir.path())] {
            // Start with an empty digest, then try one with several blocks.
            for count in [0, 200] {
                let opened = Opened::new(engine.clone(), &clock);
                for n in 0..count {
                    opened.store.write(put(&format!("key/{n}"), b"value")).await.unwrap();
                }
                if count > 0 {
                    opened.store.write(delete("key/7")).await.unwrap();
                }
                opened.close();
                let note = engine.take_note().unwrap();
                let key = ElementKey::new(&[5; 32]);
                let built = Tree::build(engine.as_ref(), &key).unwrap();
                let left = Tree::of_note(&note, &key).unwrap();
                left.digest.check_against(&built.digest);
                assert_eq!((left.counts, built.counts.keys), (built.counts, count.max(1) - 1));

                assert!(Tree::of_note(&note, &ElementKey::new(&[6; 32])).is_none());
                assert!(Tree::of_note(&note[..note.len() - 1], &key).is_none());
                for at in 0..note.len() {
                    let mut damaged = note.clone();
                    damaged[at] ^= 1;
                    assert!(Tree::of_note(&damaged, &key).is_none(), "byte {at}");
                }
                engine.leave_note(&note).unwrap();
            }
        }
    }
}
