//! Schedules that random faults seldom find.

use axum::http::Request;
use kvs_cluster::site::SiteChange;
use kvs_core::model::Timestamp;
use kvs_runtime::clock::Source as _;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::checker::{Checker, is_entry};
use super::clients::Client;
use super::{Chain, PREFIX};
use crate::disk::Disk;
use crate::plan::Plan;
use crate::regressions;
use crate::sites::SECOND;
use crate::sites::fleet::{Fleet, SiteUp, addresses};
use crate::world::in_virtual_time;

const HUB: usize = 0;
const SITE: usize = 1;

#[test]
fn an_entry_is_not_reported_if_it_was_consumed_before_its_site_heard_that_it_had_arrived() {
    in_virtual_time(1, async {
        let mut rng = StdRng::seed_from_u64(1);
        let plan = Plan { founders: 1, ..regressions::plan(4, []) };
        let mut chain = Chain::open(plan, &mut rng).await;
        chain.find_apis();
        chain.fleet.pass(5 * SECOND).await;
        let is_on_hub = |fleet: &Fleet| {
            fleet.audit.held(HUB).any(|(key, held)| is_entry(key) && held.is_some())
        };
        chain.fleet.network().cut([(HUB, SITE)].into());
        let head = Request::post(format!("/log/{PREFIX}")).header("content-type", "text/plain");
        chain.office.send(SITE, head, "sold".to_owned()).await.expect("it is up");
        chain.fleet.until("the entry has arrived", is_on_hub).await;
        assert_eq!(chain.fleet.sites[&SITE].up.store.site().unsent(), 1);
        chain.fleet.kill(SITE);
        chain.clients.spawn(Client { office: chain.office.clone(), rng }.consume(SECOND, "1s"));
        chain.fleet.pass(30 * chain.fleet.plan.tombstones_kept).await;
        chain.close().await;
        let counts = Checker::new(1, false).check(&chain.office.history.take());
        assert_eq!(counts.expect("no promise is broken")["entries consumed"], 1);
    });
}

impl Chain {
    /// Gives a site an empty disk, and lets it reach its hub.
    async fn lose_disk(&mut self, site: usize) {
        self.fleet.swap_disk(site, None);
        self.fleet.start(site);
        self.fleet.until("the site serves", |it| it.sites[&site].up.serves()).await;
        self.fleet.pass(5 * SECOND).await;
    }

    /// Gives a site a new join string and starts it on a copy of this disk, or on an empty one.
    async fn move_site(&mut self, site: usize, disk: Option<&Disk>) {
        let fleet = &mut self.fleet;
        let empty = Disk::new(fleet.nodes[site].disk.host.clone());
        fleet.swap_disk(site, Some(disk.unwrap_or(&empty)));
        let key = Some(fleet.new_secret(site));
        fleet.change_site(HUB, site, SiteChange { key, ..SiteChange::default() });
        fleet.pass(SECOND).await;
        fleet.start(site);
        fleet.until("it has synced", |it| it.sites[&site].site.status().is_up_to_date).await;
        fleet.pass(5 * SECOND).await;
    }

    async fn is_complete(&mut self, until: Timestamp) -> bool {
        self.find_apis();
        self.sync_metered_sites();
        self.office.ask(HUB, until, "20s").await.expect("it is up")["complete"] == true
    }

    fn accept_loss(&mut self, member: usize, site: usize) {
        let change = SiteChange { accepts_loss: true, ..SiteChange::default() };
        self.fleet.change_site(member, site, change);
    }
}

#[test]
fn a_new_disk_that_cannot_be_read_does_not_hide_the_loss_of_the_old_one() {
    in_virtual_time(1, async {
        let plan = Plan { founders: 1, ..regressions::plan(4, []) };
        let mut chain = Chain::open(plan, &mut StdRng::seed_from_u64(1)).await;
        chain.lose_disk(SITE).await;
        let (after_the_loss, fleet) = (chain.fleet.nodes[HUB].clock.now(), &mut chain.fleet);
        // Only the last read of a session asks about the loss.
        for millis in 0..60 {
            let SiteUp { site, up, .. } = fleet.sites.get_mut(&SITE).expect("it is up");
            let site = site.clone();
            up.spawn(async move { drop(site.sync().await) });
            sleep(millis * SECOND / 1000).await;
            for is_readable in [false, true] {
                fleet.nodes[SITE].disk.set_readable(is_readable);
                fleet.pass(SECOND).await;
            }
            fleet.until("it is back", |it| it.sites[&SITE].site.status().is_up_to_date).await;
        }
        assert!(!chain.is_complete(after_the_loss).await);
    });
}

#[test]
fn the_acceptance_of_one_loss_does_not_cover_a_later_one() {
    in_virtual_time(1, async {
        let (other, site) = (1, 2);
        let plan = Plan { founders: 2, ..regressions::plan(5, []) };
        let mut chain = Chain::open(plan, &mut StdRng::seed_from_u64(1)).await;
        let change = SiteChange { hubs: Some(addresses(&[HUB])), ..SiteChange::default() };
        chain.fleet.change_site(HUB, site, change);
        chain.lose_disk(site).await;
        let cut = chain.fleet.cut(&[other], &[HUB, site]);
        chain.accept_loss(other, site);
        chain.fleet.pass(5 * SECOND).await;
        chain.lose_disk(site).await;
        let after_the_loss = chain.fleet.nodes[HUB].clock.now();
        chain.fleet.network().uncut(cut);
        chain.fleet.pass(30 * SECOND).await;
        assert!(!chain.is_complete(after_the_loss).await);
        chain.accept_loss(other, site);
        chain.fleet.pass(10 * SECOND).await;
        assert!(chain.is_complete(after_the_loss).await);
    });
}

#[test]
fn an_acceptance_does_not_cover_a_computer_that_its_member_has_not_heard_of() {
    in_virtual_time(1, async {
        let (other, site) = (1, 2);
        let plan = Plan { founders: 2, ..regressions::plan(5, []) };
        let mut chain = Chain::open(plan, &mut StdRng::seed_from_u64(1)).await;
        let change = SiteChange { hubs: Some(addresses(&[HUB])), ..SiteChange::default() };
        chain.fleet.change_site(HUB, site, change);
        chain.fleet.pass(5 * SECOND).await;
        chain.move_site(site, None).await;
        let cut = chain.fleet.cut(&[other], &[HUB, site]);
        chain.move_site(site, None).await;
        let after_the_loss = chain.fleet.nodes[HUB].clock.now();
        chain.accept_loss(other, site);
        chain.fleet.pass(5 * SECOND).await;
        chain.fleet.network().uncut(cut);
        chain.fleet.pass(30 * SECOND).await;
        assert!(!chain.is_complete(after_the_loss).await);
        chain.accept_loss(other, site);
        chain.fleet.pass(10 * SECOND).await;
        assert!(chain.is_complete(after_the_loss).await);
    });
}

#[test]
fn going_back_to_the_old_computer_is_a_loss_but_a_new_join_string_is_not() {
    for was_replaced in [false, true] {
        in_virtual_time(1, async {
            let plan = Plan { founders: 1, ..regressions::plan(4, []) };
            let mut chain = Chain::open(plan, &mut StdRng::seed_from_u64(1)).await;
            chain.fleet.pass(5 * SECOND).await;
            chain.fleet.kill(SITE);
            let old = chain.fleet.copy_disk(SITE);
            if was_replaced {
                chain.move_site(SITE, None).await;
            }
            chain.move_site(SITE, Some(&old)).await;
            let now = chain.fleet.nodes[HUB].clock.now();
            assert_eq!(chain.is_complete(now).await, !was_replaced);
        });
    }
}
