//! Plants faults in made-up commits.

use std::collections::BTreeMap;
use std::time::Duration;

use kvs_core::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, NodeId, Prefix, SiteNumber, SiteScope,
    Timestamp, Version,
};
use kvs_core::proto::context::Run;
use kvs_exemptions::Exemption;
use kvs_runtime::telemetry::Metrics;
use tokio::time::{Instant, advance};
use uuid::Uuid;

use super::Consistency;
use crate::client::DELETE;
use crate::disk::{Commit, Journal};

const HUB: usize = 0;
const MEMBER: usize = 1;
const OTHER_MEMBER: usize = 2;
const SITE: usize = 3;
const SMALL: Option<usize> = Some(1);
const LARGE: Option<usize> = Some(20_000);

type Record = (Key, Option<Header>);

struct Bench {
    checker: Consistency,
    journal: Journal,
    writes: u64,
    /// What a node has heard of when it commits.
    seen: Vec<Run>,
}

fn scope(write: &[&str]) -> SiteScope {
    let write = write.iter().map(|it| Prefix::parse(it).expect("a prefix")).collect();
    SiteScope::new(Vec::new(), write).expect("a scope")
}

fn removal((key, _): &Record) -> Record {
    (key.clone(), None)
}

impl Bench {
    fn new() -> Self {
        let journal = Journal::default();
        let checker = Consistency::new(SITE, SITE + 1, journal.clone());
        let seen = vec![Run(Dot::new(0, 1), Dot::new(u64::MAX, u64::MAX))];
        let mut bench = Self { checker, journal, writes: 0, seen };
        bench.serve(&[""]).expect("it is empty");
        bench
    }

    fn commit(
        &mut self,
        slot: usize,
        records: Vec<Record>,
        served: Option<SiteScope>,
    ) -> Result<(), String> {
        let (at, now) = (Instant::now(), Timestamp::ZERO);
        let seen = self.seen.clone();
        let commit =
            Commit { slot, number: 0, records, seen, reports: 0, scope: None, served, at, now };
        self.checker.follow(&commit).map_err(|breach| breach.what)
    }

    fn serve(&mut self, prefixes: &[&str]) -> Result<(), String> {
        self.commit(SITE, Vec::new(), Some(scope(prefixes)))
    }

    /// Makes a transaction that writes values of these sizes.
    fn write<const N: usize>(
        &mut self,
        slot: usize,
        writes: [(&str, Option<usize>); N],
    ) -> [Record; N] {
        let uuid = Uuid::from_u128(self.writes.into());
        let records = writes.map(|(key, size)| {
            self.writes += 1;
            let timestamp = Timestamp::saturating(self.writes);
            let value = |size| Content::value(ContentType::text(), &vec![0; size]);
            let header = Header {
                version: Version { timestamp, origin_joined_at: Timestamp::ZERO, uuid },
                dot: Dot::new(slot as u64, self.writes),
                origin: if slot == SITE {
                    SiteNumber::new_id([1; 16])
                } else {
                    NodeId::from_u128(1)
                },
                parent: None,
                ancestry: Ancestry::default(),
                expires_at: None,
                content: size.map_or(Content::Tombstone, value),
            };
            (Key::parse(key).expect("a key"), Some(header))
        });
        self.commit(slot, records.to_vec(), None).expect("it is whole on its origin");
        records
    }

    fn takes(&mut self, slot: usize, records: &[&Record]) {
        let records = records.iter().copied().cloned().collect();
        self.commit(slot, records, None).expect("no promise is broken");
    }

    fn breaks(&mut self, slot: usize, records: &[&Record], promise: &str) {
        let records = records.iter().copied().cloned().collect();
        let what = self.commit(slot, records, None).expect_err("the fault is caught");
        assert!(what.contains(promise), "{what}");
    }

    fn exempt(&self) -> Vec<Exemption> {
        self.checker.checks.exempt.keys().copied().collect()
    }
}

#[test]
fn half_a_transaction_is_caught_whatever_the_other_half_is() {
    for (first, second) in [(SMALL, SMALL), (SMALL, LARGE), (SMALL, DELETE), (DELETE, SMALL)] {
        for slot in [MEMBER, SITE] {
            let mut bench = Bench::new();
            let [old_a, old_b] = bench.write(HUB, [("a", SMALL), ("b", SMALL)]);
            let [a, _] = bench.write(HUB, [("a", first), ("b", second)]);
            bench.takes(slot, &[&old_a, &old_b]);
            bench.breaks(slot, &[&a], "torn");
        }
    }
}

#[test]
fn a_write_has_arrived_even_if_the_same_commit_overwrites_it() {
    let mut bench = Bench::new();
    let [[_], [b]] = ["a", "b"].map(|key| bench.write(SITE, [(key, SMALL)]));
    let [later] = bench.write(MEMBER, [("b", SMALL)]);
    bench.breaks(HUB, &[&b, &later], "out of order");
}

#[test]
fn a_later_write_stands_in_for_an_earlier_one_only_with_its_own_transaction() {
    let mut bench = Bench::new();
    let [a, _] = bench.write(HUB, [("a", SMALL), ("b", SMALL)]);
    let [b, c] = bench.write(HUB, [("b", SMALL), ("c", SMALL)]);
    bench.takes(MEMBER, &[&a, &b, &c]);
    assert_eq!((bench.checker.checks.atomic, bench.exempt()), (2, Vec::new()));
    bench.breaks(SITE, &[&a, &b], "torn");
}

#[test]
fn a_key_may_be_absent_only_if_it_was_deleted() {
    let mut bench = Bench::new();
    let [a, b] = bench.write(HUB, [("a", SMALL), ("b", SMALL)]);
    bench.takes(MEMBER, &[&a, &b]);
    bench.breaks(MEMBER, &[&removal(&b)], "torn");
    bench.write(HUB, [("b", DELETE)]);
    bench.takes(SITE, &[&a]);
}

#[test]
fn a_delete_whose_tombstone_is_gone_is_still_part_of_its_transaction() {
    let mut bench = Bench::new();
    let [old] = bench.write(HUB, [("a", SMALL)]);
    let [_, b] = bench.write(HUB, [("a", DELETE), ("b", SMALL)]);
    (MEMBER..=SITE).for_each(|slot| bench.takes(slot, &[&old]));
    bench.takes(HUB, &[&removal(&old)]);
    bench.takes(MEMBER, &[&removal(&old), &b]);
    bench.breaks(OTHER_MEMBER, &[&removal(&old)], "torn");
    bench.breaks(SITE, &[&b], "torn");
}

#[test]
fn a_value_outlasts_its_tombstone_only_if_a_member_lacks_that_without_having_heard_of_the_value() {
    for (has_heard, drops) in [(false, MEMBER), (false, HUB), (true, MEMBER), (true, HUB)] {
        let mut bench = Bench::new();
        let [old] = bench.write(HUB, [("a", SMALL)]);
        bench.takes(OTHER_MEMBER, &[&old]);
        let [a, b] = bench.write(HUB, [("a", DELETE), ("b", SMALL)]);
        bench.seen.retain(|_| has_heard);
        bench.takes(drops, &[&a, &b]);
        bench.takes(drops, &[&removal(&a)]);
        bench.takes(MEMBER, &[&b]);
        assert_eq!(bench.commit(OTHER_MEMBER, vec![b], None).is_err(), has_heard);
    }
}

#[test]
fn a_site_needs_a_key_as_soon_as_it_serves_it() {
    let mut bench = Bench::new();
    bench.serve(&["a"]).expect("it is empty");
    let [a, _] = bench.write(HUB, [("a", SMALL), ("b", SMALL)]);
    bench.takes(SITE, &[&a]);
    assert!(bench.serve(&["a", "b"]).is_err_and(|what| what.contains("torn")));
}

#[test]
fn a_small_write_may_overtake_only_large_ones() {
    let mut bench = Bench::new();
    bench.write(SITE, [("photo", LARGE), ("caption", SMALL)]);
    let [first, _, third] = ["a", "b", "c"].map(|key| bench.write(SITE, [(key, SMALL)]));
    bench.takes(HUB, &[&first[0]]);
    bench.breaks(HUB, &[&third[0]], "out of order");
    // Other members may lag.
    bench.takes(MEMBER, &[&third[0]]);
}

#[test]
fn an_overwritten_write_needs_its_successor_however_large() {
    let mut bench = Bench::new();
    bench.write(SITE, [("a", SMALL)]);
    let [b] = bench.write(SITE, [("b", SMALL)]);
    bench.write(SITE, [("a", LARGE)]);
    bench.breaks(HUB, &[&b], "out of order");
}

#[tokio::test(start_paused = true)]
async fn a_split_excuses_only_earlier_writes_and_begins_on_the_node_that_counts_it() {
    let (mut bench, metrics) = (Bench::new(), Metrics::new());
    bench.journal.watch(MEMBER, metrics.clone());
    let [a, _] = bench.write(HUB, [("a", SMALL), ("b", SMALL)]);
    metrics.backlogs_split.inc();
    bench.breaks(OTHER_MEMBER, &[&a], "torn");
    bench.takes(MEMBER, &[&a]);
    bench.takes(SITE, &[&a]);
    assert_eq!(bench.exempt(), [Exemption::SplitBacklog]);
    advance(Duration::from_secs(1)).await;
    let [c, _] = bench.write(HUB, [("c", SMALL), ("d", SMALL)]);
    bench.breaks(MEMBER, &[&c], "torn");
}

#[tokio::test(start_paused = true)]
async fn a_scope_excuses_only_the_keys_that_it_forbids_while_it_lasts() {
    let mut bench = Bench::new();
    let [a, _] = bench.write(SITE, [("a", SMALL), ("b", SMALL)]);
    bench.checker.note_scope(SITE, &scope(&["a"]));
    bench.takes(HUB, &[&a]);
    assert_eq!(bench.exempt(), [Exemption::ForbiddenWrite]);
    advance(Duration::from_secs(1)).await;
    let [a, _] = bench.write(SITE, [("a", SMALL), ("b", SMALL)]);
    bench.breaks(HUB, &[&a], "torn");
}

#[test]
fn a_lost_conflict_excuses_only_the_write_that_lost() {
    let mut bench = Bench::new();
    let [a, _, c] = bench.write(SITE, [("a", SMALL), ("b", SMALL), ("c", SMALL)]);
    let [winner] = bench.write(MEMBER, [("b", SMALL)]);
    bench.takes(SITE, &[&winner]);
    bench.takes(HUB, &[&a, &c]);
    assert_eq!(bench.exempt(), [Exemption::BeatenWrite]);
    bench.breaks(OTHER_MEMBER, &[&a], "torn");
}

#[test]
fn a_damaged_disk_excuses_only_what_it_has_torn() {
    let mut bench = Bench::new();
    let [a, _] = bench.write(HUB, [("a", SMALL), ("b", SMALL)]);
    let [c, _] = bench.write(HUB, [("c", SMALL), ("d", SMALL)]);
    let left = BTreeMap::from([(a.0.clone(), a.1.clone().expect("a header"))]);
    bench.checker.disk_replaced(HUB, &left, SiteScope::default());
    bench.takes(MEMBER, &[&a]);
    assert_eq!(bench.exempt(), [Exemption::TornByDisk]);
    bench.breaks(MEMBER, &[&c], "torn");
}

#[test]
fn a_damaged_site_is_excused_although_it_serves_nothing_at_first() {
    let mut bench = Bench::new();
    let [a, b] = bench.write(HUB, [("a", SMALL), ("b", SMALL)]);
    let [c, _] = bench.write(HUB, [("c", SMALL), ("d", SMALL)]);
    bench.takes(SITE, &[&a, &b]);
    let left = BTreeMap::from([(a.0.clone(), a.1.clone().expect("a header"))]);
    bench.checker.disk_replaced(SITE, &left, SiteScope::default());
    bench.serve(&[""]).expect("the disk has torn it");
    assert_eq!(bench.exempt(), [Exemption::TornByDisk]);
    bench.breaks(SITE, &[&c], "torn");
}
