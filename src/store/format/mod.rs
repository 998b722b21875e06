//! The disk formats, one file per kind of data. Each file only encodes, decodes and checks rows.
//!
//! | file | contents |
//! |---|---|
//! | [`records`] | the current record of each key, and large values |
//! | [`history`] | earlier revisions |
//! | [`expiry`] | indexes by time |
//! | [`context`] | the writes this node has seen |
//! | [`requests`] | responses kept for retries |
//! | [`reports`], [`let_go`] | reports of writes that lost a merge |
//! | [`feed`] | recent changes, in commit order |
//! | [`merkle`] | saved parts of the Merkle tree, for a quick start |
//! | [`commits`] | the marker that shows that no commit is missing |
//! | [`votes`] | the configuration of voters, and this node's votes |
//! | [`subjects`] | who wrote a site's own records |
//! | [`meta`] | single values |
//! | [`db8`] | rows that only the previous format has |
//!
//! Requests and the feed are both built on [`log`]. Rows are written to an [`Overlay`].

pub(crate) mod check;
pub(crate) mod codec;
pub(crate) mod commits;
pub(crate) mod context;
pub(crate) mod db8;
pub(crate) mod expiry;
pub(crate) mod feed;
mod header;
pub(crate) mod history;
pub(crate) mod let_go;
pub(crate) mod log;
pub(crate) mod merkle;
pub(crate) mod meta;
mod overlay;
pub(crate) mod records;
pub(crate) mod reports;
pub(crate) mod requests;
pub(crate) mod stored;
pub(crate) mod subjects;
pub(crate) mod values;
pub(crate) mod votes;

use std::ops::ControlFlow;

use crate::engine::{Engine, Family, StorageError};
pub(crate) use check::Verifier;
pub use check::{Inconsistency, Verified};
pub(crate) use commits::{CommitMarker, RecordSum};
pub(crate) use context::{GcHorizon, Totals};
pub(crate) use expiry::IndexEntry;
pub(crate) use feed::StoredEpoch;
pub use feed::{Cause, FeedEntry};
use kvs_core::model::Key;
pub(crate) use log::Log;
pub(crate) use merkle::{Boundary, RangeSums, Span, StoredLeaf, Summand};
pub(crate) use meta::{Grant, MetaChanges};
pub(crate) use overlay::Overlay;
pub(crate) use records::{Draft, KeyBounds, NewValue};
pub(crate) use reports::MemberReport;
pub use reports::{LostWrite, ReportCounts};
pub(crate) use requests::Remembered;
pub(crate) use stored::{Body, Charge, LocalFlags, Revisions, Stored, Touched};
pub use votes::QuorumView;
pub(crate) use votes::Rows;

pub(crate) fn missing_value(key: &Key) -> StorageError {
    StorageError::damaged(key.as_str(), "its value is missing")
}

pub(crate) fn checked_key(bytes: &[u8]) -> Result<Key, StorageError> {
    Key::from_bytes(bytes)
        .map_err(|error| StorageError::damaged(&String::from_utf8_lossy(bytes), error.to_string()))
}

/// Like [`Engine::scan`], for a visitor that can fail. Continues while `visit` returns `true`.
pub(crate) fn scan_while(
    engine: &dyn Engine,
    family: Family,
    from: &[u8],
    to: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool, StorageError>,
) -> Result<(), StorageError> {
    let mut last = Ok(true);
    engine.scan(family, from, to, &mut |key, value| {
        last = visit(key, value);
        if matches!(last, Ok(true)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    last.map(drop)
}
