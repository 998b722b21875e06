//! Tests how members replicate their reports, resolve them, and make room for them.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use super::damage::Recording;
use super::*;
use crate::format::records::visit_headers;
use crate::format::reports::place_of;
use kvs_core::model::{Prefix, Share, SiteNumber, SiteScope, Timestamp};
use kvs_core::proto::site::{Difference, Removal};

pub(super) fn member(engine: Arc<dyn Engine>, name: &str, seed: u64, bytes_max: u64) -> Opened {
    let settings = Settings {
        cluster: Some(Uuid::from_u128(1)),
        name: name.to_owned(),
        superseded_bytes_max: bytes_max,
        history_depth: 8,
        ..settings()
    };
    Opened::with(engine, &Fixed::new(START, seed), &settings)
}

fn pair(bytes_max: u64) -> [Opened; 2] {
    [("n1", 1), ("n2", 2)]
        .map(|(name, seed)| member(Arc::new(Memory::default()), name, seed, bytes_max))
}

async fn send_all(from: &Store, to: &Store) {
    let mut keys = Vec::new();
    let all = visit_headers(&*from.shared.engine, b"", None, |at, _| {
        keys.push(Key::from_bytes(at).unwrap());
        ControlFlow::Continue(())
    });
    all.unwrap();
    let records = keys.into_iter().map(|at| (at.clone(), from.record_now(&at).unwrap().unwrap()));
    to.sessions().apply(records.collect()).await.unwrap();
}

/// Writes a value, which then loses to a write of a third node.
pub(super) async fn lose(store: &Store, at: &str, value: &[u8]) -> Dismissal {
    let lost = write_header(store, put(at, value)).await;
    let winner = foreign(lost.version.timestamp.micros() + 1, 9, Some(b"won"));
    store.sessions().apply(vec![(key(at), winner)]).await.unwrap();
    Dismissal { key: key(at), uuid: lost.version.uuid, includes_own: true, places: Vec::new() }
}

fn own(store: &Store) -> Vec<Report> {
    store.check_invariants(true);
    store.reports().own_now().items
}

async fn of_others(store: &Store) -> Vec<Report> {
    let page = store.reports().page(&Prefix::all(), None, 999, usize::MAX).await.unwrap();
    page.items.into_iter().filter(|report| report.by != Reporter::Own).collect()
}

fn sizes(reports: &[Report]) -> Vec<Option<usize>> {
    reports.iter().map(|report| report.lost.body.as_ref().map(Bytes::len)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn another_member_resolves_a_conflict_of_eight_edits_on_each_side() {
    let [n1, n2] = &pair(1 << 20).map(|node| node.store);
    n1.write(put("a", b"older")).await.unwrap();
    n1.write(put("a", b"base")).await.unwrap();
    send_all(n1, n2).await;
    for edit in 0..8 {
        n1.write(put("a", &[1, edit])).await.unwrap();
        n2.write(put("a", &[2, edit])).await.unwrap();
    }
    let (loser, other) =
        if header_of(n1, "a").beats(Some(&header_of(n2, "a"))) { (n2, n1) } else { (n1, n2) };
    send_all(other, loser).await;
    send_all(loser, other).await;
    let [report] = &own(loser)[..] else { panic!("{:?}", own(loser)) };
    assert_eq!(report.base.entry().unwrap().body.as_deref(), Some(&b"base"[..]));
    let by = Reporter::Member(loser.identity().node, loser.shared.settings.name.clone());
    assert_eq!(
        (of_others(other).await, of_others(loser).await),
        (vec![Report { by, ..report.clone() }], Vec::new())
    );

    let uuid = report.lost.header.version.uuid;
    let resolve = |expected| {
        let reports = Dismissal { key: key("a"), uuid, includes_own: true, places: Vec::new() };
        let write = expecting(put("a", b"merged"), Expected::Uuid(expected));
        let uuid = Some(Uuid::from_u128(expected.as_u128() ^ 1));
        other.reports().resolve(reports, Write { uuid, ..write })
    };
    assert!(matches!(resolve(uuid).await, Err(WriteError::PreconditionFailed { .. })));
    assert_eq!(of_others(other).await.len(), 1);
    let current = header_of(other, "a").version.uuid;
    for _retry in 0..2 {
        assert_eq!(resolve(current).await.unwrap(), Resolution::Written(header_of(other, "a").dot));
    }
    assert_eq!(resolve(header_of(other, "a").version.uuid).await.unwrap(), Resolution::NoReport);
    send_all(other, loser).await;
    assert_eq!((own(loser), of_others(other).await), (Vec::new(), Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn finding_a_report_after_a_dismissal_does_not_read_the_whole_folder() {
    const REPORTS: usize = 300;
    let engines = [(); 2].map(|()| Arc::new(Recording::default()));
    let n1 = &member(engines[0].clone(), "n1", 1, 1 << 20).store;
    let n2 = &member(engines[1].clone(), "n2", 2, 1 << 20).store;
    let visited = || engines.iter().map(|it| it.visited.swap(0, Ordering::Relaxed)).sum::<u64>();
    let mut lost = Vec::new();
    for at in 0..REPORTS {
        lost.push(lose(n1, &format!("k/{at}"), b"lost").await);
    }
    send_all(n1, n2).await;
    let listing = async |store: &Store, prefix| {
        store.reports().page(&Prefix::parse(prefix).unwrap(), None, 999, usize::MAX).await.unwrap()
    };
    for store in [n1, n2] {
        assert_eq!(listing(store, "").await.items.len(), REPORTS);
    }

    for at in [0, 20, REPORTS - 1] {
        n2.reports().dismiss(lost[at].clone()).await.unwrap();
    }
    send_all(n2, n1).await;
    for at in ["k/2/x", "k/2-x", "k/2"] {
        lose(n1, at, b"later").await;
    }
    send_all(n1, n2).await;
    visited();
    for store in [n1, n2] {
        let page = listing(store, "k/2").await;
        let mut keys: Vec<_> = page.items.iter().map(|report| report.key.as_str()).collect();
        keys.sort_unstable();
        assert_eq!((keys, page.truncated), (vec!["k/2", "k/2", "k/2/x"], false));
    }
    let visited = visited();
    assert!(visited < 100, "{visited} entries were read");
    for store in [n1, n2] {
        assert_eq!(listing(store, "").await.items.len(), REPORTS);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_cannot_be_resolved_before_its_winner_has_arrived() {
    let [n1, n2] = &pair(1 << 20).map(|node| node.store);
    let reports = lose(n1, "a", b"lost").await;
    let place = place_of(None, 1, &key("a"), reports.uuid);
    let record = n1.record_now(&place).unwrap().unwrap();
    n2.sessions().apply(vec![(place, record)]).await.unwrap();
    let resolved = n2.reports().resolve(reports, expecting(put("a", b"lost"), Expected::Absent));
    assert_eq!(resolved.await.unwrap(), Resolution::WinnerMissing);
}

#[tokio::test(flavor = "multi_thread")]
async fn resolving_to_the_current_value_only_dismisses() {
    let [n1, n2] = &pair(1 << 20).map(|node| node.store);
    let reports = lose(n1, "a", b"lost").await;
    let current = header_of(n1, "a");
    let keep = expecting(put("a", b"won"), Expected::Uuid(current.version.uuid));
    assert_eq!(n1.reports().resolve(reports, keep).await.unwrap(), Resolution::Unchanged);
    send_all(n1, n2).await;
    assert_eq!(
        (header_of(n1, "a"), own(n1), of_others(n2).await),
        (current, Vec::new(), Vec::new())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_values_go_before_any_report_and_also_after_their_member_has_left() {
    let [n1, n2] = &pair(50_000).map(|node| node.store);
    for (at, size) in [10, 20_000, 9000, 10, 25_000, 30_000, 8000].into_iter().enumerate() {
        lose(n1, &format!("k{at}"), &vec![7; size]).await;
    }
    n1.reports().evict(|_| false).await.unwrap();
    let kept = [Some(10), Some(20_000), Some(9000), Some(10), None, None, Some(8000)];
    assert_eq!(sizes(&own(n1)), kept);
    send_all(n1, n2).await;
    assert_eq!(sizes(&of_others(n2).await), kept);

    for (bytes_max, left) in
        [(50_000, &kept[..]), (12_000, &[Some(10), None, None, Some(10), None, None, Some(8000)])]
    {
        let n3 = member(Arc::new(Memory::default()), "n3", 3, bytes_max).store;
        send_all(n1, &n3).await;
        n3.reports().evict(|_| false).await.unwrap();
        assert_eq!(sizes(&of_others(&n3).await), kept);
        n3.reports().evict(|_| true).await.unwrap();
        assert_eq!(sizes(&of_others(&n3).await), left);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_a_deleted_value_stays_on_its_member() {
    let [n1, n2] = &pair(1 << 20).map(|node| node.store);
    lose(n1, "a", b"lost").await;
    let copy = n1.run(None, |batch| {
        let stored = batch.current(&key("a"))?.unwrap();
        batch.report_lost(&key("a"), &stored, None, Causal::LetGo);
        Ok(())
    });
    copy.await.unwrap();
    send_all(n1, n2).await;
    let only_here = n1.reports().count_local().await.unwrap();
    assert_eq!((own(n1).len(), only_here, of_others(n2).await.len()), (2, 1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_that_is_added_again_keeps_its_reports_and_sends_those_that_no_hub_has_seen() {
    for (removal, local) in [(Removal::NeverSeen, 0), (Removal::Seen, 1)] {
        let engine: Arc<dyn Engine> = Arc::new(Memory::default());
        let open = async |seed| {
            let settings = Settings { site: Some(SiteNumber::new_id([seed; 16])), ..settings() };
            let site = Opened::with(engine.clone(), &Fixed::new(START, seed.into()), &settings);
            site.store.sessions().open(Timestamp::saturating(START)).await.unwrap().unwrap();
            site
        };
        let first = open(1).await;
        let uuid = lose(&first.store, "b", b"lost").await.uuid;
        let place = place_of(first.store.shared.settings.site, 1, &key("b"), uuid);
        let goes = Some((header_of(&first.store, place.as_str()).dot, removal));
        let removals = vec![Difference { key: place, goes, held: None }];
        let old = own(&first.store).pop().unwrap();
        first.close();

        let second = open(2).await.store;
        let share = Arc::new(Share::new(second.identity().node, SiteScope::default()));
        second.site().apply_differences(&share, removals, Txns::Store).await.unwrap();
        let [kept] = &own(&second)[..] else { panic!("{:?}", own(&second)) };
        assert_eq!((&kept.key, &kept.lost), (&old.key, &old.lost));
        assert_eq!(second.reports().count_local().await.unwrap(), local);
        let dismissal = Dismissal { key: key("b"), uuid, includes_own: true, places: Vec::new() };
        let dismissed = second.reports().dismiss(dismissal).await.unwrap();
        assert_eq!((dismissed, own(&second)), (1, Vec::new()));
    }
}
