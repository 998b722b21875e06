//! Checks write responses against the request and the node's known state.

use kvs_core::model::{Condition, Content, Expected, Header, Key, Receipt};
use kvs_exemptions::{Exemption, judge};
use kvs_store::{Change, Entry, Write, WriteError};
use tokio::time::Instant;
use uuid::Uuid;

use super::asked::{Answer, Attempt, Held, Request, holds};
use super::retries::says_nothing;
use super::{Audit, described, id};
use crate::client::READ_BYTES_MAX;
use crate::clock::is_plausible;

/// Returns whether the write requires the key to exist.
fn needs_value(write: &Write) -> bool {
    matches!(write.change, Change::Delete | Change::Touch(_))
}

/// A key's state when a request was decided, if known.
#[derive(Clone, Debug)]
pub(super) struct State {
    pub record: Option<Header>,
    /// Whether the record was live.
    pub lived: Option<bool>,
}

impl Audit {
    /// Checks a request that the node accepted.
    pub(super) fn accepted(&mut self, number: u64, answer: &Answer, after: &Held) {
        if self.is_answered_before(number, answer) {
            return;
        }
        self.begin_earlier(number);
        let Some(attempt) = self.attempts.get(&number).cloned() else { return };
        self.tally.acked += 1;
        match (&attempt.request, answer) {
            (Request::Write(write), Answer::Write(written)) => {
                self.written(number, &attempt, write, written);
            }
            (Request::Txn(txn), Answer::Txn(done)) => {
                self.took_place(number, &attempt, txn, done, after);
            }
            _ => self.violated(None, "the answer does not fit the request"),
        }
        self.answered_named(number, answer, attempt.is_unknown);
    }

    fn written(&mut self, number: u64, attempt: &Attempt, write: &Write, written: &Receipt) {
        let key = &write.key;
        let slot = attempt.asked.slot;
        let header = &self.acknowledged(slot, key, written);
        self.timeline.add(Some(key), format!("node {slot} acknowledged {}", described(header)));
        if self.records.get(&id(header)).is_some_and(|known| known.acked) {
            self.violated(Some(key), "one record was acknowledged as two writes");
        }
        let is_named = write.uuid.is_none_or(|uuid| uuid == header.version.uuid);
        if !is_named || attempt.wish_for(key, header).is_none() {
            self.violated(Some(key), "the acknowledged record is not the one requested");
        }
        if let Some(attempt) = self.attempts.get_mut(&number) {
            attempt.branch = Some(true);
            attempt.uuid = Some(header.version.uuid);
        }
        self.settle(number, &[(key.clone(), header.clone())]);
        self.close(number);
        self.check_previous(attempt, write, header, written);
        self.check_swapped_once(attempt, write, header);
    }

    /// Checks that no retry has let this node accept a second swap of one version.
    fn check_swapped_once(&mut self, attempt: &Attempt, write: &Write, header: &Header) {
        let (key, slot) = (&write.key, attempt.asked.slot);
        let Some(parent) = header.parent else { return };
        if parent == header.version.uuid {
            self.violated(Some(key), "a retry replaced the version that it had written before");
        }
        if !write.conditions.iter().any(|condition| condition.expects(parent)) {
            return;
        }
        let earlier = self.swaps.insert((slot, attempt.disk, key.clone(), parent), attempt.began);
        let exemptions = [(Exemption::UnmarkedRetry, self.retries.is_shared(parent))];
        if judge("a node accepts two swaps of a version", earlier.is_none(), exemptions).is_err() {
            self.violated(Some(key), &format!("node {slot} accepted two swaps of {parent}"));
        }
    }

    /// Completes a receipt from the node's disk, where the write must have been.
    fn acknowledged(&self, slot: usize, key: &Key, receipt: &Receipt) -> Header {
        let Receipt { uuid, timestamp, dot, origin, expires_at, .. } = *receipt;
        let held = self.steps(slot, key).iter().filter_map(|step| step.holds);
        let same =
            held.filter(|(_, version, _)| version.uuid == uuid && version.timestamp == timestamp);
        // A resumed snapshot stores the same version under a second dot.
        let Some(record) = same.max_by_key(|(held, ..)| *held == dot) else {
            let what = format!("node {slot} acknowledged {receipt:?}, which is not on its disk");
            self.violated(Some(key), &what);
        };
        Header { dot, origin, expires_at, ..self.writes[&record].header.clone() }
    }

    /// Checks that the version a write claims to have replaced was live, expected and its parent.
    fn check_previous(
        &mut self,
        attempt: &Attempt,
        write: &Write,
        header: &Header,
        written: &Receipt,
    ) {
        let (key, parent) = (Some(&write.key), self.replaced(header));
        let previous = parent.filter(|_| written.previous.is_some());
        if written.previous != previous.map(|it| (it.version.uuid, it.version.timestamp)) {
            self.violated(key, "the answer and the disk name different parents");
        }
        let since = self.retries.decided_after(attempt);
        if self.lived_since(attempt.asked.slot, since, parent) == Some(previous.is_none()) {
            self.violated(key, "a write took a live value for dead, or a dead one for live");
        }
        if previous.is_none() && needs_value(write) {
            self.violated(key, "an accepted delete or touch found nothing");
        }
        if !write.conditions.iter().all(|condition| self.holds(condition, previous)) {
            self.violated(key, "a swap took place although its expectation did not hold");
        }
        if !write.conditions.is_empty() {
            self.tally.swapped += 1;
        }
    }

    pub(super) fn holds(&self, condition: &Condition, live: Option<&Header>) -> bool {
        holds(condition, live, |hash| self.json.get(hash))
    }

    /// Whether a record was live when the attempt was decided, if that is certain.
    pub(super) fn lived(&self, attempt: &Attempt, record: Option<&Header>) -> Option<bool> {
        self.lived_since(attempt.asked.slot, attempt.began, record)
    }

    /// Whether a record was live on a node, if that hasn't changed `since`.
    fn lived_since(&self, slot: usize, since: Instant, record: Option<&Header>) -> Option<bool> {
        let Some(value) = record.filter(|it| it.content != Content::Tombstone) else {
            return Some(false);
        };
        let (least, most) = self.clocks[slot].range(since);
        if value.expires_at.is_some() && !(is_plausible(least) && is_plausible(most)) {
            return None;
        }
        let lives = |now| value.expires_at.is_none_or(|end| end > now);
        (lives(least) == lives(most)).then(|| lives(most))
    }

    /// Infers a key's state at decision time from the `before` and `after` snapshots.
    pub(super) fn state(&self, attempt: &Attempt, key: &Key, after: &Held) -> Option<State> {
        // A retry's response may date from the first attempt.
        if attempt.was_repeated {
            return None;
        }
        let (before, after) = (attempt.before.get(key)?, after.get(key)?);
        let record = if before == after && !self.fell(attempt.asked.slot, key, attempt.began) {
            before.as_ref()
        } else {
            self.replaced(after.as_ref().filter(|own| attempt.pieces.get(key) == Some(own))?)
        };
        Some(State { record: record.cloned(), lived: self.lived(attempt, record) })
    }

    /// Checks that a value that was read came from a client and was not stale.
    pub(super) fn check_fresh(&mut self, attempt: &Attempt, key: &Key, read: &Header) {
        self.attribute(key, read);
        let before = attempt.before.get(key).and_then(Option::as_ref);
        if before.is_some_and(|before| before.version > read.version)
            && !self.fell(attempt.asked.slot, key, attempt.began)
        {
            let what = format!("a request read {}, which was gone by then", described(read));
            self.violated(Some(key), &what);
        }
    }

    /// Checks a request that the node rejected.
    pub(super) fn refused(&mut self, number: u64, refusal: &WriteError, after: &Held) {
        let Some(mut attempt) = self.attempts.get(&number).cloned() else { return };
        // A rejected request writes nothing, so any records attributed to it belong to another.
        attempt.pieces.clear();
        let key = attempt.request.keys().pop_first();
        match (&attempt.request, refusal) {
            (Request::Write(write), WriteError::PreconditionFailed { current }) => {
                self.check_refusal(&attempt, write, current.as_deref(), after);
            }
            (Request::Write(write), WriteError::NotFound) if needs_value(write) => {
                self.check_nothing(&attempt, write, after);
            }
            (Request::Txn(txn), WriteError::ContentTooLarge)
                if txn.content_bytes_max < READ_BYTES_MAX => {}
            (_, WriteError::AlreadyStored(_)) if self.was_stored(attempt.sent_uuid) => {
                self.tally.already_stored += 1;
            }
            (_, refusal) if says_nothing(refusal) => {}
            _ => self.violated(key.as_ref(), &format!("the request was refused with {refusal:?}")),
        }
        let text = format!("node {} refused a request: {refusal}", attempt.asked.slot);
        self.timeline.add(key.as_ref(), text);
        self.leave(number, !says_nothing(refusal));
    }

    fn was_stored(&self, uuid: Option<Uuid>) -> bool {
        self.writes.keys().any(|(_, version, _)| Some(version.uuid) == uuid)
    }

    /// Records that one waiting client was rejected. If it was the last one, the request was never
    /// accepted, unless an earlier attempt has an unknown outcome.
    fn leave(&mut self, number: u64, is_decided: bool) {
        let Some(attempt) = self.attempts.get_mut(&number) else { return };
        attempt.waiting = attempt.waiting.saturating_sub(1);
        let may_have_been = attempt.is_unknown && !is_decided;
        if may_have_been {
            self.retries.is_unheard(number);
            return;
        }
        if attempt.waiting > 0 || attempt.branch.is_some() {
            return;
        }
        let attempt = attempt.clone();
        if self.took_place_before(&attempt) {
            let key = attempt.request.keys().pop_first();
            self.violated(key.as_ref(), "a retry of a request that took place was refused");
        }
        self.settle(number, &[]);
        self.close(number);
    }

    /// Returns whether this request id is known to have been committed to this disk, in which case
    /// the node must remember it.
    fn took_place_before(&self, attempt: &Attempt) -> bool {
        let is_its_own = |uuid| !self.retries.is_shared(uuid);
        attempt.request.uuid().is_some_and(is_its_own)
            && !attempt.pieces.is_empty()
            && self.rules.remembers
            && attempt.disk == self.disk(attempt.asked.slot)
    }

    fn check_refusal(
        &mut self,
        attempt: &Attempt,
        write: &Write,
        current: Option<&Entry>,
        after: &Held,
    ) {
        let (key, slot) = (&write.key, attempt.asked.slot);
        let Some(entry) = current else {
            self.check_nothing(attempt, write, after);
            if write.conditions.iter().all(|condition| self.holds(condition, None)) {
                self.violated(
                    Some(key),
                    "a swap that expects no value was refused without a value",
                );
            }
            return;
        };
        let header = &entry.header;
        self.check_fresh(attempt, key, header);
        self.check_entry(attempt, key, entry);
        let is_due = write.conditions.iter().any(|it| !self.holds(it, Some(header)));
        if !self.may_refuse(attempt, &write.conditions, key, Some(header), is_due) {
            let what = format!("node {slot} refused a request whose expectation held");
            self.violated(Some(key), &what);
        }
    }

    /// Whether the node may say that these conditions fail, which `is_due` unless they hold.
    pub(super) fn may_refuse(
        &self,
        attempt: &Attempt,
        conditions: &[Condition],
        key: &Key,
        live: Option<&Header>,
        is_due: bool,
    ) -> bool {
        let is_by_time = |it: &Condition| matches!(it, Condition::Expect(Expected::Timestamp(_)));
        let is_by_time = conditions.iter().any(is_by_time);
        let is_twin = |live: &Header| {
            let mut held = self.steps(attempt.asked.slot, key).iter().filter_map(|it| it.holds);
            held.any(|(_, it, _)| it.timestamp == live.version.timestamp && it != live.version)
        };
        let exemptions =
            [(Exemption::EqualTimestamps, is_by_time && !is_due && live.is_some_and(is_twin))];
        judge("an expectation is refused although it holds", is_due, exemptions).is_ok()
    }

    /// Checks that a returned entry was live at decision time.
    pub(super) fn check_entry(&self, attempt: &Attempt, key: &Key, entry: &Entry) {
        if self.lived(attempt, Some(&entry.header)) == Some(false) {
            self.violated(Some(key), &format!("{} was dead by then", described(&entry.header)));
        }
        if let (Content::Value { size, hash, .. }, Some(body)) =
            (&entry.header.content, &entry.body)
            && (*size != body.len() as u64 || blake3::hash(body).as_bytes() != hash)
        {
            self.violated(Some(key), "an answer has other bytes than its header names");
        }
    }

    /// Checks the node's claim that the key had no live value.
    fn check_nothing(&mut self, attempt: &Attempt, write: &Write, after: &Held) {
        let state = self.state(attempt, &write.key, after);
        if state.is_some_and(|state| state.lived == Some(true)) {
            self.violated(Some(&write.key), "a live value was treated as absent");
        }
    }
}
