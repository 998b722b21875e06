//! The bodies of `/superseded`, `/resolve` and `/merge`.

use std::borrow::Cow;
use std::ops::Not;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use uuid::Uuid;

use super::schema::{AnySchema, DateTimeSchema};
use super::{Envelope, present};
use kvs_core::model::Key;

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SupersededPage")]
pub struct SupersededBody<'a> {
    pub items: Vec<SupersededItem<'a>>,
    /// Pass this as `since` in the next request. Present even on the last page.
    pub next: String,
    /// Whether reports between `since` and `next` may be missing. The oldest reports are dropped
    /// once `storage.superseded_bytes_max` is exceeded. At most 1,000 reports of a site are listed
    /// at a time, and the others follow as those are removed.
    pub truncated: bool,
}

/// A report of a write that lost a merge.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SupersededItem<'a> {
    pub key: Key,
    pub lost: Envelope<'a>,
    /// The write that replaced it, or `null` if the peer no longer had a record of the key.
    pub winner: Option<Envelope<'a>>,
    /// The latest version that both writes descend from, or `null` if each of them created the key.
    /// Absent if it is unknown.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Envelope<'_>>")]
    pub base: Option<Option<Envelope<'a>>>,
    #[schemars(extend("enum" = ["concurrent", "unknown", "let_go"]))]
    pub causal: Cow<'a, str>,
    /// The transaction the lost write belonged to. All its writes share this uuid.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Uuid")]
    pub txn: Option<Uuid>,
    /// When the member or site merged the two writes.
    #[schemars(with = "DateTimeSchema")]
    pub at: String,
    /// The site that made this report. Absent if a member or this node made it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub site: Option<String>,
    /// The member that made this report. Absent if a site made it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub member: Option<String>,
    /// The member or site that accepted the lost write, if this node knows its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub lost_by: Option<String>,
    /// The member or site that accepted the winning write, if this node knows its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub won_by: Option<String>,
    /// `true` if the site may not write the key, or was removed. It may have made the report up, so
    /// do not write either value back.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub unverified: bool,
}

/// A report has been resolved.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Resolved {
    /// `false` if the key already had the new value, so that only the report was dismissed.
    pub written: bool,
}

/// Two JSON documents, and the one that both were made from.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, bound(deserialize = "'de: 'a"))]
pub struct MergeBody<'a> {
    /// Leave it out if each side created the document.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub base: Option<&'a RawValue>,
    /// The result keeps the layout of this one.
    #[schemars(with = "AnySchema")]
    pub ours: &'a RawValue,
    #[schemars(with = "AnySchema")]
    pub theirs: &'a RawValue,
}
