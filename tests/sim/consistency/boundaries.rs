//! The cases in which a node may lack a write although it shows a later one, or one of the same
//! transaction.

use std::collections::{BTreeMap, BTreeSet};

use kvs_core::model::causality::Causality;
use kvs_core::model::{Header, Key, NodeId, SiteScope, Timestamp, Version};
use kvs_core::proto::context::CausalContext;
use kvs_exemptions::Exemption;
use tokio::time::Instant;

use super::{Consistency, Fate, Held, Write};
use crate::disk::Journal;

pub(super) const BOUNDARIES: [Exemption; 5] = [
    Exemption::LateOlderValue,
    Exemption::TornByDisk,
    Exemption::ForbiddenWrite,
    Exemption::BeatenWrite,
    Exemption::SplitBacklog,
];

pub(super) struct Boundaries {
    journal: Journal,
    /// How many backlogs each node has split, and when it last did.
    splits: BTreeMap<usize, (u64, Instant)>,
    /// The scopes of each site, and when some node last went by each.
    scopes: BTreeMap<usize, Vec<(SiteScope, Instant)>>,
    /// For each site and key, the greatest version that another node's write has displaced.
    beaten: BTreeMap<(usize, usize), Version>,
    cloned: BTreeSet<NodeId>,
}

impl Boundaries {
    pub(super) fn new(journal: Journal) -> Self {
        let (splits, scopes, beaten, cloned) = Default::default();
        Self { journal, splits, scopes, beaten, cloned }
    }

    pub(super) fn note_splits(&mut self) {
        for (slot, count) in self.journal.splits() {
            if self.splits.get(&slot).is_none_or(|(known, _)| *known < count) {
                self.splits.insert(slot, (count, Instant::now()));
            }
        }
    }
}

impl Consistency {
    /// Records that a hub or the site itself goes by this scope at present.
    pub fn note_scope(&mut self, site: usize, scope: &SiteScope) {
        let scopes = self.boundaries.scopes.entry(site).or_default();
        match scopes.iter_mut().find(|(known, _)| known == scope) {
            Some((_, until)) => *until = Instant::now(),
            None => scopes.push((scope.clone(), Instant::now())),
        }
    }

    /// Records that a site runs on two machines.
    pub fn note_clone(&mut self, site: NodeId) {
        self.boundaries.cloned.insert(site);
    }

    pub(super) fn note_beaten(&mut self, site: usize, key: usize, version: Version) {
        let beaten = self.boundaries.beaten.entry((site, key)).or_insert(version);
        *beaten = version.max(*beaten);
    }

    /// Records that a node has dropped a dead record.
    pub(super) fn note_dropped(&mut self, slot: usize, key: usize, version: Version) {
        self.fates[key].dropped = self.fates[key].dropped.max(Some(version));
        self.note_gone(slot, key, version);
    }

    /// If a member does without a dead record that has been dropped, it can remove only those older
    /// values that it has heard of.
    pub(super) fn note_gone(&mut self, slot: usize, key: usize, version: Version) {
        let is_member = !self.is_site(slot);
        let (fate, seen) = (&mut self.fates[key], &self.nodes[slot].seen);
        if is_member && fate.held[slot].is_none() && fate.dropped >= Some(version) {
            for held in fate.held.iter_mut().flatten().filter(|it| !seen.contains(it.header.dot)) {
                held.outlasted = held.outlasted.max(Some(version));
            }
        }
    }

    /// Records that a disk was damaged or swapped. It now has these `records`, and if it is a
    /// site's, it serves this scope.
    pub fn disk_replaced(
        &mut self,
        slot: usize,
        records: &BTreeMap<Key, Header>,
        served: SiteScope,
    ) {
        // A repair empties the context if records are missing.
        self.nodes[slot].seen = CausalContext::default();
        // A repaired site serves nothing at first. It shows what is torn once it serves again.
        if served != SiteScope::default() {
            self.nodes[slot].served = served.clone();
        }
        let mut lost = BTreeSet::new();
        for fate in &mut self.fates {
            let new = records.get(&fate.key).map(|header| Held {
                header: header.clone(),
                write: self.ids.get(&(header.dot, header.version.uuid)).copied(),
                outlasted: fate.dropped,
            });
            let version = |held: &Option<Held>| held.as_ref().map(|held| held.header.version);
            let (before, after) = (version(&fate.held[slot]), version(&new));
            let was_held = |floor| after < Some(floor) && Some(floor) <= before;
            lost.extend(fate.writes.iter().filter(|it| was_held(it.0)).map(|it| it.1));
            fate.is_restored |= after.is_some() && after != before;
            fate.held[slot] = new;
        }
        for key in 0..self.fates.len() {
            if let Some(dropped) = self.fates[key].dropped {
                self.note_gone(slot, key, dropped);
            }
        }
        if !self.is_site(slot) {
            lost.iter().for_each(|write| self.writes[*write].is_lost = true);
        }
        // A site does not send again what it has forgotten, or what a hub has acknowledged.
        let is_unsendable = |write: &usize| match self.unit_of(*write).slot {
            origin if self.is_site(slot) => origin == slot,
            origin => self.is_site(origin) && lost.contains(write),
        };
        let units = self.units_on(slot).into_iter();
        let torn = units.flat_map(|unit| self.units[unit].writes.iter().copied());
        let torn = torn.filter(|write| {
            self.lacks(slot, *write, Timestamp::ZERO) && !self.has_outlived_tombstone(slot, *write)
        });
        let excused: Vec<_> = (0..self.writes.len()).filter(is_unsendable).chain(torn).collect();
        for write in excused {
            self.writes[write].excuse = Some(Exemption::TornByDisk);
        }
        self.nodes[slot].served = served;
    }

    /// Returns why a node may show one write although another is `missing`.
    pub(super) fn excuse(
        &mut self,
        slot: usize,
        shown: usize,
        missing: usize,
    ) -> Option<Exemption> {
        let (write, unit) = (&self.writes[missing], self.unit_of(missing));
        let Boundaries { splits, beaten, cloned, .. } = &self.boundaries;
        let has_split = |slot| splits.get(&slot).is_some_and(|(_, at)| *at >= unit.at);
        // Once the scope is wider again, the write that was left out follows alone.
        let is_straggler = self.writes[shown].unit == write.unit && self.is_forbidden(shown);
        let is_beaten = beaten.get(&(unit.slot, write.key)) >= Some(&write.floor);
        // A node that has an older value again removes newer ones on its peers, as if by the delete.
        let is_removal = self.shown(slot, self.writes[shown].unit).is_none();
        let is_revived = is_removal && self.writes[shown].excuse == Some(Exemption::LateOlderValue);
        // A site follows its hub back to the older values, key by key.
        let is_undone = write.is_lost && self.is_site(slot);
        // A write can be restamped to before the one that it has replaced, if no peer has had that. If
        // a copy of the disk has it, each of the two then displaces the other.
        let Fate { is_restamped, is_restored, .. } = self.fates[write.key];
        let is_copied = (is_restamped && is_restored) || cloned.contains(&write.header.origin);
        let reasons = [
            (Exemption::LateOlderValue, is_revived || self.has_outlived_tombstone(slot, missing)),
            (Exemption::TornByDisk, is_undone || is_copied),
            (Exemption::ForbiddenWrite, self.is_forbidden(missing) || is_straggler),
            (Exemption::BeatenWrite, is_beaten && !self.is_site(slot)),
            (
                Exemption::SplitBacklog,
                has_split(slot) || (self.is_site(unit.slot) && has_split(unit.slot)),
            ),
        ];
        let reason = reasons.into_iter().find_map(|(boundary, holds)| holds.then_some(boundary));
        self.writes[missing].excuse = write.excuse.or(reason);
        self.writes[missing].excuse
    }

    /// Once a dead record is dropped, a value that it would have beaten is the newest again.
    fn has_outlived_tombstone(&self, slot: usize, missing: usize) -> bool {
        let Write { key, header, floor, .. } = &self.writes[missing];
        let fate = &self.fates[*key];
        fate.held[slot].as_ref().is_some_and(|older| {
            let is_concurrent = header.causality(&older.header) != Causality::Descends;
            Some(*floor) <= if is_concurrent { fate.dropped } else { older.outlasted }
        })
    }

    fn is_forbidden(&self, write: usize) -> bool {
        let (unit, key) = (self.unit_of(write), &self.fates[self.writes[write].key].key);
        let mut scopes = self.boundaries.scopes.get(&unit.slot).into_iter().flatten();
        scopes.any(|(scope, until)| *until >= unit.at && !scope.writes(key))
    }
}
