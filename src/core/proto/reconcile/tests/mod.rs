//! Runs sessions between two in-memory maps and checks the result against their union. A tiny
//! fan-out and tiny limits exercise every kind of task.

mod sketched;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use uuid::Uuid;

use super::{
    Initiator, ListedRecord, Replica, Responder, SessionError, SessionLimits, SessionTally, Step,
};
use crate::model::member::StoreSummary;
use crate::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, NodeId, Record, Timestamp, Version,
};
use crate::proto::context::CausalContext;
use crate::proto::merkle::{BlockSum, Element, ElementKey, MerkleTree, ShortId, Sum, TreePlace};
use crate::proto::wire::{
    self, HeaderOnly, Range, RecordBatch, Request, Response, Wanted, WantedMode, WireRecord,
};

const TINY: SessionLimits = SessionLimits {
    listed_max: 2,
    children_max: 4,
    ranges_max: 3,
    ids_max: 5,
    records_bytes_max: 3000,
    header_only_bytes_min: 84,
    sketched_min: u64::MAX,
    sketched_max: 90,
    blocks_max: 6,
};
/// Enables sketches even for small maps.
const SKETCHED: SessionLimits = SessionLimits { sketched_min: 4, ..TINY };

struct Map {
    records: BTreeMap<Key, Record>,
    key: ElementKey,
    tree: MerkleTree,
    /// Keys, elements and sizes, sorted for range lookups.
    sorted: Vec<(Key, Element, u64)>,
    /// The keys whose values were left out and have to be fetched.
    lacking: Vec<Key>,
}

fn header(timestamp: u64, node: u8, body: &[u8]) -> Header {
    Header {
        version: Version {
            timestamp: Timestamp::saturating(timestamp),
            origin_joined_at: Timestamp::saturating(u64::from(node)),
            uuid: Uuid::from_u128(u128::from(timestamp) << 8 | u128::from(node)),
        },
        origin: NodeId::from_u128(u128::from(node)),
        parent: None,
        dot: Dot::new(node.into(), timestamp),
        ancestry: Ancestry::default(),
        expires_at: None,
        content: Content::value(ContentType::octet_stream(), body),
    }
}

impl Map {
    fn new(records: BTreeMap<Key, Record>, level_bits: u32) -> Self {
        Self::of_secret(records, 3, level_bits)
    }

    fn of_secret(records: BTreeMap<Key, Record>, secret: u8, level_bits: u32) -> Self {
        let key = ElementKey::with_level_bits(&[secret; 32], level_bits);
        let tree = MerkleTree::new(key.clone());
        let mut map = Self { records, tree, key, sorted: Vec::new(), lacking: Vec::new() };
        map.rebuild();
        map
    }

    fn rebuild(&mut self) {
        self.tree = MerkleTree::new(self.key.clone());
        self.sorted.clear();
        for (key, record) in &self.records {
            let element = self.key.element(key.as_bytes(), &record.header.hash());
            self.tree.append(key.as_bytes(), &element);
            self.sorted.push((key.clone(), element, record.header.content.size()));
        }
    }

    fn apply(&mut self, records: Vec<(Key, Record)>) {
        for (key, record) in records {
            let held = self.records.get(&key).map(|held| &held.header);
            if record.header.beats(held) {
                self.records.insert(key, record);
            }
        }
        self.rebuild();
    }

    /// Merges headers and notes the keys whose values are missing.
    fn apply_headers(&mut self, headers: Vec<HeaderOnly>) {
        let mut records = Vec::new();
        for (key, header) in headers {
            // The contexts are empty, so a key that the peer lacks changes nothing.
            let Some(header) = header else { continue };
            let held = self.records.get(&key);
            match held.filter(|held| header.parent == Some(held.header.version.uuid)) {
                Some(Record { body, .. }) => {
                    let record = Record { header, body: body.clone() };
                    assert!(record.is_intact(), "only touches have parents here");
                    records.push((key, record));
                }
                None if held.is_some_and(|held| held.header.version >= header.version) => {}
                None => self.lacking.push(key),
            }
        }
        self.apply(records);
    }

    /// Takes the current records for the keys that are lacking. Returns the size of their values.
    fn fetch(&mut self, from: &Self) -> usize {
        let current = |key: Key| Some((key.clone(), from.records.get(&key)?.clone()));
        let records: Vec<_> = self.lacking.drain(..).filter_map(current).collect();
        let bytes = records.iter().map(|(_, record)| record.body.len()).sum();
        if !records.is_empty() {
            self.apply(records);
        }
        bytes
    }

    fn summary(&self) -> StoreSummary {
        let root = self.tree.root();
        StoreSummary {
            fingerprint: root.fingerprint(),
            records: root.count,
            ..StoreSummary::default()
        }
    }

    fn inside(&self, from: &[u8], to: Option<&[u8]>) -> &[(Key, Element, u64)] {
        let at = |end: &[u8]| self.sorted.partition_point(|(key, ..)| key.as_bytes() < end);
        let end = to.map_or(self.sorted.len(), at);
        &self.sorted[at(from).min(end)..end]
    }

    fn naive(&self, from: &[u8], to: Option<&[u8]>) -> Sum {
        let mut sum = Sum::default();
        self.inside(from, to).iter().for_each(|(_, element, _)| sum.add(element));
        sum
    }
}

impl Replica for Map {
    type Error = !;
    fn root(&self) -> Sum {
        self.tree.root()
    }
    fn place(&self, key: &[u8]) -> TreePlace {
        self.key.place(key)
    }
    fn height(&self) -> u8 {
        self.tree.height()
    }
    fn boundaries(&self, level: u8, from: &[u8], to: Option<&[u8]>, most: usize) -> usize {
        self.tree.boundaries(level, from, to, most)
    }
    fn sum(&self, from: &[u8], to: Option<&[u8]>) -> Result<Sum, !> {
        self.tree.sum(from, to, &mut |from, to| Ok(self.naive(from, to)))
    }
    fn subranges(&self, level: u8, from: &[u8], to: Option<&[u8]>) -> Result<Vec<BlockSum>, !> {
        self.tree.subranges(level, from, to, &mut |from, to| Ok(self.naive(from, to)))
    }
    fn list(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut dyn FnMut(ListedRecord<'_>) -> ControlFlow<()>,
    ) -> Result<(), !> {
        for (key, element, bytes) in self.inside(from, to) {
            let id = element.short();
            let listed = ListedRecord { key: key.as_bytes(), id, bytes: *bytes };
            if visit(listed) == ControlFlow::Break(()) {
                break;
            }
        }
        Ok(())
    }
    fn record(&self, key: &Key) -> Result<Option<Record>, !> {
        Ok(self.records.get(key).cloned())
    }
    fn header_only(&self, key: &Key, bytes_min: u64) -> Result<Option<Header>, !> {
        let record = self.records.get(key).filter(|record| record.body.len() as u64 >= bytes_min);
        Ok(record.map(|record| record.header.clone()))
    }
    fn id(&self, key: &Key, header: &Header) -> ShortId {
        self.key.element(key.as_bytes(), &header.hash()).short()
    }
}

#[derive(Debug, Default)]
struct Traffic {
    bytes: usize,
    rounds: u64,
    tally: SessionTally,
}

/// Assumes that the responder has discarded nothing. `store::tests::rules` covers the other case.
fn initiator_with(limits: SessionLimits) -> Initiator {
    Initiator::new(limits, Arc::default())
}

fn responder(map: &Map) -> Responder {
    Responder { summary: map.summary(), seen: Arc::default(), limits: TINY }
}

/// Runs a whole session over encoded frames.
fn session(driver: &mut Map, other: &mut Map, limits: SessionLimits) -> Traffic {
    session_between(driver, other, limits, limits)
}

/// Like [`session`], but with separate limits for the responder.
fn session_between(
    driver: &mut Map,
    other: &mut Map,
    limits: SessionLimits,
    theirs: SessionLimits,
) -> Traffic {
    session_among(driver, other, limits, theirs, &mut |_, _| {})
}

/// Like [`session_between`]; `meanwhile` changes both sides before each request and each response.
fn session_among(
    driver: &mut Map,
    other: &mut Map,
    limits: SessionLimits,
    theirs: SessionLimits,
    meanwhile: &mut dyn FnMut(&mut Map, &mut Map),
) -> Traffic {
    let mut initiator = initiator_with(limits);
    let mut bytes = 0;
    loop {
        meanwhile(driver, other);
        let step = initiator.poll(driver, driver.summary()).unwrap();
        let mut merging = None;
        let request = match step {
            Step::Apply(records) => {
                if let Some(request) = initiator.ask_ahead() {
                    merging = Some(records);
                    request
                } else {
                    driver.apply(records);
                    continue;
                }
            }
            Step::ApplyHeaders(headers) => {
                driver.apply_headers(headers);
                continue;
            }
            Step::Done(_) => {
                let tally = initiator.tally();
                return Traffic { bytes, rounds: tally.rounds, tally };
            }
            Step::Send(request) => request,
        };
        assert!(initiator.tally().rounds < 10_000, "the session does not end");
        if let Request::Records(records) = &request {
            assert_fits(records, &limits);
        }
        if matches!(request, Request::End { .. }) {
            bytes += driver.fetch(other);
            meanwhile(driver, other);
            bytes += other.fetch(driver);
        }
        let frame = wire::encode(&request);
        bytes += wire::pack(&frame).map_or(frame.len(), |packed| packed.len());
        let responder = Responder { limits: theirs, ..responder(other) };
        let request = wire::decode(&frame).unwrap();
        let response = carry_out(other, responder.respond(request, other).unwrap());
        assert_fits(&batch(&response), &theirs);
        let frame = wire::encode(&response);
        bytes += wire::pack(&frame).map_or(frame.len(), |packed| packed.len());
        meanwhile(driver, other);
        if let Some(records) = merging {
            driver.apply(records);
        }
        initiator.handle(driver, wire::decode(&frame).unwrap()).unwrap();
    }
}

/// Carries out a reply and returns the response.
fn carry_out(side: &mut Map, reply: Step<Response>) -> Response {
    match reply {
        Step::Done(_) => Response::Ended(side.summary()),
        Step::Send(response) => response,
        Step::Apply(records) => {
            side.apply(records);
            Response::Stored
        }
        Step::ApplyHeaders(headers) => {
            side.apply_headers(headers);
            Response::Stored
        }
    }
}

/// Returns the full records in a response.
fn batch(response: &Response) -> Vec<WireRecord> {
    let batch: Vec<&RecordBatch> = match response {
        Response::Records(batch) => batch.iter().collect(),
        _ => Vec::new(),
    };
    batch.iter().flat_map(|batch| batch.records.clone()).collect()
}

/// Asserts that a frame is within the limit or contains a single record, and has no large value.
fn assert_fits(records: &[WireRecord], limits: &SessionLimits) {
    let bytes: usize = records.iter().map(WireRecord::size).sum();
    assert!(records.len() <= 1 || bytes <= limits.records_bytes_max, "{bytes} bytes in a frame");
    let is_small = |record: &WireRecord| (record.body.len() as u64) < limits.header_only_bytes_min;
    assert!(records.iter().all(is_small), "a large value was not left out");
}

fn key(n: u32) -> Key {
    Key::parse(&format!("app/{n:06}")).unwrap()
}

fn record(n: u32, timestamp: u64, node: u8) -> Record {
    let body = Bytes::from(format!("value {n} {timestamp}").repeat(8));
    Record { header: header(timestamp, node, &body), body }
}

/// Generates keys with an optional version on each side.
fn any_sides() -> impl Strategy<Value = Vec<(u32, Option<u64>, Option<u64>)>> {
    let version = || proptest::option::weighted(0.7, 1..3_u64);
    proptest::collection::vec((0..200_u32, version(), version()), 0..160)
}

/// Runs a session with `each` concurrent writes before every message. Checks that both sides end up
/// with every initial record or a newer one.
fn run_while_written(
    a: &mut Map,
    b: &mut Map,
    writes: Vec<(bool, u32)>,
    each: usize,
    limits: SessionLimits,
) -> Result<(), TestCaseError> {
    let mut held: BTreeMap<_, _> = a.records.clone();
    for (key, record) in &b.records {
        let at = held.entry(key.clone()).or_insert_with(|| record.clone());
        if at.header.version < record.header.version {
            *at = record.clone();
        }
    }
    let mut writes = writes.into_iter();
    let mut now = 10;
    let meanwhile = &mut |a: &mut Map, b: &mut Map| {
        let mut to_a = Vec::new();
        let mut to_b = Vec::new();
        for (at_a, n) in writes.by_ref().take(each) {
            now += 1;
            let (to, node) = if at_a { (&mut to_a, 1) } else { (&mut to_b, 2) };
            to.push((key(n), record(n, now, node)));
        }
        if !to_a.is_empty() {
            a.apply(to_a);
        }
        if !to_b.is_empty() {
            b.apply(to_b);
        }
    };
    session_among(a, b, limits, limits, meanwhile);
    for (key, record) in held {
        for side in [&*a, &*b] {
            let has = side.records.get(&key).map(|record| record.header.version);
            prop_assert!(has >= Some(record.header.version), "{} at {:?}", key, has);
        }
    }
    Ok(())
}

proptest! {
    #[test]
    fn a_session_ends_with_the_union_on_both_sides(
        sides in any_sides(), same in 0..150_u32,
        limits in prop::sample::select(vec![TINY, SKETCHED]),
    ) {
        let mut both: BTreeMap<_, _> = (0..same).map(|n| (key(n), record(n, 1, 1))).collect();
        let mut other = both.clone();
        for (n, a, b) in sides {
            if let Some(a) = a {
                both.insert(key(n), record(n, a, 1));
            }
            if let Some(b) = b {
                other.insert(key(n), record(n, b, 2));
            }
        }
        let mut expected = Map::new(both.clone(), 1);
        expected.apply(other.clone().into_iter().collect());
        let mut a = Map::new(both, 1);
        let mut b = Map::new(other, 1);
        session(&mut a, &mut b, limits);
        prop_assert_eq!(&a.records, &expected.records);
        prop_assert_eq!(&b.records, &expected.records);
        let again = session(&mut a, &mut b, limits);
        prop_assert_eq!(again.rounds, 2, "nothing differs: begin and end");
    }

    #[test]
    #[ignore = "slow"]
    fn a_session_skips_no_record_that_is_replaced_while_it_runs(
        sides in any_sides(), same in 0..150_u32,
        writes in proptest::collection::vec((any::<bool>(), 0..200_u32), 0..200),
        each in 1..8_usize, limits in prop::sample::select(vec![TINY, SKETCHED]),
    ) {
        let mut both: BTreeMap<_, _> = (0..same).map(|n| (key(n), record(n, 1, 1))).collect();
        let mut other = both.clone();
        for (n, a, b) in sides {
            both.extend(a.map(|a| (key(n), record(n, a, 1))));
            other.extend(b.map(|b| (key(n), record(n, b, 2))));
        }
        let mut a = Map::new(both, 1);
        let mut b = Map::new(other, 1);
        run_while_written(&mut a, &mut b, writes, each, limits)?;
    }

    #[test]
    #[ignore = "slow"]
    fn sides_of_different_limits_work_together(
        sides in any_sides(), same in 0..150_u32,
        listed_max in 0..20_u64, children_max in 1..9_usize,
        tiny in prop::sample::select(vec![TINY, SKETCHED]),
    ) {
        // Fuzzing found an endless loop when the initiator had a higher `listed_max` than the
        // responder.
        let header_only_bytes_min = u64::MAX;
        let other_limits = SessionLimits { listed_max, children_max, header_only_bytes_min, ..TINY };
        for (limits, theirs) in [(tiny, other_limits), (other_limits, tiny)] {
            let mut both: BTreeMap<_, _> = (0..same).map(|n| (key(n), record(n, 1, 1))).collect();
            let mut other = both.clone();
            for (n, a, b) in &sides {
                both.extend(a.map(|a| (key(*n), record(*n, a, 1))));
                other.extend(b.map(|b| (key(*n), record(*n, b, 2))));
            }
            let mut a = Map::new(both, 1);
            let mut b = Map::new(other, 1);
            session_between(&mut a, &mut b, limits, theirs);
            prop_assert_eq!(&a.records, &b.records);
        }
    }

    #[test]
    fn any_message_gives_an_error_or_a_step_and_no_panic(
        bytes in proptest::collection::vec(any::<u8>(), 0..200)
    ) {
        let map = Map::new((0..50).map(|n| (key(n), record(n, 1, 1))).collect(), 1);
        if let Ok(request) = wire::decode(&bytes) {
            let _ = responder(&map).respond(request, &map);
        }
        if let Ok(response) = wire::decode(&bytes) {
            let mut initiator = initiator_with(TINY);
            let _ = initiator.poll(&map, map.summary());
            let _ = initiator.handle(&map, response);
        }
    }
}

#[test]
fn the_responder_hears_of_a_newer_record_that_is_dropped_during_the_session() {
    // With more records than the responder, the initiator fetches first and lists its own later.
    let records = |last, timestamp| (0..last).map(move |n| (key(n), record(n, timestamp, 1)));
    let mut mine = Map::new(records(4, 2).collect(), 2);
    let mut theirs = Map::new(records(1, 1).collect(), 2);
    let (mut initiator, mut offered) = (initiator_with(TINY), Vec::new());
    loop {
        match initiator.poll(&mine, mine.summary()).unwrap() {
            Step::Send(request) => {
                if let Request::Offer(headers) = &request {
                    offered.extend(headers.clone());
                }
                let reply = responder(&theirs).respond(request, &theirs).unwrap();
                initiator.handle(&mine, carry_out(&mut theirs, reply)).unwrap();
            }
            Step::Apply(_) | Step::ApplyHeaders(_) => {
                initiator.queue_newer(&[key(0)]);
                mine.records.remove(&key(0));
                mine.rebuild();
            }
            Step::Done(_) => break,
        }
        theirs.lacking.clear();
    }
    assert!(offered.contains(&(key(0), None)), "{offered:?}");
}

#[test]
fn a_constantly_changing_record_is_delivered() {
    let mut a = Map::new((0..40).map(|n| (key(n), record(n, 1, 1))).collect(), 1);
    let mut b = Map::new(BTreeMap::from([(key(100), record(100, 1, 1))]), 1);
    run_while_written(&mut a, &mut b, vec![(false, 100); 200], 1, TINY).unwrap();
}

#[test]
fn bytes_and_rounds_for_few_differences_among_many() {
    let all: BTreeMap<_, _> = (0..60_000).map(|n| (key(n), record(n, 1, 1))).collect();
    let mut a = Map::new(all.clone(), 4);
    let mut b = Map::new(all, 4);
    let cuts = SessionLimits { sketched_min: u64::MAX, ..SessionLimits::STANDARD };
    let ways = [(cuts, 6_000, 60, 0), (SessionLimits::STANDARD, 1_200, 14, 10)];
    for (limits, one_bytes, rounds_max, at) in ways {
        let nothing = session(&mut a, &mut b, limits);
        assert!(nothing.bytes < 400 && nothing.rounds == 2, "{nothing:?}");
        b.apply(vec![(key(31_337), record(31_337, at + 2, 2))]);
        let one = session(&mut a, &mut b, limits);
        assert!(one.bytes < one_bytes && one.tally.records_received == 1, "{one:?}");
        assert_eq!(one.tally.records_sent, 0, "an older record is not sent back");
        let many: Vec<_> = (0..1_000).map(|n| (key(n * 60 + 7), record(n, at + 3, 2))).collect();
        b.apply(many);
        let thousand = session(&mut a, &mut b, limits);
        assert_eq!(thousand.tally.records_received, 1_000, "{thousand:?}");
        assert!(thousand.rounds < rounds_max, "{thousand:?}");
        println!("{nothing:?}\n{one:?}\n{thousand:?}");
        assert!(a.records == b.records);
    }
}

/// The secret determines the boundaries, and some blocks get five times the usual number of
/// children.
#[test]
#[ignore = "slow"]
fn one_difference_is_cheap_to_find_with_any_secret() {
    let all: BTreeMap<_, _> = (0..20_000).map(|n| (key(n), record(n, 1, 1))).collect();
    let mut most = Traffic::default();
    for secret in 0..60 {
        let mut a = Map::of_secret(all.clone(), secret, 4);
        let n = 300 * u32::from(secret);
        let mut other = all.clone();
        other.insert(key(n), record(n, 2, 2));
        let mut b = Map::of_secret(other, secret, 4);
        let one = session(&mut a, &mut b, SessionLimits::STANDARD);
        assert_eq!((one.tally.records_received, one.tally.records_sent), (1, 0), "{one:?}");
        assert!(one.bytes < 6_000 && one.rounds < 12, "secret {secret}: {one:?}");
        if one.bytes > most.bytes {
            most = one;
        }
    }
    println!("at most {most:?}");
}

/// The value is not resent, no matter which side was touched or which one initiates.
#[test]
fn a_touch_of_a_large_value_sends_only_its_header() {
    let body = Bytes::from(vec![7; 1 << 20]);
    let of = |timestamp| Record { header: header(timestamp, 1, &body), body: body.clone() };
    let old = of(1);
    let mut new = of(2);
    new.header.parent = Some(old.header.version.uuid);
    for touched_drives in [true, false] {
        let few: BTreeMap<_, _> = (0..9).map(|n| (key(n), record(n, 1, 1))).collect();
        let with = |record: &Record| {
            let mut all = few.clone();
            all.insert(key(99), record.clone());
            Map::new(all, 4)
        };
        let mut touched = with(&new);
        let mut behind = with(&old);
        let (a, b) =
            if touched_drives { (&mut touched, &mut behind) } else { (&mut behind, &mut touched) };
        let traffic = session(a, b, SessionLimits::STANDARD);
        assert!(touched.records == behind.records && behind.records[&key(99)] == new);
        assert!(traffic.bytes < 2_000, "{traffic:?}");
        // A new value does have to be sent.
        let body = Bytes::from(vec![9; 1 << 20]);
        let other = Record { header: header(3, 2, &body), body };
        touched.apply(vec![(key(99), other)]);
        let (a, b) =
            if touched_drives { (&mut touched, &mut behind) } else { (&mut behind, &mut touched) };
        session(a, b, SessionLimits::STANDARD);
        assert!(touched.records == behind.records);
    }
}

#[test]
fn an_empty_side_receives_all_records_of_a_large_one() {
    let all: BTreeMap<_, _> = (0..5_000).map(|n| (key(n), record(n, 1, 1))).collect();
    for full_drives in [true, false] {
        let mut full = Map::new(all.clone(), 4);
        let mut empty = Map::new(BTreeMap::new(), 4);
        let (a, b) = if full_drives { (&mut full, &mut empty) } else { (&mut empty, &mut full) };
        let traffic = session(a, b, SessionLimits::STANDARD);
        assert!(empty.records == full.records);
        let moved = traffic.tally.records_sent + traffic.tally.records_received;
        assert_eq!(moved, 5_000, "{traffic:?}");
    }
}

#[test]
fn a_small_replica_syncs_without_listing_the_large_one() {
    let all: BTreeMap<_, _> = (0..20_000).map(|n| (key(n), record(n, 1, 1))).collect();
    let few: BTreeMap<_, _> = (0..5).map(|n| (key(n * 777), record(n * 777, 2, 2))).collect();
    for few_drive in [true, false] {
        let mut many = Map::new(all.clone(), 4);
        let mut some = Map::new(few.clone(), 4);
        let (a, b) = if few_drive { (&mut some, &mut many) } else { (&mut many, &mut some) };
        let traffic = session(a, b, SessionLimits::STANDARD);
        assert!(many.records == some.records && some.records.len() == 20_000);
        let moved = traffic.tally.records_sent + traffic.tally.records_received;
        assert!(moved < 20_020, "{traffic:?}");
    }
}

#[test]
fn a_busy_side_may_end_a_session_at_its_start_or_later() {
    let some = Map::new((0..5).map(|n| (key(n), record(n, 1, 1))).collect(), 4);
    let mut none = Map::new(BTreeMap::new(), 4);
    for answered in 0..2 {
        let mut initiator = initiator_with(TINY);
        for _ in 0..answered {
            let Ok(Step::Send(request)) = initiator.poll(&some, some.summary()) else { panic!() };
            let reply = responder(&none).respond(request, &none).unwrap();
            initiator.handle(&some, carry_out(&mut none, reply)).unwrap();
        }
        initiator.poll(&some, some.summary()).unwrap();
        assert!(matches!(initiator.handle(&some, Response::Busy), Err(SessionError::Busy)));
    }
}

#[test]
fn a_value_that_the_initiator_has_seen_is_left_out() {
    let seen = record(0, 1, 1);
    let unseen = record(1, 2, 1);
    let header = Header { content: Content::Tombstone, ..record(2, 3, 1).header };
    let deleted = Record { header, body: Bytes::new() };
    let mut context = CausalContext::default();
    context.insert(seen.header.dot);
    context.insert(deleted.header.dot);
    let expected = RecordBatch {
        records: vec![
            WireRecord::new(key(1), unseen.clone()),
            WireRecord::new(key(2), deleted.clone()),
        ],
        headers: vec![(key(0), Some(seen.header.clone()))],
        ..RecordBatch::default()
    };
    let map = Map::new((0..).map(key).zip([seen, unseen, deleted]).collect(), 4);
    let responder = Responder { seen: Arc::new(context), ..responder(&map) };

    let range = Range { from: Bytes::new(), to: None };
    let by_range = Request::Want(vec![Wanted { range, ids: Vec::new(), mode: WantedMode::AllBut }]);
    let Ok(Step::Send(Response::Records(batch))) = responder.respond(by_range, &map) else {
        panic!("no records")
    };
    assert_eq!(batch, std::slice::from_ref(&expected));

    let by_key = Request::WantKeys((0..3).map(key).collect());
    let Ok(Step::Send(Response::Decoded { batch, .. })) = responder.respond(by_key, &map) else {
        panic!("no records")
    };
    assert_eq!(batch, expected);
}

/// A paused responder must never receive `End`.
#[test]
fn a_side_that_accepts_no_records_still_sends_its_own() {
    let one = |range: std::ops::Range<u32>| range.map(|n| (key(n), record(n, 1, 1))).collect();
    let mut some = Map::new(one(0..40), 4);
    let paused = Map::new(one(30..80), 4);
    let mut initiator = initiator_with(TINY);
    let mut gave = 0;
    let error = loop {
        let request = match initiator.poll(&some, some.summary()) {
            Ok(Step::Send(request)) => request,
            Ok(Step::Apply(records)) => {
                some.apply(records);
                continue;
            }
            Ok(Step::ApplyHeaders(_)) => panic!("unexpected headers"),
            Ok(Step::Done(_)) => panic!("the responder lacks records"),
            Err(error) => break error,
        };
        let response = match responder(&paused).respond(request, &paused).unwrap() {
            Step::Send(response) => response,
            Step::Done(_) => panic!("the responder lacks records"),
            Step::Apply(_) | Step::ApplyHeaders(_) => {
                gave += 1;
                Response::Paused("no room".to_owned())
            }
        };
        initiator.handle(&some, response).unwrap();
    };
    assert!(matches!(&error, SessionError::Paused(why) if why == "no room"), "{error}");
    assert_eq!((some.records.len(), gave), (80, 1), "no retry after a pause");
}

#[test]
fn a_paused_responder_is_still_sent_every_delete() {
    let deleted = |n| {
        let mut header = record(n, 2, 1).header;
        header.content = Content::Tombstone;
        (key(n), Record { header, body: Bytes::new() })
    };
    let some = Map::new((0..80).map(deleted).collect(), 4);
    let paused = Map::new((0..80).map(|n| (key(n), record(n, 1, 1))).collect(), 4);
    let mut initiator = initiator_with(TINY);
    let mut sent = BTreeMap::new();
    while let Ok(step) = initiator.poll(&some, some.summary()) {
        assert!(!matches!(step, Step::Done(_)));
        let Step::Send(request) = step else { continue };
        let response = match responder(&paused).respond(request, &paused).unwrap() {
            Step::Send(response) => response,
            Step::Apply(records) => {
                sent.extend(records);
                Response::Paused("no room".to_owned())
            }
            Step::ApplyHeaders(_) | Step::Done(_) => panic!("expected tombstones"),
        };
        initiator.handle(&some, response).unwrap();
    }
    assert_eq!(sent.len(), 80);
}

#[test]
fn a_response_without_a_request_is_malformed() {
    let map = Map::new(BTreeMap::new(), 4);
    let mut initiator = initiator_with(TINY);
    let result = initiator.handle(&map, Response::Stored);
    assert!(matches!(result, Err(SessionError::Malformed(_))));
}

#[test]
#[should_panic(expected = "in flight")]
fn polling_while_a_request_is_under_way_is_a_bug() {
    let map = Map::new(BTreeMap::new(), 4);
    let mut initiator = initiator_with(TINY);
    initiator.poll(&map, map.summary()).unwrap();
    let _ = initiator.poll(&map, map.summary());
}
