//! The JSON bodies and error codes of the API, shared by the server and its clients. The API
//! description takes its schemas and field descriptions from these types.
//!
//! This file has the responses, [`request`] the requests and [`code`] the errors.
//!
//! Fields are serialized in declaration order. Types with a lifetime borrow values from the store
//! when serializing, and own everything when deserialized.

#![allow(missing_docs, reason = "doc comments here become part of the OpenAPI document")]
#![allow(clippy::option_option, reason = "an absent field differs from a `null` one")]
#![allow(clippy::struct_field_names, reason = "field names are part of the API")]

pub mod batch;
pub mod code;
pub mod log;
pub mod manifest;
pub mod past;
pub mod reports;
pub mod request;
pub mod rollout;
#[doc(hidden)]
pub mod schema;
pub mod sites;

use std::borrow::Cow;
use std::fmt;
use std::ops::Not;
use std::time::Duration;

use base64::Engine as _;
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use schemars::JsonSchema;
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;
use uuid::Uuid;

pub use self::reports::{SupersededBody, SupersededItem};
use self::schema::{AnySchema, Base64Schema, DateTimeSchema, FingerprintSchema};
use kvs_core::model::member::{CertificateLife, SeedAnswer, SyncResult};
use kvs_core::model::status::{NodeMode, StorageRoom};
pub use kvs_core::model::status::{QuorumStatus, VoterState};
use kvs_core::model::{Key, MemberState, Timestamp};

/// How often an idle watch shows its client that the node is alive.
pub const WATCH_HEARTBEAT: Duration = Duration::from_secs(3);
/// A node that misses two heartbeats counts as dead.
pub const WATCH_SILENCE_MAX: Duration = Duration::from_secs(2 * WATCH_HEARTBEAT.as_secs() + 1);

/// Bytes that appear in JSON as a base64 string.
#[derive(Debug)]
pub struct Base64<'a>(pub Cow<'a, [u8]>);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(&Base64Display::new(&self.0, &STANDARD))
    }
}

impl<'de> Deserialize<'de> for Base64<'_> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        // A visitor, because the text can be many megabytes and should not be copied.
        struct Decoder;

        impl Visitor<'_> for Decoder {
            type Value = Vec<u8>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string of padded base64 (RFC 4648)")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Vec<u8>, E> {
                STANDARD.decode(text).map_err(|_| E::custom("use padded base64 (RFC 4648)"))
            }
        }

        Ok(Self(from.deserialize_str(Decoder)?.into()))
    }
}

/// Deserializes a field as `Some` even if it is `null`.
///
/// # Errors
/// Fails if the field is not a `T`.
pub fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// A value with its version and metadata. In `/superseded` and `/watch` it can also be a delete.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("oneOf" = [
    { "required": ["expires_at", "content_type"] },
    { "required": ["deleted"] }
]))]
pub struct Envelope<'a> {
    pub key: Key,
    pub uuid: Uuid,
    pub timestamp: Timestamp,
    /// The node that accepted the write.
    pub origin: Uuid,
    #[schemars(with = "DateTimeSchema")]
    pub origin_joined_at: String,
    /// The version this write replaced on its origin.
    pub parent: Option<Uuid>,
    /// `null` if the value never expires.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<DateTimeSchema>")]
    pub expires_at: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub content_type: Option<Cow<'a, str>>,
    /// The size of the value in bytes, unless the value is hidden from this token.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub size: Option<u64>,
    /// The value, if it is JSON.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub data: Option<Cow<'a, RawValue>>,
    /// The value, if it is UTF-8 text and not JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub text: Option<Cow<'a, str>>,
    /// The value, if it is not returned as JSON or text.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Base64Schema")]
    pub data_base64: Option<Base64<'a>>,
    /// `true` if the value is too large to include, no longer stored, or hidden from this token.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub omitted: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    pub deleted: bool,
    /// `quorum` if a majority of the voters answered the read of a single key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub scope: Option<Cow<'a, str>>,
    /// Present on a site if no hub has this version yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsent: bool,
}

/// An accepted write to a single key.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Written<'a> {
    /// `true` for a swap.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub swapped: bool,
    pub key: Key,
    pub uuid: Uuid,
    pub timestamp: Timestamp,
    /// The node that accepted the write.
    pub origin: Uuid,
    /// `quorum` means that a majority of the voters decided, as for every key under `strong/`.
    /// `local` means that this node decided alone, so another node may accept a write with the same
    /// condition at the same time.
    pub scope: Cow<'a, str>,
    /// `true` for a delete.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub deleted: bool,
    /// For a swap, the version it replaced, or `null` if the key did not exist.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Previous>")]
    pub previous: Option<Option<Previous>>,
    /// For a patch, the new value.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub data: Option<Cow<'a, RawValue>>,
    /// `true` if `data` exceeds 64 KiB or is no longer stored.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub omitted: bool,
    /// Absent if the value never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DateTimeSchema")]
    pub expires_at: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Previous {
    pub uuid: Uuid,
    pub timestamp: Timestamp,
}

/// An error (RFC 9457).
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Problem<'a> {
    /// `urn:kvs:` followed by the code.
    pub r#type: String,
    pub title: Cow<'a, str>,
    pub status: u16,
    /// What went wrong and how to fix it.
    pub detail: Cow<'a, str>,
    /// A stable, machine-readable name for the error.
    pub code: Cow<'a, str>,
    /// `false` if a swap was rejected because its expectation was not met.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "bool")]
    pub swapped: Option<bool>,
    /// After a failed condition, the current value, or `null` if the key does not exist.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Envelope<'_>>")]
    pub current: Option<Option<Envelope<'a>>>,
    /// The index, in `success` or `failure`, of the operation that aborted a transaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "usize")]
    pub operation: Option<usize>,
    /// The index of the patch operation that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "usize")]
    pub failed: Option<usize>,
    /// Set if this try wrote nothing because of the date in its uuid. Unless an earlier try may have
    /// written, send the request again with this uuid.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Uuid")]
    pub fresh_uuid: Option<Uuid>,
    /// With `too_few_copies`, how many nodes are known to have the writes so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "usize")]
    pub copies: Option<usize>,
    /// With `past_unknown`, how far back this node can answer the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "DateTimeSchema")]
    pub earliest: Option<String>,
    /// With `past_unknown`, up to 100 keys whose history does not reach back far enough.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<Key>,
    /// With `merge_conflict`, up to 100 JSON pointers to what both sides have changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
}

/// The body of `/copies`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Copies {
    /// How many nodes, including this one, are known to have all the writes on disk, or later writes
    /// of the same keys.
    pub copies: usize,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct TxnOutcome<'a> {
    /// `true` if all compares passed and `success` ran; `false` if `failure` ran.
    pub succeeded: bool,
    /// The indexes of the compares that failed, in ascending order.
    pub failed: Vec<u32>,
    /// One result per operation, in order.
    pub results: Vec<TxnResult<'a>>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TxnResult<'a> {
    Put {
        key: Key,
        uuid: Uuid,
        timestamp: Timestamp,
    },
    Patch {
        key: Key,
        uuid: Uuid,
        timestamp: Timestamp,
        /// The new value.
        #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
        #[schemars(with = "AnySchema")]
        data: Option<Cow<'a, RawValue>>,
        /// `true` if `data` exceeds 64 KiB or is no longer stored.
        #[serde(default, skip_serializing_if = "Not::not")]
        omitted: bool,
    },
    Delete {
        key: Key,
        /// Whether the key existed.
        deleted: bool,
    },
    /// `null` if the key does not exist.
    Get(Option<Box<Envelope<'a>>>),
    Append {
        /// The new entry's id.
        key: Key,
        uuid: Uuid,
        timestamp: Timestamp,
    },
}

/// A page of `/ls`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Children {
    pub prefix: String,
    /// Sorted by `name` for keys and by `name/` for directories.
    pub children: Vec<Child>,
    /// Pass this as `after` to get the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub next: Option<String>,
}

/// A key or a directory. A name that is both is listed twice.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Child {
    /// The last path segment.
    pub name: String,
    #[schemars(extend("enum" = ["key", "dir"]))]
    pub kind: Cow<'static, str>,
    /// Absent for a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Uuid")]
    pub uuid: Option<Uuid>,
    /// Absent for a directory.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Timestamp")]
    pub timestamp: Option<Timestamp>,
    /// Present on a site if no hub has this version yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsent: bool,
}

/// A page of `/scan`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Page")]
pub struct ScanPage<'a> {
    pub prefix: String,
    pub items: Vec<Envelope<'a>>,
    /// Pass this as `after` to get the next page. Absent on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub next: Option<String>,
}

/// A page or, with `format=values`, the values that are JSON.
#[derive(JsonSchema)]
#[serde(untagged)]
pub enum Scanned<'a> {
    ScanPage(ScanPage<'a>),
    Values(Vec<AnySchema>),
}

/// The last line of an NDJSON scan with `end=true`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct EndLine {
    /// Always `true`.
    pub end: bool,
    /// The number of lines before this one.
    pub items: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Erased {
    /// The number of keys, reports or sites deleted.
    pub deleted: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct History<'a> {
    pub key: Key,
    /// Newest first.
    pub revisions: Vec<RevisionBody<'a>>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Revision")]
pub struct RevisionBody<'a> {
    pub uuid: Uuid,
    pub timestamp: Timestamp,
    /// The node that accepted the write.
    pub origin: Uuid,
    /// The version this write replaced on its origin.
    pub parent: Option<Uuid>,
    pub deleted: bool,
    #[schemars(with = "Option<DateTimeSchema>")]
    pub expires_at: Option<String>,
    #[schemars(extend("enum" = ["current", "replaced", "superseded", "expired"]))]
    pub outcome: Cow<'a, str>,
    /// How many times the value was touched, if ever. `uuid` and `timestamp` then refer to the most
    /// recent touch.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub touched: Option<u64>,
    /// The version that replaced this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Uuid")]
    pub by: Option<Uuid>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub content_type: Option<Cow<'a, str>>,
    /// The size of the value in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub size: Option<u64>,
    /// The value, if it is JSON.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schemars(with = "AnySchema")]
    pub data: Option<Cow<'a, RawValue>>,
    /// The value, if it is UTF-8 text and not JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub text: Option<Cow<'a, str>>,
    /// The value, if it is not returned as JSON or text.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Base64Schema")]
    pub data_base64: Option<Base64<'a>>,
    /// `true` if the value is too large to include or is no longer stored.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub omitted: bool,
    /// Present on a site if no hub has this version yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unsent: bool,
}

/// One node's view of the cluster.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Cluster {
    /// `null` if clustering is disabled.
    pub cluster_id: Option<Uuid>,
    pub node: Node,
    /// All members, including this node, sorted by name.
    pub members: Vec<MemberBody>,
    /// The fingerprint of this node's store.
    #[schemars(with = "FingerprintSchema")]
    pub fingerprint: String,
    /// The number of live values.
    pub keys: u64,
    /// The number of deleted or expired records.
    pub tombstones: u64,
    /// Whether every connected member last reported the same fingerprint as this node. `null` if
    /// none differs, but an alive member is neither connected nor reached through another. Never
    /// true while this node is in its initial sync, or its storage has failed.
    pub converged: Option<bool>,
    /// The number of writes this node has acknowledged that no other member has seen, or `null` if
    /// unknown.
    pub unreplicated: Option<u64>,
    /// Present if this node is a site. It then lists only itself as a member, and has converged
    /// only while it is connected and up to date.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "OwnSite")]
    pub site: Option<OwnSite>,
}

impl Cluster {
    /// Returns the members other than the node itself.
    pub fn peers(&self) -> impl Iterator<Item = &MemberBody> {
        self.members.iter().filter(|member| member.id != self.node.member.id)
    }
}

/// A site's scope and its connection to a hub.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct OwnSite {
    pub name: String,
    /// The prefixes that it may read, besides those that it may write.
    pub read: Vec<String>,
    /// The prefixes that it may write.
    pub write: Vec<String>,
    /// Always true. It tells a follower of 0.6.0 to store its status in the site's private folder.
    pub private_statuses: bool,
    pub connected: bool,
    /// The name of its current or latest hub.
    pub hub: Option<String>,
    /// The address that this hub answered at.
    pub address: Option<String>,
    /// When it last heard from a hub (RFC 3339).
    pub last_contact_at: Option<String>,
    /// When its last session ended (RFC 3339).
    pub last_sync_at: Option<String>,
    /// Why it cannot connect or sync.
    pub error: Option<String>,
}

/// What a request without a token may do.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Anonymous {
    /// As in a token: `read:prices write:shops/7`.
    pub scope: String,
    /// Whether the node has `auth.keys_dir`, so that a token can give other permissions.
    pub accepts_tokens: bool,
}

/// The node that served the request.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Node {
    #[serde(flatten)]
    pub member: MemberBody,
    /// Present if the node is not ready, and says why.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub unready: Option<String>,
    /// Whether the node is still waiting for its initial sync and cannot serve data.
    pub syncing: bool,
    /// Which members the initial sync is waiting for, and why.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub waits_for: String,
    /// Present if the node is not ready because its clock is implausible or outnumbered.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub clock_error: Option<String>,
    /// How far the greatest timestamp exchanged with a peer is ahead of the clock. Present if that
    /// is more than `sync.clock_drift_max`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub high_ahead_ms: Option<u64>,
    /// Describes damage to the data files that this member will repair once it reaches a peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub damage: Option<String>,
    /// Present if any member has met a copy of a voter, so that strong keys may have diverged. It
    /// stays until the quorum is recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub divergence: Option<String>,
    /// Why a backup is overdue, if one is.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub backup_overdue: Option<String>,
    /// The configured seeds, excluding this node.
    pub seeds: Vec<SeedAnswer>,
    /// The progress of a gossip key rotation, or a problem with the secret file.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub gossip_key: String,
    pub certificates: Vec<CertificateLife>,
    /// Present if the node requires tokens, and the caller has the `admin` or `metrics` scope.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Tokens")]
    pub tokens: Option<Tokens>,
    /// Present if the request has no token, and got the permissions of `--anonymous-scopes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Anonymous")]
    pub anonymous: Option<Anonymous>,
    /// Present on a member that lets anyone administer the cluster, and says what to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub open: Option<String>,
    pub mode: NodeMode,
    pub storage: StorageRoom,
}

/// The tokens that a node accepts.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Tokens {
    /// The thumbprints of the public keys in `auth.keys_dir`, sorted.
    pub keys: Vec<String>,
    /// The tokens that were issued for more than a week, have less than a week left, and were used
    /// on this node in the past day. The 100 that end first are listed.
    pub expiring: Vec<ExpiringToken>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ExpiringToken {
    /// The token's owner.
    pub sub: String,
    /// The token's id.
    pub jti: String,
    #[schemars(with = "DateTimeSchema")]
    pub expires_at: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Member")]
pub struct MemberBody {
    pub id: Uuid,
    pub name: String,
    pub state: MemberState,
    /// When the member entered this state, as far as this node knows.
    #[schemars(with = "DateTimeSchema")]
    pub since: String,
    #[schemars(with = "DateTimeSchema")]
    pub joined_at: String,
    pub gossip: String,
    pub peer: String,
    pub http: String,
    pub software: String,
    /// The fingerprint the member last reported, or `null` if it has not reported yet.
    #[schemars(with = "Option<FingerprintSchema>")]
    pub fingerprint: Option<String>,
    #[schemars(with = "Option<DateTimeSchema>")]
    pub fingerprint_at: Option<String>,
    /// The number of writes this node has acknowledged that the member has not seen, or `null` if
    /// unknown.
    pub unseen: Option<u64>,
    #[schemars(with = "Option<DateTimeSchema>")]
    pub last_sync_at: Option<String>,
    /// How far the member's clock is ahead of this node's, or `null` if it is unreachable.
    pub clock_skew_ms: Option<i64>,
    /// How many of the reports in `/superseded` the member has made. Absent without the `admin` or
    /// `metrics` scope.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u32")]
    pub lost_writes: Option<u32>,
    /// Whether this node has a connection of its own to the member.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub connected: bool,
    /// Why this node cannot exchange data with the member.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "String")]
    pub error: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Sessions {
    pub peers: Vec<SyncResult>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Mode {
    pub mode: NodeMode,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Left {
    /// The number of reports in `/superseded` that only this node has, such as those marked
    /// `let_go`. They are unavailable once it stops.
    pub superseded: u64,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Backups {
    pub backups: Vec<BackupBody>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Backup")]
pub struct BackupBody {
    /// The backup's directory, relative to `backup.dir`.
    pub path: String,
    /// The backup contains every write acknowledged before this time.
    #[schemars(with = "DateTimeSchema")]
    pub at: String,
    /// The number of live values.
    pub keys: u64,
    /// The total size of its files.
    pub bytes: u64,
    /// Whether `backup.every` triggered the backup. Old scheduled backups are deleted
    /// automatically.
    pub scheduled: bool,
    /// Present if the voters did not confirm its strong keys. They may be out of date, and a group may
    /// have only a part of a transaction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// How long the backup took. Only returned when creating a backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "u64")]
    pub duration_ms: Option<u64>,
}

impl BackupBody {
    /// The warning about a backup that is [`Self::unconfirmed`].
    pub const UNCONFIRMED: &str = "the backup's strong keys are unconfirmed, so they may be out of \
        date or show only a part of a transaction; that happens on a site, on a full disk, without \
        a majority of the voters, or if a group changes just then";
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Revocations")]
pub struct RevocationsBody {
    /// Sorted by `jti`.
    pub revocations: Vec<Revocation>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Revocation {
    /// The token's id.
    pub jti: String,
    #[schemars(with = "DateTimeSchema")]
    pub revoked_at: String,
    /// After this time, the entry may make room for another if the list is full.
    #[schemars(with = "DateTimeSchema")]
    pub kept_until: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Health {
    #[schemars(extend("enum" = ["live", "ready", "readable"]))]
    pub status: String,
    /// Present if the node serves reads but is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Unready")]
    pub unready: Option<Unready>,
    /// Present if the node is in `read_only` mode.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "NodeMode")]
    pub mode: Option<NodeMode>,
    /// Present in `/health/readable`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Replication")]
    pub replication: Option<Replication>,
}

/// Whether a node is receiving the writes of the other nodes.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, JsonSchema)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of the response")]
pub struct Replication {
    /// Whether the node is a site.
    pub site: bool,
    /// Whether a member is connected to another member, or a site to a hub. Always `true` on a
    /// member that knows of no other member and has no seeds.
    pub connected: bool,
    /// Whether the node is connected, and has completed a sync since it connected.
    pub caught_up: bool,
    /// Whether a member reaches a working majority of the voters, or a site is connected.
    pub strong: bool,
}

/// Why a node does not accept writes.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct Unready {
    pub code: String,
    pub detail: String,
}
