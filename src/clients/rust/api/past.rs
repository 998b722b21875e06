//! The body of `/diff`.

use std::ops::Not;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Envelope;
use super::schema::DateTimeSchema;
use kvs_core::model::Key;

/// The keys whose value differs from the one that they had at an earlier time.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DiffPage<'a> {
    pub prefix: String,
    /// The earlier time.
    #[schemars(with = "DateTimeSchema")]
    pub at: String,
    /// This node cannot list what a prefix held before this time.
    #[schemars(with = "DateTimeSchema")]
    pub earliest: String,
    /// Sorted by key. It can be empty although another page follows.
    pub items: Vec<DiffItem<'a>>,
    /// Pass this as `after` to get the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub next: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct DiffItem<'a> {
    pub key: Key,
    /// The earlier version, or `null` if the key did not exist, or with `unknown`.
    pub then: Option<Envelope<'a>>,
    /// The current version without its value, or `null` if the key does not exist.
    pub now: Option<Envelope<'a>>,
    /// `true` if the key's history does not reach back to that time.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub unknown: bool,
}
