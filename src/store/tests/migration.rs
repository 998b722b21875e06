//! Tests the migration of `db-8`'s log of reports. `tests/it/cluster/releases` opens real directories.

use std::sync::atomic::Ordering;

use super::damage::Recording;
use super::reports::{lose, member};
use super::*;
use crate::format::db8::{REPORT_LOG, StoredReport, report_rows};
use crate::format::let_go::FAMILY;
use crate::format::reports::place_of;
use crate::format::{Log, codec, meta};
use kvs_core::model::Prefix;
use kvs_core::proto::wire;

/// Enough for several steps.
const REPORTS: u64 = 600;

/// Stores every kind of entry in the old log. Returns the reports that must come out of it.
async fn fill(store: &Store) -> Vec<Report> {
    for number in 1..=REPORTS {
        lose(store, &format!("k/{number}"), &vec![7; usize::try_from(number * 20).unwrap()]).await;
    }
    let all = store.reports().own_now().items;
    let job = store.run(None, move |batch| {
        let (mut log, mut expected) = (Log::default(), Vec::new());
        for (number, mut report) in (1..).zip(all) {
            let place = place_of(None, number, &report.key, report.lost.header.version.uuid);
            let record = batch.current(&place)?.unwrap();
            // 0 has a record, 1 has none, 2 is a copy, and 3 and 4 were dismissed here or elsewhere.
            match number % 5 {
                0 => {}
                4 => batch.put_internal(&place, None),
                _ => batch.remove_observed(&place, &record),
            }
            if number % 5 == 2 {
                report.causal = Causal::LetGo;
            }
            let [_, value, base] = report_rows(number);
            let entry = codec::encode(&StoredReport {
                key: report.key.clone(),
                at: report.at,
                causal: report.causal,
                in_txn: false,
                lost: report.lost.header.clone(),
                winner: report.winner.as_ref().map(|winner| winner.header.clone()),
                has_value: true,
            });
            log.append(&mut batch.overlay, FAMILY, 1, if number % 5 == 3 { &[] } else { &entry });
            if number % 5 != 3 {
                log.attach(&mut batch.overlay, FAMILY, &value, report.lost.body.as_ref().unwrap());
                log.attach(&mut batch.overlay, FAMILY, &base, &wire::encode(&report.base));
            }
            expected.extend((number % 5 < 3).then_some(report));
        }
        batch.overlay.put_meta(REPORT_LOG, &log);
        batch.overlay.delete(Family::Meta, meta::REPORTS.as_bytes());
        Ok(expected)
    });
    let mut expected = job.await.unwrap();
    expected.sort_by_key(|report| report.causal == Causal::LetGo);
    expected
}

async fn check_migrated(engine: Arc<dyn Engine>, expected: &[Report]) {
    verify::verify(engine.as_ref(), None, &|_| {}, &mut |found| panic!("{found:?}")).unwrap();
    let node = member(engine.clone(), "n1", 7, 1 << 30);
    let page = node.store.reports().page(&Prefix::all(), None, 9999, 1 << 30).await.unwrap();
    assert_eq!((&page.items[..], page.truncated), (expected, false));
    assert!(report_rows(REPORTS).iter().all(|at| engine.get(FAMILY, at).unwrap().is_none()));
    assert_eq!(meta::get::<Log>(engine.as_ref(), REPORT_LOG).unwrap(), None);
    node.store.check_invariants(true);
    // An old number could be the place of a dismissed report.
    assert_eq!(node.store.shared.cached_meta().reports.last, REPORTS + REPORTS / 5);
    node.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_that_is_killed_after_any_commit_loses_nothing() {
    let engine = Arc::new(Recording::default());
    let old = member(engine.clone(), "n1", 1, 1 << 30);
    let expected = fill(&old.store).await;
    old.close();
    let before = engine.commits.lock().len();
    check_migrated(engine.clone(), &expected).await;

    let commits = engine.commits.lock().clone();
    assert!(commits.len() > before + 4, "it has taken several steps");
    for end in before..=commits.len() {
        let killed = Arc::new(Memory::default());
        commits[..end].iter().for_each(|changes| killed.commit(changes).unwrap());
        check_migrated(killed, &expected).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_pauses_on_a_full_disk_but_not_on_a_low_one() {
    let engine = Arc::new(Recording::default());
    let old = member(engine.clone(), "n1", 1, 1 << 30);
    let expected = fill(&old.store).await;
    let low = Settings { free_bytes_min: u64::MAX, ..old.store.shared.settings.clone() };
    engine.is_full.store(true, Ordering::SeqCst);
    old.store.maintenance().migrate().await.unwrap_err();
    old.close();

    engine.is_full.store(false, Ordering::SeqCst);
    let node = Opened::with(engine.clone(), &Fixed::new(START, 2), &low);
    node.store.maintenance().migrate().await.unwrap();
    node.close();
    check_migrated(engine, &expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_log_outlasts_a_repair() {
    let dir = tempfile::tempdir().unwrap();
    let dir = &dir.path().join("db");
    let old = member(rocks(dir), "n1", 1, 1 << 30);
    let expected = fill(&old.store).await;
    old.close();

    let clock = Clock::from_source(Fixed::new(START, 3));
    assert!(crate::repair::repair(rocks(dir).as_ref(), &clock).unwrap().dropped.is_empty());
    check_migrated(rocks(dir), &expected).await;
}
