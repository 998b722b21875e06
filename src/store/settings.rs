//! The settings of a store.

use std::time::Duration;

use uuid::Uuid;

use crate::model::Timestamp;

/// The settings of a store.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Values of at least this size lie apart from their headers.
    pub blob_threshold_bytes: usize,
    /// How far apart the clocks of two nodes may be that exchange data.
    pub clock_drift_max: Duration,
    /// A clock that shows an earlier time is wrong.
    pub clock_min: Timestamp,
    /// How long dead records stay.
    pub tombstones_kept: Duration,
    /// When dead records take more bytes than this, the oldest go early.
    pub dead_bytes_max: u64,
    /// The name of the node. Data that was served under another name takes a new id.
    pub name: String,
    /// How many changes the feed's ring holds for its slowest reader.
    pub feed_entries_max: usize,
    /// How many bytes the feed's window may take on the disk.
    pub feed_bytes_max: u64,
    /// When less is free on the disk, deletes are the only writes of clients that are taken.
    pub free_bytes_min: u64,
    /// Which boot of the machine this is, where commits do not wait for the disk: positions of the
    /// feed then end with a boot. `None` where they do wait.
    pub boot: Option<String>,
    /// What the records that were read or written lately may take in memory, in bytes.
    pub recent_bytes_max: usize,
    /// The secret key of the digest, common to the cluster.
    pub digest_key: [u8; 32],
    /// The cluster that the data must belong to, if any.
    pub cluster: Option<Uuid>,
    /// How many earlier revisions of a key stay; 0: none.
    pub history_depth: u32,
    /// What remembering requests with a uuid may take on the disk, in bytes, before compression.
    pub idempotency_bytes_max: u64,
    /// What reports of superseded writes may take on the disk, in bytes, before compression.
    pub superseded_bytes_max: u64,
    /// What the files of the audit log may take, in bytes; `None`: there is no such log.
    pub audit_bytes_max: Option<u64>,
    /// How many bytes of values the compares of one request may look into together, the first value
    /// apart.
    pub compared_bytes_max: usize,
}

impl Default for Settings {
    /// The defaults of the configuration, outside of any cluster.
    fn default() -> Self {
        Self {
            blob_threshold_bytes: 4096,
            clock_drift_max: Duration::from_secs(60),
            clock_min: Timestamp::ZERO,
            tombstones_kept: Duration::from_secs(86_400),
            dead_bytes_max: 1 << 30,
            name: String::new(),
            feed_entries_max: 4096,
            feed_bytes_max: 64 << 20,
            free_bytes_min: 0,
            boot: None,
            recent_bytes_max: 1 << 20,
            digest_key: [0; 32],
            cluster: None,
            history_depth: 8,
            idempotency_bytes_max: 256 << 20,
            superseded_bytes_max: 64 << 20,
            audit_bytes_max: None,
            compared_bytes_max: 24 << 20,
        }
    }
}
