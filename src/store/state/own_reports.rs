//! Finds the reports in this node's log without reading it.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::engine::{Engine, StorageError, or_damage};
use crate::format::lost::hash_of;
use crate::format::reports::{FAMILY, attached_bytes, base_key};
use crate::format::{StoredReport, log};
use crate::types::Causal;
use kvs_core::model::Key;

/// Dropping less than this would free little more than dropping the whole report.
pub(crate) const LARGE_BYTES_MIN: u64 = 4 << 10;

/// What the index knows about a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Indexed {
    /// The uuid of the lost write, and the hash of its key.
    write: (Uuid, u64),
    /// The room that its values take, or zero if they only go together with the report.
    pub large_bytes: u64,
    is_let_go: bool,
}

impl Indexed {
    pub(crate) fn new(report: &StoredReport, base: Option<&[u8]>) -> Self {
        let is_let_go = report.causal == Causal::LetGo;
        let bytes = attached_bytes(report.value_size(), base);
        Self {
            write: (report.lost.version.uuid, hash_of(&report.key)),
            large_bytes: if is_let_go || bytes < LARGE_BYTES_MIN { 0 } else { bytes },
            is_let_go,
        }
    }
}

/// An index of reports, or a batch's changes to it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnReports {
    by_number: BTreeMap<u64, Indexed>,
    by_write: BTreeSet<((Uuid, u64), u64)>,
    by_size: BTreeSet<(u64, u64)>,
    /// In a batch, the committed reports that it has changed or removed.
    outdated: BTreeSet<u64>,
}

impl OwnReports {
    /// Leaves out what is damaged, which must not keep the store from opening.
    pub(crate) fn load(engine: &dyn Engine, first: u64) -> Result<Self, StorageError> {
        let mut found = Vec::new();
        let read = log::read(engine, FAMILY, first, |number, raw| {
            found.extend(StoredReport::decode(raw).map(|report| (number, report)));
            Ok(true)
        });
        let _ = or_damage(read)?;
        let mut index = Self::default();
        for (number, report) in found {
            let base = or_damage(engine.get(FAMILY, &base_key(number)))?.unwrap_or_default();
            index.insert(number, Indexed::new(&report, base.as_deref()));
        }
        Ok(index)
    }

    fn insert(&mut self, number: u64, report: Indexed) {
        self.by_number.insert(number, report);
        self.by_write.insert((report.write, number));
        if report.large_bytes > 0 {
            self.by_size.insert((report.large_bytes, number));
        }
    }

    fn remove(&mut self, number: u64) {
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

    /// Applies the `changes` of a batch that has committed.
    pub(crate) fn apply(&mut self, changes: &Self) {
        for number in &changes.outdated {
            self.remove(*number);
        }
        for (number, report) in &changes.by_number {
            self.insert(*number, *report);
        }
    }

    /// The numbers of the reports that may be about this write.
    pub(crate) fn of_write(&self, key: &Key, uuid: Uuid) -> impl Iterator<Item = u64> {
        let write = (uuid, hash_of(key));
        self.by_write.range((write, 0)..=(write, u64::MAX)).map(|(_, number)| *number)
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
