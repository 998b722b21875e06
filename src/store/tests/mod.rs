//! Shared helpers and basic store tests, run on both engines.

mod caches;
mod clocks;
mod damage;
mod dead;
mod expiry;
mod feed;
mod log;
mod migration;
mod model_based;
mod past;
mod patches;
mod ranges;
mod reports;
mod rules;
mod schema;
mod superseded;
mod touch;
mod units;
mod votes;
mod waiting;
mod watch;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use uuid::Uuid;

use super::engine::memory::Memory;
use super::engine::rocks::Rocks;
use super::engine::{Engine, Family, OpenError};
use super::format::stored::{LocalFlags, Stored, Touched};
pub(super) use super::testing::{expecting, header_of, key, plain, put, write_header};
use super::write::sweep::Swept;
use super::*;
use kvs_core::model::{
    Ancestry, Condition, Content, ContentType, Dot, Expected, Header, Timestamp, Version, json,
};
use kvs_core::model::{Key, NodeId, Receipt, Record};
use kvs_runtime::clock::{Clock, Fixed};
use kvs_runtime::telemetry::Metrics;

pub(super) const START: u64 = 1_800_000_000_000_000;

pub(super) fn settings() -> Settings {
    Settings {
        blob_threshold_bytes: 64,
        clock_drift_max: Duration::from_secs(60),
        feed_entries_max: 16,
        feed_bytes_max: 1 << 20,
        superseded_bytes_max: 1 << 20,
        free_bytes_min: 0,
        boot: None,
        recent_bytes_max: 1 << 20,
        merkle_key: [5; 32],
        cluster: None,
        history_depth: 3,
        idempotency_bytes_max: 1 << 20,
        compared_bytes_max: 64 << 10,
        ..Settings::default()
    }
}

/// A store with a dedicated writer thread, as in a real node.
pub(super) struct Opened {
    pub(super) store: Store,
    pub(super) metrics: Arc<Metrics>,
    writer: std::thread::JoinHandle<()>,
}

impl Opened {
    pub(super) fn new(engine: Arc<dyn Engine>, clock: &Arc<Fixed>) -> Self {
        Self::with(engine, clock, &settings())
    }

    pub(super) fn with(engine: Arc<dyn Engine>, clock: &Arc<Fixed>, settings: &Settings) -> Self {
        let clock = Clock::from_source(clock.clone());
        let metrics = Metrics::new();
        let (store, writer) = Store::open(engine, clock, metrics.clone(), settings).unwrap();
        Self { store, metrics, writer: std::thread::spawn(move || writer.run_blocking()) }
    }

    pub(super) fn close(self) {
        drop(self.store);
        self.writer.join().unwrap();
    }
}

pub(super) fn rocks(dir: &Path) -> Arc<dyn Engine> {
    Arc::new(Rocks::open(dir, 1 << 20, false).unwrap())
}

pub(super) fn delete(at: &str) -> Write {
    plain(at, Change::Delete)
}

/// A remote record with a fresh dot.
pub(super) fn foreign(timestamp: u64, node: u128, body: Option<&[u8]>) -> Record {
    static WRITES: AtomicU64 = AtomicU64::new(1);
    let origin = NodeId::from_u128(node);
    let timestamp = Timestamp::saturating(timestamp);
    let header = Header {
        version: Version {
            timestamp,
            origin_joined_at: Timestamp::saturating(1),
            uuid: Uuid::from_u128(node << 64 | u128::from(timestamp.micros())),
        },
        dot: Dot::new(u64::MAX, WRITES.fetch_add(1, Ordering::Relaxed)),
        origin,
        parent: None,
        ancestry: Ancestry::default(),
        expires_at: None,
        content: body
            .map_or(Content::Tombstone, |body| Content::value(ContentType::octet_stream(), body)),
    };
    Record { header, body: Bytes::copy_from_slice(body.unwrap_or_default()) }
}

/// Awaits a future with a timeout that is generous enough for a busy machine.
pub(super) async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), what).await.expect("timed out")
}

/// Runs a test on both engines.
pub(super) async fn on_both<F: Future<Output = ()>>(test: impl Fn(Opened, Arc<Fixed>) -> F) {
    let clock = Fixed::new(START, 1);
    soon(test(Opened::new(Arc::new(Memory::default()), &clock), clock)).await;
    let (dir, clock) = (tempfile::tempdir().unwrap(), Fixed::new(START, 1));
    soon(test(Opened::new(rocks(dir.path()), &clock), clock)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_replaces_the_previous_one_and_records_it_as_parent() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let first = store.write(put("a", b"1")).await.unwrap();
        assert!(first.previous.is_none() && header_of(store, "a").parent.is_none());
        let second = store.write(put("a", &[7; 1000])).await.unwrap();
        assert_eq!(second.previous, Some((first.uuid, first.timestamp)));
        assert_eq!(header_of(store, "a").parent, Some(first.uuid));
        assert_eq!(second.timestamp, first.timestamp.next());
        let entry = store.get(&key("a")).await.unwrap().unwrap();
        assert_eq!((entry.header.dot, entry.body.unwrap()), (second.dot, vec![7; 1000].into()));
        let deleted = store.write(delete("a")).await.unwrap();
        assert!(store.get(&key("a")).await.unwrap().is_none());
        assert!(matches!(store.write(delete("a")).await, Err(WriteError::NotFound)));
        let third = store.write(put("a", b"3")).await.unwrap();
        assert_eq!(third.previous, None, "the key is already deleted");
        assert_eq!(header_of(store, "a").parent, Some(deleted.uuid));
        assert_eq!(store.counts(), Counts { keys: 1, tombstones: 0 });
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_store_frees_its_directory_although_a_handle_is_left() {
    let (dir, clock) = (tempfile::tempdir().unwrap(), Fixed::new(START, 1));
    let Opened { store, writer, .. } = Opened::new(rocks(dir.path()), &clock);
    let leftover = store.clone();
    store.write(put("a", b"1")).await.unwrap();
    store.close();
    writer.join().unwrap();
    assert!(matches!(leftover.write(put("a", b"2")).await, Err(WriteError::ShuttingDown)));
    let again = Opened::new(rocks(dir.path()), &clock);
    assert_eq!(again.store.get(&key("a")).await.unwrap().unwrap().body.unwrap(), "1");
    again.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn exactly_one_of_64_swaps_of_the_same_version_wins() {
    on_both(|opened, _| async move {
        let first = opened.store.write(put("a", b"0")).await.unwrap().uuid;
        let swaps = (0..64).map(|n| {
            let store = opened.store.clone();
            let swap = expecting(put("a", &[n]), Expected::Uuid(first));
            tokio::spawn(async move { store.write(swap).await })
        });
        let mut won = Vec::new();
        let swaps: Vec<_> = swaps.collect();
        let mut refused = Vec::new();
        for swap in swaps {
            match swap.await.unwrap() {
                Ok(written) => won.push(written),
                Err(WriteError::PreconditionFailed { current }) => refused.push(current.unwrap()),
                Err(error) => panic!("{error}"),
            }
        }
        assert_eq!((won.len(), refused.len()), (1, 63));
        for current in refused {
            assert_eq!(current.header.dot, won[0].dot, "the refusal shows the winner");
        }
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_swaps_of_a_counter_each_count_once() {
    on_both(|opened, _| async move {
        opened.store.write(put("a", b"0")).await.unwrap();
        let json = |text: String| Expected::Json(json::Text::new(text.into()).unwrap());
        let add = |store: Store| async move {
            loop {
                let entry = store.get(&key("a")).await.unwrap().unwrap();
                let text = String::from_utf8(entry.body.unwrap().to_vec()).unwrap();
                let next = text.parse::<u32>().unwrap() + 1;
                let swap = put("a", next.to_string().as_bytes());
                // The same number, formatted differently.
                match store.write(expecting(swap, json(format!(" {text}.0 ")))).await {
                    Ok(_) => return,
                    Err(WriteError::PreconditionFailed { current }) => {
                        assert_ne!(current.unwrap().body.unwrap(), text, "equal, and refused");
                    }
                    Err(error) => panic!("{error}"),
                }
            }
        };
        let all: Vec<_> = (0..32).map(|_| tokio::spawn(add(opened.store.clone()))).collect();
        for one in all {
            one.await.unwrap();
        }
        let entry = opened.store.get(&key("a")).await.unwrap().unwrap();
        assert_eq!(entry.body.unwrap(), "32");
        let mut both = expecting(put("a", b"x"), json("32".to_owned()));
        both.conditions.push(Condition::Expect(Expected::Uuid(Uuid::nil())));
        let refused = opened.store.write(both).await;
        assert!(matches!(refused, Err(WriteError::PreconditionFailed { current: Some(_) })));
        let absent = opened.store.write(expecting(put("b", b"x"), json("1".to_owned()))).await;
        assert!(matches!(absent, Err(WriteError::PreconditionFailed { current: None })));
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timestamp_alone_is_rejected_after_a_twin_was_displaced() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let lesser = foreign(START + 5, 1, Some(b"lesser"));
        let greater = foreign(START + 5, 2, Some(b"greater"));
        let timestamp = lesser.header.version.timestamp;
        let swap = || expecting(put("a", b"x"), Expected::Timestamp(timestamp));
        store.sessions().apply(vec![(key("a"), lesser)]).await.unwrap();
        let displaced = store.sessions().apply(vec![(key("a"), greater.clone())]).await.unwrap();
        assert_eq!(displaced, MergeResult { replaced: 1, ..MergeResult::default() });
        let refused = store.write(swap()).await;
        assert!(matches!(refused, Err(WriteError::PreconditionFailed { .. })));
        let exact = Expected::Version { uuid: greater.header.version.uuid, timestamp };
        store.write(expecting(put("a", b"y"), exact)).await.unwrap();
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_page_respects_its_limits_and_the_next_resumes_after_it() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        for n in 0..10 {
            store.write(put(&format!("p/{n}"), &[0; 100])).await.unwrap();
        }
        store.write(put("p", b"not below p")).await.unwrap();
        store.write(delete("p/3")).await.unwrap();
        let prefix = kvs_core::model::Prefix::parse("p").unwrap();
        let names = |page: &Page| page.items.iter().map(|(k, _)| k.to_string()).collect::<Vec<_>>();
        let page = store.scan(&prefix, None, 3, None).await.unwrap();
        assert_eq!(
            (names(&page), page.next.is_some()),
            (vec!["p/0".into(), "p/1".into(), "p/2".into()], true)
        );
        assert!(page.items.iter().all(|(_, entry)| entry.body.is_none()));
        let rest = store.scan(&prefix, Some(&key("p/2")), 100, None).await.unwrap();
        assert_eq!((names(&rest).len(), rest.next.is_some()), (6, false));
        let full = store.scan(&prefix, None, 100, Some(250)).await.unwrap();
        assert_eq!((full.items.len(), full.next.is_some()), (2, true));
        assert!(full.items.iter().all(|(_, entry)| entry.body.as_ref().unwrap().len() == 100));
        let one = store.scan(&prefix, None, 100, Some(1)).await.unwrap();
        assert_eq!(
            (one.items.len(), one.next.is_some()),
            (1, true),
            "a page has at least one item"
        );
        opened.close();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_in_use_or_from_another_cluster_is_rejected() {
    let (dir, clock) = (tempfile::tempdir().unwrap(), Fixed::new(START, 1));
    let opened = Opened::new(rocks(dir.path()), &clock);
    let identity = opened.store.identity();
    let second = Rocks::open(dir.path(), 1 << 20, false).unwrap_err();
    assert!(matches!(second, StorageError::Locked { .. }), "{second}");
    opened.close();

    let clock = Clock::from_source(clock);
    let open = |cluster: Option<u128>| {
        let settings = Settings { cluster: cluster.map(Uuid::from_u128), ..settings() };
        Store::open(rocks(dir.path()), clock.clone(), Metrics::new(), &settings)
            .map(|opened| opened.0)
    };
    assert_eq!(open(Some(1)).unwrap().identity().node, identity.node);
    assert!(matches!(open(Some(2)).unwrap_err(), OpenError::OtherCluster { .. }));
    assert_eq!(open(Some(1)).unwrap().identity().joined_at, identity.joined_at);
}

#[test]
fn the_disk_bytes_are_pinned_and_any_other_bytes_are_an_error() {
    let header = Header { dot: Dot::new(3, 4), ..foreign(START, 9, Some(b"{}")).header };
    let body = layout::Body::Inline(Bytes::from_static(b"{}"));
    let flags =
        LocalFlags { replaced_same_timestamp: true, unconfirmed: true, ..LocalFlags::default() };
    let plain = Stored {
        flags,
        revisions: layout::Revisions { next: 9, count: 6, slots: 8, large: 1 },
        ..Stored::new(header, body)
    };
    let touched = Touched { times: 7, written_at: Timestamp::saturating(START - 5) };
    let touched = Stored { touched: Some(touched), ..plain.clone() };
    let renamed = Stored { body: layout::Body::Apart([6; 8]), ..plain.clone() };
    let pinned = blake3::hash(&[plain.encode(), touched.encode(), renamed.encode()].concat());
    assert_eq!(pinned.to_hex().as_str(), PINNED, "give `DATABASE_DIR` the next number");
    let lifetime_set_at = Some(Timestamp::saturating(START - 9));
    let [written_after, ends_after] = [7, 9].map(|seconds| Some(Duration::from_secs(seconds)));
    let flags =
        LocalFlags { ends_early: true, lifetime_set_at, written_after, ends_after, ..flags };
    let kept = Stored { flags, ..touched.clone() };
    for (stored, value_bytes) in [(plain, 2), (touched, 2), (renamed, 0), (kept, 2)] {
        let bytes = stored.encode();
        assert_eq!(Stored::decode_for(b"a", &bytes).unwrap(), stored);
        for cut in 0..bytes.len() - value_bytes {
            let error = Stored::decode_for(b"a", &bytes.slice(..cut)).unwrap_err();
            assert!(matches!(error, StorageError::Damaged { .. }), "{error}");
        }
    }
}

const PINNED: &str = "d333baf472b8638bc18f81c81c15afc117594614a8700d0604da502c4c4eec97";
