//! The sums of the Merkle tree, and the spans of adjacent leaves in which they are saved.
//!
//! | key | value |
//! |---|---|
//! | the start of a span | the sum and end of each leaf in it, and a checksum |

use std::ops::ControlFlow;

use super::check::{REPAIR, Verifier};
use super::codec;
use super::codec::DECODE_BYTES_MAX;
use super::records::{KeyBounds, visit_headers};
use super::stored::Summary;
use crate::engine::{Engine, Family, StorageError};
use kvs_core::proto::merkle::{BlockSum, Element, ElementKey, ShortId, Sum, Total};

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

/// Sums the records of a range into blocks for `MerkleTree::append_block`.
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

pub(crate) type Boundary = Box<[u8]>;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub end: Option<Boundary>,
    pub records: u64,
}

impl Span {
    /// Whether the span's records add up to the first of `leaves`.
    pub(crate) fn matches(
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

/// A leaf's two sums and its end. The sum of live records is omitted if all of them are live.
pub(crate) type StoredLeaf<K> = (Sum, Option<Sum>, Option<K>);

pub(crate) fn checksum(key: &ElementKey, start: &[u8], body: &[u8]) -> ShortId {
    key.element(start, blake3::hash(body).as_bytes()).short()
}

pub(crate) fn decode(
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

/// Checks every span that a start would use against the records.
pub(crate) fn verify(check: &mut Verifier<'_>) -> Result<(), StorageError> {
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
