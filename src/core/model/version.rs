//! Versions determine which of two writes to a key wins.
//!
//! The order depends only on the two versions, so nodes agree on it even if their member lists
//! differ. [`Header::beats`](super::Header::beats) adds the record hash as the final tiebreaker.

use std::cmp::Ordering;
use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Timestamp;

/// Identifies a write by its actor and sequence number.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Dot {
    /// An id that a process draws before its first write. A site's ids rise.
    pub actor: u64,
    /// The actor's sequence number, starting at 1.
    pub counter: NonZeroU64,
}

impl Dot {
    /// A `counter` of 0 counts as 1.
    pub fn new(actor: u64, counter: u64) -> Self {
        Self { actor, counter: NonZeroU64::new(counter).unwrap_or(NonZeroU64::MIN) }
    }

    /// The actor's next write.
    #[must_use]
    pub fn next(self) -> Self {
        Self { counter: self.counter.saturating_add(1), ..self }
    }
}

/// Orders the writes to a key.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Version {
    /// When the origin accepted the write, by the origin's clock.
    pub timestamp: Timestamp,
    /// When the origin's data directory was created. The older node wins a tie.
    pub origin_joined_at: Timestamp,
    /// Unique to the write.
    #[serde(with = "uuid::serde::compact")]
    pub uuid: Uuid,
}

impl Ord for Version {
    /// The later timestamp wins. Ties go to the older node, then to the greater uuid.
    fn cmp(&self, other: &Self) -> Ordering {
        self.timestamp
            .cmp(&other.timestamp)
            .then_with(|| other.origin_joined_at.cmp(&self.origin_joined_at))
            .then_with(|| self.uuid.cmp(&other.uuid))
    }
}

impl PartialOrd for Version {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use proptest::prelude::*;

    pub(crate) fn any_version() -> impl Strategy<Value = Version> {
        // Small ranges make ties common.
        (0..4_u64, 0..3_u64, 0..4_u128).prop_map(|(t, j, u)| Version {
            timestamp: Timestamp::saturating(t),
            origin_joined_at: Timestamp::saturating(j),
            uuid: Uuid::from_u128(u),
        })
    }

    #[test]
    fn the_older_node_wins_a_tie_of_timestamps() {
        let version = |timestamp, joined, uuid| Version {
            timestamp: Timestamp::saturating(timestamp),
            origin_joined_at: Timestamp::saturating(joined),
            uuid: Uuid::from_u128(uuid),
        };
        assert!(version(2, 9, 0) > version(1, 1, 9));
        assert!(version(1, 1, 0) > version(1, 2, 9));
        assert!(version(1, 1, 2) > version(1, 1, 1));
    }

    /// Encodes a version so that byte order matches the specified order.
    fn sortable(version: &Version) -> [u8; 32] {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&version.timestamp.micros().to_be_bytes());
        bytes[8..16].copy_from_slice(&(!version.origin_joined_at.micros()).to_be_bytes());
        bytes[16..].copy_from_slice(version.uuid.as_bytes());
        bytes
    }

    proptest! {
        #[test]
        fn versions_order_as_their_sortable_bytes_do(a in any_version(), b in any_version()) {
            prop_assert_eq!(a.cmp(&b), sortable(&a).cmp(&sortable(&b)));
        }
    }
}
