//! Clients of the strong keys, and the record of what they were told.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use kvs_cluster::quorum::{Quorum, QuorumError};
use kvs_core::model::patch::{Patch, PatchOperation, Pointer};
use kvs_core::model::{
    Condition, ContentType, Expected, Header, Key, Prefix, Receipt, TextPrefix, Timestamp, json,
};
use kvs_exemptions::{Exemption, Verdict, judge};
use kvs_store::{
    Change, Entry, Lifetime, OperationResult, PatchChange, Store, Txn, TxnDone, Write, WriteError,
};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Counts;
use super::history::{CALLS_MAX, Call, Operation, Response, is_linearizable};
use crate::clock::EPOCH_US;
use crate::plan::pick;

pub const LIFETIME_MAX: Duration = Duration::from_secs(3);
/// The clients move on to new keys after this many requests.
const GROUP_REQUESTS: usize = 80;
/// The calls that a key keeps free for retries and the last read.
const _: () = assert!(GROUP_REQUESTS + 16 <= CALLS_MAX);

/// Two more keys of a group, which only change together.
const TWINS: [&str; 2] = ["left", "right"];

/// Keys under one prefix. Every other time, they are a group and so share a register.
struct Group {
    prefix: Prefix,
    keys: [Key; 3],
    requests: usize,
}

impl Group {
    fn new(generation: u64, number: usize) -> Self {
        let at = if number.is_multiple_of(2) { "@" } else { "" };
        let prefix = format!("strong/{at}{generation}-{number}");
        let key = |name: u32| Key::parse(&format!("{prefix}/{name}")).expect("a key");
        let keys = [key(0), key(1), key(2)];
        Self { prefix: Prefix::parse(&prefix).expect("a prefix"), keys, requests: 0 }
    }
}

/// Returns the generation whose clients have used `key`.
pub fn generation_of(key: &Key) -> u64 {
    let name = key.as_str().trim_start_matches("strong/").trim_start_matches('@');
    name.split('-').next().and_then(|part| part.parse().ok()).expect("a group's key")
}

/// A request, which may be sent more than once.
#[derive(Clone)]
struct Request {
    number: u64,
    generation: u64,
    key: Key,
    operation: Operation,
    lifetime: Option<Duration>,
    uuid: Option<Uuid>,
    /// Whether it is sent as a transaction, which also writes the group's [`TWINS`].
    is_txn: bool,
}

/// What all clients know together.
pub struct Book {
    start: Instant,
    /// Each generation has its own keys, because a recovery may lose writes.
    groups: BTreeMap<u64, Vec<Group>>,
    calls: BTreeMap<Key, Vec<Call>>,
    /// The generations that a node has left, each with the earliest and latest time of that.
    departures: Vec<(u64, Duration, Duration)>,
    requests: u64,
    /// Requests with a uuid that any client may send again.
    repeatable: Vec<Request>,
    /// Why values may expire early, if they may.
    pub early_expiry: Option<Exemption>,
    pub counts: Counts,
}

impl Book {
    pub fn new(start: Instant) -> Self {
        Self {
            start,
            groups: BTreeMap::new(),
            calls: BTreeMap::new(),
            departures: Vec::new(),
            requests: 0,
            repeatable: Vec::new(),
            early_expiry: None,
            counts: Counts::new(),
        }
    }

    pub fn count(&mut self, kind: &'static str, has_happened: bool) {
        *self.counts.entry(kind).or_default() += u64::from(has_happened);
    }

    /// Notes that a node has left `generation` at some moment `since` then.
    pub fn note_departure(&mut self, generation: u64, since: Instant) {
        self.departures.push((generation, since - self.start, self.start.elapsed()));
    }

    /// Whether a voter may have taken the call in one generation and decided it in the next. The
    /// node that relayed the call need not know that, for example if its disk is failing.
    fn spans_recovery(&self, key: &Key, call: &Call) -> bool {
        self.departures.iter().any(|&(generation, earliest, latest)| {
            generation == generation_of(key) && call.began <= latest && earliest <= call.ended
        })
    }

    pub fn keys(&self) -> Vec<Key> {
        self.calls.keys().cloned().collect()
    }

    /// Returns a key whose history is not linearizable, and describes that.
    pub fn find_violation(&self) -> Option<(Key, String)> {
        let (key, calls) = self.calls.iter().find(|(key, _)| self.judge_history(key).is_err())?;
        let calls: Vec<_> = calls.iter().map(|call| format!("{call:?}")).collect();
        Some((key.clone(), format!("no order explains\n{}", calls.join("\n"))))
    }

    /// Relaxes a key's history one exemption at a time, until it is linearizable.
    fn judge_history(&self, key: &Key) -> Verdict {
        let mut calls = self.calls[key].clone();
        let is_explained = |calls: &[Call]| {
            let counts =
                |call: &&Call| call.operation != Operation::Get || call.ended < Duration::MAX;
            is_linearizable(&Vec::from_iter(calls.iter().filter(counts).copied()))
        };
        let holds = is_explained(&calls);
        for call in calls.iter_mut().filter(|call| self.spans_recovery(key, call)) {
            (call.response, call.ended) = (Response::InDoubt, Duration::MAX);
        }
        let is_from_recovery = !holds && is_explained(&calls);
        for call in &mut calls {
            call.lifetime = call.lifetime.map(|_| Duration::ZERO);
        }
        let early_expiry = self.early_expiry.map(|it| (it, !holds && is_explained(&calls)));
        let exemptions = [(Exemption::Recovery, is_from_recovery)].into_iter().chain(early_expiry);
        judge("a strong key is not linearizable", holds, exemptions)
    }

    /// Returns the group for one more request.
    fn group(&mut self, generation: u64) -> &Group {
        let groups = self.groups.entry(generation).or_default();
        if groups.last().is_none_or(|group| group.requests >= GROUP_REQUESTS) {
            groups.push(Group::new(generation, groups.len()));
            self.repeatable.clear();
        }
        let group = groups.last_mut().expect("just added");
        group.requests += 1;
        group
    }

    /// Returns the timestamp of a recent value of `key`, as someone was told it.
    fn recent_timestamp(&self, key: &Key) -> Option<u64> {
        self.calls.get(key)?.iter().rev().find_map(|call| match call.response {
            Response::Wrote(timestamp, number) => Some(number.map(|_| timestamp)),
            Response::Saw(seen) => Some(seen.map(|(timestamp, _)| timestamp)),
            Response::InDoubt => None,
        })?
    }

    /// Enters a call as one that never ends, which is what remains if its node is killed.
    fn begin(&mut self, request: &Request) -> usize {
        let calls = self.calls.entry(request.key.clone()).or_default();
        calls.push(Call {
            request: request.number,
            operation: request.operation,
            lifetime: request.lifetime,
            began: self.start.elapsed(),
            ended: Duration::MAX,
            response: Response::InDoubt,
        });
        calls.len() - 1
    }

    /// Completes a call. Without a response it had no effect, and becomes a read that never ends.
    fn end(&mut self, key: &Key, at: usize, response: Option<Response>) {
        let call = &mut self.calls.get_mut(key).expect("it has begun")[at];
        match response {
            Some(response) => (call.response, call.ended) = (response, self.start.elapsed()),
            None => call.operation = Operation::Get,
        }
    }
}

pub struct Client {
    pub quorum: Quorum,
    pub store: Store,
    pub book: Arc<Mutex<Book>>,
    pub rng: StdRng,
    pub pause_ms_max: u64,
    /// Whether it also lists all of `strong/`, which fetches every group from the voters.
    pub lists_all: bool,
}

impl Client {
    pub async fn run(mut self, no_more: CancellationToken) {
        while !no_more.is_cancelled() {
            if !self.store.votes().view().config.is_founded() {
                sleep(Duration::from_millis(20)).await;
                continue;
            }
            // Bursts make requests share batches, and let batches continue without a prepare.
            if self.rng.random_bool(0.4) {
                sleep(Duration::from_millis(self.rng.random_range(0..=self.pause_ms_max))).await;
            }
            let began = Instant::now();
            let request = self.draw();
            match request.operation {
                Operation::Get if self.rng.random_bool(0.3) => self.list(&request).await,
                Operation::Get => drop(self.read(&request).await),
                _ => self.write(&request).await,
            }
            if began == Instant::now() {
                sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Reads until that succeeds, and returns the header of the value.
    pub async fn read_for_good(
        &self,
        key: &Key,
        within: Duration,
    ) -> Result<Option<Header>, QuorumError> {
        let request = self.request(generation_of(key), key.clone(), Operation::Get);
        let deadline = Instant::now() + within;
        loop {
            match self.read(&request).await {
                Err(_) if Instant::now() < deadline => sleep(Duration::from_secs(1)).await,
                read => return read.map(|entry| entry.map(|entry| entry.header)),
            }
        }
    }

    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().expect("one thread")
    }

    fn current_generation(&self) -> u64 {
        // Two recoveries can have the same number, but not the same seed.
        self.store.votes().view().config.seed
    }

    fn request(&self, generation: u64, key: Key, operation: Operation) -> Request {
        let mut book = self.book();
        book.requests += 1;
        Request {
            number: book.requests,
            generation,
            key,
            operation,
            lifetime: None,
            uuid: None,
            is_txn: false,
        }
    }

    fn draw(&mut self) -> Request {
        let generation = self.current_generation();
        let shared = self.book.clone();
        let mut book = shared.lock().expect("one thread");
        let key = book.group(generation).keys[*pick(&mut self.rng, &[0, 0, 0, 1, 1, 2])].clone();
        if self.rng.random_bool(0.15)
            && let Some(again) = book.repeatable.pop_if(|it| it.generation == generation)
        {
            book.count("repeated requests", true);
            return again;
        }
        let recent = book.recent_timestamp(&key);
        let number = 1000 * (i64::try_from(book.requests).expect("few") + 1);
        drop(book);
        let operation = match self.rng.random_range(0..12) {
            0..3 => Operation::Get,
            3 => Operation::Put(number),
            4..6 => Operation::Swap(recent, number),
            6 => Operation::Swap(None, number),
            7..10 => Operation::Increment,
            10 => Operation::Delete(recent),
            _ => Operation::Delete(None),
        };
        let mut request = self.request(generation, key, operation);
        if matches!(operation, Operation::Put(_) | Operation::Swap(..)) && self.rng.random_bool(0.3)
        {
            request.lifetime = Some(LIFETIME_MAX / *pick(&mut self.rng, &[1, 10, 100]));
        }
        let is_put = matches!(operation, Operation::Put(_) | Operation::Swap(..));
        request.is_txn = is_put && request.key.group().is_some() && self.rng.random_bool(0.5);
        if operation != Operation::Get && self.rng.random_bool(0.4) {
            // Only version 7 is safe from a voter whose clock jumps past the time that it is kept.
            let now = Duration::from_micros(EPOCH_US.unsigned_abs()) + self.book().start.elapsed();
            let millis = u64::try_from(now.as_millis()).expect("a date");
            let uuid = uuid::Builder::from_unix_timestamp_millis(millis, &self.rng.random());
            request.uuid = Some(uuid.into_uuid());
        }
        request
    }

    /// Records a response, unless it may come from another generation.
    fn end(&self, request: &Request, at: usize, response: Option<Response>) {
        if self.current_generation() == request.generation {
            self.book().end(&request.key, at, response);
        }
    }

    async fn read(&self, request: &Request) -> Result<Option<Entry>, QuorumError> {
        let at = self.book().begin(request);
        let read = self.quorum.read(&request.key).await;
        self.end(request, at, read.as_ref().ok().map(|entry| saw(entry.as_ref())));
        self.book().count("reads", read.is_ok());
        read
    }

    /// A list counts as a read of each key in the group.
    async fn list(&self, request: &Request) {
        let (prefix, keys) = {
            let book = self.book();
            let group = book.groups[&request.generation].last().expect("it was drawn from one");
            // All of `strong/` comes partly from the replica, and partly from the voters.
            let is_wide = self.lists_all && request.number.is_multiple_of(3);
            (if is_wide { Prefix::strong() } else { group.prefix.clone() }, group.keys.clone())
        };
        let reads = keys.map(|key| self.request(request.generation, key, Operation::Get));
        let places = reads.each_ref().map(|read| self.book().begin(read));
        let listed = list(&self.quorum, (&prefix).into()).await.map(BTreeMap::from_iter);
        for (read, at) in reads.iter().zip(places) {
            self.end(read, at, listed.as_ref().ok().map(|listed| saw(listed.get(&read.key))));
        }
        self.book().count("lists", listed.is_ok());
        // Only a recovery may split a transaction, and the clients then move on to other keys.
        if let Ok(listed) = listed
            && self.current_generation() == request.generation
        {
            let twins = twins(&reads[0].key).map(|key| listed.get(&key).map(|it| it.body.clone()));
            assert_eq!(twins[0], twins[1], "a list of {prefix:?} shows half of a transaction");
        }
    }

    async fn write(&mut self, request: &Request) {
        let at = self.book().begin(request);
        if request.uuid.is_some() && self.rng.random_bool(0.3) {
            self.book().repeatable.push(request.clone());
        }
        let written = if request.is_txn {
            let done = self.quorum.txn(request.to_txn(), true, None).await;
            done.map(|done| ("transactions", ran(request.operation, &done)))
        } else {
            let receipt = self.quorum.write(request.to_write(), None).await;
            receipt.map(|receipt| ("writes", wrote(request.operation, &receipt)))
        };
        let (kind, response) = match written {
            Ok((kind, response)) => (kind, Some(response)),
            // It does not say what it saw.
            Err(QuorumError::Rejected(WriteError::NotYet(_))) => ("rejections", None),
            Err(QuorumError::Rejected(WriteError::PreconditionFailed { current })) => {
                ("rejections", Some(saw(current.as_deref())))
            }
            Err(QuorumError::Rejected(WriteError::NotFound)) => ("rejections", Some(saw(None))),
            Err(QuorumError::OutcomeUnknown) => ("writes in doubt", Some(Response::InDoubt)),
            Err(QuorumError::Rejected(WriteError::OtherRequest)) => panic!("each uuid is unique"),
            Err(_) => ("writes without a quorum", None),
        };
        self.end(request, at, response);
        self.book().count(kind, true);
        if request.uuid.is_some() && response == Some(Response::InDoubt) {
            let mut book = self.book();
            let group = book.groups[&request.generation].last().expect("it was drawn from one");
            if group.keys.contains(&request.key) {
                book.repeatable.push(request.clone());
            }
        }
    }
}

pub async fn list(quorum: &Quorum, prefix: TextPrefix) -> Result<Vec<(Key, Entry)>, QuorumError> {
    quorum.pages(prefix, None).await?.map_ok(|page| page.values).try_concat().await
}

/// Returns the twins in the group of `key`.
fn twins(key: &Key) -> [Key; 2] {
    let (group, _) = key.as_str().rsplit_once('/').expect("it has a prefix");
    TWINS.map(|name| Key::parse(&format!("{group}/{name}")).expect("a key"))
}

impl Request {
    fn to_txn(&self) -> Txn {
        let Write { key, change, conditions, uuid } = self.to_write();
        // Every other time, this makes the state so large that a voter which is behind fetches it.
        let number = self.number.to_string() + &" ".repeat(self.number as usize % 2 * 9_000);
        let twin = Change::put(ContentType::json(), number.into(), Lifetime::Unbounded);
        let mut success = vec![kvs_store::Operation::Write(key.clone(), change)];
        success.extend(twins(&key).map(|key| kvs_store::Operation::Write(key, twin.clone())));
        let compare = conditions.into_iter().map(|condition| (key.clone(), condition)).collect();
        Txn { compare, success, failure: Vec::new(), uuid, content_bytes_max: usize::MAX }
    }

    fn to_write(&self) -> Write {
        let lifetime = self.lifetime.map_or(Lifetime::Unbounded, Lifetime::For);
        let put = |number| {
            Change::put(ContentType::json(), format!(r#"{{"n":{number}}}"#).into(), lifetime)
        };
        let is_at = |micros| Condition::Expect(Expected::Timestamp(Timestamp::saturating(micros)));
        let (change, condition) = match self.operation {
            Operation::Get => unreachable!("it is a write"),
            Operation::Put(number) => (put(number), None),
            Operation::Swap(expected, number) => {
                (put(number), Some(expected.map_or(Condition::Expect(Expected::Absent), is_at)))
            }
            Operation::Increment => {
                let pointer = Pointer::parse("/n").expect("a pointer");
                let one = json::Text::new("1".into()).expect("a number");
                let patch = Patch::Operations(vec![PatchOperation::Increment(pointer, one)]);
                (Change::Patch(Box::new(PatchChange::new(patch, lifetime, 1024))), None)
            }
            Operation::Delete(expected) => (Change::Delete, expected.map(is_at)),
        };
        let uuid = self.uuid;
        Write { key: self.key.clone(), change, conditions: condition.into_iter().collect(), uuid }
    }
}

fn number_in(body: &[u8]) -> i64 {
    let value: serde_json::Value = serde_json::from_slice(body).expect("JSON");
    value["n"].as_i64().expect("a number")
}

fn saw(entry: Option<&Entry>) -> Response {
    Response::Saw(entry.map(|Entry { header, body }| {
        (header.version.timestamp.micros(), number_in(body.as_ref().expect("a value")))
    }))
}

fn ran(operation: Operation, done: &TxnDone) -> Response {
    let (Operation::Put(number) | Operation::Swap(_, number), OperationResult::Put(_, timestamp)) =
        (operation, &done.results[0])
    else {
        panic!("a transaction begins with a put: {done:?}");
    };
    Response::Wrote(timestamp.micros(), Some(number))
}

fn wrote(operation: Operation, receipt: &Receipt) -> Response {
    let number = match operation {
        Operation::Put(number) | Operation::Swap(_, number) => Some(number),
        Operation::Increment => Some(number_in(receipt.patched.as_ref().expect("it is small"))),
        Operation::Get | Operation::Delete(_) => None,
    };
    Response::Wrote(receipt.timestamp.micros(), number)
}
