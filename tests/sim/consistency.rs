//! Checks two promises on every state that any disk has been in, and so for every read and crash.
//!
//! - Atomic visibility: a node that has one write of a transaction has each other write of it that
//!   the node may read, or a later write of that key, unless the key has expired or been deleted.
//! - Consistent prefix: the member that is the first to store a site's small write has all earlier
//!   small writes of that site, in the same sense.
//!
//! Only the [`boundaries`] are exempt. The checker learns of writes from the commits of their
//! origins. It reads no flag, and a context only for a boundary. It knows neither strong nor internal
//! keys.

mod boundaries;
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use kvs_core::model::causality::Causality::Descends;
use kvs_core::model::{Content, Dot, Header, Key, SiteNumber, SiteScope, Timestamp, Version};
use kvs_core::proto::context::CausalContext;
use kvs_exemptions::{Exemption, judge};
use tokio::time::Instant;
use uuid::Uuid;

use crate::disk::{Commit, Journal};
use boundaries::{BOUNDARIES, Boundaries};

/// A site's write or transaction is ordered if its values have at most this size in all.
const SMALL_BYTES_MAX: u64 = 16 << 10;

/// How many checks were made, and how many of them passed only because of a boundary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checks {
    /// Transactions on another node than their origin.
    pub atomic: u64,
    /// Small writes that a hub had to have.
    pub ordered: u64,
    pub exempt: BTreeMap<Exemption, u64>,
}

impl Checks {
    pub fn exempted(&self) -> u64 {
        self.exempt.values().sum()
    }
}

/// A broken promise.
#[derive(Debug)]
pub struct Breach {
    /// The key whose write is missing.
    pub key: Key,
    pub what: String,
}

/// A transaction, or a single write.
struct Unit {
    /// The node that made it, and when.
    slot: usize,
    at: Instant,
    writes: Vec<usize>,
    /// For a site's small unit that no member has, how much of the site's queue must arrive with it.
    queue_end: Option<usize>,
}

struct Write {
    key: usize,
    unit: usize,
    header: Header,
    /// The least version that counts as this write or a later one. Correcting a clock lowers it.
    floor: Version,
    /// Set once a node may lack it. That node can pass its state on to any other.
    excuse: Option<Exemption>,
    /// Whether a member has lost it with its disk. Its sites then remove it without any delete.
    is_lost: bool,
}

/// A record on a disk.
#[derive(Clone)]
struct Held {
    header: Header,
    /// `None` if a repair has made the record.
    write: Option<usize>,
    /// The greatest dead record that was dropped before this one arrived, or that a member lacked which
    /// had not heard of this one. Nothing is left that would remove it.
    outlasted: Option<Version>,
}

/// All that is known about one key.
struct Fate {
    key: Key,
    /// By their floors.
    writes: BTreeSet<(Version, usize)>,
    /// By slot.
    held: Vec<Option<Held>>,
    /// The greatest dead record that any node has dropped.
    dropped: Option<Version>,
    /// Whether a write has been restamped, and whether a record has come back with a copy of a disk.
    is_restamped: bool,
    is_restored: bool,
}

impl Fate {
    /// Returns the writes with at least this version.
    fn writes_from(&self, least: Option<Version>) -> impl Iterator<Item = usize> {
        let writes = self.writes.iter().rev();
        writes.take_while(move |(floor, _)| Some(*floor) >= least).map(|(_, write)| *write)
    }
}

#[derive(Clone, Default)]
struct Node {
    /// What a site's clients may read.
    served: SiteScope,
    /// A site's small writes, in order.
    queue: Vec<usize>,
    /// The writes that a member has heard of.
    seen: CausalContext,
    /// How much of each site's queue a member is known to have.
    reached: BTreeMap<usize, usize>,
}

/// What one commit has put in question.
#[derive(Default)]
struct Questions {
    /// The units that it has made, by their uuids.
    made: BTreeMap<Uuid, usize>,
    units: BTreeSet<usize>,
    /// The writes that it has stored, even if it has then overwritten them.
    stored: Vec<usize>,
    /// The live values that it has removed.
    removed: Vec<(usize, Version)>,
}

/// The checker. Keys, writes and units are identified by their indexes, and nodes by their slots.
pub struct Consistency {
    pub checks: Checks,
    /// The slots from here on are sites.
    members: usize,
    nodes: Vec<Node>,
    keys: BTreeMap<Key, usize>,
    fates: Vec<Fate>,
    ids: BTreeMap<(Dot, Uuid), usize>,
    writes: Vec<Write>,
    units: Vec<Unit>,
    boundaries: Boundaries,
}

impl Consistency {
    pub fn new(members: usize, nodes: usize, journal: Journal) -> Self {
        Self {
            checks: Checks::default(),
            members,
            nodes: vec![Node::default(); nodes],
            keys: BTreeMap::new(),
            fates: Vec::new(),
            ids: BTreeMap::new(),
            writes: Vec::new(),
            units: Vec::new(),
            boundaries: Boundaries::new(journal),
        }
    }

    /// Checks the state that a commit leaves.
    pub fn follow(&mut self, commit: &Commit) -> Result<(), Breach> {
        let (slot, now, mut questions) = (commit.slot, commit.now, Questions::default());
        self.boundaries.note_splits();
        self.nodes[slot].seen.extend(commit.seen.iter().copied());
        for (key, new) in commit.records.iter().filter(|(key, _)| !key.is_internal()) {
            let key = self.index_of(key);
            self.follow_change(commit, key, new.as_ref(), &mut questions);
        }
        if let Some(served) = commit.served.as_ref().filter(|it| **it != self.nodes[slot].served) {
            self.nodes[slot].served = served.clone();
            questions.units.extend(self.units_on(slot));
        }
        let mut made: Vec<_> = questions.made.into_values().collect();
        made.sort_unstable();
        made.into_iter().for_each(|unit| self.enqueue(unit));
        for unit in questions.units {
            if let Some(shown) = self.shown(slot, unit) {
                self.check_whole(slot, shown, now)?;
            }
        }
        questions.stored.into_iter().try_for_each(|it| self.check_prefix(slot, it, now))?;
        questions.removed.into_iter().try_for_each(|it| self.check_removal(slot, it, now))
    }

    fn is_site(&self, slot: usize) -> bool {
        slot >= self.members
    }

    fn index_of(&mut self, key: &Key) -> usize {
        *self.keys.entry(key.clone()).or_insert_with(|| {
            let (key, held) = (key.clone(), vec![None; self.nodes.len()]);
            let (writes, dropped, is_restamped, is_restored) = Default::default();
            self.fates.push(Fate { key, writes, held, dropped, is_restamped, is_restored });
            self.fates.len() - 1
        })
    }

    fn follow_change(
        &mut self,
        commit: &Commit,
        key: usize,
        new: Option<&Header>,
        questions: &mut Questions,
    ) {
        let slot = commit.slot;
        if self.fates[key].held[slot].as_ref().map(|old| &old.header) == new {
            return;
        }
        let (old, known) = (self.fates[key].held[slot].take(), self.writes.len());
        let write = new.map(|new| self.identify(commit, key, old.as_ref(), new, questions));
        if let Some(Held { header: old, write: replaced, .. }) = old {
            let is_successor = write.is_some_and(|it| it == known || write == replaced);
            let is_lost = replaced.is_some_and(|it| self.writes[it].is_lost);
            match new {
                Some(new) if new.version >= old.version => {}
                Some(new) if is_successor => self.lower(key, &old, new.version),
                _ if old.is_live(commit.now) && self.is_site(slot) && is_lost => {}
                _ if old.is_live(commit.now) => questions.removed.push((key, old.version)),
                _ => self.note_dropped(slot, key, old.version),
            }
            if !is_successor && self.is_site(slot) {
                self.note_beaten(slot, key, old.version);
            }
        }
        questions.stored.extend(write);
        let fate = &mut self.fates[key];
        let outlasted = fate.dropped;
        fate.held[slot] = new.map(|new| Held { header: new.clone(), write, outlasted });
        // The node may now lack any later write, unless that has ended everywhere.
        let later = fate.writes_from(new.map(|new| new.version).max(fate.dropped));
        questions.units.extend(later.chain(write).map(|write| self.writes[write].unit));
    }

    /// Returns the write that a record stands for, which is new if no disk has had it.
    fn identify(
        &mut self,
        commit: &Commit,
        key: usize,
        old: Option<&Held>,
        new: &Header,
        questions: &mut Questions,
    ) -> usize {
        let uuid = new.version.uuid;
        let renamed = old.filter(|old| old.header.version == new.version).and_then(|old| old.write);
        let known = self.ids.get(&(new.dot, uuid)).copied().or(renamed);
        let write = known.unwrap_or(self.writes.len());
        self.ids.insert((new.dot, uuid), write);
        if known.is_none() {
            // A thief's records come from no disk, and are promised nothing.
            let is_forged = !self.is_site(commit.slot) && SiteNumber::of_node(new.origin).is_some();
            let next = self.units.len();
            let unit = if is_forged { next } else { *questions.made.entry(uuid).or_insert(next) };
            if unit == next {
                let (slot, at) = (commit.slot, commit.at);
                self.units.push(Unit { slot, at, writes: Vec::new(), queue_end: None });
            }
            self.units[unit].writes.push(write);
            self.fates[key].writes.insert((new.version, write));
            let (header, floor) = (new.clone(), new.version);
            self.writes.push(Write { key, unit, header, floor, excuse: None, is_lost: false });
        }
        write
    }

    /// Records that a node whose clock was fast has replaced `old` with a lower version.
    fn lower(&mut self, key: usize, old: &Header, to: Version) {
        let fate = &mut self.fates[key];
        fate.is_restamped = true;
        for index in fate.writes_from(Some(to)).collect::<Vec<_>>() {
            let write = &mut self.writes[index];
            // A clone has unsent writes of its original, and restamps them too.
            if write.header.origin == old.origin || old.causality(&write.header) == Descends {
                fate.writes.remove(&(std::mem::replace(&mut write.floor, to), index));
                fate.writes.insert((to, index));
            }
        }
    }

    /// Adds a new unit to its site's queue, if it is small.
    fn enqueue(&mut self, unit: usize) {
        let Unit { slot, writes, .. } = &self.units[unit];
        let bytes = writes.iter().map(|write| self.writes[*write].header.content.size());
        if self.is_site(*slot) && bytes.sum::<u64>() <= SMALL_BYTES_MAX {
            let queue = &mut self.nodes[*slot].queue;
            queue.extend(writes);
            self.units[unit].queue_end = Some(queue.len());
        }
    }

    fn unit_of(&self, write: usize) -> &Unit {
        &self.units[self.writes[write].unit]
    }

    fn units_on(&self, slot: usize) -> BTreeSet<usize> {
        let writes = self.fates.iter().filter_map(|fate| fate.held[slot].as_ref()?.write);
        writes.map(|write| self.writes[write].unit).collect()
    }

    fn may_read(&self, slot: usize, key: usize) -> bool {
        !self.is_site(slot) || self.nodes[slot].served.reads(&self.fates[key].key)
    }

    /// Returns a write of the unit that the node shows.
    fn shown(&self, slot: usize, unit: usize) -> Option<usize> {
        self.units[unit].writes.iter().copied().find(|write| {
            let key = self.writes[*write].key;
            let held = self.fates[key].held[slot].as_ref();
            held.is_some_and(|held| held.write == Some(*write)) && self.may_read(slot, key)
        })
    }

    /// Whether the node shows a key as it was before this write.
    fn lacks(&self, slot: usize, write: usize, now: Timestamp) -> bool {
        let Write { key, floor, .. } = &self.writes[write];
        let (fate, floor) = (&self.fates[*key], Some(*floor));
        let held = fate.held[slot].as_ref();
        if held.map(|held| held.header.version) >= floor || !self.may_read(slot, *key) {
            return false;
        }
        let has_ended = |write: usize| !self.writes[write].header.is_live(now);
        held.is_some_and(|held| held.header.is_live(now))
            || (fate.dropped < floor && !fate.writes_from(floor).any(has_ended))
    }

    /// Checks that a node which has the write `shown` has the `needed` ones.
    fn require(
        &mut self,
        slot: usize,
        shown: usize,
        needed: &[usize],
        now: Timestamp,
        promise: &'static str,
    ) -> Result<(), Breach> {
        let mut exempt = None;
        for &write in needed {
            if self.lacks(slot, write, now) {
                exempt = self.excuse(slot, shown, write);
                if exempt.is_none() {
                    return Err(self.breach(slot, shown, write, promise));
                }
            }
        }
        let exemptions = BOUNDARIES.map(|boundary| (boundary, exempt == Some(boundary)));
        if let Ok(Some(boundary)) = judge(promise, exempt.is_none(), exemptions) {
            *self.checks.exempt.entry(boundary).or_default() += 1;
        }
        Ok(())
    }

    fn check_whole(&mut self, slot: usize, shown: usize, now: Timestamp) -> Result<(), Breach> {
        let unit = self.unit_of(shown);
        if unit.writes.len() < 2 {
            return Ok(());
        }
        let writes = unit.writes.clone();
        self.checks.atomic += u64::from(unit.slot != slot);
        for &write in &writes {
            self.note_gone(slot, self.writes[write].key, self.writes[write].floor);
        }
        self.require(slot, shown, &writes, now, "a transaction is torn")
    }

    fn check_prefix(&mut self, slot: usize, shown: usize, now: Timestamp) -> Result<(), Breach> {
        let is_member = !self.is_site(slot);
        let unit = &mut self.units[self.writes[shown].unit];
        let Some(end) = unit.queue_end.take_if(|_| is_member) else { return Ok(()) };
        let site = unit.slot;
        let reached = self.nodes[slot].reached.entry(site).or_default();
        for place in std::mem::replace(reached, end.max(*reached))..end {
            self.checks.ordered += 1;
            let earlier = [self.nodes[site].queue[place]];
            self.require(slot, shown, &earlier, now, "a site's writes are out of order")?;
        }
        Ok(())
    }

    /// A value that goes without a tombstone shows a delete all the same. Any of the later dead
    /// records may be the cause, so one of their transactions has to be whole.
    fn check_removal(
        &mut self,
        slot: usize,
        (key, removed): (usize, Version),
        now: Timestamp,
    ) -> Result<(), Breach> {
        let fate = &self.fates[key];
        if fate.dropped <= Some(removed) || !self.may_read(slot, key) {
            return Ok(());
        }
        let may_be_cause = |write: &usize| {
            let header = &self.writes[*write].header;
            header.content == Content::Tombstone || header.expires_at.is_some()
        };
        let causes: Vec<_> = fate.writes_from(Some(removed)).filter(may_be_cause).collect();
        let mut verdict = Ok(());
        for cause in causes {
            verdict = self.check_whole(slot, cause, now);
            if verdict.is_ok() {
                break;
            }
        }
        verdict
    }

    fn breach(&self, slot: usize, shown: usize, missing: usize, promise: &str) -> Breach {
        let record = |header: &Header| {
            let Header { dot, version, content, .. } = header;
            let (bytes, at) = (content.size(), version.timestamp.micros());
            format!("{:x}:{} ({bytes} bytes, of {at})", dot.actor, dot.counter)
        };
        let [shown, missing] = [shown, missing].map(|write| &self.writes[write]);
        let (origin, fate) = (self.units[missing.unit].slot, &self.fates[missing.key]);
        let what = format!(
            "{promise}: node {slot} shows {} of {}, but {} instead of {} of {}, from node {origin}",
            record(&shown.header),
            self.fates[shown.key].key,
            fate.held[slot].as_ref().map_or("nothing".to_owned(), |held| record(&held.header)),
            record(&missing.header),
            fate.key,
        );
        Breach { key: fate.key.clone(), what }
    }
}
