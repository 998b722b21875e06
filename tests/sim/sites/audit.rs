//! Replays the commits of members and sites, and demands a reason for every step back.
//!
//! A key's version may fall only for the reasons in [`Audit::check_fall`], and nothing that a node
//! has replaced may return to it. So once all copies are equal, the greatest write has remained.
//! Reports are records too, and so they cannot get lost on their way to the members either. The
//! auditor never reads a context. [`Consistency`] checks transactions and the order of writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kvs_core::model::{Content, Header, Key, NodeId, SiteNumber, SiteScope, Version};
use kvs_exemptions::{Exemption, judge};
use kvs_store::layout::parse_place;
use uuid::Uuid;

use super::{Counts, SECOND};
use crate::clock::{SimClock, had_expired_before};
use crate::consistency::{Breach, Consistency};
use crate::disk::{Commit, Journal};
use crate::timeline::Timeline;
use crate::world::World;

const VANISHED: &str = "a value that nobody deleted has vanished";
const GONE_BACK: &str = "a site has gone back in time";

/// A write, which keeps its uuid when it is restamped.
struct Made {
    slot: usize,
    parent: Option<Uuid>,
    /// Whether a member has stored it.
    has_arrived: bool,
    /// Whether another node has stored it.
    is_shared: bool,
    /// Whether it was on a disk that was started from a copy, or was damaged.
    is_copied: bool,
    /// Whether its node has yet to account for it.
    is_at_stake: bool,
    /// Whether another record has taken its place on its own node.
    is_replaced: bool,
}

/// One key on one disk.
#[derive(Clone, Default)]
struct Place {
    held: Option<Header>,
    /// The greatest version that it has held.
    top: Option<Version>,
    /// The greatest dead record that it was the first to drop.
    swept: Option<Header>,
    /// The writes that must not return.
    gone: BTreeSet<Uuid>,
}

/// All that is known about one key.
#[derive(Default)]
struct Fate {
    writes: BTreeMap<Uuid, Made>,
    /// By slot.
    places: Vec<Place>,
    /// The greatest dead record that a member has dropped.
    dropped: Option<Version>,
    /// The greatest that was dropped before every member had it. Older values may then come back
    /// to a site.
    dropped_early: Option<Version>,
    /// The greatest that its node has backdated.
    lowered: Option<Version>,
    /// For each reason, the greatest version that may vanish or return because of it.
    doubts: BTreeMap<Exemption, Option<Version>>,
}

impl Fate {
    fn doubt(&mut self, reason: Exemption, version: Option<Version>) {
        let greatest = self.doubts.entry(reason).or_default();
        *greatest = version.max(*greatest);
    }

    /// The exemptions of a record that vanishes or returns.
    fn doubts_of(&self, header: &Header) -> Vec<(Exemption, bool)> {
        self.doubts.iter().map(|(reason, it)| (*reason, Some(header.version) <= *it)).collect()
    }

    /// Returns a write and all that it has replaced.
    fn line(&self, header: &Header) -> impl Iterator<Item = Uuid> {
        std::iter::successors(Some(header.version.uuid), |uuid| self.writes.get(uuid)?.parent)
    }
}

/// A machine that runs a site.
pub struct Seat {
    pub id: NodeId,
    /// The scope that it shows now, then the one at the previous check, and any that it stored in
    /// between.
    pub scopes: Vec<Arc<SiteScope>>,
}

pub struct Audit {
    pub timeline: Timeline,
    pub counts: Counts,
    pub consistency: Consistency,
    pub seats: BTreeMap<usize, Seat>,
    /// Every scope that each site has been given.
    pub granted: BTreeMap<NodeId, Vec<SiteScope>>,
    pub thief: Option<NodeId>,
    /// The sites that have run on more than one disk.
    copied: BTreeSet<NodeId>,
    /// Those of them on which one disk's floor can cover another's writes, and why.
    pub covered: BTreeMap<NodeId, Exemption>,
    pub has_had_tight_quota: bool,
    has_lost_members_disk: bool,
    journal: Journal,
    nodes: usize,
    member_clocks: Vec<Arc<SimClock>>,
    clock_drift_max: Duration,
    fates: BTreeMap<Key, Fate>,
}

type Verdict = Result<(), &'static str>;

fn require(holds: bool, otherwise: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(otherwise) }
}

pub fn described(header: Option<&Header>) -> String {
    let Some(Header { version, dot, content, expires_at, .. }) = header else {
        return "nothing".to_owned();
    };
    let what = match content {
        Content::Tombstone => "a tombstone".to_owned(),
        Content::Value { size, .. } => format!("{size} bytes"),
    };
    let end = expires_at.map(|at| format!(" until {}", at.micros())).unwrap_or_default();
    format!("{what} ({:x}:{}) of {}{end}", dot.actor, dot.counter, version.timestamp.micros())
}

impl Audit {
    pub fn new(World { plan, nodes, start, .. }: &World) -> Self {
        let mut timeline = Timeline::new(*start);
        timeline.add(None, format!("{plan:?}"));
        let journal = nodes[0].disk.host.journal.clone();
        Self {
            timeline,
            consistency: Consistency::new(plan.founders, plan.nodes, journal.clone()),
            counts: Counts::new(),
            seats: BTreeMap::new(),
            granted: BTreeMap::new(),
            thief: None,
            copied: BTreeSet::new(),
            covered: BTreeMap::new(),
            has_had_tight_quota: false,
            has_lost_members_disk: false,
            journal,
            nodes: plan.nodes,
            member_clocks: nodes[..plan.founders].iter().map(|node| node.clock.clone()).collect(),
            clock_drift_max: plan.clock_drift_max,
            fates: BTreeMap::new(),
        }
    }

    pub fn count(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    pub fn violated(&self, key: Option<&Key>, what: &str) -> ! {
        panic!("VIOLATION: {what}\n{}", self.timeline.about(key))
    }

    fn members(&self) -> usize {
        self.member_clocks.len()
    }

    /// Returns each key with the record that `slot` has for it.
    pub fn held(&self, slot: usize) -> impl Iterator<Item = (&Key, Option<&Header>)> {
        self.fates.iter().map(move |(key, fate)| (key, fate.places[slot].held.as_ref()))
    }

    /// Checks the commits that were made since the last call.
    pub fn follow_commits(&mut self) {
        for commit in self.journal.take() {
            if let Some(seat) = self.seats.get_mut(&commit.slot) {
                seat.scopes.extend(commit.scope.clone().map(Arc::new));
            }
            for (key, new) in &commit.records {
                let (slot, new) = (commit.slot, new.as_ref());
                let mut fate = self.fates.remove(key).unwrap_or_default();
                fate.places.resize(self.nodes, Place::default());
                let old = std::mem::replace(&mut fate.places[slot].held, new.cloned());
                if old.as_ref() != new {
                    let text = format!("node {slot} stores {}", described(new));
                    self.timeline.add_at(commit.at, Some(key), text);
                    if let Err(what) = self.follow(&commit, key, &mut fate, old.as_ref(), new) {
                        self.violated(Some(key), &format!("{what}: {key} on node {slot}"));
                    }
                }
                self.fates.insert(key.clone(), fate);
            }
            if let Err(Breach { key, what }) = self.consistency.follow(&commit) {
                self.violated(Some(&key), &what);
            }
        }
    }

    fn follow(
        &mut self,
        commit: &Commit,
        key: &Key,
        fate: &mut Fate,
        old: Option<&Header>,
        new: Option<&Header>,
    ) -> Verdict {
        let (slot, version) = (commit.slot, new.map(|new| new.version));
        new.map_or(Ok(()), |new| self.check_rights(commit, key, new))?;
        if new.or(old).map(|it| it.origin) == self.thief {
            // It may do as it likes with its own keys.
            self.count("writes of the thief");
            return Ok(());
        }
        fate.places[slot].top = fate.places[slot].top.max(version);
        if let Some((old, new)) =
            old.zip(new).filter(|(old, new)| old.version.uuid == new.version.uuid)
        {
            self.count("restamps");
            // A write with two dots can return under the second.
            if old.dot != new.dot && (self.copied.contains(&old.origin) || key.is_internal()) {
                fate.doubt(Exemption::OverwrittenOnSite, version);
            }
            return Self::check_lowered(slot, fate, old, new);
        }
        fate.places[slot].gone.extend(old.map(|old| old.version.uuid));
        if let Some(made) = old.and_then(|old| fate.writes.get_mut(&old.version.uuid)) {
            made.is_replaced |= made.slot == slot && new.is_some();
        }
        match new {
            Some(new) if !fate.writes.contains_key(&new.version.uuid) => {
                let is_own = match self.seats.get(&slot) {
                    Some(seat) => seat.id == new.origin,
                    None => SiteNumber::of_node(new.origin).is_none(),
                };
                require(is_own, "a write arrived before its origin had stored it")?;
                let made = Made {
                    slot,
                    parent: old.map(|old| old.version.uuid),
                    has_arrived: slot < self.members(),
                    is_shared: false,
                    is_copied: false,
                    is_at_stake: true,
                    is_replaced: false,
                };
                fate.writes.insert(new.version.uuid, made);
                old.map_or(Ok(()), |old| Self::check_lowered(slot, fate, old, new))?;
            }
            _ => {
                new.map_or(Ok(()), |new| self.check_taken(commit, key, fate, new))?;
                if let Some(old) = old.filter(|old| Some(old.version) > version) {
                    self.check_fall(commit, key, fate, old)?;
                } else if old.is_some() {
                    judge(if slot < self.members() { VANISHED } else { GONE_BACK }, true, [])?;
                }
                if let Some(new) = new.filter(|new| new.is_live(commit.now)) {
                    let may_return = slot >= self.members() && version <= fate.dropped_early;
                    let mut exemptions = fate.doubts_of(new);
                    exemptions.push((Exemption::GoneTombstone, may_return));
                    let is_back = fate.places[slot].gone.contains(&new.version.uuid);
                    judge("a replaced value is back", !is_back, exemptions)?;
                }
            }
        }
        old.map_or(Ok(()), |old| self.check_loss(commit, key, fate, old, new))
    }

    /// Checks that the record's origin may write it, and that this node may hold it.
    fn check_rights(&self, commit: &Commit, key: &Key, new: &Header) -> Verdict {
        let may = |id: NodeId, right: fn(&SiteScope, &Key) -> bool| {
            SiteNumber::within(id).lost_prefix().covers(key)
                || self.granted[&id].iter().any(|scope| right(scope, key))
        };
        let site = SiteNumber::of_node(new.origin);
        require(site == SiteNumber::of_actor(new.dot.actor), "a record has another node's dot")?;
        require(
            site.is_none() || may(new.origin, SiteScope::writes),
            "a site wrote outside its scope",
        )?;
        if let Some(seat) = self.seats.get(&commit.slot) {
            return require(may(seat.id, SiteScope::reads), "a site holds a key outside its scope");
        }
        let latest = self.member_clocks.iter().map(|clock| clock.furthest(commit.at)).max();
        let dated = new.version.timestamp.minus(self.clock_drift_max + SECOND);
        require(Some(dated) <= latest, "a record is ahead of every member's clock")
    }

    /// A node may correct the timestamp of its own write only while no other node has that.
    fn check_lowered(slot: usize, fate: &mut Fate, old: &Header, new: &Header) -> Verdict {
        if old.version <= new.version {
            return Ok(());
        }
        fate.places[slot].top = Some(new.version);
        fate.lowered = fate.lowered.max(Some(old.version));
        if fate.line(old).any(|uuid| fate.writes[&uuid].is_copied) {
            fate.doubt(Exemption::RestartWithFastClock, Some(old.version));
        }
        let is_shared = fate.writes[&old.version.uuid].is_shared;
        judge("a write that others have was dated back", !is_shared, fate.doubts_of(old)).map(drop)
    }

    fn check_taken(
        &mut self,
        commit: &Commit,
        key: &Key,
        fate: &mut Fate,
        new: &Header,
    ) -> Verdict {
        let made = fate.writes.get_mut(&new.version.uuid).expect("it is known");
        made.is_shared = true;
        if !std::mem::replace(&mut made.has_arrived, true) {
            require(commit.slot < self.members(), "a site has a write that no hub has stored")?;
            self.count("writes taken from sites");
        }
        if commit.slot >= self.members() {
            return Ok(());
        }
        // A value may survive on a member that first hears of it when its tombstone is gone.
        if Some(new.version) <= fate.dropped {
            fate.dropped_early = fate.dropped_early.max(Some(new.version));
        }
        let swept = fate.places[commit.slot].swept.as_ref();
        let mut scopes = self.granted.get(&new.origin).into_iter().flatten();
        let exemptions = [
            (Exemption::ChangedScope, scopes.any(|scope| !scope.writes(key))),
            (Exemption::ShortOfRoom, self.has_had_tight_quota),
            (Exemption::LostDelete, self.has_lost_members_disk),
            (Exemption::OverwrittenOnSite, self.copied.contains(&new.origin)),
            (Exemption::SlowClock, swept.is_some_and(|it| had_expired_before(it, new))),
        ];
        let is_beaten = swept.is_some_and(|swept| swept.version > new.version);
        judge("an older write has undone a delete", !is_beaten, exemptions).map(drop)
    }

    /// Returns the exemption of a write that its site's own floor may have covered.
    fn cover(&self, header: &Header) -> [(Exemption, bool); 2] {
        let reason = self.covered.get(&header.origin).copied();
        [Exemption::ClonedSite, Exemption::ForgottenStart].map(|it| (it, reason == Some(it)))
    }

    /// Checks a record that has made way for an older one, or for nothing.
    fn check_fall(&mut self, commit: &Commit, key: &Key, fate: &mut Fate, old: &Header) -> Verdict {
        if self.seats.contains_key(&commit.slot) {
            return self.check_fall_on_site(commit, key, fate, old);
        }
        let version = Some(old.version);
        // The members' own simulation checks that they wait for long enough.
        if !old.is_live(commit.now) {
            if fate.places[..self.members()].iter().any(|place| place.top < version) {
                fate.dropped_early = fate.dropped_early.max(version);
            }
            if fate.dropped < version {
                fate.dropped = version;
                fate.places[commit.slot].swept = Some(old.clone());
            }
        }
        // A piece of a backlog counts an overwritten write as seen, and may lack its successor.
        let made = &fate.writes[&old.version.uuid];
        let mut exemptions = fate.doubts_of(old);
        exemptions.extend(self.cover(old));
        let has_split =
            made.slot >= self.members() && self.journal.splits().contains_key(&made.slot);
        exemptions.push((Exemption::EarlyClaim, has_split && made.is_replaced));
        if let Some(reason) = judge(VANISHED, version <= fate.dropped, exemptions)? {
            fate.doubt(reason, version);
        }
        Ok(())
    }

    fn check_fall_on_site(
        &mut self,
        commit: &Commit,
        key: &Key,
        fate: &mut Fate,
        old: &Header,
    ) -> Verdict {
        let (version, is_dead) = (Some(old.version), !old.is_live(commit.now));
        let is_own = old.origin == self.seats[&commit.slot].id;
        let mut exemptions = fate.doubts_of(old);
        let is_explained =
            version <= fate.dropped || exemptions.iter().any(|(_, applies)| *applies);
        let is_beaten = fate.places[..self.members()].iter().any(|place| place.top > version);
        let has_arrived = fate.writes[&old.version.uuid].has_arrived;
        let is_due = is_own && !has_arrived && !is_beaten && !is_explained;
        if self.has_left_scope(commit.slot, key) && !is_due {
            fate.places[commit.slot].gone.clear();
            return Ok(());
        }
        if is_dead {
            self.count("dead records dropped on sites");
        }
        let is_private = is_dead && fate.line(old).all(|uuid| !fate.writes[&uuid].has_arrived);
        // A copy of a disk cannot know what the original has sent since.
        let seems_unsent = |made: &Made| !made.has_arrived || made.is_copied;
        let seems_private = is_dead && fate.line(old).all(|it| seems_unsent(&fate.writes[&it]));
        let cover = self.cover(old).map(|(reason, applies)| (reason, applies && is_own));
        exemptions.extend(cover);
        exemptions.insert(0, (Exemption::OverwrittenOnSite, seems_private && !is_explained));
        judge(GONE_BACK, version <= fate.dropped || is_private, exemptions)?;
        if !is_explained && cover.iter().any(|(_, applies)| *applies) {
            fate.places[commit.slot].gone.clear();
        } else if !is_explained {
            let copied: Vec<_> =
                fate.line(old).filter(|uuid| fate.writes[uuid].is_copied).collect();
            fate.places[commit.slot].gone.retain(|uuid| !copied.contains(uuid));
        }
        Ok(())
    }

    fn has_left_scope(&self, site: usize, key: &Key) -> bool {
        !key.is_internal() && self.seats[&site].scopes.iter().any(|scope| !scope.reads(key))
    }

    /// Checks that a node reports a live write of its own, unless the winner knew of it.
    fn check_loss(
        &self,
        commit: &Commit,
        key: &Key,
        fate: &mut Fate,
        old: &Header,
        new: Option<&Header>,
    ) -> Verdict {
        let uuid = old.version.uuid;
        let made = fate.writes.get_mut(&uuid).expect("it is known");
        if made.slot != commit.slot || !std::mem::take(&mut made.is_at_stake) {
            return Ok(());
        }
        let (has_arrived, is_copied) = (made.has_arrived, made.is_copied);
        let was_known = new.is_some_and(|new| fate.line(new).any(|it| it == uuid));
        if was_known || key.is_internal() || !old.is_live(commit.now) {
            return Ok(());
        }
        let Some(seat) = self.seats.get(&commit.slot) else {
            let is_to_site = new.is_some_and(|new| SiteNumber::of_node(new.origin).is_some());
            return require(commit.reports > 0 || !is_to_site, "a write is lost in silence");
        };
        // The spare machine may have become another site since.
        if seat.id != old.origin {
            return Ok(());
        }
        let is_reported =
            commit.records.iter().any(|(key, _)| parse_place(key).is_some_and(|it| it.1 == uuid));
        let (version, is_removed) = (Some(old.version), new.is_none());
        let has_left = is_removed && self.has_left_scope(commit.slot, key);
        let is_beaten = fate.places[..self.members()].iter().any(|place| place.top > version);
        let is_replaced = is_removed && fate.writes.values().any(|it| it.parent == Some(uuid));
        let is_safe = is_reported || is_replaced || (has_left && has_arrived && !is_beaten);
        // A copy of a disk cannot tell whether the original has delivered the write.
        let seems_delivered = is_removed && (has_arrived || is_copied);
        let is_cloned = self.covered.get(&old.origin) == Some(&Exemption::ClonedSite);
        let exemptions = [
            (Exemption::LeftScope, seems_delivered && has_left),
            (Exemption::UnheldTombstone, seems_delivered && version <= fate.dropped),
            (Exemption::ClonedSite, seems_delivered && is_cloned),
        ];
        judge("a write is lost in silence", is_safe, exemptions).map(drop)
    }

    /// Records that a site runs on two machines.
    pub fn note_clone(&mut self, site: NodeId) {
        self.consistency.note_clone(site);
        self.copied.insert(site);
        self.covered.insert(site, Exemption::ClonedSite);
    }

    /// Records that a disk was damaged or swapped, and now has these records and serves this scope.
    pub fn disk_replaced(
        &mut self,
        slot: usize,
        mut records: BTreeMap<Key, Header>,
        served: SiteScope,
    ) {
        self.consistency.disk_replaced(slot, &records, served);
        self.count("replaced disks");
        self.copied.extend(self.seats.get(&slot).map(|seat| seat.id));
        let is_member = slot < self.members();
        self.has_lost_members_disk |= is_member;
        for (key, fate) in &mut self.fates {
            let held = records.remove(key);
            let top = held.as_ref().map(|held| held.version);
            for uuid in held.iter().flat_map(|held| fate.line(held)).collect::<Vec<_>>() {
                fate.writes.entry(uuid).and_modify(|made| made.is_copied = true);
            }
            let lost =
                std::mem::replace(&mut fate.places[slot], Place { held, top, ..Place::default() });
            fate.doubt(Exemption::RestartWithFastClock, fate.lowered.min(top));
            if is_member && lost.top > top {
                fate.doubt(Exemption::LostByMembers, lost.top);
            }
            if is_member {
                fate.dropped_early = fate.dropped;
                // It may have a new id, and then no longer knows its earlier writes.
                fate.writes.values_mut().for_each(|made| made.is_at_stake &= made.slot != slot);
            }
        }
    }
}
