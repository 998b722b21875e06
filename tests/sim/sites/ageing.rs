//! What months of ordinary life do to a site: many starts, long absences, restores and mistakes.

use std::ops::Range;

use kvs_cluster::site::SiteChange;
use kvs_core::model::{ContentType, Key};
use kvs_runtime::clock::Source as _;
use kvs_store::{Change, Lifetime, Write};

use super::fleet::{AMPLE_BYTES, AT_CAP, Fleet, scope};
use super::scripts::{MEMBERS, SITE, SPARE, Script};
use super::{SECOND, faults};
use crate::clock::EPOCH_US;
use crate::node::Install;
use crate::plan::{Plan, YEAR_US};
use crate::regressions;
use crate::world::in_virtual_time;

fn order(number: usize) -> Key {
    Key::parse(&format!("shop/orders/{number}")).expect("a key")
}

fn value() -> Change {
    Change::put(ContentType::text(), "x".into(), Lifetime::Unbounded)
}

fn orders_on(fleet: &Fleet, slot: usize) -> usize {
    let is_order = |key: &Key| key.as_str().starts_with("shop/orders/");
    fleet.audit.held(slot).filter(|(key, held)| is_order(key) && held.is_some()).count()
}

impl Script {
    /// An even seed has a cap of four runs.
    async fn with_tiny_cap() -> Self {
        let plan = Plan { seed: 2, tombstones_kept: 60 * SECOND, ..regressions::plan(5, []) };
        Self::begin_with(plan, false).await
    }

    async fn write_at(&self, slot: usize, key: Key, change: Change) {
        let write = Write { key, change, conditions: Vec::new(), uuid: None };
        self.fleet.store(slot).expect("it is up").write(write).await.expect("the disk is good");
    }

    fn restart(&mut self, slot: usize) {
        self.fleet.kill(slot);
        self.fleet.start(slot);
    }

    async fn one_order_for_each_start(&mut self, slot: usize, orders: Range<usize>) {
        for number in orders {
            self.restart(slot);
            self.write_at(slot, order(number), value()).await;
        }
    }

    async fn until_sent(&mut self) {
        let is_sent = |it: &Fleet| it.sites[&SITE].site.status().is_up_to_date;
        self.fleet.until("the site is up to date", is_sent).await;
    }

    async fn until_error(&mut self, words: &str) {
        let error = |it: &Fleet| it.sites[&SITE].site.status().error.unwrap_or_default();
        self.fleet.until(words, |it| error(it).contains(words)).await;
    }

    /// The office deletes all orders, and the site returns after their tombstones have gone.
    async fn consume(&mut self, orders: usize) {
        self.leave().await;
        assert_eq!(orders_on(&self.fleet, 0), orders);
        for number in 0..orders {
            self.write_at(0, order(number), Change::Delete).await;
        }
        // The members would hold the tombstones for a site that may write their keys.
        self.fleet.change_site(0, SITE, scope(&["config", "shop"], &["shared"]));
        let are_gone = |it: &Fleet| MEMBERS.iter().all(|slot| orders_on(it, *slot) == 0);
        self.fleet.until("the tombstones are gone", are_gone).await;
        self.fleet.change_site(0, SITE, scope(&["config"], &["shared", "shop"]));
        self.fleet.pass(SECOND).await;
        self.fleet.heal_and_judge().await;
        assert_eq!((orders_on(&self.fleet, 0), self.reports()), (0, 0));
        assert!(MEMBERS.iter().all(|member| self.fleet.runs(*member, SITE).len() < 17));
    }
}

async fn deliver_at_each_start(mut script: Script, starts: usize) {
    for number in 0..starts {
        script.one_order_for_each_start(SITE, number..number + 1).await;
        script.until_sent().await;
    }
    script.fleet.pass(20 * SECOND).await;
    script.consume(starts).await;
}

#[test]
fn orders_stay_deleted_after_more_starts_than_the_cap() {
    in_virtual_time(1, async { deliver_at_each_start(Script::with_tiny_cap().await, 10).await });
}

#[test]
#[ignore = "slow"]
fn orders_stay_deleted_after_520_starts() {
    in_virtual_time(1, async { deliver_at_each_start(Script::begin().await, 520).await });
}

#[test]
fn scattered_orders_arrive_without_a_floor_and_stay_deleted() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.leave().await;
        let isolation = script.fleet.cut(&[2], &MEMBERS);
        for number in 0..600 {
            script.write_at(SITE, order(number), value()).await;
            script.write_at(SITE, script.key.clone(), value()).await;
        }
        script.fleet.change_site(0, SITE, scope(&["config", "prices"], &["shared", "shop"]));
        script.visit(0).await;
        assert_eq!(script.fleet.runs(0, SITE).len(), 1);
        assert!(!script.fleet.audit.counts.contains_key("moments at the cap"));
        script.fleet.network().uncut(isolation);
        script.consume(600).await;
    });
}

#[test]
fn writes_wait_at_the_cap_until_the_hub_has_caught_up() {
    in_virtual_time(1, async {
        let mut script = Script::with_tiny_cap().await;
        script.leave().await;
        script.fleet.cut(&[2], &MEMBERS);
        script.one_order_for_each_start(SITE, 0..20).await;
        script.visit(0).await;
        script.until_error(AT_CAP).await;
        assert_eq!((script.fleet.runs(0, SITE).len(), orders_on(&script.fleet, 0)), (4, 4));
        script.end_with(None).await;
        assert_eq!((orders_on(&script.fleet, 0), script.reports()), (20, 0));
    });
}

/// Small values overtake large ones, which leaves gaps that only the large ones can close.
#[test]
fn a_large_value_that_would_join_two_runs_is_sent_at_the_cap() {
    in_virtual_time(1, async {
        let mut script = Script::with_tiny_cap().await;
        script.leave().await;
        script.fleet.cut(&[2], &MEMBERS);
        for number in 0..20 {
            let body = vec![b'x'; [1, 100_000][number % 2]];
            let change = Change::put(ContentType::text(), body.into(), Lifetime::Unbounded);
            script.write_at(SITE, order(number), change).await;
        }
        script.visit(0).await;
        script.fleet.until("all orders have arrived", |it| orders_on(it, 0) == 20).await;
    });
}

#[test]
fn the_last_member_takes_floors_once_it_has_forgotten_those_that_left() {
    in_virtual_time(1, async {
        let plan = Plan { seed: 2, forget_after: 20 * SECOND, ..regressions::plan(5, []) };
        let mut script = Script::begin_with(plan, false).await;
        for slot in [1, 2] {
            script.fleet.nodes[slot].up.take().expect("it is up").stop().await;
            script.fleet.kill(slot);
        }
        script.one_order_for_each_start(SITE, 0..10).await;
        script.until_sent().await;
    });
}

#[test]
fn an_old_image_delivers_what_it_writes_below_its_floor() {
    in_virtual_time(1, async {
        let mut script = Script::with_tiny_cap().await;
        let image = script.fleet.copy_disk(SITE);
        script.one_order_for_each_start(SITE, 0..10).await;
        script.until_sent().await;
        script.leave().await;
        script.fleet.swap_disk(SITE, Some(&image));
        script.fleet.start(SITE);
        script.put(SITE, "below").await;
        script.end_with(Some("below")).await;
        assert!(script.fleet.audit.counts.contains_key("restamps"), "it needed a new dot");
    });
}

#[test]
fn a_known_copy_gets_no_floor() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.fleet.cut(&[SPARE], &[1, 2]);
        script.clone_site();
        script.fleet.pass(10 * SECOND).await;
        script.leave().await;
        script.put(SITE, "unsent").await;
        script.restart(SITE);
        script.one_order_for_each_start(SPARE, 0..20).await;
        script.fleet.pass(30 * SECOND).await;
        script.end_with(Some("unsent")).await;
    });
}

#[test]
fn writes_outlast_a_restore_that_undoes_their_scope() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.fleet.change_site(0, SITE, scope(&[], &["shared"]));
        script.fleet.pass(5 * SECOND).await;
        let backup = script.fleet.copy_disk(0);
        script.fleet.change_site(0, SITE, scope(&[], &["shop"]));
        script.fleet.pass(5 * SECOND).await;
        script.write_at(0, order(0), value()).await;
        script.put(SITE, "sold").await;
        script.until_sent().await;
        faults::restore(&mut script.fleet, &backup);
        script.fleet.start_all();
        script.until_error("newer settings").await;
        // This makes the old scope the newest.
        let quota = SiteChange { quota_bytes: Some(AMPLE_BYTES), ..SiteChange::default() };
        script.fleet.change_site(0, SITE, quota);
        script.until_error("may not make them").await;
        script.fleet.until("the order has left the site", |it| orders_on(it, SITE) == 0).await;
        script.end_with(Some("sold")).await;
        assert_eq!(script.reports(), 1, "the site had the last copy of the order");
    });
}

#[test]
fn a_site_that_is_added_again_sends_only_what_has_not_arrived() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.leave().await;
        script.put(SITE, "deleted").await;
        script.write_at(SITE, order(0), value()).await;
        // On this copy, the acknowledgements of those two are lost.
        let image = script.fleet.copy_disk(SITE);
        script.visit(0).await;
        script.leave().await;
        script.write(0, Change::Delete).await;
        script.fleet.pass(30 * SECOND).await;
        script.fleet.swap_disk(SITE, Some(&image));
        script.one_order_for_each_start(SITE, 1..3).await;
        script.fleet.kill(SITE);
        let join = script.fleet.register("again".to_owned(), scope(&[], &["shop"])).await;
        script.fleet.install(SITE, Install { join, is_metered: false });
        script.end_with(None).await;
        assert_eq!(orders_on(&script.fleet, 0), 3);
    });
}

#[test]
fn rewrites_pass_a_full_quota_and_their_history_fits_it_on_every_member() {
    const QUOTA: u64 = 25_000;
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        for quota in [QUOTA, QUOTA / 10] {
            let change = SiteChange { quota_bytes: Some(quota), ..SiteChange::default() };
            script.fleet.change_site(0, SITE, change);
            script.fleet.pass(5 * SECOND).await;
            for round in 0..9 {
                script.put(SITE, vec![round; 10_000]).await;
                script.until_sent().await;
            }
            for member in MEMBERS {
                let store = script.fleet.store(member).expect("it is up");
                let versions = store.history(&script.key, 10, 0).await.expect("a good disk");
                assert_eq!(versions.len() as u64, 1 + quota / 10_000, "on n{member}");
            }
        }
        script.fleet.heal_and_judge().await;
    });
}

#[test]
fn a_site_goes_by_the_time_of_its_hub_whatever_its_clock_does() {
    for skew_us in [90_000_000, -90_000_000, YEAR_US, -EPOCH_US] {
        in_virtual_time(1, async {
            let mut script = Script::begin().await;
            script.fleet.nodes[SITE].clock.set(skew_us);
            script.one_order_for_each_start(SITE, 0..1).await;
            script.until_sent().await;
            // The second write follows a correction, which must not count twice.
            for _ in 0..2 {
                script.put(SITE, "dated").await;
                let head = script.fleet.store(0).expect("it is up").head_now(&script.key);
                let date = head.expect("a good disk").expect("it has arrived").version.timestamp;
                assert!(date.distance(script.fleet.nodes[0].clock.now()) < 2 * SECOND);
                script.fleet.nodes[SITE].clock.set(0);
            }
            script.end_with(Some("dated")).await;
            assert_eq!(orders_on(&script.fleet, 0), 1);
        });
    }
}

#[test]
fn a_site_takes_no_time_that_no_other_member_has_confirmed() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.fleet.cut(&[0], &MEMBERS);
        script.fleet.nodes[0].clock.set(YEAR_US);
        script.restart(0);
        script.until_error("no other member has confirmed").await;
        script.put(0, "ahead").await;
        script.end_with(Some("ahead")).await;
    });
}
