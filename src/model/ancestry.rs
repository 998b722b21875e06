//! Which earlier writes a write knew: for each origin, the last timestamp in the line of writes
//! that ends with it.
//!
//! A key with one writer has one entry. The list is bounded. Of the entries cut off it remembers
//! only the greatest timestamp, so the answer to "did this write know that one?" is *yes*, *no* or,
//! only after a cut, *unknown*. Must not know which nodes are members.

use serde::{Deserialize, Deserializer, Serialize};

use super::{Invalid, NodeId, Timestamp};

/// The most entries that a record carries.
pub const ANCESTRY_ENTRIES_MAX: usize = 16;

/// For each origin the last timestamp in a record's line of writes.
///
/// Invariants: at most [`ANCESTRY_ENTRIES_MAX`] entries, strictly ascending by origin.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Ancestry {
    entries: Vec<(NodeId, Timestamp)>,
    /// The greatest timestamp among the entries cut off; zero when none was.
    cut_through: Timestamp,
}

/// Whether a write knew another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Knew {
    /// It did: it follows the other in one line of writes.
    Yes,
    /// It did not: the two are concurrent, or the other came later.
    No,
    /// The list cannot say: the entry could be one of those cut off.
    Unknown,
}

impl Ancestry {
    /// The list of a new write by `origin` at `timestamp` that replaces a record with the list
    /// `replaced`; dead records count as replaced too.
    #[must_use]
    pub fn after_write(replaced: Option<&Self>, origin: NodeId, timestamp: Timestamp) -> Self {
        let mut ancestry = replaced.cloned().unwrap_or_default();
        // later times came from a clock that was ahead, and would claim writes not yet made
        ancestry.entries.retain(|(o, at)| *o != origin && *at <= timestamp);
        let at = ancestry.entries.partition_point(|(o, _)| *o < origin);
        ancestry.entries.insert(at, (origin, timestamp));
        if ancestry.entries.len() > ANCESTRY_ENTRIES_MAX {
            ancestry.cut_oldest(origin);
        }
        ancestry
    }

    /// Cuts off the entry with the least timestamp, except that of `keep`.
    fn cut_oldest(&mut self, keep: NodeId) {
        let oldest = self.entries.iter().filter(|(o, _)| *o != keep).map(|(o, t)| (*t, *o)).min();
        if let Some((timestamp, origin)) = oldest {
            self.entries.retain(|(o, _)| *o != origin);
            self.cut_through = self.cut_through.max(timestamp);
        }
    }

    /// Whether the write with this list knew the write of `origin` at `timestamp`.
    #[must_use]
    pub fn knew(&self, origin: NodeId, timestamp: Timestamp) -> Knew {
        match self.entries.binary_search_by_key(&origin, |(o, _)| *o) {
            Ok(at) if self.entries.get(at).is_some_and(|(_, t)| *t >= timestamp) => Knew::Yes,
            Err(_) if timestamp <= self.cut_through => Knew::Unknown,
            Ok(_) | Err(_) => Knew::No,
        }
    }

    /// The entries, ascending by origin.
    #[must_use]
    pub fn entries(&self) -> &[(NodeId, Timestamp)] {
        &self.entries
    }

    /// The greatest timestamp among the entries cut off; zero when none was.
    #[must_use]
    pub fn cut_through(&self) -> Timestamp {
        self.cut_through
    }

    /// The list with these entries, which were decoded.
    ///
    /// # Errors
    /// When they are too many or out of order.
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
        fn a_line_of_writes_is_known_exactly_until_it_is_cut(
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
    fn a_write_over_a_record_of_the_future_knows_no_later_writes() {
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
