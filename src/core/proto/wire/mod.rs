//! The messages exchanged between peers, and their encoding.
//!
//! Decoding never panics and uses bounded memory. Golden tests guard against accidental format
//! changes.

pub mod bulk;

use std::cell::RefCell;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};

use self::bulk::Bulk;
use super::context::{Run, Sums};
use super::list::{list, with_item_budget};
use super::merkle::{ShortId, Sum};
use crate::model::member::StoreSummary;
use crate::model::{Dot, Header, Key, Record, Timestamp};

/// The maximum number of context runs per message.
pub const RUNS_MAX: usize = 8192;
/// The typical size of a record header. The largest are four times this size, which the frame limit
/// allows for.
const HEADER_BYTES: usize = 256;
/// The maximum message size, enough for the largest value and its header.
pub const FRAME_BYTES_MAX: usize = 17 << 20;
/// Shorter messages are not worth compressing.
const PACKED_BYTES_MIN: usize = 512;
/// The fastest zstd level that still compresses text well.
const PACK_LEVEL: i32 = 1;

/// A record and its key, as sent on the wire. Call [`WireRecord::checked`] after decoding to verify
/// the body.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRecord {
    /// The record's key.
    pub key: Key,
    /// The record's metadata.
    pub header: Header,
    /// The value, or empty for a tombstone.
    pub body: Bytes,
}

/// A record without its value, or `None` if the sender has no record for the key.
pub type HeaderOnly = (Key, Option<Header>);

/// The key range `[from, to)`. A range from a peer may be inverted, and its bounds need not be
/// valid keys.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The inclusive lower bound.
    pub from: Bytes,
    /// The exclusive upper bound, if any.
    pub to: Option<Bytes>,
}

/// A summary of one or more adjacent blocks on the responder.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockSummary {
    /// The short hash of the start key. Ignored for the first child, which starts where the range
    /// does.
    pub short: u32,
    /// The number of records.
    pub count: u64,
    /// The low half of its sum, little-endian.
    pub low: [u8; 16],
}

/// The responder's view of a range.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutRange {
    /// The range, split into blocks.
    Children {
        /// The level used. It is only lower than requested if the responder's tree is too short.
        level: u8,
        /// The blocks, in key order.
        #[serde(deserialize_with = "list")]
        children: Vec<BlockSummary>,
    },
    /// The short ids of all records in a small range, in key order.
    Ids(#[serde(deserialize_with = "list")] Vec<ShortId>),
}

/// A request for some of the records in a range.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The range to search.
    pub range: Range,
    /// The short ids that `mode` refers to.
    #[serde(deserialize_with = "list")]
    pub ids: Vec<ShortId>,
    /// Whether `ids` lists the records to send or to skip.
    pub mode: WantedMode,
}

/// How to interpret the ids in a [`Wanted`].
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WantedMode {
    /// Send only the listed records. An unknown id means that its record has been replaced.
    Only,
    /// Send everything except the listed records, which are in key order.
    AllBut,
}

/// A batch of records from the responder.
///
/// Its format is frozen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordBatch {
    /// The records, in key order.
    #[serde(deserialize_with = "list")]
    pub records: Vec<WireRecord>,
    /// Records whose large values were omitted, and keys that turned out to be absent.
    #[serde(deserialize_with = "list")]
    pub headers: Vec<HeaderOnly>,
    /// The indexes of requested ids that were not found. If `resume` is set, this is empty for
    /// [`WantedMode::Only`] and includes ids not yet reached for [`WantedMode::AllBut`].
    #[serde(deserialize_with = "list")]
    pub unknown: Vec<u32>,
    /// The key to continue from, if the frame filled up.
    pub resume: Option<Bytes>,
}

/// A message from the initiator of a session.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Opens the session with the initiator's clock reading.
    Open(Timestamp),
    /// The initiator's high-water mark and the sums of its context. Always the second request.
    Sums(Timestamp, Sums),
    /// Answers [`Response::Runs`].
    Runs(#[serde(deserialize_with = "list")] Vec<Run>),
    /// Begins comparing records.
    Begin {
        /// A summary of the initiator's store.
        summary: StoreSummary,
        /// The initiator's root.
        root: Sum,
    },
    /// Asks for each range to be cut at the given level.
    Cut(#[serde(deserialize_with = "list")] Vec<(Range, u8)>),
    /// Asks for records.
    Want(#[serde(deserialize_with = "list")] Vec<Wanted>),
    /// Sends records that the responder lacks.
    Records(#[serde(deserialize_with = "list")] Vec<WireRecord>),
    /// Ends the session.
    End {
        /// A summary of the initiator's store.
        summary: StoreSummary,
    },
    /// Sends the headers of records that the responder lacks.
    Offer(#[serde(deserialize_with = "list")] Vec<HeaderOnly>),
    /// Asks for a sketch of the responder's blocks.
    Sketch {
        /// The level of the blocks.
        level: u8,
        /// The size of the sketch.
        symbols: u32,
    },
    /// Asks the responder to compare its records with a sketch and return the difference.
    WantSketched {
        /// The ranges, in key order.
        #[serde(deserialize_with = "list")]
        ranges: Vec<Range>,
        /// A [`Sketch`](crate::proto::sketch::Sketch) of the initiator's short ids in these ranges.
        sketch: Bytes,
    },
    /// Asks for the responder's records for these keys. For large values, only the header is
    /// returned.
    WantKeys(#[serde(deserialize_with = "list")] Vec<Key>),
    /// Gets no response.
    Bulk(Bulk),
    /// Lets the responder fetch its smaller values before the initiator fetches larger ones. It is
    /// answered by [`Response::Stored`].
    Yield,
}

/// A message from the responder. Unless noted, each request gets exactly one, in order.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// Answers [`Request::Open`].
    Opened(Timestamp),
    /// Answers [`Request::Sums`].
    Sums(Timestamp, Sums),
    /// The next runs from the buckets whose sums differ. Follows [`Response::Sums`] unasked, and
    /// repeats until both sides send fewer than [`RUNS_MAX`].
    Runs(#[serde(deserialize_with = "list")] Vec<Run>),
    /// Answers [`Request::Begin`].
    Begun {
        /// A summary of the responder's store.
        summary: StoreSummary,
        /// The responder's root.
        root: Sum,
    },
    /// Answers [`Request::Cut`] with one entry per range.
    Subranges(#[serde(deserialize_with = "list")] Vec<CutRange>),
    /// Answers [`Request::Want`] with one entry per range, stopping early if the frame is full.
    Records(#[serde(deserialize_with = "list")] Vec<RecordBatch>),
    /// Answers [`Request::Records`] or [`Request::Offer`] once the records are durable.
    Stored,
    /// Answers [`Request::End`].
    Ended(StoreSummary),
    /// Aborts the session with a human-readable error.
    Failed(String),
    /// Ends the session because another one would move the same records. Try again later.
    Busy,
    /// Rejects records in a [`Request::Records`] or [`Request::Offer`] because merging is paused
    /// for the given reason. Deletes among them may have been merged.
    Paused(String),
    /// Answers [`Request::Sketch`] with an encoded [`Sketch`](crate::proto::sketch::Sketch).
    Sketched(Bytes),
    /// Answers [`Request::WantKeys`], or a [`Request::WantSketched`] that decoded successfully.
    Decoded {
        /// The requested records that fit in the frame.
        batch: RecordBatch,
        /// The keys of those that didn't fit, in order.
        #[serde(deserialize_with = "list")]
        rest: Vec<Key>,
        /// The short ids in the sketch that the responder is missing.
        #[serde(deserialize_with = "list")]
        lacking: Vec<ShortId>,
    },
    /// Reports that a sketch could not be built or decoded. Contains the estimated difference, or
    /// `u64::MAX` if a larger sketch wouldn't help.
    Undecoded(u64),
    /// The session ends because the two clocks disagree, or the responder doubts its own.
    WrongClock,
    /// Precedes the response.
    Bulk(Bulk),
}

/// A message on a push stream.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Push {
    /// New writes, to be merged in order.
    Records {
        /// The sender's clock.
        now: Timestamp,
        /// The writes.
        #[serde(deserialize_with = "list")]
        records: Vec<Pushed>,
    },
    /// A summary of the sender's store. Every stream begins with one.
    Summary(StoreSummary),
    /// Makes the transport send an acknowledgement.
    Heartbeat,
    /// Keeps the number of a retired message.
    Reserved3,
}

/// A write in a [`Push::Records`].
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pushed {
    /// The record's key.
    pub key: Key,
    /// The record's metadata.
    pub header: Header,
    /// The value, or empty for a tombstone. `None` if it is large or the same as in the previous
    /// version. A receiver that doesn't have it gets it in a session.
    pub body: Option<Bytes>,
    /// The write that this one replaced on its origin.
    pub replaced: Option<Dot>,
}

impl Pushed {
    /// Estimates the encoded size.
    pub fn size(&self) -> usize {
        record_bytes(self.key.as_bytes().len(), self.body.as_ref().map_or(0, Bytes::len) as u64)
    }
}

/// The acknowledgement of a [`Push::Records`]. Acknowledgements are sent in order.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PushAnswer {
    /// All records are durable.
    Durable,
    /// At least one record was not accepted. A session will deliver it later.
    NotStored,
}

/// A message on the stream of an offer, which pushes large values.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferMessage {
    /// The first message, from the side that opened the stream.
    Offer {
        /// The sender's clock.
        now: Timestamp,
        /// The writes, without their values.
        #[serde(deserialize_with = "list")]
        headers: Vec<(Key, Header)>,
        /// The writes that they replaced on their origin.
        #[serde(deserialize_with = "list")]
        replaced: Vec<Dot>,
    },
    /// The receiver asks for values, or the sender answers.
    Bulk(Bulk),
    /// The last message, from the receiver.
    Answer(PushAnswer),
}

/// Estimates the encoded size of a record.
pub fn record_bytes(key_bytes: usize, value_bytes: u64) -> usize {
    let value_bytes = usize::try_from(value_bytes).unwrap_or(usize::MAX);
    value_bytes.saturating_add(key_bytes).saturating_add(HEADER_BYTES)
}

impl WireRecord {
    /// Pairs a record with its key.
    pub fn new(key: Key, record: Record) -> Self {
        Self { key, header: record.header, body: record.body }
    }

    /// Verifies the record and returns it with its key.
    ///
    /// # Errors
    /// Fails if the body doesn't match the header.
    pub fn checked(self) -> Result<(Key, Record), WireError> {
        let record = Record { header: self.header, body: self.body };
        if record.is_intact() {
            Ok((self.key, record))
        } else {
            Err(WireError(format!(
                "the value of the record `{}` does not match its hash",
                self.key
            )))
        }
    }

    /// Estimates the encoded size of a record.
    pub fn size(&self) -> usize {
        record_bytes(self.key.as_bytes().len(), self.body.len() as u64)
    }
}

/// An undecodable message or an invalid record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid message: {0}")]
pub struct WireError(pub String);

/// Encodes a message.
#[expect(clippy::expect_used, reason = "encoding plain data into memory cannot fail")]
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(message, bincode::config::standard()).expect("plain data")
}

/// Decodes a message of up to [`FRAME_BYTES_MAX`] bytes.
///
/// # Errors
/// Fails if the bytes are not exactly one valid message, or if its lists exceed 65,536 items in
/// total.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    let config = bincode::config::standard().with_limit::<{ FRAME_BYTES_MAX + (1 << 20) }>();
    let decoded = with_item_budget(|| bincode::serde::decode_from_slice(bytes, config));
    let (message, used) = decoded.map_err(|error| WireError(error.to_string()))?;
    if used == bytes.len() { Ok(message) } else { Err(WireError("trailing bytes".to_owned())) }
}

// A new context asks the processor for its features, which is slow in a virtual machine.
thread_local! {
    static COMPRESSOR: RefCell<Option<Compressor<'static>>> = Compressor::new(PACK_LEVEL).ok().into();
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Compresses `plain`, or returns `None` if that would save less than an eighth.
pub fn pack(plain: &[u8]) -> Option<Vec<u8>> {
    if plain.len() < PACKED_BYTES_MIN {
        return None;
    }
    let packed = COMPRESSOR.with_borrow_mut(|zstd| zstd.as_mut()?.compress(plain).ok())?;
    (packed.len() < plain.len() - plain.len() / 8).then_some(packed)
}

/// Decompresses the output of [`pack`], allocating at most `plain_bytes`.
///
/// # Errors
/// Fails if the data is corrupt or has a different uncompressed size.
pub fn unpack(packed: &[u8], plain_bytes: usize) -> Result<Vec<u8>, WireError> {
    let plain = DECOMPRESSOR
        .with_borrow_mut(|zstd| zstd.decompress(packed, plain_bytes))
        .map_err(|error| WireError(format!("decompression failed: {error}")))?;
    if plain.len() == plain_bytes {
        return Ok(plain);
    }
    Err(WireError(format!("expected {plain_bytes} bytes, got {}", plain.len())))
}

#[cfg(test)]
mod tests;
