//! Transfers large values in chunks, so that the chunks that have arrived survive a lost
//! connection.

use bytes::Bytes;

use kvs_core::model::{Content, Header};
use kvs_core::proto::site::{Chunk, PART_BYTES, Progress};

/// Returns the hash of a record's value.
pub(super) fn hash_of(header: &Header) -> [u8; 32] {
    match header.content {
        Content::Value { hash, .. } => hash,
        Content::Tombstone => [0; 32],
    }
}

/// Cuts a value into the chunks that a receiver lacks. There is always at least one.
pub(super) fn remaining_chunks(
    hash: [u8; 32],
    value: Bytes,
    has: Progress,
) -> impl Iterator<Item = Chunk> {
    let size = value.len();
    let start = if has.hash == hash { has.offset.min(size) } else { 0 };
    (start..=size).step_by(PART_BYTES).map(move |offset| Chunk {
        after: Progress { hash, offset },
        size,
        bytes: value.slice(offset..size.min(offset + PART_BYTES)),
    })
}

/// The one value that is arriving from a node in one lane. It outlasts the connection.
#[derive(Default)]
pub(super) struct IncomingValue {
    hash: [u8; 32],
    size: usize,
    bytes: Vec<u8>,
}

impl IncomingValue {
    pub(super) fn progress(&self) -> Progress {
        Progress { hash: self.hash, offset: self.bytes.len() }
    }

    /// A chunk that does not fit is ignored. The value is then lacking, and is sent again.
    pub(super) fn append(&mut self, Chunk { after, size, bytes }: &Chunk) {
        if after.offset == 0 && *size <= kvs_core::proto::wire::FRAME_BYTES_MAX {
            *self = Self { hash: after.hash, size: *size, bytes: Vec::with_capacity(*size) };
        }
        if *after == self.progress() && self.bytes.len() + bytes.len() <= self.size {
            self.bytes.extend_from_slice(bytes);
        }
    }

    /// Returns the value if all of it has arrived and it is meant for `header`. It is not verified.
    pub(super) fn finish(self, header: &Header) -> Option<Bytes> {
        let is_complete =
            self.hash == hash_of(header) && self.bytes.len() as u64 == header.content.size();
        if is_complete { Some(self.bytes.into()) } else { None }
    }
}
