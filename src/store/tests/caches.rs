//! Checks which reads reach the disk, and on which thread.

use std::ops::ControlFlow;
use std::thread::{self, ThreadId};

use parking_lot::Mutex;

use super::damage::Recording;
use super::*;
use crate::engine::{Changes, ScanVisitor};
use kvs_core::model::{Prefix, Share, SiteScope};
use kvs_core::proto::site::{Offer, PushResult};
use kvs_runtime::blocking;

/// Small enough to cache, and too large for its record.
const DOCUMENT: &[u8] = &[7; 400];

#[tokio::test]
async fn hot_values_stay_cached_during_an_export_and_within_the_limit() {
    let (engine, clock) = (Arc::new(Recording::default()), Fixed::new(START, 1));
    let opened =
        Opened::with(engine.clone(), &clock, &Settings { recent_bytes_max: 100_000, ..settings() });
    let store = &opened.store;
    let names = (0..500).map(|n| format!("cold/{n}")).chain((0..10).map(|n| format!("hot/{n}")));
    let records: Vec<_> = names.map(|it| (key(&it), foreign(START, 2, Some(DOCUMENT)))).collect();
    store.sessions().apply(records.clone()).await.unwrap();
    let values_read = || {
        let reads = std::mem::take(&mut *engine.reads.lock());
        reads.iter().filter(|(family, ..)| *family == Family::Values).count()
    };
    let use_hot = async || {
        let page = store.scan(&Prefix::parse("hot").unwrap(), None, 10, Some(1 << 20)).await;
        for (key, entry) in page.unwrap().items {
            assert_eq!(store.get(&key).await.unwrap().unwrap().body, entry.body);
        }
    };
    for _ in 0..3 {
        use_hot().await;
    }
    values_read();
    for _ in 0..3 {
        let mut page = store.scan(&Prefix::all(), None, 20, Some(1 << 20)).await.unwrap();
        while let Some(after) = page.next {
            page = store.scan(&Prefix::all(), Some(&after), 20, Some(1 << 20)).await.unwrap();
        }
        assert!(values_read() >= 480, "only the first page is cached");
    }
    use_hot().await;
    assert_eq!(values_read(), 0);

    store.write(put("hot/0", &[8; 400])).await.unwrap();
    assert_eq!(store.get(&key("hot/0")).await.unwrap().unwrap().body.unwrap(), [8; 400][..]);
    for _ in 0..2 {
        for (key, _) in &records {
            store.get(key).await.unwrap();
        }
        assert!(values_read() > 250, "the cache has room for less than half of the values");
    }
    store.check_invariants(true);
    opened.close();
}

/// An engine that has everything in its cache, so it never makes a worker thread give up.
#[derive(Debug, Default)]
struct Cached {
    memory: Memory,
    /// The thread of each read of a single entry.
    readers: Mutex<Vec<ThreadId>>,
}

impl Engine for Cached {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.readers.lock().push(thread::current().id());
        blocking::allow(|| self.memory.get(family, key))
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visit: &mut ScanVisitor<'_>,
    ) -> Result<(), StorageError> {
        let mut entries = Vec::new();
        blocking::allow(|| {
            self.memory.scan(family, from, to, &mut |key, value| {
                entries.push((key.to_vec(), value.to_vec()));
                ControlFlow::Continue(())
            })
        })?;
        let _ = entries.iter().try_for_each(|(key, value)| visit(key, value));
        Ok(())
    }

    fn commit(&self, changes: &Changes) -> Result<(), StorageError> {
        self.memory.commit(changes)
    }

    fn reopen(&self) -> Result<(), StorageError> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_worker_thread_reads_only_a_short_list() {
    let (engine, clock) = (Arc::new(Cached::default()), Fixed::new(START, 1));
    let opened =
        Opened::with(engine.clone(), &clock, &Settings { recent_bytes_max: 0, ..settings() });
    let store = &opened.store;
    // Long keys make a large page out of few records.
    let padding = "x".repeat(1000);
    for (prefix, count, is_short) in [("few", 20, true), ("long", 200, false)] {
        let record =
            |n| (key(&format!("{prefix}/{n}{padding}")), foreign(START, 2, Some(DOCUMENT)));
        store.sessions().apply((0..count).map(record).collect()).await.unwrap();
        // The writer updates the Merkle tree after it has answered, and holds its lock meanwhile.
        store.range_tag(&Prefix::all()).await.unwrap();
        engine.readers.lock().clear();
        let page = store.scan(&Prefix::parse(prefix).unwrap(), None, 1000, Some(1 << 20)).await;
        assert_eq!(page.unwrap().items.len(), count);
        let here = engine.readers.lock().iter().filter(|it| **it == thread::current().id()).count();
        assert!(
            if is_short { here == count } else { here < count },
            "{prefix}: {here} of {}",
            engine.readers.lock().len()
        );
    }
    opened.close();
}

// On a single thread, a prefetch ends before its write is queued. Otherwise the two would race.
#[tokio::test]
async fn on_a_slow_disk_the_writer_is_never_the_first_to_read_an_entry() {
    let (engine, clock) = (Arc::new(Recording::default()), Fixed::new(START, 1));
    let names = ["put", "swapped", "touched", "compared", "got", "written", "pushed", "synced"];
    let opened = Opened::new(engine.clone(), &clock);
    // This fills the histories.
    for age in (0..5).rev() {
        let records = names.map(|name| (key(name), foreign(START - age, 2, Some(DOCUMENT))));
        opened.store.sessions().apply(records.into()).await.unwrap();
    }
    opened.close();
    let opened = Opened::new(engine.clone(), &clock);
    let store = &opened.store;
    clock.pass(Duration::from_secs(1));
    let record = |name| vec![(key(name), foreign(START + 900_000, 2, Some(b"new")))];
    let own = store.sessions().open(store.shared.now()).await.unwrap().unwrap();
    let peer = NodeId::from_u128(2);
    let exchange = store.sessions().exchange(peer, &own, Arc::default(), Timestamp::ZERO).await;
    engine.reads.lock().clear();

    let uuid = Some(store.shared.clock.uuid());
    store.write(Write { uuid, ..put("put", b"new") }).await.unwrap();
    store.write(expecting(put("swapped", b"new"), Expected::Exists)).await.unwrap();
    store.write(plain("touched", Change::Touch(Lifetime::Unbounded))).await.unwrap();
    let txn = Txn {
        compare: vec![(key("compared"), Condition::Expect(Expected::Exists))],
        success: vec![Operation::Get(key("got")), Operation::Write(key("written"), Change::Delete)],
        failure: Vec::new(),
        uuid: None,
        content_bytes_max: 1 << 20,
    };
    store.txn(txn).await.unwrap();
    store.sessions().apply(record("pushed")).await.unwrap();
    exchange.unwrap().apply(record("synced"), Vec::new()).await.unwrap();

    let mut in_memory = Vec::new();
    for (family, key, thread) in engine.reads.lock().drain(..) {
        if thread != opened.writer.thread().id() {
            in_memory.push((family, key));
        } else if family != Family::CausalContext {
            let name = key.escape_ascii().to_string();
            assert!(in_memory.contains(&(family, key)), "{family:?}: {name}");
        }
    }
    assert!(in_memory.len() > names.len());
    opened.close();
}

/// The time of the refusal would tell a stolen site which of these keys are in use.
#[tokio::test]
async fn a_hub_reads_nothing_for_an_offer_outside_the_scope() {
    let (engine, clock) = (Arc::new(Recording::default()), Fixed::new(START, 1));
    let opened = Opened::new(engine.clone(), &clock);
    let store = &opened.store;
    let share = Share::new(NodeId::from_u128(2), SiteScope::new(Vec::new(), Vec::new()).unwrap());
    let offer = Offer { key: key("secret"), header: foreign(START, 2, None).header, body: None };
    let site_clock = (store.shared.now(), store.shared.clock.instant());
    let units = vec![offer.into()];
    let results = store.hub().merge_from_site(share.into(), 1 << 20, site_clock, units).await;
    assert!(matches!(results.unwrap()[..], [Err(PushResult::Refused)]));
    assert!(engine.reads.lock().iter().all(|(_, key, _)| key[..] != b"secret"[..]));
    opened.close();
}
