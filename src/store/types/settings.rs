//! Store settings.

use std::time::Duration;

use uuid::Uuid;

use crate::engine::Pinned;
use kvs_core::model::{Header, NodeId, Timestamp};
use kvs_core::proto::context::SITE_RUNS_MAX;

/// Store settings. Disk limits apply to uncompressed sizes.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Values of at least this size are stored separately from their headers, so that neither
    /// compactions nor the Merkle tree have to go through them.
    pub blob_threshold_bytes: usize,
    /// Nodes whose clocks differ by more than this do not exchange data.
    pub clock_drift_max: Duration,
    /// The earliest plausible time.
    pub clock_min: Timestamp,
    /// How long tombstones and expired values are kept.
    pub tombstones_kept: Duration,
    /// The oldest dead records are dropped early once their total size exceeds this.
    pub dead_bytes_max: u64,
    /// How long a revocation is kept even if its list is full.
    pub revocations_kept: Duration,
    /// The node's name. Changing it gives the node a new id.
    pub name: String,
    /// The capacity of the feed's in-memory ring. A peer that falls further behind needs a session.
    pub feed_entries_max: usize,
    /// The disk limit for the feed.
    pub feed_bytes_max: u64,
    /// Below this much free disk space, clients can only read and delete.
    pub free_bytes_min: u64,
    /// The machine's boot id, if commits are not synced. A reboot then invalidates feed positions.
    pub boot: Option<String>,
    /// The size of the cache for records and small values.
    pub recent_bytes_max: usize,
    /// How many threads may wait for the disk on behalf of reads that have missed the caches.
    pub reading_threads_max: usize,
    /// The secret Merkle key shared by the cluster.
    pub merkle_key: [u8; 32],
    /// Parts of the Merkle tree are saved while a start would have to read more records than this.
    pub unsaved_records_max: u64,
    /// The cluster that the data must belong to, if any.
    pub cluster: Option<Uuid>,
    /// The id from the join string, if this node is a site.
    pub site: Option<NodeId>,
    /// See [`SITE_RUNS_MAX`]. It must be at least 4.
    pub site_runs_max: usize,
    /// How many earlier revisions to keep per key.
    pub history_depth: u32,
    /// The disk limit for remembered requests.
    pub idempotency_bytes_max: u64,
    /// The disk limit for reports of superseded writes.
    pub superseded_bytes_max: u64,
    /// `None` disables the audit log.
    pub audit: Option<AuditSettings>,
    /// The limit on the total size of the values that one request compares. A single value may
    /// exceed it.
    pub compared_bytes_max: usize,
}

impl Settings {
    /// Whether a value is small enough to cache and to read along with its header, wherever it is
    /// stored. By default, that is below 4 KiB.
    pub(crate) fn is_small(&self, header: &Header) -> bool {
        header.content.size() < 8 * self.blob_threshold_bytes as u64
    }
}

impl Default for Settings {
    /// The configuration defaults for a standalone node.
    fn default() -> Self {
        Self {
            blob_threshold_bytes: 512,
            clock_drift_max: Duration::from_secs(60),
            clock_min: Timestamp::ZERO,
            tombstones_kept: Duration::from_secs(86_400),
            dead_bytes_max: 1 << 30,
            revocations_kept: Duration::from_secs(30 * 86_400 + 2 * 60),
            name: String::new(),
            feed_entries_max: 4096,
            feed_bytes_max: 64 << 20,
            free_bytes_min: 0,
            boot: None,
            recent_bytes_max: 1 << 20,
            reading_threads_max: 8,
            merkle_key: [0; 32],
            unsaved_records_max: 100_000,
            cluster: None,
            site: None,
            site_runs_max: SITE_RUNS_MAX,
            history_depth: 8,
            idempotency_bytes_max: 256 << 20,
            superseded_bytes_max: 64 << 20,
            audit: None,
            compared_bytes_max: 24 << 20,
        }
    }
}

/// Where the audit log is kept, and how large it may grow.
#[derive(Clone, Debug)]
pub struct AuditSettings {
    /// The log is in `audit` under this directory.
    pub data_dir: Pinned,
    /// The disk limit for the lines of writes.
    pub bytes_max: u64,
}
