//! Judges a history of appends, deliveries and claims of completeness.
//!
//! The checker learns of writes from the commits of their origins. It reads no cursor and no context,
//! and takes the order of a writer's entries from those commits, not from their ids. It exempts only
//! what a member cannot know:
//!
//! - an acknowledgement that has not reached it;
//! - an entry that its writer has forgotten in a rollback, unless the member has it;
//! - a writer's data directories before the first one of which it has seen an entry;
//! - a writer's first runs, if it has none of their entries and lacks the one that names them;
//! - the order of two entries with a rollback or a lost disk between them, if clocks were wrong.
//!
//! A claim of completeness may pass over an accepted loss, and over a write that a rollback has erased
//! and that no member had at the claimed time. It may also pass over a write that a site made after a
//! rollback, if the site has reported it as lost.

use std::collections::{BTreeMap, BTreeSet};

use kvs_core::model::{Content, Header, Key, Version};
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
    /// Whether its node has had it from a disk that was rolled back or damaged.
    is_restored: bool,
    /// Whether its dot may lie below a floor from before a rollback.
    follows_rollback: bool,
}

/// The last record of a key on a disk. It stays when the node drops the record.
struct Held {
    /// `None` for a tombstone.
    write: Option<usize>,
    /// The event that has put it there.
    since: usize,

    at: Instant,
}

#[derive(Default)]
struct Disk {
    directory: usize,
    was_rolled_back: bool,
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
    /// The keys that have a lost-write report in the end.
    reported: BTreeSet<Key>,
    /// Each writer's latest delivery that was not late: which request, and which entry.
    latest: BTreeMap<String, ((usize, usize), usize)>,
    counts: Counts,
}

impl Checker {
    pub fn new(members: usize, has_wrong_clocks: bool) -> Self {
        let (disks, writes, ids, entries, logs, deleted, reported, latest, counts) =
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
            latest,
            counts,
        }
    }

    /// Judges a history that ends when all faults have healed and the log is drained.
    pub fn check(mut self, events: &[Event]) -> Result<Counts, Breach> {
        for event in events {
            if let Event::Reported(key) = event {
                self.reported.insert(key.clone());
            }
        }
        for (now, event) in events.iter().enumerate() {
            self.now = now;
            let verdict = self.follow(event);
            verdict.map_err(|breach| Breach { event: Some(now), ..breach })?;
        }
        for &entry in self.entries.values() {
            let Write { key, slot, is_given, .. } = &self.writes[entry];
            let is_kept = self.has(*slot, entry) && !self.is_only_reported(entry);
            let has_survived = self.has_reached_a_member(entry) || is_kept;
            require(*is_given || !has_survived, key, "an entry was never delivered")?;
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

    fn follow(&mut self, event: &Event) -> Verdict {
        match event {
            Event::Stored { slot, commit, at, records } => {
                for (key, header) in records {
                    self.note_write(key, header, *slot, *commit, *at)?;
                    self.hold(*slot, key, header, *at);
                }
            }
            Event::Changed { slot, mishap, at, records } => {
                self.change_disk(*slot, *mishap);
                for (key, header) in records {
                    self.hold(*slot, key, header, *at);
                    if let Some(&write) = self.ids.get(&(key.clone(), header.version.uuid)) {
                        self.writes[write].is_restored |= self.writes[write].slot == *slot;
                    }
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
            Event::Reported(key) => self.check_report(key)?,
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
            follows_rollback: self.disks.entry(slot).or_default().was_rolled_back,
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
        let held = Held { write, since: self.now, at };
        self.disks.entry(slot).or_default().held.insert(key.clone(), held);
    }

    fn change_disk(&mut self, slot: usize, mishap: Mishap) {
        let (disk, made) = (self.disks.entry(slot).or_default(), self.writes.len());
        disk.held.clear();
        disk.was_rolled_back = mishap != Mishap::Lost;
        if let Mishap::RolledBack { to } = mishap {
            let is_undone = |it: &&mut Write| {
                (it.slot, it.directory) == (slot, disk.directory) && it.commit > to
            };
            for write in self.writes.iter_mut().filter(is_undone) {
                write.undone.get_or_insert(made);
            }
        } else {
            disk.directory += 1;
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
        let is_newer =
            |it: usize| it >= write || self.writes[it].version > self.writes[write].version;
        self.held(slot, write).is_some_and(|held| held.write.is_none_or(is_newer))
    }

    /// Whether a floor from before a rollback may have turned this write into a lost-write report.
    fn is_only_reported(&self, write: usize) -> bool {
        self.writes[write].follows_rollback && self.reported.contains(&self.writes[write].key)
    }

    fn has_reached_a_member(&self, write: usize) -> bool {
        (0..self.members).any(|member| self.has(member, write))
    }

    /// Whether the writer's disk still knew of the `earlier` entry when it made the `later` one.
    fn descends(&self, later: usize, earlier: usize) -> bool {
        let Write { directory, undone, .. } = self.writes[earlier];
        earlier < later
            && directory == self.writes[later].directory
            && undone.is_none_or(|it| later < it)
    }

    fn must_follow(&self, later: usize, earlier: usize) -> bool {
        self.descends(later, earlier) || (earlier < later && !self.has_wrong_clocks)
    }

    fn give(&mut self, delivery: &Delivery) -> Verdict {
        let entry = self.entry(&delivery.id, delivery.hash)?;
        let log = self.log(&delivery.id);
        for gap in &delivery.missing {
            self.note_gap(&delivery.id, &log, gap)?;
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

    fn note_gap(&mut self, id: &Key, log: &[usize], Gap { first, count }: &Gap) -> Verdict {
        let (_, run, number) = parse(first).expect("a gap begins like an id");
        let is_within = |entry: &&usize| {
            let (_, its_run, its_number) = parse(self.writes[**entry].key.as_str()).expect("an id");
            let end = count.map(|count| (run, number + count));
            (run, number) <= (its_run, its_number)
                && end.is_none_or(|end| (its_run, its_number) < end)
        };
        let within = log.iter().filter(is_within).copied();
        let within: Vec<_> = within.filter(|it| self.writes[*it].key < *id).collect();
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
        for &later in log.iter().filter(|it| self.must_follow(**it, entry)) {
            let held = self.held(*member, later);
            let is_passed = held.is_some_and(|it| it.write.is_none() && it.since < *asked);
            require(!is_passed, id, "an entry is out of order, and not marked as late")?;
        }
        let (writer, page) = (parse(id.as_str()).expect("an id").0.to_owned(), (*member, *asked));
        let before = self.latest.insert(writer, (page, entry));
        let is_swapped =
            before.is_some_and(|(its_page, it)| its_page == page && self.must_follow(it, entry));
        require(!is_swapped, id, "a page is out of order")
    }

    /// Checks that the consumer has had each earlier entry, or has been told that it is missing.
    fn check_gaps(&mut self, delivery: &Delivery, entry: usize, log: &[usize]) -> Verdict {
        let is_known =
            |it: usize| self.held(delivery.member, it).is_some_and(|it| it.since < delivery.asked);
        let directory = self.writes[entry].directory;
        let first_known =
            log.iter().filter(|it| is_known(**it)).map(|it| self.writes[*it].directory).min();
        let mut is_exempt = false;
        for &earlier in log.iter().filter(|it| **it < entry) {
            let Write { key, undone, is_given, is_told_missing, .. } = &self.writes[earlier];
            if *is_given || *is_told_missing {
                continue;
            }
            let knows_the_past = first_known
                .is_some_and(|it| it < directory && it <= self.writes[earlier].directory);
            let can_be_known = is_known(earlier) || (knows_the_past && undone.is_none());
            // Only the first entry of a run names the run before it.
            let (_, run, _) = parse(key.as_str()).expect("an id");
            let is_traceable = log
                .iter()
                .filter(|it| **it == entry || is_known(**it))
                .any(|it| *it < earlier || self.writes[*it].key.as_str().contains(run));
            let is_due = (self.descends(entry, earlier) && is_traceable)
                || (self.must_follow(entry, earlier) && can_be_known);
            require(!is_due, key, "a gap was passed in silence")?;
            is_exempt = true;
        }
        self.count(if is_exempt {
            "deliveries after an unknowable gap"
        } else {
            "deliveries without an exemption"
        });
        Ok(())
    }

    fn check_report(&mut self, key: &Key) -> Verdict {
        // A site rightly reports an entry that the members have lost with a disk.
        let is_consumed = |it: &usize| self.writes[*it].is_acked && self.has_reached_a_member(*it);
        let Some(entry) = self.entries.get(key).copied().filter(is_consumed) else { return Ok(()) };
        // To a restored disk the entry looks unsent, and its tombstone may be gone by then.
        require(
            self.writes[entry].is_restored,
            key,
            "an acknowledged entry is reported as a lost write",
        )?;
        self.count("reports of entries that a restored disk took for unsent");
        Ok(())
    }

    fn check_claim(&mut self, &Claim { member, site, until, is_of_all }: &Claim) -> Verdict {
        let (mut is_exempt, mut is_close) = (false, false);
        for (index, write) in self.writes.iter().enumerate().filter(|(_, it)| it.slot == site) {
            // A member that was away may learn of a delete without ever storing a record.
            if self.has(member, index) || self.deleted.contains(&write.key) {
                continue;
            }
            if write.at >= until {
                is_close = true;
                continue;
            }
            // Only the answer as a whole speaks for what the other members had by then.
            let had_arrived =
                |it| self.has(it, index) && self.held(it, index).is_some_and(|it| it.at < until);
            let is_erased =
                write.undone.is_some() && !(is_of_all && (0..self.members).any(had_arrived));
            let is_reported = self.is_only_reported(index);
            require(
                is_erased || is_reported || write.is_written_off,
                &write.key,
                "complete was said too early",
            )?;
            is_exempt = true;
        }
        self.count(if is_exempt {
            "claims that pass over a loss"
        } else {
            "claims without an exemption"
        });
        if is_of_all {
            self.count("claims in complete answers");
        }
        if is_close {
            self.count("claims while later writes were missing");
        }
        Ok(())
    }
}
