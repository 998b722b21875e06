//! Consul's writes. A PUT or DELETE is a transaction of one verb.
//!
//! The verbs are evaluated against the current values of their keys. The result is then stored on
//! the condition that none of those keys has changed. If a key has changed, the verbs are evaluated
//! again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::item::{Item, StoredAs, expect_unchanged, name_of};
use super::locks::Locks;
use super::sessions::ConsulSessions;
use super::swap::SwapOutcome::{self, Again, Done};
use super::swap::until_swapped;
use super::{Consul, is_reserved};
use crate::ops::shared::access::{Caller, Right};
use crate::ops::shared::detached::run_to_completion;
use crate::ops::shared::error::Error;
use crate::ops::shared::memory::{self, CONTENT_FACTOR, Reserved};
use crate::ops::{BodyPermit, Consistency, Intent, Ops, WriteOptions};
use kvs_client::api::code::Code;
use kvs_core::model::{Key, shown};
use kvs_store::{Change, Entry, Lifetime, Operation, OperationResult, Txn, Write};

/// Indexes are timestamps. A Consul session is named by the text that the client sent.
pub(crate) enum Verb {
    /// With an index, only if the key has it. The index 0 stands for an absent key.
    Set {
        key: Key,
        value: Bytes,
        flags: u64,
        index: Option<u64>,
    },
    Lock {
        key: Key,
        value: Bytes,
        flags: u64,
        session: String,
    },
    Unlock {
        key: Key,
        value: Bytes,
        flags: u64,
        session: String,
    },
    Delete {
        key: Key,
        index: Option<u64>,
    },
    Get(Key),
    CheckIndex(Key, u64),
    CheckNotExists(Key),
    CheckSession(Key, String),
}

/// Why a verb failed, in Consul's words, which clients match.
pub(crate) enum VerbFailure {
    /// The key is not in the state that the verb requires.
    Conflict(String),
    /// The Consul session is not live.
    InvalidSession(String),
}

/// The results in order, or each failure with the index of its verb.
pub(crate) type VerbResults = Result<Reserved<Vec<Item>>, Vec<(usize, VerbFailure)>>;

impl Verb {
    pub(crate) fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Set { .. } | Self::Lock { .. } | Self::Unlock { .. } | Self::Delete { .. }
        )
    }

    pub(crate) fn key(&self) -> &Key {
        match self {
            Self::Set { key, .. }
            | Self::Lock { key, .. }
            | Self::Unlock { key, .. }
            | Self::Delete { key, .. }
            | Self::Get(key)
            | Self::CheckIndex(key, _)
            | Self::CheckNotExists(key)
            | Self::CheckSession(key, _) => key,
        }
    }
}

impl Consul<'_> {
    /// Fails if `verb` is certain to be rejected; see [`Ops::admit`].
    pub(crate) fn admit(self, caller: &Caller, verb: &Verb) -> Result<(), Error> {
        match verb {
            Verb::Set { key, index: None, .. } | Verb::Delete { key, index: None } => {
                self.ops.admit(caller, Intent::Write(key, &[]))
            }
            Verb::Lock { key, .. } | Verb::Unlock { key, .. } | Verb::CheckSession(key, _)
                if !key.is_strong() =>
            {
                Err(Error::bad(format!(
                    "locks only work under `strong/`, where the whole cluster decides; use the key \
                     `strong/{}`",
                    shown(name_of(key))
                )))
            }
            Verb::Set { key, .. }
            | Verb::Delete { key, .. }
            | Verb::Lock { key, .. }
            | Verb::Unlock { key, .. } => self.ops.admit(caller, Intent::Swap(key)),
            Verb::Get(key) => caller.check(key, Right::READ),
            Verb::CheckIndex(key, _) | Verb::CheckNotExists(key) | Verb::CheckSession(key, _) => {
                caller.check(key, Right::READ)?;
                caller.check_cas_enabled(true)
            }
        }
    }

    /// Runs the verbs atomically: on this node or, for one strong key or group, in the whole cluster.
    pub(crate) async fn txn(
        self,
        caller: &Caller,
        verbs: Vec<Verb>,
        body: BodyPermit,
    ) -> Result<VerbResults, Error> {
        let by = verbs.first().and_then(|verb| Consistency::of_writes(verb.key()));
        self.ops.check_serving_by(by)?;
        verbs.iter().try_for_each(|verb| self.admit(caller, verb))?;
        if let Some(strong) = verbs.iter().map(Verb::key).find(|key| key.is_strong())
            && !verbs.iter().map(Verb::key).all(|key| {
                key == strong || (strong.group().is_some() && key.group() == strong.group())
            })
        {
            return Err(Error::bad(
                "a transaction that names a key under `strong/` can name other keys only within one \
                 group, `strong/@NAME/`; send one request for each key",
            ));
        }
        let locks = verbs.iter().filter(|verb| matches!(verb, Verb::Lock { .. }));
        let locked: BTreeSet<_> = locks.map(Verb::key).cloned().collect();
        let ops = Arc::clone(self.ops);
        let caller = caller.admitted();
        let work = async move {
            let _body = body;
            until_swapped(&ops, || Plan::new(&ops, &caller).run(&verbs)).await
        };
        let results = run_to_completion(&self.ops.detached, work).await?;
        if results.is_ok() {
            for key in &locked {
                // The lock is stored, so an error must not claim that nothing was written.
                let waited = self.locks().await_lock_delay(key).await;
                waited.map_err(|error| Error::new(Code::OutcomeUnknown, error.detail))?;
            }
        }
        Ok(results)
    }
}

/// One attempt at a transaction. `None` stands for a key without a value.
struct Plan<'a> {
    ops: &'a Arc<Ops>,
    caller: &'a Caller,
    read: BTreeMap<Key, Option<Item>>,
    written: BTreeMap<Key, Option<Item>>,
    /// Each result, and whether it includes the value.
    results: Vec<(Item, bool)>,
}

impl<'a> Plan<'a> {
    fn new(ops: &'a Arc<Ops>, caller: &'a Caller) -> Self {
        Self { ops, caller, read: BTreeMap::new(), written: BTreeMap::new(), results: Vec::new() }
    }

    async fn run(mut self, verbs: &[Verb]) -> Result<SwapOutcome<VerbResults>, Error> {
        let grouped = verbs.iter().map(Verb::key).filter(|key| key.group().is_some());
        let grouped: BTreeSet<_> = grouped.cloned().collect();
        if grouped.len() > 1 {
            self.read = Locks::new(self.ops).read_group(grouped).await?;
        }
        let mut failures = Vec::new();
        for (index, verb) in verbs.iter().enumerate() {
            failures.extend(self.decide(verb).await?.map(|failure| (index, failure)));
        }
        if !failures.is_empty() {
            // The keys may have been read one by one, so the failures could show half of a transaction.
            self.written.clear();
            let Done(_) = self.commit().await? else { return Ok(Again) };
            return Ok(Done(Err(failures)));
        }
        // The results come first, because a lack of memory must not fail a write that is stored.
        let Done(mut results) = self.load_results().await? else { return Ok(Again) };
        // A transaction that only reads may have no commit to check this.
        self.ops.recheck(self.caller)?;
        let Done(stored) = self.commit().await? else { return Ok(Again) };
        for item in results.value.iter_mut().filter(|item| item.stored.is_none()) {
            item.stored = stored.get(&item.key).copied();
        }
        Ok(Done(Ok(results)))
    }

    async fn decide(&mut self, verb: &Verb) -> Result<Option<VerbFailure>, Error> {
        let key = verb.key();
        let is_overwrite =
            matches!(verb, Verb::Set { index: None, .. } | Verb::Delete { index: None, .. });
        if is_overwrite {
            // The commit may see a swap of the version that is read here, which needs less.
            self.caller.check(key, Right::WRITE)?;
        }
        // An ordinary key has no lock to keep, so it can be overwritten without a condition.
        let is_blind = is_overwrite && !key.is_strong();
        let current = if is_blind { None } else { self.current(key).await? };
        let next = |value: &Bytes, flags: &u64| {
            current
                .clone()
                .unwrap_or_else(|| Item::new(key.clone()))
                .next_version(value.clone(), *flags)
        };
        let has_index = |index: u64| match &current {
            Some(item) => index != 0 && item.modify_index() == index,
            None => index == 0,
        };
        let holder = current.as_ref().and_then(|item| item.holder);
        let is_holder = |session: &str| holder.is_some() && holder == session.parse().ok();
        let name = format!("{:?}", name_of(key));
        let conflict = |text: String| Ok(Some(VerbFailure::Conflict(text)));
        match (verb, &current) {
            (Verb::Set { index: Some(index), .. }, _) if !has_index(*index) => {
                return conflict(format!("failed to set key {name}, index is stale"));
            }
            (Verb::Set { value, flags, .. }, _) => self.put(next(value, flags)),
            (Verb::Lock { value, flags, session, .. }, _) => {
                return self.lock(next(value, flags), session).await;
            }
            (Verb::Unlock { session, .. }, _) if !is_holder(session) => {
                return conflict(format!(
                    "failed to unlock key {name}, lock isn't held, or is held by another session"
                ));
            }
            (Verb::Unlock { value, flags, .. }, _) => self.put(next(value, flags).released()),
            (Verb::Delete { index: Some(index), .. }, Some(_)) if !has_index(*index) => {
                return conflict(format!("failed to delete key {name}, index is stale"));
            }
            (Verb::Delete { .. }, _) => drop(self.written.insert(key.clone(), None)),
            (Verb::CheckNotExists(_), Some(_)) => return conflict(format!("key {name} exists")),
            (Verb::Get(_), None) => return conflict(format!("key {name} doesn't exist")),
            (Verb::CheckIndex(..), None) => {
                return conflict(format!("failed to check index, key {name} doesn't exist"));
            }
            (Verb::CheckSession(..), None) => {
                return conflict(format!("failed to check session, key {name} doesn't exist"));
            }
            (Verb::CheckIndex(_, index), Some(item)) if !has_index(*index) => {
                let current = item.modify_index();
                return conflict(format!(
                    "failed index check for key {name}, current modify index {current} != {index}"
                ));
            }
            (Verb::CheckSession(_, session), Some(_))
                if !(is_holder(session) || (holder.is_none() && session.is_empty())) =>
            {
                let current = holder.map_or_default(String::from);
                return conflict(format!(
                    "failed session check for key {name}, current session {current:?} != {:?}",
                    shown(session)
                ));
            }
            (_, Some(item)) => self.results.push((item.clone(), matches!(verb, Verb::Get(_)))),
            (_, None) => {}
        }
        Ok(None)
    }

    async fn lock(&mut self, mut item: Item, id: &str) -> Result<Option<VerbFailure>, Error> {
        let name = &item.name;
        let id: Result<Uuid, _> = id.parse().map_err(|_| shown(id));
        let session = match &id {
            Ok(id) => ConsulSessions::new(self.ops).read_live(self.caller, *id).await?,
            Err(_) => None,
        };
        let Some(session) = session else {
            let id = id.map_or_else(|text| text, String::from);
            return Ok(Some(VerbFailure::InvalidSession(format!("invalid session {id:?}"))));
        };
        if item.holder != Some(session.id) {
            if item.holder.is_some() {
                let text = format!("failed to lock key {name:?}, lock is already held");
                return Ok(Some(VerbFailure::Conflict(text)));
            }
            // The key was read first. If it had just been freed, its delay is therefore visible.
            if Locks::new(self.ops).is_delayed(&item.key).await? {
                let text = format!("failed to lock key {name:?} due to lock delay");
                return Ok(Some(VerbFailure::Conflict(text)));
            }
            item.lock_index = item.lock_index.saturating_add(1);
            item.holder = Some(session.id);
            item.is_ephemeral = session.session.deletes_keys;
        }
        self.put(item);
        Ok(None)
    }

    fn put(&mut self, item: Item) {
        self.written.insert(item.key.clone(), Some(item.clone()));
        self.results.push((item, false));
    }

    /// Returns the key as the verbs so far have left it.
    async fn current(&mut self, key: &Key) -> Result<Option<Item>, Error> {
        if let Some(known) = self.written.get(key).or(self.read.get(key)) {
            return Ok(known.clone());
        }
        let item = if is_reserved(key) {
            None
        } else if key.is_strong() {
            Locks::new(self.ops).read_and_free(self.caller, key).await?
        } else {
            // Values are only loaded once there is memory for them.
            let header = self.ops.store().head(key).await?;
            header.map(|header| Item::of(key.clone(), Entry { header, body: None }))
        };
        self.read.insert(key.clone(), item.clone());
        Ok(item)
    }

    /// Reserves memory for the results and loads their values.
    async fn load_results(&mut self) -> Result<SwapOutcome<Reserved<Vec<Item>>>, Error> {
        let mut results = std::mem::take(&mut self.results);
        results.retain(|(item, _)| self.caller.may_read(&item.key));
        let size = |(item, with_value): &(Item, bool)| match item.stored {
            _ if !with_value => 0,
            Some(stored) => usize::try_from(stored.size).unwrap_or(usize::MAX),
            None => item.value.len(),
        };
        if results.iter().map(size).sum::<usize>() > self.ops.config().limits.body_bytes_max {
            let detail = "the transaction reads more than limits.body_bytes_max; split it";
            return Err(Error::new(Code::BodyTooLarge, detail));
        }
        let text_bytes = results.iter().map(size).map(memory::envelope_bytes).sum();
        let permit = self
            .ops
            .memory
            .responses
            .permit(self.caller.address, CONTENT_FACTOR * text_bytes)
            .await?;
        let mut items = Vec::new();
        for (mut item, with_value) in results {
            if !with_value {
                item.value = Bytes::new();
            } else if let Some(stored) = item.stored
                && !item.key.is_strong()
            {
                let found = self.ops.store().get(&item.key).await?;
                let Some(found) = found.filter(|it| it.header.version.uuid == stored.uuid) else {
                    return Ok(Again);
                };
                item.value = found.body.unwrap_or_default();
            }
            items.push(item);
        }
        Ok(Done(Reserved::new(items, text_bytes, permit)))
    }

    /// Stores the writes and returns their versions.
    async fn commit(self) -> Result<SwapOutcome<BTreeMap<Key, StoredAs>>, Error> {
        let Self { ops, caller, read, written, .. } = self;
        let keys = read.keys().chain(written.keys()).collect::<BTreeSet<_>>().len();
        let compare: Vec<_> =
            read.into_iter().map(|(key, item)| (key, expect_unchanged(item.as_ref()))).collect();
        let bytes = written.values().flatten().map(|item| item.value.len()).sum();
        let hash = move || -> Vec<_> {
            let change = |item: Item| item.to_change(Lifetime::Unbounded);
            written.into_iter().map(|(key, it)| (key, it.map_or(Change::Delete, change))).collect()
        };
        let mut changes = memory::compute(bytes, hash).await;
        // The size is only needed for reading.
        let stored_as = |uuid, timestamp| StoredAs { uuid, timestamp, size: 0 };
        let mut stored = BTreeMap::new();

        if keys <= 1 {
            let Some((key, change)) = changes.pop() else { return Ok(Done(stored)) };
            let conditions = compare.into_iter().map(|(_, condition)| condition).collect();
            let write = Write { key: key.clone(), change, conditions, uuid: None };
            match ops.write(caller, write, WriteOptions::default()).await {
                Ok(it) => drop(stored.insert(key, stored_as(it.uuid, it.timestamp.micros()))),
                Err(error) if error.code == Code::KeyNotFound => {}
                Err(error) if error.code == Code::PreconditionFailed => return Ok(Again),
                Err(error) => return Err(error),
            }
            return Ok(Done(stored));
        }

        let success = changes.into_iter().map(|(key, it)| Operation::Write(key, it)).collect();
        let txn = Txn { compare, success, failure: Vec::new(), uuid: None, content_bytes_max: 0 };
        ops.check_txn(caller, &txn)?;
        let _permit = ops.reserve_for_txn(caller, &txn).await?;
        let keys: Vec<_> = txn.success.iter().map(Operation::key).cloned().collect();
        let done = ops.commit(caller, txn, WriteOptions::default()).await??;
        for (key, result) in keys.into_iter().zip(done.results) {
            if let OperationResult::Put(uuid, timestamp) = result {
                stored.insert(key, stored_as(uuid, timestamp.micros()));
            }
        }
        Ok(if done.failed.is_empty() { Done(stored) } else { Again })
    }
}
