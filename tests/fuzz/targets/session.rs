//! Fuzzes sessions between two real stores by mutating, swapping and forging frames.
//!
//! Afterwards both stores must have valid records and correct Merkle trees, and an honest session
//! must make them converge.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use kvs_core::model::member::StoreSummary;
use kvs_core::model::{Content, Dot, Header, Key, NodeId, Record, Timestamp};
use kvs_core::proto::merkle::Sum;
use kvs_core::proto::reconcile::{
    Initiator, Replica, Responder, SessionError, SessionLimits, Step,
};
use kvs_core::proto::sketch::Sketch;
use kvs_core::proto::wire::bulk::Bulk;
use kvs_core::proto::wire::{
    self, BlockSummary, CutRange, FRAME_BYTES_MAX, HeaderOnly, Range, RecordBatch, Request,
    Response, Wanted, WantedMode, WireRecord,
};
use kvs_runtime::clock::{Clock, Source};
use kvs_runtime::telemetry::Metrics;
use kvs_store::engine::{Engine, Family};
use kvs_store::layout::{self, Body, Stored};
use kvs_store::memory::Memory;
use kvs_store::{ContextSnapshot, Exchange, MergeResult, Settings, Store};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::ops::ControlFlow;

use super::record;
use super::script::{Pen, Script};

const KEYS_MAX: usize = 120;
/// An honest session with so few records needs far fewer rounds.
const HONEST_ROUNDS_MAX: u64 = 2_000;
/// Tampering stops after this many rounds.
const CHANGED_ROUNDS_MAX: u64 = 60;
/// A low blob threshold, because the values here are small.
const BLOB_BYTES: usize = 24;

// --- the two sides -------------------------------------------------------------------------------

/// A frozen clock with seeded randomness.
pub struct Still(Mutex<StdRng>);

impl Still {
    pub fn clock(seed: u64) -> Clock {
        Clock::from_source(Arc::new(Self(Mutex::new(StdRng::seed_from_u64(seed)))))
    }
}

/// Returns the frozen time.
fn still() -> Timestamp {
    Timestamp::saturating(1_800_000_000_000_000)
}

impl Source for Still {
    fn now(&self) -> Timestamp {
        still()
    }
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().expect("one thread").fill_bytes(bytes);
    }
}

pub struct Side {
    pub store: Store,
    engine: Arc<Memory>,
}

impl Side {
    /// An empty store whose writer runs on this runtime.
    pub fn new(number: u64) -> Self {
        let settings = Settings {
            blob_threshold_bytes: BLOB_BYTES,
            feed_entries_max: 4,
            feed_bytes_max: 1 << 20,
            superseded_bytes_max: 1 << 20,
            free_bytes_min: 0,
            boot: None,
            merkle_key: [5; 32],
            ..Settings::default()
        };
        let engine = Arc::new(Memory::default());
        let (clock, metrics) = (Still::clock(number), Metrics::new());
        let opened = Store::open(engine.clone(), clock, metrics, &settings);
        let (store, writer) = opened.expect("an empty engine");
        tokio::spawn(writer.run(async |_| {}));
        Self { store, engine }
    }

    fn summary(&self) -> StoreSummary {
        let root = self.store.sessions().root();
        StoreSummary {
            fingerprint: root.fingerprint(),
            records: root.count,
            now: still(),
            ..summary(0)
        }
    }

    async fn apply(&self, records: Vec<(Key, Record)>) {
        self.store.sessions().apply(records).await.expect("memory does not fail");
    }

    async fn open(&self) -> ContextSnapshot {
        let opening = self.store.sessions().open(still()).await;
        opening.expect("memory does not fail").expect("the clocks agree")
    }

    async fn exchange(&self, own: &ContextSnapshot, theirs: &ContextSnapshot) -> Merging {
        let (peer, context) = (NodeId::from_u128(9), theirs.context.clone());
        let exchange = self.store.sessions().exchange(peer, own, context, theirs.high_water).await;
        Merging { exchange: exchange.expect("memory does not fail"), lacking: Vec::new() }
    }

    fn header(&self, number: usize) -> Option<Header> {
        self.store.record_now(&key(number)).expect("readable").map(|record| record.header)
    }

    /// Checks every record's hash and the store's Merkle tree.
    pub fn check(&self) {
        self.store.check_invariants(true);
        let recomputed = self.store.recomputed_fingerprint().expect("readable");
        assert_eq!(self.store.fingerprint(), recomputed, "the Merkle tree agrees with the records");
        let (mut count, mut internal) = (0, 0);
        let visit = &mut |key: &[u8], _: &[u8]| {
            let key = Key::from_bytes(key).expect("a key");
            let record = self.store.record_now(&key).expect("readable").expect("it is there");
            assert!(record.is_intact(), "the bytes of {key} match their hash");
            count += 1;
            internal += u64::from(key.is_internal());
            ControlFlow::Continue(())
        };
        self.engine.scan(Family::Records, &[], None, visit).expect("memory does not fail");
        let counts = self.store.counts();
        assert_eq!(counts.keys + counts.tombstones + internal, count);
        assert_eq!(self.store.sessions().root().count, count);
        // Every blob must belong to a record or a revision.
        let mut owned = BTreeSet::new();
        for (family, behind_key) in [(Family::Records, 0), (Family::History, 2)] {
            let visit = &mut |at: &[u8], bytes: &[u8]| {
                let key = Key::from_bytes(&at[..at.len() - behind_key]).expect("a key");
                let entry = Stored::decode_for(at, &Bytes::copy_from_slice(bytes));
                let entry = entry.expect("an entry");
                if let Body::Apart(name) = &entry.body {
                    assert!(entry.header.content.size() >= BLOB_BYTES as u64);
                    owned.insert(layout::blob_key(&key, name));
                }
                ControlFlow::Continue(())
            };
            self.engine.scan(family, &[], None, visit).expect("memory does not fail");
        }
        let mut values = BTreeSet::new();
        let visit = &mut |at: &[u8], _: &[u8]| {
            values.insert(at.to_vec());
            ControlFlow::Continue(())
        };
        self.engine.scan(Family::Values, &[], None, visit).expect("memory does not fail");
        assert_eq!(values, owned, "no value is left behind, and none is missing");
    }
}

pub fn summary(records: u64) -> StoreSummary {
    StoreSummary {
        fingerprint: [7; 32],
        records,
        now: Timestamp::saturating(5),
        ..StoreSummary::default()
    }
}

/// One side of a running session.
struct Merging {
    exchange: Exchange,
    /// The keys whose values were left out and have to be fetched.
    lacking: Vec<Key>,
}

impl Merging {
    async fn merge(
        &mut self,
        records: Vec<(Key, Record)>,
        headers: Vec<HeaderOnly>,
    ) -> MergeResult {
        assert!(records.iter().all(|(_, it)| it.is_intact()), "only authentic records merge");
        let applied = self.exchange.apply(records, headers).await.expect("memory does not fail");
        self.lacking.extend(applied.lacking.iter().cloned());
        applied
    }

    /// Merges whatever the other side now has for the keys that are lacking.
    async fn fetch(&mut self, from: &Side) {
        let (mut records, mut absent) = (Vec::new(), Vec::new());
        for key in self.lacking.drain(..) {
            match from.store.sessions().record(&key).expect("readable") {
                Some(record) => records.push((key, record)),
                None => absent.push((key, None)),
            }
        }
        self.merge(records, absent).await;
    }
}

fn key(number: usize) -> Key {
    Key::parse(&format!("k/{number:04}")).expect("a key")
}

fn record(number: usize, version: u64, node: u8, size: usize) -> Record {
    let WireRecord { mut header, .. } = record::sample(b"");
    let body = match size {
        0 => Bytes::new(),
        size => Bytes::from(format!("{number}-{version}-").repeat(size)),
    };
    header.version.timestamp = Timestamp::saturating(version);
    header.dot = Dot::new((size as u64) << 16 | version << 8 | u64::from(node), 1 + number as u64);
    header.origin = NodeId::from_u128(node.into());
    header.content = match (size, &header.content) {
        (1.., Content::Value { content_type, .. }) => Content::value(content_type.clone(), &body),
        _ => Content::Tombstone,
    };
    Record { header, body }
}

/// Fills the sides with a mix of identical, conflicting and one-sided records.
async fn fill(script: &mut Script<'_>, a: &Side, b: &Side) {
    let (same, size) = (script.below(KEYS_MAX), script.below(6));
    let both: Vec<_> = (0..same).map(|n| (key(n), record(n, 1, 1, size))).collect();
    a.apply(both.clone()).await;
    b.apply(both).await;
    for _ in 0..script.byte() % 64 {
        if script.is_over() {
            break;
        }
        let (n, version, size) = (script.below(KEYS_MAX), script.byte(), script.below(6));
        let record = |node| record(n, 1 + u64::from(version % 3), node, size);
        if version & 0x70 == 0x10 {
            // One side has seen the record and dropped it.
            let side = if version & 1 == 0 { a } else { b };
            let seen = side.store.sessions().apply_pushed(
                Vec::new(),
                Vec::new(),
                vec![record(2).header.dot],
            );
            seen.await.expect("memory does not fail");
        }
        if version & 4 == 0 {
            a.apply(vec![(key(n), record(2))]).await;
        }
        if version & 8 == 0 {
            b.apply(vec![(key(n), record(3 - (version >> 7)))]).await;
        }
    }
}

// --- the session ---------------------------------------------------------------------------------

const SIZES: [SessionLimits; 3] = [
    SessionLimits {
        listed_max: 2,
        children_max: 4,
        ranges_max: 3,
        ids_max: 5,
        records_bytes_max: 900,
        header_only_bytes_min: 20,
        sketched_min: 4,
        sketched_max: 60,
        blocks_max: 6,
    },
    SessionLimits {
        listed_max: 8,
        children_max: 2,
        ranges_max: 1,
        ids_max: 64,
        records_bytes_max: 1,
        header_only_bytes_min: 1,
        sketched_min: 4,
        sketched_max: 1000,
        blocks_max: 2,
    },
    SessionLimits::STANDARD,
];

/// Whether a session completed or was aborted.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Done,
    Refused,
}

struct Session<'a> {
    initiator: &'a Side,
    responder: &'a Side,
    initiator_limits: SessionLimits,
    responder_limits: SessionLimits,
}

impl Session<'_> {
    /// Runs the session, tampering with it until `script` is exhausted.
    async fn run(&self, script: &mut Script<'_>) -> End {
        let (first, second) = (self.initiator.open().await, self.responder.open().await);
        let mut ours = self.initiator.exchange(&first, &second).await;
        let mut theirs = self.responder.exchange(&second, &first).await;
        let mut initiator = Initiator::new(self.initiator_limits, ours.exchange.theirs());
        loop {
            let step = initiator.poll(&self.initiator.store.sessions(), self.initiator.summary());
            let mut request = match step {
                Ok(Step::Apply(records)) => {
                    let applied = ours.merge(records, Vec::new()).await;
                    initiator.queue_absent(&applied.absent);
                    initiator.queue_newer(&applied.newer);
                    continue;
                }
                Ok(Step::ApplyHeaders(headers)) => {
                    let applied = ours.merge(Vec::new(), headers).await;
                    initiator.queue_absent(&applied.absent);
                    initiator.queue_newer(&applied.newer);
                    continue;
                }
                Ok(Step::Done(_)) => {
                    for mut side in [ours, theirs] {
                        side.exchange.finish().await.expect("memory does not fail");
                    }
                    return End::Done;
                }
                Ok(Step::Send(request)) => request,
                Err(error) => return refused(&error),
            };
            if matches!(request, Request::End { .. }) {
                ours.fetch(self.responder).await;
            }
            let rounds = initiator.tally().rounds;
            let most = HONEST_ROUNDS_MAX + CHANGED_ROUNDS_MAX;
            assert!(rounds <= most, "the session does not end");
            let changing = rounds <= CHANGED_ROUNDS_MAX && !script.is_over();
            if changing && script.byte() % 4 == 3 {
                change_request(script, &mut request);
            }
            let frame = frame(&request);
            let Some(request) = changed(script, changing, &frame) else { return End::Refused };
            let Some(mut response) = self.answer(&mut theirs, request).await else {
                return End::Refused;
            };
            if changing {
                change_response(script, &mut response);
            }
            let frame = frame_of_response(&response, changing);
            let Some(response) = changed(script, changing, &frame) else { return End::Refused };
            if let Err(error) = initiator.handle(&self.initiator.store.sessions(), response) {
                return refused(&error);
            }
        }
    }

    async fn answer(&self, side: &mut Merging, request: Request) -> Option<Response> {
        let responder = Responder {
            summary: self.responder.summary(),
            seen: side.exchange.theirs(),
            limits: self.responder_limits,
        };
        match responder.respond(request, &self.responder.store.sessions()) {
            Ok(Step::Send(response)) => Some(response),
            Ok(Step::Done(_)) => {
                side.fetch(self.initiator).await;
                Some(Response::Ended(self.responder.summary()))
            }
            Ok(Step::Apply(records)) => {
                side.merge(records, Vec::new()).await;
                Some(Response::Stored)
            }
            Ok(Step::ApplyHeaders(headers)) => {
                side.merge(Vec::new(), headers).await;
                Some(Response::Stored)
            }
            Err(error) => {
                refused(&error);
                None
            }
        }
    }
}

/// The in-memory engine cannot fail, so the error must be due to the other side's messages.
fn refused<E: std::fmt::Debug + std::error::Error>(error: &SessionError<E>) -> End {
    assert!(!matches!(error, SessionError::Store(_)), "{error:?}");
    End::Refused
}

fn frame(request: &Request) -> Vec<u8> {
    let frame = wire::encode(request);
    assert!(frame.len() <= FRAME_BYTES_MAX);
    frame
}

fn frame_of_response(response: &Response, changed: bool) -> Vec<u8> {
    let frame = wire::encode(response);
    assert!(changed || frame.len() <= FRAME_BYTES_MAX);
    frame
}

/// Decodes a frame after optionally corrupting one byte.
fn changed<T: serde::de::DeserializeOwned>(
    script: &mut Script<'_>,
    changing: bool,
    frame: &[u8],
) -> Option<T> {
    let mut frame = frame.to_vec();
    if changing && script.byte() >= 240 {
        let at = script.below(frame.len().max(1));
        frame[at] ^= script.byte();
        return wire::decode(&frame).ok();
    }
    Some(wire::decode(&frame).expect("what was encoded is decoded"))
}

// --- changes -------------------------------------------------------------------------------------

fn range(script: &mut Script<'_>) -> Range {
    let end = |script: &mut Script<'_>| match script.byte() % 4 {
        0 => Bytes::new(),
        1 => Bytes::copy_from_slice(script.bytes()),
        _ => Bytes::copy_from_slice(key(script.below(KEYS_MAX)).as_bytes()),
    };
    let from = end(script);
    let to = (!script.byte().is_multiple_of(3)).then(|| end(script));
    Range { from, to }
}

fn ids(script: &mut Script<'_>) -> Vec<[u8; 8]> {
    (0..script.byte() % 8).map(|_| script.number(8).to_le_bytes()).collect()
}

/// Generates a record, whose body may or may not match its hash.
fn any_record(script: &mut Script<'_>) -> WireRecord {
    let (n, version) = (script.below(KEYS_MAX), 1 + u64::from(script.byte() % 5));
    let (node, size) = (script.byte() % 4, script.below(6));
    let mut record = WireRecord::new(key(n), record(n, version, node, size));
    match script.byte() % 8 {
        0 => record.body = Bytes::copy_from_slice(script.bytes()),
        1 => record.header.content = Content::Tombstone,
        2 => record.header.version.timestamp = Timestamp::MAX,
        3 => record.key = Key::parse(&script.text()).unwrap_or(record.key),
        4 => record.header.expires_at = Some(Timestamp::saturating(script.number(8))),
        _ => {}
    }
    record
}

fn change_request(script: &mut Script<'_>, request: &mut Request) {
    let wants = |script: &mut Script<'_>| {
        let wanted = |script: &mut Script<'_>| {
            let mode = script.pick(&[WantedMode::Only, WantedMode::AllBut]);
            Wanted { range: range(script), ids: ids(script), mode }
        };
        (0..script.byte() % 6).map(|_| wanted(script)).collect()
    };
    *request = match script.byte() % 10 {
        0 => Request::Begin { summary: summary(script.number(8)), root: Sum::default() },
        1 => Request::Cut((0..script.byte() % 6).map(|_| (range(script), script.byte())).collect()),
        2 => Request::Want(wants(script)),
        5 => Request::Open(still()),
        6 => Request::Offer(headers(script)),
        7 => Request::Sketch { level: script.byte(), symbols: script.number(3) as u32 },
        8 => Request::WantSketched {
            ranges: (0..script.byte() % 4).map(|_| range(script)).collect(),
            sketch: any_sketch(script),
        },
        9 => Request::WantKeys(keys(script)),
        3 => Request::Records((0..script.byte() % 6).map(|_| any_record(script)).collect()),
        _ => Request::End { summary: summary(0) },
    };
}

fn keys(script: &mut Script<'_>) -> Vec<Key> {
    (0..script.byte() % 6).map(|_| key(script.below(KEYS_MAX))).collect()
}

/// Generates a sketch of fake records, or garbage.
fn any_sketch(script: &mut Script<'_>) -> Bytes {
    if script.byte().is_multiple_of(4) {
        return Bytes::copy_from_slice(script.bytes());
    }
    let mut sketch = Sketch::new(script.below(100));
    ids(script).into_iter().for_each(|id| sketch.add(id));
    sketch.encode()
}

fn headers(script: &mut Script<'_>) -> Vec<HeaderOnly> {
    let header_only = |script: &mut Script<'_>| {
        let WireRecord { key, header, .. } = any_record(script);
        (key, (script.byte() % 4 != 3).then_some(header))
    };
    (0..script.byte() % 6).map(|_| header_only(script)).collect()
}

fn any_batch(script: &mut Script<'_>) -> RecordBatch {
    RecordBatch {
        headers: Vec::new(),
        records: (0..script.byte() % 4).map(|_| any_record(script)).collect(),
        unknown: vec![script.byte().into()],
        resume: (script.byte() % 2 == 1).then(|| range(script).from),
    }
}

fn any_cut(script: &mut Script<'_>) -> CutRange {
    if script.byte().is_multiple_of(2) {
        return CutRange::Ids(ids(script));
    }
    let child = |script: &mut Script<'_>| BlockSummary {
        short: script.number(4) as u32,
        count: script.number(8),
        low: [script.byte(); 16],
    };
    let level = script.byte();
    CutRange::Children { level, children: (0..script.byte() % 8).map(|_| child(script)).collect() }
}

fn change_cut(script: &mut Script<'_>, cut: &mut CutRange) {
    match (script.byte() % 6, &mut *cut) {
        (0, CutRange::Children { level, .. }) => *level = script.byte(),
        (1, CutRange::Children { children, .. }) if !children.is_empty() => {
            let at = script.below(children.len());
            children[at].count = script.number(8);
        }
        (2, CutRange::Children { children, .. }) => drop(children.pop()),
        (3, CutRange::Children { children, .. }) => children.reverse(),
        (4, CutRange::Children { children, .. }) if !children.is_empty() => {
            let at = script.below(children.len());
            children[at].short = children[0].short;
        }
        (0, CutRange::Ids(ids)) => drop(ids.pop()),
        (1, CutRange::Ids(ids)) => ids.extend(self::ids(script)),
        (2, CutRange::Ids(ids)) => ids.extend(ids.clone()),
        _ => *cut = any_cut(script),
    }
}

fn change_batch(script: &mut Script<'_>, batch: &mut RecordBatch) {
    match script.byte() % 8 {
        0 => drop(batch.records.pop()),
        1 => batch.records.push(any_record(script)),
        2 => batch.records.reverse(),
        3 => batch.unknown.push(script.number(4) as u32),
        4 => batch.unknown = (0..u32::from(script.byte())).collect(),
        5 => batch.resume = Some(range(script).from),
        6 => batch.resume = None,
        _ => {
            let at = script.below(batch.records.len().max(1));
            if let Some(record) = batch.records.get_mut(at) {
                record.body = Bytes::copy_from_slice(script.bytes());
            }
        }
    }
}

fn change_response(script: &mut Script<'_>, response: &mut Response) {
    match (script.byte() % 8, &mut *response) {
        (0..3, _) => {}
        (3, _) => {
            *response = match script.byte() % 13 {
                0 => Response::Begun { summary: summary(0), root: Sum::default() },
                1 => Response::Subranges((0..script.byte() % 4).map(|_| any_cut(script)).collect()),
                2 => Response::Records((0..script.byte() % 4).map(|_| any_batch(script)).collect()),
                8 => {
                    let any = |script: &mut Script<'_>| RecordBatch {
                        headers: headers(script),
                        ..any_batch(script)
                    };
                    Response::Records((0..script.byte() % 4).map(|_| any(script)).collect())
                }
                9 => Response::Bulk(Bulk::Part(vec![(script.byte().into(), any_record(script))])),
                10 => Response::Sketched(any_sketch(script)),
                11 => Response::Undecoded(script.number(8)),
                12 => Response::Decoded {
                    batch: RecordBatch { headers: headers(script), ..any_batch(script) },
                    rest: keys(script),
                    lacking: ids(script),
                },
                3 => Response::Stored,
                4 => Response::Ended(summary(0)),
                5 => Response::Failed(script.text()),
                6 => Response::Paused(script.text()),
                _ => Response::Busy,
            }
        }
        (4, Response::Begun { root, .. }) => {
            // The sum is arbitrary and may claim an impossible number of records.
            let mut bytes = wire::encode(root);
            let at = script.below(bytes.len());
            bytes[at] ^= script.byte();
            *root = wire::decode(&bytes).unwrap_or_default();
        }
        (_, Response::Subranges(subranges)) if !subranges.is_empty() => {
            let at = script.below(subranges.len());
            change_cut(script, &mut subranges[at]);
        }
        (7, Response::Records(batch)) => drop(batch.pop()),
        (_, Response::Records(batch)) if !batch.is_empty() => {
            let at = script.below(batch.len());
            match script.byte() % 3 {
                0 => drop(batch[at].headers.pop()),
                1 => batch[at].headers.extend(headers(script)),
                _ => change_batch(script, &mut batch[at]),
            }
        }
        (7, Response::Decoded { rest, .. }) => *rest = keys(script),
        (6, Response::Decoded { lacking, .. }) => lacking.extend(ids(script)),
        (_, Response::Decoded { batch, .. }) => change_batch(script, batch),
        _ => {}
    }
}

// --- the target ----------------------------------------------------------------------------------

/// Returns the expected result for a key: the newest record that neither side has dropped.
fn survivor(a: &Side, b: &Side, number: usize) -> Option<Header> {
    let stays = |header: &Header| {
        [a, b].iter().all(|side| {
            !side.store.sessions().context().contains(header.dot)
                || side.header(number).as_ref() == Some(header)
        })
    };
    let held = a.header(number).into_iter().chain(b.header(number));
    held.filter(stays).max_by_key(|header| (header.version, header.hash()))
}

pub fn run(data: &[u8]) {
    super::block_on(async {
        let mut script = Script::new(data);
        let (a, b) = (Side::new(1), Side::new(2));
        let (initiator_limits, responder_limits) = (script.pick(&SIZES), script.pick(&SIZES));
        fill(&mut script, &a, &b).await;
        let session = Session { initiator: &a, responder: &b, initiator_limits, responder_limits };
        let untouched = script.is_over();
        let survivors: Vec<_> = (0..KEYS_MAX).map(|n| survivor(&a, &b, n)).collect();
        let end = session.run(&mut script).await;
        a.check();
        b.check();
        if untouched {
            assert_eq!(end, End::Done, "nobody disturbed it");
            assert_eq!(a.store.fingerprint(), b.store.fingerprint(), "one session is enough");
            for (n, survivor) in survivors.into_iter().enumerate() {
                assert_eq!(a.header(n), survivor);
            }
        }
        // An honest session may spread or drop forged records, but it must converge.
        let session = Session { initiator: &b, responder: &a, initiator_limits, responder_limits };
        assert_eq!(session.run(&mut Script::new(&[])).await, End::Done);
        a.check();
        b.check();
        for n in 0..KEYS_MAX {
            assert_eq!(a.header(n), b.header(n), "{}", key(n));
        }
        assert_eq!(a.store.fingerprint(), b.store.fingerprint(), "an honest session settles it");
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    let sides = |limits: u8, same: u8, differing: u8| {
        let pen = Pen::default().byte(limits).byte(limits).byte(same).byte(2).byte(differing);
        (0..differing).fold(pen, |pen, n| pen.byte(n * 7).byte(n * 5).byte(n % 6))
    };
    let disturbed = |limits, bytes: &[u8]| sides(limits, 120, 12).raw(bytes).done();
    vec![
        sides(0, 0, 0).done(),
        sides(0, 200, 1).done(),
        sides(0, 100, 30).done(),
        sides(1, 60, 9).done(),
        sides(2, 250, 30).done(),
        sides(2, 0, 30).done(),
        disturbed(0, &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 5, 1, 1]),
        disturbed(0, &[0, 0, 0, 0, 0, 0, 0, 0, 5, 0, 1, 255, 255, 255, 0, 0, 0, 5, 0, 4, 200]),
        disturbed(1, &[0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 5, 0, 5, 1, 3, b'k', b'/', b'0']),
        disturbed(2, &[0, 0, 0, 0, 3, 2, 3, 2, 1, 4, 4, 9, 9, 1, 1, 2, 0, 3, 2, 1, 3, 1]),
        disturbed(2, &[3, 3, 5, 7, 2, 1, 1, 0, 9, 1, 0, 0, 0, 0, 250, 3, 9, 0, 0, 7, 0, 0, 2]),
        disturbed(0, &[3, 1, 5, 1, 2, b'k', b'/', 1, 2, 9, 2, 3, 3, 0, 0, 3, 2, 2, 4, 1, 9, 9, 9]),
    ]
}
