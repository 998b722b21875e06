//! Checks which reads reach the disk, and on which thread.

use super::damage::Recording;
use super::*;
use kvs_core::model::{Prefix, Share, SiteScope};
use kvs_core::proto::site::{Offer, PushResult};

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
    let results = store.hub().merge_from_site(share.into(), 1 << 20, site_clock, vec![offer]).await;
    assert!(matches!(results.unwrap()[..], [PushResult::Refused]));
    assert!(engine.reads.lock().iter().all(|(_, key, _)| key[..] != b"secret"[..]));
    opened.close();
}
