//! Lists and dismisses the reports of lost writes.

use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::{Maintenance, Store};
use crate::batch::WriteBatch;
use crate::engine::StorageError;
use crate::format::reports::{FAMILY, base_key, decode_base};
use crate::format::{Log, StoredReport, log};
use crate::types::{Causal, FeedPosition, RequestId, SupersededPage, Write, WriteError};
use crate::write::resolve::{self, Dismissal, Resolution};
use kvs_core::model::{Key, Prefix};

/// How much one step through the stored reports may ask of the writer.
const STEP_REPORTS_MAX: usize = 256;
const STEP_BYTES_MAX: usize = 1 << 20;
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
    /// Returns up to `limit` reports for the key `prefix` and those under it, starting after `since`. A position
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

    /// Counts the reports in this node's log.
    pub fn count(self) -> usize {
        self.store.shared.own_reports.lock().len()
    }

    /// Counts the reports that no member would have without this node.
    pub fn count_local(self) -> usize {
        let reports = self.store.shared.own_reports.lock();
        if self.store.shared.is_member() { reports.count_let_go() } else { reports.len() }
    }

    /// Removes the reports of a lost write. Returns how many were removed.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn dismiss(self, reports: Dismissal) -> Result<u64, WriteError> {
        self.store.run(Some("dismiss"), move |batch| resolve::dismiss(batch, &reports)).await
    }

    /// Applies `write` and removes the reports in one commit, unless they are gone.
    ///
    /// # Errors
    /// See [`WriteError`].
    pub async fn resolve(self, reports: Dismissal, write: Write) -> Result<Resolution, WriteError> {
        if write.key.is_strong() {
            return Err(WriteError::StrongKey);
        }
        let id = RequestId::of_write(&write).map(|id| id.retried(self.store.is_retry));
        let kind = Some(write.kind());
        self.store
            .run(kind, move |batch| resolve::resolve(batch, &reports, &write, id.as_ref()))
            .await
    }

    /// Applies the result of [`SharedReports::surplus`](crate::SharedReports::surplus).
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn evict(self, surplus: Vec<(Key, Option<Bytes>)>) -> Result<(), WriteError> {
        let job = self.store.run(None, move |batch| {
            for (place, smaller) in surplus {
                if batch.live(&place)?.is_some() {
                    batch.put_internal(&place, smaller);
                }
            }
            Ok(())
        });
        job.await
    }

    /// Runs `work` in the writer for the next few reports from the number `from` on. It returns how
    /// many bytes it has copied. Returns where to go on.
    pub(crate) async fn step(
        self,
        from: u64,
        work: impl Fn(&mut WriteBatch<'_>, u64) -> Result<usize, WriteError> + Send + 'static,
    ) -> Result<Option<u64>, WriteError> {
        let job = self.store.run(None, move |batch| {
            let mut numbers = Vec::new();
            log::read(&*batch.shared.engine, FAMILY, from, |number, _| {
                numbers.push(number);
                Ok(numbers.len() < STEP_REPORTS_MAX)
            })?;
            let (mut next, mut bytes) = (None, 0);
            for number in numbers {
                bytes += work(batch, number)?;
                next = Some(number + 1);
                if bytes > STEP_BYTES_MAX {
                    break;
                }
            }
            Ok(next)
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
        let sought = self.store.shared.own_reports.lock().seek(prefix).unwrap_or_default();
        // Starting before the first report would step over a deletion marker for each evicted one.
        let mut start = Some(first.max(position + 1));
        while let Some(from) = start.take() {
            log::read(engine, FAMILY, from, |number, raw| {
                has_more = true;
                let report = StoredReport::of_entry(raw)?;
                // Watches load a single report and identify it by the position where the page ends.
                if report.is_none() && reports.len() >= limit {
                    return Ok(false);
                }
                if let Some(report) = report.filter(|report| prefix.names_or_covers(&report.key)) {
                    content_bytes += report.page_bytes();
                    let is_full = !reports.is_empty() && content_bytes > content_bytes_max as u64;
                    if reports.len() >= limit || is_full {
                        return Ok(false);
                    }
                    reports.push((number, report));
                }
                truncated |= number != position + 1;
                has_more = false;
                position = if reports.len() < limit { sought.after(number) - 1 } else { number };
                start = (position > number).then_some(position + 1);
                Ok(start.is_none())
            })?;
        }
        if !has_more && position + 1 < next {
            position = next - 1;
            truncated = true;
        }
        let mut items = Vec::with_capacity(reports.len());
        let mut content_bytes = 0;
        for (number, report) in reports {
            let base = decode_base(engine.get(FAMILY, &base_key(number))?.as_deref());
            content_bytes += report.page_bytes() + base.content_bytes() as u64;
            if !items.is_empty() && content_bytes > content_bytes_max as u64 {
                position = number - 1;
                break;
            }
            match self.store.shared.load_report(number, (report, base))? {
                Some(item) => items.push(item),
                // A dismissed report leaves an entry behind, unlike an evicted one.
                None => truncated |= engine.get(FAMILY, &log::entry_key(number))?.is_none(),
            }
        }
        Ok(SupersededPage { items, next: FeedPosition { epoch, position }, truncated })
    }
}

impl Maintenance {
    /// On a member, replicates the reports that have no record yet, and then waits for `stop`.
    pub async fn share_reports(self, stop: CancellationToken) {
        let shared = &self.store.shared;
        let has_any = shared.is_member() && self.store.reports().count() > 0;
        let mut next = has_any.then(|| shared.cached_meta().reports.first);
        let all = async {
            while let Some(from) = next {
                let job = self.store.reports().step(from, |batch, number| {
                    batch.shared.require_space()?;
                    Ok(batch.reconcile_report(number)?)
                });
                match job.await {
                    Ok(rest) => next = rest,
                    Err(error) => {
                        tracing::warn!(%error, "cannot replicate the reports of lost writes yet");
                        tokio::time::sleep(WARN_EVERY).await;
                    }
                }
            }
        };
        stop.run_until_cancelled(all).await;
        stop.cancelled().await;
    }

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
