//! The auditor: stands outside of the nodes, knows every request, and checks what nodes show and
//! answer against the promises.
//!
//! - A node shows only what a client asked some node to write, with the bytes of that request, and
//!   made as often as it was asked.
//! - A node shows exactly what its disk holds, and a value exactly until its clock reaches the end.
//!   It stores a write before it acknowledges it, and before any peer has it.
//! - Disks (`disks`): a record leaves only for a greater one, because it has long been dead, or
//!   because a dead record that beats it was dropped. What left a disk never returns to it, nor to
//!   a node that had a whole session with it. All nodes hold the same in the end, so no write is
//!   lost and no delete undone, unless all disks that knew of it were lost.
//! - A write knows what it replaced, and is later than all that its node took from others. A swap
//!   replaced what it expected, and was not refused when that was there.
//! - Transactions (`txns`): all or nothing on their node at any time, also after a crash; compares
//!   and reads are of one moment; reads see what the transaction wrote before them.
//! - Retries (`retries`): the same request gets the same answer and writes nothing more; another
//!   request with its request id is refused; the outcome of a request is decided once.
//! - History (`history`): newest first, without holes, of bounded depth, with the outcome of each
//!   revision.
//! - Superseded writes (`superseded`): a node reports its writes that lost against a write that did
//!   not know them, and the live values that it let go: only these, whole, once, in that commit.
//! - Clocks (`clocks`): a node whose clock agrees with no other takes nothing. One clock alone gets
//!   no timestamp to another node, and makes no record old enough to be dropped.
//!
//! Not checked at all: that a request is forgotten after its window.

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
use kvs::clock::Source as _;
use kvs::model::{Content, Dot, Header, Key, Record, Version};
use kvs::store::{Change, WriteError};
use tokio::time::Instant;
use uuid::Uuid;

use crate::clock::SimClock;
use crate::disk::Journal;
use crate::story::Story;
use asked::{Answer, Asked, Attempt, Held, Request};
pub use disks::Replay;
pub use retries::Ticket;

/// The settings of the nodes that the promises depend on.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    pub clock_drift_max: Duration,
    /// Whether the nodes have room to remember all requests with a request id.
    pub remembers: bool,
    /// How long dead records must stay; `None` where there is no room for them.
    pub dead_kept: Option<Duration>,
    pub history_depth: u32,
}

/// Counts what happened, which proves that something did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Requests that were acknowledged.
    pub acked: u64,
    /// Transactions among them.
    pub txns: u64,
    /// Swaps that succeeded.
    pub swapped: u64,
    /// Retries that got the answer of the first attempt.
    pub repeated: u64,
    /// Requests whose outcome was unknown until a retry showed it.
    pub resolved: u64,
    /// Requests refused because another one had their request id.
    pub mismatched: u64,
    /// Compares and reads of transactions whose result was known before the answer came.
    pub foreseen: u64,
    /// How often a node hid a value because its time had ended.
    pub expired: u64,
    /// Dead records that were dropped.
    pub dropped: u64,
    /// Live values that went because a peer had let them go.
    pub let_go: u64,
    /// Writes of a clock that was ahead which got the present time.
    pub restamped: u64,
    /// Earlier revisions that were checked.
    pub revisions: u64,
}

impl Tally {
    /// The sum of both tallies.
    pub fn and(&self, other: &Self) -> Self {
        Self {
            acked: self.acked + other.acked,
            txns: self.txns + other.txns,
            swapped: self.swapped + other.swapped,
            repeated: self.repeated + other.repeated,
            resolved: self.resolved + other.resolved,
            mismatched: self.mismatched + other.mismatched,
            foreseen: self.foreseen + other.foreseen,
            expired: self.expired + other.expired,
            dropped: self.dropped + other.dropped,
            let_go: self.let_go + other.let_go,
            restamped: self.restamped + other.restamped,
            revisions: self.revisions + other.revisions,
        }
    }
}

/// Names one record. A write that gets the present time keeps its dot.
type RecordId = (Dot, Version);

fn id(header: &Header) -> RecordId {
    (header.dot, header.version)
}

/// A record that was seen or acknowledged.
struct Known {
    /// The attempt that wrote it.
    owner: u64,
    acked: bool,
}

/// All that is known about the requests of clients. A node is named by its `slot`, its place in the
/// plan.
pub struct Audit {
    pub story: Story,
    pub tally: Tally,
    rules: Rules,
    /// The clocks of the nodes, by slot.
    clocks: Vec<Arc<SimClock>>,
    keys: BTreeSet<Key>,
    /// Attempts that can still have written something unseen. Transactions stay, to be found whole.
    attempts: BTreeMap<u64, Attempt>,
    /// Attempts whose outcome no client learned.
    open: BTreeSet<u64>,
    by_uuid: BTreeMap<Uuid, Vec<u64>>,
    next_attempt: u64,
    records: BTreeMap<RecordId, Known>,
    /// The values that are JSON, by their hashes.
    json: BTreeMap<[u8; 32], Bytes>,
    retries: retries::Retries,
    txns: txns::Txns,
    journal: Journal,
    /// Every write that a disk ever held.
    writes: BTreeMap<RecordId, disks::Made>,
    /// What happened on the present disk of each node.
    replays: Vec<Replay>,
    /// The greatest dead version of each key that some node has dropped.
    dropped: BTreeMap<Key, Version>,
    /// The writes that gave way to a lesser version because their clock was ahead.
    lowered: BTreeMap<Key, BTreeSet<RecordId>>,
    /// The writes that a copied or set-back disk has brought back.
    restored: BTreeSet<RecordId>,
    /// How many disks each node has lost.
    disks_lost: BTreeMap<usize, u32>,
}

impl Audit {
    pub fn new(story: Story, clocks: Vec<Arc<SimClock>>, journal: Journal, rules: Rules) -> Self {
        Self {
            story,
            tally: Tally::default(),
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
            txns: txns::Txns::default(),
            journal,
            writes: BTreeMap::new(),
            dropped: BTreeMap::new(),
            lowered: BTreeMap::new(),
            restored: BTreeSet::new(),
            disks_lost: BTreeMap::new(),
        }
    }

    /// Fails the simulation: a promise does not hold.
    pub fn violated(&self, key: Option<&Key>, what: &str) -> ! {
        panic!("VIOLATION: {what}\n{}", self.story.about(key))
    }

    fn disk(&self, slot: usize) -> u32 {
        self.disks_lost.get(&slot).copied().unwrap_or_default()
    }

    /// Notes that a client asks a node, which holds `before`.
    pub fn begins(&mut self, asked: Asked, request: &Request, before: Held) -> Ticket {
        if let Some(ticket) = self.retry(asked, request) {
            return ticket;
        }
        let number = self.attempt(asked, request, before);
        self.begin_named(number);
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

    /// Checks the answer of a node, which holds `after` now.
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

    /// Notes that no client will learn the outcome of an attempt.
    pub fn outcome_unknown(&mut self, ticket: &Ticket) {
        let Ticket::Attempt(number) = ticket else { return };
        let Some(attempt) = self.attempts.get_mut(number) else { return };
        attempt.waiting = attempt.waiting.saturating_sub(1);
        attempt.is_unknown = true;
        self.retries.is_unheard(*number);
        let text = format!("the outcome of a request on node {} is unknown", attempt.asked.slot);
        let key = attempt.request.keys().pop_first();
        self.story.add(key.as_ref(), text);
    }

    /// Checks that the node at `slot` holds `record` for a key and shows `live` for it now.
    pub fn looked(
        &mut self,
        slot: usize,
        key: &Key,
        record: Option<&Record>,
        live: Option<&Header>,
    ) {
        self.follow_commits();
        let (held, now) = (record.map(|record| &record.header), self.clocks[slot].now());
        if held != self.current(slot, key) || !record.is_none_or(Record::is_whole) {
            let what = format!("node {slot} reads {:?}, unlike its disk", held.map(described));
            self.violated(Some(key), &what);
        }
        let has_ended = held.and_then(|held| held.expires_at).is_some_and(|end| end <= now);
        if live != held.filter(|held| held.content != Content::Tombstone && !has_ended) {
            let what = format!("node {slot} shows {:?} at {}", live.map(described), now.micros());
            self.violated(Some(key), &what);
        }
        self.tally.expired += u64::from(has_ended);
        if let Some(held) = held {
            self.attribute(key, held);
        }
    }

    /// All keys that a client asked to write or to read.
    pub fn keys(&self) -> BTreeSet<Key> {
        self.keys.clone()
    }
}

/// A record in a few words.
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
