//! Large values travel in two lanes by size, so that a configuration file does not wait for a
//! backlog of images. Each lane has its own queue and its own stream, and the two share the link.

use std::ops::{Index, IndexMut};

/// The first protocol with lanes, between members and between a site and its hub.
pub(crate) const LANES_PROTOCOL: u32 = 13;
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

    /// The same between a site and its hub, which had only one lane in earlier protocols.
    pub(crate) fn in_protocol(protocol: u32, size: u64) -> Self {
        if protocol < LANES_PROTOCOL { Self::Large } else { Self::of(size) }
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
