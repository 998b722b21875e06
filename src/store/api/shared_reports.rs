//! A member's index of the lost-write reports that sites and other members have replicated.
//!
//! Reports arrive in any order, and a site chooses their keys, dates and sizes. So the index
//! numbers them as it finds them, which gives readers a cursor. The index reads each value only
//! once, so a site cannot make requests expensive by storing many reports. The index is kept in
//! memory, and is updated when it is used.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::ControlFlow;

use bytes::Bytes;
use uuid::Uuid;

use crate::api::Store;
use crate::engine::StorageError;
use crate::format::lost::{Reporter, decode_record, is_member_report, parse_key};
use crate::format::records::visit_headers;
use crate::format::reports::FAMILY;
use crate::format::{MemberReport, StoredReport, log};
use crate::state::own_reports::LARGE_BYTES_MIN;
use crate::types::{Base, CURRENT_BYTES_MAX, FeedPosition, Superseded};
use kvs_core::model::internal::{MEMBER_REPORTS, SITE_REPORTS};
use kvs_core::model::record::RecordHash;
use kvs_core::model::site::{KeyRange, SiteNumber, below, only};
use kvs_core::model::{Key, NodeId, Timestamp};
use kvs_core::proto::merkle::Sum;
use kvs_core::proto::reconcile::Replica as _;
use kvs_core::proto::wire;

/// How many reports of one site are listed at a time.
const SITE_REPORTS_MAX: usize = 1000;
/// The sites that have reports get equal shares of this. The members together get as much.
const REPORTS_MAX: usize = 100_000;
/// How many reports are evicted in one commit.
const EVICTED_MAX: usize = 1024;
/// After more changes than this, the members' folder is examined instead of the feed.
const CHANGES_MAX: usize = 1024;

/// What the index knows about a report.
#[derive(Debug)]
pub struct SharedReport {
    /// Who made it.
    pub by: Reporter,
    /// The internal key that it is stored under.
    pub place: Key,
    /// The key of the lost write.
    pub key: Key,
    /// The uuid of the lost write.
    pub uuid: Uuid,
    /// An upper bound on the value bytes that it adds to a page.
    pub bytes: usize,
    /// The size of its record.
    stored_bytes: u64,
    at: Timestamp,
}

impl SharedReport {
    /// Reads the report, unless it has been removed or replaced. This blocks.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn load(&self, store: &Store) -> Result<Option<Superseded>, StorageError> {
        // The reader's rights and memory are for what the index has.
        let found = read(store, &self.place)?;
        let found = found.filter(|(_, it)| it.key == self.key && it.bytes <= self.bytes);
        let Some((mut report, _)) = found else { return Ok(None) };
        if let Some(winner) = &mut report.winner {
            winner.body = store.shared.winning_value(&report.key, &winner.header)?;
        }
        Ok(Some(report))
    }
}

/// The records of one site, or of all members, that have been read.
#[derive(Debug, Default)]
struct Examined {
    /// The sum of their range, and its share of the index, at that time.
    state: (Sum, usize),
    /// The hash of each record, and the number of its report if that is valid.
    numbers: BTreeMap<Key, (RecordHash, Option<u64>)>,
    has_more: bool,
}

/// The other nodes' reports, in the order in which this process found them.
#[derive(Debug, Default)]
pub struct SharedReports {
    /// Tells this process's numbers from those of another.
    epoch: u64,
    last: u64,
    sum: Sum,
    /// The members' folder is up to date with the changes up to here.
    position: Option<FeedPosition>,
    /// `None` stands for the members.
    folders: BTreeMap<Option<SiteNumber>, Examined>,
    reports: BTreeMap<u64, SharedReport>,
}

impl SharedReports {
    /// Catches up with the store. This blocks.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn update(&mut self, store: &Store) -> Result<(), StorageError> {
        self.update_sites(store)?;
        self.update_members(store)
    }

    /// Like [`Self::update`], for the members' reports alone.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn update_members(&mut self, store: &Store) -> Result<(), StorageError> {
        let position = store.feed().position();
        // Examining a large folder after each dismissal would make clearing it quadratic.
        if let Some(places) = self.changed_places(store, position) {
            let mut records = Vec::new();
            for place in &places {
                records.extend(first_live(store, &only(place.as_bytes()), 1)?);
            }
            if !places.is_empty() {
                self.replace(store, None, &places, records)?;
            }
        } else {
            self.update_folder(store, None, REPORTS_MAX)?;
        }
        self.position = Some(position);
        Ok(())
    }

    /// The places of the members' reports that have changed since the last update, in order. Returns
    /// `None` if the feed cannot tell cheaply, or if the index may be too small for the folder.
    fn changed_places(&self, store: &Store, until: FeedPosition) -> Option<Vec<Key>> {
        let (since, examined) = (self.position?, self.folders.get(&None)?);
        if since == until {
            return Some(Vec::new());
        }
        if until.position.checked_sub(since.position)? > CHANGES_MAX as u64 || examined.has_more {
            return None;
        }
        let keys = store.feed().read(since, CHANGES_MAX).ok()??.into_iter().map(|it| it.key);
        let places: BTreeSet<_> = keys.filter(is_member_report).collect();
        (examined.numbers.len() + places.len() <= REPORTS_MAX).then(|| Vec::from_iter(places))
    }

    /// Like [`Self::update`], for the sites' reports alone.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn update_sites(&mut self, store: &Store) -> Result<(), StorageError> {
        let all = below(SITE_REPORTS);
        // Each sum is taken before its records are read, so the next call sees any later change.
        let sum = store.sessions().sum(&all.start, Some(&all.end))?;
        if sum == self.sum {
            return Ok(());
        }
        let mut rest = all;
        while let Some((place, _)) = first_live(store, &rest, 1)?.pop() {
            rest.start = [place.as_bytes(), &[0]].concat().into();
            if let Some(site) = SiteNumber::of_report(&place) {
                self.folders.entry(Some(site)).or_default();
                rest.start = site.reports().end;
            } else if let Some((site, _)) = SiteNumber::of_status(&place) {
                rest.start = site.reports().start;
            }
        }
        let sites: Vec<_> = self.folders.keys().copied().flatten().collect();
        for site in &sites {
            self.update_folder(
                store,
                Some(*site),
                (REPORTS_MAX / sites.len()).clamp(1, SITE_REPORTS_MAX),
            )?;
        }
        self.folders.retain(|site, examined| site.is_none() || !examined.numbers.is_empty());
        self.sum = sum;
        Ok(())
    }

    fn update_folder(
        &mut self,
        store: &Store,
        site: Option<SiteNumber>,
        share: usize,
    ) -> Result<(), StorageError> {
        let range = site.map_or_else(|| below(MEMBER_REPORTS), SiteNumber::reports);
        let state = (store.sessions().sum(&range.start, Some(&range.end))?, share);
        let examined = self.folders.entry(site).or_default();
        if examined.state == state {
            return Ok(());
        }
        let mut records = first_live(store, &range, share + 1)?;
        examined.has_more = records.len() > share;
        records.truncate(share);
        let known: Vec<_> = examined.numbers.keys().cloned().collect();
        self.replace(store, site, &known, records)?;
        self.folders.entry(site).or_default().state = state;
        Ok(())
    }

    /// Brings the `places` in a folder up to date, given the live `records` there and at new places.
    fn replace(
        &mut self,
        store: &Store,
        site: Option<SiteNumber>,
        places: &[Key],
        mut records: Vec<(Key, RecordHash)>,
    ) -> Result<(), StorageError> {
        let examined = self.folders.entry(site).or_default();
        examined.state = Default::default();
        for place in places {
            if let Some(&(hash, number)) = examined.numbers.get(place)
                && records.binary_search(&(place.clone(), hash)).is_err()
            {
                examined.numbers.remove(place);
                if let Some(number) = number {
                    self.reports.remove(&number);
                }
            }
        }
        records.retain(|(place, _)| !examined.numbers.contains_key(place));
        let mut found = Vec::new();
        for (place, hash) in records {
            match read(store, &place)? {
                Some((_, report)) if !is_in_own_log(store, &report)? => found.push((hash, report)),
                _ => drop(examined.numbers.insert(place, (hash, None))),
            }
        }
        found.sort_by_key(|(_, report)| (report.at, report.key.clone()));
        for (hash, report) in found {
            if self.last == 0 {
                self.epoch = u64::from_le_bytes(store.shared.clock.random());
            }
            self.last += 1;
            examined.numbers.insert(report.place.clone(), (hash, Some(self.last)));
            self.reports.insert(self.last, report);
        }
        Ok(())
    }

    /// The reports after `since`. A position from another process starts at the first one.
    pub fn after(
        &self,
        since: Option<FeedPosition>,
    ) -> impl Iterator<Item = (FeedPosition, &SharedReport)> {
        let epoch = self.epoch;
        let after = since.filter(|since| since.epoch == epoch).map_or(0, |since| since.position);
        let rest = self.reports.range((Excluded(after), Unbounded));
        rest.map(move |(&position, report)| (FeedPosition { epoch, position }, report))
    }

    /// The sites' reports of a lost write.
    pub fn of_sites(&self, key: &Key, uuid: Uuid) -> impl Iterator<Item = &SharedReport> {
        let sites = self.folders.range((Excluded(None), Unbounded));
        let numbers = sites.flat_map(|(_, examined)| examined.numbers.values());
        let reports = numbers.filter_map(|(_, number)| self.reports.get(number.as_ref()?));
        reports.filter(move |report| report.uuid == uuid && report.key == *key)
    }

    /// Whether a node has more reports than are listed.
    pub fn has_more(&self, by: &Reporter) -> bool {
        self.folders.get(&by.site()).is_some_and(|examined| examined.has_more)
    }

    /// Each member limits its own reports. Those of all former members together get the room of one.
    /// Returns the next records to shrink or to delete for that, the largest values first. This blocks.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn surplus(
        &self,
        store: &Store,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Result<Vec<(Key, Option<Bytes>)>, StorageError> {
        let has_left =
            |it: &&SharedReport| matches!(it.by, Reporter::Member(id, _) if !is_member(id));
        let mut left: Vec<_> = self.reports.values().filter(has_left).collect();
        let large_bytes =
            |it: &SharedReport| Some(it.stored_bytes).filter(|it| *it >= LARGE_BYTES_MIN);
        left.sort_by_key(|report| (Reverse(large_bytes(report)), report.at));
        let mut bytes: u64 = left.iter().map(|report| report.stored_bytes).sum();
        let has_large = left.first().is_some_and(|report| large_bytes(report).is_some());
        let mut changes = Vec::new();
        for report in left.into_iter().take(EVICTED_MAX) {
            let is_large = large_bytes(report).is_some();
            if bytes <= store.shared.settings.superseded_bytes_max || is_large != has_large {
                break;
            }
            let smaller = if is_large { without_values(store, &report.place)? } else { None };
            bytes -= report.stored_bytes - smaller.as_ref().map_or(0, |it| it.len() as u64);
            changes.push((report.place.clone(), smaller));
        }
        Ok(changes)
    }
}

/// Returns a smaller form of a member's report, if it has one.
fn without_values(store: &Store, place: &Key) -> Result<Option<Bytes>, StorageError> {
    let Some((_, value)) = store.shared.live_with_value(place)? else { return Ok(None) };
    let smaller = wire::decode(&value).ok().map(|mut whole: MemberReport| {
        (whole.report.lost.body, whole.base) = (Bytes::new(), Base::Unknown);
        Bytes::from(wire::encode(&whole))
    });
    Ok(smaller.filter(|smaller| smaller.len() < value.len()))
}

/// This node lists its own reports from its log, whose numbers survive a restart.
fn is_in_own_log(store: &Store, report: &SharedReport) -> Result<bool, StorageError> {
    let place = parse_key(&report.place).filter(|_| is_member_report(&report.place));
    let Some((number, uuid)) = place else { return Ok(false) };
    let raw = store.shared.engine.get(FAMILY, &log::entry_key(number))?.unwrap_or_default();
    let own = StoredReport::decode(&raw);
    Ok(own.is_ok_and(|own| own.key == report.key && own.lost.version.uuid == uuid))
}

/// Returns the first `limit` live records in `range`.
fn first_live(
    store: &Store,
    range: &KeyRange,
    limit: usize,
) -> Result<Vec<(Key, RecordHash)>, StorageError> {
    let mut found = Vec::new();
    visit_headers(store.shared.engine.as_ref(), &range.start, Some(&range.end), |key, summary| {
        if !summary.is_dead {
            found.extend(Key::from_bytes(key).map(|key| (key, summary.header.hash())));
        }
        if found.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(found)
}

/// Returns the report at `place`, if there is a valid one.
fn read(store: &Store, place: &Key) -> Result<Option<(Superseded, SharedReport)>, StorageError> {
    let Some((_, value)) = store.shared.live_with_value(place)? else { return Ok(None) };
    let found = decode_record(place, &value);
    Ok(found.filter(|(report, _)| !report.key.is_internal()).map(|(report, by)| {
        let winner = report.winner.as_ref().map_or(0, |winner| winner.header.content.size());
        let indexed = SharedReport {
            by,
            place: place.clone(),
            key: report.key.clone(),
            uuid: report.lost.header.version.uuid,
            bytes: value.len() + usize::try_from(winner.min(CURRENT_BYTES_MAX)).unwrap_or_default(),
            stored_bytes: value.len() as u64,
            at: report.at,
        };
        (report, indexed)
    }))
}
