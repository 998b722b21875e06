//! Generates random histories.
//!
//! Steps are symbolic. They refer to "the current version" or "the third request" and are only
//! resolved when they run. Any subset of a history is therefore valid, which allows failing
//! histories to be minimized.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

use super::model::{Held, Model, Request};
use crate::{Change, Lifetime, Operation, Txn, Write};
use kvs_core::model::{
    Ancestry, Condition, Content, ContentType, Dot, Expected, Header, Key, NodeId, Record, Tags,
    Timestamp, Version, json,
};

/// Some keys are deliberately prefixes of others.
pub(super) const KEYS: [&str; 6] = ["a", "a/b", "a/b/c", "a/bc", "ab", "z"];

#[derive(Clone, Debug)]
pub(super) enum Step {
    Write {
        key: usize,
        shape: Shape,
        conditions: Vec<Guess>,
        name: Name,
    },
    Txn(Box<Plan>),
    /// Resends an earlier request, possibly altered.
    Retry {
        nth: usize,
        altered: Option<Alteration>,
    },
    Remote(Vec<Remote>),
    /// A session with a peer whose clock is `skew` ahead and that has dropped one key's record.
    Session {
        skew: i64,
        gone: Option<usize>,
    },
    /// Five minutes pass between two sweeps.
    Wait,
    /// Requests and records submitted at once, so that the writer batches them.
    Together(Vec<Step>),
    Clock(Move),
    Sweep,
    Reopen {
        history_depth: u32,
        blob_threshold_bytes: usize,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Plan {
    compare: Vec<(usize, Guess)>,
    success: Vec<Act>,
    failure: Vec<Act>,
    name: Name,
    content_bytes_max: usize,
}

#[derive(Clone, Debug)]
pub(super) enum Act {
    Write(usize, Shape),
    Get(usize),
}

/// The kind of write.
#[derive(Clone, Debug)]
pub(super) enum Shape {
    Put { text: u8, size: usize, json: bool, lifetime: Lifetime },
    Delete,
    Touch { lifetime: Lifetime },
}

/// The client's uuid.
#[derive(Clone, Copy, Debug)]
pub(super) enum Name {
    None,
    New(u128),
    /// Taken from a small pool, to cause collisions.
    Shared(u128),
}

/// A symbolic condition.
#[derive(Clone, Debug)]
pub(super) enum Guess {
    Uuid(Which),
    Timestamp(Which),
    Version(Which, Which),
    Json(Which),
    Bytes(Which),
    Absent,
    Exists,
    MatchAny,
    Match(Vec<Which>),
    NoneMatchAny,
    NoneMatch(Vec<Which>),
}

/// Selects one of a key's records.
#[derive(Clone, Copy, Debug)]
pub(super) enum Which {
    /// The current record, even if deleted or expired.
    Current,
    /// A record seen earlier.
    Earlier(usize),
    /// A record that never existed.
    Never,
}

/// How a retry differs from the original request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Alteration {
    Bytes,
    ContentType,
    Lifetime,
    Conditions,
    Kind,
    Key,
}

/// A record from a peer.
#[derive(Clone, Debug)]
pub(super) enum Remote {
    New {
        key: usize,
        when: When,
        node: u128,
        name: Name,
        shape: Shape,
        knows: Knows,
    },
    /// The current version with different content.
    Clone {
        key: usize,
        text: u8,
    },
    /// A record seen earlier.
    Again {
        key: usize,
        nth: usize,
    },
}

/// How much of the local record's lineage a remote write has seen.
#[derive(Clone, Copy, Debug)]
pub(super) enum Knows {
    All,
    Nothing,
    /// Enough other actors to fill the ancestry.
    Many,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum When {
    FromNow(i64),
    FromCurrent(i64),
}

/// A wall-clock jump in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) enum Move {
    By(i64),
    /// To a key's expiry time.
    ToExpiry(usize, i64),
    /// Back by the maximum drift.
    BackByBound(i64),
}

const MS: i64 = 1_000;
const S: i64 = 1_000_000;

// --- drawing -------------------------------------------------------------------------------------

/// Generates a history from a seed.
pub(super) fn draw(seed: u64) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let steps = rng.random_range(20..300);
    let mut steps: Vec<_> = (0..steps).map(|_| step(&mut rng)).collect();
    // Random steps rarely set the clock far ahead and correct it before the next session.
    let at = rng.random_range(0..steps.len() - 8);
    steps[at] = Step::Clock(Move::By(7200 * S));
    steps[at + 6] = Step::Clock(Move::By(-7200 * S));
    steps[at + 8] = Step::Session { skew: 0, gone: None };
    steps
}

fn one<T: Clone>(rng: &mut StdRng, of: &[T]) -> T {
    of[rng.random_range(0..of.len())].clone()
}

fn key(rng: &mut StdRng) -> usize {
    // Make one key hotter than the rest.
    if rng.random_range(0..3) == 0 { 0 } else { rng.random_range(0..KEYS.len()) }
}

fn step(rng: &mut StdRng) -> Step {
    match rng.random_range(0..108) {
        0..6 => Step::Together((0..rng.random_range(2..6)).map(|_| request(rng)).collect()),
        6..77 => request(rng),
        77..92 => Step::Clock(movement(rng)),
        92..100 => Step::Sweep,
        100..102 => Step::Wait,
        102..106 => Step::Session {
            skew: one(rng, &[0, 0, S, -60 * S, 60 * S, 60 * S + 1, -60 * S - 1]),
            gone: rng.random::<bool>().then(|| key(rng)),
        },
        _ => Step::Reopen {
            history_depth: one(rng, &[3, 3, 3, 1, 0, 8]),
            blob_threshold_bytes: one(rng, &[64, 64, 0, 1000]),
        },
    }
}

fn request(rng: &mut StdRng) -> Step {
    match rng.random_range(0..77) {
        0..38 => Step::Write {
            key: key(rng),
            shape: shape(rng),
            conditions: guesses(rng),
            name: name(rng),
        },
        38..52 => Step::Txn(Box::new(plan(rng))),
        52..64 => Step::Retry {
            nth: rng.random_range(0..1000),
            altered: (rng.random_range(0..3) == 0).then(|| alteration(rng)),
        },
        _ => Step::Remote((0..rng.random_range(1..4)).map(|_| remote(rng)).collect()),
    }
}

fn shape(rng: &mut StdRng) -> Shape {
    if rng.random_range(0..4) == 0 {
        return Shape::Delete;
    }
    if rng.random_range(0..6) == 0 {
        return Shape::Touch { lifetime: lifetime(rng) };
    }
    let size = match rng.random_range(0..40) {
        // Too large to be included in a rejection.
        0 => 70_000,
        n => one(rng, &[0, 7, 63, 64, 65, 300][..=n % 6]),
    };
    Shape::Put {
        text: rng.random_range(0..3),
        size,
        json: rng.random_range(0..2) == 0,
        lifetime: lifetime(rng),
    }
}

fn lifetime(rng: &mut StdRng) -> Lifetime {
    let spans = [1, 1000, 30_000, 60_000, 90_000, 36_500 * 86_400_000];
    match rng.random_range(0..10) {
        0..4 => Lifetime::Unbounded,
        4..6 => Lifetime::Keep,
        _ => Lifetime::For(Duration::from_millis(one(rng, &spans))),
    }
}

fn guesses(rng: &mut StdRng) -> Vec<Guess> {
    let count = one(rng, &[0, 0, 0, 0, 0, 1, 1, 1, 1, 2]);
    (0..count).map(|_| guess(rng)).collect()
}

fn guess(rng: &mut StdRng) -> Guess {
    let list = |rng: &mut StdRng| (0..rng.random_range(0..4)).map(|_| which(rng)).collect();
    match rng.random_range(0..13) {
        0..2 => Guess::Uuid(which(rng)),
        2..4 => Guess::Timestamp(which(rng)),
        4 => Guess::Version(which(rng), which(rng)),
        5 => Guess::Json(which(rng)),
        6 => Guess::Bytes(which(rng)),
        7 => Guess::Absent,
        8 => Guess::Exists,
        9 => Guess::MatchAny,
        10 => Guess::Match(list(rng)),
        11 => Guess::NoneMatchAny,
        _ => Guess::NoneMatch(list(rng)),
    }
}

fn which(rng: &mut StdRng) -> Which {
    match rng.random_range(0..10) {
        0..7 => Which::Current,
        7..9 => Which::Earlier(rng.random_range(0..1000)),
        _ => Which::Never,
    }
}

fn name(rng: &mut StdRng) -> Name {
    match rng.random_range(0..10) {
        0..5 => Name::None,
        5..8 => Name::New(rng.random()),
        _ => Name::Shared(rng.random_range(0..4)),
    }
}

fn plan(rng: &mut StdRng) -> Plan {
    let compares = rng.random_range(0..4);
    Plan {
        compare: (0..compares).map(|_| (key(rng), guess(rng))).collect(),
        success: acts(rng),
        failure: acts(rng),
        name: name(rng),
        content_bytes_max: one(rng, &[1 << 20, 1 << 20, 1 << 20, 1 << 20, 100, 0]),
    }
}

/// Generates operations that write each key at most once. Reads may repeat.
fn acts(rng: &mut StdRng) -> Vec<Act> {
    let mut written = Vec::new();
    let mut acts = Vec::new();
    for _ in 0..rng.random_range(0..7) {
        let key = key(rng);
        if rng.random_range(0..3) == 0 || written.contains(&key) {
            acts.push(Act::Get(key));
        } else {
            written.push(key);
            acts.push(Act::Write(key, shape(rng)));
        }
    }
    acts
}

fn alteration(rng: &mut StdRng) -> Alteration {
    use Alteration as A;
    one(rng, &[A::Bytes, A::ContentType, A::Lifetime, A::Conditions, A::Kind, A::Key])
}

fn remote(rng: &mut StdRng) -> Remote {
    let key = key(rng);
    match rng.random_range(0..10) {
        0..6 => Remote::New {
            key,
            when: match rng.random_range(0..2) {
                0 => When::FromCurrent(one(rng, &[-1, 0, 0, 0, 1])),
                _ => When::FromNow(one(rng, &[-300 * S, -S, 0, S, 60 * S, 60 * S, 90 * S])),
            },
            node: rng.random_range(0..4),
            name: match rng.random_range(0..2) {
                0 => Name::New(rng.random()),
                _ => Name::Shared(rng.random_range(0..4)),
            },
            shape: shape(rng),
            knows: one(rng, &[Knows::All, Knows::Nothing, Knows::Nothing, Knows::Many]),
        },
        6 => Remote::Clone { key, text: rng.random_range(0..3) },
        _ => Remote::Again { key, nth: rng.random_range(0..1000) },
    }
}

fn movement(rng: &mut StdRng) -> Move {
    let near = one(rng, &[-1, 0, 0, 1]);
    match rng.random_range(0..20) {
        0..8 => Move::By(one(rng, &[1, MS, S, 30 * S, 61 * S, 660 * S])),
        8..11 => Move::By(-one(rng, &[1, MS, S, 30 * S, 660 * S])),
        11..17 => Move::ToExpiry(key(rng), near),
        _ => Move::BackByBound(near),
    }
}

// --- taking --------------------------------------------------------------------------------------

pub(super) fn key_at(index: usize) -> Key {
    Key::parse(KEYS[index]).unwrap()
}

/// Every request and record seen so far, including records that lost.
#[derive(Default)]
pub(super) struct Met {
    records: Vec<Vec<Record>>,
    pub requests: Vec<Request>,
    /// How many writes the peers have made.
    writes: Cell<u64>,
}

impl Met {
    pub(super) fn new() -> Self {
        Self { records: vec![Vec::new(); KEYS.len()], ..Self::default() }
    }

    /// Remembers the model's current records and those received from a peer.
    pub(super) fn note(&mut self, model: &Model, remote: &[(Key, Record)]) {
        for (index, met) in self.records.iter_mut().enumerate() {
            let key = key_at(index);
            let came = remote.iter().filter(|(at, _)| *at == key).map(|(_, record)| record);
            let held = model.records.get(&key).map(|held| &held.record);
            for record in held.into_iter().chain(came) {
                if !met.iter().any(|other| other.header == record.header) {
                    met.push(record.clone());
                }
            }
        }
    }

    pub(super) fn knows(&self, uuid: Uuid) -> bool {
        self.uuids().contains(&uuid)
    }

    /// The uuids of all versions seen so far.
    pub(super) fn uuids(&self) -> BTreeSet<Uuid> {
        self.records.iter().flatten().map(|record| record.header.version.uuid).collect()
    }

    fn earlier(&self, key: usize, nth: usize) -> Option<&Record> {
        let met = self.records.get(key)?;
        met.get(nth.checked_rem(met.len())?)
    }

    fn record<'a>(&'a self, model: &'a Model, key: usize, which: Which) -> Option<&'a Record> {
        match which {
            Which::Current => model.records.get(&key_at(key)).map(|held| &held.record),
            Which::Earlier(nth) => self.earlier(key, nth),
            Which::Never => None,
        }
    }

    /// Resolves a symbolic condition.
    fn condition(&self, model: &Model, key: usize, guess: &Guess) -> Condition {
        let record = |which: Which| self.record(model, key, which);
        let uuid = |which| record(which).map_or(Uuid::nil(), |r| r.header.version.uuid);
        let timestamp =
            |which| record(which).map_or(Timestamp::ZERO, |r| r.header.version.timestamp);
        let body = |which| record(which).map_or(Bytes::from_static(b"never"), |r| r.body.clone());
        let tags = |list: &[Which]| Tags::These(list.iter().map(|which| uuid(*which)).collect());
        Condition::Expect(match guess {
            Guess::MatchAny => return Condition::Match(Tags::Any),
            Guess::Match(list) => return Condition::Match(tags(list)),
            Guess::NoneMatchAny => return Condition::NoneMatch(Tags::Any),
            Guess::NoneMatch(list) => return Condition::NoneMatch(tags(list)),
            Guess::Uuid(which) => Expected::Uuid(uuid(*which)),
            Guess::Timestamp(which) => Expected::Timestamp(timestamp(*which)),
            Guess::Version(one, other) => {
                Expected::Version { uuid: uuid(*one), timestamp: timestamp(*other) }
            }
            Guess::Json(which) => Expected::Json(other_text(&body(*which))),
            Guess::Bytes(which) => Expected::Bytes(body(*which)),
            Guess::Absent => Expected::Absent,
            Guess::Exists => Expected::Exists,
        })
    }

    pub(super) fn write(
        &self,
        model: &Model,
        key: usize,
        shape: &Shape,
        guesses: &[Guess],
        name: Name,
    ) -> Request {
        let conditions = guesses.iter().map(|guess| self.condition(model, key, guess)).collect();
        Request::Write(Write {
            key: key_at(key),
            change: change(shape),
            conditions,
            uuid: given(name),
        })
    }

    pub(super) fn txn(&self, model: &Model, plan: &Plan) -> Request {
        let operation = |act: &Act| match act {
            Act::Write(key, shape) => Operation::Write(key_at(*key), change(shape)),
            Act::Get(key) => Operation::Get(key_at(*key)),
        };
        let compare = plan.compare.iter();
        Request::Txn(Txn {
            compare: compare
                .map(|(key, guess)| (key_at(*key), self.condition(model, *key, guess)))
                .collect(),
            success: plan.success.iter().map(operation).collect(),
            failure: plan.failure.iter().map(operation).collect(),
            uuid: given(plan.name),
            content_bytes_max: plan.content_bytes_max,
        })
    }

    /// Repeats an earlier request with at most one alteration.
    pub(super) fn retry(&self, nth: usize, altered: Option<Alteration>) -> Option<Request> {
        let request = self.requests.get(nth.checked_rem(self.requests.len())?)?.clone();
        Some(match altered {
            None => request,
            Some(alteration) => alter(request, alteration),
        })
    }

    /// A record as a peer would send it.
    pub(super) fn remote(&self, model: &Model, remote: &Remote) -> Option<(Key, Record)> {
        let was_sent = |record: &&Record| record.header.version.timestamp <= model.shared_to;
        match remote {
            Remote::New { key, when, node, name, shape, knows } => {
                let mut record = foreign(model, *key, *when, *node, *name, shape);
                // Shuffle the counters so that the context has temporary gaps.
                let counter = self.writes.replace(self.writes.get() + 1) ^ 5;
                record.header.dot = Dot::new(1, 1 + counter);
                record.header.ancestry = ancestry(&record.header, *knows);
                Some((key_at(*key), record))
            }
            Remote::Clone { key, text } => {
                let held = self.record(model, *key, Which::Current).filter(was_sent)?;
                let body = Bytes::from(vec![b'c'; usize::from(*text) * 40]);
                let content = Content::value(ContentType::octet_stream(), &body);
                let header = Header { content, ..held.header.clone() };
                Some((key_at(*key), Record { header, body }))
            }
            Remote::Again { key, nth } => {
                let record = self.earlier(*key, *nth).filter(was_sent)?.clone();
                Some((key_at(*key), record))
            }
        }
    }
}

/// Adapts a request for a batch. It gets a uuid so that its writes can be identified. It also
/// avoids value comparisons, which run ahead of the writer and may be retried.
pub(super) fn among_others(request: Request, number: u128) -> Request {
    let name = || Uuid::from_u128(0xdef_0000 + number);
    match request {
        Request::Write(mut write) => {
            write.uuid.get_or_insert_with(name);
            write.conditions.retain(|condition| !condition.needs_body());
            Request::Write(write)
        }
        Request::Txn(mut txn) => {
            txn.uuid.get_or_insert_with(name);
            txn.compare.retain(|(_, condition)| !condition.needs_body());
            Request::Txn(txn)
        }
    }
}

/// Returns equivalent JSON with different text. If `body` is not JSON, the result matches nothing.
fn other_text(body: &[u8]) -> json::Text {
    let value = serde_json::from_slice::<serde_json::Value>(body);
    let text = value.map_or("\"never\"".to_owned(), |value| format!(" {value:#} "));
    json::Text::new(text.into()).unwrap()
}

fn given(name: Name) -> Option<Uuid> {
    match name {
        Name::None => None,
        Name::New(bits) => Some(Uuid::from_u128(bits)),
        Name::Shared(number) => Some(Uuid::from_u128(0xabc0 + number)),
    }
}

fn change(shape: &Shape) -> Change {
    match shape {
        Shape::Delete => Change::Delete,
        Shape::Touch { lifetime } => Change::Touch(*lifetime),
        Shape::Put { text, size, json, lifetime } => {
            let (content_type, body) = content(*text, *size, *json);
            Change::put(content_type, body, *lifetime)
        }
    }
}

fn content(text: u8, size: usize, json: bool) -> (ContentType, Bytes) {
    let letter = char::from(b'p' + text);
    if json && size >= 7 {
        let text = format!("{{\"v\":{text},\"x\":\"{}\"}}", "x".repeat(size - 7));
        return (ContentType::json(), text.into());
    }
    (ContentType::octet_stream(), letter.to_string().repeat(size).into())
}

fn alter(request: Request, alteration: Alteration) -> Request {
    match request {
        Request::Write(mut write) => {
            match alteration {
                Alteration::Conditions if write.conditions.is_empty() => {
                    write.conditions.push(Condition::Expect(Expected::Exists));
                }
                Alteration::Conditions => drop(write.conditions.pop()),
                Alteration::Key => write.key = key_at(KEYS.len() - 1),
                Alteration::Kind => {
                    // The equivalent transaction.
                    return Request::Txn(Txn {
                        compare: Vec::new(),
                        success: vec![Operation::Write(write.key, write.change)],
                        failure: Vec::new(),
                        uuid: write.uuid,
                        content_bytes_max: 0,
                    });
                }
                _ => write.change = altered(write.change, alteration),
            }
            Request::Write(write)
        }
        Request::Txn(mut txn) => {
            let writes = txn.success.iter_mut().find_map(|operation| match operation {
                Operation::Write(key, change) => Some((key, change)),
                Operation::Get(_) | Operation::Append(..) => None,
            });
            match (alteration, writes) {
                (Alteration::Kind, Some((key, change))) => {
                    return Request::Write(Write {
                        key: key.clone(),
                        change: change.clone(),
                        conditions: Vec::new(),
                        uuid: txn.uuid,
                    });
                }
                (Alteration::Conditions, _) if !txn.compare.is_empty() => {
                    txn.compare.pop();
                }
                (Alteration::Bytes | Alteration::ContentType | Alteration::Lifetime, Some(it)) => {
                    *it.1 = altered(it.1.clone(), alteration);
                }
                _ => txn.failure.push(Operation::Get(key_at(0))),
            }
            Request::Txn(txn)
        }
    }
}

fn altered(change: Change, alteration: Alteration) -> Change {
    let Change::Put { content, body, lifetime } = change else {
        return Change::put(ContentType::json(), Bytes::from_static(b"1"), Lifetime::Unbounded);
    };
    let Content::Value { content_type, .. } = content else { return Change::Delete };
    match alteration {
        Alteration::Bytes => {
            Change::put(content_type, [b"7", body.as_ref()].concat().into(), lifetime)
        }
        Alteration::ContentType => {
            Change::put(ContentType::parse("text/plain").unwrap(), body, lifetime)
        }
        Alteration::Lifetime if lifetime == Lifetime::Unbounded => {
            Change::put(content_type, body, Lifetime::Keep)
        }
        Alteration::Lifetime => Change::put(content_type, body, Lifetime::Unbounded),
        _ => Change::Delete,
    }
}

/// Adds `by` microseconds to `at`.
pub(super) fn shifted(at: Timestamp, by: i64) -> Timestamp {
    Timestamp::saturating(at.micros().saturating_add_signed(by))
}

/// A remote write. Node 0 stands for the local node before it lost its disk.
fn foreign(model: &Model, key: usize, when: When, node: u128, name: Name, shape: &Shape) -> Record {
    let current = model.records.get(&key_at(key));
    let held = current.map(|held: &Held| &held.record.header);
    let timestamp = match (when, held) {
        (When::FromCurrent(by), Some(held)) => shifted(held.version.timestamp, by),
        (When::FromCurrent(by) | When::FromNow(by), _) => shifted(model.now, by),
    };
    let (origin, origin_joined_at) = match node {
        0 => (model.rules.node, model.rules.joined_at),
        // Mix nodes that are older and newer than the local one.
        node => {
            let by = [-S, S, 0][usize::try_from(node).unwrap() % 3];
            (NodeId::from_u128(node), shifted(model.rules.joined_at, by))
        }
    };
    let end = |lifetime| match lifetime {
        Lifetime::Unbounded => None,
        Lifetime::Keep => Some(shifted(model.now, -30 * S)),
        Lifetime::For(span) => Some(timestamp.plus(span)),
    };
    let (content, body, expires_at, parent) = match change(shape) {
        Change::Delete => (Content::Tombstone, Bytes::new(), None, None),
        Change::Patch(_) => unreachable!("patches are never generated"),
        Change::Put { content, body, lifetime } => (content, body, end(lifetime), None),
        Change::Touch(lifetime) => match current.filter(|held| is_value(held)) {
            Some(held) => {
                let Record { header, body } = held.record.clone();
                (header.content, body, end(lifetime), Some(header.version.uuid))
            }
            None => (Content::Tombstone, Bytes::new(), None, None),
        },
    };
    let uuid = given(name).unwrap_or_default();
    let header = Header {
        version: Version { timestamp, origin_joined_at, uuid },
        dot: Dot::new(1, 1),
        origin,
        parent,
        ancestry: Ancestry::after(held, Dot::new(1, 1)),
        expires_at,
        content,
    };
    Record { header, body }
}

fn is_value(held: &Held) -> bool {
    held.record.header.content != Content::Tombstone
}

/// Builds the ancestry that `knows` describes.
fn ancestry(header: &Header, knows: Knows) -> Ancestry {
    match knows {
        Knows::All => header.ancestry.clone(),
        Knows::Nothing => Ancestry::default(),
        Knows::Many => Ancestry::from_dots((100..116).map(|n| Dot::new(n, 1)).collect()).unwrap(),
    }
}

/// Returns the wall-clock time after the jump.
pub(super) fn moved(model: &Model, movement: Move) -> Timestamp {
    match movement {
        Move::By(by) => shifted(model.now, by),
        Move::ToExpiry(key, by) => {
            let held = model.records.get(&key_at(key));
            let at = held.and_then(|held| held.record.header.expires_at);
            // Ignore expiry times in the distant future.
            let at = at.filter(|at| at.since(model.now) < Duration::from_secs(86_400));
            shifted(at.unwrap_or(model.now), by)
        }
        Move::BackByBound(by) => {
            let bound = i64::try_from(model.rules.clock_drift_max.as_micros()).unwrap();
            shifted(model.now, by - bound)
        }
    }
}
