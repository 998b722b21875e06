//! Deletes during outages of days, with the default `storage.tombstones_kept`.

use std::time::Duration;

use kvs_cluster::site::SiteChange;
use kvs_core::model::{ContentType, Key};
use kvs_store::{Change, Lifetime};

use super::SECOND;
use super::scripts::{MEMBERS, SITE, Script};
use crate::plan::{DAY, Plan};
use crate::regressions;
use crate::world::in_virtual_time;

const HOUR: Duration = Duration::from_secs(3600);

/// Begins with a value on all nodes.
async fn begin() -> Script {
    let plan = regressions::plan(5, []);
    let plan = Plan { clock_drift_max: 60 * SECOND, tombstones_kept: DAY, ..plan };
    let mut script = Script::begin_with(plan, false).await;
    script.put(0, "customer").await;
    script
}

/// Lets the nodes run for a few seconds of every third hour.
async fn pass_days(script: &mut Script, days: u32) {
    for _ in 0..8 * days {
        tokio::time::advance(3 * HOUR).await;
        script.fleet.pass(8 * SECOND).await;
    }
}

/// How many versions of the key a node has, including a tombstone.
async fn versions(script: &Script, slot: usize) -> usize {
    let store = script.fleet.store(slot).expect("it is up");
    store.history(&script.key, usize::MAX, u64::MAX).await.expect("a good disk").len()
}

fn held_dropped(script: &Script) -> u64 {
    let running = MEMBERS.into_iter().filter_map(|slot| script.fleet.up(slot));
    running.map(|up| up.metrics.store_held_dropped.get()).sum()
}

#[test]
fn a_delete_or_an_expiry_beats_an_older_write_of_a_site_after_a_weekend() {
    let expiring = Change::put(ContentType::text(), "brief".into(), Lifetime::For(60 * SECOND));
    for end in [Change::Delete, expiring] {
        in_virtual_time(1, async {
            let mut script = begin().await;
            script.leave().await;
            script.put(SITE, "edited").await;
            script.write(0, end).await;
            let elsewhere = Key::parse("config/1").expect("a key");
            let held = std::mem::replace(&mut script.key, elsewhere);
            script.put(0, "withdrawn").await;
            script.write(0, Change::Delete).await;
            pass_days(&mut script, 3).await;
            assert_eq!(versions(&script, 0).await, 0, "the site cannot write this key");
            script.key = held;
            for member in MEMBERS {
                assert_eq!(versions(&script, member).await, 1, "only the history goes after a day");
            }
            script.visit(1).await;
            pass_days(&mut script, 1).await;
            assert_eq!(versions(&script, 0).await, 0, "nobody waits for it any more");
            script.end_with(None).await;
            assert_eq!((script.reports(), held_dropped(&script)), (1, 0));
        });
    }
}

#[test]
fn a_delete_beats_an_older_write_of_a_member_that_was_cut_off_or_stopped_for_days() {
    for is_stopped in [false, true] {
        in_virtual_time(1, async {
            let mut script = begin().await;
            let cut = script.fleet.cut(&[2], &[0, 1, SITE]);
            script.put(2, "edited").await;
            if is_stopped {
                script.fleet.kill(2);
            }
            script.write(0, Change::Delete).await;
            pass_days(&mut script, 3).await;
            for slot in [0, 1, SITE] {
                assert_eq!(versions(&script, slot).await, 1, "only the history goes after a day");
            }
            script.fleet.network().uncut(cut);
            script.end_with(None).await;
            let reports = script.fleet.up(2).expect("it is up").metrics.superseded.clone();
            assert_eq!(reports.get_or_create(&[("causal", "concurrent")]).get(), 1);
        });
    }
}

#[test]
fn a_write_whose_acknowledgement_was_lost_is_not_reported_when_it_is_deleted_days_later() {
    in_virtual_time(1, async {
        let mut script = begin().await;
        script.fleet.network().cut(MEMBERS.into_iter().map(|hub| (hub, SITE)).collect());
        script.put(SITE, "sale").await;
        script.leave().await;
        assert_eq!(script.fleet.store(SITE).expect("it is up").site().unsent(), 1);
        assert_eq!(versions(&script, 0).await, 2, "the hub has the sale");
        script.write(0, Change::Delete).await;
        pass_days(&mut script, 3).await;
        script.end_with(None).await;
        assert_eq!(script.reports(), 0);
    });
}

#[test]
fn a_forgotten_member_and_a_removed_or_unused_site_hold_nothing() {
    in_virtual_time(1, async {
        let mut script = begin().await;
        script.fleet.register("unused".to_owned(), super::fleet::scope(&[], &["shop"])).await;
        script.leave().await;
        script.fleet.kill(2);
        script.write(0, Change::Delete).await;
        let store = script.fleet.store(0).expect("it is up");
        script.fleet.hubs[&0].remove(store, "s3").await.expect("it exists");
        pass_days(&mut script, 6).await;
        assert_eq!(versions(&script, 0).await, 1);
        pass_days(&mut script, 2).await;
        assert_eq!(versions(&script, 0).await, 0);
    });
}

#[test]
fn an_absent_member_does_not_stop_the_writes_of_a_site_whose_tombstones_fill_its_quota() {
    in_virtual_time(1, async {
        let mut script = begin().await;
        script.write(0, Change::Delete).await;
        let office = script.key.clone();
        let quota = SiteChange { quota_bytes: Some(2000), ..SiteChange::default() };
        script.fleet.change_site(0, SITE, quota);
        script.fleet.kill(2);
        script.visit(0).await;
        for n in 0..40 {
            script.key = Key::parse(&format!("shop/sale-{n}")).expect("a key");
            script.put(SITE, "sale").await;
            script.write(SITE, Change::Delete).await;
        }
        script.put(SITE, "last").await;
        let unsent = |script: &Script| script.fleet.store(SITE).expect("it is up").site().unsent();
        assert!(unsent(&script) > 0, "the quota is full");
        pass_days(&mut script, 5).await;
        assert_eq!(unsent(&script), 0);
        assert!(held_dropped(&script) > 0);
        script.key = office;
        assert_eq!(versions(&script, 0).await, 1, "the site has pushed out nobody else's");
    });
}
