//! The audit log: who wrote which key, and who was denied access.
//!
//! The writer appends a line for each write just before it commits. Denied requests (`refusals`)
//! have `files` of their own, so that a flood of them cannot push out the writes. Both are synced
//! about once a second.

mod files;
pub(super) mod refusals;

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use uuid::Uuid;

use crate::types::AuditSettings;
use files::AuditFiles;
use kvs_core::model::{Key, NodeId, Timestamp};
use kvs_core::proto::site::SiteClaim;
use refusals::RejectionWindow;

/// The size limit for denied requests is that for writes divided by this.
const REFUSALS_PART: u64 = 8;

/// The client behind a request. All fields are `null` for the node's own writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Author {
    /// The subject of a token that this node has verified.
    pub sub: Option<String>,
    /// The token's id.
    pub jti: Option<String>,
    /// The client's address.
    pub address: Option<IpAddr>,
    /// The HTTP method.
    pub method: Option<&'static str>,
    /// The route template.
    pub route: Option<&'static str>,
    /// The site that the write came from, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// What that site gives as [`Self::sub`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claimed_sub: Option<SiteClaim>,
    /// What that site gives as [`Self::jti`], for a request that it has forwarded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claimed_jti: Option<SiteClaim>,
    /// The site's id. It is the origin of the strong writes that the site asks for.
    #[serde(skip)]
    pub site_id: Option<NodeId>,
}

/// The line for one write.
#[derive(Serialize)]
pub(crate) struct AuditedWrite {
    pub at: String,
    pub kind: &'static str,
    #[serde(flatten)]
    pub author: Arc<Author>,
    pub key: Key,
    pub uuid: Uuid,
    /// Unknown if the replayed answer is that of a transaction which has only deleted keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timestamp: Option<Timestamp>,
    /// Whether the request was a retry that got the answer of an earlier attempt.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub replayed: bool,
}

/// Audit state shared by all handles of a store.
pub(crate) struct AuditLog {
    pub writes: Mutex<AuditFiles>,
    pub refusals: Mutex<AuditFiles>,
    pub window: Mutex<RejectionWindow>,
}

impl AuditLog {
    pub(crate) fn open(settings: &AuditSettings) -> Self {
        let AuditSettings { data_dir, bytes_max } = settings;
        let writes = AuditFiles::open(data_dir.clone(), "writes", *bytes_max);
        let refusals = AuditFiles::open(data_dir.clone(), "refusals", bytes_max / REFUSALS_PART);
        Self { writes: writes.into(), refusals: refusals.into(), window: Mutex::default() }
    }
}
