//! The entries of `records` and `history`: a record, what only this node knows of it, and where its
//! value lies.

use bytes::Bytes;

use super::codec::{DECODE_BYTES_MAX, encode_plain_into};
use super::front::{Addition, BodyPlace, RecordFront, StoredFront, Touched, ValueName};
use crate::model::record::RecordHash;
use crate::model::{Content, Header, Timestamp};
use crate::proto::wire::record_bytes;
use crate::store::ReadError;
use crate::store::engine::Family;

/// The format byte of an entry of `records` and `history`.
const RECORD_V1: u8 = 1;

/// Where the value of a record lies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Behind its header; empty for a tombstone.
    Inline(Bytes),
    /// In the family `values`, under this name.
    Apart(ValueName),
}

/// Facts about a record that only this node knows: neither hashed nor replicated.
#[expect(clippy::struct_excessive_bools, reason = "they are independent, and a byte on the disk")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    /// It displaced a record of equal timestamp on this node.
    pub displaced_twin: bool,
    /// A client may have chosen its uuid: one did on this node, or the record came from a peer.
    pub named: bool,
    /// A transaction of this node wrote it.
    pub in_txn: bool,
    /// It lost a merge against a write that did not know it, which was reported. Said of revisions.
    pub superseded: bool,
    /// The feed has announced that it expired. Reads ignore this and ask the clock.
    pub expired: bool,
    /// It was written here by a clock that no peer had confirmed, so it did not raise *high*.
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

/// An entry of `records` or `history`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    /// The header of the record.
    pub header: Header,
    /// The hash of the header.
    pub hash: RecordHash,
    /// What only this node knows of the record.
    pub marks: Marks,
    /// The numbers of the key's earlier revisions, `[first, next)`. Meaningful in `records` alone.
    pub revisions: (u64, u64),
    /// Whether its value got new lifetimes.
    pub touched: Option<Touched>,
    /// The value.
    pub body: Body,
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<DECODE_BYTES_MAX>()
}

impl Stored {
    /// The entry of a record that nothing else is known of.
    #[must_use]
    pub fn new(header: Header, body: Body) -> Self {
        let (hash, marks) = (header.hash(), Marks::default());
        Self { header, hash, marks, revisions: (0, 0), touched: None, body }
    }

    /// Encodes the entry: format byte, front, and the value where it lies inline.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (place, inline): (_, &[u8]) = match &self.body {
            Body::Inline(bytes) => (BodyPlace::Inline, bytes),
            Body::Apart(_) => (BodyPlace::Apart, &[]),
        };
        let name = match &self.body {
            Body::Apart(name) if *name != self.hash => Some(*name),
            _ => None,
        };
        let front = StoredFront {
            hash: self.hash,
            marks: self.marks.bits(),
            place,
            revisions: self.revisions,
            header: &self.header,
        };
        let mut bytes = Vec::with_capacity(256 + inline.len());
        let addition = Addition { touched: self.touched, name };
        encode_plain_into(&mut bytes, RECORD_V1, &(front, addition));
        bytes.extend_from_slice(inline);
        Bytes::from(bytes)
    }

    /// Decodes an entry. `key` goes into the error alone.
    ///
    /// # Errors
    /// [`ReadError::Damaged`] for bytes that are no entry.
    pub fn decode_for(key: &[u8], bytes: &Bytes) -> Result<Self, ReadError> {
        let (front, Addition { touched, name }, rest) = decode_front(key, bytes)?;
        let body = match front.place {
            BodyPlace::Inline => Body::Inline(bytes.slice(bytes.len() - rest..)),
            BodyPlace::Apart => Body::Apart(name.unwrap_or(front.hash)),
        };
        Ok(Self {
            header: front.header,
            hash: front.hash,
            marks: Marks::of_bits(front.marks).unwrap_or_default(),
            revisions: front.revisions,
            touched,
            body,
        })
    }

    /// When the value was written: a touch leaves that as it is.
    #[must_use]
    pub fn written_at(&self) -> Timestamp {
        self.touched.map_or(self.header.version.timestamp, |touched| touched.written_at)
    }

    /// Whether there is a value to read at `now`.
    #[must_use]
    pub fn is_live(&self, now: Timestamp) -> bool {
        self.header.is_live(now)
    }

    /// When it expired, if it has by `now` and is not marked yet.
    #[must_use]
    pub fn expired_at(&self, now: Timestamp) -> Option<Timestamp> {
        self.header.expires_at.filter(|at| *at <= now && !self.marks.expired)
    }

    /// Whether it is a tombstone, or marked as expired.
    #[must_use]
    pub fn is_dead(&self) -> bool {
        self.marks.expired || self.header.content == Content::Tombstone
    }

    /// The index by time that lists it, if any, and under which time.
    #[must_use]
    pub fn index(&self) -> Option<(Family, Timestamp)> {
        if self.header.content == Content::Tombstone {
            return Some((Family::Tombstones, self.header.version.timestamp));
        }
        let family = if self.marks.expired { Family::Expired } else { Family::Expiry };
        Some((family, self.header.expires_at?))
    }

    /// What it counts towards `storage.dead_bytes_max`.
    #[must_use]
    pub fn dead_bytes(&self, key: &[u8]) -> u64 {
        if self.is_dead() { record_bytes(key.len(), self.header.content.size()) as u64 } else { 0 }
    }
}

/// More revisions or touches of one key than there can ever be.
const COUNTED_MAX: u64 = 1 << 62;

/// The parts before the value, and the length of the rest.
fn decode_front(key: &[u8], bytes: &[u8]) -> Result<(RecordFront, Addition, usize), ReadError> {
    let damaged = |problem: String| ReadError::Damaged {
        key: String::from_utf8_lossy(key).into_owned(),
        problem,
    };
    let decoded = match bytes.split_first() {
        Some((&RECORD_V1, rest)) => bincode::borrow_decode_from_slice(rest, config())
            .map(|((front, addition), used)| (front, addition, rest.len() - used)),
        _ => return Err(damaged(format!("unknown format {:?}", bytes.first()))),
    };
    let (front, addition, rest): (RecordFront, Addition, _) =
        decoded.map_err(|error| damaged(error.to_string()))?;
    if Marks::of_bits(front.marks).is_none() {
        return Err(damaged(format!("unknown marks {}", front.marks)));
    }
    let (first, next) = front.revisions;
    let touches = addition.touched.map_or(0, |touched| touched.times);
    if first > next || next.max(touches) >= COUNTED_MAX {
        return Err(damaged(format!("revisions {first} to {next}, touched {touches} times")));
    }
    Ok((front, addition, rest))
}

/// The part of an entry of `records` that digests, counts and listings need: all but the value.
pub struct Summary {
    /// The header of the record.
    pub header: Header,
    /// The hash of the header.
    pub hash: RecordHash,
    /// See [`Stored::is_dead`].
    pub is_dead: bool,
}

/// Decodes an entry of `records` without its value.
///
/// # Errors
/// [`ReadError::Damaged`] for bytes that are no entry.
pub fn decode_summary(key: &[u8], bytes: &[u8]) -> Result<Summary, ReadError> {
    let (front, ..) = decode_front(key, bytes)?;
    let header = front.header;
    let is_dead = Marks::of_bits(front.marks).is_some_and(|marks| marks.expired)
        || header.content == Content::Tombstone;
    Ok(Summary { header, hash: front.hash, is_dead })
}
