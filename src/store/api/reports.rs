//! Lists and dismisses the reports of lost writes.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{Maintenance, Store};
use crate::engine::StorageError;
use crate::format::reports::FAMILY;
use crate::format::{Log, StoredReport, log};
use crate::types::{Causal, FeedPosition, SupersededPage, WriteError};
use kvs_core::model::{Key, Prefix};

const COUNTED_MAX: u32 = 1000;
/// How often to check for lost writes, and the pause after a warning about them.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const WARN_EVERY: Duration = Duration::from_secs(60);

impl Store {
    /// The handle for reports of lost writes.
    pub fn reports(&self) -> LossReports<'_> {
        LossReports { store: self }
    }
}

/// The reports of acknowledged writes that have lost a merge.
#[derive(Clone, Copy, Debug)]
pub struct LossReports<'a> {
    pub(crate) store: &'a Store,
}

impl LossReports<'_> {
    /// Returns up to `limit` reports for keys under `prefix`, starting after `since`. A position
    /// from another epoch starts at the oldest report.
    ///
    /// The page ends early once its values reach `content_bytes_max`, but it is only empty if there
    /// are no more reports.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn page(
        self,
        prefix: &Prefix,
        since: Option<FeedPosition>,
        limit: usize,
        content_bytes_max: usize,
    ) -> Result<SupersededPage, StorageError> {
        let prefix = prefix.clone();
        let job = self.store.blocking(move |store| {
            store.reports().page_now(&prefix, since, limit, content_bytes_max)
        });
        job.await
    }

    /// Counts the stored reports. If storage fails, the count may include removed ones.
    pub async fn count(self) -> u64 {
        let all = self.store.blocking(|store| store.shared.find_reports(|_| true)).await;
        all.map_or_else(|_| self.store.shared.cached_meta().reports.len(), |all| all.len() as u64)
    }

    /// Like [`Self::count`], but it stops at 1,000, and so is cheap enough for a status.
    ///
    /// # Errors
    /// Fails on a storage error.
    pub async fn count_capped(self) -> Result<u32, StorageError> {
        let count = |store: &Store| {
            let (mut count, first) = (0, store.shared.cached_meta().reports.first);
            log::read(store.shared.engine.as_ref(), FAMILY, first, |_, raw| {
                count += u32::from(!raw.is_empty());
                Ok(count < COUNTED_MAX)
            })?;
            Ok(count)
        };
        self.store.blocking(count).await
    }

    /// Returns a value that changes whenever a report is added or removed.
    pub fn version(self) -> (u64, u64) {
        let log = self.store.shared.cached_meta().reports;
        (log.next, log.bytes)
    }

    /// Removes the report of the lost write `uuid` to `key`. Returns how many were removed.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn dismiss(self, key: Key, uuid: Uuid) -> Result<u64, WriteError> {
        let matches =
            move |report: &StoredReport| report.key == key && report.lost.version.uuid == uuid;
        let numbers = self.store.blocking(move |store| store.shared.find_reports(matches)).await?;
        let job = self.store.run(Some("dismiss"), move |batch| {
            numbers
                .into_iter()
                .try_fold(0, |sum, number| Ok(sum + u64::from(batch.dismiss(number, uuid)?)))
        });
        job.await
    }

    /// The blocking version of [`Self::page`].
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn page_now(
        self,
        prefix: &Prefix,
        since: Option<FeedPosition>,
        limit: usize,
        content_bytes_max: usize,
    ) -> Result<SupersededPage, StorageError> {
        let epoch = self.store.feed().position().epoch;
        let Log { first, next, .. } = self.store.shared.cached_meta().reports;
        let engine = self.store.shared.engine.as_ref();
        let valid = match since {
            // Numbers from another epoch may have been reused.
            Some(at) if at.epoch != epoch => None,
            // A report is listed as soon as its winner can be read, which is before `next` grows.
            Some(at) if at.position >= next => {
                engine.get(FAMILY, &log::entry_key(at.position))?.and(since)
            }
            _ => since,
        };
        let mut position = valid.map_or(0, |at| at.position);
        let mut truncated = valid != since;
        let mut reports = Vec::new();
        let mut content_bytes = 0;
        let mut has_more = false;
        // Starting before the first report would step over a deletion marker for each evicted one.
        let from = first.max(position + 1);
        log::read(engine, FAMILY, from, |number, raw| {
            has_more = true;
            let report = StoredReport::of_entry(raw)?;
            // Watches load a single report and identify it by the position where the page ends.
            if report.is_none() && reports.len() >= limit {
                return Ok(false);
            }
            if let Some(report) = report.filter(|report| prefix.covers(&report.key)) {
                content_bytes += report.page_bytes();
                let is_full = !reports.is_empty() && content_bytes > content_bytes_max as u64;
                if reports.len() >= limit || is_full {
                    return Ok(false);
                }
                reports.push((number, report));
            }
            truncated |= number != position + 1;
            position = number;
            has_more = false;
            Ok(true)
        })?;
        if !has_more && position + 1 < next {
            position = next - 1;
            truncated = true;
        }
        let mut items = Vec::with_capacity(reports.len());
        for (number, report) in reports {
            match self.store.shared.load_report(number, report)? {
                Some(item) => items.push(item),
                // A dismissed report leaves an entry behind, unlike an evicted one.
                None => truncated |= engine.get(FAMILY, &log::entry_key(number))?.is_none(),
            }
        }
        Ok(SupersededPage { items, next: FeedPosition { epoch, position }, truncated })
    }
}

impl Maintenance {
    /// Warns about lost writes, at most once a minute, until `stop` is cancelled.
    pub async fn log_lost_writes(self, stop: CancellationToken) {
        // This also exports the counters at zero. Otherwise Prometheus would miss their first
        // increase.
        let [concurrent, unknown, _] =
            [Causal::Concurrent, Causal::Unknown, Causal::LetGo].map(|causal| {
                self.store
                    .shared
                    .metrics
                    .superseded
                    .get_or_create_owned(&[("causal", causal.name())])
            });
        let mut logged = 0;
        while stop.run_until_cancelled(self.store.shared.clock.tick(CHECK_EVERY)).await.is_some() {
            let writes = concurrent.get() + unknown.get() - logged;
            if writes > 0 {
                tracing::warn!(writes, "acknowledged writes lost a merge; see `kvs superseded`");
                stop.run_until_cancelled(tokio::time::sleep(WARN_EVERY)).await;
            }
            logged += writes;
        }
    }
}
