//! Transactions between a shop and its hub, on slow links and brief contacts and at the quota.
//!
//! The auditor checks every commit for a torn transaction and for a write out of order. These
//! scripts provoke both, and check that keeping the promises holds nothing up for ever.

use std::ops::Range;
use std::time::Duration;

use kvs_cluster::site::SiteChange;
use kvs_core::model::Key;
use kvs_runtime::clock::Source as _;
use tokio::time::{Instant, sleep};

use super::SECOND;
use super::fleet::{AMPLE_BYTES, Fleet};
use crate::client::{DELETE, transact};
use crate::plan::{DAY, Plan};
use crate::regressions;
use crate::topology::{Location, Rate, Topology};
use crate::world::in_virtual_time;

const HUB: usize = 0;
const SITE: usize = 1;
const MINUTE: Duration = Duration::from_secs(60);
const COUNT: &str = "shop/count";

struct Shop {
    fleet: Fleet,
    cut: u64,
}

fn plan(kbit: u32) -> Plan {
    let link = Location { rate: Some(Rate::kbit(kbit, SECOND / 4)), ..Location::default() };
    Plan {
        founders: 1,
        topology: Topology { locations: vec![Location::default(), link] },
        clock_drift_max: MINUTE,
        tombstones_kept: DAY,
        ..regressions::plan(2, [])
    }
}

fn with_shop(plan: Plan, test: impl AsyncFnOnce(&mut Shop)) {
    in_virtual_time(1, async {
        let mut fleet = Fleet::found(plan).await;
        fleet.add_site(SITE, &[HUB], false).await;
        fleet.until("it is up to date", |it| it.sites[&SITE].site.status().is_up_to_date).await;
        let cut = fleet.cut(&[], &[]);
        test(&mut Shop { fleet, cut }).await;
    });
}

fn sale(number: usize) -> String {
    format!("shop/sales/{number:04}")
}

impl Shop {
    async fn write(&mut self, slot: usize, writes: &[(&str, Option<usize>)]) {
        let store = self.fleet.store(slot).expect("it is up").clone();
        transact(&store, &mut self.fleet.rng, writes).await;
    }

    /// Makes a transaction for each sale, which also rewrites the running count.
    async fn sell(&mut self, numbers: Range<usize>, bytes: usize) {
        for number in numbers {
            self.write(SITE, &[(&sale(number), Some(bytes)), (COUNT, Some(8))]).await;
        }
    }

    /// Sets the prices in one transaction on the hub.
    async fn set_prices(&mut self, sizes: impl IntoIterator<Item = usize>) {
        let price = |(number, bytes)| (format!("config/prices/{number:04}"), Some(bytes));
        let prices: Vec<_> = sizes.into_iter().enumerate().map(price).collect();
        let writes: Vec<_> = prices.iter().map(|(key, bytes)| (key.as_str(), *bytes)).collect();
        self.write(HUB, &writes).await;
    }

    async fn set_quota(&mut self, bytes: u64) {
        let change = SiteChange { quota_bytes: Some(bytes), ..SiteChange::default() };
        self.fleet.change_site(HUB, SITE, change);
        self.fleet.pass(5 * SECOND).await;
    }

    /// Returns the keys that begin with `prefix` and have a value.
    fn keys(&self, slot: usize, prefix: &str) -> Vec<Key> {
        let now = self.fleet.nodes[HUB].clock.now();
        let live = self.fleet.audit.held(slot).filter(|it| it.1.is_some_and(|it| it.is_live(now)));
        live.map(|(key, _)| key).filter(|key| key.as_str().starts_with(prefix)).cloned().collect()
    }

    fn count(&self, slot: usize, prefix: &str) -> usize {
        self.keys(slot, prefix).len()
    }

    async fn until(&mut self, within: Duration, what: &str, is_done: impl Fn(&Self) -> bool) {
        let began = Instant::now();
        while !is_done(self) {
            let status = self.fleet.sites[&SITE].site.status();
            assert!(began.elapsed() < within, "not within {within:?}: {what}; {status:?}");
            self.fleet.pass(SECOND / 2).await;
        }
        println!("{what} after {:?}", began.elapsed());
    }

    /// Cuts the link for long enough that both ends give up the connection.
    async fn disconnect(&mut self) {
        self.cut = self.fleet.cut(&[HUB], &[SITE]);
        self.fleet.pass(90 * SECOND).await;
    }

    async fn connect(&mut self) {
        self.fleet.network().uncut(self.cut);
        self.fleet.until("it is back", |it| it.sites[&SITE].site.status().is_connected).await;
    }

    /// Checks that all has arrived, and that the auditor had no need of a boundary.
    async fn end_without_exemption(&mut self) {
        self.fleet.heal_and_judge().await;
        let checks = &self.fleet.audit.consistency.checks;
        assert!(checks.atomic + checks.ordered > 0 && checks.exempted() == 0, "{checks:?}");
    }
}

#[test]
fn a_shop_gets_all_its_prices_at_once_although_the_link_drops_and_it_restarts() {
    with_shop(plan(128), async |shop| {
        shop.set_prices([100; 600]).await;
        shop.until(MINUTE, "the old prices", |it| it.count(SITE, "config/") == 600).await;
        shop.disconnect().await;
        shop.set_prices([100; 601]).await;
        shop.connect().await;
        shop.fleet.pass(2 * SECOND).await;
        shop.disconnect().await;
        assert_eq!(shop.count(SITE, "config/"), 600, "the contact was too long");
        shop.fleet.kill(SITE);
        shop.fleet.start(SITE);
        shop.connect().await;
        shop.until(30 * SECOND, "the new prices", |it| it.count(SITE, "config/") == 601).await;
        shop.end_without_exemption().await;
    });
}

#[test]
fn a_running_count_never_runs_ahead_of_the_sales() {
    with_shop(plan(128), async |shop| {
        shop.disconnect().await;
        shop.sell(0..600, 100).await;
        shop.connect().await;
        shop.until(30 * SECOND, "the sales", |it| it.count(HUB, "shop/sales/") == 600).await;
        shop.end_without_exemption().await;
    });
}

#[test]
fn a_till_closes_after_its_last_sale() {
    with_shop(plan(128), async |shop| {
        shop.disconnect().await;
        for number in 0..600 {
            shop.write(SITE, &[(&sale(number), Some(100))]).await;
        }
        shop.connect().await;
        shop.write(SITE, &[("shop/closed", Some(1))]).await;
        // Nothing was overwritten, so the first sales need not wait for the last.
        let have_begun = |it: &Shop| (1..600).contains(&it.count(HUB, "shop/sales/"));
        shop.until(5 * SECOND, "the first sales", have_begun).await;
        shop.until(30 * SECOND, "the flag", |it| it.count(HUB, "shop/closed") == 1).await;
        assert_eq!(shop.count(HUB, "shop/sales/"), 600);
        shop.end_without_exemption().await;
    });
}

/// Fills most of the quota, and makes a sale that does not fit, with a rewrite that would.
async fn sell_beyond_the_quota(shop: &mut Shop) {
    shop.set_quota(16 << 10).await;
    shop.write(SITE, &[("shop/archive", Some(12_000)), (COUNT, Some(8))]).await;
    shop.until(10 * SECOND, "the archive", |it| it.count(HUB, "shop/") == 2).await;
    shop.sell(0..1, 6_000).await;
    shop.fleet.pass(30 * SECOND).await;
    assert_eq!(shop.count(HUB, "shop/sales/"), 0);
}

#[test]
fn a_transaction_beyond_the_quota_waits_as_a_whole() {
    with_shop(plan(1_000), async |shop| {
        sell_beyond_the_quota(shop).await;
        shop.set_quota(AMPLE_BYTES).await;
        shop.until(MINUTE, "the sale", |it| it.count(HUB, "shop/sales/") == 1).await;
        shop.end_without_exemption().await;
    });
}

#[test]
fn a_site_at_its_quota_makes_room_by_deleting_its_own_values() {
    with_shop(plan(1_000), async |shop| {
        sell_beyond_the_quota(shop).await;
        shop.write(SITE, &[("shop/archive", DELETE)]).await;
        shop.until(MINUTE, "the sale", |it| it.count(HUB, "shop/sales/") == 1).await;
        shop.end_without_exemption().await;
    });
}

#[test]
fn a_backlog_above_the_quota_flows_while_the_office_deletes_it() {
    for has_hot_key in [false, true] {
        with_shop(Plan { tombstones_kept: 2 * SECOND, ..plan(1_000) }, async |shop| {
            shop.set_quota(64 << 10).await;
            shop.disconnect().await;
            for number in 0..100 {
                let writes = [(&*sale(number), Some(2_000)), (COUNT, Some(8))];
                shop.write(SITE, &writes[..=usize::from(has_hot_key)]).await;
            }
            shop.connect().await;
            let mut consumed = 0;
            while consumed < 100 {
                shop.until(2 * MINUTE, "more sales", |it| it.count(HUB, "shop/sales/") > 0).await;
                for key in shop.keys(HUB, "shop/sales/") {
                    shop.write(HUB, &[(key.as_str(), DELETE)]).await;
                    consumed += 1;
                }
                shop.fleet.pass(SECOND).await;
            }
            shop.fleet.heal_and_judge().await;
            assert_eq!((consumed, shop.count(SITE, "shop/sales/")), (100, 0));
            assert!(has_hot_key || shop.fleet.audit.consistency.checks.exempted() == 0);
        });
    }
}

/// A contact carries 80 kB, which is a third of what waits in each direction. The van keeps selling.
fn drive_van(is_switched_off: bool) {
    with_shop(plan(64), async |shop| {
        shop.disconnect().await;
        shop.sell(0..200, 1_000).await;
        shop.set_prices([20_000; 2].into_iter().chain([1_000; 170])).await;
        let mut contacts = 0;
        while shop.count(HUB, "shop/sales/") < 200 || shop.count(SITE, "config/") < 172 {
            let arrived = (shop.count(HUB, "shop/sales/"), shop.count(SITE, "config/"));
            assert!(contacts < 20, "only {arrived:?} sales and prices have arrived");
            shop.fleet.start(SITE);
            shop.sell(200 + contacts..201 + contacts, 1_000).await;
            shop.connect().await;
            shop.fleet.pass(10 * SECOND).await;
            if is_switched_off {
                shop.fleet.kill(SITE);
            }
            shop.disconnect().await;
            sleep(10 * MINUTE).await;
            contacts += 1;
        }
        println!("{contacts} contacts, {:?}", shop.fleet.audit.consistency.checks);
        assert!(contacts > 2, "the contacts were too long");
        shop.fleet.heal_and_judge().await;
    });
}

#[test]
fn a_van_with_a_hot_key_gets_through_in_brief_contacts() {
    drive_van(false);
}

#[test]
fn a_van_with_a_hot_key_gets_through_in_brief_uptimes() {
    drive_van(true);
}

/// Each photo travels in its lane, and so leaves a gap between the dots of the sales.
fn deliver_photos(plan: Plan, photos: usize) {
    with_shop(plan, async |shop| {
        shop.disconnect().await;
        for number in 0..photos {
            shop.write(SITE, &[(&format!("shop/photos/{number:04}"), Some(20_000))]).await;
            shop.sell(number..number + 1, 100).await;
        }
        shop.connect().await;
        let within = 2 * Rate::kbit(2_000, SECOND).time(photos * 20_000) + MINUTE;
        shop.until(within, "everything", |it| it.count(HUB, "shop/") == 2 * photos + 1).await;
        shop.fleet.heal_and_judge().await;
    });
}

#[test]
fn photos_between_sales_arrive_although_their_gaps_exceed_a_tiny_cap() {
    // An even seed has a cap of four runs.
    deliver_photos(Plan { seed: 2, ..plan(2_000) }, 40);
}

#[test]
#[ignore = "slow"]
fn two_thousand_photos_between_sales_arrive() {
    deliver_photos(plan(2_000), 2_000);
}
