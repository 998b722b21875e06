//! Lost-write reports: a [`log`] of the writes that lost a merge.
//!
//! A report is stored in the same transaction as its merge. The lost value is an attachment, so
//! listing reports only reads the values on the requested page. A gap in the numbers tells a reader
//! that reports were dropped to make room, so a dismissed report leaves an empty entry behind.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::check::{Check, HARMLESS};
use super::codec::{self, DECODE_BYTES_MAX};
use super::feed::{Cause, FeedPosition};
use super::log::{self, KEY_BYTES, Log};
use super::overlay::Overlay;
use super::stored::{Stored, matches_content};
use super::{CachedMeta, WriteBatch, meta, scan_while};
use crate::LostWrite;
use crate::engine::{Engine, Family, or_damage};
use crate::{
    CURRENT_BYTES_MAX, Causal, Entry, Maintenance, Shared, StorageError, Store, Superseded,
    SupersededPage, WriteError,
};
use kvs_core::model::{Content, Header, Key, Prefix, Record, Timestamp};

const FAMILY: Family = Family::Superseded;
const COUNTED_MAX: u32 = 1000;
/// How often to check for lost writes, and the pause after a warning about them.
const CHECK_EVERY: Duration = Duration::from_secs(1);
const WARN_EVERY: Duration = Duration::from_secs(60);

fn value_key(number: u64) -> Vec<u8> {
    [[log::ATTACHMENT].as_slice(), &number.to_be_bytes()].concat()
}

/// The stored form of [`Superseded`].
///
/// Its format is frozen.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredReport {
    key: Key,
    at: Timestamp,
    causal: Causal,
    in_txn: bool,
    lost: Header,
    winner: Option<Header>,
    /// False if the lost value was empty or damaged.
    has_value: bool,
}

impl StoredReport {
    fn decode(raw: &[u8]) -> Result<Self, StorageError> {
        codec::decode::<_, DECODE_BYTES_MAX>("a report", raw)
    }

    /// Decodes an entry of the log, which is empty if its report was dismissed.
    fn of_entry(raw: &[u8]) -> Result<Option<Self>, StorageError> {
        if raw.is_empty() { Ok(None) } else { Self::decode(raw).map(Some) }
    }

    fn value_size(&self) -> Option<u64> {
        self.has_value.then(|| self.lost.content.size())
    }

    /// An upper bound on the value bytes that this report adds to a page.
    fn page_bytes(&self) -> u64 {
        let winner = self.winner.as_ref().map(|winner| winner.content.size());
        let winner = winner.filter(|size| *size <= CURRENT_BYTES_MAX);
        winner.unwrap_or(0) + self.value_size().unwrap_or(0)
    }
}

fn disk_bytes(entry_size: u64, value_size: Option<u64>) -> u64 {
    KEY_BYTES + entry_size + value_size.map_or(0, |size| KEY_BYTES + size)
}

impl WriteBatch<'_> {
    /// Reports the current record of `key` as lost. The caller must then replace or remove it.
    pub(crate) fn report(
        &mut self,
        key: &Key,
        lost: &Stored,
        winner: Option<&Header>,
        causal: Causal,
    ) {
        if key.is_internal() {
            return self.save_undone_settings(key, lost, winner);
        }
        let value = match self.value(key, lost) {
            Ok(value) => value,
            // A damaged value must not block merging.
            Err(error) if error.is_damage() => {
                tracing::error!(%error, "reporting a superseded write without its value");
                Bytes::new()
            }
            Err(error) => return self.overlay.fail(error),
        };
        let report = StoredReport {
            key: key.clone(),
            at: self.now,
            causal,
            in_txn: lost.flags.in_txn,
            lost: lost.header.clone(),
            winner: winner.cloned(),
            has_value: !value.is_empty(),
        };
        let raw = codec::encode(&report);
        if !self.make_room(disk_bytes(raw.len() as u64, report.value_size()), causal) {
            return;
        }
        let log = &mut self.pending.cached_meta.reports;
        let number = log.next;
        log.append(&mut self.overlay, FAMILY, 1, &raw);
        if report.has_value {
            log.attach(&mut self.overlay, FAMILY, &value_key(number), &value);
        }
        let StoredReport { at, in_txn, lost: header, winner, .. } = report;
        let record = Record { header, body: value };
        let shared = LostWrite { key: key.clone(), at, causal, in_txn, winner, lost: record };
        self.share_report(number, lost.header.version.uuid, Some(&shared));
        self.pending.reported.push(causal);
        self.announce(key, &lost.header, Cause::Superseded { report: number });
        self.mark_superseded(key, lost);
    }

    /// Removes a report about the write `uuid`, and its value. Returns `false` if it is already gone.
    pub(crate) fn dismiss(&mut self, number: u64, uuid: Uuid) -> Result<bool, StorageError> {
        let at = log::entry_key(number);
        let Some(raw) = self.overlay.get(FAMILY, &at)?.filter(|raw| !raw.is_empty()) else {
            return Ok(false);
        };
        let report = StoredReport::decode(&raw)?;
        if report.lost.version.uuid != uuid {
            return Ok(false);
        }
        self.share_report(number, uuid, None);
        let log = &mut self.pending.cached_meta.reports;
        if let Some(size) = report.value_size() {
            log.detach(&mut self.overlay, FAMILY, &value_key(number), size);
        }
        log.detach(&mut self.overlay, FAMILY, &at, raw.len() as u64);
        log.attach(&mut self.overlay, FAMILY, &at, &[]);
        self.audit("dismiss", &report.key, report.lost.version);
        Ok(true)
    }

    /// Drops the oldest reports to make room for `needed` bytes. Copies of deleted values go first,
    /// and a `new` one never displaces the report of a lost write: `false` is returned instead.
    fn make_room(&mut self, needed: u64, new: Causal) -> bool {
        for _ in 0..log::POPPED_MAX {
            let log = self.pending.cached_meta.reports;
            if log.len() == 0 || log.bytes + needed <= self.shared.settings.superseded_bytes_max {
                break;
            }
            let number = self.oldest_let_go().unwrap_or(log.first);
            let raw = self.overlay.get_or_fail(FAMILY, &log::entry_key(number)).unwrap_or_default();
            let value_size = match StoredReport::of_entry(&raw).transpose() {
                Some(Ok(old)) if new == Causal::LetGo && old.causal != new => return false,
                // A site's backlog can turn into reports all at once, and they have its only copies.
                Some(Ok(old)) if old.causal != Causal::LetGo && self.shared.is_site() => break,
                Some(Ok(old)) => {
                    self.share_report(number, old.lost.version.uuid, None);
                    old.value_size()
                }
                // It may have a value, but we cannot tell how large.
                Some(Err(error)) => {
                    tracing::error!(%error, number, "dropping a damaged report");
                    Some(0)
                }
                None => None,
            };
            let first = if number == log.first { self.report_from(number + 1) } else { log.first };
            let log = &mut self.pending.cached_meta.reports;
            if let Some(value_size) = value_size {
                log.detach(&mut self.overlay, FAMILY, &value_key(number), value_size);
            }
            log.detach(&mut self.overlay, FAMILY, &log::entry_key(number), raw.len() as u64);
            log.first = first;
        }
        true
    }

    fn oldest_let_go(&mut self) -> Option<u64> {
        let CachedMeta { reports: log, let_go_from, .. } = self.pending.cached_meta;
        let mut number = self.report_from(let_go_from.max(log.first));
        while number < log.next {
            let raw = self.overlay.get_or_fail(FAMILY, &log::entry_key(number))?;
            if StoredReport::decode(&raw).is_ok_and(|report| report.causal == Causal::LetGo) {
                break;
            }
            number = self.report_from(number + 1);
        }
        self.pending.cached_meta.let_go_from = number;
        (number < log.next).then_some(number)
    }

    /// The number of the first entry from `number` on, or the next number if there is none.
    fn report_from(&mut self, mut number: u64) -> u64 {
        let end = self.pending.cached_meta.reports.next;
        let committed_end = self.shared.cached_meta().reports.next;
        while number < end && self.overlay.get_or_fail(FAMILY, &log::entry_key(number)).is_none() {
            // A gap can be long, so jump over the part that is on disk.
            let mut next = committed_end.max(number + 1);
            let read = log::read(self.shared.engine.as_ref(), FAMILY, number + 1, |found, _| {
                next = found;
                Ok(false)
            });
            read.unwrap_or_else(|error| self.overlay.fail(error));
            number = next;
        }
        number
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
    pub async fn count_some(self) -> Result<u32, StorageError> {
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
    #[must_use]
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

impl Shared {
    /// Returns the numbers of the matching reports.
    fn find_reports(
        &self,
        matches: impl Fn(&StoredReport) -> bool,
    ) -> Result<Vec<u64>, StorageError> {
        let mut numbers = Vec::new();
        log::read(
            self.engine.as_ref(),
            FAMILY,
            self.cached_meta().reports.first,
            |number, raw| {
                if StoredReport::decode(raw).is_ok_and(|report| matches(&report)) {
                    numbers.push(number);
                }
                Ok(true)
            },
        )?;
        Ok(numbers)
    }

    /// Loads a report's values. Returns `None` if the report was dropped in the meantime.
    fn load_report(
        &self,
        number: u64,
        report: StoredReport,
    ) -> Result<Option<Superseded>, StorageError> {
        let StoredReport { key, at, causal, in_txn, lost, winner, has_value } = report;
        let mut body = (lost.content.size() == 0).then(Bytes::new);
        if has_value {
            body = self
                .large_reads
                .run(lost.content.size(), || self.engine.get(FAMILY, &value_key(number)))?;
            if body.is_none() {
                return Ok(None);
            }
        }
        let txn = in_txn.then_some(lost.version.uuid);
        let winner = match winner {
            Some(header) => Some(Entry { body: self.winning_value(&key, &header)?, header }),
            None => None,
        };
        Ok(Some(Superseded { key, at, causal, txn, lost: Entry { header: lost, body }, winner }))
    }

    /// Returns the winner's value if it is small and still in the history.
    pub(crate) fn winning_value(
        &self,
        key: &Key,
        winner: &Header,
    ) -> Result<Option<Bytes>, StorageError> {
        if winner.content == Content::Tombstone {
            return Ok(Some(Bytes::new()));
        }
        if winner.content.size() > CURRENT_BYTES_MAX {
            return Ok(None);
        }
        // Match by content, because a touch may have replaced the winning version.
        match self.history(key, usize::MAX, |stored| stored.header.content == winner.content) {
            Ok(revisions) => Ok(revisions.into_iter().find_map(|revision| revision.body)),
            Err(error @ StorageError::Damaged { .. }) => {
                tracing::error!(%error, "listing a superseded write without the winner's value");
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

/// Copies the reports to another database, where a damaged one counts as dropped. Returns the new
/// log, and whether it has them all.
pub(crate) fn copy(from: &dyn Engine, to: &mut Overlay<'_>) -> Result<(Log, bool), StorageError> {
    let Ok(old) = or_damage(meta::get::<Log>(from, meta::REPORTS))? else {
        return Ok((Log::default(), false));
    };
    let read = |number| {
        let missing = || StorageError::damaged("a report", "it is missing");
        let Some(raw) = from.get(FAMILY, &log::entry_key(number))? else { return Ok(None) };
        let report = StoredReport::of_entry(&raw)?;
        let Some(report) = report.filter(|report| report.has_value) else {
            return Ok(Some((raw, None)));
        };
        let value = from.get(FAMILY, &value_key(number))?;
        let value = value.filter(|value| matches_content(&report.lost.content, value));
        Ok(Some((raw, Some(value.ok_or_else(missing)?))))
    };
    let old = old.unwrap_or_default();
    let mut new = Log { first: old.next, next: old.next, bytes: 0 };
    for number in old.first..old.next {
        let Ok(Some((raw, value))) = or_damage(read(number))? else { continue };
        new.first = new.first.min(number);
        new.attach(to, FAMILY, &log::entry_key(number), &raw);
        if let Some(value) = value {
            new.attach(to, FAMILY, &value_key(number), &value);
        }
    }
    Ok((new, new.bytes == old.bytes))
}

/// Checks that reports and their values match one to one.
pub(crate) fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    const ADVICE: &str = "records are not affected, but `kvs superseded` may be incomplete";
    let name = |number: u64| format!("report {number}").into_bytes();
    let log = check.meta(meta::REPORTS).unwrap_or_default();
    // Gaps are allowed, so a missing report only shows in the size.
    log::verify(check, FAMILY, Some(log), ADVICE, |check, number, raw| {
        if raw.is_empty() {
            return Ok(None);
        }
        check.done.reports += 1;
        let report = check.decoded(FAMILY, &name(number), StoredReport::decode(raw), ADVICE);
        if let Some(report) = report.filter(|report| report.has_value) {
            let value = check.engine.get(FAMILY, &value_key(number))?;
            if !value.is_some_and(|value| matches_content(&report.lost.content, &value)) {
                check.found(FAMILY, &name(number), "the lost value is missing or corrupt", ADVICE);
            }
        }
        Ok(None)
    })?;
    scan_while(check.engine, FAMILY, &[log::ATTACHMENT], None, |at, _| {
        let number = at.last_chunk().map_or(0, |number| u64::from_be_bytes(*number));
        let raw = check.engine.get(FAMILY, &log::entry_key(number))?.unwrap_or_default();
        if !StoredReport::decode(&raw).is_ok_and(|report| report.has_value) {
            check.found(FAMILY, &name(number), "no report refers to this value", HARMLESS);
        }
        Ok(true)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::tests::{filled, plant};

    #[tokio::test]
    async fn verify_finds_missing_and_damaged_reports() {
        let (engine, _) = filled().await;
        let both = [("superseded", ""), ("superseded", "report 1")];
        plant(&engine, FAMILY, &log::entry_key(1), None, &both);
        plant(&engine, FAMILY, &log::entry_key(1), Some(b"?"), &both);
        plant(&engine, FAMILY, &value_key(1), None, &both);
        plant(&engine, FAMILY, &value_key(1), Some(&[8; 900]), &both[1..]);
        plant(&engine, FAMILY, &value_key(2), Some(b"x"), &[both[0], ("superseded", "report 2")]);
    }
}
