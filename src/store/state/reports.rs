//! The index of all the lost-write reports that this node has.
//!
//! Reports arrive in any order, and a site chooses their keys, dates and sizes. So the index gives
//! each a *position* when it finds it, which readers use as their cursor. The index reads each value
//! only once, so a site cannot make requests expensive by storing many reports.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use uuid::Uuid;

use crate::types::{CURRENT_BYTES_MAX, FeedPosition, Report, Reporter};
use kvs_core::model::record::RecordHash;
use kvs_core::model::{Key, SiteNumber};
use kvs_core::proto::merkle::Sum;

/// Where a report is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// In the record with this key.
    Record(Key),
    /// In the log of `let_go` reports, under this number.
    LetGo(u64),
}

/// What the index knows about a report.
#[derive(Debug)]
pub(crate) struct Indexed {
    pub by: Reporter,
    pub source: Source,
    /// The key and the uuid of the lost write.
    pub key: Key,
    pub uuid: Uuid,
    pub stored_bytes: usize,
    /// An upper bound on the value bytes that it adds to a page.
    pub page_bytes: usize,
}

impl Indexed {
    pub(crate) fn new(report: &Report, source: Source, stored_bytes: usize) -> Self {
        let winner = report.winner.as_ref().map_or(0, |winner| winner.header.content.size());
        let winner = usize::try_from(winner.min(CURRENT_BYTES_MAX)).unwrap_or_default();
        Self {
            by: report.by.clone(),
            source,
            key: report.key.clone(),
            uuid: report.lost.header.version.uuid,
            stored_bytes,
            page_bytes: stored_bytes + winner,
        }
    }
}

/// The records of one folder that have been read.
#[derive(Debug, Default)]
pub(crate) struct Folder {
    /// The sum of its range, and its share of the index, at that time.
    pub state: (Sum, usize),
    /// The hash of each record, and the position of its report if that is valid.
    pub places: BTreeMap<Key, (RecordHash, Option<u64>)>,
    /// Whether it has more records than its share.
    pub has_more: bool,
}

/// The reports in the order in which this process found them. Its user brings it up to date.
#[derive(Debug, Default)]
pub(crate) struct ReportIndex {
    /// Tells this index's positions from those of another.
    pub epoch: u64,
    /// How often the storage had been reopened when the index was begun.
    pub reopenings: Option<u64>,
    /// The last position that has been given out.
    pub last: u64,
    /// A reader before this position has missed a report that was dropped to make room.
    pub gap: u64,
    reports: BTreeMap<u64, Indexed>,
    by_uuid: BTreeSet<(Uuid, u64)>,
    /// `None` stands for the *home* folder, which has this node's own reports. On a member, it has
    /// those of the other members too.
    pub folders: BTreeMap<Option<SiteNumber>, Folder>,
    /// The home folder is up to date with the changes up to here.
    pub feed: Option<FeedPosition>,
    /// The sum of all the sites' folders when they were last examined.
    pub sites: Sum,
    /// The positions of the `let_go` reports by their numbers, and the last number that has been read.
    pub let_go: BTreeMap<u64, u64>,
    pub let_go_read: u64,
}

impl ReportIndex {
    /// Adds a report at a `position` that has been freed, or else at the end. Returns where it is.
    pub(crate) fn insert(&mut self, position: Option<u64>, report: Indexed) -> u64 {
        self.last += u64::from(position.is_none());
        let position = position.unwrap_or(self.last);
        self.by_uuid.insert((report.uuid, position));
        self.reports.insert(position, report);
        position
    }

    pub(crate) fn remove(&mut self, position: u64) {
        let Some(report) = self.reports.remove(&position) else { return };
        self.by_uuid.remove(&(report.uuid, position));
        if let Source::LetGo(number) = report.source {
            self.let_go.remove(&number);
        }
    }

    /// Notes that a report was dropped before it could be given a position.
    pub(crate) fn add_gap(&mut self) {
        self.last += 1;
        self.gap = self.last;
    }

    pub(crate) fn after(&self, position: u64) -> impl Iterator<Item = (u64, &Indexed)> {
        self.reports.range((Excluded(position), Unbounded)).map(|(at, report)| (*at, report))
    }

    /// The reports of one lost write.
    pub(crate) fn of_write(&self, key: &Key, uuid: Uuid) -> impl Iterator<Item = (u64, &Indexed)> {
        let positions = self.by_uuid.range((uuid, 0)..=(uuid, u64::MAX));
        let reports = positions.filter_map(|(_, at)| Some((*at, self.reports.get(at)?)));
        reports.filter(move |(_, report)| report.key == *key)
    }

    /// Whether another node has more reports than the index holds.
    pub(crate) fn has_more(&self, by: &Reporter) -> bool {
        *by != Reporter::Own && self.folders.get(&by.site()).is_some_and(|folder| folder.has_more)
    }
}
