//! How stored values are encoded. Most are a format byte followed by bincode. Records and the feed
//! are written so often that they use a more compact encoding, built from the primitives below.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::engine::StorageError;
use kvs_core::model::Timestamp;

pub(super) const FORMAT: u8 = 1;
/// The allocation limit for decoding a meta entry or a report.
pub(super) const DECODE_BYTES_MAX: usize = 1 << 20;

/// Encodes a value with serde.
#[expect(clippy::expect_used, reason = "encoding plain data into memory cannot fail")]
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    bincode::serde::encode_to_vec((FORMAT, value), bincode::config::standard()).expect("plain data")
}

/// Decodes a value, allocating at most `BYTES_MAX`. `name` is only used in errors.
pub(super) fn decode<T: DeserializeOwned, const BYTES_MAX: usize>(
    name: &str,
    bytes: &[u8],
) -> Result<T, StorageError> {
    let Some(rest) = bytes.strip_prefix(&[FORMAT]) else {
        return Err(StorageError::damaged(name, format!("unknown format {:?}", bytes.first())));
    };
    let config = bincode::config::standard().with_limit::<BYTES_MAX>();
    match bincode::serde::decode_from_slice(rest, config) {
        Ok((value, used)) if used == rest.len() => Ok(value),
        Ok(_) => Err(StorageError::damaged(name, "trailing bytes")),
        Err(error) => Err(StorageError::damaged(name, error.to_string())),
    }
}

/// Appends a number in LEB128: seven bits per byte, lowest first.
pub(super) fn put_number(to: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        to.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    to.push(number.to_le_bytes()[0]);
}

pub(super) fn put_slice(to: &mut Vec<u8>, bytes: &[u8]) {
    put_number(to, bytes.len() as u64);
    to.extend_from_slice(bytes);
}

/// Timestamps have 53 bits, so they fit in seven bytes.
pub(super) fn put_timestamp(to: &mut Vec<u8>, at: Timestamp) {
    to.extend_from_slice(&at.micros().to_le_bytes()[..7]);
}

/// The bytes that remain to be decoded. Each method returns `None` if they are malformed.
pub(crate) struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let [byte] = self.array()?;
            number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    pub(super) fn slice(&mut self) -> Option<&'a [u8]> {
        let len = usize::try_from(self.number()?).ok()?;
        self.0.split_off(..len)
    }

    pub(super) fn timestamp(&mut self) -> Option<Timestamp> {
        let mut bytes = [0; 8];
        bytes[..7].copy_from_slice(&self.array::<7>()?);
        Timestamp::new(u64::from_le_bytes(bytes)).ok()
    }
}
