//! The store interface, limits and errors shared by both sides of a sync session.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use crate::model::member::StoreSummary;
use crate::model::{Header, Key, KeyError, Record};
use crate::proto::list::LIST_ITEMS_MAX;
use crate::proto::merkle::{BlockSum, ShortId, Sum, TreePlace};
use crate::proto::sketch::Sketch;
use crate::proto::wire::{self, HeaderOnly, Range, WireError};

/// The next action for the side of a session that sends messages of type `M`.
#[derive(Debug)]
pub enum Step<M> {
    /// Send this message.
    Send(M),
    /// Merge these records.
    Apply(Vec<(Key, Record)>),
    /// Merge these headers.
    ApplyHeaders(Vec<HeaderOnly>),
    /// The comparison is complete. Contains the peer's final summary.
    Done(StoreSummary),
}

/// A record in a listing.
#[derive(Clone, Copy, Debug)]
pub struct ListedRecord<'a> {
    /// The raw key.
    pub key: &'a [u8],
    /// Identifies this version of the record.
    pub id: ShortId,
    /// The size of its value, in bytes.
    pub bytes: u64,
}

/// Read access to a store during a session.
///
/// The store may change between calls. A session still delivers every record that existed when it
/// started, or that record's replacement.
///
/// Ranges are `[from, to)` over raw keys, with `None` meaning no upper bound. Implementations must
/// treat an inverted range as empty, because ranges come from peers.
pub trait Replica {
    /// The error returned when a read fails.
    type Error: std::error::Error;
    /// Returns the sum of all records.
    fn root(&self) -> Sum;
    /// Computes a key's place in the tree. The key doesn't have to be stored.
    fn place(&self, key: &[u8]) -> TreePlace;
    /// Returns the number of levels, which is 0 if no stored key is a boundary.
    fn height(&self) -> u8;
    /// Counts the boundaries of `level` strictly inside the range, stopping at `most`.
    fn boundaries(&self, level: u8, from: &[u8], to: Option<&[u8]>, most: usize) -> usize;
    /// Returns the sum of a range.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn sum(&self, from: &[u8], to: Option<&[u8]>) -> Result<Sum, Self::Error>;
    /// Splits a range at the boundaries of `level`, in key order.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn subranges(
        &self,
        level: u8,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Vec<BlockSum>, Self::Error>;
    /// Visits the records in a range in key order until `visit` breaks.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn list(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(ListedRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), Self::Error>;
    /// Passes the first records of a range to `take`, for as long as it accepts them and they are
    /// cheaper to read this way than by key. Returns where the rest of the range starts, if
    /// anything is left.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn read_ahead(
        &self,
        from: &[u8],
        _to: Option<&[u8]>,
        _take: &mut dyn FnMut(Key, Record) -> bool,
    ) -> Result<Option<Vec<u8>>, Self::Error> {
        Ok(Some(from.to_vec()))
    }
    /// Returns the record for `key`, even if it is a tombstone or has expired.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn record(&self, key: &Key) -> Result<Option<Record>, Self::Error>;
    /// Returns the header for `key` if its value is at least `bytes_min` bytes long. Doesn't read
    /// the value.
    ///
    /// # Errors
    /// Fails if the store cannot be read.
    fn header_only(&self, key: &Key, bytes_min: u64) -> Result<Option<Header>, Self::Error>;
    /// Computes the short id that [`Replica::list`] would report for this record.
    fn id(&self, key: &Key, header: &Header) -> ShortId;
}

/// Batch sizes and thresholds for one side of a session. The two sides don't have to agree.
#[derive(Clone, Copy, Debug)]
pub struct SessionLimits {
    /// A range of at most this many records is listed instead of cut.
    pub listed_max: u64,
    /// The maximum number of blocks per cut. Must be at least 1.
    pub children_max: usize,
    /// The maximum number of ranges per request. Must be between 1 and the standard value, which
    /// responders enforce.
    pub ranges_max: usize,
    /// The maximum number of short ids per range in a request. Must be at least 1.
    pub ids_max: usize,
    /// The maximum size of the records in a frame. A single record may exceed it.
    pub records_bytes_max: usize,
    /// Values of this size or larger are left out, and only their headers are sent. The peer may
    /// already have them, and if not, it fetches them in chunks after the small records.
    pub header_only_bytes_min: u64,
    /// The minimum record count for using sketches. Below it, cutting is just as cheap.
    pub sketched_min: u64,
    /// The maximum number of records per sketch. Both sides keep these keys in memory for one
    /// round.
    pub sketched_max: u64,
    /// Sketching starts at the lowest level with at most this many blocks.
    pub blocks_max: usize,
}

impl SessionLimits {
    /// The limits used in production.
    pub const STANDARD: Self = Self {
        listed_max: 24,
        children_max: 64,
        ranges_max: 256,
        ids_max: 4096,
        records_bytes_max: 1 << 20,
        header_only_bytes_min: 16 << 10,
        sketched_min: 1000,
        sketched_max: 1 << 17,
        blocks_max: 1 << 12,
    };

    /// Returns how much of a frame a header counts for. It is more than its size, so that a brief
    /// contact is not spent on headers alone.
    pub(super) fn header_only_bytes(&self, key_bytes: usize) -> usize {
        let value_bytes = self.header_only_bytes_min.min(Self::STANDARD.header_only_bytes_min) / 4;
        wire::record_bytes(key_bytes, value_bytes)
    }

    /// Returns the block limit for dropping to a lower level when too many blocks differ.
    pub(super) fn finer_blocks_max(&self) -> usize {
        self.blocks_max.saturating_mul(64)
    }

    /// Checks that these limits guarantee progress and are acceptable to peers.
    ///
    /// # Panics
    /// Panics if a limit is out of range.
    pub fn check_invariants(&self) {
        assert!(self.children_max > 0, "children_max must be positive");
        let ranges = 1..=Self::STANDARD.ranges_max;
        assert!(ranges.contains(&self.ranges_max), "ranges_max is out of range");
        assert!((1..=LIST_ITEMS_MAX).contains(&self.ids_max), "an id limit is out of range");
        let listed = usize::try_from(self.listed_max);
        assert!(listed.is_ok_and(|n| n <= LIST_ITEMS_MAX), "an id limit is out of range");
        assert!(self.blocks_max > 0, "blocks_max must be positive");
    }
}

/// The reason a session ended early. Records that were already merged are kept.
#[derive(Debug, thiserror::Error)]
pub enum SessionError<E> {
    /// This node's store cannot be read.
    #[error("cannot read the store: {0}")]
    Store(E),
    /// Another session would move the same records. Try again later.
    #[error("another session is under way")]
    Busy,
    /// The peer sent its records but is not accepting any. Try again later.
    #[error("the peer is not accepting records: {0}")]
    Paused(String),
    /// The peer reported an error.
    #[error("the peer gave up: {0}")]
    Peer(String),
    /// The peer violated the protocol.
    #[error("malformed: {0}")]
    Malformed(String),
}

impl<E> SessionError<E> {
    /// Returns the error for a message that is not valid at this point in the session.
    pub fn unexpected() -> Self {
        Self::Malformed("unexpected message".to_owned())
    }
}

impl<E> From<KeyError> for SessionError<E> {
    fn from(error: KeyError) -> Self {
        Self::Malformed(error.to_string())
    }
}

pub(super) type Fallible<T, R> = Result<T, SessionError<<R as Replica>::Error>>;

impl<E> From<WireError> for SessionError<E> {
    fn from(error: WireError) -> Self {
        Self::Malformed(error.0)
    }
}

/// Computes an id for each block from its start, end and sum. If both sides have the same id, they
/// agree on that entire range.
pub(super) fn block_ids(blocks: &[BlockSum]) -> Vec<ShortId> {
    let ends = blocks.iter().skip(1).map(|(start, _)| &**start).chain([&[][..]]);
    blocks.iter().zip(ends).map(|((start, sum), end)| sum.id_between(start, end)).collect()
}

pub(super) fn sketch_of<'a>(ids: impl IntoIterator<Item = &'a ShortId>, symbols: usize) -> Sketch {
    let mut sketch = Sketch::new(symbols);
    ids.into_iter().for_each(|id| sketch.add(*id));
    sketch
}

/// A snapshot of the keys and short ids in some ranges, in key order.
#[derive(Clone, Debug, Default)]
pub(super) struct ListedRecords(Vec<(Box<[u8]>, ShortId)>);

impl ListedRecords {
    pub(super) fn read<R: Replica>(replica: &R, ranges: &[Range]) -> Result<Self, R::Error> {
        let mut all = Vec::new();
        for Range { from, to } in ranges {
            replica.list(from, to.as_deref(), &mut |listed| {
                all.push((listed.key.into(), listed.id));
                ControlFlow::Continue(())
            })?;
        }
        Ok(Self(all))
    }

    pub(super) fn sketch(&self, symbols: usize) -> Sketch {
        sketch_of(self.0.iter().map(|(_, id)| id), symbols)
    }

    /// Looks up the keys for `ids`, in key order. Returns `None` if any id is unknown.
    pub(super) fn keys(&self, ids: &BTreeSet<ShortId>) -> Option<Vec<Key>> {
        let found = self.0.iter().filter(|(_, id)| ids.contains(id));
        let keys: Vec<Key> = found.filter_map(|(key, _)| Key::from_bytes(key).ok()).collect();
        (keys.len() == ids.len()).then_some(keys)
    }
}
