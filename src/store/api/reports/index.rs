//! Brings the index of reports up to date with the store. All of this blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use crate::api::Store;
use crate::engine::StorageError;
use crate::format::records::visit_headers;
use crate::format::reports::{decode_report, parse_place};
use crate::format::{MemberReport, let_go};
use crate::state::reports::{Indexed, ReportIndex, Source};
use crate::types::{FeedPosition, Report, Reporter};
use kvs_core::model::internal::{MEMBER_REPORTS, SITE_REPORTS};
use kvs_core::model::record::RecordHash;
use kvs_core::model::site::{KeyRange, SiteNumber, below, only};
use kvs_core::model::{Key, Timestamp};

/// How many reports of one site are listed at a time.
const SITE_REPORTS_MAX: usize = 1000;
/// The sites that have reports get equal shares of this. The other members together get as much.
const REPORTS_MAX: usize = 100_000;
/// After more changes than this, the home folder is examined instead of the feed.
const CHANGES_MAX: usize = 1024;

/// The keys of the folder that has this node's own reports.
pub(super) fn home(store: &Store) -> KeyRange {
    let site = store.shared.settings.site.map(SiteNumber::within);
    site.map_or_else(|| below(MEMBER_REPORTS), SiteNumber::reports)
}

/// Reads a report and its stored size, unless it is gone or invalid. The winner has no value yet.
pub(super) fn read(
    store: &Store,
    source: &Source,
) -> Result<Option<(Report, usize)>, StorageError> {
    let shared = &store.shared;
    let found = match source {
        Source::Record(place) => shared
            .live_with_value(place)?
            .and_then(|(_, raw)| Some((decode_report(place, &raw)?, raw.len()))),
        Source::LetGo(number) => shared
            .engine
            .get(let_go::FAMILY, &let_go::row_key(*number))?
            .and_then(|raw| Some((MemberReport::decode(&raw)?, raw.len()))),
    };
    Ok(found.filter(|(report, _)| !report.key.is_internal()).map(|(mut report, bytes)| {
        if shared.is_site() || matches!(report.by, Reporter::Member(id, _) if shared.has_had_id(id))
        {
            report.by = Reporter::Own;
        }
        (report, bytes)
    }))
}

/// The index, together with the store that it describes.
pub(crate) struct Indexer<'a> {
    pub store: &'a Store,
    pub index: &'a mut ReportIndex,
}

impl Indexer<'_> {
    /// Catches up with this node's reports and, on a member, with those of the other members.
    pub(crate) fn update_members(&mut self) -> Result<(), StorageError> {
        self.update_home()?;
        self.update_let_go()
    }

    pub(super) fn update_home(&mut self) -> Result<(), StorageError> {
        let position = self.store.feed().position();
        let share = if self.store.shared.is_site() { usize::MAX } else { REPORTS_MAX };
        // Examining a large folder after each dismissal would make clearing it quadratic.
        if let Some(places) = self.changed_places(position, share) {
            let mut records = Vec::new();
            for place in &places {
                records.extend(live_records(self.store, &only(place.as_bytes()), 1, false)?.0);
            }
            if !places.is_empty() {
                self.replace(None, &places, records)?;
            }
        } else {
            self.update_folder(None, share)?;
        }
        self.index.feed = Some(position);
        Ok(())
    }

    /// The places in the home folder that have changed since the last update, in order. Returns `None`
    /// if the feed cannot tell cheaply, or if the folder may exceed its `share`.
    fn changed_places(&self, until: FeedPosition, share: usize) -> Option<Vec<Key>> {
        let (since, folder) = (self.index.feed?, self.index.folders.get(&None)?);
        if since == until {
            return Some(Vec::new());
        }
        if until.position.checked_sub(since.position)? > CHANGES_MAX as u64 || folder.has_more {
            return None;
        }
        let KeyRange { start, end } = home(self.store);
        let keys = self.store.feed().read(since, CHANGES_MAX).ok()??.into_iter().map(|it| it.key);
        let places: BTreeSet<_> =
            keys.filter(|key| (&start[..]..&end[..]).contains(&key.as_bytes())).collect();
        (folder.places.len() + places.len() <= share).then(|| Vec::from_iter(places))
    }

    pub(super) fn update_let_go(&mut self) -> Result<(), StorageError> {
        let dropped = self.store.shared.cached_meta().reports.let_go_dropped;
        while let Some((_, &position)) =
            self.index.let_go.first_key_value().filter(|it| *it.0 <= dropped)
        {
            self.index.remove(position);
            self.index.gap = self.index.gap.max(position);
        }
        if dropped > self.index.let_go_read {
            self.index.add_gap();
            self.index.let_go_read = dropped;
        }
        let_go::read(self.store.shared.engine.as_ref(), self.index.let_go_read, |number, raw| {
            // A damaged one must not hide the others.
            if let Some(report) = MemberReport::decode(raw) {
                let report = Report { by: Reporter::Own, ..report };
                let indexed = Indexed::new(&report, Source::LetGo(number), raw.len());
                let position = self.index.insert(None, indexed);
                self.index.let_go.insert(number, position);
            }
            self.index.let_go_read = number;
            Ok(true)
        })
    }

    /// On a member, catches up with the sites' reports.
    pub(super) fn update_sites(&mut self) -> Result<(), StorageError> {
        let mut rest = below(SITE_REPORTS);
        // Each sum is taken before its records are read, so the next call sees any later change.
        let sum = self.store.sums(&rest.start, Some(&rest.end))?.all;
        if sum == self.index.sites || !self.store.shared.is_member() {
            return Ok(());
        }
        while let Some((place, _)) = live_records(self.store, &rest, 1, false)?.0.pop() {
            rest.start = [place.as_bytes(), &[0]].concat().into();
            if let Some(site) = SiteNumber::of_report(&place) {
                self.index.folders.entry(Some(site)).or_default();
                rest.start = site.reports().end;
            } else if let Some((site, _)) = SiteNumber::of_status(&place) {
                rest.start = site.reports().start;
            }
        }
        let sites: Vec<_> = self.index.folders.keys().copied().flatten().collect();
        for site in &sites {
            let share = (REPORTS_MAX / sites.len()).clamp(1, SITE_REPORTS_MAX);
            self.update_folder(Some(*site), share)?;
        }
        self.index.folders.retain(|site, folder| site.is_none() || !folder.places.is_empty());
        self.index.sites = sum;
        Ok(())
    }

    fn update_folder(
        &mut self,
        site: Option<SiteNumber>,
        share: usize,
    ) -> Result<(), StorageError> {
        let range = site.map_or_else(|| home(self.store), SiteNumber::reports);
        let state = (self.store.sums(&range.start, Some(&range.end))?.all, share);
        let folder = self.index.folders.entry(site).or_default();
        if folder.state == state {
            return Ok(());
        }
        let (records, has_more) = live_records(self.store, &range, share, site.is_none())?;
        folder.has_more = has_more;
        let known: Vec<_> = folder.places.keys().cloned().collect();
        self.replace(site, &known, records)?;
        self.index.folders.entry(site).or_default().state = state;
        Ok(())
    }

    /// Brings the `places` in a folder up to date, given the live `records` there and at new places.
    fn replace(
        &mut self,
        site: Option<SiteNumber>,
        places: &[Key],
        mut records: Vec<(Key, RecordHash)>,
    ) -> Result<(), StorageError> {
        let mut freed = BTreeMap::new();
        let folder = self.index.folders.entry(site).or_default();
        folder.state = Default::default();
        for place in places {
            if let Some(&(hash, position)) = folder.places.get(place)
                && records.binary_search(&(place.clone(), hash)).is_err()
            {
                folder.places.remove(place);
                freed.extend(position.map(|position| (place, position)));
            }
        }
        records.retain(|(place, _)| !folder.places.contains_key(place));
        for position in freed.values() {
            self.index.remove(*position);
        }
        let mut found = Vec::new();
        for (place, hash) in records {
            let source = Source::Record(place.clone());
            let report = read(self.store, &source)?;
            let order = report.as_ref().map(|(report, _)| order_of(&place, report));
            let indexed = report.map(|(report, bytes)| Indexed::new(&report, source, bytes));
            found.push((order, place, hash, indexed));
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        for (_, place, hash, report) in found {
            // A report that has only lost its values is not new. A site could change anything.
            let kept = freed.get(&place).copied().filter(|_| site.is_none());
            let position = report.map(|report| self.index.insert(kept, report));
            self.index.folders.entry(site).or_default().places.insert(place, (hash, position));
        }
        Ok(())
    }
}

/// Sorts the oldest report first, and this node's before the others'. Numbers are right even if the
/// clock was wrong.
fn order_of(place: &Key, report: &Report) -> (u64, Timestamp, Key) {
    let own = parse_place(place).filter(|_| report.by == Reporter::Own);
    (own.map_or(u64::MAX, |(number, _)| number), report.at, report.key.clone())
}

/// Returns the first `limit` live records in `range`, and whether there are more. With `all_own`, those
/// that this node has written come on top, so that it can always measure its own reports.
fn live_records(
    store: &Store,
    range: &KeyRange,
    mut limit: usize,
    all_own: bool,
) -> Result<(Vec<(Key, RecordHash)>, bool), StorageError> {
    let (mut found, mut has_more) = (Vec::new(), false);
    visit_headers(store.shared.engine.as_ref(), &range.start, Some(&range.end), |key, summary| {
        let is_own = all_own && store.shared.has_had_id(summary.header.origin);
        if !summary.is_dead && (is_own || limit > 0) {
            limit -= usize::from(!is_own);
            found.extend(Key::from_bytes(key).map(|key| (key, summary.header.hash())));
        } else {
            has_more |= !summary.is_dead;
        }
        if has_more && !all_own { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok((found, has_more))
}
