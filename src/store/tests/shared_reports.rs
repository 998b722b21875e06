//! Tests how members replicate their reports, resolve them, and make room for them.

use std::ops::ControlFlow;
use std::sync::atomic::Ordering;

use super::damage::Recording;
use super::*;
use crate::format::records::visit_headers;
use kvs_core::model::Prefix;

fn member(engine: Arc<dyn Engine>, name: &str, seed: u64, bytes_max: u64) -> Opened {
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
async fn lose(store: &Store, at: &str, value: &[u8]) -> Dismissal {
    let lost = write_header(store, put(at, value)).await;
    let winner = foreign(lost.version.timestamp.micros() + 1, 9, Some(b"won"));
    store.sessions().apply(vec![(key(at), winner)]).await.unwrap();
    Dismissal { key: key(at), uuid: lost.version.uuid, includes_own: true, places: Vec::new() }
}

fn own(store: &Store) -> Vec<Superseded> {
    store.check_invariants(true);
    store.reports().page_now(&Prefix::all(), None, 999, usize::MAX).unwrap().items
}

fn of_others(store: &Store) -> Vec<Superseded> {
    let mut index = SharedReports::default();
    index.update(store).unwrap();
    index.after(None).map(|(_, report)| report.load(store).unwrap().unwrap()).collect()
}

fn sizes(reports: &[Superseded]) -> Vec<Option<usize>> {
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
    assert_eq!((of_others(other), of_others(loser)), (vec![report.clone()], Vec::new()));

    let uuid = report.lost.header.version.uuid;
    let resolve = |expected| {
        let reports = Dismissal { key: key("a"), uuid, includes_own: true, places: Vec::new() };
        let write = expecting(put("a", b"merged"), Expected::Uuid(expected));
        let uuid = Some(Uuid::from_u128(expected.as_u128() ^ 1));
        other.reports().resolve(reports, Write { uuid, ..write })
    };
    assert!(matches!(resolve(uuid).await, Err(WriteError::PreconditionFailed { .. })));
    assert_eq!(of_others(other).len(), 1);
    let current = header_of(other, "a").version.uuid;
    for _retry in 0..2 {
        assert_eq!(resolve(current).await.unwrap(), Resolution::Written(header_of(other, "a").dot));
    }
    assert_eq!(resolve(header_of(other, "a").version.uuid).await.unwrap(), Resolution::NoReport);
    send_all(other, loser).await;
    assert_eq!((own(loser), of_others(other)), (Vec::new(), Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn finding_a_report_after_a_dismissal_reads_neither_the_log_nor_the_folder() {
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
    let mut index = SharedReports::default();
    index.update(n2).unwrap();

    for at in [0, 20, REPORTS - 1] {
        n2.reports().dismiss(lost[at].clone()).await.unwrap();
    }
    send_all(n2, n1).await;
    for at in ["k/2/x", "k/2-x", "k/2"] {
        lose(n1, at, b"later").await;
    }
    send_all(n1, n2).await;
    visited();
    index.update_members(n2).unwrap();
    let page = n1.reports().page_now(&Prefix::parse("k/2").unwrap(), None, 9, 999).unwrap();
    let visited = visited();
    assert!(visited < 50, "{visited} entries were read");

    let keys: Vec<_> = page.items.iter().map(|report| report.key.as_str()).collect();
    assert_eq!(keys, ["k/2", "k/2/x", "k/2"]);
    assert_eq!((page.next.position, page.truncated), (REPORTS as u64 + 3, false));
    let mut indexed: Vec<_> = index.after(None).map(|(_, it)| (it.key.clone(), it.uuid)).collect();
    let logged = own(n1).into_iter().map(|it| (it.key, it.lost.header.version.uuid));
    indexed.sort();
    assert_eq!(indexed, Vec::from_iter(logged.collect::<std::collections::BTreeSet<_>>()));
    assert_eq!(indexed.len(), REPORTS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_cannot_be_resolved_before_its_winner_has_arrived() {
    let [n1, n2] = &pair(1 << 20).map(|node| node.store);
    let reports = lose(n1, "a", b"lost").await;
    let place = crate::format::lost::place_of(None, 1, &key("a"), reports.uuid).unwrap();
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
    assert_eq!((header_of(n1, "a"), own(n1), of_others(n2)), (current, Vec::new(), Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_values_go_before_any_report_and_also_after_their_member_has_left() {
    let [n1, n2] = &pair(50_000).map(|node| node.store);
    for (at, size) in [10, 20_000, 9000, 10, 25_000, 30_000, 8000].into_iter().enumerate() {
        lose(n1, &format!("k{at}"), &vec![7; size]).await;
    }
    let kept = [Some(10), Some(20_000), Some(9000), Some(10), None, None, Some(8000)];
    assert_eq!(sizes(&own(n1)), kept);
    send_all(n1, n2).await;
    assert_eq!(sizes(&of_others(n2)), kept);

    for (bytes_max, left) in
        [(50_000, &kept[..]), (12_000, &[Some(10), None, None, Some(10), None, None, Some(8000)])]
    {
        let n3 = member(Arc::new(Memory::default()), "n3", 3, bytes_max).store;
        send_all(n1, &n3).await;
        let mut index = SharedReports::default();
        index.update(&n3).unwrap();
        assert_eq!(index.surplus(&n3, |_| true).unwrap(), []);
        n3.reports().evict(index.surplus(&n3, |_| false).unwrap()).await.unwrap();
        assert_eq!(sizes(&of_others(&n3)), left);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_without_a_record_are_shared_at_the_start_but_copies_of_deleted_values_are_not() {
    let engine: Arc<dyn Engine> = Arc::new(Memory::default());
    // Like 0.5.0, a node without a cluster writes no records for its reports.
    let settings = Settings { name: "n1".to_owned(), ..settings() };
    let old = Opened::with(engine.clone(), &Fixed::new(START, 1), &settings);
    for at in 0..300 {
        lose(&old.store, &format!("k{at}"), b"lost").await;
    }
    let copy = old.store.run(None, |batch| {
        let stored = batch.current(&key("k0"))?.unwrap();
        batch.report_lost(&key("k0"), &stored, None, Causal::LetGo);
        Ok(())
    });
    copy.await.unwrap();
    old.close();
    let (n1, [_, n2]) = (member(engine, "n1", 7, 1 << 20).store, pair(1 << 20));
    let stop = tokio_util::sync::CancellationToken::new();
    let task = tokio::spawn(n1.maintenance().share_reports(stop.clone()));
    soon(async {
        while of_others(&n2.store).len() < 300 {
            send_all(&n1, &n2.store).await;
        }
    })
    .await;
    stop.cancel();
    task.await.unwrap();
    send_all(&n1, &n2.store).await;
    assert_eq!(
        (of_others(&n2.store).len(), own(&n1).len(), n1.reports().count_local()),
        (300, 301, 1)
    );
}
