//! A join string starts one data directory.

use futures_util::FutureExt as _;
use kvs_cluster::site::SiteChange;
use kvs_core::model::{ContentType, Key};
use kvs_store::{Change, Lifetime, Write};

use super::SECOND;
use super::fleet::{Fleet, SECOND_MACHINE, addresses, scope};
use super::scripts::{MEMBERS, SITE, SPARE, Script};
use crate::node::Install;
use crate::plan::Plan;
use crate::regressions;
use crate::topology::Location;
use crate::world::in_virtual_time;

fn start_second_machine(fleet: &mut Fleet) {
    fleet.install(SPARE, fleet.installs[&SITE].clone());
    fleet.start(SPARE);
}

fn is_served(fleet: &Fleet, slot: usize) -> bool {
    fleet.sites[&slot].site.status().is_up_to_date
}

fn error_on(fleet: &Fleet, slot: usize) -> String {
    fleet.sites[&slot].site.status().error.unwrap_or_default()
}

fn listed_error(fleet: &Fleet, member: usize) -> String {
    let view = fleet.hubs[&member].site("s3").now_or_never().expect("the simulator reads inline");
    view.expect("it exists").error.unwrap_or_default()
}

async fn sell(fleet: &Fleet, slot: usize, number: usize) -> Key {
    let key = Key::parse(&format!("shop/sales/{number}")).expect("a key");
    let change = Change::put(ContentType::text(), "sold".into(), Lifetime::Unbounded);
    let write = Write { key: key.clone(), change, conditions: Vec::new(), uuid: None };
    fleet.store(slot).expect("it is up").write(write).await.expect("the disk is good");
    key
}

#[test]
fn a_second_machine_is_refused_by_every_hub() {
    for is_from_older_hub in [false, true] {
        in_virtual_time(1, async {
            let mut script = Script::begin().await;
            script.leave().await;
            script.put(SITE, "unsent").await;
            let fleet = &mut script.fleet;
            if is_from_older_hub {
                // A hub of 0.5.0 has stored only a status.
                let keys = fleet.audit.held(0).map(|(key, _)| key.clone());
                let started = keys.filter(|key| key.as_str().starts_with(".kvs/started/"));
                let deletes: Vec<_> = started.map(|key| (key, None)).collect();
                assert_eq!(deletes.len(), 1);
                let store = fleet.store(0).expect("it is up");
                store.hub().put_internal(deletes).await.expect("the disk is good");
                fleet.pass(600 * SECOND).await;
            }
            start_second_machine(fleet);
            fleet.pass(30 * SECOND).await;
            assert!(error_on(fleet, SPARE).contains(SECOND_MACHINE));
            assert!(*fleet.sites[&SPARE].up.syncing.borrow());
            assert!(listed_error(fleet, 1).contains("kvs site rekey s3"));
            fleet.kill(SPARE);
            fleet.installs.remove(&SPARE);
            script.end_with(Some("unsent")).await;
            assert_eq!((script.reports(), &*listed_error(&script.fleet, 1)), (0, ""));
        });
    }
}

#[test]
fn a_first_start_that_was_interrupted_goes_on_at_another_hub() {
    in_virtual_time(1, async {
        let mut plan = Plan { founders: 3, ..regressions::plan(5, []) };
        plan.topology.locations = vec![Location::default(); 5];
        plan.topology.locations[SITE].distance = SECOND / 2;
        let mut fleet = Fleet::found(plan).await;
        let cut = fleet.cut(&[SITE], &[1, 2]);
        fleet.add_site(SITE, &MEMBERS, false).await;
        fleet.until("the welcome is under way", |it| it.hubs[&0].counts().1 == 1).await;
        assert!(fleet.sites[&SITE].site.status().hub.is_none(), "the welcome has arrived");
        fleet.kill(SITE);
        fleet.pass(30 * SECOND).await;
        fleet.network().uncut(cut);
        fleet.cut(&[SITE], &[0]);
        fleet.start(SITE);
        fleet.until("the site is served", |it| is_served(it, SITE)).await;
        assert_eq!(listed_error(&fleet, 1), "");
    });
}

#[test]
fn a_site_starts_afresh_after_a_repair_or_if_it_may_not_write() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        let fleet = &mut script.fleet;
        fleet.swap_disk(SITE, None);
        fleet.start(SITE);
        fleet.until("the repaired site is served", |it| is_served(it, SITE)).await;
        fleet.kill(SITE);
        fleet.change_site(0, SITE, scope(&["config"], &[]));
        fleet.pass(30 * SECOND).await;
        start_second_machine(fleet);
        fleet.until("the new machine is served", |it| is_served(it, SPARE)).await;
        fleet.change_site(0, SITE, scope(&["config"], &["shop"]));
        fleet.pass(30 * SECOND).await;
        assert!(is_served(fleet, SPARE));
        assert_eq!(listed_error(fleet, 1), "");
    });
}

#[test]
fn two_machines_that_began_at_hubs_that_were_apart_lose_nothing() {
    in_virtual_time(1, async {
        let mut fleet = Fleet::found(Plan { founders: 3, ..regressions::plan(5, []) }).await;
        let change = SiteChange { hubs: Some(addresses(&MEMBERS)), ..scope(&[], &["shop"]) };
        let join = fleet.register("s3".to_owned(), change).await;
        let partition = fleet.cut(&[0, SITE], &[1, 2, SPARE]);
        fleet.install(SITE, Install { join, is_metered: false });
        fleet.start(SITE);
        fleet.until("the first machine is served", |it| is_served(it, SITE)).await;
        fleet.cut(&[SITE], &MEMBERS);
        fleet.pass(30 * SECOND).await;
        let unsent = sell(&fleet, SITE, 0).await;
        fleet.kill(SITE);
        start_second_machine(&mut fleet);
        fleet.until("the second machine is served", |it| is_served(it, SPARE)).await;
        fleet.network().uncut(partition);
        fleet.pass(60 * SECOND).await;
        // This many starts would earn a single machine a floor.
        for number in 1..=20 {
            fleet.kill(SPARE);
            fleet.start(SPARE);
            sell(&fleet, SPARE, number).await;
        }
        fleet.pass(60 * SECOND).await;
        assert!(listed_error(&fleet, 0).contains("two machines"));
        fleet.heal_and_judge().await;
        assert!(fleet.store(0).expect("it is up").head_now(&unsent).expect("a disk").is_some());
        assert!(!fleet.audit.counts.contains_key("reports read on members"));
    });
}
