//! Measures the bytes, round trips and CPU time needed to find a few differences in a large data
//! set.
//!
//! `cargo bench --bench reconcile` runs in-memory sessions over encoded frames, with and without
//! sketches, and asserts only that the sides converge. Byte counts exclude the records and list
//! contexts separately. "Rounds to find" excludes rounds that only transfer records or end the
//! session. CPU time excludes storage and merging.
//!
//! - `KVS_BENCH_RECORDS` (1000000): records per side
//! - `KVS_BENCH_DIFFERENCES` (10000): maximum number of differences
//! - `KVS_BENCH_ACTORS` (100): number of processes that have ever written

mod figure;
mod settings;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use figure::figure;
use kvs_core::model::member::StoreSummary;
use kvs_core::model::record::RecordHash;
use kvs_core::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, NodeId, Record, Timestamp, Version,
};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::merkle::{BlockSum, Delta, ElementKey, MerkleTree, ShortId, Sum, TreePlace};
use kvs_core::proto::reconcile::{
    Initiator, ListedRecord, Replica, Responder, SessionLimits, Step,
};
use kvs_core::proto::wire::{self, Request, Response};
use settings::number;
use uuid::Uuid;

const BODY: &[u8] = &[7; 100];

fn main() {
    let records = number("KVS_BENCH_RECORDS", 1_000_000_u64);
    let most = number("KVS_BENCH_DIFFERENCES", 10_000_u64);
    let mut sides = [Side::new(records), Side::new(records)];
    let mut at = 1;
    println!(
        "{:<42}{:>12}{:>8}{:>8}{:>10}{:>10}{:>10}",
        "differences among the records",
        "bytes",
        "rounds",
        "to find",
        "ms here",
        "ms there",
        "contexts"
    );
    for differences in [1, 100, 10_000].into_iter().filter(|count| *count <= most) {
        for (place, step) in [("spread", records / differences), ("neighbours", 1)] {
            for kind in ["replaced", "new"] {
                for way in ["cuts", "sketches"] {
                    let limits = SessionLimits::STANDARD;
                    let sketched_min = if way == "cuts" { u64::MAX } else { limits.sketched_min };
                    let limits = SessionLimits { sketched_min, ..limits };
                    let mut all = Cost::default();
                    let runs = (1000 / differences).clamp(3, 40);
                    for _ in 0..runs {
                        at += 1;
                        let key = |n| {
                            let beside = if kind == "new" { at } else { 0 };
                            key((at * 7_919 + n * step) % records, beside)
                        };
                        let [ours, theirs] = &mut sides;
                        theirs.apply((0..differences).map(|n| (key(n), header(at))).collect());
                        session(ours, theirs, limits, &mut all);
                        assert_eq!(ours.tree.root(), theirs.tree.root(), "one is enough");
                    }
                    let runs = runs as f64;
                    println!(
                        "{:<42}{:>12.0}{:>8.1}{:>8.1}{:>10.1}{:>10.1}{:>10.0}",
                        format!("{differences} {kind}, {place}, by {way}"),
                        all.bytes as f64 / runs,
                        all.rounds as f64 / runs,
                        all.rounds_to_find as f64 / runs,
                        all.own_ms / runs,
                        all.their_ms / runs,
                        all.context_bytes as f64 / runs
                    );
                    if (place, kind, way) == ("spread", "replaced", "sketches") {
                        let name = |what| format!("{what} to find changed records: {differences}");
                        figure(&name("Bytes"), [all.bytes as f64 / runs]);
                        figure(&name("Round trips"), [all.rounds_to_find as f64 / runs]);
                    }
                }
            }
        }
    }
}

#[derive(Default)]
struct Cost {
    bytes: usize,
    context_bytes: usize,
    rounds: u64,
    rounds_to_find: u64,
    own_ms: f64,
    their_ms: f64,
}

/// The CPU time of this thread.
fn cpu_ms() -> f64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux");
    let nanos = text.split(' ').next().and_then(|nanos| nanos.parse::<f64>().ok());
    nanos.expect("a number") / 1e6
}

/// Runs a session to completion and adds to `cost`.
fn session(ours: &mut Side, theirs: &mut Side, limits: SessionLimits, cost: &mut Cost) {
    for (from, to) in [(&ours.context, &theirs.context), (&theirs.context, &ours.context)] {
        let now = Timestamp::MAX;
        let runs = from.difference(&to.sums()).collect();
        // The responses have the same shape as the requests.
        for message in [Request::Open(now), Request::Sums(now, from.sums()), Request::Runs(runs)] {
            cost.context_bytes += travelling(&wire::encode(&message));
        }
    }
    let seen = Arc::new(ours.context.clone());
    let mut initiator = Initiator::new(limits, Arc::new(theirs.context.clone()));
    let mut began = cpu_ms();
    loop {
        let request = match initiator.poll(ours, ours.summary()).expect("memory does not fail") {
            Step::Apply(records) => {
                let records = records.into_iter().map(|(key, record)| (key, record.header));
                cost.own_ms += cpu_ms() - began;
                ours.apply(records.collect());
                began = cpu_ms();
                continue;
            }
            Step::Done(_) => break,
            Step::Send(request) => request,
            Step::ApplyHeaders(_) => unreachable!("values are small, and nothing was discarded"),
        };
        let moves =
            matches!(request, Request::WantKeys(_) | Request::Records(_) | Request::End { .. });
        cost.rounds_to_find += u64::from(!moves);
        let frame = wire::encode(&request);
        cost.own_ms += cpu_ms() - began;
        cost.bytes += bare_request(request);
        began = cpu_ms();
        let responder = Responder { summary: theirs.summary(), seen: seen.clone(), limits };
        let request = wire::decode(&frame).expect("what was encoded");
        let response = match responder.respond(request, theirs).expect("memory does not fail") {
            Step::Send(response) => response,
            Step::Done(_) => Response::Ended(theirs.summary()),
            Step::Apply(records) => {
                let records = records.into_iter().map(|(key, record)| (key, record.header));
                theirs.apply(records.collect());
                Response::Stored
            }
            Step::ApplyHeaders(_) => unreachable!("values are small"),
        };
        let frame = wire::encode(&response);
        cost.their_ms += cpu_ms() - began;
        cost.bytes += bare_response(response);
        began = cpu_ms();
        let response = wire::decode(&frame).expect("what was encoded");
        initiator.handle(ours, response).expect("a response in its place");
    }
    cost.own_ms += cpu_ms() - began;
    cost.rounds += initiator.tally().rounds;
}

/// Returns a message's size on the wire.
fn travelling(message: &[u8]) -> usize {
    wire::pack(message).map_or(message.len(), |packed| packed.len())
}

/// The bytes of a request without its records.
fn bare_request(mut request: Request) -> usize {
    if let Request::Records(records) = &mut request {
        records.clear();
    }
    travelling(&wire::encode(&request))
}

/// The bytes of a response without its records.
fn bare_response(mut response: Response) -> usize {
    match &mut response {
        Response::Records(batch) => batch.iter_mut().for_each(|batch| batch.records.clear()),
        Response::Decoded { batch, .. } => batch.records.clear(),
        _ => {}
    }
    travelling(&wire::encode(&response))
}

// --- an in-memory replica ------------------------------------------------------------------------

struct Side {
    records: BTreeMap<Box<[u8]>, (Timestamp, RecordHash)>,
    tree: MerkleTree,
    element: ElementKey,
    context: CausalContext,
}

/// Returns the key of record `n`, or a new key next to it.
fn key(n: u64, beside: u64) -> Key {
    let text = match beside {
        0 => format!("sessions/{n:012}"),
        beside => format!("sessions/{n:012}/{beside}"),
    };
    Key::parse(&text).expect("a key")
}

fn header(at: u64) -> Header {
    let timestamp = Timestamp::saturating(at);
    let origin = NodeId::from_u128(7);
    Header {
        version: Version {
            timestamp,
            origin_joined_at: Timestamp::saturating(1),
            uuid: Uuid::from_u128(at.into()),
        },
        dot: Dot::new(7, at),
        origin,
        parent: None,
        ancestry: Ancestry::default(),
        expires_at: None,
        content: Content::value(ContentType::octet_stream(), BODY),
    }
}

impl Side {
    fn new(records: u64) -> Self {
        let element = ElementKey::new(&[3; 32]);
        let run = |n: u64| Run::up_to(Dot::new(n.wrapping_mul(0x9E37_79B9_7F4A_7C15), records));
        let mut context: CausalContext = (1..number("KVS_BENCH_ACTORS", 100)).map(run).collect();
        context.insert(header(1).dot);
        let mut side = Self {
            records: BTreeMap::new(),
            tree: MerkleTree::new(element.clone()),
            element,
            context,
        };
        let header = header(1);
        let at = Timestamp::saturating(1);
        let hash = header.hash();
        for n in 0..records {
            let key = key(n, 0);
            side.tree.append(key.as_bytes(), &side.element.element(key.as_bytes(), &hash));
            side.records.insert(key.as_bytes().into(), (at, hash));
        }
        side
    }

    /// Merges the records, keeping the newer version of each.
    fn apply(&mut self, records: Vec<(Key, Header)>) {
        let mut deltas = Vec::new();
        for (key, header) in records {
            self.context.insert(header.dot);
            let key = key.as_bytes();
            let hash = header.hash();
            let old = self.records.insert(key.into(), (header.version.timestamp, hash));
            let old = old.map(|(_, hash)| self.element.element(key, &hash));
            let new = Some(self.element.element(key, &hash));
            deltas.push(Delta { key: key.into(), old, new });
        }
        let records = &self.records;
        let element = &self.element;
        let read = &mut |from: &[u8], to: Option<&[u8]>| Ok(sum(records, element, from, to));
        let Ok(()) = self.tree.apply::<!>(&deltas, read);
    }

    fn summary(&self) -> StoreSummary {
        let root = self.tree.root();
        StoreSummary {
            fingerprint: root.fingerprint(),
            records: root.count,
            ..StoreSummary::default()
        }
    }
}

fn inside<'a>(
    records: &'a BTreeMap<Box<[u8]>, (Timestamp, RecordHash)>,
    from: &[u8],
    to: Option<&[u8]>,
) -> impl Iterator<Item = (&'a [u8], &'a (Timestamp, RecordHash))> {
    let to = to.map_or(Bound::Unbounded, Bound::Excluded);
    records.range::<[u8], _>((Bound::Included(from), to)).map(|(key, entry)| (&**key, entry))
}

fn sum(
    records: &BTreeMap<Box<[u8]>, (Timestamp, RecordHash)>,
    element: &ElementKey,
    from: &[u8],
    to: Option<&[u8]>,
) -> Sum {
    let mut sum = Sum::default();
    inside(records, from, to).for_each(|(key, (_, hash))| sum.add(&element.element(key, hash)));
    sum
}

impl Replica for Side {
    type Error = !;
    fn root(&self) -> Sum {
        self.tree.root()
    }
    fn place(&self, key: &[u8]) -> TreePlace {
        self.element.place(key)
    }
    fn height(&self) -> u8 {
        self.tree.height()
    }
    fn boundaries(&self, level: u8, from: &[u8], to: Option<&[u8]>, most: usize) -> usize {
        self.tree.boundaries(level, from, to, most)
    }
    fn sum(&self, from: &[u8], to: Option<&[u8]>) -> Result<Sum, !> {
        let read =
            &mut |from: &[u8], to: Option<&[u8]>| Ok(sum(&self.records, &self.element, from, to));
        self.tree.sum(from, to, read)
    }
    fn subranges(&self, level: u8, from: &[u8], to: Option<&[u8]>) -> Result<Vec<BlockSum>, !> {
        let read =
            &mut |from: &[u8], to: Option<&[u8]>| Ok(sum(&self.records, &self.element, from, to));
        self.tree.subranges(level, from, to, read)
    }
    fn list(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(ListedRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), !> {
        for (key, (_, hash)) in inside(&self.records, from, to) {
            let id = self.element.element(key, hash).short();
            if visit(ListedRecord { key, id, bytes: BODY.len() as u64 }).is_break() {
                break;
            }
        }
        Ok(())
    }
    fn record(&self, key: &Key) -> Result<Option<Record>, !> {
        let entry = self.records.get(key.as_bytes());
        let record = |(at, _): &(Timestamp, _)| Record {
            header: header(at.micros()),
            body: Bytes::from_static(BODY),
        };
        Ok(entry.map(record))
    }
    fn header_only(&self, _: &Key, _: u64) -> Result<Option<Header>, !> {
        Ok(None)
    }
    fn id(&self, key: &Key, header: &Header) -> ShortId {
        self.element.element(key.as_bytes(), &header.hash()).short()
    }
}
