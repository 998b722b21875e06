//! What a node reports about its mode, its disk and the voters.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Whether a node accepts client writes. Merges, sweeps and retries of remembered requests work in
/// either mode.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeMode {
    /// Writes are accepted.
    #[default]
    Normal,
    /// Writes are rejected.
    ReadOnly,
}

crate::schemas! {
    NodeMode = { "type": "string", "enum": [Self::Normal, Self::ReadOnly] };
}

/// Disk usage of the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Storage")]
pub struct StorageRoom {
    /// Whether storage accepts all writes. If not, `/health/readable` explains why.
    pub writable: bool,
    /// Free disk space, rounded down to whole MiB. `null` if unknown, or without the `admin` or
    /// `metrics` scope.
    pub free_bytes: Option<u64>,
    /// The total size of the data files, rounded up to whole MiB. `null` if unknown, or without the
    /// `admin` or `metrics` scope.
    pub used_bytes: Option<u64>,
}

/// The voters, as one node sees them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Quorum")]
pub struct QuorumStatus {
    /// Rises with each founding and recovery.
    pub generation: u64,
    /// Rises with each change of voters. 0 until the quorum has been founded.
    pub epoch: u64,
    /// Sorted by name.
    pub voters: Vec<NamedVoter>,
    /// Whether a voter has found that acknowledged writes are missing from the votes. Some strong
    /// keys then fail until a forced recovery.
    pub votes_lost: bool,
}

/// A voter and its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Voter")]
pub struct NamedVoter {
    /// Its `node.name`.
    pub name: String,
    /// Whether it votes.
    pub state: VoterState,
}

/// `voting`, `fetching` if it answers but cannot vote yet, `unfit` if its disk or clock has failed,
/// or `absent` if it does not answer this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "comments on variants would complicate the API description")]
pub enum VoterState {
    Voting,
    Fetching,
    Unfit,
    Absent,
}

impl QuorumStatus {
    /// The number of voters that are voting.
    pub fn voting(&self) -> usize {
        self.voters.iter().filter(|voter| voter.state == VoterState::Voting).count()
    }
}
