//! Large values travel in two lanes by size, so that a configuration file does not wait for a
//! backlog of images. Each lane has its own queue and its own stream, and the two share the link.

use std::ops::{Index, IndexMut};

use kvs_core::model::{Content, Header};
use kvs_core::proto::wire::FRAME_BYTES_MAX;

/// The largest value in [`Lane::Medium`].
pub(crate) const MEDIUM_BYTES_MAX: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    Medium,
    Large,
}

impl Lane {
    pub(crate) const ALL: [Self; 2] = [Self::Medium, Self::Large];

    /// Returns the lane for a value of this size.
    pub(crate) fn of(size: u64) -> Self {
        if size <= MEDIUM_BYTES_MAX as u64 { Self::Medium } else { Self::Large }
    }
}

/// Returns the hash and size of a record's value. Both are zero for a tombstone. A peer can claim any
/// size, so it is capped at that of the largest value.
pub(crate) fn hash_and_size(header: &Header) -> ([u8; 32], usize) {
    match header.content {
        Content::Value { hash, size, .. } => {
            (hash, usize::try_from(size).unwrap_or(usize::MAX).min(FRAME_BYTES_MAX))
        }
        Content::Tombstone => ([0; 32], 0),
    }
}

/// One `T` for each lane.
#[derive(Default)]
pub(crate) struct PerLane<T> {
    pub medium: T,
    pub large: T,
}

impl<T> Index<Lane> for PerLane<T> {
    type Output = T;

    fn index(&self, lane: Lane) -> &T {
        match lane {
            Lane::Medium => &self.medium,
            Lane::Large => &self.large,
        }
    }
}

impl<T> IndexMut<Lane> for PerLane<T> {
    fn index_mut(&mut self, lane: Lane) -> &mut T {
        match lane {
            Lane::Medium => &mut self.medium,
            Lane::Large => &mut self.large,
        }
    }
}
