//! Finds the reports in this node's log without reading it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use uuid::Uuid;

use crate::engine::{Engine, StorageError, or_damage};
use crate::format::reports::{FAMILY, attached_bytes, base_key};
use crate::format::{StoredReport, log};
use crate::types::Causal;
use kvs_core::model::{Key, Prefix};

/// Dropping less than this would free little more than dropping the whole report.
pub(crate) const LARGE_BYTES_MIN: u64 = 4 << 10;
/// A listing with more reports than this reads the log instead, so that it holds the lock briefly.
const SOUGHT_MAX: usize = 1000;

/// What the index knows about a report.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Indexed {
    /// The key and the uuid of the lost write.
    write: (Key, Uuid),
    /// The room that its values take, or zero if they only go together with the report.
    pub large_bytes: u64,
    is_let_go: bool,
}

impl Indexed {
    pub(crate) fn new(report: &StoredReport, base: Option<&[u8]>) -> Self {
        let is_let_go = report.causal == Causal::LetGo;
        let bytes = attached_bytes(report.value_size(), base);
        Self {
            write: (report.key.clone(), report.lost.version.uuid),
            large_bytes: if is_let_go || bytes < LARGE_BYTES_MIN { 0 } else { bytes },
            is_let_go,
        }
    }
}

/// An index of reports, or a batch's changes to it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnReports {
    by_number: BTreeMap<u64, Indexed>,
    by_write: BTreeSet<((Key, Uuid), u64)>,
    by_size: BTreeSet<(u64, u64)>,
    /// The empty entries that dismissed reports have left in the log.
    dismissed: BTreeSet<u64>,
    /// In a batch, the committed reports that it has changed or removed.
    outdated: BTreeSet<u64>,
}

/// The entries of the log that a listing of one prefix has to read.
#[derive(Debug, Default)]
pub(crate) struct Sought {
    /// The log has every entry in this range.
    known: Range<u64>,
    numbers: BTreeSet<u64>,
}

impl Sought {
    /// The next entry to read after `number`. Those in between exist, and are of no interest.
    pub(crate) fn after(&self, number: u64) -> u64 {
        if !self.known.contains(&number) {
            return number + 1;
        }
        self.numbers.range(number + 1..).next().copied().unwrap_or(self.known.end)
    }
}

impl OwnReports {
    /// Leaves out what is damaged, which must not keep the store from opening.
    pub(crate) fn load(engine: &dyn Engine, first: u64) -> Result<Self, StorageError> {
        let (mut index, mut found) = (Self::default(), Vec::new());
        let read = log::read(engine, FAMILY, first, |number, raw| {
            found.extend(StoredReport::decode(raw).map(|report| (number, report)));
            index.dismissed.extend(raw.is_empty().then_some(number));
            Ok(true)
        });
        let _ = or_damage(read)?;
        for (number, report) in found {
            let base = or_damage(engine.get(FAMILY, &base_key(number)))?.unwrap_or_default();
            index.insert(number, Indexed::new(&report, base.as_deref()));
        }
        Ok(index)
    }

    fn insert(&mut self, number: u64, report: Indexed) {
        self.by_write.insert((report.write.clone(), number));
        if report.large_bytes > 0 {
            self.by_size.insert((report.large_bytes, number));
        }
        self.by_number.insert(number, report);
    }

    fn remove(&mut self, number: u64) {
        self.dismissed.remove(&number);
        if let Some(report) = self.by_number.remove(&number) {
            self.by_write.remove(&(report.write, number));
            self.by_size.remove(&(report.large_bytes, number));
        }
    }

    /// Notes a change of a batch. `None` removes the report.
    pub(crate) fn change(&mut self, number: u64, report: Option<Indexed>) {
        self.remove(number);
        self.outdated.insert(number);
        if let Some(report) = report {
            self.insert(number, report);
        }
    }

    /// Notes that a batch has left an empty entry in place of a report that it has removed.
    pub(crate) fn note_dismissed(&mut self, number: u64) {
        self.dismissed.insert(number);
    }

    /// Applies the `changes` of a batch that has committed.
    pub(crate) fn apply(&mut self, changes: &Self) {
        for number in &changes.outdated {
            self.remove(*number);
        }
        for (number, report) in &changes.by_number {
            self.insert(*number, report.clone());
        }
        self.dismissed.extend(&changes.dismissed);
    }

    /// The numbers of the reports about this write.
    pub(crate) fn of_write(&self, key: &Key, uuid: Uuid) -> impl Iterator<Item = u64> {
        let write = (key.clone(), uuid);
        self.by_write.range((write.clone(), 0)..=(write, u64::MAX)).map(|(_, number)| *number)
    }

    /// Finds the reports of the key `prefix` and of those under it, unless there are very many. If
    /// the log has a gap, a listing has to read all of it, in order to notice that.
    pub(crate) fn seek(&self, prefix: &Prefix) -> Option<Sought> {
        let (start, end) = (Key::parse(prefix.as_str()).ok()?, prefix.end()?);
        let (reports, dismissed) = (&self.by_number, &self.dismissed);
        let first = reports.keys().next().into_iter().chain(dismissed.first()).min()?;
        let last = reports.keys().next_back().max(dismissed.last())?;
        if last - first + 1 != (reports.len() + dismissed.len()) as u64 {
            return None;
        }
        let near = self.by_write.range(((start, Uuid::nil()), 0)..);
        let near = near.take_while(|((key, _), _)| key.as_bytes() < end.as_slice());
        let numbers: BTreeSet<_> = near.map(|(_, number)| *number).take(SOUGHT_MAX + 1).collect();
        (numbers.len() <= SOUGHT_MAX).then_some(Sought { known: *first..last + 1, numbers })
    }

    /// The size and the number of the report with the largest values, after a batch's `changes`.
    pub(crate) fn largest(&self, changes: &Self) -> Option<(u64, u64)> {
        let committed = self.by_size.iter().rfind(|(_, it)| !changes.outdated.contains(it));
        committed.max(changes.by_size.last()).copied()
    }

    pub(crate) fn len(&self) -> usize {
        self.by_number.len()
    }

    pub(crate) fn count_let_go(&self) -> usize {
        self.by_number.values().filter(|report| report.is_let_go).count()
    }
}
