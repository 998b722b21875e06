//! A member's index of the lost-write reports that sites have stored below `.kvs/lost/`.
//!
//! Reports arrive in any order, and a site chooses their keys, dates and sizes. So the index
//! numbers them as it finds them, which gives readers a cursor. The index reads each value only
//! once, so a site cannot make requests expensive by storing many reports. The index is kept in
//! memory, and is updated when it is used.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::ControlFlow;

use uuid::Uuid;

use crate::api::Store;
use crate::engine::StorageError;
use crate::format::LostWrite;
use crate::format::records::visit_headers;
use crate::types::{CURRENT_BYTES_MAX, FeedPosition, Superseded};
use kvs_core::model::Key;
use kvs_core::model::record::RecordHash;
use kvs_core::model::site::{KeyRange, SiteNumber, below};
use kvs_core::proto::merkle::Sum;
use kvs_core::proto::reconcile::Replica as _;

/// How many reports of one site are listed at a time.
const SITE_REPORTS_MAX: usize = 1000;
/// The sites that have reports get equal shares of this.
const REPORTS_MAX: usize = 100_000;

/// What the index knows about a report.
#[derive(Debug)]
pub struct SiteReport {
    /// The site that made it.
    pub site: SiteNumber,
    /// The internal key that it is stored under.
    pub place: Key,
    /// The key of the lost write.
    pub key: Key,
    /// The uuid of the lost write.
    pub uuid: Uuid,
    /// An upper bound on the value bytes that it adds to a page.
    pub bytes: usize,
}

impl SiteReport {
    /// Reads the report, unless it has been removed or replaced. This blocks.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn load(&self, store: &Store) -> Result<Option<Superseded>, StorageError> {
        // The reader's rights and memory are for what the index has.
        let found = read(store, &self.place)?;
        let found = found.filter(|(it, bytes)| it.key == self.key && *bytes == self.bytes);
        let Some((mut report, _)) = found else { return Ok(None) };
        if let Some(winner) = &mut report.winner {
            winner.body = store.shared.winning_value(&report.key, &winner.header)?;
        }
        Ok(Some(report))
    }
}

/// The records of one site that have been read.
#[derive(Debug, Default)]
struct ExaminedSite {
    /// The sum of the site's range, and its share of the index, at that time.
    state: (Sum, usize),
    /// The number of each record's report, if it is valid.
    numbers: BTreeMap<(Key, RecordHash), Option<u64>>,
    has_more: bool,
}

/// The sites' reports, in the order in which this process found them.
#[derive(Debug, Default)]
pub struct SiteReports {
    /// Tells this process's numbers from those of another.
    epoch: u64,
    last: u64,
    sum: Sum,
    sites: BTreeMap<SiteNumber, ExaminedSite>,
    reports: BTreeMap<u64, SiteReport>,
}

impl SiteReports {
    /// Catches up with the store. This blocks.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn update(&mut self, store: &Store) -> Result<(), StorageError> {
        let all = below(".kvs/lost");
        // Each sum is taken before its records are read, so the next call sees any later change.
        let sum = store.sessions().sum(&all.start, Some(&all.end))?;
        if sum == self.sum {
            return Ok(());
        }
        if self.last == 0 {
            self.epoch = u64::from_le_bytes(store.shared.clock.random());
        }
        let mut rest = all;
        while let Some((place, _)) = first_live(store, &rest, 1)?.pop() {
            rest.start = [place.as_bytes(), &[0]].concat().into();
            if let Some(site) = SiteNumber::of_report(&place) {
                self.sites.entry(site).or_default();
                rest.start = site.reports().end;
            } else if let Some((site, _)) = SiteNumber::of_status(&place) {
                rest.start = site.reports().start;
            }
        }
        let sites: Vec<_> = self.sites.keys().copied().collect();
        for site in &sites {
            self.update_site(store, *site, (REPORTS_MAX / sites.len()).clamp(1, SITE_REPORTS_MAX))?;
        }
        self.sites.retain(|_, examined| !examined.numbers.is_empty());
        self.sum = sum;
        Ok(())
    }

    fn update_site(
        &mut self,
        store: &Store,
        site: SiteNumber,
        share: usize,
    ) -> Result<(), StorageError> {
        let range = site.reports();
        let state = (store.sessions().sum(&range.start, Some(&range.end))?, share);
        let examined = self.sites.entry(site).or_default();
        if examined.state == state {
            return Ok(());
        }
        let mut records = first_live(store, &range, share + 1)?;
        examined.has_more = records.len() > share;
        records.truncate(share);
        examined.numbers.retain(|record, number| {
            let stays = records.binary_search(record).is_ok();
            if let (false, Some(number)) = (stays, number) {
                self.reports.remove(number);
            }
            stays
        });
        records.retain(|record| !examined.numbers.contains_key(record));
        let mut found = Vec::new();
        for (place, hash) in records {
            if let Some((Superseded { key, at, lost, .. }, bytes)) = read(store, &place)? {
                let uuid = lost.header.version.uuid;
                found.push((at, hash, SiteReport { site, place, key, uuid, bytes }));
            } else {
                examined.numbers.insert((place, hash), None);
            }
        }
        found.sort_by_key(|(at, _, report)| (*at, report.key.clone()));
        for (_, hash, report) in found {
            self.last += 1;
            examined.numbers.insert((report.place.clone(), hash), Some(self.last));
            self.reports.insert(self.last, report);
        }
        examined.state = state;
        Ok(())
    }

    /// The reports after `since`. A position from another process starts at the first one.
    pub fn after(
        &self,
        since: Option<FeedPosition>,
    ) -> impl Iterator<Item = (FeedPosition, &SiteReport)> {
        let epoch = self.epoch;
        let after = since.filter(|since| since.epoch == epoch).map_or(0, |since| since.position);
        let rest = self.reports.range((Excluded(after), Unbounded));
        rest.map(move |(&position, report)| (FeedPosition { epoch, position }, report))
    }

    /// Whether `site` has more reports than are listed.
    pub fn has_more(&self, site: SiteNumber) -> bool {
        self.sites.get(&site).is_some_and(|examined| examined.has_more)
    }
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

/// Returns the report at `place` and its size, if there is a valid one.
fn read(store: &Store, place: &Key) -> Result<Option<(Superseded, usize)>, StorageError> {
    let Some((_, value)) = store.shared.live_with_value(place)? else { return Ok(None) };
    Ok(LostWrite::decode(&value).filter(|it| !it.key.is_internal()).map(|report| {
        let winner = report.winner.as_ref().map_or(0, |winner| winner.header.content.size());
        (report, value.len() + usize::try_from(winner.min(CURRENT_BYTES_MAX)).unwrap_or_default())
    }))
}
