//! The bodies of `/rollout` and `/rollouts`.

use std::ops::Not;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::schema::DateTimeSchema;
use kvs_core::model::Key;

/// What `kvs apply` has put under a prefix, and how far it has come.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Rollout {
    /// `null` if the prefix has none that can be read.
    pub manifest: Option<AppliedManifest>,
    /// How this node's keys differ from the manifest.
    pub drift: Vec<Drift>,
    /// The sites that may read the whole prefix. Empty with `keys=true`, and on a site.
    pub sites: Vec<SiteProgress>,
    /// With `keys=true`, all keys under the prefix at one moment.
    pub keys: Vec<AppliedKey>,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppliedManifest {
    /// Differs for each apply, even of the same files.
    pub uuid: Uuid,
    pub label: String,
    /// As the client gave it. The audit log has the token.
    pub author: String,
    #[schemars(with = "DateTimeSchema")]
    pub applied_at: String,
    /// Covers the names, contents and executable bits of all files.
    pub hash: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Drift {
    /// Relative to the prefix.
    pub name: String,
    /// Followers ignore an `added` key, and wait in the other cases. Only the manifest itself can be
    /// `inconsistent`.
    #[schemars(extend("enum" = ["changed", "missing", "added", "inconsistent"]))]
    pub kind: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SiteProgress {
    pub name: String,
    /// Until it has reported on this manifest, a site is `pending` or `away`. One that has reported
    /// success is `last_ran` while it is not connected.
    #[schemars(extend("enum" = ["running", "last_ran", "failed", "pending", "away"]))]
    pub state: String,
    /// As in `/sites`. It also covers what has nothing to do with this rollout.
    #[schemars(extend("enum" = ["failing", "warning", "unknown", "good"]))]
    pub health: String,
    /// Why it is not `running`, or else a warning. Any lines after the first are the site's own
    /// words, which need the `read` scope for its report.
    pub reason: Option<String>,
    #[schemars(with = "Option<DateTimeSchema>")]
    pub last_contact_at: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AppliedKey {
    /// Relative to the prefix.
    pub name: Key,
    pub uuid: Uuid,
    /// The first 32 hex digits of the value's BLAKE3 hash.
    pub hash: String,
    /// Whether the manifest has no file of this name.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub unlisted: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub executable: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub expires: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Rollouts {
    /// Those with the most sites come first.
    pub prefixes: Vec<String>,
}
