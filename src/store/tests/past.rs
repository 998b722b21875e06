//! Compares reads of the past, and the bases of conflicts, with a model that forgets nothing.
//!
//! Three nodes put, delete, touch and run transactions, while values expire and tombstones are
//! dropped. A node gets another's current records only now and then, as after an outage.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use kvs_core::model::Prefix;

const KEYS: [&str; 4] = ["p/a", "p/b", "p/c", "p/d"];
const SECOND: u64 = 1_000_000;
const KEPT: Duration = Duration::from_secs(300);

/// A write, and the last record of its key that its node had had, even if that was dropped since.
struct Made {
    record: Record,
    before: Option<Dot>,
}

#[derive(Debug, Default)]
struct Tally {
    exact: u64,
    earlier: u64,
    refused: u64,
    bases: u64,
}

struct World {
    nodes: Vec<(Store, Arc<Fixed>)>,
    writes: BTreeMap<Dot, Made>,
    /// The last record of each key on each node.
    last: BTreeMap<(usize, &'static str), Dot>,
    now: u64,
}

impl World {
    fn new(seed: u64, nodes: u64, dead_bytes_max: u64) -> Self {
        let settings = Settings { tombstones_kept: KEPT, dead_bytes_max, ..settings() };
        let start = |n| {
            let clock = Fixed::still(START, seed << 8 | n);
            let (engine, source) = (Arc::new(Memory::default()), Clock::from_source(clock.clone()));
            let (store, writer) = Store::open(engine, source, Metrics::new(), &settings).unwrap();
            tokio::spawn(writer.run(async |_| {}));
            (store, clock)
        };
        let nodes = (0..nodes).map(start).collect();
        Self { nodes, writes: BTreeMap::new(), last: BTreeMap::new(), now: START }
    }

    async fn step(&mut self, random: &mut StdRng) {
        let seconds = if random.random_ratio(1, 30) { 200 } else { random.random_range(1..4) };
        self.now += seconds * SECOND;
        self.nodes.iter().for_each(|(_, clock)| clock.pass(Duration::from_secs(seconds)));
        let node = random.random_range(0..self.nodes.len());
        let (store, at) = (&self.nodes[node].0, KEYS[random.random_range(0..KEYS.len())]);
        let lifetime = match random.random_range(0..4) {
            0 => Lifetime::For(Duration::from_secs(random.random_range(1..20))),
            _ => Lifetime::Unbounded,
        };
        // Few values, so that some puts change nothing. Some are stored apart from their record.
        let body = vec![random.random_range(0..4); [1, 100][random.random_range(0..2)]];
        let value = Change::put(ContentType::octet_stream(), body.into(), lifetime);
        match random.random_range(0..10) {
            0..3 => drop(store.write(plain(at, value)).await),
            3 => drop(store.write(delete(at)).await),
            4 => drop(store.write(plain(at, Change::Touch(lifetime))).await),
            5 => {
                let other = KEYS.into_iter().find(|other| *other != at).unwrap();
                let success = [(at, value), (other, Change::Delete)];
                let success = success.map(|(at, change)| Operation::Write(key(at), change)).into();
                let (compare, failure) = (Vec::new(), Vec::new());
                let txn = Txn { compare, success, failure, uuid: None, content_bytes_max: 0 };
                store.txn(txn).await.unwrap();
            }
            6 => drop(store.maintenance().sweep().await.unwrap()),
            _ => {
                let from = &self.nodes[random.random_range(0..self.nodes.len())].0;
                let record = |at| Some((key(at), from.record_now(&key(at)).unwrap()?));
                store
                    .sessions()
                    .apply(KEYS.into_iter().filter_map(record).collect())
                    .await
                    .unwrap();
            }
        }
        for at in KEYS {
            let Some(record) = store.record_now(&key(at)).unwrap() else { continue };
            let before = self.last.insert((node, at), record.header.dot);
            self.writes.entry(record.header.dot).or_insert(Made { record, before });
        }
    }

    /// The writes that have led to this one, beginning with itself.
    fn line(&self, dot: Option<Dot>) -> impl Iterator<Item = &Record> {
        let made = |dot: Option<Dot>| self.writes.get(&dot?);
        std::iter::successors(made(dot), move |write| made(write.before)).map(|it| &it.record)
    }

    fn record_at(&self, node: usize, at: &'static str, time: Timestamp) -> Option<Record> {
        let mut line = self.line(self.last.get(&(node, at)).copied());
        let then = line.find(|record| record.header.version.timestamp <= time)?;
        then.header.is_live(time).then(|| then.clone())
    }

    fn value_at(&self, node: usize, at: &'static str, time: Timestamp) -> Option<Bytes> {
        self.record_at(node, at, time).map(|record| record.body)
    }

    async fn check_past(&self, node: usize, time: Timestamp, tally: &mut Tally) {
        let (past, now) = (self.nodes[node].0.past(time), Timestamp::saturating(self.now + 999));
        let prefix = Prefix::parse("p").unwrap();
        let mut unknown = Vec::new();
        for at in KEYS {
            let expected = self.value_at(node, at, time);
            match past.get(&key(at), true).await {
                Ok(found) => {
                    let found =
                        found.map(|it| Record { header: it.header, body: it.body.unwrap() });
                    assert_eq!(found, self.record_at(node, at, time), "{at} at {time:?}");
                    tally.exact += 1;
                    tally.earlier += u64::from(expected != self.value_at(node, at, now));
                }
                Err(PastError::Unknown { earliest, .. }) => {
                    assert!(earliest > time);
                    let then = self.nodes[node].0.past(earliest).get(&key(at), true).await;
                    assert!(then.is_ok(), "{at} is not known at {earliest:?} either");
                    tally.refused += 1;
                    unknown.push(key(at));
                }
                Err(error) => panic!("{error}"),
            }
        }
        let (mut listed, mut after) = (Vec::new(), None);
        loop {
            match past.scan(&prefix, after.as_ref(), 2, Some(100)).await {
                Ok(page) => {
                    listed.extend(page.items.into_iter().map(|(key, it)| (key, it.body.unwrap())));
                    after = page.next;
                }
                Err(PastError::Unknown { keys, .. }) => {
                    return assert!(keys.is_empty() || keys == unknown, "{keys:?}, {unknown:?}");
                }
                Err(error) => panic!("{error}"),
            }
            if after.is_none() {
                break;
            }
        }
        let then = |at| Some((key(at), self.value_at(node, at, time)?));
        assert_eq!(listed, KEYS.into_iter().filter_map(then).collect::<Vec<_>>());
        let (page, _) = past.differences(&prefix, None, 9, Some(999)).await.unwrap();
        let found: Vec<_> = page
            .items
            .into_iter()
            .map(|(key, it)| (key, it.then.map(|it| it.body.unwrap())))
            .collect();
        let has_changed =
            |at: &'static str| self.value_at(node, at, time) != self.value_at(node, at, now);
        let changed = KEYS.iter().copied().filter(|at| has_changed(at));
        assert_eq!(
            found,
            changed.map(|at| (key(at), self.value_at(node, at, time))).collect::<Vec<_>>()
        );
    }

    /// A base is an ancestor of the lost write, and no later one is an ancestor of the winner.
    fn check_bases(&self, node: usize, tally: &mut Tally) {
        let page = self.nodes[node].0.reports().own_now();
        for report in page.items {
            let Some(winner) = &report.winner else { continue };
            let is_common =
                |it: &Record| self.line(Some(winner.header.dot)).any(|other| other == it);
            let mut line = self.line(Some(report.lost.header.dot));
            match &report.base {
                Base::Unknown => continue,
                Base::Absent => {
                    let end =
                        line.find(|it| is_common(it) || it.header.content == Content::Tombstone);
                    let time = report.lost.header.version.timestamp;
                    assert!(end.is_none_or(|it| !it.header.is_live(time)), "{report:?}");
                }
                Base::Value(base) => {
                    let found = line.find(|it| it.header == base.header || is_common(it)).unwrap();
                    assert_eq!(
                        (&found.header, Some(&found.body)),
                        (&base.header, base.body.as_ref())
                    );
                }
            }
            tally.bases += 1;
        }
    }
}

#[tokio::test]
async fn each_read_of_the_past_is_exact_or_refused() {
    let seeds = std::env::var("KVS_SIM_SEEDS").map_or(60, |it| it.parse().unwrap());
    let mut tally = Tally::default();
    for seed in 0..seeds {
        println!("seed {seed}");
        let random = &mut StdRng::seed_from_u64(seed);
        // A lone node also drops its tombstones early.
        let nodes = 3 - seed % 3;
        let mut world = World::new(seed, nodes, if nodes == 1 { 0 } else { u64::MAX });
        for _ in 0..100 {
            world.step(random).await;
            let span = [10, 60, 600][random.random_range(0..3)] * SECOND;
            let time = (world.now - random.random_range(0..span)).max(START - SECOND);
            let node = random.random_range(0..world.nodes.len());
            world.check_past(node, Timestamp::saturating(time), &mut tally).await;
        }
        (0..world.nodes.len()).for_each(|node| world.check_bases(node, &mut tally));
    }
    // Refusing everything would pass the checks above.
    let Tally { exact, earlier, refused, bases } = tally;
    assert!(
        exact > 2 * refused && earlier > exact / 10 && refused > 0 && bases > seeds,
        "{tally:?}"
    );
}
