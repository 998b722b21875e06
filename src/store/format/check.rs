//! The state that the families share during `kvs verify`, and the types of its results.

use std::sync::Arc;

use super::scan_while;
use crate::engine::{Engine, Family, StorageError};
use crate::types::Counts;
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::merkle::ElementKey;

/// The number of entries between progress reports.
const PROGRESS_ENTRIES: u64 = 1000;

/// Advice for damage that prevents the node from starting or serving.
pub const REPAIR: &str = "run `kvs repair` on the data directory, or restore a backup";
/// Advice for an entry that nothing refers to.
pub(super) const HARMLESS: &str = "it wastes disk space but is otherwise harmless";

/// An inconsistency in the stored data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inconsistency {
    /// The affected family.
    pub family: Family,
    /// The record's key or the entry's name. Empty if the whole family is affected.
    pub key: String,
    /// A description of the problem.
    pub problem: String,
    /// Its impact, or how to fix it.
    pub advice: &'static str,
}

/// A summary of the verified data.
#[derive(Clone, Copy, Debug, Default)]
pub struct Verified {
    /// Live and dead records.
    pub counts: Counts,
    /// Earlier revisions.
    pub revisions: u64,
    /// Values stored separately from their records.
    pub values: u64,
    /// Values that have a lifetime and are not yet marked as expired.
    pub expiring: u64,
    /// Remembered requests.
    pub requests: u64,
    /// Changes in the feed.
    pub changes: u64,
    /// Reports of lost writes.
    pub reports: u64,
    /// The fingerprint of all records, or `None` if the cluster's keys were not supplied.
    pub fingerprint: Option<[u8; 32]>,
    /// The number of inconsistencies.
    pub found: u64,
}

/// A verification in progress.
pub(crate) struct Verifier<'a> {
    pub engine: &'a dyn Engine,
    progress: &'a dyn Fn(u64),
    report: &'a mut dyn FnMut(Inconsistency),
    pub merkle_key: Option<ElementKey>,
    /// The stored context, once it has been read successfully.
    pub context: Option<Arc<CausalContext>>,
    entries_read: u64,
    pub done: Verified,
}

impl<'a> Verifier<'a> {
    pub(crate) fn new(
        engine: &'a dyn Engine,
        progress: &'a dyn Fn(u64),
        report: &'a mut dyn FnMut(Inconsistency),
    ) -> Self {
        let done = Verified::default();
        Self { engine, progress, report, merkle_key: None, context: None, entries_read: 0, done }
    }

    /// Visits the entries in `[from, to)` and counts them as progress.
    pub(crate) fn each(
        &mut self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut visit: impl FnMut(&mut Self, &[u8], &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        scan_while(self.engine, family, from, to, |key, value| {
            self.count();
            visit(self, key, value).map(|()| true)
        })
    }

    pub(crate) fn count(&mut self) {
        self.entries_read += 1;
        if self.entries_read.is_multiple_of(PROGRESS_ENTRIES) {
            (self.progress)(self.entries_read);
        }
    }

    pub(crate) fn found(
        &mut self,
        family: Family,
        key: &[u8],
        problem: &str,
        advice: &'static str,
    ) {
        self.done.found += 1;
        let key = String::from_utf8_lossy(key).into_owned();
        let problem = problem.to_owned();
        (self.report)(Inconsistency { family, key, problem, advice });
    }

    /// Unwraps `result`, or reports its error.
    pub(crate) fn decoded<T>(
        &mut self,
        family: Family,
        key: &[u8],
        result: Result<T, StorageError>,
        advice: &'static str,
    ) -> Option<T> {
        let problem = match result {
            Ok(value) => return Some(value),
            Err(StorageError::Damaged { problem, .. }) => format!("cannot be decoded: {problem}"),
            Err(other) => other.to_string(),
        };
        self.found(family, key, &problem, advice);
        None
    }

    pub(crate) fn finish(self) -> Verified {
        (self.progress)(self.entries_read);
        self.done
    }
}
