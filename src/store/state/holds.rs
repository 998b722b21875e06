//! Which dead records a member has to keep, because an older write of their key may yet arrive.
//!
//! A dead record beats an older write only while it exists. So it is *held* until every node that
//! may write its key has delivered the writes that it made before the record died.

use bytes::Bytes;
use rangemap::RangeMap;

use kvs_core::model::log::EntryId;
use kvs_core::model::site::KeyRange;
use kvs_core::model::{Key, Timestamp};

/// For each key, the time from which its writes may not have arrived yet.
#[derive(Clone, Debug)]
pub struct Holds {
    /// The members' time, which applies to all keys.
    members: Timestamp,
    /// Where a site may write, the time of the site that is furthest behind.
    sites: RangeMap<Bytes, Timestamp>,
    earliest: Timestamp,
}

impl Holds {
    /// Combines the time of the `members` with those of the `sites` and their writable ranges.
    pub fn new(members: Timestamp, mut sites: Vec<(Timestamp, KeyRange)>) -> Self {
        // A later entry of the map overwrites those that it overlaps.
        sites.sort_by_key(|(since, _)| std::cmp::Reverse(*since));
        let earliest = sites.last().map_or(members, |(since, _)| members.min(*since));
        let sites = sites.into_iter().map(|(since, range)| (range, since)).collect();
        Self { members, sites, earliest }
    }

    /// Holds every dead record, as a member must until it has heard from the others.
    pub fn all() -> Self {
        Self::new(Timestamp::ZERO, Vec::new())
    }

    /// Holds nothing, for a node that has no other to wait for.
    pub(crate) fn none() -> Self {
        Self::new(Timestamp::MAX, Vec::new())
    }

    /// No record that died before this time is held.
    pub(crate) fn earliest(&self) -> Timestamp {
        self.earliest
    }

    /// Whether a record is held even when room is short. An entry of a log is written only once, so
    /// without its tombstone, an absent node at worst reports it as lost.
    pub(crate) fn needs(&self, key: &Key, at: Timestamp) -> bool {
        self.contains(key, at) && EntryId::parse(key).is_none()
    }

    /// Whether a record of `key` that died `at` that time is held.
    pub(crate) fn contains(&self, key: &Key, at: Timestamp) -> bool {
        let site = || self.sites.get(&Bytes::copy_from_slice(key.as_bytes()));
        // Nobody writes a strong key while offline.
        !key.is_strong() && (at >= self.members || site().is_some_and(|since| at >= *since))
    }
}
