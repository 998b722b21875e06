//! Tracks which earlier writes a write descends from.
//!
//! An ancestry is a bounded version vector with the latest timestamp from each origin that has
//! written the key. When it overflows, the oldest entry is evicted and only its timestamp is
//! remembered. After that, some causality queries return [`Knew::Unknown`].

use serde::{Deserialize, Deserializer, Serialize};

use super::{Invalid, NodeId, Timestamp};

/// The maximum number of ancestry entries in a record.
pub const ANCESTRY_ENTRIES_MAX: usize = 16;

/// The latest timestamp from each origin in a record's lineage.
///
/// Contains at most [`ANCESTRY_ENTRIES_MAX`] entries, sorted by origin, without duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Ancestry {
    entries: Vec<(NodeId, Timestamp)>,
    cut_through: Timestamp,
}

/// Whether one write had seen another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Knew {
    /// It descends from the other write.
    Yes,
    /// The writes are concurrent, or the other one is later.
    No,
    /// The relevant entry may have been evicted.
    Unknown,
}

impl Ancestry {
    /// Returns the ancestry of a new write. `replaced` comes from the record being overwritten,
    /// even if that record is deleted or expired.
    #[must_use]
    pub fn after_write(replaced: Option<&Self>, origin: NodeId, timestamp: Timestamp) -> Self {
        let mut ancestry = replaced.cloned().unwrap_or_default();
        // Later timestamps came from a fast clock and would cover writes that don't exist yet.
        ancestry.entries.retain(|(o, at)| *o != origin && *at <= timestamp);
        let at = ancestry.entries.partition_point(|(o, _)| *o < origin);
        ancestry.entries.insert(at, (origin, timestamp));
        if ancestry.entries.len() > ANCESTRY_ENTRIES_MAX {
            ancestry.cut_oldest(origin);
        }
        ancestry
    }

    /// Evicts the oldest entry, other than the one for `keep`.
    fn cut_oldest(&mut self, keep: NodeId) {
        let oldest = self.entries.iter().filter(|(o, _)| *o != keep).map(|(o, t)| (*t, *o)).min();
        if let Some((timestamp, origin)) = oldest {
            self.entries.retain(|(o, _)| *o != origin);
            self.cut_through = self.cut_through.max(timestamp);
        }
    }

    /// Whether this write had seen the write that `origin` made at `timestamp`.
    #[must_use]
    pub fn knew(&self, origin: NodeId, timestamp: Timestamp) -> Knew {
        match self.entries.binary_search_by_key(&origin, |(o, _)| *o) {
            Ok(at) if self.entries.get(at).is_some_and(|(_, t)| *t >= timestamp) => Knew::Yes,
            Err(_) if timestamp <= self.cut_through => Knew::Unknown,
            Ok(_) | Err(_) => Knew::No,
        }
    }

    /// The entries, sorted by origin.
    #[must_use]
    pub fn entries(&self) -> &[(NodeId, Timestamp)] {
        &self.entries
    }

    /// The latest timestamp of any evicted entry, or zero if nothing was evicted.
    #[must_use]
    pub fn cut_through(&self) -> Timestamp {
        self.cut_through
    }

    /// Builds an ancestry from decoded entries.
    ///
    /// # Errors
    /// Fails if there are too many entries or they are not sorted.
    pub fn from_parts(
        entries: Vec<(NodeId, Timestamp)>,
        cut_through: Timestamp,
    ) -> Result<Self, Invalid> {
        let ascending = entries.is_sorted_by(|a, b| a.0 < b.0);
        if entries.len() > ANCESTRY_ENTRIES_MAX || !ascending {
            return Err(Invalid("`ancestry` must have at most 16 entries, sorted by origin"));
        }
        Ok(Self { entries, cut_through })
    }
}

impl<'de> Deserialize<'de> for Ancestry {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (entries, cut_through) = Deserialize::deserialize(from)?;
        Self::from_parts(entries, cut_through).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn node(n: u8) -> NodeId {
        NodeId::from_u128(u128::from(n))
    }

    proptest! {
        #[test]
        fn ancestry_is_exact_until_it_is_truncated(
            writers in proptest::collection::vec(0..24_u8, 1..80)
        ) {
            let mut ancestry: Option<Ancestry> = None;
            let mut last = BTreeMap::new();
            for (at, writer) in writers.iter().enumerate() {
                let timestamp = Timestamp::saturating(at as u64 + 1);
                let next = Ancestry::after_write(ancestry.as_ref(), node(*writer), timestamp);
                last.insert(*writer, timestamp);
                prop_assert!(next.entries().len() <= ANCESTRY_ENTRIES_MAX);
                prop_assert_eq!(next.knew(node(*writer), timestamp), Knew::Yes);
                for (writer, timestamp) in &last {
                    prop_assert_ne!(next.knew(node(*writer), *timestamp), Knew::No);
                    let later = next.knew(node(*writer), timestamp.plus(
                        std::time::Duration::from_secs(1)));
                    prop_assert_eq!(later, Knew::No);
                }
                if last.len() <= ANCESTRY_ENTRIES_MAX {
                    prop_assert_eq!(next.cut_through(), Timestamp::ZERO);
                }
                ancestry = Some(next);
            }
        }
    }

    #[test]
    fn overwriting_a_future_dated_record_claims_no_later_ancestors() {
        let at = Timestamp::saturating;
        let ancestry = |entries: &[(u8, u64)]| {
            let entries = entries.iter().map(|(n, t)| (node(*n), at(*t))).collect();
            Ancestry { entries, cut_through: Timestamp::ZERO }
        };
        let future = ancestry(&[(1, 900), (2, 50), (3, 800)]);
        let over = Ancestry::after_write(Some(&future), node(1), at(100));
        assert_eq!(over, ancestry(&[(1, 100), (2, 50)]));
    }

    #[test]
    fn a_list_from_outside_is_checked() {
        let entry = |n| (node(n), Timestamp::ZERO);
        assert!(Ancestry::from_parts(vec![entry(1), entry(2)], Timestamp::ZERO).is_ok());
        assert!(Ancestry::from_parts(vec![entry(2), entry(1)], Timestamp::ZERO).is_err());
        assert!(Ancestry::from_parts(vec![entry(1), entry(1)], Timestamp::ZERO).is_err());
        let long = (0..17).map(entry).collect();
        assert!(Ancestry::from_parts(long, Timestamp::ZERO).is_err());
    }
}
