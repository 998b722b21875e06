//! A *unit* is a set of records that a node stores in one commit, so that it never shows a part of a
//! transaction. See "Whole transactions" in `src/design/replication.md`.

use super::wire;
use crate::model::Key;

/// A unit with more bytes of keys and values, or with more keys, is stored in pieces.
const BYTES_MAX: u64 = 16 << 20;
const KEYS_MAX: u64 = 100_000;
/// The most that [`UnitSize::bytes`] and the names of the writers can add up to for a piece, which ends
/// with the record that is too much.
pub const PIECE_BYTES_MAX: usize = 72 << 20;

/// Adds up the records of a unit.
#[derive(Clone, Copy, Debug, Default)]
pub struct UnitSize {
    keys: u64,
    content_bytes: u64,
}

impl UnitSize {
    /// Counts a record whose value has `value_bytes`.
    pub fn add(&mut self, key: &Key, value_bytes: u64) {
        self.keys += 1;
        let bytes = value_bytes.saturating_add(key.as_bytes().len() as u64);
        self.content_bytes = self.content_bytes.saturating_add(bytes);
    }

    /// Undoes [`Self::add`].
    pub fn remove(&mut self, key: &Key, value_bytes: u64) {
        self.keys -= 1;
        self.content_bytes -= value_bytes + key.as_bytes().len() as u64;
    }

    /// Estimates the encoded size, with the headers.
    pub fn bytes(self) -> usize {
        let headers = self.keys * wire::record_bytes(0, 0) as u64;
        usize::try_from(headers.saturating_add(self.content_bytes)).unwrap_or(usize::MAX)
    }

    /// Whether the unit has to be stored in pieces.
    pub fn is_too_large(self) -> bool {
        self.keys > KEYS_MAX || self.content_bytes > BYTES_MAX
    }
}
