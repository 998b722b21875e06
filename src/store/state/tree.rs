//! The store's in-memory Merkle tree.
//!
//! The writer updates it after every commit. At startup, it is put together from the leaves saved
//! in the `merkle` family and a scan of the remaining records.

use std::thread;

use uuid::Uuid;

use crate::engine::{Engine, Family, StorageError};
use crate::format::merkle::{leaf_sums, read_leaves};
use crate::format::{KeyBounds, RangeSums, Summand};
use crate::types::Counts;
use kvs_core::proto::merkle::{BlockSum, Delta, ElementKey, MerkleTree, Sum, Total as _};

/// The first key after those below `.kvs/`.
pub(crate) const AFTER_INTERNAL: &[u8] = b".kvs0";
/// All keys that are not internal.
pub(crate) const CLIENT_RANGES: [KeyBounds<'static>; 3] =
    [(b"", Some(b".kvs")), (b".kvs\0", Some(b".kvs/")), (AFTER_INTERNAL, None)];

/// What the whole tree adds up to. It has a lock of its own, which is never held during a disk read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Root {
    pub sum: Sum,
    pub counts: Counts,
}

impl Root {
    pub(crate) fn apply(&mut self, deltas: &[Delta<Summand>]) {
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
        let mut merkle = MerkleTree::new(key.clone());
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
    pub(crate) fn client_sums(&self, engine: &dyn Engine) -> Result<RangeSums, StorageError> {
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
    pub(crate) fn apply(
        &mut self,
        engine: &dyn Engine,
        deltas: &[Delta<Summand>],
    ) -> Result<(), StorageError> {
        self.merkle.apply(deltas, &mut |from, to| leaf_sums(engine, &self.key, from, to))
    }
}

/// Derives a range's entity tag from the sum of its live values.
pub(crate) fn tag_of(sum: &Sum) -> Uuid {
    let [bytes @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] = sum.fingerprint();
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}
