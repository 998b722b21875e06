//! The store's in-memory Merkle tree.
//!
//! The writer updates it after every commit. At startup, it is put together from the leaves saved
//! in the `merkle` family and a scan of the remaining records.

use std::ops::ControlFlow;
use std::thread;

use uuid::Uuid;

use crate::engine::{Engine, Family};
use crate::families::scan_while;
use crate::families::stored::{self, Summary};
use crate::{Counts, StorageError};
use kvs_core::model::Key;
use kvs_core::proto::merkle::{BlockSum, Delta, Element, ElementKey, MerkleTree, Sum, Total};

/// The keys in `[from, to)`. `None` means no upper bound.
pub(crate) type KeyBounds<'a> = (&'a [u8], Option<&'a [u8]>);

/// The first key after those below `.kvs/`.
pub(super) const AFTER_INTERNAL: &[u8] = b".kvs0";
/// All keys that are not internal.
const CLIENT_RANGES: [KeyBounds<'static>; 3] =
    [(b"", Some(b".kvs")), (b".kvs\0", Some(b".kvs/")), (AFTER_INTERNAL, None)];

/// The Merkle sums for a key range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RangeSums {
    /// Covers all records. Peers compare this sum.
    pub all: Sum,
    /// Excludes deleted and expired records. Range tags are derived from this sum.
    pub live: Sum,
}

/// One record's contribution to [`RangeSums`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summand {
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

/// What the whole tree adds up to. It has a lock of its own, which is never held during a disk read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Root {
    pub sum: Sum,
    pub counts: Counts,
}

impl Root {
    pub(crate) fn follow(&mut self, deltas: &[Delta<Summand>]) {
        for Delta { key, old, new } in deltas {
            if let Some(old) = old {
                self.sum.remove(&old.element);
                self.counts.remove(key, old.is_dead);
            }
            if let Some(new) = new {
                self.sum.add(&new.element);
                self.counts.add(key, new.is_dead);
            }
        }
    }
}

/// The Merkle tree, with the key that hashes its elements.
pub(crate) struct Tree {
    pub merkle: MerkleTree<RangeSums>,
    pub key: ElementKey,
}

/// Visits the records in `[from, to)` in key order without copying their values.
pub(crate) fn visit_headers(
    engine: &dyn Engine,
    from: &[u8],
    to: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &Summary) -> ControlFlow<()>,
) -> Result<(), StorageError> {
    scan_while(engine, Family::Records, from, to, |key, bytes| {
        Ok(visit(key, &stored::decode_summary(key, bytes)?).is_continue())
    })
}

impl Tree {
    /// Builds the Merkle tree with a parallel scan of all records. No writes may be in progress.
    pub(crate) fn build(engine: &dyn Engine, key: &ElementKey) -> Result<Self, StorageError> {
        Self::complete(engine, key, Vec::new(), &[(&[], None)])
    }

    /// Like [`Self::build`], but only scans the `gaps` between the known `leaves`.
    pub(crate) fn complete(
        engine: &dyn Engine,
        key: &ElementKey,
        mut leaves: Vec<BlockSum<RangeSums>>,
        gaps: &[KeyBounds<'_>],
    ) -> Result<Self, StorageError> {
        let readers = thread::available_parallelism().map_or(1, usize::from);
        let cuts = engine.cuts(Family::Records, readers);
        let starts = [&[][..]].into_iter().chain(cuts.iter().map(|cut| &**cut));
        let ends = cuts.iter().map(|cut| Some(&**cut)).chain([None]);
        let read = |(start, end): KeyBounds<'_>| {
            let mut found = Vec::new();
            for &(from, to) in gaps {
                let from = from.max(start);
                let to = to.into_iter().chain(end).min();
                if to.is_none_or(|to| from < to) {
                    found.extend(read_leaves(engine, key, (from, to))?);
                }
            }
            Ok::<_, StorageError>(found)
        };
        let parts = thread::scope(|scope| {
            let readers: Vec<_> =
                starts.zip(ends).map(|part| scope.spawn(move || read(part))).collect();
            readers.into_iter().map(thread::ScopedJoinHandle::join).collect::<Vec<_>>()
        });
        for part in parts {
            leaves.extend(part.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        leaves.sort_by(|a, b| a.0.cmp(&b.0));
        let mut merkle = MerkleTree::empty(key.clone());
        for (start, sums) in leaves {
            merkle.append_block(&start, &sums);
        }
        Ok(Self { merkle, key: key.clone() })
    }

    /// The counts exclude the internal keys. No writes may be in progress.
    pub(crate) fn root(&self, engine: &dyn Engine) -> Root {
        // Counts that are a little too high are no reason to refuse a start.
        let RangeSums { all, live } = self.client_sums(engine).unwrap_or(self.merkle.root());
        let counts = Counts { keys: live.count, tombstones: all.count - live.count };
        Root { sum: self.merkle.root().all, counts }
    }

    /// Sums all keys that are not internal.
    pub(super) fn client_sums(&self, engine: &dyn Engine) -> Result<RangeSums, StorageError> {
        let mut sums = RangeSums::default();
        for (from, to) in CLIENT_RANGES {
            sums.add_all(
                &self
                    .merkle
                    .sum(from, to, &mut |from, to| leaf_sums(engine, &self.key, from, to))?,
            );
        }
        Ok(sums)
    }

    /// Applies a commit that is already visible in `engine`. After an error, the tree is
    /// inconsistent and must be rebuilt.
    pub(crate) fn follow(
        &mut self,
        engine: &dyn Engine,
        deltas: &[Delta<Summand>],
    ) -> Result<(), StorageError> {
        self.merkle.apply(deltas, &mut |from, to| leaf_sums(engine, &self.key, from, to))
    }
}

/// Sums the records of a range into blocks for [`MerkleTree::append_block`].
pub(crate) fn read_leaves(
    engine: &dyn Engine,
    key: &ElementKey,
    (from, to): KeyBounds<'_>,
) -> Result<Vec<BlockSum<RangeSums>>, StorageError> {
    let mut blocks = Vec::<BlockSum<RangeSums>>::new();
    visit_headers(engine, from, to, |at, summary| {
        if blocks.is_empty() || key.place(at).level > 0 {
            blocks.push((at.into(), RangeSums::default()));
        }
        if let Some((_, sums)) = blocks.last_mut() {
            sums.add(&summand(key, at, summary));
        }
        ControlFlow::Continue(())
    })?;
    Ok(blocks)
}

fn summand(key: &ElementKey, at: &[u8], summary: &Summary) -> Summand {
    Summand { element: key.element(at, &summary.header.hash()), is_dead: summary.is_dead }
}

/// Computes the sums for `[from, to)` by scanning the engine.
pub(crate) fn leaf_sums(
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
pub(crate) fn tag_of(sum: &Sum) -> Uuid {
    let [bytes @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = sum.fingerprint();
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

impl Counts {
    pub(crate) fn add(&mut self, key: &[u8], is_dead: bool) {
        *self.of(is_dead) += u64::from(!Key::names_internal(key));
    }

    fn remove(&mut self, key: &[u8], is_dead: bool) {
        if Key::names_internal(key) {
            return;
        }
        let count = self.of(is_dead);
        assert!(*count > 0, "record count underflow");
        *count -= 1;
    }

    fn of(&mut self, is_dead: bool) -> &mut u64 {
        if is_dead { &mut self.tombstones } else { &mut self.keys }
    }
}
