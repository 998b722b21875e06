//! Checks that transactions are atomic and read from a single snapshot.

use std::collections::{BTreeMap, BTreeSet};

use kvs_core::model::{Content, Header, Key, Version};
use kvs_store::{Change, Entry, Operation, OperationResult, Txn, TxnDone};
use uuid::Uuid;

use super::answers::State;
use super::asked::{Answer, Attempt, Held, brief, leaves};
use super::{Audit, described, id};

/// Transactions, grouped by node.
#[derive(Default)]
pub struct Txns {
    /// Transactions on the current disk.
    asked: BTreeMap<usize, Vec<u64>>,
    /// Transactions on a disk that has since lost data, kept until the node restarts.
    torn: BTreeMap<usize, Vec<u64>>,
}

impl Txns {
    pub fn add(&mut self, slot: usize, number: u64) {
        self.asked.entry(slot).or_default().push(number);
    }

    pub fn disk_lost(&mut self, slot: usize) {
        let asked = self.asked.remove(&slot).unwrap_or_default();
        self.torn.entry(slot).or_default().extend(asked);
    }

    /// A copy of another node's disk may contain any part of this node's transactions.
    pub fn cloned(&mut self, slot: usize) {
        self.torn.remove(&slot);
    }
}

/// A transaction's reads and writes so far.
#[derive(Default)]
struct Course<'a> {
    written: BTreeMap<&'a Key, &'a Change>,
    read: BTreeMap<&'a Key, Option<&'a Entry>>,
}

impl Audit {
    /// Checks a transaction that the node reports as committed.
    pub(super) fn took_place(
        &mut self,
        number: u64,
        attempt: &Attempt,
        txn: &Txn,
        done: &TxnDone,
        after: &Held,
    ) {
        let key = txn.compare.first().map(|(key, _)| key).or(first_key(txn));
        self.tally.txns += 1;
        let took = done.failed.is_empty();
        let operations = if took { &txn.success } else { &txn.failure };
        let said = Answer::Txn(done.clone()).brief();
        for key in attempt.request.keys() {
            let text = format!("node {} did {}: {said}", attempt.asked.slot, brief(operations));
            self.timeline.add(Some(&key), text);
        }
        let ascends = done.failed.is_sorted_by(|a, b| a < b);
        let in_range = done.failed.last().is_none_or(|last| (*last as usize) < txn.compare.len());
        if !ascends || !in_range || operations.len() != done.results.len() {
            self.violated(key, &format!("the answer to a transaction does not fit it: {done:?}"));
        }
        self.note_results(number, attempt, operations, done, after);
        // Reload the attempt to pick up the changes above.
        let Some(attempt) = self.attempts.get(&number).cloned() else { return };
        let course = self.follow(&attempt, operations, &done.results, after);
        self.check_compares(&attempt, txn, done, &course.read, after);
        self.check_one_moment(&attempt, &course.read);
        if attempt.put_at.is_empty() && attempt.pieces.is_empty() {
            // All of its writes are now known, unless it deleted something.
            let deleted = done.results.iter().any(|r| matches!(r, OperationResult::Deleted(true)));
            if !deleted {
                self.close(number);
            }
        }
    }

    /// Records the writes that the response identifies.
    fn note_results(
        &mut self,
        number: u64,
        attempt: &Attempt,
        operations: &[Operation],
        done: &TxnDone,
        after: &Held,
    ) {
        let (asked, mut uuid) = (attempt.asked, attempt.uuid.filter(|_| attempt.is_sure));
        let mut puts = BTreeMap::new();
        let mut nothing = BTreeSet::new();
        for (operation, result) in operations.iter().zip(&done.results) {
            let key = operation.key();
            match (operation, result) {
                (Operation::Write(_, Change::Put { .. }), OperationResult::Put(put, at)) => {
                    if *uuid.get_or_insert(*put) != *put {
                        self.violated(Some(key), "the writes of a transaction have two uuids");
                    }
                    puts.insert(key.clone(), *at);
                }
                (Operation::Write(_, Change::Delete), OperationResult::Deleted(false)) => {
                    nothing.insert(key.clone());
                }
                (Operation::Write(_, Change::Delete), OperationResult::Deleted(true))
                | (Operation::Get(_), OperationResult::Got(_)) => {}
                _ => self.violated(Some(key), &format!("{result:?} answers another operation")),
            }
        }
        let Some(attempt) = self.attempts.get_mut(&number) else { return };
        attempt.branch = Some(done.failed.is_empty());
        attempt.put_at = puts.clone();
        attempt.nothing_at = nothing;
        self.settle_txn(number, uuid);
        self.note_held(number, after);
        for (key, timestamp) in puts {
            let Some(uuid) = uuid else { continue };
            let version = Version { timestamp, origin_joined_at: asked.joined_at, uuid };
            self.check_durable(asked.slot, &key, version);
        }
    }

    /// Detaches the attributed records that the response rules out.
    fn settle_txn(&mut self, number: u64, uuid: Option<Uuid>) {
        let Some(attempt) = self.attempts.get_mut(&number) else { return };
        if let Some(uuid) = uuid.filter(|uuid| attempt.uuid != Some(*uuid)) {
            let before = attempt.uuid.replace(uuid);
            if let Some(numbers) = before.and_then(|before| self.by_uuid.get_mut(&before)) {
                numbers.retain(|of| *of != number);
            }
            self.by_uuid.entry(uuid).or_default().push(number);
        }
        let Some(attempt) = self.attempts.get_mut(&number) else { return };
        attempt.is_sure |= uuid.is_some();
        let attempt = attempt.clone();
        let is_own = |(key, header): (&Key, &Header)| {
            let fits = uuid.is_none_or(|uuid| uuid == header.version.uuid);
            let own = fits && attempt.wish_for(key, header).is_some();
            own.then(|| (key.clone(), header.clone()))
        };
        let own: Vec<_> = attempt.pieces.iter().filter_map(is_own).collect();
        self.settle(number, &own);
    }

    /// Uses the node's state after the transaction to fill in what the response omits.
    fn note_held(&mut self, number: u64, after: &Held) {
        let Some(attempt) = self.attempts.get(&number).cloned() else { return };
        for (key, held) in after {
            let Some(header) = held else { continue };
            let is_own = attempt.uuid == Some(header.version.uuid) && attempt.is_sure;
            let is_own = is_own && !self.writes[&id(header)].is_restamp;
            if is_own && attempt.wish_for(key, header).is_some() {
                self.give(number, key, header);
            }
        }
    }

    /// Checks each result against what was written and read before it.
    fn follow<'a>(
        &mut self,
        attempt: &Attempt,
        operations: &'a [Operation],
        results: &'a [OperationResult],
        after: &Held,
    ) -> Course<'a> {
        let mut course = Course::default();
        for (operation, result) in operations.iter().zip(results) {
            let key = operation.key();
            match (operation, result) {
                (Operation::Write(key, change), _) => {
                    if matches!(result, OperationResult::Deleted(_)) {
                        self.check_deleted(attempt, key, result, &course, after);
                    }
                    course.written.insert(key, change);
                }
                (_, OperationResult::Got(got)) => {
                    let got = got.as_deref();
                    if let Some(change) = course.written.get(key) {
                        self.check_own_read(attempt, key, change, got);
                    } else {
                        self.check_read(attempt, key, got, &course, after);
                        course.read.insert(key, got);
                    }
                }
                _ => {}
            }
        }
        course
    }

    fn check_deleted(
        &mut self,
        attempt: &Attempt,
        key: &Key,
        result: &OperationResult,
        course: &Course<'_>,
        after: &Held,
    ) {
        let read = course.read.get(key).map(|read| read.is_some());
        let lived = read.or_else(|| self.state(attempt, key, after)?.lived);
        if lived.is_some_and(|lived| *result != OperationResult::Deleted(lived)) {
            self.violated(Some(key), &format!("a result {result:?} is wrong"));
        }
    }

    /// Checks that a transaction reads its own writes.
    fn check_own_read(&self, attempt: &Attempt, key: &Key, change: &Change, got: Option<&Entry>) {
        let is_own = match (change, got) {
            (Change::Delete, None) => true,
            (Change::Put { content, body, .. }, Some(got)) => {
                attempt.uuid == Some(got.header.version.uuid)
                    && got.header.content == *content
                    && got.body.as_ref().map_or(attempt.was_asked_before(), |got| got == body)
            }
            _ => false,
        };
        if !is_own {
            let what = format!("a transaction wrote {change:?} and then read {got:?}");
            self.violated(Some(key), &what);
        }
    }

    /// Checks that a read of existing data is genuine, current and repeatable.
    fn check_read(
        &mut self,
        attempt: &Attempt,
        key: &Key,
        got: Option<&Entry>,
        course: &Course<'_>,
        after: &Held,
    ) {
        let at = Some(key);
        if let Some(entry) = got {
            self.check_fresh(attempt, key, &entry.header);
            self.check_entry(attempt, key, entry);
            if entry.body.is_none() && !attempt.was_asked_before() {
                self.violated(at, "a transaction read a value without its bytes");
            }
        }
        let version = |entry: Option<&Entry>| entry.map(|entry| entry.header.version);
        if course.read.get(key).is_some_and(|first| version(*first) != version(got)) {
            self.violated(at, "a transaction read two values of one key");
        }
        let Some(State { record, lived: Some(lived) }) = self.state(attempt, key, after) else {
            return;
        };
        self.tally.foreseen += 1;
        let expected = record.filter(|_| lived).map(|header| header.version);
        if version(got) != expected {
            let what = format!("a transaction read {:?} instead of {expected:?}", version(got));
            self.violated(at, &what);
        }
    }

    /// Checks each comparison's result against the known state.
    fn check_compares(
        &mut self,
        attempt: &Attempt,
        txn: &Txn,
        done: &TxnDone,
        read: &BTreeMap<&Key, Option<&Entry>>,
        after: &Held,
    ) {
        for (at, (key, condition)) in (0_u32..).zip(&txn.compare) {
            let live = match read.get(key) {
                Some(read) => read.map(|entry| entry.header.clone()),
                None => match self.state(attempt, key, after) {
                    Some(State { record, lived: Some(lived) }) => record.filter(|_| lived),
                    _ => continue,
                },
            };
            self.tally.foreseen += 1;
            let holds = self.holds(condition, live.as_ref());
            let failed = done.failed.contains(&at);
            let conditions = std::slice::from_ref(condition);
            let may_fail = || self.may_refuse(attempt, conditions, key, live.as_ref(), !holds);
            if !(if failed { may_fail() } else { holds }) {
                let live = live.as_ref().map(described);
                let what = format!("{condition:?} was decided wrongly over {live:?}");
                self.violated(Some(key), &what);
            }
        }
    }

    /// Checks that the reads did not see only part of another local transaction.
    fn check_one_moment(&self, attempt: &Attempt, read: &BTreeMap<&Key, Option<&Entry>>) {
        let headers = || read.iter().filter_map(|(key, entry)| Some((*key, &(*entry)?.header)));
        for (_, header) in headers() {
            let owner = self.records.get(&id(header)).map(|known| known.owner);
            let Some(other) = owner.and_then(|owner| self.attempts.get(&owner)) else { continue };
            let here = other.asked.slot == attempt.asked.slot && other.disk == attempt.disk;
            if other.is_txn() && here && other.asked.origin == header.origin {
                let held = |key: &Key| headers().find(|(at, _)| *at == key).map(|(_, h)| h.version);
                self.check_whole(other, |key| held(key).map(Some));
            }
        }
    }

    /// Checks atomicity after a restart, before peers can fill in any missing writes.
    pub fn starts_whole(&mut self, slot: usize, held: &BTreeMap<Key, Header>) {
        let torn = self.txns.torn.remove(&slot).unwrap_or_default();
        let asked = self.txns.asked.get(&slot).into_iter().flatten();
        for attempt in torn.iter().chain(asked).filter_map(|number| self.attempts.get(number)) {
            self.check_seen_whole(attempt, held);
        }
    }

    /// Checks that unanswered transactions are all-or-nothing. Acknowledged ones are checked
    /// elsewhere.
    pub fn shows_whole(&self, slot: usize, held: &BTreeMap<Key, Header>) {
        let open = self.open.iter().filter_map(|number| self.attempts.get(number));
        let here = |attempt: &&Attempt| {
            attempt.is_txn() && attempt.asked.slot == slot && attempt.disk == self.disk(slot)
        };
        open.filter(here).for_each(|attempt| self.check_seen_whole(attempt, held));
    }

    fn check_seen_whole(&self, attempt: &Attempt, held: &BTreeMap<Key, Header>) {
        if attempt.pieces.iter().any(|(key, piece)| held.get(key) == Some(piece)) {
            self.check_whole(attempt, |key| Some(held.get(key).map(|header| header.version)));
        }
    }

    /// Given that one of a transaction's writes is present, checks that the rest are present or
    /// overwritten. `held` returns a key's version, if known.
    fn check_whole(&self, attempt: &Attempt, held: impl Fn(&Key) -> Option<Option<Version>>) {
        let Some(branch) = attempt.known_branch() else { return };
        for wish in attempt.request.wishes().into_iter().filter(|wish| wish.branch == branch) {
            let key = wish.key;
            let Some(version) = held(key) else { continue };
            let is_there = match (attempt.pieces.get(key), attempt.put_at.get(key)) {
                (Some(piece), _) => version >= Some(piece.version),
                (None, Some(at)) => version.is_some_and(|version| version.timestamp >= *at),
                (None, None) => self.came_on_top(attempt, key, wish.change, version),
            };
            if !is_there && !self.fell(attempt.asked.slot, key, attempt.began) {
                let all = &attempt.pieces;
                let what = format!("a transaction is there in part: {all:?}, and {version:?} here");
                self.violated(Some(key), &what);
            }
        }
    }

    /// Returns whether the key's state could result from this attempt or a later change.
    fn came_on_top(
        &self,
        attempt: &Attempt,
        key: &Key,
        change: &Change,
        version: Option<Version>,
    ) -> bool {
        let Some(before) = attempt.before.get(key) else { return true };
        let lived = before.as_ref().is_some_and(|before| {
            before.content != Content::Tombstone && before.expires_at.is_none()
        });
        // Deleting a missing key is a no-op.
        let leaves_it = leaves(change, &Content::Tombstone) && !lived;
        leaves_it || version > before.as_ref().map(|before: &Header| before.version)
    }
}

fn first_key(txn: &Txn) -> Option<&Key> {
    txn.success.first().or(txn.failure.first()).map(Operation::key)
}
