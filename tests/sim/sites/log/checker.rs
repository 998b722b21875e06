//! Judges a history of appends, deliveries and claims of completeness.
//!
//! The checker learns of writes from the commits of their origins. It reads no cursor and no context,
//! and takes the order of a writer's entries from those commits, not from their ids.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use kvs_core::model::{Content, Header, Key, Version};
use kvs_exemptions::{Exemption, judge};
use tokio::time::Instant;
use uuid::Uuid;

use super::history::{Claim, Delivery, Event, Gap, Mishap};
use crate::sites::Counts;

/// A broken promise.
#[derive(Debug)]
pub struct Breach {
    pub key: Key,
    pub what: &'static str,
    /// The event that shows it, unless only the end does.
    pub event: Option<usize>,
}

type Verdict = Result<(), Breach>;

fn require(holds: bool, key: &Key, what: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(Breach { key: key.clone(), what, event: None }) }
}

/// Splits `FOLDER/WRITER@RUN-NUMBER...` into `FOLDER/WRITER`, the run and the number.
fn parse(id: &str) -> Option<(&str, &str, u64)> {
    let (writer, rest) = id.split_once('@')?;
    let mut parts = rest.split('-');
    Some((writer, parts.next()?, parts.next()?.parse().ok()?))
}

pub fn is_entry(key: &Key) -> bool {
    !key.is_internal() && parse(key.as_str()).is_some()
}

/// A value that a client has written. Writes and events are identified by their indexes.
struct Write {
    key: Key,
    hash: [u8; 32],
    version: Version,
    slot: usize,
    /// How many data directories its node had lost before.
    directory: usize,
    commit: usize,
    at: Instant,
    /// How many writes had been made when a rollback took this one from its node.
    undone: Option<usize>,
    /// Whether the loss of its directory was accepted.
    is_written_off: bool,
    is_given: bool,
    is_told_missing: bool,
    is_acked: bool,
    /// Whether some node has had it from a disk that was rolled back or damaged.
    is_restored: bool,
    /// Whether the last member that had it has lost it. Its writer may have sent it again since.
    was_lost_by_members: bool,
    /// Whether its disk had forgotten a start, so that its dot may lie below that start's floor.
    may_be_covered: bool,
}

/// The last record of a key on a disk. It stays when the node drops the record.
struct Held {
    /// `None` for a tombstone.
    write: Option<usize>,
    /// A copy of the write on another disk may have been restamped.
    version: Version,
    /// The event that has put it there.
    since: usize,
    at: Instant,
}

#[derive(Default)]
struct Disk {
    directory: usize,
    has_forgotten_a_start: bool,
    held: BTreeMap<Key, Held>,
}

pub struct Checker {
    /// The slots from here on are sites.
    members: usize,
    has_wrong_clocks: bool,
    /// The event that is being judged.
    now: usize,
    disks: BTreeMap<usize, Disk>,
    writes: Vec<Write>,
    ids: BTreeMap<(Key, Uuid), usize>,
    entries: BTreeMap<Key, usize>,
    /// The entries of each writer, in the order in which they were made.
    logs: BTreeMap<String, Vec<usize>>,
    /// The entries that some member has deleted.
    deleted: BTreeSet<Key>,
    /// The writes that have a lost-write report in the end.
    reported: BTreeSet<(Key, Uuid)>,
    /// The breach that each write has been checked for, and whether it was free of that.
    judged: RefCell<BTreeSet<(&'static str, usize, bool)>>,
    /// Each writer's latest delivery that was not late: which request, and which entry.
    latest: BTreeMap<String, ((usize, usize), usize)>,
    counts: Counts,
}

impl Checker {
    pub fn new(members: usize, has_wrong_clocks: bool) -> Self {
        let (disks, writes, ids, entries, logs, deleted, reported, judged, latest, counts) =
            Default::default();
        let now = 0;
        Self {
            members,
            has_wrong_clocks,
            now,
            disks,
            writes,
            ids,
            entries,
            logs,
            deleted,
            reported,
            judged,
            latest,
            counts,
        }
    }

    /// Judges a history that ends when all faults have healed and the log is drained.
    pub fn check(mut self, events: &[Event]) -> Result<Counts, Breach> {
        for event in events {
            if let Event::Reported(key, uuid) = event {
                self.reported.insert((key.clone(), *uuid));
            }
        }
        for (now, event) in events.iter().enumerate() {
            self.now = now;
            let verdict = self.follow(event);
            verdict.map_err(|breach| Breach { event: Some(now), ..breach })?;
        }
        for &entry in self.entries.values() {
            let Write { slot, is_given, .. } = &self.writes[entry];
            let has_arrived = self.has_reached_a_member(entry);
            let is_due = has_arrived || self.has(*slot, entry);
            let is_reported = !has_arrived && self.is_only_reported(entry);
            let exemptions =
                [(Exemption::ForgottenStart, is_reported), (Exemption::UnsentWrite, !is_due)];
            self.judge(entry, "an entry was never delivered", *is_given, exemptions)?;
            self.check_report(entry)?;
            *self
                .counts
                .entry(if *is_given { "entries consumed" } else { "entries lost" })
                .or_default() += 1;
        }
        Ok(self.counts)
    }

    fn count(&mut self, kind: &'static str) {
        *self.counts.entry(kind).or_default() += 1;
    }

    /// Counts a write only once, since every later delivery or claim passes over the same loss.
    fn judge<const N: usize>(
        &self,
        write: usize,
        breach: &'static str,
        holds: bool,
        exemptions: [(Exemption, bool); N],
    ) -> Verdict {
        if self.judged.borrow_mut().insert((breach, write, holds)) {
            let _ = judge(breach, holds, exemptions);
        }
        let is_excused = exemptions.iter().any(|(_, applies)| *applies);
        require(holds || is_excused, &self.writes[write].key, breach)
    }

    fn follow(&mut self, event: &Event) -> Verdict {
        match event {
            Event::Stored { slot, commit, at, records } => {
                for (key, header) in records {
                    self.note_write(key, header, *slot, *commit, *at)?;
                    self.hold(*slot, key, header, *at);
                }
            }
            Event::Changed { slot, mishap, at, records } => {
                let mut arrived = Vec::from_iter(self.entries.values().copied());
                arrived.retain(|entry| self.has_reached_a_member(*entry));
                self.change_disk(*slot, *mishap);
                for (key, header) in records {
                    self.hold(*slot, key, header, *at);
                    if let Some(&write) = self.ids.get(&(key.clone(), header.version.uuid)) {
                        self.writes[write].is_restored = true;
                    }
                }
                for entry in arrived {
                    self.writes[entry].was_lost_by_members |= !self.has_reached_a_member(entry);
                }
            }
            Event::Appended { id, hash } => drop(self.entry(id, *hash)?),
            Event::Given(delivery) => self.give(delivery)?,
            Event::Acking(ids) => {
                ids.iter().for_each(|id| self.writes[self.entries[id]].is_acked = true);
            }
            Event::Complete(claim) => self.check_claim(claim)?,
            Event::Accepting { site } => {
                let directory = self.disks.entry(*site).or_default().directory;
                for write in self.writes.iter_mut().filter(|it| it.slot == *site) {
                    write.is_written_off = write.directory < directory;
                }
            }
            Event::Reported(..) => {}
        }
        Ok(())
    }

    /// Learns of a write from the first commit that has it.
    fn note_write(
        &mut self,
        key: &Key,
        header: &Header,
        slot: usize,
        commit: usize,
        at: Instant,
    ) -> Verdict {
        let Content::Value { hash, .. } = header.content else {
            let is_acked = self.entries.get(key).is_none_or(|it| self.writes[*it].is_acked);
            self.deleted.insert(key.clone());
            return require(is_acked, key, "an entry was deleted that nobody has acknowledged");
        };
        let (version, index) = (header.version, self.writes.len());
        let first = *self.ids.entry((key.clone(), version.uuid)).or_insert(index);
        if first != index {
            // The write of a fast clock gets an earlier timestamp, with which it can lose a conflict.
            self.writes[first].version = version.min(self.writes[first].version);
            return Ok(());
        }
        self.writes.push(Write {
            key: key.clone(),
            hash,
            version,
            slot,
            directory: self.disks.entry(slot).or_default().directory,
            commit,
            at,
            undone: None,
            is_written_off: false,
            is_given: false,
            is_told_missing: false,
            is_acked: false,
            is_restored: false,
            was_lost_by_members: false,
            may_be_covered: self.disks.entry(slot).or_default().has_forgotten_a_start,
        });
        let Some((writer, ..)) = parse(key.as_str()) else { return Ok(()) };
        require(self.entries.insert(key.clone(), index).is_none(), key, "an id has two values")?;
        let is_repeat = |it: &usize| self.writes[*it].hash == hash && self.descends(index, *it);
        require(!self.log(key).iter().any(is_repeat), key, "a retry has appended again")?;
        self.logs.entry(writer.to_owned()).or_default().push(index);
        Ok(())
    }

    fn hold(&mut self, slot: usize, key: &Key, header: &Header, at: Instant) {
        let write = self.ids.get(&(key.clone(), header.version.uuid)).copied();
        let held = Held { write, version: header.version, since: self.now, at };
        self.disks.entry(slot).or_default().held.insert(key.clone(), held);
    }

    fn change_disk(&mut self, slot: usize, mishap: Mishap) {
        let (disk, made) = (self.disks.entry(slot).or_default(), self.writes.len());
        disk.held.clear();
        if let Mishap::RolledBack { to, forgets_a_start } = mishap {
            disk.has_forgotten_a_start |= forgets_a_start;
            let is_undone = |it: &&mut Write| {
                (it.slot, it.directory) == (slot, disk.directory) && it.commit > to
            };
            for write in self.writes.iter_mut().filter(is_undone) {
                write.undone.get_or_insert(made);
            }
        } else {
            disk.directory += 1;
            disk.has_forgotten_a_start = false;
        }
    }

    /// Returns the entries of the writer of this id.
    fn log(&self, id: &Key) -> Vec<usize> {
        let log = parse(id.as_str()).and_then(|(writer, ..)| self.logs.get(writer));
        log.cloned().unwrap_or_default()
    }

    /// Returns the entry that a client has been told of.
    fn entry(&self, id: &Key, hash: [u8; 32]) -> Result<usize, Breach> {
        require(self.entries.contains_key(id), id, "no disk has stored this id")?;
        require(self.writes[self.entries[id]].hash == hash, id, "an id has two values")?;
        Ok(self.entries[id])
    }

    fn held(&self, slot: usize, write: usize) -> Option<&Held> {
        self.disks.get(&slot)?.held.get(&self.writes[write].key)
    }

    /// Whether a disk has had this write, or something that has replaced it.
    fn has(&self, slot: usize, write: usize) -> bool {
        self.held(slot, write).is_some_and(|held| {
            held.write.is_none_or(|it| it >= write) || held.version > self.writes[write].version
        })
    }

    /// Whether a floor from before a rollback may have turned this write into a lost-write report.
    fn is_only_reported(&self, write: usize) -> bool {
        let Write { key, version, may_be_covered, .. } = &self.writes[write];
        *may_be_covered && self.reported.contains(&(key.clone(), version.uuid))
    }

    fn has_reached_a_member(&self, write: usize) -> bool {
        (0..self.members).any(|member| self.has(member, write))
    }

    /// Whether the member had a record of this entry when it was asked for the delivery.
    fn was_known(&self, delivery: &Delivery, entry: usize) -> bool {
        self.held(delivery.member, entry).is_some_and(|it| it.since < delivery.asked)
    }

    /// Whether the writer's disk still knew of the `earlier` entry when it made the `later` one.
    fn descends(&self, later: usize, earlier: usize) -> bool {
        let Write { directory, undone, .. } = self.writes[earlier];
        earlier < later
            && directory == self.writes[later].directory
            && undone.is_none_or(|it| later < it)
    }

    fn must_follow(&self, later: usize, earlier: usize) -> bool {
        let run = |it: usize| parse(self.writes[it].key.as_str()).map(|(_, run, _)| run);
        let may_overtake = self.has_wrong_clocks && run(later) < run(earlier);
        self.descends(later, earlier) || (earlier < later && !may_overtake)
    }

    fn give(&mut self, delivery: &Delivery) -> Verdict {
        let entry = self.entry(&delivery.id, delivery.hash)?;
        let log = self.log(&delivery.id);
        for gap in &delivery.missing {
            self.note_gap(delivery, entry, &log, gap)?;
        }
        self.check_order(delivery, entry, &log)?;
        self.check_gaps(delivery, entry, &log)?;
        let is_repeat = std::mem::replace(&mut self.writes[entry].is_given, true);
        if is_repeat {
            self.count("repeated deliveries");
        } else if delivery.is_late {
            self.count("late arrivals");
        }
        Ok(())
    }

    fn note_gap(&mut self, delivery: &Delivery, entry: usize, log: &[usize], gap: &Gap) -> Verdict {
        let Gap { first, count } = gap;
        let id = &self.writes[entry].key;
        let (_, run, number) = parse(first).expect("a gap begins like an id");
        let place = |it: usize| {
            let (_, run, number) = parse(self.writes[it].key.as_str()).expect("an id");
            (run, number)
        };
        let previous = log.iter().find(|it| place(**it) == (run, number.wrapping_sub(1)));
        let is_within = |it: &usize| {
            let is_named = (run, number) <= place(*it) && self.writes[*it].key < *id;
            let is_between = previous.is_some_and(|from| (from + 1..entry).contains(it));
            match count {
                Some(count) => is_named && place(*it) < (run, number + count),
                // It also stands for runs that the member has not heard of, whatever their clock said.
                None => is_named || (is_between && !self.was_known(delivery, *it)),
            }
        };
        let within: Vec<_> = log.iter().copied().filter(is_within).collect();
        let is_real = count.is_none_or(|count| count == within.len() as u64);
        require(is_real, id, "a gap counts entries that were never made")?;
        within.into_iter().for_each(|entry| self.writes[entry].is_told_missing = true);
        self.count(if count.is_some() { "counted gaps" } else { "gaps without an end" });
        Ok(())
    }

    fn check_order(&mut self, delivery: &Delivery, entry: usize, log: &[usize]) -> Verdict {
        let Delivery { member, asked, id, is_late, .. } = delivery;
        if *is_late {
            let is_cause = |it: &usize| self.writes[*it].is_acked && !self.must_follow(entry, *it);
            return require(log.iter().any(is_cause), id, "an entry is late without a cause");
        }
        let is_passed = |later: &&usize| {
            let held = self.held(*member, **later);
            **later > entry && held.is_some_and(|it| it.write.is_none() && it.since < *asked)
        };
        let passed: Vec<_> = log.iter().filter(is_passed).collect();
        let exemptions =
            [(Exemption::SlowNewRun, !passed.iter().any(|it| self.must_follow(**it, entry)))];
        self.judge(
            entry,
            "an entry is out of order, and not marked as late",
            passed.is_empty(),
            exemptions,
        )?;
        let (writer, page) = (parse(id.as_str()).expect("an id").0.to_owned(), (*member, *asked));
        let before = self.latest.insert(writer, (page, entry));
        let is_swapped = before.is_some_and(|(its_page, it)| its_page == page && it > entry);
        let exemptions =
            [(Exemption::SlowNewRun, before.is_some_and(|(_, it)| !self.must_follow(it, entry)))];
        self.judge(entry, "a page is out of order", !is_swapped, exemptions)
    }

    /// Checks that the consumer has had each earlier entry, or has been told that it is missing.
    fn check_gaps(&self, delivery: &Delivery, entry: usize, log: &[usize]) -> Verdict {
        let is_known = |it: usize| self.was_known(delivery, it);
        let directory = self.writes[entry].directory;
        let first_known =
            log.iter().filter(|it| is_known(**it)).map(|it| self.writes[*it].directory).min();
        for &earlier in log.iter().filter(|it| **it <= entry) {
            let Write { key, undone, is_given, is_told_missing, .. } = &self.writes[earlier];
            let is_told = earlier == entry || *is_given || *is_told_missing;
            let knows_the_past = first_known
                .is_some_and(|it| it < directory && it <= self.writes[earlier].directory);
            // Only the first entry of a run names the run before it.
            let (_, run, _) = parse(key.as_str()).expect("an id");
            let is_traceable = is_told
                || log
                    .iter()
                    .filter(|it| **it == entry || is_known(**it))
                    .any(|it| *it < earlier || self.writes[*it].key.as_str().contains(run));
            let (descends, is_unknown) = (self.descends(entry, earlier), !is_known(earlier));
            let exemptions = [
                (
                    Exemption::FirstRuns,
                    descends && !is_traceable && (!knows_the_past || undone.is_some()),
                ),
                (Exemption::ErasedByRollback, !descends && is_unknown && undone.is_some()),
                (Exemption::FirstComputer, !descends && is_unknown && !knows_the_past),
                (Exemption::SlowNewRun, !self.must_follow(entry, earlier)),
            ];
            self.judge(earlier, "a gap was passed in silence", is_told, exemptions)?;
        }
        Ok(())
    }

    fn check_report(&self, entry: usize) -> Verdict {
        let Write { key, version, is_acked, is_restored, was_lost_by_members, .. } =
            &self.writes[entry];
        // A site rightly reports an entry that the members have lost with a disk.
        let is_consumed = *is_acked && self.has_reached_a_member(entry);
        let holds = !is_consumed || !self.reported.contains(&(key.clone(), version.uuid));
        // To a restored disk the entry looks unsent, and its tombstone may be gone by then.
        let exemptions = [
            (Exemption::RestoredEntry, *is_restored),
            (Exemption::LostByMembers, *was_lost_by_members),
        ];
        self.judge(entry, "an acknowledged entry is reported as a lost write", holds, exemptions)
    }

    fn check_claim(&mut self, &Claim { member, site, until, is_of_all }: &Claim) -> Verdict {
        let mut is_close = false;
        for (index, write) in self.writes.iter().enumerate().filter(|(_, it)| it.slot == site) {
            // A member that was away may learn of a delete without ever storing a record.
            let has_it = self.has(member, index) || self.deleted.contains(&write.key);
            if write.at >= until {
                is_close |= !has_it;
                continue;
            }
            // Only the answer as a whole speaks for what the other members had by then.
            let had_arrived =
                |it| self.has(it, index) && self.held(it, index).is_some_and(|it| it.at < until);
            let is_erased =
                write.undone.is_some() && !(is_of_all && (0..self.members).any(had_arrived));
            let exemptions = [
                (Exemption::AcceptedLoss, write.is_written_off),
                (Exemption::ErasedByRollback, is_erased),
                (Exemption::ForgottenStart, self.is_only_reported(index)),
            ];
            self.judge(index, "complete was said too early", has_it, exemptions)?;
        }
        self.count("claims");
        if is_of_all {
            self.count("claims in complete answers");
        }
        if is_close {
            self.count("claims while later writes were missing");
        }
        Ok(())
    }
}
