//! A deliberately naive reference model of the store, built on plain maps. It follows the
//! specification and implements conditions, merging, retries, expiry and history independently.
//!
//! Generated uuids and actor ids are unspecified, so the model copies them from the real store.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use crate::clocks::hlc::SPREAD_MAX;
use crate::feed::Cause;
use crate::format::reports::place_of;
use crate::{
    CURRENT_BYTES_MAX, Causal, Change, Counts, Entry, Lifetime, MergeResult, Operation,
    OperationResult, Outcome, Report, Reporter, Revision, Txn, TxnDone, Write,
};
use kvs_core::model::causality::Causality;
use kvs_core::model::record::RecordHash;
use kvs_core::model::{
    Ancestry, Condition, Content, Dot, Expected, Header, Key, NodeId, Receipt, Record, Tags,
    Timestamp, Version,
};

#[derive(Clone, Debug)]
pub(super) enum Request {
    Write(Write),
    Txn(Txn),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Answer {
    Written(Box<Receipt>),
    Done(TxnDone),
    Precondition(Option<Box<Entry>>),
    NotFound,
    OtherRequest,
    AlreadyStored,
    ContentTooLarge,
}

impl Request {
    pub(super) fn uuid(&self) -> Option<Uuid> {
        match self {
            Self::Write(write) => write.uuid,
            Self::Txn(txn) => txn.uuid,
        }
    }

    /// A canonical form for recognizing retries.
    fn text(&self) -> String {
        match self {
            Self::Write(write) => format!("{write:?}"),
            // The read limit is set by the server, so it isn't part of the request.
            Self::Txn(txn) => format!("{:?}", Txn { content_bytes_max: 0, ..txn.clone() }),
        }
    }
}

/// A current or past record.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent, as on the disk")]
pub(super) struct Held {
    pub record: Record,
    pub replaced_same_timestamp: bool,
    /// The feed has announced that it expired.
    pub marked: bool,
    /// The value's name, if it is stored separately.
    pub apart: Option<crate::layout::ValueName>,
    /// The number of times the value was touched.
    touched: u64,
    /// Written by a local transaction.
    in_txn: bool,
    /// Lost to a concurrent write.
    superseded: bool,
    /// Its lifetime was set while the clock was behind.
    ends_early: bool,
    /// The timestamp of the earlier write that set its lifetime.
    lifetime_set_at: Option<Timestamp>,
    /// The uptimes of an unconfirmed write and of the end of its lifetime, until the next restart.
    written_after: Option<Duration>,
    ends_after: Option<Duration>,
}

/// A replaced record.
#[derive(Clone, Debug)]
pub(super) struct Old {
    pub held: Held,
    /// When it was replaced.
    pub at: Timestamp,
    /// The current uuid of its replacement.
    pub by: Uuid,
}

/// An accepted request, indexed by uuid and key. A transaction also has an entry without a key.
#[derive(Clone, Debug)]
struct Remembered {
    place: (Uuid, Option<Key>),
    text: String,
    answer: Answer,
    /// The size on disk.
    bytes: u64,
}

/// The modeled node's identity and settings.
#[derive(Clone, Debug)]
pub(super) struct Rules {
    pub node: NodeId,
    pub joined_at: Timestamp,
    pub clock_drift_max: Duration,
    pub tombstones_kept: Duration,
    pub idempotency_bytes_max: u64,
    pub history_depth: usize,
    pub blob_threshold_bytes: usize,
}

/// A client's write that lost a merge.
#[derive(Clone, Debug)]
pub(super) struct Lost {
    key: Key,
    at: Timestamp,
    causal: Causal,
    in_txn: bool,
    record: Record,
    winner: Option<Header>,
}

/// The headers that the real store has.
pub(super) type Headers = BTreeMap<Key, Header>;

/// A change in the feed.
pub(super) type Told = (Key, Header, Cause);

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub rules: Rules,
    /// The wall clock.
    pub now: Timestamp,
    pub high_water: Timestamp,
    /// The timestamps of the real store's latest writes, which may be partly random.
    pub drawn: BTreeMap<Dot, Timestamp>,
    /// The part of `high_water` that comes from records, and must survive a restart.
    pub shared_to: Timestamp,
    /// An upper bound on the timestamps of local writes.
    latest: Timestamp,
    /// The current time according to the most recent peer.
    peer_clock: Option<Timestamp>,
    /// How long the process has been running.
    uptime: Duration,
    /// When it started by the first confirmed clock, and by the fastest that timestamped a write.
    confirmed_start: Option<Timestamp>,
    fastest_start: Timestamp,
    pub actor: u64,
    counter: u64,
    pub context: BTreeSet<Dot>,
    pub records: BTreeMap<Key, Held>,
    /// Newest first.
    pub history: BTreeMap<Key, Vec<Old>>,
    /// In order of acceptance.
    remembered: Vec<Remembered>,
    /// The number of evicted requests.
    pub forgotten: usize,
    /// The expected contents of the feed.
    pub feed: Vec<Told>,
    /// Every write ever reported as superseded.
    pub lost: Vec<Lost>,
    /// The places of the reports whose records are written at the end of the current job.
    pub unwritten: Vec<Key>,
}

impl Model {
    pub(super) fn new(rules: Rules, now: Timestamp) -> Self {
        Self {
            rules,
            now,
            high_water: Timestamp::ZERO,
            drawn: BTreeMap::new(),
            shared_to: Timestamp::ZERO,
            latest: Timestamp::ZERO,
            peer_clock: None,
            uptime: Duration::ZERO,
            confirmed_start: None,
            fastest_start: Timestamp::ZERO,
            actor: 0,
            counter: 0,
            context: BTreeSet::new(),
            records: BTreeMap::new(),
            history: BTreeMap::new(),
            remembered: Vec::new(),
            forgotten: 0,
            feed: Vec::new(),
            lost: Vec::new(),
            unwritten: Vec::new(),
        }
    }

    // --- time ------------------------------------------------------------------------------------

    /// Advances both the wall clock and the monotonic clock.
    pub(super) fn wait(&mut self, span: Duration) {
        self.now = self.now.plus(span);
        self.peer_clock = self.peer_clock.map(|clock| clock.plus(span));
        self.uptime += span;
    }

    fn started_at(&self) -> Timestamp {
        self.now.minus(self.uptime)
    }

    /// Whether a fast clock may have timestamped some records.
    fn has_skewed_writes(&self) -> bool {
        self.latest > self.limit().max(self.shared_to)
            || self.fastest_start.since(self.started_at()) > self.rules.clock_drift_max
    }

    /// Whether a record's timestamp, and whether its lifetime, came from a fast clock.
    fn is_skewed(&self, held: &Held) -> (bool, bool) {
        let Header { version, expires_at, .. } = held.record.header;
        let was_ahead = |set_at, shown: Timestamp, uptime: Option<Duration>| {
            let error = shown.since(uptime.map_or(shown, |it| self.started_at().plus(it)));
            set_at > self.limit()
                || (set_at > self.high_water.next() && error > self.rules.clock_drift_max)
        };
        let set_at = held.lifetime_set_at.unwrap_or(version.timestamp);
        (
            was_ahead(version.timestamp, version.timestamp, held.written_after),
            expires_at.is_some_and(|end| was_ahead(set_at, end, held.ends_after)),
        )
    }

    /// Whether an expired value got its lifetime from a slow clock.
    fn was_cut_short(&self, held: &Held) -> bool {
        let (header, drift) = (&held.record.header, self.rules.clock_drift_max);
        if held.ends_early {
            return header.version.timestamp.since(self.now) <= drift;
        }
        let started_at = self.confirmed_start.unwrap_or(self.started_at());
        held.ends_after.zip(header.expires_at).is_some_and(|(end, expires_at)| {
            end > self.uptime + Duration::from_secs(1)
                && started_at.plus(end) > expires_at.plus(drift)
        })
    }

    fn agrees(&self, peer_clock: Timestamp) -> bool {
        self.now.distance(peer_clock) <= self.rules.clock_drift_max
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.peer_clock.is_some_and(|clock| self.agrees(clock))
    }

    /// Later timestamps lie in the future.
    fn limit(&self) -> Timestamp {
        self.high_water.next().max(self.now.plus(self.rules.clock_drift_max))
    }

    /// Records a timestamp that a peer may have seen.
    fn share(&mut self, at: Timestamp) {
        self.shared_to = self.shared_to.max(at);
        self.high_water = self.high_water.max(at);
    }

    fn new_dot(&mut self) -> Dot {
        self.counter += 1;
        let dot = Dot::new(self.actor, self.counter);
        assert!(self.context.insert(dot), "{dot:?} names two writes");
        dot
    }

    fn expired(&self, header: &Header) -> bool {
        header.expires_at.is_some_and(|at| at <= self.now)
    }

    fn is_live(&self, held: &Held) -> bool {
        let value = held.record.header.content != Content::Tombstone;
        value && !self.expired(&held.record.header)
    }

    /// The record that a client sees.
    pub(super) fn live(&self, key: &Key) -> Option<&Held> {
        self.records.get(key).filter(|held| self.is_live(held))
    }

    // --- reads -----------------------------------------------------------------------------------

    pub(super) fn get(&self, key: &Key) -> Option<Entry> {
        self.live(key).map(|held| entry(held, u64::MAX))
    }

    pub(super) fn scan(&self) -> Vec<(Key, Entry)> {
        self.records
            .keys()
            .filter(|key| !key.is_internal())
            .filter_map(|key| Some((key.clone(), self.get(key)?)))
            .collect()
    }

    pub(super) fn counts(&self) -> Counts {
        let public = self.records.iter().filter(|(key, _)| !key.is_internal());
        let keys = public.clone().filter(|(_, held)| self.is_live(held) && !held.marked).count();
        Counts { keys: keys as u64, tombstones: (public.count() - keys) as u64 }
    }

    pub(super) fn revisions(&self, key: &Key) -> Vec<Revision> {
        let Some(current) = self.records.get(key) else { return Vec::new() };
        let is_value = current.record.header.content != Content::Tombstone;
        let outcome =
            if is_value && !self.is_live(current) { Outcome::Expired } else { Outcome::Current };
        let mut revisions = vec![revision(current, outcome, None)];
        for old in self.history.get(key).into_iter().flatten() {
            let at = old.held.record.header.expires_at;
            let expired = at.is_some_and(|at| at <= old.at);
            let outcome = match expired {
                _ if old.held.superseded => Outcome::Superseded,
                true => Outcome::Expired,
                false => Outcome::Replaced,
            };
            revisions.push(revision(&old.held, outcome, Some(old.by)));
        }
        revisions
    }

    // --- clients ---------------------------------------------------------------------------------

    /// Executes a request. `fresh` is the uuid to use if the client sent none, and `cost` returns
    /// the on-disk size of a remembered request.
    pub(super) fn ask(
        &mut self,
        request: &Request,
        fresh: Uuid,
        cost: impl Fn(Uuid, Option<&Key>) -> u64,
    ) -> Answer {
        let before = self.clone();
        let uuid = request.uuid().unwrap_or(fresh);
        let given = request.uuid().is_some();
        let outcome = match request {
            Request::Write(write) => self.write(write, uuid, given),
            Request::Txn(txn) => self.txn(txn, uuid, given),
        };
        // Raise `high_water` last, so that a transaction's writes don't bump each other's
        // timestamps.
        self.high_water = self.high_water.max(self.shared_to);
        match outcome {
            Ok((answer, None)) => answer,
            Ok((answer, Some(places))) => {
                if given {
                    self.remember(request, &answer, uuid, places, cost);
                }
                answer
            }
            Err(refusal) => {
                *self = before;
                refusal
            }
        }
    }

    /// Remembers an accepted request, evicting the oldest ones to stay within the limit.
    fn remember(
        &mut self,
        request: &Request,
        answer: &Answer,
        uuid: Uuid,
        places: Vec<Option<Key>>,
        cost: impl Fn(Uuid, Option<&Key>) -> u64,
    ) {
        for key in places {
            let (text, answer) = (request.text(), answer.clone());
            let (bytes, place) = (cost(uuid, key.as_ref()), (uuid, key));
            self.remembered.push(Remembered { place, text, answer, bytes });
        }
        while self.remembered.iter().map(|found| found.bytes).sum::<u64>()
            > self.rules.idempotency_bytes_max
        {
            self.remembered.remove(0);
            self.forgotten += 1;
        }
    }

    /// Replays a transaction's response. Values it read are included if small or still stored.
    fn replayed(&self, txn: &Txn, answer: &Answer) -> Result<Answer, Answer> {
        let Answer::Done(done) = answer else { return Ok(answer.clone()) };
        let mut done = done.clone();
        let operations = if done.failed.is_empty() { &txn.success } else { &txn.failure };
        let (mut little, mut read) = (1024, 0);
        for (operation, result) in operations.iter().zip(&mut done.results) {
            let OperationResult::Got(Some(entry)) = result else { continue };
            let size = entry.content_bytes();
            if size <= little {
                little -= size;
            } else {
                entry.body = self.kept(operation.key(), &entry.header);
            }
            read += entry.content_bytes();
            if read > txn.content_bytes_max {
                return Err(Answer::ContentTooLarge);
            }
        }
        Ok(Answer::Done(done))
    }

    /// The value for this header, if it is still stored.
    fn kept(&self, key: &Key, header: &Header) -> Option<Bytes> {
        let olds = self.history.get(key).into_iter().flatten().map(|old| &old.held);
        let mut all = self.records.get(key).into_iter().chain(olds);
        let is_it = |held: &&Held| held.record.header.content == header.content;
        all.find(is_it).map(|held| held.record.body.clone())
    }

    /// Whether the key's record or one of its revisions has this uuid, or a parent with it.
    fn has_stored(&self, key: &Key, uuid: Uuid) -> bool {
        let olds = self.history.get(key).into_iter().flatten().map(|old| &old.held);
        let mut headers = olds.chain(self.records.get(key)).map(|it| &it.record.header);
        headers.any(|it| it.version.uuid == uuid || it.parent == Some(uuid))
    }

    fn recall(&self, uuid: Uuid, key: Option<&Key>) -> Option<&Remembered> {
        self.remembered.iter().find(|found| found.place == (uuid, key.cloned()))
    }

    /// Whether a request with this uuid would be treated as a retry.
    pub(super) fn is_remembered(&self, request: &Request) -> bool {
        let key = match request {
            Request::Write(write) => Some(&write.key),
            Request::Txn(_) => None,
        };
        request.uuid().is_some_and(|uuid| self.recall(uuid, key).is_some())
    }

    pub(super) fn remembered_count(&self) -> usize {
        self.remembered.len()
    }

    fn write(&mut self, write: &Write, uuid: Uuid, given: bool) -> Decided {
        let key = &write.key;
        if given && let Some(found) = self.recall(uuid, Some(key)) {
            let same = found.text == Request::Write(write.clone()).text();
            return if same { Ok((found.answer.clone(), None)) } else { Err(Answer::OtherRequest) };
        }
        if given && write.conditions.iter().any(|condition| expects(condition, uuid)) {
            return Err(Answer::OtherRequest);
        }
        let live = self.live(key);
        if !write.conditions.iter().all(|condition| holds(condition, live)) {
            let current = live.map(|held| Box::new(entry(held, CURRENT_BYTES_MAX)));
            return Err(Answer::Precondition(current));
        }
        if given && self.has_stored(key, uuid) {
            return Err(Answer::AlreadyStored);
        }
        let previous = live.map(|held| held.record.header.version);
        if matches!(write.change, Change::Delete | Change::Touch(_)) && previous.is_none() {
            return Err(Answer::NotFound);
        }
        let header = self.put(key, &write.change, uuid, None);
        let previous = previous.map(|version| (version.uuid, version.timestamp));
        let receipt = Receipt {
            uuid,
            timestamp: header.version.timestamp,
            dot: header.dot,
            origin: header.origin,
            expires_at: header.expires_at,
            previous,
            patched: None,
        };
        let written = Answer::Written(Box::new(receipt));
        Ok((written, Some(vec![Some(key.clone())])))
    }

    fn txn(&mut self, txn: &Txn, uuid: Uuid, given: bool) -> Decided {
        if given && let Some(found) = self.recall(uuid, None) {
            if found.text != Request::Txn(txn.clone()).text() {
                return Err(Answer::OtherRequest);
            }
            return Ok((self.replayed(txn, &found.answer)?, None));
        }
        if given && txn.compare.iter().any(|(_, condition)| expects(condition, uuid)) {
            return Err(Answer::OtherRequest);
        }
        let failed: Vec<u32> = (0..)
            .zip(&txn.compare)
            .filter(|(_, (key, condition))| !holds(condition, self.live(key)))
            .map(|(at, _)| at)
            .collect();
        let operations = if failed.is_empty() { &txn.success } else { &txn.failure };
        let (mut results, mut places, mut read) = (Vec::new(), Vec::new(), 0);
        let writes = operations.iter().filter(|it| matches!(it, Operation::Write(..))).count();
        for operation in operations {
            results.push(match operation {
                Operation::Append(..) => unreachable!("no step appends"),
                Operation::Get(key) => {
                    let got = self.get(key);
                    read += got.as_ref().map_or(0, |entry| entry.header.content.size());
                    if read > txn.content_bytes_max as u64 {
                        return Err(Answer::ContentTooLarge);
                    }
                    OperationResult::Got(got.map(Box::new))
                }
                Operation::Write(key, _) if given && self.recall(uuid, Some(key)).is_some() => {
                    return Err(Answer::OtherRequest);
                }
                Operation::Write(key, _) if given && self.has_stored(key, uuid) => {
                    return Err(Answer::AlreadyStored);
                }
                Operation::Write(key, Change::Delete) if self.live(key).is_none() => {
                    OperationResult::Deleted(false)
                }
                Operation::Write(key, Change::Touch(_)) if self.live(key).is_none() => {
                    return Err(Answer::NotFound);
                }
                Operation::Write(key, change) => {
                    let header = self.put(key, change, uuid, Some(writes));
                    places.push(Some(key.clone()));
                    match change {
                        Change::Delete => OperationResult::Deleted(true),
                        Change::Put { .. } | Change::Patch(_) | Change::Touch(_) => {
                            OperationResult::Put(uuid, header.version.timestamp)
                        }
                    }
                }
            });
        }
        places.push(None);
        Ok((Answer::Done(TxnDone { failed, results }), Some(places)))
    }

    /// Applies a client's put or delete, which may be one of the `txn_writes` of a transaction.
    fn put(&mut self, key: &Key, change: &Change, uuid: Uuid, txn_writes: Option<usize>) -> Header {
        let held = self.records.get(key).map(|held| held.record.header.clone());
        let replaced = held.as_ref().map(|held| held.version.timestamp);
        let replaced = replaced.filter(|at| *at <= self.now.plus(self.rules.clock_drift_max));
        let mut timestamp =
            self.now.max(self.high_water.next()).max(replaced.unwrap_or_default().next());
        let may_share = self.is_confirmed() && !self.has_skewed_writes();
        let drawn = self.drawn.get(&Dot::new(self.actor, self.counter + 1));
        if let Some(drawn) = drawn.filter(|_| may_share && self.high_water > self.now) {
            timestamp = timestamp.max(self.high_water.plus(SPREAD_MAX).min(*drawn));
        }
        self.latest = self.latest.max(timestamp);
        let is_shared = may_share || timestamp == self.high_water.next();
        if is_shared {
            self.shared_to = self.shared_to.max(timestamp);
        } else {
            self.fastest_start = self.fastest_start.max(timestamp.minus(self.uptime));
        }
        let end = |lifetime: &Lifetime| match lifetime {
            Lifetime::Unbounded => None,
            Lifetime::Keep => self.live(key).and_then(|held| held.record.header.expires_at),
            Lifetime::For(span) => Some(self.now.plus(*span)),
        };
        let (content, body, expires_at) = match change {
            Change::Delete => (Content::Tombstone, Bytes::new(), None),
            Change::Patch(_) => unreachable!("patches are never generated"),
            Change::Put { content, body, lifetime } => {
                (content.clone(), body.clone(), end(lifetime))
            }
            Change::Touch(lifetime) => {
                let Record { header, body } = &self.records[key].record;
                (header.content.clone(), body.clone(), end(lifetime))
            }
        };
        let (origin, dot) = (self.rules.node, self.new_dot());
        let mut header = Header {
            version: Version { timestamp, origin_joined_at: self.rules.joined_at, uuid },
            dot,
            origin,
            parent: held.as_ref().map(|held| held.version.uuid),
            ancestry: Ancestry::after(held.as_ref(), dot),
            expires_at,
            content,
        };
        if txn_writes > Some(1) {
            header.flag_in_txn();
        }
        let record = Record { header: header.clone(), body };
        let mut held = held_as(record, txn_writes.is_some());
        held.written_after = (!is_shared).then_some(self.uptime);
        if let (Change::Touch(_), Some(before)) = (change, self.records.get(key)) {
            held.touched = before.touched + 1;
        }
        if let Change::Put { lifetime, .. } | Change::Touch(lifetime) = change
            && expires_at.is_some()
        {
            if *lifetime == Lifetime::Keep {
                let before = &self.records[key];
                let set_at =
                    before.lifetime_set_at.unwrap_or(before.record.header.version.timestamp);
                held.ends_early = before.ends_early;
                held.ends_after = before.ends_after;
                held.lifetime_set_at = (!may_share).then_some(set_at);
            } else {
                let is_behind = self.high_water.since(self.now) > self.rules.clock_drift_max;
                held.ends_early = is_behind && !self.is_confirmed();
                held.ends_after = expires_at.map(|end| self.uptime + end.since(self.now));
            }
        }
        self.replace(key, held, Cause::Client);
        header
    }

    /// An expiry must appear in the feed before the key's next change.
    fn announce_expiry(&mut self, key: &Key) {
        if let Some(held) = self.records.get(key)
            && self.expired(&held.record.header)
            && !held.marked
        {
            let header = held.record.header.clone();
            if self.was_cut_short(held) {
                self.lose(key, Causal::Unknown, None);
            }
            self.feed.push((key.clone(), header, Cause::Expiry));
        }
    }

    /// Replaces the current record and moves it to the history.
    fn replace(&mut self, key: &Key, mut held: Held, cause: Cause) {
        let header = held.record.header.clone();
        self.announce_expiry(key);
        self.feed.push((key.clone(), header.clone(), cause));
        let by = header.version;
        let is_large = held.record.body.len() >= self.rules.blob_threshold_bytes;
        held.apart = is_large.then(|| crate::layout::value_name(&header));
        let touched = held.touched;
        let Some(old) = self.records.insert(key.clone(), held) else { return };
        let history = self.history.entry(key.clone()).or_default();
        if touched > 0 {
            // The stored value is reused.
            self.records.get_mut(key).expect("just inserted").apart = old.apart;
            if let Some(last) = history.first_mut() {
                last.by = by.uuid;
            }
        } else {
            history.insert(0, Old { held: old, at: by.timestamp, by: by.uuid });
            history.truncate(self.rules.history_depth);
        }
    }

    // --- peers and sweeps ------------------------------------------------------------------------

    /// Merges records from a peer one at a time.
    pub(super) fn apply(&mut self, records: &[(Key, Record)]) -> MergeResult {
        let mut applied = MergeResult::default();
        for (key, record) in records {
            self.share(record.header.version.timestamp);
            let held = self.records.get(key).map(|held| &held.record.header);
            let is_new = self.context.insert(record.header.dot);
            let counts = is_new || held.is_some_and(|held| held.dot == record.header.dot);
            if !counts && held.is_none() {
                applied.absent.push(key.clone());
            } else if counts && held.is_none_or(|held| rank(held) < rank(&record.header)) {
                let timestamp = record.header.version.timestamp;
                let twin = held.is_some_and(|held| held.version.timestamp == timestamp);
                self.report(key, &record.header);
                let mut held = held_as(record.clone(), false);
                held.touched = self.records.get(key).map_or(0, |before| {
                    if touches(&record.header, before) { before.touched + 1 } else { 0 }
                });
                self.replace(key, Held { replaced_same_timestamp: twin, ..held }, Cause::Peer);
                applied.replaced += 1;
            } else {
                applied.kept += 1;
            }
        }
        applied
    }

    /// Reports the current record as superseded if it is an unexpired local write that `winner` had
    /// not seen.
    fn report(&mut self, key: &Key, winner: &Header) {
        let Some(held) = self.records.get(key) else { return };
        let header = &held.record.header;
        let is_over = self.expired(header);
        let is_same = header.version.uuid == winner.version.uuid;
        let is_same = is_same && header.content == winner.content;
        let apart = winner.version.timestamp.since(header.version.timestamp);
        let may_forget = winner.ancestry.is_full() || apart >= self.rules.tombstones_kept;
        let causal = match winner.causality(header) {
            Causality::Descends => return,
            Causality::Unrelated if may_forget => Causal::Unknown,
            _ => Causal::Concurrent,
        };
        if header.origin != self.rules.node || is_over || is_same {
            return;
        }
        self.lose(key, causal, Some(winner.clone()));
    }

    fn lose(&mut self, key: &Key, causal: Causal, winner: Option<Header>) {
        let held = &self.records[key];
        let header = &held.record.header;
        let report = self.lost.len() as u64 + 1;
        self.feed.push((key.clone(), header.clone(), Cause::Superseded { report }));
        if causal != Causal::LetGo {
            self.unwritten.push(place_of(None, report, key, header.version.uuid));
        }
        self.lost.push(Lost {
            key: key.clone(),
            at: self.now,
            causal,
            in_txn: held.in_txn,
            record: held.record.clone(),
            winner,
        });
        if let Some(held) = self.records.get_mut(key) {
            held.superseded = true;
        }
    }

    /// Writes the record of a report. The model does not know how that is encoded.
    pub(super) fn write_report(&mut self, place: &Key, Record { header, body }: Record) {
        let change = Change::Put { content: header.content, body, lifetime: Lifetime::Unbounded };
        self.put(place, &change, header.version.uuid, None);
        self.high_water = self.high_water.max(self.shared_to);
    }

    /// All reports, as a client would see them now.
    pub(super) fn reports(&self) -> Vec<Report> {
        let shown = |lost: &Lost| {
            let Lost { key, at, causal, in_txn, record, winner } = lost;
            let winner = winner.as_ref().map(|winner| {
                let small = winner.content.size() <= CURRENT_BYTES_MAX;
                let body = self.kept(key, winner).filter(|_| small);
                let is_delete = winner.content == Content::Tombstone;
                let body = if is_delete { Some(Bytes::new()) } else { body };
                Entry { header: winner.clone(), body }
            });
            Report {
                by: Reporter::Own,
                key: key.clone(),
                at: *at,
                causal: *causal,
                txn: in_txn.then_some(record.header.version.uuid),
                lost: Entry { header: record.header.clone(), body: Some(record.body.clone()) },
                winner,
                base: crate::Base::Unknown,
            }
        };
        self.lost.iter().map(shown).collect()
    }

    /// Updates the expiry marks and drops old dead records. Returns the number of records expired,
    /// revived and dropped.
    pub(super) fn sweep(&mut self, horizon: Timestamp) -> [u64; 3] {
        assert!(horizon <= self.now);
        let mut due = Vec::new();
        for (key, held) in &self.records {
            if held.marked != self.expired(&held.record.header) {
                due.push((held.record.header.expires_at, key.clone()));
            }
        }
        due.sort();
        let mut revived = 0;
        for (_, key) in &due {
            self.announce_expiry(key);
            let held = self.records.get_mut(key).unwrap();
            if held.marked {
                self.feed.push((key.clone(), held.record.header.clone(), Cause::Revival));
                revived += 1;
            }
            held.marked = !held.marked;
            held.ends_early = false;
            held.superseded = false;
        }
        let expired = due.len() - revived;

        let old = horizon.minus(self.rules.tombstones_kept).micros() / 60_000_000 * 60_000_000;
        let is_old =
            |held: &Held| dies_at(&held.record.header).is_some_and(|at| at.micros() <= old);
        let dropped = self.records.extract_if(.., |_, held| is_old(held)).count();
        self.history.retain(|key, _| self.records.contains_key(key));
        [expired, revived, dropped].map(|count| count as u64)
    }

    /// Opens a session, if the clocks agree. Returns how many records were restamped.
    pub(super) fn open(&mut self, peer_clock: Timestamp, stored: &Headers) -> Option<usize> {
        if !self.agrees(peer_clock) {
            return None;
        }
        self.peer_clock = Some(peer_clock);
        self.confirmed_start = self.confirmed_start.or(Some(self.started_at()));
        let restamped = self.restamp_skewed(stored);
        self.share(self.latest);
        self.high_water = self.high_water.max(self.now.min(peer_clock));
        Some(restamped)
    }

    /// Restamps what a fast clock has timestamped and returns the number of records. The new times
    /// are copied from `stored` and only bounded here.
    pub(super) fn restamp_skewed(&mut self, stored: &Headers) -> usize {
        if !self.has_skewed_writes() {
            return 0;
        }
        let written = |held: &Held| held.record.header.version.timestamp;
        let mut future = self.records.clone();
        future.retain(|_, held| self.is_skewed(held) != (false, false));
        for key in future.keys() {
            self.restamp(key, &stored[key]);
        }
        self.latest = self.records.values().map(written).max().unwrap_or_default();
        self.fastest_start = self.started_at();
        future.len()
    }

    fn restamp(&mut self, key: &Key, new: &Header) {
        self.announce_expiry(key);
        let at = new.version.timestamp;
        let limit = self.limit();
        let is_expired = self.expired(new);
        let (has_wrong_timestamp, has_wrong_end) = self.is_skewed(&self.records[key]);
        let held = self.records.get_mut(key).unwrap();
        let header = &mut held.record.header;
        let written_at = header.version.timestamp;
        let latest = if has_wrong_timestamp { self.now } else { written_at.next() };
        assert!(
            self.high_water < at && at <= latest.max(self.high_water.next()),
            "{key} is now dated {at}"
        );
        if has_wrong_end {
            assert!(new.expires_at < header.expires_at || header.expires_at <= Some(limit));
            header.expires_at = header.expires_at.and(new.expires_at);
            held.lifetime_set_at = None;
        }
        header.version.timestamp = at;
        held.marked = is_expired;
        held.ends_early &= !is_expired;
        held.superseded = false;
        let cause = if is_expired { Cause::Expiry } else { Cause::Client };
        self.feed.push((key.clone(), header.clone(), cause));
        if held.touched == 0
            && let Some(old) = self.history.get_mut(key).and_then(|all| all.first_mut())
        {
            old.at = at;
        }
    }

    /// Removes a record that a peer has seen but no longer has.
    pub(super) fn let_go(&mut self, key: &Key) {
        let Some(held) = self.records.get(key) else { return };
        let header = held.record.header.clone();
        self.announce_expiry(key);
        if self.live(key).is_some() {
            let is_own = header.origin == self.rules.node;
            self.lose(key, if is_own { Causal::Unknown } else { Causal::LetGo }, None);
            self.feed.push((key.clone(), header.clone(), Cause::ObservedRemove));
        }
        self.records.remove(key);
        self.history.remove(key);
    }

    /// Restarts the node with new settings.
    pub(super) fn reopen(&mut self, history_depth: usize, blob_threshold_bytes: usize) {
        self.rules.history_depth = history_depth;
        self.rules.blob_threshold_bytes = blob_threshold_bytes;
        (self.peer_clock, self.counter, self.uptime) = (None, 0, Duration::ZERO);
        (self.confirmed_start, self.fastest_start) = (None, Timestamp::ZERO);
        for held in self.records.values_mut() {
            (held.written_after, held.ends_after) = (None, None);
        }
    }
}

/// The response and, for a new request, the keys to remember it under. `Err` is a rejection.
type Decided = Result<(Answer, Option<Vec<Option<Key>>>), Answer>;

/// When a record dies, if ever.
pub(super) fn dies_at(header: &Header) -> Option<Timestamp> {
    if header.content == Content::Tombstone {
        Some(header.version.timestamp)
    } else {
        header.expires_at
    }
}

fn held_as(record: Record, in_txn: bool) -> Held {
    Held {
        record,
        replaced_same_timestamp: false,
        marked: false,
        apart: None,
        touched: 0,
        in_txn,
        superseded: false,
        ends_early: false,
        lifetime_set_at: None,
        written_after: None,
        ends_after: None,
    }
}

/// Whether a peer rewrote a live record with the same value.
fn touches(header: &Header, before: &Held) -> bool {
    let old = &before.record.header;
    let follows = header.parent == Some(old.version.uuid) && header.content == old.content;
    follows && old.is_live(header.version.timestamp)
}

/// The sort key for the specified version order.
fn rank(header: &Header) -> (Timestamp, Reverse<Timestamp>, Uuid, RecordHash) {
    let version = header.version;
    (version.timestamp, Reverse(version.origin_joined_at), version.uuid, header.hash())
}

fn entry(held: &Held, content_bytes_max: u64) -> Entry {
    let header = held.record.header.clone();
    let shown = header.content.size() <= content_bytes_max;
    Entry { header, body: shown.then(|| held.record.body.clone()) }
}

fn revision(held: &Held, outcome: Outcome, by: Option<Uuid>) -> Revision {
    let body = Some(held.record.body.clone());
    Revision { header: held.record.header.clone(), body, touched: held.touched, outcome, by }
}

/// Whether the condition explicitly expects this uuid.
fn expects(condition: &Condition, uuid: Uuid) -> bool {
    match condition {
        Condition::Match(Tags::These(list)) => list.contains(&uuid),
        Condition::Expect(Expected::Uuid(named) | Expected::Version { uuid: named, .. }) => {
            *named == uuid
        }
        _ => false,
    }
}

/// Evaluates a condition against the live value, if any.
fn holds(condition: &Condition, live: Option<&Held>) -> bool {
    let uuid = live.map(|held| held.record.header.version.uuid);
    let timestamp = live.map(|held| held.record.header.version.timestamp);
    let named = |tags: &Tags| match tags {
        Tags::Any => live.is_some(),
        Tags::These(list) => list.iter().any(|tag| Some(*tag) == uuid),
    };
    match condition {
        Condition::Match(tags) => named(tags),
        Condition::NoneMatch(tags) => !named(tags),
        Condition::Tests(..) => unreachable!("patches are never generated"),
        Condition::Expect(expected) => match expected {
            Expected::Uuid(expected) => uuid == Some(*expected),
            Expected::Timestamp(expected) => {
                timestamp == Some(*expected)
                    && live.is_some_and(|held| !held.replaced_same_timestamp)
            }
            Expected::Version { uuid: u, timestamp: t } => {
                uuid == Some(*u) && timestamp == Some(*t)
            }
            Expected::Json(text) => live.is_some_and(|held| text.equals(&held.record.body)),
            Expected::Bytes(bytes) => live.is_some_and(|held| held.record.body == bytes),
            Expected::Absent => live.is_none(),
            Expected::Exists => live.is_some(),
        },
    }
}
