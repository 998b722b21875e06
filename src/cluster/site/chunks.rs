//! Transfers large values in chunks, so that the chunks that have arrived survive a lost
//! connection.

use bytes::Bytes;

use crate::lanes::hash_and_size;
use kvs_core::model::Header;
use kvs_core::proto::site::{Chunk, PART_BYTES, Progress};

/// Returns the offset at which a receiver that `has` this much needs the value.
pub(super) fn resume_at(hash: [u8; 32], size: usize, has: Progress) -> usize {
    if has.hash == hash { has.offset.min(size) } else { 0 }
}

/// Cuts a value into the chunks that a receiver lacks. There is always at least one.
pub(super) fn remaining(
    hash: [u8; 32],
    value: &Bytes,
    has: Progress,
) -> impl Iterator<Item = Chunk> + use<> {
    let offset = resume_at(hash, value.len(), has);
    cut(Progress { hash, offset }, value.len(), value.slice(offset..))
}

/// Cuts the `bytes` that come `after` a point in a value of `size` bytes into at least one chunk.
pub(super) fn cut(after: Progress, size: usize, bytes: Bytes) -> impl Iterator<Item = Chunk> {
    (0..bytes.len().max(1)).step_by(PART_BYTES).map(move |at| Chunk {
        after: Progress { offset: after.offset + at, ..after },
        size,
        bytes: bytes.slice(at..bytes.len().min(at + PART_BYTES)),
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

    /// The memory that it takes.
    pub(super) fn size(&self) -> usize {
        self.size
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
        let is_complete = (self.hash, self.bytes.len()) == hash_and_size(header);
        if is_complete { Some(self.bytes.into()) } else { None }
    }
}
