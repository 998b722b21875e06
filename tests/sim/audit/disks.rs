//! Replays every disk's commits in order and checks that each added or removed record is justified.
//! To stay independent of the implementation, it never reads a node's context.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvs_core::model::causality::Causality;
use kvs_core::model::{Content, Dot, Header, Key, NodeId, SiteScope, Timestamp, Version};
use kvs_exemptions::{Exemption, judge};
use tokio::time::Instant;

use super::superseded::Loss;
use super::{Audit, RecordId, Rules, described, id};
use crate::clock::had_expired_before;
use crate::consistency::Breach;
use crate::disk::{Commit, Salvage};

/// A write as first committed on its origin.
pub(super) struct Made {
    pub header: Header,
    /// The key's previous record.
    pub replaced: Option<RecordId>,
    /// Whether this only restamps `replaced`.
    pub is_restamp: bool,
    /// The origin's slot and disk number.
    pub disk: (usize, u32),
    /// When it was committed, in simulated time and on the origin's clock.
    pub at: Instant,
    pub now: Timestamp,
    /// Whether it has reached another node.
    is_shared: bool,
}

/// A change to one key on one disk.
#[derive(Clone, Copy)]
pub(super) struct Step {
    commit: usize,
    pub at: Instant,
    /// The key's new record.
    pub holds: Option<RecordId>,
    /// Whether a record was removed without a newer one replacing it.
    falls: bool,
}

/// The history of one disk.
#[derive(Clone, Default)]
pub struct Replay {
    commits: usize,
    /// The node ids used with this disk, oldest first.
    pub(super) ids: Vec<NodeId>,
    steps: BTreeMap<Key, Vec<Step>>,
    /// Writes that must never return, and the commit that removed each.
    gone: BTreeMap<Dot, usize>,
    /// The greatest dead record of each key that this disk was the first to drop.
    swept: BTreeMap<Key, Header>,
    /// The highest timestamp received from a peer, by the commit that raised it.
    taken: BTreeMap<usize, Timestamp>,
    pub(super) losses: Vec<Loss>,
    /// Whether the disk has lost commits, so that its histories may be incomplete.
    pub(super) was_damaged: bool,
}

/// A snapshot of the writes that have been removed from a disk.
pub struct Gone {
    disk: (usize, u32),
    dots: BTreeSet<Dot>,
    at: Instant,
}

impl Audit {
    /// Checks the commits that were made since the last call.
    pub fn follow_commits(&mut self) {
        for commit in self.journal.take() {
            let (slot, before) = (commit.slot, self.replays[commit.slot].losses.len());
            self.replays[slot].commits = commit.number;
            for (key, header) in &commit.records {
                self.follow_change(&commit, key, header.as_ref());
            }
            self.check_report_count(&commit, before);
            if let Err(Breach { key, what }) = self.consistency.follow(&commit) {
                self.violated(Some(&key), &what);
            }
        }
    }

    fn follow_change(&mut self, commit: &Commit, key: &Key, new: Option<&Header>) {
        let (slot, old) = (commit.slot, self.current(commit.slot, key).cloned());
        if let Some(old) = &old {
            self.note_early_end(commit, key, old);
        }
        if old.as_ref() == new {
            // Only its flags changed.
            return;
        }
        let text = format!("node {slot} stores {}", new.map_or("nothing".to_owned(), described));
        self.timeline.add_at(commit.at, Some(key), text);
        let falls = old.as_ref().map(|old| old.version) > new.map(|new| new.version);
        // A copy of a disk may restamp a write exactly as the original did.
        let is_lowered = falls && old.as_ref().map(|old| old.dot) == new.map(|new| new.dot);
        if let Some(new) = new.filter(|new| is_lowered || !self.writes.contains_key(&id(new))) {
            self.check_write(commit, key, old.as_ref(), new);
        } else {
            if let Some(new) = new {
                self.check_taken(commit, key, new);
            }
            if let Some(old) = &old {
                if falls {
                    self.check_observed_remove(commit, key, old);
                }
                self.note_loss(commit, key, old, new);
            }
        }
        let (replay, holds) = (&mut self.replays[slot], new.map(id));
        let old = old.filter(|old| new.is_none_or(|new| new.dot != old.dot));
        replay.gone.extend(old.map(|old| (old.dot, commit.number)));
        let step = Step { commit: commit.number, at: commit.at, holds, falls };
        replay.steps.entry(key.clone()).or_default().push(step);
    }

    /// Checks a record that no disk had before.
    fn check_write(&mut self, commit: &Commit, key: &Key, old: Option<&Header>, new: &Header) {
        let (slot, at) = (commit.slot, new.version.timestamp);
        let replay = &self.replays[slot];
        let require = |holds: bool, what: &str| {
            if !holds {
                self.violated(Some(key), &format!("on node {slot}, {} {what}", described(new)));
            }
        };
        let is_restamp = old.is_some_and(|old| old.dot == new.dot);
        let is_own = is_restamp || replay.ids.last() == Some(&new.origin);
        require(is_own, "came before its origin had stored it");
        let taken = replay.taken.values().next_back();
        require(taken < Some(&at), "is not later than all that the node took from others");
        let parent = old.map(|old| old.version.uuid);
        require(is_restamp || new.parent == parent, "does not name what it replaced");
        if let Some(old) = old {
            let falls = old.version >= new.version;
            // A restamp also corrects a write that no longer lies in the future.
            let age =
                if is_restamp { commit.at - self.writes[&id(old)].at } else { Duration::ZERO };
            let is_ahead =
                old.version.timestamp.plus(age) > commit.now.plus(self.rules.clock_drift_max);
            require(!falls || is_ahead, "is not later than what it replaced");
            let is_kept = !falls || !self.writes[&id(old)].is_shared;
            let exemptions = [(Exemption::RestartWithFastClock, self.restored.contains(&id(old)))];
            let verdict = judge("a write that others have was dated back", is_kept, exemptions);
            require(verdict.is_ok(), "is not later than what it replaced, which others have");
            let knows = is_restamp || new.causality(old) == Causality::Descends;
            require(knows, "does not descend from what it replaced");
            if is_restamp && let Err(what) = self.check_restamp(commit, key, old, new) {
                require(false, what);
            }
        }
        let line = std::iter::successors(old, |write| self.replaced(write));
        let lowered: Vec<_> = line.take_while(|old| old.version > new.version).map(id).collect();
        self.lowered.entry(key.clone()).or_default().extend(lowered);
        self.tally.restamped += u64::from(is_restamp);
        let (replaced, disk) = (old.map(id), (slot, self.disk(slot)));
        let made = Made {
            header: new.clone(),
            replaced,
            is_restamp,
            disk,
            at: commit.at,
            now: commit.now,
            is_shared: false,
        };
        self.writes.entry(id(new)).or_insert(made);
    }

    /// Checks a record that came from a peer.
    fn check_taken(&mut self, commit: &Commit, key: &Key, new: &Header) {
        let (slot, at) = (commit.slot, new.version.timestamp);
        let require = |holds: bool, what: &str| {
            if !holds {
                self.violated(Some(key), &format!("node {slot} took {}, {what}", described(new)));
            }
        };
        require(self.writes[&id(new)].header == *new, "whose dot names another write");
        require(!self.replays[slot].gone.contains_key(&new.dot), "which was deleted or replaced");
        let (writer, _) = self.writes[&id(new)].disk;
        let swept = self.replays[slot].swept.get(key);
        let is_beaten = swept.is_some_and(|swept| swept.version > new.version);
        let has_lost_disk = self.disk(slot) + self.disk(writer) > 0;
        let exemptions = [
            (Exemption::ShortOfRoom, self.rules.is_short_of_room),
            (Exemption::LostDelete, has_lost_disk || self.restored.contains(&id(new))),
            (Exemption::ForgottenMember, self.rules.forgets_members),
            (Exemption::SlowClock, swept.is_some_and(|it| had_expired_before(it, new))),
        ];
        let verdict = judge("an older write has undone a delete", !is_beaten, exemptions);
        require(verdict.is_ok(), "after it dropped the dead record that beats it");
        require(at <= self.shared_time(commit.at), "which is ahead of all clocks but one");
        require(self.agreed_lately(slot, commit.at), "although no other clock agrees with its own");
        self.writes.entry(id(new)).and_modify(|made| made.is_shared = true);
        let taken = &mut self.replays[slot].taken;
        if taken.values().next_back() < Some(&at) {
            taken.insert(commit.number, at);
        }
    }

    /// Checks a record that was removed without a replacement. It must have been dead long enough,
    /// or some node must have dropped it or a tombstone that beats it.
    fn check_observed_remove(&mut self, commit: &Commit, key: &Key, old: &Header) {
        if !self.is_dropped(key, old.version) && self.is_droppable(commit, old) {
            self.dropped.insert(key.clone(), old.version);
            self.replays[commit.slot].swept.insert(key.clone(), old.clone());
        }
        let exemptions = [(Exemption::RestartWithFastClock, self.is_forked(key))];
        let is_dropped = self.is_dropped(key, old.version);
        if judge("a record is removed without a reason", is_dropped, exemptions).is_err() {
            let (slot, now, old) = (commit.slot, commit.now.micros(), described(old));
            let what = format!("node {slot} let {old} go without a reason at {now}");
            self.violated(Some(key), &what);
        }
        self.tally.let_go += u64::from(old.is_live(commit.now));
        self.tally.dropped += u64::from(!old.is_live(commit.now));
    }

    /// Returns whether two disks may have restamped the same write differently. If so, versions
    /// cannot justify a removal, but the record must still be reported and stay gone.
    pub(super) fn is_forked(&self, key: &Key) -> bool {
        self.lowered.get(key).is_some_and(|lowered| !lowered.is_disjoint(&self.restored))
    }

    /// Returns whether a sweep may drop this record.
    fn is_droppable(&self, commit: &Commit, header: &Header) -> bool {
        let Rules { tombstones_kept, is_short_of_room, clock_drift_max, .. } = self.rules;
        if header.content == Content::Tombstone {
            let old_at = header.version.timestamp.plus(tombstones_kept);
            return is_short_of_room || self.has_lasted(commit, old_at);
        }
        let Some(end) = header.expires_at else { return false };
        if is_short_of_room {
            return self.has_lasted(commit, end.plus(clock_drift_max))
                || (end <= commit.now && self.has_had_its_lifetime(commit, header));
        }
        self.has_lasted(commit, end.plus(tombstones_kept.max(clock_drift_max)))
    }

    /// Returns the highest timestamp that the node's disk has received from a peer.
    pub(super) fn taken(&self, slot: usize) -> Timestamp {
        self.replays[slot].taken.values().next_back().copied().unwrap_or_default()
    }

    /// Like [`Self::taken`], without the last commit, which a slow writer may yet have to publish.
    pub(super) fn taken_and_published(&self, slot: usize) -> Timestamp {
        let Replay { taken, commits, .. } = &self.replays[slot];
        taken.range(..commits).next_back().map(|(_, at)| *at).unwrap_or_default()
    }

    /// Returns the changes to a key on the node's current disk, oldest first.
    pub(super) fn steps(&self, slot: usize, key: &Key) -> &[Step] {
        self.replays[slot].steps.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the record on the node's disk.
    pub(super) fn current(&self, slot: usize, key: &Key) -> Option<&Header> {
        Some(&self.writes[&self.steps(slot, key).last()?.holds?].header)
    }

    /// Returns the record that a write replaced on its origin.
    pub(super) fn replaced(&self, header: &Header) -> Option<&Header> {
        Some(&self.writes[&self.writes.get(&id(header))?.replaced?].header)
    }

    /// Returns whether the key's record was removed without a replacement after `since`.
    pub(super) fn fell(&self, slot: usize, key: &Key, since: Instant) -> bool {
        let steps = self.steps(slot, key).iter().rev();
        steps.take_while(|step| step.at >= since).any(|step| step.falls)
    }

    /// Checks that the node stored a write before it acknowledged it.
    pub(super) fn check_durable(&self, slot: usize, key: &Key, version: Version) {
        let mut held = self.steps(slot, key).iter().rev().filter_map(|step| step.holds);
        if !held.any(|(_, held, _)| held == version) {
            let what = format!("node {slot} acknowledged {version:?}, which is not on its disk");
            self.violated(Some(key), &what);
        }
    }

    /// Whether some node has dropped this version of a key, or a greater one.
    pub fn is_dropped(&self, key: &Key, version: Version) -> bool {
        self.dropped.get(key) >= Some(&version)
    }

    /// Returns the writes removed from the node's disk so far.
    pub fn gone(&mut self, slot: usize) -> Gone {
        self.follow_commits();
        let dots = self.replays[slot].gone.keys().copied().collect();
        Gone { disk: (slot, self.disk(slot)), dots, at: Instant::now() }
    }

    /// Records a completed session. Writes that were `gone` on the peer must now stay gone here,
    /// even if the peer loses its disk.
    pub fn exchanged(&mut self, slot: usize, mut gone: Gone) {
        self.follow_commits();
        let (peer, disk) = gone.disk;
        if disk != self.disk(peer) {
            return;
        }
        self.timeline.add(None, format!("node {slot} had a whole session with node {peer}"));
        for key in self.replays[slot].steps.keys() {
            if let Some(held) = self.current(slot, key).filter(|it| gone.dots.contains(&it.dot)) {
                // A third node may deliver it after the session has compared its key. Then it takes
                // the next session to remove it.
                if self.steps(slot, key).last().is_some_and(|step| step.at >= gone.at) {
                    gone.dots.remove(&held.dot);
                    continue;
                }
                let what = format!("node {slot} keeps {}, gone on node {peer}", described(held));
                self.violated(Some(key), &what);
            }
        }
        let replay = &mut self.replays[slot];
        for dot in gone.dots {
            replay.gone.entry(dot).or_insert(replay.commits);
        }
    }

    /// Records that a process has started with this id.
    pub fn starts(&mut self, slot: usize, id: NodeId) {
        self.follow_commits();
        self.replays[slot].ids.push(id);
    }

    /// Returns the disk's history, truncated to `commits` commits.
    pub fn replay(&mut self, slot: usize, commits: usize) -> Replay {
        self.follow_commits();
        let mut replay = Replay { commits, ..self.replays[slot].clone() };
        for steps in replay.steps.values_mut() {
            steps.retain(|step| step.commit <= commits);
        }
        replay.gone.retain(|_, commit| *commit <= commits);
        replay.taken.retain(|commit, _| *commit <= commits);
        replay.losses.retain(|loss| loss.commit <= commits);
        replay
    }

    /// Records that a disk lost commits. From here on, the node must justify every removal again,
    /// and so must its peers.
    pub fn disk_damaged(&mut self, slot: usize, salvage: Salvage) {
        let Salvage { lost, records, former_ids: ids } = salvage;
        self.follow_commits();
        self.timeline.add(None, format!("node {slot} has lost the commits {lost:?}"));
        let old = self.replays[slot].clone();
        let step =
            |header| Step { commit: 0, at: Instant::now(), holds: Some(id(header)), falls: false };
        let steps = records.iter().map(|(key, header)| (key.clone(), vec![step(header)])).collect();
        let losses =
            old.losses.iter().filter(|loss| !lost.contains(&loss.commit)).cloned().collect();
        let replay = Replay {
            commits: old.commits,
            ids,
            steps,
            losses,
            was_damaged: true,
            ..Replay::default()
        };
        self.disk_lost(slot, replay);
        // As on a copy of another disk, any part of a transaction may be there.
        self.cloned(slot);
    }

    /// Records that a disk was lost or rolled back, leaving the history `replay`.
    pub fn disk_lost(&mut self, slot: usize, replay: Replay) {
        self.follow_commits();
        *self.disks_lost.entry(slot).or_default() += 1;
        self.txns.disk_lost(slot);
        self.restored.extend(replay.steps.values().filter_map(|steps| steps.last()?.holds));
        self.replays[slot] = replay;
        let held = |key: &Key| Some((key.clone(), self.current(slot, key)?.clone()));
        let records = self.replays[slot].steps.keys().filter_map(held).collect();
        self.consistency.disk_replaced(slot, &records, SiteScope::default());
    }
}
