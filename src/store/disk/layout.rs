//! The bytes on the disk. No other file knows them, but for those of records: `record_entry`.
//!
//! Every entry begins with a format byte. Decoding is bounded and answers with an error for any
//! bytes; golden bytes in the tests keep the format from changing by accident. What lies in the
//! meta family, and under which names, is listed in `meta_entries`.

use std::borrow::Cow;

use bincode::Encode;
use bincode::enc::Encoder;
use bincode::error::EncodeError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::model::{Header, Key, Timestamp};
use crate::store::ReadError;

use super::codec::{DECODE_BYTES_MAX, decode, encode_into, encode_plain_into};
pub use super::front::{Touched, ValueName};
pub use super::record_entry::{Body, Marks, Stored, Summary, decode_summary};

pub use super::meta_entries::{
    AUDIT, FEED_EPOCH, FILLED, FORMER_IDS, IDENTITY, MEMBERS, NAME, REMEMBERED, REPORTS, SESSIONS,
    SYSTEM, TOTALS,
};

/// The format byte of meta entries and remembered requests.
const META_V1: u8 = 1;
/// The format byte of an entry of `feed`.
const FEED_V1: u8 = 1;
/// The format byte of a block of `audit`.
const AUDIT_V1: u8 = 1;

/// Bounds what decoding the system set may allocate: all revocations with the longest ids, and all
/// gossip keys with what every member has confirmed.
pub const SYSTEM_BYTES_MAX: usize = 8 << 20;

/// Bounds what decoding a remembered request may allocate: the contents of an answer, and headers.
const REQUEST_BYTES_MAX: usize = 256 << 20;

/// Key in `values`: the record's key, NUL (which no key holds), the name of the value. No two
/// records share an entry.
#[must_use]
pub fn blob_key(key: &Key, name: &ValueName) -> Vec<u8> {
    [key.as_bytes(), &[0], name].concat()
}

/// Key in `history`: the record's key, NUL, the number of the revision. Numbers only grow, so a
/// read never has to search past deleted entries.
#[must_use]
pub fn revision_key(key: &Key, number: u64) -> Vec<u8> {
    [key.as_bytes(), &[0], &number.to_be_bytes()].concat()
}

/// Key in the indexes by time: the instant, then the record's key.
#[must_use]
pub fn expiry_key(at: Timestamp, key: &Key) -> Vec<u8> {
    [&at.micros().to_be_bytes(), key.as_bytes()].concat()
}

/// Splits an index key into the instant it begins with and the rest.
#[must_use]
pub fn split_instant(entry: &[u8]) -> Option<(Timestamp, &[u8])> {
    let (at, rest) = entry.split_first_chunk::<8>()?;
    Some((Timestamp::new(u64::from_be_bytes(*at)).ok()?, rest))
}

/// Which entries a numbered log on the disk has: those of the numbers `[first, next)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The number of the oldest entry.
    pub first: u64,
    /// The number that the next entry gets.
    pub next: u64,
    /// The size of all entries, keys and values, before compression.
    pub bytes: u64,
}

impl Default for Extent {
    fn default() -> Self {
        Self { first: 1, next: 1, bytes: 0 }
    }
}

/// Key in `requests` of a remembered request.
#[must_use]
pub fn request_key(uuid: Uuid, key: &[u8]) -> Vec<u8> {
    [&[REQUESTS], uuid.as_bytes().as_slice(), key].concat()
}

/// Key in `requests` that leads to the [`request_key`] of the request accepted under this number.
#[must_use]
pub fn request_number_key(number: u64) -> Vec<u8> {
    [[REQUEST_NUMBERS].as_slice(), &number.to_be_bytes()].concat()
}

/// Key in `superseded` of the report with this number.
#[must_use]
pub fn report_key(number: u64) -> Vec<u8> {
    [[REPORT_HEADERS].as_slice(), &number.to_be_bytes()].concat()
}

/// Key in `superseded` of the value that the write of this report had.
#[must_use]
pub fn report_value_key(number: u64) -> Vec<u8> {
    [[REPORT_VALUES].as_slice(), &number.to_be_bytes()].concat()
}

/// The number in a [`report_key`]; `None` for the key of a value.
#[must_use]
pub fn report_number(key: &[u8]) -> Option<u64> {
    let number = key.strip_prefix(&[REPORT_HEADERS])?;
    number.try_into().ok().map(u64::from_be_bytes)
}

/// The first byte in `superseded` of reports, which are small.
const REPORT_HEADERS: u8 = 0;
/// The first byte in `superseded` of values. They lie apart, so that a list of reports reads only
/// those of its page.
const REPORT_VALUES: u8 = 1;

/// The first byte in `requests` of remembered requests.
pub(super) const REQUESTS: u8 = 0;
/// The first byte in `requests` of their index by order of acceptance.
pub(super) const REQUEST_NUMBERS: u8 = 1;

/// One change of a record in an entry of `feed`.
#[derive(Debug, Serialize, Deserialize)]
pub struct FeedItem<'a> {
    /// The number of its [`Cause`](crate::store::feed::Cause).
    pub cause: u8,
    /// The key of the record.
    pub key: Cow<'a, str>,
    /// The new header of the record.
    pub header: Cow<'a, Header>,
}

/// The changes of an entry of `feed`, as they are encoded.
struct FeedItems<'a>(&'a [FeedItem<'a>]);

impl Encode for FeedItems<'_> {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        self.0.len().encode(to)?;
        for FeedItem { cause, key, header } in self.0 {
            (cause, key.as_ref(), header.as_ref()).encode(to)?;
        }
        Ok(())
    }
}

/// Key in `feed`: the position of the entry's first change.
#[must_use]
pub fn feed_key(position: u64) -> [u8; 8] {
    position.to_be_bytes()
}

/// The position in a key of `feed`.
///
/// # Errors
/// [`ReadError::Damaged`] for bytes that are no such key.
pub fn feed_position(key: &[u8]) -> Result<u64, ReadError> {
    <[u8; 8]>::try_from(key).map(u64::from_be_bytes).map_err(|_| ReadError::Damaged {
        key: "feed".to_owned(),
        problem: "a position is not eight bytes".to_owned(),
    })
}

/// Encodes an entry of `feed`: changes at consecutive positions, and the numbers of the reports
/// among them.
#[must_use]
pub fn encode_feed(items: &[FeedItem<'_>], reports: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256 * items.len());
    encode_plain_into(&mut bytes, FEED_V1, &(FeedItems(items), reports));
    bytes
}

/// Decodes an entry of `feed`.
///
/// # Errors
/// [`ReadError::Damaged`] for bytes that are no such entry.
pub fn decode_feed(bytes: &[u8]) -> Result<(Vec<FeedItem<'static>>, Vec<u64>), ReadError> {
    decode::<_, DECODE_BYTES_MAX>("an entry of the feed", FEED_V1, bytes)
}

/// Key in `audit`: the number of the block's first line.
#[must_use]
pub fn audit_key(first: u64) -> [u8; 8] {
    first.to_be_bytes()
}

/// An empty block of `audit`: whole lines are added to it, as the files have them.
#[must_use]
pub fn new_audit_block() -> Vec<u8> {
    vec![AUDIT_V1]
}

/// The number of the first line of a block of `audit`, and its lines.
///
/// # Errors
/// [`ReadError::Damaged`] for bytes that are no such entry.
pub fn audit_block<'a>(key: &[u8], value: &'a [u8]) -> Result<(u64, &'a [u8]), ReadError> {
    let block = <[u8; 8]>::try_from(key).ok().zip(value.strip_prefix(&[AUDIT_V1]));
    block.map(|(first, lines)| (u64::from_be_bytes(first), lines)).ok_or_else(|| {
        let problem = "it is no block of lines".to_owned();
        ReadError::Damaged { key: "audit".to_owned(), problem }
    })
}

/// Encodes a meta entry.
#[must_use]
pub fn encode_meta<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_into(&mut bytes, META_V1, value);
    bytes
}

/// Encodes a meta entry that rests on what others said, and checks that the next start can read it.
///
/// # Errors
/// [`ReadError::Damaged`] when it could not.
pub fn encode_readable<T>(name: &str, value: &T) -> Result<Vec<u8>, ReadError>
where
    T: Serialize + DeserializeOwned,
{
    let bytes = encode_meta(value);
    decode_meta::<T>(name, &bytes)?;
    Ok(bytes)
}

/// Decodes a meta entry.
///
/// # Errors
/// [`ReadError::Damaged`] for bytes that are no such entry.
pub fn decode_meta<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, ReadError> {
    let what = format!("meta/{name}");
    if name == SYSTEM {
        return decode::<T, SYSTEM_BYTES_MAX>(&what, META_V1, bytes);
    }
    decode::<T, DECODE_BYTES_MAX>(&what, META_V1, bytes)
}

/// Decodes a remembered request, which may be large.
///
/// # Errors
/// [`ReadError::Damaged`] for bytes that are no such thing.
pub fn decode_request<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ReadError> {
    decode::<T, REQUEST_BYTES_MAX>("a remembered request", META_V1, bytes)
}
