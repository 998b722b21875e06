//! The bytes of the frames between peers.
//!
//! Promises: decoding gives a message or an error for any bytes, and its memory is bounded. Golden
//! bytes in the tests keep the format from changing by accident. Must not know streams, nor what
//! the messages do.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::context::{Run, Sums};
use super::digest::{ShortId, Sum};
use super::list::{counted, list};
use crate::model::member::Report;
use crate::model::{Dot, Header, Key, Record, Timestamp};

/// A record with its key, as frames carry it. Decoding does not compare the body with the header:
/// call [`WireRecord::checked`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireRecord {
    /// The key of the record.
    pub key: Key,
    /// Everything about the record but the bytes of its value.
    pub header: Header,
    /// The bytes of the value; empty when there is none.
    pub body: Bytes,
}

/// What the sender holds for a key: a record without the bytes of its value, which the receiver
/// may have already or not need; or nothing.
pub type Outline = (Key, Option<Header>);

/// A range of keys, `[from, to)`; `to` = `None` means the end. Any bytes, also upside down: a range
/// comes from outside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// The first byte string inside.
    pub from: Bytes,
    /// The first byte string behind it.
    pub to: Option<Bytes>,
}

/// A block of the responder, or several neighbours joined.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Child {
    /// The short name of the key that starts it. Ignored in the first child of a range, which
    /// starts where the range does.
    pub short: u32,
    /// How many records it holds.
    pub count: u64,
    /// The low half of its sum, little-endian.
    pub low: [u8; 16],
}

/// A range as the responder cuts it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CutRange {
    /// Its blocks.
    Children {
        /// The level of the cut: at least the level asked for, if the responder's tree is that
        /// high.
        level: u8,
        /// The blocks, in key order.
        #[serde(deserialize_with = "list")]
        children: Vec<Child>,
    },
    /// The short ids of its records, in key order, when there are few.
    Ids(#[serde(deserialize_with = "list")] Vec<ShortId>),
}

/// A range whose records the responder shall send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wanted {
    /// The range that holds the records.
    pub range: Range,
    /// The short ids that `mode` refers to.
    #[serde(deserialize_with = "list")]
    pub ids: Vec<ShortId>,
    /// Which records of the range to send.
    pub mode: Mode,
}

/// Which records of a range to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// Those with the listed ids. The responder also reports the ids that it lacks, because it has
    /// replaced their records since it listed them.
    Only,
    /// All except those with the listed ids, which stand in the order of their keys. The responder
    /// also reports the ids that it lacks.
    AllBut,
}

/// The records that the responder sends of a wanted range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Given {
    /// The records, in key order.
    #[serde(deserialize_with = "list")]
    pub records: Vec<WireRecord>,
    /// Records whose large values were omitted, and keys that turned out to be absent.
    #[serde(deserialize_with = "list")]
    pub outlines: Vec<Outline>,
    /// The ids that the responder lacks, as indexes into those of the request. Before the range is
    /// at its end, none with [`Mode::Only`], and with [`Mode::AllBut`] also those that it has not
    /// come by yet.
    #[serde(deserialize_with = "list")]
    pub unknown: Vec<u32>,
    /// The key at which a full frame ended the response; ask again for the range from there.
    pub resume: Option<Bytes>,
}

/// A message of the initiator of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Opens the session with the initiator's clock reading.
    Open(Timestamp),
    /// The initiator's *high* and the sums of its context. Always the second request.
    Sums(Timestamp, Sums),
    /// The next runs from the buckets whose sums differ. Repeats until both sides send fewer than
    /// [`RUNS_MAX`].
    Runs(#[serde(deserialize_with = "list")] Vec<Run>),
    /// Begins the session.
    Begin {
        /// The initiator's report about its store.
        report: Report,
        /// The initiator's root.
        root: Sum,
    },
    /// Asks for the blocks of ranges, each cut at the level beside it.
    Cut(#[serde(deserialize_with = "list")] Vec<(Range, u8)>),
    /// Asks for records.
    Want(#[serde(deserialize_with = "list")] Vec<Wanted>),
    /// Sends records that the responder lacks.
    Give(#[serde(deserialize_with = "list")] Vec<WireRecord>),
    /// Ends the session.
    End {
        /// The initiator's report about its store.
        report: Report,
    },
    /// Sends outlines of records that the responder lacks.
    Offer(#[serde(deserialize_with = "list")] Vec<Outline>),
    /// Asks for a sketch of the responder's blocks.
    Sketch {
        /// The level of the blocks.
        level: u8,
        /// How many symbols.
        symbols: u32,
    },
    /// Asks for the records of ranges that a sketch of the initiator's lacks, and which of its
    /// records the responder lacks. Large values may stay behind.
    WantSketched {
        /// The ranges, in key order.
        #[serde(deserialize_with = "list")]
        ranges: Vec<Range>,
        /// A [`Sketch`](crate::proto::sketch::Sketch) of the short ids of all records there.
        sketch: Bytes,
    },
    /// Asks what the responder holds for these keys. Large values may stay behind.
    WantKeys(#[serde(deserialize_with = "list")] Vec<Key>),
}

/// A message of the responder of a session: one to each request, in their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// Answers [`Request::Open`].
    Opened(Timestamp),
    /// Answers [`Request::Sums`].
    Sums(Timestamp, Sums),
    /// Answers [`Request::Runs`].
    Runs(#[serde(deserialize_with = "list")] Vec<Run>),
    /// To [`Request::Begin`].
    Begun {
        /// The responder's report about its store.
        report: Report,
        /// The responder's root.
        root: Sum,
    },
    /// To [`Request::Cut`], one for each range, in their order.
    Pieces(#[serde(deserialize_with = "list")] Vec<CutRange>),
    /// To [`Request::Want`], one for each range, in their order; fewer when the frame was full.
    Given(#[serde(deserialize_with = "list")] Vec<Given>),
    /// To [`Request::Give`]: all records are merged and on disk.
    Taken,
    /// To [`Request::End`].
    Ended(Report),
    /// To any request: the responder cannot go on, and why, for people.
    Failed(String),
    /// To [`Request::Begin`] where the roots differ: the responder receives many records from
    /// another peer, and most of this session's would come twice.
    Busy,
    /// To [`Request::Give`] and [`Request::Offer`]: the responder merges nothing for a while, and
    /// why, for people. It took none of the records.
    Paused(String),
    /// To [`Request::Offer`]: all are merged and on disk, except those that it needs whole.
    Accepted {
        /// The keys of the records whose values it lacks.
        #[serde(deserialize_with = "list")]
        lacking: Vec<Key>,
    },
    /// To [`Request::Sketch`]: a [`Sketch`](crate::proto::sketch::Sketch) of the blocks.
    Sketched(Bytes),
    /// To [`Request::WantSketched`], where the sketch told what differs, and to
    /// [`Request::WantKeys`].
    Decoded {
        /// The records that the initiator lacks, as far as the frame held them. No ids are unknown.
        given: Given,
        /// The keys of the others, in their order.
        #[serde(deserialize_with = "list")]
        rest: Vec<Key>,
        /// The short ids of the records that the responder lacks, as the sketch told.
        #[serde(deserialize_with = "list")]
        lacking: Vec<ShortId>,
    },
    /// To [`Request::Sketch`] and [`Request::WantSketched`], where a sketch would not do, or did
    /// not: about how many elements differ, or more than any sketch tells.
    Undecoded(u64),
    /// Stops the session at any point, but keeps the connection open.
    Refused(Stop),
}

/// Why a node stops a session although nothing is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stop {
    /// The two clocks disagree.
    Clocks,
    /// The session would take too many live values from it.
    LetGo,
}

/// The most runs of a context in one message.
pub const RUNS_MAX: usize = 8192;

/// A message of a push stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Push {
    /// Fresh writes of the sender, to be merged in this order.
    Records {
        /// The sender's clock.
        now: Timestamp,
        /// Those with a new value, or none.
        #[serde(deserialize_with = "list")]
        whole: Vec<WireRecord>,
        /// Those that gave a value a new lifetime, without the value: the receiver has it from the
        /// version before.
        #[serde(deserialize_with = "list")]
        touched: Vec<(Key, Header)>,
        /// The writes that these replaced.
        #[serde(deserialize_with = "list")]
        replaced: Vec<Dot>,
    },
    /// The sender's report about its store.
    Report(Report),
}

/// A message of the receiver of a push stream: one to each [`Push::Records`], in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PushAnswer {
    /// Its records are durable.
    Durable,
    /// Some of its records were not taken, or none; a session is to bring what is missing.
    NotTaken,
}

/// The usual size of a record's header. One with 16 origins and a long content type takes up to
/// four times as much; a frame has room for that beyond the limit of its records.
const HEADER_BYTES: usize = 256;

/// About how many bytes a record takes in a frame.
#[must_use]
pub fn record_bytes(key_bytes: usize, value_bytes: u64) -> usize {
    let value_bytes = usize::try_from(value_bytes).unwrap_or(usize::MAX);
    value_bytes.saturating_add(key_bytes).saturating_add(HEADER_BYTES)
}

/// Checks a timestamp that a peer would raise this node's *high* to.
///
/// # Errors
/// When no plausible clock can have given it. New writes would run out of timestamps behind it.
pub fn check_time(at: Timestamp) -> Result<(), WireError> {
    if at < Timestamp::YEAR_2201 {
        Ok(())
    } else {
        Err(WireError(format!("{} is an impossible time", at.rfc3339())))
    }
}

/// Calls [`check_time`] for each header.
///
/// # Errors
/// As there.
pub fn check_outlines(outlines: &[Outline]) -> Result<(), WireError> {
    outlines
        .iter()
        .flat_map(|(_, header)| header)
        .try_for_each(|header| check_time(header.version.timestamp))
}

impl WireRecord {
    /// A record in the form of the wire.
    #[must_use]
    pub fn new(key: Key, record: Record) -> Self {
        Self { key, header: record.header, body: record.body }
    }

    /// The key and the record, if the body has the bytes that the header names.
    ///
    /// # Errors
    /// When the body has other bytes: it was damaged or forged on the way. And see [`check_time`].
    pub fn checked(self) -> Result<(Key, Record), WireError> {
        check_time(self.header.version.timestamp)?;
        let record = Record { header: self.header, body: self.body };
        if record.is_whole() {
            Ok((self.key, record))
        } else {
            Err(WireError(format!(
                "the value of the record `{}` does not match its hash",
                self.key
            )))
        }
    }

    /// About how many bytes the record takes in a frame.
    #[must_use]
    pub fn size(&self) -> usize {
        record_bytes(self.key.as_bytes().len(), self.body.len() as u64)
    }
}

/// The most bytes of a message: a record with the largest value and its header.
pub const FRAME_BYTES_MAX: usize = 17 << 20;
/// Messages shorter than this travel as they are: packing them saves too little.
const PACKED_BYTES_MIN: usize = 512;
/// The compression level of zstd: the fastest one that still shrinks text well.
const PACK_LEVEL: i32 = 1;

/// Bytes that are not a message, or a record whose body is not the one that its header names. The
/// text says why. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a message of this protocol: {0}")]
pub struct WireError(pub String);

/// The bytes of a message.
#[must_use]
#[expect(clippy::expect_used, reason = "encoding plain data into memory cannot fail")]
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(message, bincode::config::standard()).expect("plain data")
}

/// The message in `bytes`, which are at most [`FRAME_BYTES_MAX`]. All its lists together have at
/// most 65,536 items.
///
/// # Errors
/// For all bytes that [`encode`] does not make from a message of this type.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    let config = bincode::config::standard().with_limit::<{ FRAME_BYTES_MAX + (1 << 20) }>();
    let decoded = counted(|| bincode::serde::decode_from_slice(bytes, config));
    let (message, used) = decoded.map_err(|error| WireError(error.to_string()))?;
    if used == bytes.len() { Ok(message) } else { Err(WireError("trailing bytes".to_owned())) }
}

/// `plain`, compressed; `None` where that saves less than an eighth.
#[must_use]
pub fn pack(plain: &[u8]) -> Option<Vec<u8>> {
    if plain.len() < PACKED_BYTES_MIN {
        return None;
    }
    let packed = zstd::bulk::compress(plain, PACK_LEVEL).ok()?;
    (packed.len() < plain.len() - plain.len() / 8).then_some(packed)
}

/// What [`pack`] made of `plain_bytes` bytes. Takes no more memory than these.
///
/// # Errors
/// When `packed` is not what `pack` made of exactly so many bytes.
pub fn unpack(packed: &[u8], plain_bytes: usize) -> Result<Vec<u8>, WireError> {
    let plain = zstd::bulk::decompress(packed, plain_bytes)
        .map_err(|error| WireError(format!("it cannot be unpacked: {error}")))?;
    if plain.len() == plain_bytes {
        return Ok(plain);
    }
    Err(WireError(format!("{plain_bytes} bytes were announced, and {} came", plain.len())))
}

#[cfg(test)]
mod tests;
