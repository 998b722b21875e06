//! The bodies of `/sites` and `/admissions`.

use schemars::JsonSchema;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use uuid::Uuid;

use super::present;
use super::schema::{DateTimeSchema, PublicKeySchema, SizeSchema};
use kvs_core::model::site::HubAddress;
use kvs_core::model::{Prefix, size};

/// A site's settings. Each field replaces the current setting, and an absent one keeps it.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SiteBody {
    /// The site's Ed25519 public key, in hex. Required for a new site. Changing it locks out the
    /// previous join string for good.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<PublicKeySchema>")]
    pub public_key: Option<String>,
    /// The prefixes that the site may read. The empty prefix covers every key.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Vec<String>>")]
    pub read: Option<Vec<Prefix>>,
    /// The prefixes that the site may read and write. The two lists can have 64 entries in all.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Vec<String>>")]
    pub write: Option<Vec<Prefix>>,
    /// Where the site dials: `HOST[:PORT]` of a member's peer port, or the URL of its HTTP port. An
    /// empty list stands for the addresses that the members advertise.
    #[serde(deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Vec<String>>")]
    pub hubs: Option<Vec<HubAddress>>,
    /// The limit on the site's live values, in bytes or as in `64MiB`. A new site gets 256 MiB.
    #[serde(deserialize_with = "quota", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<SizeSchema>")]
    pub quota_bytes: Option<u64>,
    /// Turns the writes that wait on the site because its scope forbids them into reports, and clears
    /// its notice of a damaged or replaced disk. Unlike the settings, this only lasts until the next change.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_loss: bool,
}

fn quota<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    let json = Box::<RawValue>::deserialize(from)?;
    if let Ok(bytes) = json.get().parse() {
        return Ok(Some(bytes));
    }
    let text = serde_json::from_str::<String>(json.get());
    let bytes = size::parse(text.as_deref().unwrap_or(json.get())).map_err(D::Error::custom)?;
    Ok(Some(bytes.unsigned_abs()))
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Sites {
    /// Sorted by health, worst first, and then by name.
    pub sites: Vec<SiteStatus>,
}

/// A node that is not trusted, and holds only the keys of its scope.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Site")]
pub struct SiteStatus {
    pub name: String,
    /// The `origin` of the site's writes.
    pub id: Uuid,
    /// Changes with its key, scope, hubs and quota. Send it in `If-Match` to change or remove the
    /// site only if it is as you saw it.
    pub version: Uuid,
    #[schemars(with = "PublicKeySchema")]
    pub public_key: String,
    /// The prefixes that it may read, besides those in `write`.
    pub read: Vec<String>,
    pub write: Vec<String>,
    /// Where it dials.
    pub hubs: Vec<String>,
    /// Whether `hubs` follows the addresses that the members advertise.
    pub default_hubs: bool,
    pub quota_bytes: u64,
    /// The size of its live values on this member, which the quota limits.
    pub used_bytes: u64,
    /// The size of its tombstones and expired values. Together with the live values, they may take
    /// twice the quota.
    pub dead_bytes: u64,
    /// The size of its keys' history, which is cut to fit the quota and never blocks a write.
    pub history_bytes: u64,
    #[schemars(extend("enum" = ["connected", "away", "never"]))]
    pub state: String,
    /// The member that it is, or was last, connected to.
    pub hub: Option<String>,
    #[schemars(with = "Option<DateTimeSchema>")]
    pub last_contact_at: Option<String>,
    /// Whether it is connected, and known to have all that its hub has for it. Other members than
    /// the hub learn of a change within about 2 s, but overlook small writes for 10 s.
    pub up_to_date: bool,
    /// How many unsent writes it had when it last said.
    pub unsent: Option<u64>,
    /// This member has all of its writes from before this time.
    #[schemars(with = "Option<DateTimeSchema>")]
    pub complete_until: Option<String>,
    pub software: Option<String>,
    /// The number of its reports that nobody has resolved yet.
    pub lost_writes: u64,
    /// `unknown` if no problem is known, but it is not connected.
    #[schemars(extend("enum" = ["failing", "warning", "unknown", "good"]))]
    pub health: String,
    /// What needs attention, worst first, as of its last contact. Being away is not a problem.
    pub problems: Vec<String>,
    /// The keys with the statuses of its followers that have failed or stopped.
    pub failed_statuses: Vec<String>,
    /// The first problem, if it is `failing`.
    pub error: Option<String>,
    /// Only returned by `PUT`. To get the join string, append the 32-byte seed of the private key
    /// in unpadded base64url.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub join_prefix: Option<String>,
}

/// The sites that a cluster does not serve because it was restored from a backup.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Admissions {
    /// The sites that nobody has admitted yet, sorted by name.
    pub waiting: Vec<WaitingSite>,
}

/// A site, and what it could reach once it is admitted.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WaitingSite {
    pub name: String,
    /// The prefixes that it may read, besides those in `write`.
    pub read: Vec<String>,
    pub write: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AdmitBody {
    /// The names of the sites to admit. A site that is not waiting stays as it is.
    pub sites: Vec<String>,
}
