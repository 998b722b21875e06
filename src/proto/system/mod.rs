//! The system set, which contains cluster-wide metadata.
//!
//! Copies can be merged in any order, so no leader is needed. It is stored separately from the
//! records and never appears in fingerprints, counts or scans.

pub mod gossip_keys;
pub mod revocations;

use serde::{Deserialize, Serialize};

pub use gossip_keys::{GossipKey, GossipKeys, KeysInUse};
pub use revocations::{Revocations, TokenId};

/// Metadata that is replicated to every node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SystemSet {
    /// Revoked tokens.
    pub revocations: Revocations,
    /// Gossip keys and their rotation state.
    pub gossip_keys: GossipKeys,
}

impl SystemSet {
    /// Merges another copy into this one.
    pub fn unite(&mut self, others: &Self) {
        self.revocations.unite(&others.revocations);
        self.gossip_keys.unite(&others.gossip_keys);
    }

    /// Returns the entries that are missing or outdated in `known`.
    #[must_use]
    pub fn without(&self, known: &Self) -> Self {
        Self {
            revocations: self.revocations.without(&known.revocations),
            gossip_keys: self.gossip_keys.without(&known.gossip_keys),
        }
    }
}
