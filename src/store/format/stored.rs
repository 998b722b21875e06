//! The stored form of a record, used by both `records` and `history`: its header, local flags, and
//! the value or its location.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::codec::{FORMAT, Reader, put_number, put_timestamp};
use super::header;
use crate::engine::StorageError;
use crate::types::Entry;
use kvs_core::model::{Content, Header, SiteNumber, Timestamp};
use kvs_core::proto::wire::record_bytes;

/// Identifies a large value within its key. A touch keeps the name.
pub type ValueName = [u8; 8];

/// The name that a record gives its value, unless that is already taken.
pub fn value_name(header: &Header) -> ValueName {
    header.hash().first_chunk().copied().unwrap_or_default()
}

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
#[expect(clippy::struct_excessive_bools, reason = "independent flags, stored as bits")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LocalFlags {
    /// It replaced a record with the same timestamp on this node.
    pub replaced_same_timestamp: bool,
    /// Its uuid may have been chosen by a client. Always set on records from peers.
    pub named: bool,
    /// It was written by a local transaction.
    pub in_txn: bool,
    /// It lost a merge and was reported. Only set on revisions.
    pub superseded: bool,
    /// The feed has announced its expiry. Reads ignore this flag and check the clock.
    pub expired: bool,
    /// It was written before a peer confirmed the local clock, so it did not raise the high-water
    /// mark.
    pub unconfirmed: bool,
    /// Its lifetime was set while the clock was behind, so correcting the clock cuts it short.
    pub ends_early: bool,
    /// The timestamp of the write that set its lifetime, if this one only kept it. Omitted if the
    /// record can never be restamped.
    pub lifetime_set_at: Option<Timestamp>,
    /// How long the process that wrote it had been running. Only set if it is unconfirmed.
    pub written_after: Option<Duration>,
    /// The uptime of that process at which its lifetime ends, if that process set it.
    pub ends_after: Option<Duration>,
    /// Set if it counts against a site's quota.
    pub charge: Option<Charge>,
}

/// Who pays for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charge {
    /// The site.
    pub payer: SiteNumber,
    /// The size of the key's earlier revisions.
    pub history_bytes: u64,
}

impl LocalFlags {
    fn bits(self) -> u8 {
        let all = [
            self.replaced_same_timestamp,
            self.named,
            self.in_txn,
            self.superseded,
            self.expired,
            self.unconfirmed,
        ];
        (0..).zip(all).map(|(place, flag)| u8::from(flag) << place).sum()
    }

    fn of_bits(bits: u8) -> Self {
        let [replaced_same_timestamp, named, in_txn, superseded, expired, unconfirmed] =
            [0, 1, 2, 3, 4, 5].map(|place: u8| bits >> place & 1 != 0);
        Self {
            replaced_same_timestamp,
            named,
            in_txn,
            superseded,
            expired,
            unconfirmed,
            ..Self::default()
        }
    }
}

/// Describes the history of a key, which is a ring of revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Revisions {
    /// The number that the next revision will get.
    pub next: u64,
    /// How many revisions there are.
    pub count: u8,
    /// The size of the ring.
    pub slots: u8,
    /// How many of the oldest revisions may have a large value. The others can be dropped unread.
    pub large: u8,
}

impl Revisions {
    pub(crate) fn numbers(self) -> Range<u64> {
        self.next - u64::from(self.count)..self.next
    }

    fn is_valid(self) -> bool {
        (self.large..=self.slots).contains(&self.count)
            && (u64::from(self.count)..COUNTED_MAX).contains(&self.next)
    }
}

/// A current record or an earlier revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The replicated header.
    pub header: Header,
    /// Local flags.
    pub flags: LocalFlags,
    /// The key's earlier revisions. If this record is itself a revision, `next` is its number.
    pub revisions: Revisions,
    /// Set if the value's lifetime has been changed by a touch.
    pub touched: Option<Touched>,
    /// The value.
    pub body: Body,
}

/// These share a byte with the local flags.
const TOUCHED: u8 = 1 << 6;
const APART: u8 = 1 << 7;
/// These share a byte with the format, because the other byte is full.
const CHARGED: u8 = 1 << 3;
const WRITTEN_AFTER: u8 = 1 << 4;
const ENDS_AFTER: u8 = 1 << 5;
const ENDS_EARLY: u8 = 1 << 6;
const LIFETIME_SET_AT: u8 = 1 << 7;
/// The encoded size of a typical record without its value.
const METADATA_BYTES: usize = 120;

impl Stored {
    /// Creates a record with no flags or history.
    pub fn new(header: Header, body: Body) -> Self {
        Self {
            header,
            flags: LocalFlags::default(),
            revisions: Revisions::default(),
            touched: None,
            body,
        }
    }

    /// Encodes the format byte, the metadata and any inline value.
    pub fn encode(&self) -> Bytes {
        let (apart, body): (_, &[u8]) = match &self.body {
            Body::Inline(value) => (0, value),
            Body::Apart(name) => (APART, name),
        };
        let bits = self.flags.bits() | apart | self.touched.map_or(0, |_| TOUCHED);
        let format = FORMAT
            + CHARGED * u8::from(self.flags.charge.is_some())
            + WRITTEN_AFTER * u8::from(self.flags.written_after.is_some())
            + ENDS_AFTER * u8::from(self.flags.ends_after.is_some())
            + ENDS_EARLY * u8::from(self.flags.ends_early)
            + LIFETIME_SET_AT * u8::from(self.flags.lifetime_set_at.is_some());
        let Revisions { next, count, slots, large } = self.revisions;
        let mut bytes = Vec::with_capacity(METADATA_BYTES + body.len());
        bytes.extend_from_slice(&[format, bits, count, slots, large]);
        put_number(&mut bytes, next);
        header::encode(&mut bytes, &self.header, None);
        if let Some(Touched { times, written_at }) = self.touched {
            put_number(&mut bytes, times);
            put_timestamp(&mut bytes, written_at);
        }
        if let Some(at) = self.flags.lifetime_set_at {
            put_timestamp(&mut bytes, at);
        }
        for uptime in [self.flags.written_after, self.flags.ends_after].into_iter().flatten() {
            put_number(&mut bytes, Timestamp::ZERO.plus(uptime).micros());
        }
        if let Some(Charge { payer, history_bytes }) = self.flags.charge {
            put_number(&mut bytes, payer.get());
            put_number(&mut bytes, history_bytes);
        }
        // The cache keeps this buffer, and counts only its length.
        bytes.reserve_exact(body.len());
        bytes.extend_from_slice(body);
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

    /// Like [`Self::decode_for`], for the bytes of a scan. Copies only the value.
    pub(crate) fn decode_scanned(key: &[u8], bytes: &[u8]) -> Result<Self, StorageError> {
        let (mut stored, used) = decode_metadata(key, bytes)?;
        if let Body::Inline(value) = &mut stored.body {
            *value = Bytes::copy_from_slice(bytes.split_at(used).1);
        }
        Ok(stored)
    }

    pub(crate) fn inline(&self) -> Option<&[u8]> {
        match &self.body {
            Body::Inline(value) => Some(value),
            Body::Apart(_) => None,
        }
    }

    /// When the value was written, ignoring later touches.
    pub fn written_at(&self) -> Timestamp {
        self.touched.map_or(self.header.version.timestamp, |touched| touched.written_at)
    }

    /// The timestamp of the write that set the value's lifetime, as far as restamping needs it.
    pub fn lifetime_set_at(&self) -> Timestamp {
        self.flags.lifetime_set_at.unwrap_or(self.header.version.timestamp)
    }

    /// Whether there is a value to read at `now`.
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.header.is_live(now)
    }

    /// Whether it is a tombstone, or marked as expired.
    pub fn is_dead(&self) -> bool {
        self.flags.expired || self.header.content == Content::Tombstone
    }

    /// The size that counts towards `storage.dead_bytes_max`.
    pub fn dead_bytes(&self, key: &[u8]) -> u64 {
        if self.is_dead() { record_bytes(key.len(), self.header.content.size()) as u64 } else { 0 }
    }

    /// Whether its timestamp may still be corrected. It has then never left this node, and must
    /// not.
    pub(crate) fn may_be_restamped(&self, high_water: Timestamp) -> bool {
        self.flags.unconfirmed && self.header.version.timestamp > high_water
    }

    /// Includes the bytes only if they are stored inline.
    pub(crate) fn into_entry(self) -> Entry {
        let body = match self.body {
            Body::Inline(body) => Some(body),
            Body::Apart(_) => None,
        };
        Entry { header: self.header, body }
    }

    /// The site that pays for this record, if any.
    pub(crate) fn payer(&self) -> Option<SiteNumber> {
        self.flags.charge.map(|charge| charge.payer)
    }
}

/// A revision or touch count this high can only come from corruption.
const COUNTED_MAX: u64 = 1 << 62;

/// Reads the metadata only. An inline value is left empty for [`Stored::decode_for`] to fill in.
fn read_metadata(from: &mut Reader<'_>) -> Option<Stored> {
    let [format, bits, count, slots, large] = from.array()?;
    if format & !(CHARGED | WRITTEN_AFTER | ENDS_AFTER | ENDS_EARLY | LIFETIME_SET_AT) != FORMAT {
        return None;
    }
    let revisions = Revisions { next: from.number()?, count, slots, large };
    let header = header::decode(from, None)?;
    let mut touched = None;
    if bits & TOUCHED != 0 {
        let times = from.number().filter(|times| *times < COUNTED_MAX)?;
        touched = Some(Touched { times, written_at: from.timestamp()? });
    }
    let mut flags =
        LocalFlags { ends_early: format & ENDS_EARLY != 0, ..LocalFlags::of_bits(bits) };
    if format & LIFETIME_SET_AT != 0 {
        flags.lifetime_set_at = Some(from.timestamp()?);
    }
    if format & WRITTEN_AFTER != 0 {
        flags.written_after = Some(read_uptime(from)?);
    }
    if format & ENDS_AFTER != 0 {
        flags.ends_after = Some(read_uptime(from)?);
    }
    if format & CHARGED != 0 {
        let payer = SiteNumber::new(from.number()?)?;
        flags.charge = Some(Charge { payer, history_bytes: from.number()? });
    }
    let body =
        if bits & APART == 0 { Body::Inline(Bytes::new()) } else { Body::Apart(from.array()?) };
    if !revisions.is_valid() {
        return None;
    }
    Some(Stored { header, flags, revisions, touched, body })
}

fn read_uptime(from: &mut Reader<'_>) -> Option<Duration> {
    Some(Timestamp::new(from.number()?).ok()?.since(Timestamp::ZERO))
}

/// Returns the metadata and the offset of the inline value.
fn decode_metadata(key: &[u8], bytes: &[u8]) -> Result<(Stored, usize), StorageError> {
    let mut from = Reader(bytes);
    let stored = read_metadata(&mut from)
        .ok_or_else(|| StorageError::damaged(&String::from_utf8_lossy(key), "malformed header"))?;
    Ok((stored, bytes.len() - from.0.len()))
}

/// A record without its value, as needed for Merkle trees, counts and listings.
pub struct Summary {
    /// The replicated header.
    pub header: Header,
    /// See [`Stored::is_dead`].
    pub is_dead: bool,
    /// Local flags.
    pub flags: LocalFlags,
}

/// Decodes an entry of `records` without its value.
///
/// # Errors
/// Returns [`StorageError::Damaged`] if the bytes are malformed.
pub fn decode_summary(key: &[u8], bytes: &[u8]) -> Result<Summary, StorageError> {
    let (stored, _) = decode_metadata(key, bytes)?;
    Ok(Summary { is_dead: stored.is_dead(), flags: stored.flags, header: stored.header })
}

/// Whether `value` has the size and hash given in `content`.
pub(super) fn matches_content(content: &Content, value: &[u8]) -> bool {
    match content {
        Content::Tombstone => value.is_empty(),
        Content::Value { size, hash, .. } => {
            *size == value.len() as u64 && blake3::hash(value) == *hash
        }
    }
}
