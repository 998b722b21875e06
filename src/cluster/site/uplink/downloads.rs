//! What a site has yet to get from its hub. It outlasts a connection.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::lanes::{Lane, PerLane};
use crate::site::chunks::IncomingValue;
use crate::site::queue::KeyQueue;
use crate::units::Failures;
use kvs_core::model::{Header, Key, NodeId, SiteScope};
use kvs_core::proto::site::{Difference, HeldRecord, Position};
use kvs_core::proto::unit::UnitSize;

/// If more pushed units than this wait for their values, the oldest are left to a session.
const PUSHED_MAX: usize = 64;

/// `None` stands for a record that will be removed.
pub(super) type Holdings = BTreeMap<Bytes, Option<HeldRecord>>;

/// What the next connection goes on with, so that even a brief contact makes progress.
#[derive(Default)]
pub(super) struct Downloads {
    scope: SiteScope,
    hub: Option<NodeId>,
    /// The ranges that are left to compare: the start, the end, and whether it is known to differ.
    pub ranges: BTreeMap<Bytes, (Bytes, bool)>,
    /// The keys whose values have to be fetched.
    pub lacking: PerLane<KeyQueue>,
    pub incoming: PerLane<IncomingValue>,
    pub deferred: Deferred,
}

impl Downloads {
    /// Keeps what is still valid on a connection to this `hub`, which has given this `scope`.
    pub(super) fn resume(mut self, scope: &SiteScope, hub: NodeId) -> Self {
        if self.scope != *scope {
            self = Self { scope: scope.clone(), ..Self::default() };
        }
        // What is left to compare says nothing about another hub.
        if self.hub.replace(hub) != Some(hub) {
            (self.deferred.since, self.deferred.is_split) = (None, false);
        }
        for lane in Lane::ALL {
            self.lacking[lane].requeue_in_flight();
        }
        self.await_lacking();
        self.deferred.end_last_step();
        self
    }

    pub(super) fn is_idle(&self) -> bool {
        Lane::ALL.into_iter().all(|lane| self.lacking[lane].is_idle())
    }

    /// Makes the last step wait for the values that are lacking now.
    pub(super) fn await_lacking(&mut self) {
        for lane in Lane::ALL {
            self.deferred.awaited[lane] = self.lacking[lane].watermark();
        }
    }

    /// Where the last step has to ask from, if it is due.
    pub(super) fn last_step_since(&self) -> Option<Position> {
        let Self { deferred, lacking, ranges, .. } = self;
        let has_values =
            Lane::ALL.iter().all(|it| lacking[*it].has_finished(deferred.awaited[*it]));
        deferred.since.filter(|_| !deferred.is_empty() && ranges.is_empty() && has_values)
    }

    /// Takes a pushed unit whose values have all been fetched.
    pub(super) fn take_pushed_unit(&mut self) -> Option<Vec<Difference>> {
        let Self { deferred, lacking, .. } = self;
        let is_awaited =
            |it: &Difference| Lane::ALL.iter().any(|lane| lacking[*lane].contains(&it.key));
        let at = deferred.pushed.iter().position(|unit| !unit.iter().any(is_awaited))?;
        let mut unit = deferred.pushed.remove(at)?;
        deferred.complete(&mut unit);
        Some(unit)
    }
}

/// The hub's records that wait for the rest of their transactions.
///
/// A comparison lists them as if they were stored. So nothing is sent twice,
/// and whatever the present hub does not have is dropped.
#[derive(Default)]
pub(super) struct Deferred {
    differences: BTreeMap<Key, Difference>,
    size: UnitSize,
    /// Where the hub's changes had got to before the latest comparison, unless that has missed a record.
    pub since: Option<Position>,
    /// Whether a piece has been stored, whose transactions may still lack a part.
    pub is_split: bool,
    /// The values that the comparison and the last step have named are in their lanes up to here.
    awaited: PerLane<u64>,
    /// While the last step runs, this takes what is fetched, which may be newer than the hub's answer.
    pub late: Option<Vec<Difference>>,
    pub failures: Failures,
    pushed: VecDeque<Vec<Difference>>,
}

fn header(difference: &Difference) -> Option<&Header> {
    difference.held.as_ref().map(|(header, _)| header)
}

fn value_bytes(difference: &Difference) -> u64 {
    header(difference).map_or(0, |header| header.content.size())
}

impl Deferred {
    /// Whether no transaction is known to be incomplete.
    pub(super) fn is_empty(&self) -> bool {
        self.differences.is_empty() && !self.is_split
    }

    /// Ends the last step, or cleans up after one that was cut off.
    pub(super) fn end_last_step(&mut self) {
        self.late.take().into_iter().flatten().for_each(|it| self.insert(it));
    }

    /// Keeps a pushed unit until its values have been fetched.
    pub(super) fn keep_pushed(&mut self, unit: Vec<Difference>) {
        self.pushed.push_back(unit);
        self.pushed.drain(..self.pushed.len().saturating_sub(PUSHED_MAX));
    }

    /// The size of what is waiting, if anything is.
    pub(super) fn size(&self) -> Option<UnitSize> {
        (!self.differences.is_empty()).then_some(self.size)
    }

    /// What the site will hold for each key that waits.
    pub(super) fn holdings(&self) -> Holdings {
        let holding = |(key, it): (&Key, &Difference)| {
            let held = header(it).map(|header| HeldRecord::of(key.clone(), header));
            (Bytes::copy_from_slice(key.as_bytes()), held)
        };
        self.differences.iter().map(holding).collect()
    }

    /// Adds to the hub's decisions what it has left out because of the records that are waiting.
    pub(super) fn complete(&self, differences: &mut [Difference]) {
        for Difference { key, goes, held } in differences {
            let Some(waiting) = self.differences.get(key) else { continue };
            let Some((ours, value)) = &waiting.held else { continue };
            if goes.is_some_and(|(dot, _)| dot == ours.dot) {
                *goes = waiting.goes;
            }
            if let Some((_, body @ None)) = held.as_mut().filter(|(theirs, _)| theirs == ours) {
                body.clone_from(value);
            }
        }
    }

    pub(super) fn remove(&mut self, key: &Key) -> Option<Difference> {
        self.differences.remove(key).inspect(|old| self.size.remove(key, value_bytes(old)))
    }

    pub(super) fn insert(&mut self, mut difference: Difference) {
        if let Some(old) = self.remove(&difference.key) {
            difference.goes = difference.goes.or(old.goes);
            // A fetch can be overtaken by a later answer of the same hub.
            if header(&old).zip(header(&difference)).is_some_and(|(old, new)| old.beats(Some(new)))
            {
                difference.held = old.held;
            }
        }
        self.size.add(&difference.key, value_bytes(&difference));
        self.differences.insert(difference.key.clone(), difference);
    }

    pub(super) fn take(&mut self) -> Vec<Difference> {
        self.size = UnitSize::default();
        std::mem::take(&mut self.differences).into_values().collect()
    }
}
