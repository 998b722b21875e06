//! A Merkle tree over key order that provides the hash sum of any key range.
//!
//! A key starts a block at level L if its keyed hash ends in enough zero bits. The tree's shape
//! therefore depends only on its contents, and replicas that share the cluster secret pick the same
//! boundaries.
//!
//! Each block stores the count and the sum (mod 2^256) of its records' keyed hashes. An update
//! subtracts the old hash and adds the new one. XOR would make collisions too easy; see Bellare and
//! Micciancio, "A New Paradigm for Collision-Free Hashing" (1997).
//!
//! The tree doesn't store individual records. To sum part of a level 1 block, it asks the caller to
//! read them.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::element::LEVEL_MAX;
pub use super::element::{Element, ElementKey, LEAF_RECORDS, ShortId, Sum, Total, TreePlace};

/// A change to one key. At least one of `old` and `new` must be set.
#[derive(Clone, Debug)]
pub struct Delta<I = Element> {
    /// The changed key, never empty.
    pub key: Box<[u8]>,
    /// The previous item, or `None` for an insertion.
    pub old: Option<I>,
    /// The new item, or `None` for a removal.
    pub new: Option<I>,
}

/// The start key and sum of a block, possibly clipped to a range.
pub type BlockSum<S = Sum> = (Box<[u8]>, S);

type Blocks<S> = BTreeMap<Box<[u8]>, S>;

/// A tree of block sums.
///
/// Invariants:
/// - Every level has a block that starts at the empty key. The other blocks start at exactly the
///   stored keys of that level or higher.
/// - A boundary at one level is also a boundary at all lower levels. The top level has at least two
///   blocks.
/// - Each block is the sum of its children, and each level adds up to the root.
pub struct MerkleTree<S = Sum> {
    /// Index i contains the blocks of level i + 1.
    levels: Vec<Blocks<S>>,
    root: S,
    key: ElementKey,
}

/// Sums the records in `[from, to)`. If `to` is `None`, the range has no upper bound.
pub type ReadLeaf<'a, S, E> = dyn FnMut(&[u8], Option<&[u8]>) -> Result<S, E> + 'a;

impl<S: Total> MerkleTree<S> {
    /// Creates an empty tree.
    pub fn new(key: ElementKey) -> Self {
        Self { levels: Vec::new(), root: S::default(), key }
    }

    /// Appends a record. Call this in ascending key order to build a tree from a scan.
    ///
    /// # Panics
    /// Panics if the key is empty or not greater than the last boundary.
    pub fn append(&mut self, key: &[u8], item: &S::Item) {
        assert!(!key.is_empty(), "keys must not be empty");
        let mut sum = S::default();
        sum.add(item);
        self.append_block(key, &sum);
    }

    /// Appends a group of records that begins at `start` and contains no other boundary. The first
    /// block from [`Self::leaves`] begins at the empty key.
    ///
    /// # Panics
    /// Panics if `start` is not greater than the last boundary.
    pub fn append_block(&mut self, start: &[u8], sum: &S) {
        let own = if start.is_empty() { 0 } else { self.key.place(start).level };
        self.grow(own);
        self.root.add_all(sum);
        for (level, blocks) in (1..).zip(&mut self.levels) {
            let last = blocks.last_key_value().map(|(start, _)| &**start);
            assert!(last < Some(start), "keys must be appended in ascending order");
            if level <= own {
                blocks.insert(start.into(), *sum);
            } else if let Some(mut last) = blocks.last_entry() {
                last.get_mut().add_all(sum);
            }
        }
    }

    /// Iterates over the leaf blocks that start at or after `from`, in the form that
    /// [`Self::append_block`] accepts.
    pub fn leaves<'a>(
        &'a self,
        from: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a S)> + use<'a, S> {
        let is_one_block = self.levels.is_empty() && from.is_empty();
        let whole = if is_one_block { Some((&[][..], &self.root)) } else { None };
        let onward = (Bound::Included(from), Bound::Unbounded);
        let leaves = self.levels.first().map(|blocks| blocks.range::<[u8], _>(onward));
        leaves.into_iter().flatten().map(|(start, sum)| (&**start, sum)).chain(whole)
    }

    /// Returns the first key in `[from, to)` whose leaf block has a sum that `is_wanted`. That must hold
    /// for a block if it holds for any of its children, so that whole blocks can be skipped.
    pub fn seek<'a>(
        &'a self,
        from: &'a [u8],
        to: Option<&[u8]>,
        is_wanted: impl Fn(&S) -> bool,
    ) -> Option<&'a [u8]> {
        let may_have = is_wanted(&self.root) && to.is_none_or(|to| from < to);
        if may_have { Self::seek_in(&self.levels, from, to, &is_wanted) } else { None }
    }

    fn seek_in<'a>(
        levels: &'a [Blocks<S>],
        from: &'a [u8],
        to: Option<&[u8]>,
        is_wanted: &impl Fn(&S) -> bool,
    ) -> Option<&'a [u8]> {
        let Some((blocks, lower)) = levels.split_last() else { return Some(from) };
        let up_to = (Bound::Unbounded, Bound::Included(from));
        let (own, _) = blocks.range::<[u8], _>(up_to).next_back()?;
        let onward = blocks.range::<[u8], _>((Bound::Included(&**own), Bound::Unbounded));
        let onward = onward.map(|(start, sum)| (from.max(&**start), sum));
        let mut rest = onward.take_while(|(start, _)| to.is_none_or(|to| *start < to)).peekable();
        while let Some((start, sum)) = rest.next() {
            let end = rest.peek().map(|(next, _)| *next).or(to);
            if is_wanted(sum)
                && let Some(found) = Self::seek_in(lower, start, end, is_wanted)
            {
                return Some(found);
            }
        }
        None
    }

    /// Adds any missing levels up to `level`, each as a single block.
    fn grow(&mut self, level: u8) {
        while self.levels.len() < usize::from(level) {
            self.levels.push(BTreeMap::from([(Box::default(), self.root)]));
        }
    }

    /// Applies changes to distinct keys. `read_leaf` must already reflect them.
    ///
    /// # Errors
    /// Fails if a leaf cannot be read. The tree must then be rebuilt from a scan.
    ///
    /// # Panics
    /// Panics if a delta is empty, repeats a key, or contradicts the tree.
    pub fn apply<E>(
        &mut self,
        deltas: &[Delta<S::Item>],
        read_leaf: &mut ReadLeaf<'_, S, E>,
    ) -> Result<(), E> {
        let mut deltas: Vec<_> = deltas.iter().collect();
        deltas.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        assert!(deltas.is_sorted_by(|a, b| a.key < b.key), "duplicate key in deltas");
        // Update the sums first so that they match the records read during splits.
        self.change_sums(&deltas);
        for delta in deltas.iter().filter(|delta| delta.new.is_none()) {
            self.merge(&delta.key);
        }
        deltas.retain(|delta| delta.new.is_some());
        // Split in ascending order so that no record is read twice.
        let mut joined = deltas.iter().filter(|delta| delta.old.is_none());
        let split = joined.try_for_each(|delta| self.split(&delta.key, &deltas, read_leaf));
        while self.levels.last().is_some_and(|blocks| blocks.len() == 1) {
            self.levels.pop();
        }
        split
    }

    /// Updates the root and each key's block at every level. `deltas` must be sorted.
    fn change_sums(&mut self, deltas: &[&Delta<S::Item>]) {
        let change = |sum: &mut S, delta: &Delta<S::Item>| {
            if let Some(old) = &delta.old {
                sum.remove(old);
            }
            if let Some(new) = &delta.new {
                sum.add(new);
            }
        };
        for delta in deltas {
            assert!(!delta.key.is_empty(), "keys must not be empty");
            assert!(delta.old.is_some() || delta.new.is_some(), "a delta changes nothing");
            change(&mut self.root, delta);
        }
        for blocks in &mut self.levels {
            // Neighbouring keys share a lookup.
            let mut rest = deltas.iter().rev().peekable();
            while let Some(last) = rest.peek() {
                let (start, sum) = block_of(blocks, &last.key);
                while let Some(delta) = rest.next_if(|delta| *delta.key >= *start) {
                    change(sum, delta);
                }
            }
        }
    }

    /// Merges the blocks that start at the removed `key` into their left neighbours.
    #[expect(clippy::expect_used, reason = "a stored key starts a block at each of its levels")]
    fn merge(&mut self, key: &[u8]) {
        let level = usize::from(self.key.place(key).level);
        assert!(level <= self.levels.len(), "the removed key is not in the tree");
        for blocks in self.levels.iter_mut().take(level) {
            let rest = blocks.remove(key).expect("the removed key is not in the tree");
            block_of(blocks, key).1.add_all(&rest);
        }
    }

    /// Splits the blocks at the new `key` on each of its levels. `written` has the records that were
    /// just stored, in key order.
    fn split<E>(
        &mut self,
        key: &[u8],
        written: &[&Delta<S::Item>],
        read_leaf: &mut ReadLeaf<'_, S, E>,
    ) -> Result<(), E> {
        let level = self.key.place(key).level;
        self.grow(level);
        let index = |key: &[u8]| written.partition_point(|delta| *delta.key < *key);
        for level in 1..=level {
            let end = self.boundaries_inside(level, key, None).next().map_or(written.len(), index);
            let (start, whole) = block_of(self.blocks_of_mut(level), key);
            let first = index(start);
            let start = start.to_vec();
            let mut right = *whole;
            let mut left = S::default();
            if level == 1 && right.count() == (end - first) as u64 {
                // The whole leaf was just written, as during an initial sync, so skip the read.
                let before = written.iter().take(index(key)).skip(first);
                before.flat_map(|delta| &delta.new).for_each(|item| left.add(item));
            } else {
                // The level below is already split at `key`, so only level 1 reads records.
                left = self.sum_from(level - 1, &start, Some(key), read_leaf)?;
            }
            right.remove_all(&left);
            let blocks = self.blocks_of_mut(level);
            *block_of(blocks, key).1 = left;
            let twin = blocks.insert(key.into(), right);
            assert_eq!(twin, None, "the inserted key is already in the tree");
        }
        Ok(())
    }

    #[expect(clippy::expect_used, reason = "callers create the level first")]
    fn blocks_of_mut(&mut self, level: u8) -> &mut Blocks<S> {
        self.levels.get_mut(usize::from(level) - 1).expect("the level exists")
    }

    fn blocks_of(&self, level: u8) -> Option<&Blocks<S>> {
        self.levels.get(usize::from(level).checked_sub(1)?)
    }

    /// Iterates over the boundaries of `level` strictly inside the range, which may be inverted.
    fn boundaries_inside<'a>(
        &'a self,
        level: u8,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = &'a [u8]> + use<'a, S> {
        let blocks = self.blocks_of(level).filter(|_| to.is_none_or(|to| from < to));
        let bounds = (Bound::Excluded(from), to.map_or(Bound::Unbounded, Bound::Excluded));
        let inside = blocks.map(|blocks| blocks.range::<[u8], _>(bounds));
        inside.unwrap_or_default().map(|(start, _)| &**start)
    }

    /// Returns the sum of all records.
    pub fn root(&self) -> S {
        self.root
    }

    /// Returns the number of levels, which is 0 if no stored key is a boundary.
    pub fn height(&self) -> u8 {
        u8::try_from(self.levels.len()).unwrap_or(LEVEL_MAX)
    }

    /// Sums the records in `[from, to)`, reading at most the two leaves at its ends.
    ///
    /// # Errors
    /// Fails if a leaf cannot be read.
    pub fn sum<E>(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        read_leaf: &mut ReadLeaf<'_, S, E>,
    ) -> Result<S, E> {
        if from.is_empty() && to.is_none() {
            return Ok(self.root);
        }
        self.sum_from(self.height(), from, to, read_leaf)
    }

    /// Sums `[from, to)` using blocks at `level`, and lower levels for the partial blocks at each
    /// end.
    fn sum_from<E>(
        &self,
        level: u8,
        from: &[u8],
        to: Option<&[u8]>,
        read_leaf: &mut ReadLeaf<'_, S, E>,
    ) -> Result<S, E> {
        if to.is_some_and(|to| to <= from) {
            return Ok(S::default());
        }
        // Without this clamp, a level above the top would fall back to reading every record.
        let level = level.min(self.height());
        let Some(blocks) = self.blocks_of(level) else { return read_leaf(from, to) };
        let end = to.map_or(Bound::Unbounded, Bound::Excluded);
        let mut inside = blocks.range::<[u8], _>((Bound::Included(from), end)).peekable();
        let Some((first, _)) = inside.peek() else {
            return self.sum_from(level - 1, from, to, read_leaf);
        };
        let mut sum = self.sum_from(level - 1, from, Some(first), read_leaf)?;
        while let Some((start, block)) = inside.next() {
            let ends_inside = match (inside.peek(), to) {
                (Some(_), _) | (None, None) => true,
                (None, Some(to)) => blocks.contains_key(to),
            };
            if ends_inside {
                sum.add_all(block);
            } else {
                sum.add_all(&self.sum_from(level - 1, start, to, read_leaf)?);
            }
        }
        Ok(sum)
    }

    /// Splits `[from, to)` at the boundaries of `level`. The first subrange starts at `from`, and
    /// an empty range has no subranges.
    ///
    /// # Errors
    /// Fails if a leaf cannot be read.
    pub fn subranges<E>(
        &self,
        level: u8,
        from: &[u8],
        to: Option<&[u8]>,
        read_leaf: &mut ReadLeaf<'_, S, E>,
    ) -> Result<Vec<BlockSum<S>>, E> {
        if to.is_some_and(|to| to <= from) {
            return Ok(Vec::new());
        }
        if from.is_empty()
            && to.is_none()
            && let Some(blocks) = self.blocks_of(level)
        {
            return Ok(blocks.iter().map(|(start, sum)| (start.clone(), *sum)).collect());
        }
        let mut starts: Vec<&[u8]> = vec![from];
        starts.extend(self.boundaries_inside(level, from, to));
        let ends = starts.iter().skip(1).map(|start| Some(*start)).chain([to]);
        let mut subranges = Vec::with_capacity(starts.len());
        for (start, end) in starts.iter().zip(ends) {
            subranges.push(((*start).into(), self.sum_from(level, start, end, read_leaf)?));
        }
        Ok(subranges)
    }

    /// Counts the boundaries of `level` strictly inside the range, stopping at `most`.
    pub fn boundaries(&self, level: u8, from: &[u8], to: Option<&[u8]>, most: usize) -> usize {
        self.boundaries_inside(level, from, to).take(most).count()
    }

    /// Checks the invariants that don't require reading records. Runs in linear time.
    ///
    /// # Panics
    /// Panics if one is violated.
    pub fn check_invariants(&self) {
        assert!(self.levels.len() <= usize::from(LEVEL_MAX), "too many levels");
        assert!(self.levels.last().is_none_or(|top| top.len() > 1), "the top level has one block");
        let mut below: Option<&Blocks<S>> = None;
        for (level, blocks) in (1..).zip(&self.levels) {
            assert!(blocks.contains_key(&[][..]), "level {level} has no first block");
            for (start, sum) in blocks.iter().filter(|(start, _)| !start.is_empty()) {
                let is_boundary = self.key.place(start).level >= level;
                assert!(is_boundary, "a block at level {level} starts at a non-boundary key");
                assert!(sum.count() > 0, "a block at level {level} is empty");
            }
            if let Some(below) = below {
                check_inner_sums(level, blocks, below);
            }
            let mut total = S::default();
            for sum in blocks.values() {
                total.add_all(sum);
            }
            assert_eq!(total, self.root, "the blocks of level {level} do not add up to the root");
            below = Some(blocks);
        }
    }

    /// Compares this tree with one built from a full scan.
    ///
    /// # Panics
    /// Panics if they differ.
    pub fn check_against(&self, scanned: &Self) {
        assert_eq!(self.root, scanned.root, "the root is not the sum of the records");
        assert_eq!(self.height(), scanned.height(), "the tree has the wrong height");
        for (level, (mine, theirs)) in (1..).zip(self.levels.iter().zip(&scanned.levels)) {
            assert_eq!(mine, theirs, "the blocks at level {level} do not match the records");
        }
    }
}

/// Checks that each block at `level` is the sum of its children.
fn check_inner_sums<S: Total>(level: u8, blocks: &Blocks<S>, below: &Blocks<S>) {
    let nested = blocks.keys().all(|start| below.contains_key(start));
    assert!(nested, "level {level} cuts where the level below does not");
    let ends = blocks.keys().skip(1).map(|start| Bound::Excluded(&**start));
    for ((start, sum), end) in blocks.iter().zip(ends.chain([Bound::Unbounded])) {
        let mut inner = S::default();
        for (_, part) in below.range::<[u8], _>((Bound::Included(&**start), end)) {
            inner.add_all(part);
        }
        assert_eq!(*sum, inner, "a block of level {level} is not the sum of its parts");
    }
}

/// Returns the start and sum of the block that contains `key`.
#[expect(clippy::expect_used, reason = "each level has a block that starts at the empty key")]
fn block_of<'a, S>(blocks: &'a mut Blocks<S>, key: &[u8]) -> (&'a [u8], &'a mut S) {
    let up_to_key = (Bound::Unbounded, Bound::Included(key));
    let found = blocks.range_mut::<[u8], _>(up_to_key).next_back();
    found.map(|(start, sum)| (&**start, sum)).expect("a level has no first block")
}

#[cfg(test)]
mod tests {

    use proptest::prelude::*;

    use super::*;
    use crate::model::record::RecordHash;

    type Records = BTreeMap<Box<[u8]>, RecordHash>;

    fn element_key() -> ElementKey {
        ElementKey::with_level_bits(&[7; 32], 1)
    }

    fn empty_tree() -> MerkleTree {
        MerkleTree::new(element_key())
    }

    fn naive(held: &Records, from: &[u8], to: Option<&[u8]>) -> Sum {
        let key = element_key();
        let mut sum = Sum::default();
        for (k, hash) in held {
            if **k >= *from && to.is_none_or(|to| **k < *to) {
                sum.add(&key.element(k, hash));
            }
        }
        sum
    }

    fn build(held: &Records) -> MerkleTree {
        let mut tree = empty_tree();
        for (key, hash) in held {
            let element = tree.key.element(key, hash);
            tree.append(key, &element);
        }
        tree
    }

    /// Applies changes to the map and then to the tree, as the writer does. Removing a missing key
    /// is a no-op.
    fn write(tree: &mut MerkleTree, held: &mut Records, group: &[(u8, Option<u8>)]) {
        let mut deltas: BTreeMap<Box<[u8]>, Delta> = BTreeMap::new();
        for (key, value) in group {
            let key: Box<[u8]> = Box::from([b'k', *key]);
            let old = match value {
                Some(value) => held.insert(key.clone(), [*value; 32]),
                None => held.remove(&key),
            };
            let old = old.map(|old| tree.key.element(&key, &old));
            let new = value.map(|value| tree.key.element(&key, &[value; 32]));
            deltas.entry(key.clone()).or_insert(Delta { key, old, new }).new = new;
        }
        let mut deltas: Vec<_> = deltas.into_values().collect();
        deltas.retain(|delta| delta.old.is_some() || delta.new.is_some());
        let applied = tree.apply::<!>(&deltas, &mut |from, to| Ok(naive(held, from, to)));
        assert_eq!(applied, Ok(()));
    }

    type Group = Vec<(u8, Option<u8>)>;

    fn groups() -> impl Strategy<Value = Vec<Group>> {
        let write = (0..60_u8, proptest::option::weighted(0.6, 0..4_u8));
        proptest::collection::vec(proptest::collection::vec(write, 1..12), 1..20)
    }

    proptest! {
        #[test]
        fn every_range_has_the_sum_of_its_records(
            groups in groups(), from in 0..60_u8, to in proptest::option::of(0..60_u8)
        ) {
            let mut tree = empty_tree();
            let mut held = Records::new();
            for group in &groups {
                write(&mut tree, &mut held, group);
                tree.check_invariants();
            }
            let mut again = empty_tree();
            tree.leaves(&[]).for_each(|(start, sum)| again.append_block(start, sum));
            again.check_against(&tree);
            let from = [b'k', from];
            let to = to.map(|to| [b'k', to]);
            let to = to.as_ref().map(|to| &to[..]);
            let mut read = |from: &[u8], to: Option<&[u8]>| {
                assert_eq!(tree.boundaries(1, from, to, 1), 0, "a read spans more than one leaf");
                Ok::<_, !>(naive(&held, from, to))
            };
            prop_assert_eq!(tree.sum(&from, to, &mut read), Ok(naive(&held, &from, to)));
            for level in 1..=tree.height() + 1 {
                let subranges = tree.subranges(level, &from, to, &mut read).unwrap();
                let mut total = Sum::default();
                for (at, (start, sum)) in subranges.iter().enumerate() {
                    let end = subranges.get(at + 1).map(|(start, _)| &**start).or(to);
                    prop_assert_eq!(sum, &naive(&held, start, end));
                    total.add_all(sum);
                }
                prop_assert_eq!(total, naive(&held, &from, to));
            }
        }

        #[test]
        fn incremental_updates_match_a_full_scan(groups in groups()) {
            let mut tree = empty_tree();
            let mut held = Records::new();
            for group in &groups {
                write(&mut tree, &mut held, group);
                let rebuilt = build(&held);
                rebuilt.check_invariants();
                tree.check_against(&rebuilt);
            }
        }

        #[test]
        fn removing_all_records_empties_the_tree(groups in groups()) {
            let mut tree = empty_tree();
            let mut held = Records::new();
            for group in &groups {
                write(&mut tree, &mut held, group);
            }
            let all: Group = (0..60).map(|key| (key, None)).collect();
            write(&mut tree, &mut held, &all);
            prop_assert_eq!((tree.root(), tree.height()), (Sum::default(), 0));
        }
    }

    /// A tree of 60 records with at least three levels.
    fn sixty() -> MerkleTree {
        let mut tree = empty_tree();
        let mut held = Records::new();
        let group: Group = (0..60).map(|key| (key, Some(key))).collect();
        write(&mut tree, &mut held, &group);
        assert!(tree.height() >= 3);
        tree
    }

    #[test]
    #[should_panic(expected = "not the sum of its parts")]
    fn a_wrong_inner_sum_is_noticed_though_the_root_is_right() {
        let mut tree = sixty();
        let element = tree.key.element(b"k", &[0; 32]);
        let mut large = tree.levels[1].values_mut().filter(|sum| sum.count > 1);
        large.next().unwrap().add(&element);
        large.next().unwrap().remove(&element);
        tree.check_invariants();
    }

    #[test]
    #[should_panic(expected = "cuts where the level below does not")]
    fn a_boundary_that_the_level_below_lacks_is_noticed() {
        let mut tree = sixty();
        let start = tree.levels[1].keys().nth(1).unwrap().clone();
        let rest = tree.levels[0].remove(&start).unwrap();
        block_of(&mut tree.levels[0], &start).1.add_all(&rest);
        tree.check_invariants();
    }

    #[test]
    #[should_panic(expected = "do not match the records")]
    fn a_key_that_starts_no_block_is_noticed_by_a_scan() {
        let mut tree = sixty();
        let higher = tree.levels[1].clone();
        let start = tree.levels[0].keys().find(|start| !higher.contains_key(*start));
        let start = start.unwrap().clone();
        let rest = tree.levels[0].remove(&start).unwrap();
        block_of(&mut tree.levels[0], &start).1.add_all(&rest);
        tree.check_invariants();
        tree.check_against(&sixty());
    }

    fn apply_to_sixty(deltas: &[Delta]) {
        let _ = sixty().apply::<!>(deltas, &mut |_, _| Ok(Sum::default()));
    }

    #[test]
    #[should_panic(expected = "changes nothing")]
    fn a_delta_without_old_and_new_is_a_bug() {
        apply_to_sixty(&[Delta { key: (*b"k").into(), old: None, new: None }]);
    }

    #[test]
    #[should_panic(expected = "duplicate key in deltas")]
    fn two_deltas_of_one_key_are_a_bug() {
        let delta = Delta { key: (*b"k").into(), old: None, new: Some(Element([0; 32])) };
        apply_to_sixty(&[delta.clone(), delta]);
    }

    #[test]
    #[should_panic(expected = "already in the tree")]
    fn inserting_a_boundary_twice_panics() {
        let mut tree = sixty();
        let key = tree.levels[0].keys().nth(1).unwrap().clone();
        let new = Some(tree.key.element(&key, &[9; 32]));
        let _ = tree.apply::<!>(&[Delta { key, old: None, new }], &mut |_, _| Ok(Sum::default()));
    }

    #[test]
    #[should_panic(expected = "element count out of range")]
    fn removing_a_record_from_an_empty_tree_panics() {
        let mut tree = empty_tree();
        let old = Some(Element([1; 32]));
        let delta = Delta { key: (*b"k").into(), old, new: None };
        let _ = tree.apply::<!>(&[delta], &mut |_, _| Ok(Sum::default()));
    }

    #[test]
    fn sums_carry_over_all_words() {
        let mut sum = Sum::default();
        let one = Element([0xff; 32]);
        sum.add(&one);
        sum.add(&one);
        assert_eq!(sum.words, [u64::MAX - 1, u64::MAX, u64::MAX, u64::MAX]);
        sum.remove(&one);
        sum.remove(&one);
        assert_eq!(sum, Sum::default());
    }

    #[test]
    fn the_hashes_are_pinned() {
        let key = ElementKey::new(&[1; 32]);
        let element = key.element(b"app/x", &[2; 32]);
        let place = key.place(b"app/x");
        let mut sum = Sum::default();
        sum.add(&element);
        let pinned = format!(
            "{:02x?} {} {} {}",
            element.short(),
            place.level,
            place.short,
            blake3::Hash::from(sum.fingerprint()).to_hex()
        );
        assert_eq!(pinned, GOLDEN, "this change breaks compatibility between releases");
    }

    const GOLDEN: &str = "[ba, 1b, 07, 11, ac, e2, 27, 42] 0 2435952179 \
        29aefcd96e290f1300ae9fc3f86234002afd7d885268a7cbeb60ccad3d876130";

    #[test]
    fn a_seek_finds_what_a_walk_over_the_leaves_does_and_skips_most_of_them() {
        let key = ElementKey::new(&[1; 32]);
        let name = |number: u32| format!("{number:06}").into_bytes();
        let mut tree = MerkleTree::<Sum>::new(key.clone());
        for number in 0..50_000 {
            // A sum of 1,000 stands for a live record.
            let mut sum = Sum::default();
            sum.add(&key.element(&name(number), &[0; 32]));
            sum.count = if [7, 30_000, 30_900].contains(&number) { 1000 } else { 0 };
            tree.append_block(&name(number), &sum);
        }
        let leaves: Vec<_> = tree.leaves(&[]).collect();
        for (from, to) in [0, 5000, 30_000, 30_500, 40_000].into_iter().flat_map(|from| {
            [None, Some(from), Some(20_000), Some(30_901)].map(|to| (name(from), to.map(name)))
        }) {
            let own = leaves.partition_point(|(start, _)| *start <= &from[..]) - 1;
            let wanted = leaves[own..].iter().find(|(_, sum)| sum.count > 0);
            let expected = wanted.map(|(start, _)| (&from[..]).max(*start));
            let expected = expected.filter(|found| to.as_deref().is_none_or(|to| *found < to));
            let looks = std::cell::Cell::new(0);
            let is_wanted = |sum: &Sum| {
                looks.set(looks.get() + 1);
                sum.count > 0
            };
            assert_eq!(tree.seek(&from, to.as_deref(), is_wanted), expected);
            assert!(looks.get() < leaves.len() / 4, "{looks:?} of {}", leaves.len());
        }
    }
}
