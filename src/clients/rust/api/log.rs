//! The bodies of `/log`, `/ack` and `/complete`.

use std::ops::Not;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Envelope;
use super::schema::DateTimeSchema;
use kvs_core::model::Key;

/// The most entries in one acknowledgement.
pub const ENTRIES_MAX: usize = 10_000;

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct LogPage<'a> {
    /// Entries that have not been acknowledged. Those of one writer are in order.
    pub entries: Vec<LogEntry<'a>>,
    /// `true` if other entries are waiting behind a gap, until it closes or `gap_wait` has passed.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub held: bool,
    /// Pass this as `after`, so that the writers take turns.
    pub next: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct LogEntry<'a> {
    /// Its `key` is the entry's id.
    pub value: Envelope<'a>,
    /// `true` if a later entry of the same writer has already been acknowledged.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub late: bool,
    /// The entries before this one that have not arrived within `gap_wait`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<Gap>,
}

/// Consecutive entries of one writer that are missing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Gap {
    /// How the id of the first one begins.
    pub first: String,
    /// How many there are, or `null` if the end of their run is unknown. There may then be none.
    pub count: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AckBody {
    /// The ids of up to 10,000 entries.
    pub keys: Vec<Key>,
}

/// Whether this member has all that the sites wrote before some time.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Completeness {
    /// `true` if the time has passed, and nobody is `behind`.
    pub complete: bool,
    /// The time that was asked about.
    #[schemars(with = "DateTimeSchema")]
    pub until: String,
    /// The number of sites that may write under the prefix.
    pub sites: usize,
    /// Those whose writes may not all be here, and then the members that this one has not synced with
    /// since that time.
    pub behind: Vec<SiteBehind>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SiteBehind {
    pub name: String,
    #[schemars(extend("enum" = ["connected", "away", "never", "member"]))]
    pub state: String,
    /// This member has all of its writes from before this time.
    #[schemars(with = "Option<DateTimeSchema>")]
    pub complete_until: Option<String>,
    /// How many unsent writes it had when it last said.
    pub unsent: Option<u64>,
    /// Whether its disk was replaced or damaged, and nobody has accepted the loss yet.
    pub may_have_lost: bool,
}
