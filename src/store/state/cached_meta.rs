//! The small values that every batch needs.

use super::restored;
use crate::engine::{Engine, Family, StorageError};
use crate::format::{CommitMarker, Log, ReportCounts, meta};
use kvs_core::model::Timestamp;
use kvs_core::model::status::NodeMode;

/// Small values that are cached in memory. Each batch works on a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CachedMeta {
    pub marker: CommitMarker,
    pub requests: Log,
    pub reports: ReportCounts,
    pub mode: NodeMode,
    pub restored_at: Option<Timestamp>,
    /// See [`meta::FORGOTTEN_UNTIL`]. The next commit sets it if it is missing.
    pub forgotten_until: Option<Timestamp>,
    /// Not stored: after a restart the sweep starts from the beginning.
    pub due: Due,
}

impl CachedMeta {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        Ok(Self {
            marker: CommitMarker::load(engine)?,
            requests: meta::get(engine, meta::REQUESTS)?.unwrap_or_default(),
            reports: ReportCounts::load(engine)?,
            mode: meta::get(engine, meta::MODE)?.unwrap_or_default(),
            restored_at: restored::load(engine)?,
            forgotten_until: meta::get(engine, meta::FORGOTTEN_UNTIL)?,
            due: Due::default(),
        })
    }
}

/// The sweep's position in each index. Scanning from the start would have to skip the engine's
/// deletion markers every time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Due {
    // Lower bounds for the entries of each index.
    pub expiry: Timestamp,
    pub expired: Timestamp,
    pub tombstones: Timestamp,
    /// An upper bound for the expiry times of marked values, if known.
    pub marked_to: Option<Timestamp>,
    /// Where `drop_outlived` continues in the `expired` index.
    pub outlived: Timestamp,
}

impl Due {
    pub(crate) fn start(&mut self, family: Family) -> &mut Timestamp {
        match family {
            Family::Expiry => &mut self.expiry,
            Family::Expired => &mut self.expired,
            _ => &mut self.tombstones,
        }
    }

    /// Moves the position back, if necessary, to include an entry.
    pub(crate) fn add(&mut self, family: Family, at: Timestamp) {
        let start = self.start(family);
        *start = at.min(*start);
        if family == Family::Expired {
            self.marked_to = self.marked_to.map(|to| to.max(at));
            self.outlived = self.outlived.min(at);
        }
    }
}
