//! Tracks which earlier writes a write descends from.
//!
//! An ancestry is a bounded version vector. It lists dots (write ids) and not timestamps, because a
//! timestamp can go back when a clock is corrected or a disk is restored.

use serde::{Deserialize, Deserializer, Serialize};

use super::{Dot, Invalid};

/// The maximum number of ancestry entries in a record.
pub const ANCESTRY_ENTRIES_MAX: usize = 16;

/// The last write of each other actor in a record's line of writes, newest first. Beyond
/// [`ANCESTRY_ENTRIES_MAX`] entries, the oldest are left out. A write of a transaction lists its own
/// dot first; see [`Header::is_in_txn`](super::Header::is_in_txn).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Ancestry(pub(super) Vec<Dot>);

impl Ancestry {
    /// Builds an ancestry from decoded entries.
    ///
    /// # Errors
    /// Fails if there are too many.
    pub fn from_dots(dots: Vec<Dot>) -> Result<Self, Invalid> {
        if dots.len() > ANCESTRY_ENTRIES_MAX {
            return Err(Invalid("`ancestry` must have at most 16 entries"));
        }
        Ok(Self(dots))
    }

    /// The entries, newest first.
    pub fn dots(&self) -> &[Dot] {
        &self.0
    }

    /// Whether older entries may have been left out, also for the flag of an earlier write.
    pub fn is_full(&self) -> bool {
        self.0.len() >= ANCESTRY_ENTRIES_MAX - 1
    }
}

impl<'de> Deserialize<'de> for Ancestry {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::from_dots(Vec::deserialize(from)?).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_from_outside_is_checked() {
        let dots = |count| (0..count).map(|actor| Dot::new(actor, 1)).collect();
        assert!(Ancestry::from_dots(dots(16)).is_ok());
        assert!(Ancestry::from_dots(dots(17)).is_err());
    }
}
