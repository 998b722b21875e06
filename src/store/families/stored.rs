//! The stored form of a record, used by both `records` and `history`: its header, local marks, and
//! the value or its location.

use std::ops::Range;

use bincode::de::{BorrowDecode, BorrowDecoder};
use bincode::error::DecodeError;
use bytes::Bytes;

use super::codec::{DECODE_BYTES_MAX, FORMAT, encode_native};
use super::header::{take, timestamp};
use crate::model::record::RecordHash;
use crate::model::{Content, Header, Timestamp};
use crate::proto::wire::record_bytes;
use crate::store::StorageError;

/// Identifies a large value within its key. This is the hash of the record that first stored it,
/// unless that name was already taken. A touch keeps the name.
pub type ValueName = RecordHash;

/// A summary of the touches applied to a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Touched {
    /// The number of touches.
    pub times: u64,
    /// When the value was originally written.
    pub written_at: Timestamp,
}

/// Where a record's value is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Directly after the header. Empty for a tombstone.
    Inline(Bytes),
    /// In the `values` family, under this name.
    Apart(ValueName),
}

/// Local flags on a record. They are neither hashed nor replicated.
#[expect(clippy::struct_excessive_bools, reason = "independent flags, stored as one byte")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// It replaced a record with the same timestamp on this node.
    pub displaced_twin: bool,
    /// Its uuid may have been chosen by a client. Always set on records from peers.
    pub named: bool,
    /// It was written by a local transaction.
    pub in_txn: bool,
    /// It lost a merge and was reported. Only set on revisions.
    pub superseded: bool,
    /// The feed has announced its expiry. Reads ignore this flag and check the clock.
    pub expired: bool,
    /// It was written before a peer confirmed the local clock, so it did not raise *high*.
    pub unconfirmed: bool,
}

impl Marks {
    fn bits(self) -> u8 {
        let all = [
            self.displaced_twin,
            self.named,
            self.in_txn,
            self.superseded,
            self.expired,
            self.unconfirmed,
        ];
        (0..).zip(all).map(|(place, mark)| u8::from(mark) << place).sum()
    }

    fn of_bits(bits: u8) -> Option<Self> {
        let mark = |place: u8| bits >> place & 1 != 0;
        let [displaced_twin, named, in_txn, superseded, expired, unconfirmed] =
            [0, 1, 2, 3, 4, 5].map(mark);
        (bits < 64).then_some(Self {
            displaced_twin,
            named,
            in_txn,
            superseded,
            expired,
            unconfirmed,
        })
    }
}

/// A current record or an earlier revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The replicated header.
    pub header: Header,
    /// The hash of the header.
    pub hash: RecordHash,
    /// Local flags.
    pub marks: Marks,
    /// The numbers of the key's earlier revisions, as `[first, next)`. Only valid on the current
    /// record.
    pub revisions: (u64, u64),
    /// Set if the value's lifetime has been changed by a touch.
    pub touched: Option<Touched>,
    /// The value.
    pub body: Body,
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<DECODE_BYTES_MAX>()
}

impl Stored {
    /// Creates a record with no marks or history.
    #[must_use]
    pub fn new(header: Header, body: Body) -> Self {
        let (hash, marks) = (header.hash(), Marks::default());
        Self { header, hash, marks, revisions: (0, 0), touched: None, body }
    }

    /// Encodes the format byte, the metadata and any inline value.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (is_apart, name, inline): (_, _, &[u8]) = match &self.body {
            Body::Inline(bytes) => (false, None, bytes),
            // The name usually equals the hash and can be omitted.
            Body::Apart(name) => (true, (*name != self.hash).then_some(name), &[]),
        };
        let touched = self.touched.map(|touched| (touched.times, touched.written_at.micros()));
        let fields =
            (self.hash, self.marks.bits(), is_apart, self.revisions, &self.header, touched, name);
        let mut bytes = encode_native(&fields, 256 + inline.len());
        bytes.extend_from_slice(inline);
        Bytes::from(bytes)
    }

    /// Decodes an entry. `key` is only used in errors.
    ///
    /// # Errors
    /// Returns [`StorageError::Damaged`] if the bytes are malformed.
    pub fn decode_for(key: &[u8], bytes: &Bytes) -> Result<Self, StorageError> {
        let (mut stored, used) = decode_metadata(key, bytes)?;
        if let Body::Inline(value) = &mut stored.body {
            *value = bytes.slice(used..);
        }
        Ok(stored)
    }

    pub(in crate::store) fn inline(&self) -> Option<&[u8]> {
        match &self.body {
            Body::Inline(value) => Some(value),
            Body::Apart(_) => None,
        }
    }

    pub(super) fn revision_numbers(&self) -> Range<u64> {
        self.revisions.0..self.revisions.1
    }

    pub(super) fn revision_count(&self) -> u64 {
        self.revisions.1 - self.revisions.0
    }

    /// When the value was written, ignoring later touches.
    #[must_use]
    pub fn written_at(&self) -> Timestamp {
        self.touched.map_or(self.header.version.timestamp, |touched| touched.written_at)
    }

    /// Whether there is a value to read at `now`.
    #[must_use]
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.header.is_live(now)
    }

    /// Whether it is a tombstone, or marked as expired.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.marks.expired || self.header.content == Content::Tombstone
    }

    /// The size that counts towards `storage.dead_bytes_max`.
    #[must_use]
    pub fn dead_bytes(&self, key: &[u8]) -> u64 {
        if self.is_dead() { record_bytes(key.len(), self.header.content.size()) as u64 } else { 0 }
    }
}

/// A revision or touch count this high can only come from corruption.
const COUNTED_MAX: u64 = 1 << 62;

/// Decodes the metadata only. An inline value is left empty for [`Stored::decode_for`] to fill in.
impl<'de, C> BorrowDecode<'de, C> for Stored {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(
        from: &mut D,
    ) -> Result<Self, DecodeError> {
        let hash = take(from)?;
        let marks = Marks::of_bits(take(from)?).ok_or(DecodeError::Other("unknown marks"))?;
        let (is_apart, first, next): (bool, u64, u64) = take(from)?;
        let header = take(from)?;
        let touched = match take(from)? {
            Some(times) => Some(Touched { times, written_at: timestamp(from)? }),
            None => None,
        };
        if first > next || next.max(touched.map_or(0, |touched| touched.times)) >= COUNTED_MAX {
            return Err(DecodeError::Other("invalid revision or touch count"));
        }
        let name = take::<Option<ValueName>, _>(from)?.unwrap_or(hash);
        let body = if is_apart { Body::Apart(name) } else { Body::Inline(Bytes::new()) };
        Ok(Self { header, hash, marks, revisions: (first, next), touched, body })
    }
}

/// Returns the metadata and the offset of the inline value.
fn decode_metadata(key: &[u8], bytes: &[u8]) -> Result<(Stored, usize), StorageError> {
    let damaged = |problem| StorageError::damaged(&String::from_utf8_lossy(key), problem);
    match bytes.first() {
        Some(&FORMAT) => bincode::borrow_decode_from_slice::<(u8, Stored), _>(bytes, config())
            .map(|((_, stored), used)| (stored, used))
            .map_err(|error| damaged(error.to_string())),
        format => Err(damaged(format!("unknown format {format:?}"))),
    }
}

/// A record without its value, as needed for digests, counts and listings.
pub struct Summary {
    /// The replicated header.
    pub header: Header,
    /// The hash of the header.
    pub hash: RecordHash,
    /// See [`Stored::is_dead`].
    pub is_dead: bool,
}

/// Decodes an entry of `records` without its value.
///
/// # Errors
/// Returns [`StorageError::Damaged`] if the bytes are malformed.
pub fn decode_summary(key: &[u8], bytes: &[u8]) -> Result<Summary, StorageError> {
    let (stored, _) = decode_metadata(key, bytes)?;
    Ok(Summary { is_dead: stored.is_dead(), header: stored.header, hash: stored.hash })
}

/// Whether `value` has the size and hash given in `content`.
pub fn matches_content(content: &Content, value: &[u8]) -> bool {
    match content {
        Content::Tombstone => value.is_empty(),
        Content::Value { size, hash, .. } => {
            *size == value.len() as u64 && blake3::hash(value) == *hash
        }
    }
}
