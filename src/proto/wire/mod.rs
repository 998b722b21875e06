//! The bytes of the frames between peers.
//!
//! Promises: decoding gives a message or an error for any bytes, and its memory is bounded. Golden
//! bytes in the tests keep the format from changing by accident. Must not know streams, nor what
//! the messages do.

mod frame;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use frame::{FRAME_BYTES_MAX, WireError, decode, encode, pack, unpack};

use super::context::{Run, Sums};
use super::digest::{ShortId, Sum};
use super::list::list;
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Given {
    /// The records, in key order.
    #[serde(deserialize_with = "list")]
    pub records: Vec<WireRecord>,
    /// The ids that the responder lacks, as indexes into those of the request. Before the range is
    /// at its end, none with [`Mode::Only`], and with [`Mode::AllBut`] also those that it has not
    /// come by yet.
    #[serde(deserialize_with = "list")]
    pub unknown: Vec<u32>,
    /// The key at which a full frame ended the response; ask again for the range from there.
    pub resume: Option<Bytes>,
}

/// The same, where large values may stay behind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outlined {
    /// What is given whole, and all else.
    pub given: Given,
    /// The records whose values stay behind.
    #[serde(deserialize_with = "list")]
    pub outlines: Vec<Outline>,
}

/// A message of the initiator of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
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
    /// As [`Request::Want`], and large values may stay behind.
    WantOutlined(#[serde(deserialize_with = "list")] Vec<Wanted>),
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
    /// To [`Request::WantOutlined`], as [`Response::Given`].
    Outlined(#[serde(deserialize_with = "list")] Vec<Outlined>),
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
        outlined: Outlined,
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
}

/// What the initiator of a session sends, each answered with one [`SessionAnswer`], in their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// A message of the comparison.
    Compare(Request),
    /// Its clock. The first message of each session.
    Open(Timestamp),
    /// Its *high*, and the sums of its context. The second message.
    Sums(Timestamp, Sums),
    /// Where the sums differ: the next runs of the buckets that differ. Repeated until both sides
    /// have sent fewer than [`RUNS_MAX`].
    Runs(#[serde(deserialize_with = "list")] Vec<Run>),
}

/// What the responder of a session answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAnswer {
    /// To [`Ask::Compare`]; [`Response::Failed`] to any message.
    Compared(Response),
    /// To [`Ask::Open`].
    Opened(Timestamp),
    /// To [`Ask::Sums`].
    Sums(Timestamp, Sums),
    /// To [`Ask::Runs`].
    Runs(#[serde(deserialize_with = "list")] Vec<Run>),
    /// To any message: the session stops, and the connection stays.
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

#[cfg(test)]
mod tests;
