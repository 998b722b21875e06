//! Client requests, and the auditor's bookkeeping while their outcome is unknown.

use std::collections::{BTreeMap, BTreeSet};

use kvs_core::model::{Condition, Content, Header, Key, NodeId, Receipt, Timestamp};
use kvs_store::{Change, Lifetime, Operation, OperationResult, Txn, TxnDone, Write};
use tokio::time::Instant;
use uuid::Uuid;

#[derive(Clone, Debug)]
pub enum Request {
    Write(Write),
    Txn(Txn),
}

/// The response to an accepted request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Write(Box<Receipt>),
    Txn(TxnDone),
}

/// A snapshot of some keys on one node. Keys that could not be read are omitted.
pub type Held = BTreeMap<Key, Option<Header>>;

/// The node that received a request.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    pub slot: usize,
    pub origin: NodeId,
    pub joined_at: Timestamp,
}

/// A write that a request might make, and its transaction branch.
pub struct Wish<'a> {
    pub key: &'a Key,
    pub change: &'a Change,
    pub branch: bool,
}

impl Wish<'_> {
    pub fn is_touch(&self) -> bool {
        matches!(self.change, Change::Touch(_))
    }
}

impl Request {
    pub fn uuid(&self) -> Option<Uuid> {
        match self {
            Self::Write(write) => write.uuid,
            Self::Txn(txn) => txn.uuid,
        }
    }

    pub fn without_uuid(&self) -> Self {
        match self {
            Self::Write(write) => Self::Write(Write { uuid: None, ..write.clone() }),
            Self::Txn(txn) => Self::Txn(Txn { uuid: None, ..txn.clone() }),
        }
    }

    /// Returns every write that the request might make.
    pub fn wishes(&self) -> Vec<Wish<'_>> {
        match self {
            Self::Write(Write { key, change, .. }) => vec![Wish { key, change, branch: true }],
            Self::Txn(txn) => {
                let mut all = wishes_of(&txn.success, true);
                all.extend(wishes_of(&txn.failure, false));
                all
            }
        }
    }

    pub fn keys(&self) -> BTreeSet<Key> {
        match self {
            Self::Write(write) => [write.key.clone()].into(),
            Self::Txn(txn) => {
                let compared = txn.compare.iter().map(|(key, _)| key);
                let done = txn.success.iter().chain(&txn.failure).map(Operation::key);
                compared.chain(done).cloned().collect()
            }
        }
    }

    /// Returns whether the requests are identical.
    pub fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Write(a), Self::Write(b)) => {
                (&a.key, &a.change, &a.conditions) == (&b.key, &b.change, &b.conditions)
            }
            (Self::Txn(a), Self::Txn(b)) => {
                a.compare == b.compare
                    && are_same(&a.success, &b.success)
                    && are_same(&a.failure, &b.failure)
            }
            _ => false,
        }
    }
}

fn wishes_of(operations: &[Operation], branch: bool) -> Vec<Wish<'_>> {
    let mut wishes = Vec::new();
    for operation in operations {
        if let Operation::Write(key, change) = operation {
            wishes.push(Wish { key, change, branch });
        }
    }
    wishes
}

fn are_same(a: &[Operation], b: &[Operation]) -> bool {
    let is_same = |(a, b): (&Operation, &Operation)| match (a, b) {
        (Operation::Get(a), Operation::Get(b)) => a == b,
        (Operation::Write(a, to_a), Operation::Write(b, to_b)) => a == b && to_a == to_b,
        _ => false,
    };
    a.len() == b.len() && a.iter().zip(b).all(is_same)
}

/// Summarises a list of operations.
pub fn brief(operations: &[Operation]) -> String {
    let brief = |operation: &Operation| match operation {
        Operation::Get(key) => format!("get {key}"),
        Operation::Append(folder, _) => format!("append to {folder}"),
        Operation::Write(key, Change::Delete) => format!("delete {key}"),
        Operation::Write(key, Change::Patch(_)) => format!("patch {key}"),
        Operation::Write(key, Change::Touch(lifetime)) => format!("touch {key} {lifetime:?}"),
        Operation::Write(key, Change::Put { body, lifetime, .. }) => {
            format!("put {key} {} B {lifetime:?}", body.len())
        }
    };
    operations.iter().map(brief).collect::<Vec<_>>().join(", ")
}

impl Answer {
    /// Returns whether this repeats the response `first`, ignoring values the node has since
    /// dropped.
    pub fn repeats(&self, first: &Self) -> bool {
        let (Self::Txn(again), Self::Txn(first)) = (self, first) else { return self == first };
        let is_again = |(again, first): (&OperationResult, &OperationResult)| match (again, first) {
            (OperationResult::Got(Some(again)), OperationResult::Got(Some(first))) => {
                let is_shown = again.body.is_some() && first.body.is_some();
                again.header == first.header && (!is_shown || again.body == first.body)
            }
            _ => again == first,
        };
        again.failed == first.failed
            && again.results.len() == first.results.len()
            && again.results.iter().zip(&first.results).all(is_again)
    }

    /// Summarises the request. Different requests have different summaries.
    pub fn brief(&self) -> String {
        let outcome = |outcome: &OperationResult| match outcome {
            OperationResult::Got(Some(entry)) => format!("got {:?}", entry.header.version),
            outcome => format!("{outcome:?}"),
        };
        match self {
            Self::Write(written) => format!("{} at {:?}", written.uuid, written.timestamp),
            Self::Txn(done) => {
                let results: Vec<_> = done.results.iter().map(outcome).collect();
                format!("failed {:?}, {}", done.failed, results.join(", "))
            }
        }
    }
}

/// Simulated clients do not send patches yet.
const NO_PATCH: &str = "no client sends patches";

/// Returns whether `change` could result in `left`. A touch is compatible with any value.
pub fn leaves(change: &Change, left: &Content) -> bool {
    match change {
        Change::Put { content, .. } => content == left,
        Change::Delete => *left == Content::Tombstone,
        Change::Touch(_) => *left != Content::Tombstone,
        Change::Patch(_) => unreachable!("{NO_PATCH}"),
    }
}

pub fn lifetime_of(change: &Change) -> Lifetime {
    match change {
        Change::Put { lifetime, .. } | Change::Touch(lifetime) => *lifetime,
        Change::Delete => Lifetime::Unbounded,
        Change::Patch(_) => unreachable!("{NO_PATCH}"),
    }
}

/// A request whose writes are not all known yet.
#[derive(Clone)]
pub struct Attempt {
    pub asked: Asked,
    /// The number of disks the node had lost, which identifies the disk in use.
    pub disk: u32,
    pub request: Request,
    /// The node's state before the request.
    pub before: Held,
    pub began: Instant,
    /// The client's uuid. The `request` of a marked retry has none, since it will get a fresh one.
    pub sent_uuid: Option<Uuid>,
    /// The client's uuid, or that of the first record attributed to this attempt.
    pub uuid: Option<Uuid>,
    /// Whether the uuid is certain. It may be a guess, because deletes are indistinguishable.
    pub is_sure: bool,
    /// The records attributed to this attempt.
    pub pieces: BTreeMap<Key, Header>,
    /// Number of clients waiting for the response.
    pub waiting: u32,
    /// Whether a client sent it and got no response.
    pub is_unknown: bool,
    /// Whether it was sent more than once, so the response may be a replay.
    pub was_repeated: bool,
    /// The node's state and the time at the first of several unanswered attempts.
    pub first_began: Option<(Held, Instant)>,
    /// For an acknowledged transaction: the branch taken, the time of its puts, and the keys whose
    /// deletes were no-ops.
    pub branch: Option<bool>,
    pub put_at: BTreeMap<Key, Timestamp>,
    pub nothing_at: BTreeSet<Key>,
}

impl Attempt {
    pub fn new(asked: Asked, disk: u32, request: Request, before: Held, began: Instant) -> Self {
        Self {
            asked,
            disk,
            before,
            began,
            sent_uuid: request.uuid(),
            uuid: request.uuid(),
            is_sure: request.uuid().is_some(),
            request,
            pieces: BTreeMap::new(),
            waiting: 0,
            is_unknown: false,
            was_repeated: false,
            first_began: None,
            branch: None,
            put_at: BTreeMap::new(),
            nothing_at: BTreeSet::new(),
        }
    }

    /// Returns whether the response may be a replay, which can omit values.
    pub fn was_asked_before(&self) -> bool {
        self.was_repeated || self.is_unknown
    }

    pub fn is_txn(&self) -> bool {
        matches!(self.request, Request::Txn(_))
    }

    /// Finds the change in this attempt that would produce `header`.
    pub fn wish_for(&self, key: &Key, header: &Header) -> Option<Wish<'_>> {
        let fits = |wish: &Wish<'_>| {
            wish.key == key
                && leaves(wish.change, &header.content)
                && self.branch.is_none_or(|branch| branch == wish.branch)
                && match lifetime_of(wish.change) {
                    Lifetime::Unbounded => header.expires_at.is_none(),
                    Lifetime::For(_) => header.expires_at.is_some(),
                    Lifetime::Keep => true,
                }
        };
        let at = self.put_at.get(key);
        let possible = self.asked.origin == header.origin
            && !self.nothing_at.contains(key)
            && at.is_none_or(|at| *at == header.version.timestamp);
        self.request.wishes().into_iter().find(|wish| possible && fits(wish))
    }

    /// Returns whether this attempt could also have written the record. If `guessed` is set, the
    /// record may replace one attributed to it earlier.
    pub fn can_have_made(&self, key: &Key, header: &Header, guessed: bool) -> bool {
        let is_free = self.uuid.is_none_or(|uuid| uuid == header.version.uuid)
            && !self.pieces.contains_key(key);
        (is_free || (guessed && !self.is_sure)) && self.wish_for(key, header).is_some()
    }

    /// Returns the branch taken, if known.
    pub fn known_branch(&self) -> Option<bool> {
        let by = |(key, header): (&Key, &Header)| {
            let is_value = header.content != Content::Tombstone;
            let wish = self.wish_for(key, header).filter(|_| is_value)?;
            Some(wish.branch)
        };
        self.branch.or_else(|| self.pieces.iter().find_map(by))
    }
}

/// Evaluates an expectation against a live or absent value. `json` looks up a JSON value by hash.
pub fn holds<'a>(
    condition: &Condition,
    live: Option<&Header>,
    json: impl Fn(&[u8; 32]) -> Option<&'a bytes::Bytes>,
) -> bool {
    use kvs_core::model::Expected;
    let Condition::Expect(expected) = condition else { unreachable!("no client asks for it") };
    let Some(live) = live else { return matches!(expected, Expected::Absent) };
    let Content::Value { size, hash, .. } = &live.content else { unreachable!("it is live") };
    let version = &live.version;
    match expected {
        Expected::Uuid(uuid) => version.uuid == *uuid,
        Expected::Timestamp(timestamp) => version.timestamp == *timestamp,
        Expected::Version { uuid, timestamp } => {
            version.uuid == *uuid && version.timestamp == *timestamp
        }
        Expected::Json(text) => json(hash).is_some_and(|bytes| text.equals(bytes)),
        Expected::Bytes(bytes) => {
            *size == bytes.len() as u64 && blake3::hash(bytes).as_bytes() == hash
        }
        Expected::Absent => false,
        Expected::Exists => true,
    }
}
