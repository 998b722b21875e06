//! Decides whether a replaced write is lost, and stores or dismisses its report.

use bytes::Bytes;
use uuid::Uuid;

use super::WriteBatch;
use crate::engine::StorageError;
use crate::format::lost::parse_key;
use crate::format::reports::{FAMILY, disk_bytes, value_key};
use crate::format::{Cause, LostWrite, Stored, StoredReport, codec, log};
use crate::shared::Shared;
use crate::state::CachedMeta;
use crate::types::Causal;
use kvs_core::model::causality::Causality;
use kvs_core::model::log::EntryId;
use kvs_core::model::site::{SITES, UNDONE};
use kvs_core::model::{Header, Key, Record, SiteNumber};
use kvs_core::proto::wire;

impl WriteBatch<'_> {
    /// Reports the current record of `key` as lost. The caller must then replace or remove it.
    pub(crate) fn report_lost(
        &mut self,
        key: &Key,
        lost: &Stored,
        winner: Option<&Header>,
        causal: Causal,
    ) {
        if key.is_internal() {
            return self.save_undone_settings(key, lost, winner);
        }
        // Two members have acknowledged the same entry.
        if lost.is_dead()
            && winner.is_some_and(|it| !it.is_live(self.now))
            && EntryId::parse(key).is_some()
        {
            return;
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
            let number = self.oldest_discarded_report().unwrap_or(log.first);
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
            let first =
                if number == log.first { self.first_report_from(number + 1) } else { log.first };
            let log = &mut self.pending.cached_meta.reports;
            if let Some(value_size) = value_size {
                log.detach(&mut self.overlay, FAMILY, &value_key(number), value_size);
            }
            log.detach(&mut self.overlay, FAMILY, &log::entry_key(number), raw.len() as u64);
            log.first = first;
        }
        true
    }

    fn oldest_discarded_report(&mut self) -> Option<u64> {
        let CachedMeta { reports: log, discarded_from, .. } = self.pending.cached_meta;
        let mut number = self.first_report_from(discarded_from.max(log.first));
        while number < log.next {
            let raw = self.overlay.get_or_fail(FAMILY, &log::entry_key(number))?;
            if StoredReport::decode(&raw).is_ok_and(|report| report.causal == Causal::LetGo) {
                break;
            }
            number = self.first_report_from(number + 1);
        }
        self.pending.cached_meta.discarded_from = number;
        (number < log.next).then_some(number)
    }

    /// The number of the first entry from `number` on, or the next number if there is none.
    fn first_report_from(&mut self, mut number: u64) -> u64 {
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

    /// On a site, has the record for the report `number` written, or deleted if `lost` is `None`.
    pub(crate) fn share_report(&mut self, number: u64, uuid: Uuid, lost: Option<&LostWrite>) {
        let Some(site) = self.shared.settings.site else { return };
        // The numbers begin again after a reinstall, so the uuid is needed too.
        let key = format!("{}/{number:012}.{uuid}", SiteNumber::within(site).lost_prefix());
        let value = lost.map(|lost| wire::encode(lost).into());
        self.pending.shared_reports.extend(Key::parse(&key).map(|key| (key, value)));
    }

    /// Keeps a site's settings that have lost to a concurrent change, so that every member can show
    /// any that it could not merge. Does nothing for other keys. A removal cannot lose.
    pub(crate) fn save_undone_settings(
        &mut self,
        key: &Key,
        lost: &Stored,
        winner: Option<&Header>,
    ) {
        if let Some((SITES, name)) = key.as_str().rsplit_once('/')
            && lost.is_live(self.now)
            && winner.is_some_and(|winner| winner.is_live(self.now))
            && let Ok(undone) = Key::parse(&format!("{UNDONE}/{name}"))
        {
            let value = self.value(key, lost).ok();
            self.pending.shared_reports.push((undone, value));
        }
    }

    /// Writes those records. This waits for the commit, because a report can arise in the middle of
    /// a transaction whose dots are already given out.
    pub(crate) fn finish_shared_reports(&mut self) {
        self.author = None;
        for (key, value) in std::mem::take(&mut self.pending.shared_reports) {
            self.put_internal(&key, value);
        }
    }

    /// Dismisses the report whose record was under `key`, if there is one.
    pub(crate) fn dismiss_shared(&mut self, key: &Key) -> Result<(), StorageError> {
        if let Some((number, uuid)) = parse_key(key) {
            self.dismiss(number, uuid)?;
        }
        Ok(())
    }

    /// Whether this node has to report it if the write is lost.
    pub(crate) fn must_report_if_lost(&self, write: &Header) -> bool {
        self.is_local(write) && write.expires_at.is_none_or(|at| at > self.now)
    }

    /// Returns how `lost` relates to `winner`, or `None` if replacing it needs no report.
    /// `is_unseen` says that the sender is known not to have seen `lost`.
    pub(crate) fn conflict(
        &self,
        lost: &Header,
        winner: &Header,
        is_unseen: bool,
    ) -> Option<Causal> {
        if is_same_write(lost, winner) || !self.must_report_if_lost(lost) {
            return None;
        }
        // Ancestors are forgotten when there are too many, and when a key is written again after its
        // tombstone was dropped.
        let apart = winner.version.timestamp.since(lost.version.timestamp);
        let may_forget = winner.ancestry.is_full() || apart >= self.shared.settings.tombstones_kept;
        match winner.causality(lost) {
            Causality::Descends => None,
            Causality::Unrelated if may_forget && !is_unseen => Some(Causal::Unknown),
            Causality::Unrelated | Causality::Forked => Some(Causal::Concurrent),
        }
    }

    /// Whether this node made the write, under its current id or an earlier one.
    pub(crate) fn is_local(&self, write: &Header) -> bool {
        // A site is also the origin of the strong writes that the voters have made for it.
        let is_by_voters = self.shared.is_site() && SiteNumber::of_actor(write.dot.actor).is_none();
        let Shared { identity, former_ids, .. } = self.shared;
        !is_by_voters && (write.origin == identity.node || former_ids.contains(&write.origin))
    }
}

/// A request that was sent to two nodes counts as one write.
pub(crate) fn is_same_write(a: &Header, b: &Header) -> bool {
    a.version.uuid == b.version.uuid && a.content == b.content
}
