//! Applies batches to the state of a register, with the same [`decide`] as for any other key.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use uuid::{Builder, Uuid};

use super::request::{Answer, StrongBatch, StrongRequest, Task, Verdict};
use super::state::{DedupEntry, RegisterState, RememberedVerdict, size};
use crate::batch::Stamp;
use crate::clocks::VoterTime;
use crate::engine::StorageError;
use crate::format::{Body, Draft, LocalFlags, NewValue, Stored};
use crate::shared::Shared;
use crate::state::Identity;
use crate::types::{
    CURRENT_BYTES_MAX, Change, OperationResult, RequestId, RetryCheck, Txn, TxnDone, Write,
    WriteError, replay,
};
use crate::write::decide::{self, Evaluation, InspectionLimit};
use crate::write::txn::{self, Drafted, Keys};
use kvs_core::model::patch::Allowance;
use kvs_core::model::{
    Condition, Content, Dot, Header, Key, NodeId, Receipt, Record, Timestamp, Version,
};
use kvs_core::proto::quorum::{Register, STRONG_VALUE_BYTES_MAX, VoterConfig};

/// No write may grow the values of a register beyond this size.
const REGISTER_BYTES_MAX: u64 = 2 << 20;
/// Small values outside groups may use this much more, so that large neighbours cannot block a lock.
const RESERVE_BYTES: u64 = 512 << 10;
/// The size of a small value, and of the values that a remembered response may contain.
const SMALL_BYTES_MAX: usize = 1 << 10;
/// The same for a remembered refusal. A busy key has many, which must not crowd out the writes.
const REFUSED_BYTES_MAX: usize = 64;
/// How many keys the error for a full register names.
const LARGEST_NAMED: usize = 5;
/// How much JSON one request's patches may scan. Its register waits meanwhile.
const PATCH_WORK_BYTES: usize = 64 << 20;
/// A batch leaves further writes to the next one once its dedup entry has this size. The last of
/// them can add a whole value, and a state with the dedup entries of ten voters has to fit in a
/// frame.
const DEDUP_BYTES_MAX: usize = 128 << 10;
/// An attempt leaves further reads, or writes, to the next one once their answers have this size.
const ATTEMPT_BYTES_MAX: usize = 2 << 20;

/// The records that an attempt has made, including those that it has already replaced again.
#[derive(Debug, Default)]
pub struct NewRecords {
    pub(super) records: Vec<(Key, Record)>,
    /// The indexes of those that replace an orphan.
    pub(super) corrections: Vec<usize>,
}

/// A state that is being changed.
pub(crate) struct RegisterAttempt<'a> {
    shared: &'a Shared,
    config: &'a VoterConfig,
    register: Register,
    time: VoterTime,
    pub state: RegisterState<'a>,
    pub made: NewRecords,
    read_bytes: usize,
    written_bytes: usize,
}

/// A write that has been decided but not stored: the key, its old value and its new record.
type StrongDraft = (Key, Option<Record>, Record);

fn stored(Record { header, body }: &Record) -> Stored {
    Stored::new(header.clone(), Body::Inline(body.clone()))
}

/// Returns a verdict without the values that are too large to keep.
fn without_large_values(verdict: &Verdict) -> Verdict {
    let mut verdict = verdict.clone();
    match &mut verdict {
        Verdict::Written(receipt) => drop(receipt.patched.take_if(|it| it.len() > SMALL_BYTES_MAX)),
        Verdict::Ran(done) if done.content_bytes() > SMALL_BYTES_MAX => {
            for entry in done.results.iter_mut().filter_map(OperationResult::entry_mut) {
                entry.body = None;
            }
        }
        _ => {}
    }
    if let Some(Some(current)) = verdict.failed_on() {
        current.body.take_if(|it| it.len() > REFUSED_BYTES_MAX);
    }
    verdict
}

/// Returns what a [`DedupEntry`] keeps of an answer. What has left no trace can simply be decided
/// again.
fn kept_for_dedup(task: &Task, answer: &Answer) -> Option<(Verdict, Option<Version>)> {
    let is_kept = match answer.verdict {
        Verdict::Written(_) | Verdict::Ran(_) => true,
        Verdict::Refused(..) => task.has_uuid() && answer.verdict.is_final(),
        Verdict::Values(_) | Verdict::Done => false,
    };
    is_kept.then(|| (answer.verdict.clone(), answer.version))
}

impl<'a> RegisterAttempt<'a> {
    pub(crate) fn new(
        shared: &'a Shared,
        config: &'a VoterConfig,
        register: Register,
        mut state: RegisterState<'a>,
        time: VoterTime,
    ) -> Result<Self, StorageError> {
        state.head.latest = state.head.latest.max(config.floor);
        state.head.forgotten = state.head.forgotten.max(config.recovered_at.unwrap_or_default());
        state.check_head()?;
        let made = NewRecords::default();
        Ok(Self { shared, config, register, time, state, made, read_bytes: 0, written_bytes: 0 })
    }

    /// Removes what has had its time. Expiry is a delete, or a proposer with a slower clock would
    /// revive the value.
    pub(crate) fn sweep(&mut self) -> Result<(), StorageError> {
        let now = self.time.earliest;
        if self.state.head.ends.is_some_and(|ends| ends <= now) {
            let rules = self.shared.clocks.rules;
            let values = self.state.values("")?.into_iter();
            let (over, live): (Vec<_>, Vec<_>) =
                values.partition(|(_, it)| self.time.has_expired(&it.header, rules));
            self.state.head.ends = live.iter().filter_map(|(_, it)| it.header.expires_at).min();
            for (key, old) in &over {
                self.rewrite(key, Some(old), None);
            }
        }
        if RegisterState::is_forgetting_due(&self.state.head, now) {
            self.state.forget_old_uuids(now)?;
        }
        Ok(())
    }

    /// Writes `value` again as a new version with the same uuid, or else a tombstone. `old` is what
    /// the state has.
    pub(crate) fn rewrite(&mut self, key: &Key, old: Option<&Record>, value: Option<&Record>) {
        let stamp = self.stamp(value.map(|it| it.header.version.uuid), self.shared.identity.node);
        let replaced = value.or(old).map(stored);
        let mut record = Record {
            header: stamp.header(replaced.as_ref(), Content::Tombstone, None),
            body: Bytes::new(),
        };
        if let Some(Record { header, body }) = value {
            record.header.content = header.content.clone();
            record.header.expires_at = header.expires_at;
            record.header.parent = header.parent;
            record.header.origin = header.origin;
            record.body = body.clone();
        }
        record.header.version.timestamp = self.next_timestamp();
        self.store(vec![(key.clone(), old.cloned(), record)]);
    }

    /// Decides a batch. A request without an answer has had no effect, and no other copy of the batch
    /// can give it one once this attempt is chosen.
    pub(crate) fn run(&mut self, batch: &StrongBatch) -> Result<Vec<Option<Answer>>, StorageError> {
        let has_writes = batch.requests.iter().any(|request| request.task.is_write());
        let dedup = if has_writes { self.state.dedup(batch.voter)? } else { None };
        let mut answers = vec![None; batch.requests.len()];
        if let Some(dedup) = dedup.filter(|dedup| dedup.number >= batch.number) {
            // After a later batch, nobody is waiting for these answers.
            let results = if dedup.number == batch.number { dedup.results } else { Vec::new() };
            for (answer, result) in answers.iter_mut().zip(results) {
                *answer = result.map(|(verdict, version)| Answer { version, ..verdict.into() });
            }
            return Ok(answers);
        }
        let mut results = Vec::new();
        let mut dedup_bytes = 0;
        for (answer, request) in answers.iter_mut().zip(&batch.requests) {
            let has_room = if request.task.is_write() {
                self.written_bytes < ATTEMPT_BYTES_MAX && dedup_bytes < DEDUP_BYTES_MAX
            } else {
                self.read_bytes < ATTEMPT_BYTES_MAX
            };
            if has_room {
                *answer = Some(self.answer(request)?);
            }
            let result = answer.as_ref().and_then(|it| kept_for_dedup(&request.task, it));
            dedup_bytes += result.as_ref().map_or(0, |(verdict, _)| verdict.size());
            results.push(result);
        }
        if has_writes {
            // Even a batch that was refused leaves its dedup entry, or a slower copy could still
            // succeed.
            let dedup = DedupEntry { number: batch.number, results };
            self.state.set_dedup(batch.voter, &dedup);
        }
        Ok(answers)
    }

    fn answer(&mut self, request: &StrongRequest) -> Result<Answer, StorageError> {
        let made_before = self.made.records.len();
        let verdict =
            self.decide(request).or_else(Verdict::of_error).map_err(|error| match error {
                WriteError::Failed(error) => error,
                error => StorageError::damaged("a strong request", error.to_string()),
            })?;
        let records = self.made.records.get(made_before..).unwrap_or_default().to_vec();
        let bytes =
            if request.task.is_write() { &mut self.written_bytes } else { &mut self.read_bytes };
        *bytes += verdict.size() + records.iter().map(|(_, it)| it.body.len()).sum::<usize>();
        Ok(Answer { verdict, version: records.first().map(|(_, it)| it.header.version), records })
    }

    fn decide(&mut self, request: &StrongRequest) -> Result<Verdict, WriteError> {
        match &request.task {
            Task::Read(selection) => return Ok(Verdict::Values(self.state.select(selection)?)),
            Task::Write(write) => {
                let id = RequestId::of_write(write);
                return self
                    .decide_once(request, id, Some(&write.key), |it| it.write(request, write));
            }
            Task::Txn(txn) => {
                let id = RequestId::of_txn(txn);
                return self.decide_once(request, id, None, |it| it.txn(request, txn));
            }
            Task::Settle => {}
            Task::Correct(key, orphan) => self.replace_orphan(key, *orphan)?,
            Task::Elect(current, next) => {
                let chosen = self.state.next_config()?;
                let is_decided = chosen.is_some_and(|chosen| chosen.epoch > self.config.epoch);
                if self.register == Register::CONFIG && *current == self.config.id() && !is_decided
                {
                    self.state.set_next_config(next);
                }
            }
        }
        Ok(Verdict::Done)
    }

    /// Calls `decide`, unless the request is a retry.
    fn decide_once(
        &mut self,
        request: &StrongRequest,
        id: Option<RequestId>,
        key: Option<&Key>,
        decide: impl FnOnce(&mut Self) -> Result<Verdict, WriteError>,
    ) -> Result<Verdict, WriteError> {
        let first = match &id {
            Some(id) => {
                self.state.recall(id.uuid, key)?.map(|first| (first.request, first.verdict))
            }
            None => None,
        };
        let date = id.as_ref().and_then(RequestId::date);
        let checked = replay::check_retry(id.as_ref(), first, || {
            if id.is_some() {
                self.check_uuid_date(date)?;
            }
            if request.is_admitted { Ok(()) } else { Err(WriteError::ReadOnly) }
        });
        if let RetryCheck::Retry(verdict) = checked? {
            return Ok(self.restore_values(&request.task, verdict)?);
        }
        let mut verdict = decide(self).or_else(Verdict::of_error)?;
        if request.is_waiting
            && let Some(current) = verdict.failed_on()
        {
            return Err(WriteError::NotYet(current.take().map(|it| Box::new(it.header))));
        }
        if let Some(RequestId { uuid, fingerprint, .. }) = id
            && verdict.is_final()
        {
            let response = RememberedVerdict {
                date: date.unwrap_or_default().max(self.time.latest),
                uuid_date: date,
                request: fingerprint.first_chunk().copied().unwrap_or_default(),
                verdict: without_large_values(&verdict),
            };
            self.state.remember(uuid, key, &response);
        }
        Ok(verdict)
    }

    /// Rejects an unknown uuid that the register may have forgotten, or could not afford to forget.
    fn check_uuid_date(&mut self, date: Option<Timestamp>) -> Result<(), WriteError> {
        let limit = self.shared.clocks.rules.fastest(self.time.latest);
        let forgotten = &mut self.state.head.forgotten;
        if *forgotten > limit {
            // The clocks were ahead. Every uuid would be turned away until they have caught up.
            *forgotten = self.time.earliest;
        }
        let fresh = || {
            let millis = self.time.latest.max(*forgotten).micros() / 1000 + 1;
            Builder::from_unix_timestamp_millis(millis, &self.shared.clock.random()).into_uuid()
        };
        if date.is_some_and(|date| date <= *forgotten) {
            return Err(WriteError::UuidForgotten(Some(fresh())));
        }
        // Forgetting it would turn away every uuid up to its date.
        if date > Some(limit) {
            return Err(WriteError::UuidAhead(fresh()));
        }
        Ok(())
    }

    /// Puts back the values that [`without_large_values`] has removed, if the state still has them.
    fn restore_values(&self, task: &Task, mut verdict: Verdict) -> Result<Verdict, StorageError> {
        match (task, &mut verdict) {
            (
                Task::Write(Write { key, change: Change::Patch(_), .. }),
                Verdict::Written(receipt),
            ) if receipt.patched.is_none() => {
                receipt.patched = self.body_of(key, receipt.uuid)?;
            }
            (Task::Txn(txn), Verdict::Ran(done)) => {
                let operations = txn.branch(&done.failed);
                for (operation, result) in operations.iter().zip(&mut done.results) {
                    if let Some(entry) = result.entry_mut().filter(|entry| entry.body.is_none()) {
                        entry.body = self.body_of(operation.key(), entry.header.version.uuid)?;
                    }
                }
            }
            (Task::Write(Write { key, .. }), Verdict::Refused(..)) => {
                self.restore_refused_value(key, &mut verdict)?;
            }
            (_, Verdict::Refused(Some((_, key)), _)) => {
                self.restore_refused_value(&key.clone(), &mut verdict)?;
            }
            _ => {}
        }
        Ok(verdict)
    }

    fn restore_refused_value(&self, key: &Key, verdict: &mut Verdict) -> Result<(), StorageError> {
        if let Some(Some(current)) = verdict.failed_on()
            && current.body.is_none()
            && current.header.content.size() <= CURRENT_BYTES_MAX
        {
            current.body = self.body_of(key, current.header.version.uuid)?;
        }
        Ok(())
    }

    fn body_of(&self, key: &Key, uuid: Uuid) -> Result<Option<Bytes>, StorageError> {
        let value = self.state.value(key)?.filter(|it| it.header.version.uuid == uuid);
        Ok(value.map(|it| it.body))
    }

    fn replace_orphan(&mut self, key: &Key, orphan: Timestamp) -> Result<(), WriteError> {
        let value = self.load(key, None)?;
        // A later version replaces the orphan without any help.
        if value.as_ref().is_none_or(|it| it.header.version.timestamp <= orphan) {
            self.state.head.latest = self.state.head.latest.max(orphan);
            self.state.check_head()?;
            self.made.corrections.push(self.made.records.len());
            self.rewrite(key, value.as_ref(), value.as_ref());
        }
        Ok(())
    }

    /// Returns the value of a key that a request with this `uuid` is about to use.
    fn load(&self, key: &Key, uuid: Option<Uuid>) -> Result<Option<Record>, WriteError> {
        if !key.is_strong() || self.config.register(key) != self.register {
            return Err(WriteError::StrongKey);
        }
        let value = self.state.value(key)?;
        // A swap could not tell two versions with the same uuid apart.
        if let Some(uuid) = uuid
            && let Some(Record { header, .. }) = &value
            && (header.version.uuid == uuid || header.parent == Some(uuid))
        {
            return Err(WriteError::UuidForgotten(None));
        }
        Ok(value)
    }

    fn write(&mut self, request: &StrongRequest, write: &Write) -> Result<Verdict, WriteError> {
        let old = self.load(&write.key, write.uuid)?;
        let stamp = self.stamp(write.uuid, request.origin);
        let mut work_bytes = PATCH_WORK_BYTES;
        let record = self.draft(old.as_ref(), write.clone(), &stamp, &mut work_bytes)?;
        let patched = match write.change {
            Change::Patch(_) => Some(record.body.clone()),
            _ => None,
        };
        let receipt = Receipt::new(&record.header, old.as_ref().map(|old| &old.header), patched);
        let drafts = vec![(write.key.clone(), old, record)];
        self.check_room(&drafts)?;
        self.store(drafts);
        Ok(Verdict::Written(receipt))
    }

    fn txn(&mut self, request: &StrongRequest, txn: &Txn) -> Result<Verdict, WriteError> {
        let budget = InspectionLimit::new(self.shared.settings.compared_bytes_max, None);
        let mut keys =
            StrongKeys { attempt: self, uuid: txn.uuid, budget, work_bytes: PATCH_WORK_BYTES };
        let failed =
            txn::compare(&mut keys, txn)?.unwrap_or_else(|| unreachable!("none is unknown"));
        if request.is_waiting && !failed.is_empty() {
            return Err(WriteError::NotYet(None));
        }
        let stamp = self.stamp(txn.uuid, request.origin);
        let bytes_max = txn.content_bytes_max.min(STRONG_VALUE_BYTES_MAX);
        let (results, writes) = txn::run(&mut keys, txn.branch(&failed), stamp, bytes_max)?;
        let drafts = writes.into_iter().map(|Drafted { key, old, draft, .. }| {
            let NewValue::Bytes(body) = draft.value else { unreachable!("it has its value") };
            (key, old, Record { header: draft.header, body })
        });
        let drafts: Vec<_> = drafts.collect();
        self.check_room(&drafts)?;
        self.store(drafts);
        Ok(Verdict::Ran(TxnDone { failed, results }))
    }

    /// Calls [`decide::decide`] for a key that has the value `old`.
    fn draft(
        &self,
        old: Option<&Record>,
        mut write: Write,
        stamp: &Stamp,
        work_bytes: &mut usize,
    ) -> Result<Record, WriteError> {
        if let Change::Patch(change) = &mut write.change {
            change.value_bytes_max = change.value_bytes_max.min(STRONG_VALUE_BYTES_MAX);
            let mut allowance = Allowance { work_bytes: *work_bytes, ..change.allowance() };
            let value = old.map(|old| (&old.header.content, &*old.body));
            let result = decide::patched(&change.patch, value, &mut allowance);
            change.prepared = Some((old.map(|old| old.header.hash()), result));
            *work_bytes = allowance.work_bytes;
        }
        let old_body = old.map(|old| old.body.clone());
        let budget = &mut InspectionLimit::new(usize::MAX, None);
        let draft = match decide::decide(old.map(stored).as_ref(), &write, stamp, budget) {
            Ok(Some(draft)) => draft,
            Ok(None) => unreachable!("the value of a strong key is always at hand"),
            Err(mut rejection) => {
                if let Some(entry) = rejection.current_to_fill() {
                    entry.body = old_body;
                }
                return Err(rejection);
            }
        };
        let body = match draft.value {
            NewValue::Bytes(body) => body,
            NewValue::Touched | NewValue::Restamped => old_body.unwrap_or_default(),
        };
        let mut record = Record { header: draft.header, body };
        record.header.version.timestamp = self.next_timestamp();
        // The request may have come from another node.
        if record.body.len() > STRONG_VALUE_BYTES_MAX || !record.is_intact() {
            return Err(WriteError::ValueTooLarge(STRONG_VALUE_BYTES_MAX));
        }
        Ok(record)
    }

    fn check_room(&self, drafts: &[StrongDraft]) -> Result<(), WriteError> {
        let added: u64 = drafts.iter().map(|(key, _, new)| size(key, new)).sum();
        let freed = drafts.iter().filter_map(|(key, old, _)| Some(size(key, old.as_ref()?))).sum();
        // A client could fill the reserve of a group's register, because it can aim at that.
        let is_small = |(key, _, new): &StrongDraft| {
            key.group().is_none() && new.body.len() <= SMALL_BYTES_MAX
        };
        let reserve = if drafts.iter().all(is_small) { RESERVE_BYTES } else { 0 };
        let growth = added.saturating_sub(freed);
        if growth == 0
            || self.state.head.bytes.saturating_add(growth) <= REGISTER_BYTES_MAX + reserve
        {
            return Ok(());
        }
        let values = self.state.values("")?.into_iter();
        let by_size: BTreeSet<_> = values.map(|(key, it)| (it.body.len(), key)).collect();
        let largest = by_size.into_iter().rev().take(LARGEST_NAMED).map(|(_, key)| key);
        Err(WriteError::RegisterFull(largest.collect()))
    }

    fn next_timestamp(&self) -> Timestamp {
        self.time.timestamp.max(self.state.head.latest.next())
    }

    fn stamp(&self, uuid: Option<Uuid>, origin: NodeId) -> Stamp {
        let Shared { identity, clocks, clock, .. } = self.shared;
        let count = self.state.head.count();
        Stamp {
            // Whatever the sweep has left is live.
            now: self.time.jump.map_or(self.time.earliest, |jump| jump.expected),
            write_time: self.time.latest,
            uptime: Duration::ZERO,
            high_water: self.state.head.latest,
            rules: clocks.rules,
            may_share: true,
            is_behind: false,
            identity: Identity { node: origin, ..*identity },
            dot: Dot::new(self.config.actor(self.register), count + 1),
            uuid: uuid.unwrap_or_else(|| clock.uuid()),
            flags: LocalFlags::default(),
            has_siblings: false,
        }
    }

    fn store(&mut self, drafts: Vec<StrongDraft>) {
        for (key, old, record) in drafts {
            debug_assert_eq!(record.header.dot.counter.get(), self.state.head.count() + 1);
            self.state.write(&key, old.as_ref(), &record);
            self.made.records.push((key, record));
        }
    }
}

/// The keys of a register, as one transaction sees them.
struct StrongKeys<'r, 'a> {
    attempt: &'r RegisterAttempt<'a>,
    uuid: Option<Uuid>,
    budget: InspectionLimit<'static>,
    /// How much JSON its patches may still scan.
    work_bytes: usize,
}

impl Keys for StrongKeys<'_, '_> {
    type Record = Record;

    fn evaluate(&mut self, key: &Key, condition: &Condition) -> Result<Evaluation, WriteError> {
        let value = self.attempt.load(key, None)?.as_ref().map(stored);
        let evaluation = decide::evaluate(value.as_ref(), condition, &mut self.budget)?;
        // Nothing could evaluate it later.
        Ok((evaluation == Evaluation::Holds).into())
    }

    fn header(&mut self, key: &Key) -> Result<Option<Header>, WriteError> {
        Ok(self.attempt.load(key, None)?.map(|value| value.header))
    }

    fn value(&mut self, key: &Key) -> Result<Option<Bytes>, WriteError> {
        Ok(self.attempt.load(key, None)?.map(|value| value.body))
    }

    fn load(&mut self, key: &Key, _: &Change) -> Result<Option<Record>, WriteError> {
        self.attempt.load(key, self.uuid)
    }

    fn draft(
        &mut self,
        key: &Key,
        old: Option<&Record>,
        change: &Change,
        stamp: &Stamp,
    ) -> Result<Draft, WriteError> {
        let write =
            Write { key: key.clone(), change: change.clone(), conditions: Vec::new(), uuid: None };
        let Record { header, body } =
            self.attempt.draft(old, write, stamp, &mut self.work_bytes)?;
        Ok(Draft { header, value: NewValue::Bytes(body), flags: stamp.flags })
    }

    fn append(&mut self, _: &Key, _: &Change, _: &Stamp) -> Result<(Key, Draft), WriteError> {
        Err(WriteError::StrongKey)
    }
}
