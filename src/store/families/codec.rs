//! The common encoding of stored values: a format byte followed by bincode.

use bincode::Encode;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::store::StorageError;

pub const FORMAT: u8 = 1;
/// The allocation limit for decoding a header, a meta entry or a feed block.
pub const DECODE_BYTES_MAX: usize = 1 << 20;

/// Encodes a value with serde.
#[must_use]
pub fn encode(value: &impl Serialize) -> Vec<u8> {
    encode_native(&bincode::serde::Compat(value), 64)
}

/// Encodes a value with bincode's own trait, which is faster than serde for headers.
#[expect(clippy::expect_used, reason = "encoding plain data into memory cannot fail")]
pub fn encode_native(value: &impl Encode, capacity: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(capacity);
    bytes.push(FORMAT);
    bincode::encode_into_std_write(value, &mut bytes, bincode::config::standard())
        .expect("plain data");
    bytes
}

/// Decodes a value, allocating at most `BYTES_MAX`. `name` is only used in errors.
pub fn decode<T: DeserializeOwned, const BYTES_MAX: usize>(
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
