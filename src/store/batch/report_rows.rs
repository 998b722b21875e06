//! Stores reports: as records, or in the log of those that must not replicate.

use bytes::Bytes;

use super::WriteBatch;
use crate::engine::StorageError;
use crate::format::let_go::{self, FAMILY, row_key};
use crate::format::reports::place_of;
use crate::format::{LostWrite, MemberReport};
use crate::types::{Base, Causal};
use kvs_core::proto::wire;

/// A commit drops at most this much more than it adds, so that a lowered limit does not stall the
/// writer.
const SHRINK_BYTES_MAX: u64 = 1 << 20;

impl WriteBatch<'_> {
    /// Stores a new report, and returns its number.
    pub(crate) fn add_report(&mut self, report: LostWrite, base: Base) -> u64 {
        let number = self.next_report_number();
        if self.shared.is_site() || report.causal != Causal::LetGo {
            self.put_report(number, report, base);
        } else {
            self.put_local_report(number, report, base);
        }
        number
    }

    /// Stores a report that only this node lists.
    pub(crate) fn add_local_report(&mut self, report: LostWrite, base: Base) {
        let number = self.next_report_number();
        self.put_local_report(number, report, base);
    }

    fn next_report_number(&mut self) -> u64 {
        self.pending.cached_meta.reports.last += 1;
        self.pending.cached_meta.reports.last
    }

    /// Stores the report `number` as a record.
    pub(crate) fn put_report(&mut self, number: u64, report: LostWrite, base: Base) {
        let uuid = report.lost.header.version.uuid;
        let place = place_of(self.shared.settings.site, number, &report.key, uuid);
        let raw = if self.shared.is_site() {
            report.encode(&base).into()
        } else {
            self.encode_with_name(report, base)
        };
        self.overlay.bytes += raw.len();
        self.pending.deferred.push((place, Some(raw)));
    }

    fn put_local_report(&mut self, number: u64, report: LostWrite, base: Base) {
        let raw = self.encode_with_name(report, base);
        self.overlay.bytes += raw.len();
        self.pending.let_go.push((number, raw));
    }

    fn encode_with_name(&self, report: LostWrite, base: Base) -> Bytes {
        let (node, name) = (self.shared.identity.node, self.shared.settings.name.clone());
        wire::encode(&MemberReport { node, name, report, base }).into()
    }

    /// Writes the records that have to wait for the end of a job, because a report can arise in the
    /// middle of a transaction whose dots are already given out.
    pub(crate) fn finish_job(&mut self) {
        for (key, value) in std::mem::take(&mut self.pending.deferred) {
            self.author = None;
            self.put_internal(&key, value);
        }
    }

    /// Removes a `let_go` report of this `size`.
    pub(crate) fn remove_let_go(&mut self, number: u64, size: usize) {
        self.overlay.delete(FAMILY, &row_key(number));
        let bytes = &mut self.pending.cached_meta.reports.let_go_bytes;
        *bytes = bytes.saturating_sub(size as u64);
    }

    /// Writes the new `let_go` reports, and on a member drops the oldest to make room. The newest
    /// always stays.
    pub(super) fn finish_let_go(&mut self) -> Result<(), StorageError> {
        let new = std::mem::take(&mut self.pending.let_go);
        let Some(&(newest, _)) = new.last() else { return Ok(()) };
        let counts = &mut self.pending.cached_meta.reports;
        let limit = if self.shared.is_site() {
            u64::MAX
        } else {
            self.shared.settings.superseded_bytes_max
        };
        let limit = limit.max(counts.let_go_bytes.saturating_sub(SHRINK_BYTES_MAX));
        counts.let_go_bytes += new.iter().map(|(_, raw)| raw.len() as u64).sum::<u64>();
        let is_over = |batch: &Self| batch.pending.cached_meta.reports.let_go_bytes > limit;
        let drop_report = |batch: &mut Self, number, size| {
            batch.remove_let_go(number, size);
            batch.pending.cached_meta.reports.let_go_dropped = number;
        };
        if is_over(self) {
            let (shared, after) = (self.shared, self.pending.cached_meta.reports.let_go_dropped);
            let_go::read(shared.engine.as_ref(), after, |number, raw| {
                // This batch may have dismissed it.
                if self.overlay.get(FAMILY, &row_key(number))?.is_some() {
                    drop_report(self, number, raw.len());
                }
                Ok(is_over(self))
            })?;
        }
        for (number, raw) in new {
            if is_over(self) && number != newest {
                drop_report(self, number, raw.len());
            } else {
                self.overlay.set(FAMILY, row_key(number).to_vec(), Some(raw));
            }
        }
        Ok(())
    }
}
