//! The system set: what every node of a cluster must know besides the data.
//!
//! Copies of it unite in any order, so it reaches all members without a leader. It lies apart from
//! the records: no key names it, and no fingerprint, count or scan shows it.

pub mod gossip_keys;
pub mod revocations;

use serde::{Deserialize, Serialize};

pub use gossip_keys::{GossipKey, GossipKeys, KeysInUse};
pub use revocations::{Revocations, TokenId, TooManyRevocations};

/// What every node must know besides the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemSet {
    /// The tokens that count no more.
    pub revocations: Revocations,
    /// The keys that seal gossip.
    pub gossip_keys: GossipKeys,
}

impl SystemSet {
    /// Adds all that `others` has.
    pub fn unite(&mut self, others: &Self) {
        self.revocations.unite(&others.revocations);
        self.gossip_keys.unite(&others.gossip_keys);
    }

    /// What a node lacks that has `known`.
    #[must_use]
    pub fn without(&self, known: &Self) -> Self {
        Self {
            revocations: self.revocations.without(&known.revocations),
            gossip_keys: self.gossip_keys.without(&known.gossip_keys),
        }
    }
}
