//! Keeps the members' reports within their limit. A site evicts none, since it may have the only copy.

use std::cmp::Reverse;

use bytes::Bytes;

use super::Reports;
use crate::api::Store;
use crate::engine::StorageError;
use crate::format::MemberReport;
use crate::state::reports::{ReportIndex, Source};
use crate::types::{Reporter, WriteError};
use kvs_core::model::{Key, NodeId};

/// Dropping less than this would free little more than dropping the whole report.
const LARGE_BYTES_MIN: usize = 4 << 10;
/// How many reports are changed in one commit.
const CHANGED_MAX: usize = 1024;

impl Reports<'_> {
    /// Waits until this node has made a report since the last call.
    pub async fn added(self) {
        self.store.shared.reported.notified().await;
    }

    /// Shrinks or deletes reports until this member's own fit in their room. Those of all the members
    /// for which `has_left` is true get the same room together.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn evict(
        self,
        has_left: impl Fn(NodeId) -> bool + Clone + Send + 'static,
    ) -> Result<(), WriteError> {
        while !self.store.shared.is_site() {
            let has_left = has_left.clone();
            let changes = self.with_index(move |mut it| {
                it.update_home()?;
                let is_former = |by: &_| matches!(*by, Reporter::Member(id, _) if has_left(id));
                let mut changes = surplus(it.store, it.index, |by| *by == Reporter::Own)?;
                changes.extend(surplus(it.store, it.index, is_former)?);
                Ok(changes)
            });
            let changes = changes.await?;
            if changes.is_empty() {
                break;
            }
            let job = self.store.run(None, move |batch| {
                for (place, smaller) in changes {
                    if batch.live(&place)?.is_some() {
                        batch.pending.cached_meta.reports.has_evicted |= smaller.is_none();
                        batch.put_internal(&place, smaller);
                    }
                }
                Ok(())
            });
            job.await?;
        }
        Ok(())
    }
}

/// Returns the next records to shrink or to delete among the reports that share one room. The
/// largest values go first, and then the oldest reports.
fn surplus(
    store: &Store,
    index: &mut ReportIndex,
    is_meant: impl Fn(&Reporter) -> bool,
) -> Result<Vec<(Key, Option<Bytes>)>, StorageError> {
    let records = index.after(0).filter_map(|(position, report)| match &report.source {
        Source::Record(place) if is_meant(&report.by) => {
            Some((position, place, report.stored_bytes))
        }
        _ => None,
    });
    let mut records: Vec<_> = records.collect();
    let bytes: u64 = records.iter().map(|(.., bytes)| *bytes as u64).sum();
    let mut excess = bytes.saturating_sub(store.shared.settings.superseded_bytes_max);
    if excess > 0 && records.iter().any(|(.., bytes)| *bytes >= LARGE_BYTES_MIN) {
        records.retain(|(.., bytes)| *bytes >= LARGE_BYTES_MIN);
        records.sort_by_key(|(.., bytes)| Reverse(*bytes));
    }
    let (mut changes, mut gap) = (Vec::new(), index.gap);
    for (position, place, bytes) in records.into_iter().take(CHANGED_MAX) {
        if excess == 0 {
            break;
        }
        let large =
            if bytes >= LARGE_BYTES_MIN { store.shared.live_with_value(place)? } else { None };
        let smaller = large.and_then(|(_, raw)| MemberReport::trim(&raw));
        let smaller = smaller.filter(|smaller| smaller.len() < bytes);
        excess = excess.saturating_sub((bytes - smaller.as_ref().map_or(0, Bytes::len)) as u64);
        if smaller.is_none() {
            gap = gap.max(position);
        }
        changes.push((place.clone(), smaller));
    }
    index.gap = gap;
    Ok(changes)
}
