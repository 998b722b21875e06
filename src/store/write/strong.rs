//! The store's part in a strong write. [`Store::decide_strong`] applies requests to a register's
//! state with the same [`decide`] as for any other key. Once a majority has accepted that state,
//! [`Store::publish`] merges it into this node's copy, and replication takes it from there.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::decide::{self, Budget, Stamp};
use super::merge::Via;
use crate::model::patch::Allowance;
use crate::model::{Content, Dot, Key, Receipt, Record, Timestamp, Version};
use crate::proto::context::Context;
use crate::proto::quorum::{Register, STATE_BYTES_MAX, STRONG_VALUE_BYTES_MAX, State};
use crate::proto::wire::record_bytes;
use crate::store::audit::Author;
use crate::store::families::feed::Cause;
use crate::store::families::records::NewValue;
use crate::store::families::requests::RequestId;
use crate::store::families::stored::{Body, Marks, Stored};
use crate::store::{
    Causal, Change, Lifetime, Shared, StorageError, Store, Write, WriteError, Written,
};

/// How much JSON one patch may scan. Its register waits meanwhile.
const PATCH_WORK_BYTES: usize = 64 << 20;
/// An attempt leaves further requests to the next one once it has written this much.
const ATTEMPT_BYTES_MAX: usize = 4 << 20;

/// A client's write to a strong key.
#[derive(Debug)]
pub struct StrongWrite {
    write: Write,
    id: Option<RequestId>,
    author: Option<Arc<Author>>,
}

impl StrongWrite {
    /// `author` is for the audit log.
    #[must_use]
    pub fn new(write: Write, author: Option<Arc<Author>>) -> Self {
        Self { id: RequestId::of_write(&write), write, author }
    }

    /// The register that decides it.
    #[must_use]
    pub fn register(&self) -> Register {
        Register::of(&self.write.key)
    }

    /// Whether it gives the value a time to live.
    #[must_use]
    pub fn sets_lifetime(&self) -> bool {
        let lifetime = match &self.write.change {
            Change::Put { lifetime, .. } | Change::Touch(lifetime) => *lifetime,
            Change::Patch(change) => change.lifetime,
            Change::Delete => Lifetime::Unbounded,
        };
        matches!(lifetime, Lifetime::For(_))
    }

    /// Whether deciding it may take long, even in a small register.
    #[must_use]
    pub fn is_patch(&self) -> bool {
        matches!(self.write.change, Change::Patch(_))
    }
}

/// The present by the voters' clocks. Each bound errs on the side of a longer lifetime.
#[derive(Clone, Copy, Debug)]
pub struct VoterTime {
    /// Values have expired if they ended by this time.
    pub earliest: Timestamp,
    /// New versions and lifetimes begin at this time.
    pub latest: Timestamp,
}

/// What one attempt has done to a state.
#[derive(Debug, Default)]
pub struct Decision {
    /// The result of each write in order. The last ones are missing if the attempt was full.
    pub results: Vec<Result<Receipt, WriteError>>,
    /// What to publish besides the state.
    pub made: Made,
}

/// The records that an attempt has made, including those that it has already replaced again.
#[derive(Debug, Default)]
pub struct Made {
    records: Vec<(Key, Record)>,
    audited: Vec<(Option<Arc<Author>>, &'static str, Key, Version)>,
}

impl Made {
    /// Whether the attempt has changed no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }
}

/// A state that is being changed.
struct Attempt<'a> {
    shared: &'a Shared,
    state: &'a mut State,
    time: VoterTime,
    made: Made,
}

impl Store {
    /// Applies `writes` to the state of `register`. Nothing is stored.
    ///
    /// # Errors
    /// Fails if the register is new and this node's copy cannot be read.
    pub fn decide_strong(
        &self,
        register: Register,
        state: &mut State,
        writes: &[Arc<StrongWrite>],
        time: VoterTime,
    ) -> Result<Decision, StorageError> {
        state.records.retain(|_, record| record.header.content != Content::Tombstone);
        let mut attempt = Attempt { shared: &self.shared, state, time, made: Made::default() };
        if attempt.state.last.is_none() {
            attempt.start_from_copy(register)?;
        }
        attempt.delete_expired();
        let mut results = Vec::new();
        let mut bytes = 0;
        for write in writes {
            let made_before = attempt.made.records.len();
            results.push(attempt.write(write));
            let made = attempt.made.records.iter().skip(made_before);
            bytes += made.map(|(_, record)| record.body.len()).sum::<usize>();
            if bytes >= ATTEMPT_BYTES_MAX {
                break;
            }
        }
        Ok(Decision { results, made: attempt.made })
    }

    /// Brings this node's copy up to a `state` that a majority has accepted. That is a whole session
    /// with the register, so a late call revives nothing.
    ///
    /// # Errors
    /// Fails on shutdown, low disk space or a storage error.
    pub async fn publish(
        &self,
        register: Register,
        state: Arc<State>,
        made: Made,
    ) -> Result<(), WriteError> {
        let published = self.run(Some("publish"), move |group| {
            for (author, kind, key, version) in made.audited {
                group.author = author;
                group.audit(kind, &key, version);
            }
            // Publishing raises *high*, after which the writes of a fast clock would keep their dates.
            while group.is_confirmed && group.has_misdated() {
                if group.restamp_misdated()? {
                    break;
                }
            }
            let mut records = made.records;
            let is_news = |record: &Record| !group.has_seen(record.header.dot);
            let others = state.records.iter().filter(|(_, record)| is_news(record));
            records.extend(others.map(|(key, record)| (key.clone(), record.clone())));
            let applied = group.merge(records, Vec::new(), &Via::Quorum)?;
            if !applied.is_complete() {
                return Ok(applied);
            }
            // The state no longer has the tombstones of earlier attempts.
            for key in group.shared.strong_keys.of(register) {
                if !state.records.contains_key(&key)
                    && let Some(old) = group.current(&key)?
                    && old.header.content != Content::Tombstone
                    && old.header.version.timestamp <= state.latest
                {
                    if is_oversized(&old.header.content) {
                        group.report(&key, &old, None, Causal::LetGo);
                    }
                    if old.is_live(group.now) {
                        group.announce(&key, &old.header, Cause::LetGo);
                    }
                    group.remove(&key, &old);
                }
            }
            let unseen = Context::from_iter(state.writes()).without(&group.context);
            group.pending.seen.unite(&unseen);
            Ok(applied)
        });
        published.await?.require_all().map(drop)
    }
}

/// Only a value from before the prefix became strong can be too large.
fn is_oversized(content: &Content) -> bool {
    content.size() > STRONG_VALUE_BYTES_MAX as u64
}

impl Attempt<'_> {
    /// Starts a register with the values that this node's copy has for it. That is how strong keys
    /// continue after a recovery, or in a new cluster.
    fn start_from_copy(&mut self, register: Register) -> Result<(), StorageError> {
        // Dot 1 names no record. It makes the start itself something to publish.
        self.state.last = Some(Dot::new(self.shared.clock.actor(self.shared.opened_at), 1));
        self.state.latest = self.time.latest;
        for key in self.shared.strong_keys.of(register) {
            let Some((old, body)) = self.shared.whole(&key)? else { continue };
            if old.header.content == Content::Tombstone || is_oversized(&old.header.content) {
                continue;
            }
            self.state.latest = self.state.latest.max(old.header.version.timestamp);
            let stamp = self.stamp(Some(old.header.version.uuid));
            let mut header =
                stamp.header(Some(&old), old.header.content.clone(), old.header.expires_at);
            header.parent = old.header.parent;
            self.store(key, Record { header, body });
        }
        Ok(())
    }

    /// Expiry is a delete, or a proposer with a slower clock would revive the value.
    fn delete_expired(&mut self) {
        let expired: Vec<_> = self.state.expired(self.time.earliest).cloned().collect();
        for key in expired {
            let old = self.current(&key);
            let header = self.stamp(None).header(old.as_ref(), Content::Tombstone, None);
            self.store(key, Record { header, body: Bytes::new() });
        }
    }

    fn write(&mut self, request: &StrongWrite) -> Result<Receipt, WriteError> {
        let StrongWrite { write, id, author } = request;
        let key = &write.key;
        if let Some(id) = id
            && let Some((receipt, is_same)) = self.state.recall(key, id.uuid, &id.fingerprint)
        {
            return if is_same { Ok(receipt.clone()) } else { Err(WriteError::OtherRequest) };
        }
        self.shared.admit(self.shared.bookkeeping().mode, [&write.change])?;
        let current = self.current(key);
        // A swap could not tell two versions with the same uuid apart.
        if let Some(uuid) = write.uuid
            && (write.conditions.iter().any(|condition| condition.expects(uuid))
                || current.as_ref().is_some_and(|old| {
                    old.header.version.uuid == uuid || old.header.parent == Some(uuid)
                }))
        {
            return Err(WriteError::OtherRequest);
        }
        let old = self.state.value(key).cloned();
        let record = self.decide(current.as_ref(), old.as_ref(), write)?;
        let growth = match &old {
            Some(old) => record.body.len().saturating_sub(old.body.len()),
            None => record_bytes(key.as_bytes().len(), record.body.len() as u64),
        };
        if growth > 0 && self.state.bytes() + growth > STATE_BYTES_MAX {
            return Err(WriteError::RegisterFull);
        }
        let receipt = Receipt::from(Written {
            header: record.header.clone(),
            previous: old.map(|old| (old.header.version.uuid, old.header.version.timestamp)),
            patched: request.is_patch().then(|| record.body.clone()),
        });
        if let Some(id) = id {
            self.state.remember(key, &id.fingerprint, receipt.clone());
        }
        self.made.audited.push((author.clone(), write.kind(), key.clone(), record.header.version));
        self.store(key.clone(), record);
        Ok(receipt)
    }

    /// Calls [`decide::decide`]. `current` is the key's record, and `old` its value.
    fn decide(
        &self,
        current: Option<&Stored>,
        old: Option<&Record>,
        write: &Write,
    ) -> Result<Record, WriteError> {
        let mut write = write.clone();
        if let Change::Patch(change) = &mut write.change {
            change.value_bytes_max = change.value_bytes_max.min(STRONG_VALUE_BYTES_MAX);
            let mut allowance = Allowance { work_bytes: PATCH_WORK_BYTES, ..change.allowance() };
            let value = old.map(|old| (&old.header.content, &*old.body));
            let result = decide::patched(&change.patch, value, &mut allowance);
            change.prepared = Some((old.map(|old| old.header.hash()), result));
        }
        let old_body = old.map(|old| old.body.clone());
        let budget = &mut Budget::new(usize::MAX, None);
        match decide::decide(current, &write, &self.stamp(write.uuid), budget) {
            Ok(Some(draft)) => {
                let body = match draft.value {
                    NewValue::Bytes(body) => body,
                    NewValue::Touched | NewValue::Restamped => old_body.unwrap_or_default(),
                };
                Ok(Record { header: draft.header, body })
            }
            Ok(None) => unreachable!("the value of a strong key is always at hand"),
            Err(mut rejection) => {
                if let Some(entry) = rejection.current_to_fill() {
                    entry.body = old_body;
                }
                Err(rejection)
            }
        }
    }

    fn current(&self, key: &Key) -> Option<Stored> {
        let Record { header, body } = self.state.records.get(key)?.clone();
        Some(Stored::new(header, Body::Inline(body)))
    }

    fn stamp(&self, uuid: Option<Uuid>) -> Stamp {
        Stamp {
            now: self.time.earliest,
            write_time: self.time.latest,
            uptime: self.shared.uptime(),
            high: self.state.latest,
            clock_drift_max: self.shared.settings.clock_drift_max,
            may_share: true,
            is_behind: false,
            identity: self.shared.identity,
            dot: self.state.last.map_or_else(|| unreachable!("it has been started"), Dot::next),
            uuid: uuid.unwrap_or_else(|| self.shared.clock.uuid()),
            marks: Marks::default(),
        }
    }

    fn store(&mut self, key: Key, record: Record) {
        self.state.last = Some(record.header.dot);
        self.state.latest = record.header.version.timestamp;
        self.made.records.push((key.clone(), record.clone()));
        self.state.records.insert(key, record);
    }
}
