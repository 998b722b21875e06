//! Ten years of a small fleet, with the default limits.
//!
//! Two vans start three times a day and make an order each time, and the office consumes the orders.
//! One van is offline for a quarter of each year. Members restart monthly, one is replaced each
//! year, and the cluster is restored once. The idle hours between the starts are skipped.
//!
//! - `KVS_SIM_YEAR_DAYS` (12): the length of a year

use std::collections::BTreeSet;

use kvs_core::model::{ContentType, Key, SiteNumber};
use kvs_store::{Change, Lifetime, Write};

use super::fleet::Fleet;
use super::scripts::{MEMBERS, SITE, Script};
use super::{SECOND, faults};
use crate::plan::{DAY, Plan};
use crate::world::in_virtual_time;
use crate::{number, regressions};

const VANS: [usize; 2] = [3, 4];
/// The office uses this member.
const OFFICE: usize = 0;

struct Firm {
    fleet: Fleet,
    ordered: usize,
    consumed: BTreeSet<Key>,
}

impl Firm {
    async fn write(&self, slot: usize, key: &str, change: Change) {
        let key = Key::parse(key).expect("a key");
        let write = Write { key, change, conditions: Vec::new(), uuid: None };
        self.fleet.store(slot).expect("it is up").write(write).await.expect("the disk is good");
    }

    /// Starts the vans, waits for those that are `online`, and skips to their next start.
    async fn shift(&mut self, online: &[usize]) {
        let offline: Vec<_> = VANS.into_iter().filter(|van| !online.contains(van)).collect();
        let cut = self.fleet.cut(&offline, &MEMBERS);
        let value = || Change::put(ContentType::text(), "x".into(), Lifetime::Unbounded);
        for van in VANS {
            self.fleet.start(van);
            self.ordered += 1;
            self.write(van, &format!("shop/orders/{}", self.ordered), value()).await;
            self.write(van, &format!("shop/status/{van}"), value()).await;
        }
        let is_done = |fleet: &Fleet, van: &usize| fleet.sites[van].site.status().is_up_to_date;
        self.fleet.until("the vans are done", |it| online.iter().all(|van| is_done(it, van))).await;
        // Real contacts last for minutes. Here they only last if there is a floor to claim.
        if online.iter().any(|van| self.fleet.runs(OFFICE, *van).len() > 16) {
            self.fleet.pass(10 * SECOND).await;
        }
        VANS.into_iter().for_each(|van| self.fleet.kill(van));
        self.fleet.network().uncut(cut);
        self.fleet.pass(SECOND).await;
        tokio::time::advance(DAY / 3).await;
        self.fleet.pass(SECOND).await;
    }

    async fn consume(&mut self) {
        for (key, header) in self.fleet.nodes[OFFICE].disk.records() {
            assert!(SiteNumber::of_report(&key).is_none(), "a write was reported as lost");
            if key.as_str().starts_with("shop/orders/") && header.content.size() > 0 {
                self.write(OFFICE, key.as_str(), Change::Delete).await;
                assert!(self.consumed.insert(key.clone()), "{key} has come back");
            }
        }
    }

    async fn start_members(&mut self) {
        MEMBERS.into_iter().for_each(|slot| self.fleet.start(slot));
        let serve =
            |it: &Fleet| it.nodes.iter().filter_map(|node| node.up.as_ref()).all(|up| up.serves());
        self.fleet.until("the members serve", serve).await;
        self.fleet.pass(10 * SECOND).await;
    }

    /// The vans have to send a day's orders again. The office waits, since no deletes would survive.
    async fn restore(&mut self) {
        let backup = self.fleet.copy_disk(OFFICE);
        for _ in 0..3 {
            self.shift(&VANS).await;
        }
        faults::restore(&mut self.fleet, &backup);
        self.start_members().await;
    }

    /// Returns the most that a member has stored at the end of a day.
    async fn year(&mut self, year: usize, days: usize) -> usize {
        let mut most = 0;
        for day in 0..days {
            let is_far = (days / 2..days * 3 / 4).contains(&day);
            for _ in 0..3 {
                self.shift(if is_far { &VANS[..1] } else { &VANS }).await;
                self.consume().await;
            }
            if day % 30 == 1 {
                self.fleet.kill(day / 30 % 3);
                self.start_members().await;
            }
            // The backlog of the far van would hide everything else.
            if day < days / 2 {
                most = MEMBERS
                    .iter()
                    .fold(most, |most, at| most.max(self.fleet.nodes[*at].disk.bytes()));
            }
        }
        self.fleet.pass(5 * SECOND).await;
        self.fleet.swap_disk(year % 3, None);
        self.fleet.nodes[year % 3].name = format!("bought-{year}");
        self.start_members().await;
        most
    }
}

#[test]
#[ignore = "slow"]
fn ten_years_lose_nothing_revive_nothing_and_leave_little_behind() {
    let days = number("KVS_SIM_YEAR_DAYS").unwrap_or(12) as usize;
    in_virtual_time(1, async {
        let plan = Plan {
            founders: 3,
            clock_drift_max: 60 * SECOND,
            tombstones_kept: DAY,
            history_depth: 8,
            ..regressions::plan(5, [])
        };
        let mut fleet = Fleet::found(plan).await;
        for van in VANS {
            fleet.add_site(van, &[], false).await;
        }
        fleet.pass(10 * SECOND).await;
        let mut firm = Firm { fleet, ordered: 0, consumed: BTreeSet::new() };
        let mut bytes = Vec::new();
        for year in 1..=10 {
            bytes.push(firm.year(year, days).await);
            println!("year {year}: {} orders, up to {} bytes", firm.ordered, bytes[year - 1]);
            if year == 5 {
                firm.restore().await;
            }
        }
        firm.fleet.heal_and_judge().await;
        firm.consume().await;
        assert_eq!(firm.consumed.len(), firm.ordered, "orders are missing");
        // Nothing is kept for longer than two years, so the third year has the lasting size.
        assert!(bytes[9] <= bytes[2] + bytes[2] / 8, "{bytes:?}");
    });
}

/// The site may accept tokens that last far longer than those of the members.
#[test]
fn a_site_that_was_away_for_a_year_learns_of_a_revocation() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.fleet.kill(SITE);
        let office = script.fleet.store(OFFICE).expect("it is up").system_set();
        let id = "till".to_owned().try_into().expect("an id");
        office.revoke(id).await.expect("the disk is good").expect("there is room");
        for _ in 0..3 {
            script.fleet.pass(30 * SECOND).await;
            tokio::time::advance(122 * DAY).await;
        }
        script.fleet.pass(30 * SECOND).await;
        script.fleet.start(SITE);
        script.visit(1).await;
        let site = script.fleet.store(SITE).expect("it is up");
        assert!(site.system_set().current().is_revoked("till"));
    });
}
