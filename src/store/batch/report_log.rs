//! Keeps the log of reports within its limit, and the records that replicate it in step.

use std::collections::BTreeMap;

use bytes::Bytes;
use uuid::Uuid;

use super::WriteBatch;
use crate::engine::StorageError;
use crate::format::lost::{is_member_report, parse_key, place_of};
use crate::format::records::has_value;
use crate::format::reports::{FAMILY, attached_bytes, base_key, decode_base, value_key};
use crate::format::{LostWrite, MemberReport, StoredReport, codec, log};
use crate::state::CachedMeta;
use crate::state::own_reports::Indexed;
use crate::types::{Base, Causal};
use kvs_core::model::{Key, Record, SiteScope};
use kvs_core::proto::wire;

/// How much of a new report fits.
#[derive(PartialEq, Eq)]
enum Room {
    Whole,
    WithoutValues,
    None,
}

impl WriteBatch<'_> {
    /// Adds a report to the log, and returns its number, unless there is no room for it.
    pub(super) fn append_report(
        &mut self,
        mut report: StoredReport,
        mut value: Bytes,
        mut base: Base,
    ) -> Option<u64> {
        let mut raw_base = (base != Base::Unknown).then(|| wire::encode(&base));
        let entry_bytes = log::KEY_BYTES + codec::encode(&report).len() as u64;
        let bytes = entry_bytes + attached_bytes(report.value_size(), raw_base.as_deref());
        let large_bytes = Indexed::new(&report, raw_base.as_deref()).large_bytes;
        match self.make_room(bytes, large_bytes, report.causal) {
            Room::Whole => {}
            Room::WithoutValues => {
                (report.has_value, value, base, raw_base) = Default::default();
            }
            Room::None => return None,
        }
        let log = &mut self.pending.cached_meta.reports;
        let number = log.next;
        log.append(&mut self.overlay, FAMILY, 1, &codec::encode(&report));
        if report.has_value {
            log.attach(&mut self.overlay, FAMILY, &value_key(number), &value);
        }
        if let Some(raw) = &raw_base {
            log.attach(&mut self.overlay, FAMILY, &base_key(number), raw);
        }
        self.pending.own_reports.change(number, Some(Indexed::new(&report, raw_base.as_deref())));
        self.share_report(number, report, value, base);
        Some(number)
    }

    /// Returns the report `number`, if it is about the write `uuid`, and the size of its entry.
    fn report(
        &mut self,
        number: u64,
        uuid: Uuid,
    ) -> Result<Option<(StoredReport, u64)>, StorageError> {
        let raw = self.overlay.get(FAMILY, &log::entry_key(number))?.unwrap_or_default();
        let report = StoredReport::of_entry(&raw)?.filter(|it| it.lost.version.uuid == uuid);
        Ok(report.map(|report| (report, raw.len() as u64)))
    }

    /// Returns the numbers of this node's reports about a write.
    pub(crate) fn own_reports_of(
        &mut self,
        key: &Key,
        uuid: Uuid,
    ) -> Result<Vec<u64>, StorageError> {
        let candidates: Vec<_> = self.shared.own_reports.lock().of_write(key, uuid).collect();
        let mut numbers = Vec::new();
        for number in candidates {
            numbers
                .extend(self.report(number, uuid)?.filter(|it| it.0.key == *key).map(|_| number));
        }
        Ok(numbers)
    }

    /// Removes a report about the write `uuid`, and its values. Returns `false` if it is already gone.
    pub(crate) fn dismiss(&mut self, number: u64, uuid: Uuid) -> Result<bool, StorageError> {
        let Some((report, size)) = self.report(number, uuid)? else { return Ok(false) };
        self.remove_report(number, size, Some(&report));
        let log = &mut self.pending.cached_meta.reports;
        log.attach(&mut self.overlay, FAMILY, &log::entry_key(number), &[]);
        self.pending.own_reports.note_dismissed(number);
        self.audit("dismiss", &report.key, report.lost.version);
        Ok(true)
    }

    /// Dismisses this node's report whose record was under `place`, if there is one.
    pub(crate) fn dismiss_shared(&mut self, place: &Key) -> Result<(), StorageError> {
        if let Some((number, uuid)) = parse_key(place)
            && let Some((report, _)) = self.report(number, uuid)?
            && self.place_of(number, &report).as_ref() == Some(place)
        {
            self.dismiss(number, uuid)?;
        }
        Ok(())
    }

    /// Removes an entry of `size` bytes with its attachments and its record.
    fn remove_report(&mut self, number: u64, size: u64, report: Option<&StoredReport>) {
        self.detach_values(number, report.and_then(StoredReport::value_size));
        let log = &mut self.pending.cached_meta.reports;
        log.detach(&mut self.overlay, FAMILY, &log::entry_key(number), size);
        self.pending.own_reports.change(number, None);
        let place = report.and_then(|report| self.place_of(number, report));
        self.pending.shared_reports.extend(place.map(|place| (place, None)));
    }

    fn detach_values(&mut self, number: u64, value_size: Option<u64>) {
        let base = self.overlay.get_or_fail(FAMILY, &base_key(number));
        let log = &mut self.pending.cached_meta.reports;
        if let Some(size) = value_size {
            log.detach(&mut self.overlay, FAMILY, &value_key(number), size);
        }
        if let Some(base) = base {
            log.detach(&mut self.overlay, FAMILY, &base_key(number), base.len() as u64);
        }
    }

    /// Drops the lost value and the base of a report.
    fn trim_report(&mut self, number: u64) {
        let at = log::entry_key(number);
        let raw = self.overlay.get_or_fail(FAMILY, &at).unwrap_or_default();
        let Ok(mut report) = StoredReport::decode(&raw) else {
            return self.pending.own_reports.change(number, None);
        };
        self.detach_values(number, report.value_size());
        report.has_value = false;
        let log = &mut self.pending.cached_meta.reports;
        log.detach(&mut self.overlay, FAMILY, &at, raw.len() as u64);
        log.attach(&mut self.overlay, FAMILY, &at, &codec::encode(&report));
        self.pending.own_reports.change(number, Some(Indexed::new(&report, None)));
        self.share_report(number, report, Bytes::new(), Base::Unknown);
    }

    /// Makes room for a `new` report of `needed` bytes, of which large values take `large_bytes`.
    ///
    /// Copies of deleted values go first, then the largest values, and then the oldest reports. A
    /// copy of a deleted value never displaces any part of a lost write.
    fn make_room(&mut self, mut needed: u64, mut large_bytes: u64, new: Causal) -> Room {
        let mut room = Room::Whole;
        for _ in 0..log::POPPED_MAX {
            let log = self.pending.cached_meta.reports;
            if log.len() == 0 || log.bytes + needed <= self.shared.settings.superseded_bytes_max {
                break;
            }
            let number = self.oldest_discarded_report().unwrap_or(log.first);
            let raw = self.overlay.get_or_fail(FAMILY, &log::entry_key(number)).unwrap_or_default();
            let old = StoredReport::of_entry(&raw).unwrap_or_else(|error| {
                tracing::error!(%error, number, "dropping a damaged report");
                // It may have a value, but we cannot tell how large.
                self.detach_values(number, Some(0));
                None
            });
            if old.as_ref().is_some_and(|old| old.causal != Causal::LetGo) {
                if new == Causal::LetGo {
                    return Room::None;
                }
                // A site's backlog can turn into reports all at once, and they have its only copies.
                if self.shared.is_site() {
                    break;
                }
                let largest = self.shared.own_reports.lock().largest(&self.pending.own_reports);
                if let Some((_, largest)) = largest.filter(|(bytes, _)| *bytes >= large_bytes) {
                    self.trim_report(largest);
                    continue;
                }
                if large_bytes > 0 {
                    needed -= std::mem::take(&mut large_bytes);
                    room = Room::WithoutValues;
                    continue;
                }
            }
            let first =
                if number == log.first { self.first_report_from(number + 1) } else { log.first };
            self.remove_report(number, raw.len() as u64, old.as_ref());
            self.pending.cached_meta.reports.first = first;
        }
        room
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

    /// Returns the key of the record that replicates a report, if it has one. On a member, a copy of
    /// a deleted value has none, because that value was deleted on purpose.
    fn place_of(&self, number: u64, report: &StoredReport) -> Option<Key> {
        let is_shared =
            self.shared.is_site() || (self.shared.is_member() && report.causal != Causal::LetGo);
        let site = self.shared.settings.site;
        is_shared.then(|| place_of(site, number, &report.key, report.lost.version.uuid))?
    }

    /// Has the record for the report `number` written.
    fn share_report(&mut self, number: u64, report: StoredReport, value: Bytes, base: Base) {
        let Some(place) = self.place_of(number, &report) else { return };
        let StoredReport { key, at, causal, in_txn, lost: header, winner, .. } = report;
        let report =
            LostWrite { key, at, causal, in_txn, winner, lost: Record { header, body: value } };
        let raw = if self.shared.is_site() {
            report.encode(&base)
        } else {
            let (node, name) = (self.shared.identity.node, self.shared.settings.name.clone());
            wire::encode(&MemberReport { node, name, report, base })
        };
        self.pending.shared_reports.push((place, Some(raw.into())));
    }

    /// Gives a member's report its record, unless it has one. 0.5.0 writes none, and takes no notice
    /// when one is deleted. Returns the size of the lost value that this has copied.
    pub(crate) fn reconcile_report(&mut self, number: u64) -> Result<usize, StorageError> {
        let raw = self.overlay.get(FAMILY, &log::entry_key(number))?.unwrap_or_default();
        let Ok(report) = StoredReport::decode(&raw) else { return Ok(0) };
        let Some(place) = self.place_of(number, &report) else { return Ok(0) };
        if let Some(record) = self.current(&place)? {
            if record.is_dead() {
                self.dismiss(number, report.lost.version.uuid)?;
            }
            return Ok(0);
        }
        let value = self.overlay.get(FAMILY, &value_key(number))?.unwrap_or_default();
        let base = decode_base(self.overlay.get(FAMILY, &base_key(number))?.as_deref());
        let bytes = value.len() + base.content_bytes();
        self.share_report(number, report, value, base);
        Ok(bytes)
    }

    /// Drops the base of a site's report if its key is outside the `scope`, because another node may
    /// have written that value. Returns the size of the lost value that this has copied.
    pub(crate) fn drop_hidden_base(
        &mut self,
        number: u64,
        scope: &SiteScope,
    ) -> Result<usize, StorageError> {
        let raw = self.overlay.get(FAMILY, &log::entry_key(number))?.unwrap_or_default();
        let Ok(report) = StoredReport::decode(&raw) else { return Ok(0) };
        if scope.reads(&report.key) || self.overlay.get(FAMILY, &base_key(number))?.is_none() {
            return Ok(0);
        }
        let value = self.overlay.get(FAMILY, &value_key(number))?.unwrap_or_default();
        let bytes = value.len();
        self.detach_values(number, None);
        self.pending.own_reports.change(number, Some(Indexed::new(&report, None)));
        self.share_report(number, report, value, Base::Unknown);
        Ok(bytes)
    }

    /// Brings the log and its records in step. This waits for the commit, because a report can arise
    /// in the middle of a transaction whose dots are already given out.
    pub(crate) fn finish_shared_reports(&mut self) {
        self.author = None;
        let gone = self.pending.records.iter().filter(|(key, slot)| {
            is_member_report(key) && slot.before.is_some() && !has_value(slot.now.as_deref())
        });
        let gone: Vec<_> = gone.map(|(place, _)| place.clone()).collect();
        for place in gone {
            match self.dismiss_shared(&place) {
                Err(error) if !error.is_damage() => self.overlay.fail(error),
                // A damaged report must not block merging.
                _ => {}
            }
        }
        // Only the last change of each record counts.
        let changes: BTreeMap<_, _> = self.pending.shared_reports.drain(..).collect();
        for (key, value) in changes {
            self.put_internal(&key, value);
        }
    }
}
