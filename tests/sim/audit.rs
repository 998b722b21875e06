//! The auditor records every request and checks the nodes' responses and contents from outside.
//!
//! - Every record matches a client's request, and no request is applied more often than it was
//!   sent.
//! - A node serves exactly the unexpired values on its disk. It stores a write before acknowledging
//!   or replicating it.
//! - Disks (`disks`): a record is removed only if a newer one replaces it, it has been dead long
//!   enough, or a tombstone that beats it was dropped. It never returns to that disk, or to a node
//!   that has completed a session with it. Since all nodes converge, a write or delete can be lost
//!   only if every disk that saw it is lost.
//! - No write reaches a node after that node has dropped a dead record that beats it.
//! - A write records what it replaced and is newer than everything its node has received. A swap
//!   succeeds if and only if its expectation is met.
//! - Transactions (`txns`) are atomic on their node, even across a crash. They read from a single
//!   snapshot and see their own writes.
//! - Every other node shows a transaction whole or not at all, which [`Consistency`] checks.
//! - Retries (`retries`) get the original response and write nothing. A different request with the
//!   same id is rejected. A marked retry on another node gets a fresh uuid, so that a node accepts
//!   at most one swap of a version.
//! - History (`history`) is ordered newest first, has no gaps, respects the depth limit and gives
//!   each revision's outcome.
//! - Superseded writes (`superseded`): a node reports exactly the local writes that lost to a
//!   concurrent one and the live values it discarded, once each and in the same commit.
//! - Clocks (`clocks`): a node whose clock agrees with no other accepts nothing. A single wrong
//!   clock cannot spread its timestamps, and no number of them drops a record early unless they
//!   stay wrong for `tombstones_kept`. A restamped write is no later than when it was made, and a
//!   lifetime moves only if a fast clock set it.
//!
//! Every exception is an [`Exemption`](kvs_exemptions::Exemption). The auditor does not check that
//! old request ids are eventually forgotten.

mod answers;
pub mod asked;
mod clocks;
mod disks;
mod history;
mod records;
mod retries;
mod superseded;
mod txns;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvs_core::model::{Content, Dot, Header, Key, Record, Timestamp, Version};
use kvs_runtime::clock::Source as _;
use kvs_store::{Change, WriteError};
use tokio::time::Instant;
use uuid::Uuid;

use crate::clock::{SimClock, is_plausible};
use crate::consistency::Consistency;
use crate::disk::Journal;
use crate::timeline::Timeline;
use asked::{Answer, Asked, Attempt, Held, Request};
pub use disks::Replay;
pub use retries::Ticket;

/// The node settings that affect the checks.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub clock_drift_max: Duration,
    /// Whether the idempotency budget is large enough for every request.
    pub remembers: bool,
    pub tombstones_kept: Duration,
    /// Whether the size limit can evict dead records sooner.
    pub is_short_of_room: bool,
    /// Whether a member may drop out of another's list.
    pub forgets_members: bool,
    pub history_depth: u32,
}

/// Coverage counters, used to confirm that a run exercised something.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Requests that were acknowledged.
    pub acked: u64,
    /// Acknowledged transactions.
    pub txns: u64,
    /// Swaps that succeeded.
    pub swapped: u64,
    /// Retries that got the original response.
    pub repeated: u64,
    /// Requests whose outcome was unknown until they were retried.
    pub resolved: u64,
    /// Requests rejected for reusing an id.
    pub mismatched: u64,
    /// Retries that were rejected because another node's write had arrived.
    pub already_stored: u64,
    /// Transaction comparisons and reads whose result the auditor could predict.
    pub foreseen: u64,
    /// Times that a node hid an expired value.
    pub expired: u64,
    /// Dead records that were dropped.
    pub dropped: u64,
    /// Live values removed because a peer no longer had them.
    pub let_go: u64,
    /// Future-dated writes that were restamped.
    pub restamped: u64,
    /// Earlier revisions that were checked.
    pub revisions: u64,
}

/// Identifies a record. The dot alone is not enough, because restamping preserves it. Two copies
/// of a disk can even arrive at the same version, but with different lifetimes.
type RecordId = (Dot, Version, Option<Timestamp>);

fn id(header: &Header) -> RecordId {
    (header.dot, header.version, header.expires_at)
}

/// A record that was seen or acknowledged.
struct Known {
    /// The attempt that wrote it.
    owner: u64,
    acked: bool,
}

/// The auditor's state. Nodes are identified by `slot`, their index in the plan.
pub struct Audit {
    pub timeline: Timeline,
    pub tally: Tally,
    pub consistency: Consistency,
    rules: Rules,
    /// The clocks of the nodes, by slot.
    clocks: Vec<Arc<SimClock>>,
    keys: BTreeSet<Key>,
    /// Attempts that may have writes we have not seen yet. Transactions are kept for atomicity
    /// checks.
    attempts: BTreeMap<u64, Attempt>,
    /// Attempts whose outcome no client learned.
    open: BTreeSet<u64>,
    by_uuid: BTreeMap<Uuid, Vec<u64>>,
    next_attempt: u64,
    records: BTreeMap<RecordId, Known>,
    /// JSON values by hash.
    json: BTreeMap<[u8; 32], Bytes>,
    retries: retries::Retries,
    /// When a swap of each version was sent, by slot and disk.
    swaps: BTreeMap<(usize, u32, Key, Uuid), Instant>,
    txns: txns::Txns,
    journal: Journal,
    /// Every write that ever reached a disk.
    writes: BTreeMap<RecordId, disks::Made>,
    /// The history of each node's current disk.
    replays: Vec<Replay>,
    /// The greatest dead version of each key that some node has dropped.
    dropped: BTreeMap<Key, Version>,
    /// Future-dated writes that were replaced by a lower version.
    lowered: BTreeMap<Key, BTreeSet<RecordId>>,
    /// Writes that reappeared through a copied or rolled-back disk.
    restored: BTreeSet<RecordId>,
    /// How many disks each node has lost.
    disks_lost: BTreeMap<usize, u32>,
}

impl Audit {
    pub fn new(
        timeline: Timeline,
        clocks: Vec<Arc<SimClock>>,
        journal: Journal,
        rules: Rules,
    ) -> Self {
        Self {
            timeline,
            tally: Tally::default(),
            consistency: Consistency::new(clocks.len(), clocks.len(), journal.clone()),
            rules,
            replays: vec![Replay::default(); clocks.len()],
            clocks,
            keys: BTreeSet::new(),
            attempts: BTreeMap::new(),
            open: BTreeSet::new(),
            by_uuid: BTreeMap::new(),
            next_attempt: 0,
            records: BTreeMap::new(),
            json: BTreeMap::new(),
            retries: retries::Retries::default(),
            swaps: BTreeMap::new(),
            txns: txns::Txns::default(),
            journal,
            writes: BTreeMap::new(),
            dropped: BTreeMap::new(),
            lowered: BTreeMap::new(),
            restored: BTreeSet::new(),
            disks_lost: BTreeMap::new(),
        }
    }

    /// Reports a violation and fails the simulation.
    pub fn violated(&self, key: Option<&Key>, what: &str) -> ! {
        panic!("VIOLATION: {what}\n{}", self.timeline.about(key))
    }

    fn disk(&self, slot: usize) -> u32 {
        self.disks_lost.get(&slot).copied().unwrap_or_default()
    }

    /// Records the start of a request. `before` is the node's current state.
    pub fn begins(&mut self, asked: Asked, request: &Request, before: Held) -> Ticket {
        if let Some(ticket) = self.retry(asked, request) {
            return ticket;
        }
        let number = self.attempt(asked, request, before);
        self.begin_named(number);
        Ticket::Attempt(number)
    }

    /// Like [`Self::begins`], for a marked retry that this node has not been sent before.
    pub fn begins_marked(&mut self, asked: Asked, request: &Request, before: Held) -> Ticket {
        let number = self.attempt(asked, &request.without_uuid(), before);
        self.attempts.entry(number).and_modify(|attempt| attempt.sent_uuid = request.uuid());
        self.retries.marked.extend(request.uuid().map(|uuid| (uuid, asked.slot)));
        Ticket::Attempt(number)
    }

    fn attempt(&mut self, asked: Asked, request: &Request, before: Held) -> u64 {
        let number = self.next_attempt;
        self.next_attempt += 1;
        self.keys.extend(request.keys());
        for wish in request.wishes() {
            if let Change::Put { content: Content::Value { content_type, hash, .. }, body, .. } =
                wish.change
                && content_type.is_json()
            {
                self.json.insert(*hash, body.clone());
            }
        }
        let disk = self.disk(asked.slot);
        let mut attempt = Attempt::new(asked, disk, request.clone(), before, Instant::now());
        attempt.waiting = 1;
        if let Some(uuid) = attempt.uuid {
            self.by_uuid.entry(uuid).or_default().push(number);
        }
        if attempt.is_txn() {
            self.txns.add(asked.slot, number);
        }
        self.attempts.insert(number, attempt);
        self.open.insert(number);
        number
    }

    /// Checks a response. `after` is the node's current state.
    pub fn answered(&mut self, ticket: &Ticket, outcome: Result<Answer, WriteError>, after: &Held) {
        self.follow_commits();
        match (ticket, outcome) {
            (Ticket::Attempt(number), Ok(answer)) => self.accepted(*number, &answer, after),
            (Ticket::Attempt(_), Err(WriteError::OutcomeUnknown(_))) => {
                self.outcome_unknown(ticket)
            }
            (Ticket::Attempt(number), Err(refusal)) => self.refused(*number, &refusal, after),
            (Ticket::Again { name, first }, outcome) => self.answered_again(name, first, outcome),
            (Ticket::Other { name }, outcome) => self.answered_other(name, outcome),
        }
    }

    /// Records that the client will never get a response to this attempt.
    pub fn outcome_unknown(&mut self, ticket: &Ticket) {
        let Ticket::Attempt(number) = ticket else { return };
        let Some(attempt) = self.attempts.get_mut(number) else { return };
        attempt.waiting = attempt.waiting.saturating_sub(1);
        attempt.is_unknown = true;
        self.retries.is_unheard(*number);
        let text = format!("the outcome of a request on node {} is unknown", attempt.asked.slot);
        let key = attempt.request.keys().pop_first();
        self.timeline.add(key.as_ref(), text);
    }

    /// Checks a key's stored `record` and the `live` value that the node serves for it.
    pub fn looked(
        &mut self,
        slot: usize,
        key: &Key,
        record: Option<&Record>,
        live: Option<&Header>,
    ) {
        self.follow_commits();
        let (held, now) = (record.map(|record| &record.header), self.clocks[slot].now());
        if held != self.current(slot, key) || !record.is_none_or(Record::is_intact) {
            let what = format!("node {slot} reads {:?}, unlike its disk", held.map(described));
            self.violated(Some(key), &what);
        }
        let has_ended = held.and_then(|held| held.expires_at).is_some_and(|end| {
            // With an implausible clock, the node knows at least the times that it took from peers.
            let known = self.taken_and_published(slot);
            if is_plausible(now) { end <= now } else { end <= known || live.is_none() }
        });
        if live != held.filter(|held| held.content != Content::Tombstone && !has_ended) {
            let what = format!("node {slot} shows {:?} at {}", live.map(described), now.micros());
            self.violated(Some(key), &what);
        }
        self.tally.expired += u64::from(has_ended);
        if let Some(held) = held {
            self.attribute(key, held);
        }
    }

    /// Returns every key that a client has used.
    pub fn keys(&self) -> BTreeSet<Key> {
        self.keys.clone()
    }
}

/// Summarises a record for error messages.
fn described(header: &Header) -> String {
    let Version { timestamp, uuid, .. } = header.version;
    let what = match &header.content {
        Content::Tombstone => "a delete".to_owned(),
        Content::Value { size, .. } => format!("a value of {size} B"),
    };
    let until = header.expires_at.map_or(String::new(), |at| format!(" until {}", at.micros()));
    let origin = header.origin.to_string();
    let parent = header.parent.map_or("nothing".to_owned(), |parent| parent.to_string());
    let at = timestamp.micros();
    format!("{what}{until} at {at} by {}, {uuid} over {parent}", &origin[28..])
}
