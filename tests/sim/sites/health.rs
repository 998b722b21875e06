//! Compares what the office sees of each site with the truth, while faults last.
//!
//! A connected site that is broken has to show so on every member within a minute. A healthy one
//! never may, whatever its link and the members go through.

use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use kvs_cluster::site::{Health, SiteChange};
use kvs_core::model::{ContentType, Key, SiteNumber};
use kvs_exemptions::Exemption;
use kvs_store::{Change, Lifetime, StorageError, Write};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tower::ServiceExt as _;

use super::SECOND;
use super::fleet::{Fleet, scope};
use crate::plan::{DAY, HOUR_US, Plan, pick};
use crate::regressions;
use crate::topology::{Location, Rate, Topology};
use crate::world::in_virtual_time;

const MINUTE: u32 = 60;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    LowDisk,
    FullDisk,
    BrokenDisk,
    Quota,
    Scope,
    FollowerFails,
    FollowerDies,
}

impl Fault {
    const ALL: [Self; 7] = [
        Self::LowDisk,
        Self::FullDisk,
        Self::BrokenDisk,
        Self::Quota,
        Self::Scope,
        Self::FollowerFails,
        Self::FollowerDies,
    ];

    /// What the office has to say first.
    fn words(self) -> &'static str {
        match self {
            Self::LowDisk | Self::FullDisk => "disk is full",
            Self::BrokenDisk => "disk is failing",
            Self::Quota => "--quota",
            Self::Scope => "--accept-loss",
            Self::FollowerFails => "has failed",
            Self::FollowerDies => "is not running",
        }
    }
}

fn put(fleet: &mut Fleet, slot: usize, key: &str, text: String) {
    let Some(site) = fleet.sites.get_mut(&slot) else { return };
    let (store, key) = (site.up.store.clone(), Key::parse(key).expect("a key"));
    let change = Change::put(ContentType::json(), text.into(), Lifetime::Unbounded);
    let write = Write { key, change, conditions: Vec::new(), uuid: None };
    site.up.spawn(async move { drop(store.write(write).await) });
}

fn report(fleet: &mut Fleet, slot: usize, error: &str) {
    let manifest = uuid::Uuid::nil();
    let text =
        format!(r#"{{"manifest":"{manifest}","label":"","error":{error},"has_heartbeat":true}}"#);
    let folder = SiteNumber::within(fleet.installs[&slot].join.id).status_folder();
    put(fleet, slot, &format!("{folder}/config"), text);
}

fn send_heartbeat(fleet: &mut Fleet, slot: usize) {
    let Some(site) = fleet.sites.get_mut(&slot) else { return };
    let request = Request::post("/rollout/config").header("host", "localhost").body(Body::empty());
    let sent = site.up.api().router.oneshot(request.expect("a valid request"));
    site.up.spawn(async move { drop(sent.await) });
}

async fn strike(fleet: &mut Fleet, slot: usize, fault: Fault) {
    fleet.report(format!("node {slot} gets {fault:?}"));
    let disk = fleet.nodes[slot].disk.clone();
    match fault {
        Fault::LowDisk => disk.set_free_bytes(1 << 20),
        Fault::FullDisk => disk.fail_for_good(StorageError::Full("simulated".to_owned())),
        Fault::BrokenDisk => disk.fail_for_good(StorageError::Engine("simulated".to_owned())),
        Fault::Quota => {
            fleet.change_site(
                0,
                slot,
                SiteChange { quota_bytes: Some(1), ..SiteChange::default() },
            );
            // The member must not be killed before it has stored the change.
            fleet.pass(SECOND).await;
        }
        Fault::Scope => {
            let cut = fleet.cut(&[slot], &Vec::from_iter(0..fleet.plan.founders));
            put(fleet, slot, &format!("shared/{slot}"), "1".to_owned());
            fleet.change_site(0, slot, scope(&["config"], &["shop"]));
            fleet.pass(20 * SECOND).await;
            fleet.network().uncut(cut);
        }
        Fault::FollowerFails => report(fleet, slot, r#""no""#),
        Fault::FollowerDies => {}
    }
}

/// Something that no healthy site is to blame for.
async fn disturb(fleet: &mut Fleet, sites: &[usize], rng: &mut StdRng) {
    let (site, member) = (*pick(rng, sites), rng.random_range(0..fleet.plan.founders));
    match rng.random_range(0..5) {
        0 => {
            let cut = fleet.cut(&[site], &[member]);
            fleet.pass(Duration::from_millis(rng.random_range(0..5_000))).await;
            fleet.network().uncut(cut);
        }
        1 => fleet.network().change_address(site),
        2 => fleet.nodes[site].clock.step(*pick(rng, &[20_000_000, -HOUR_US])),
        3 if fleet.plan.founders > 2 => {
            fleet.kill(member);
            fleet.start(member);
        }
        _ => {
            fleet.kill(site);
            fleet.start(site);
        }
    }
}

pub fn play(seed: u64) {
    in_virtual_time(seed, async {
        let rng = &mut StdRng::seed_from_u64(seed);
        let founders = rng.random_range(1..4);
        // An odd seed has the real cap.
        let plan = regressions::plan(founders + 3, []);
        let mut fleet =
            Fleet::found(Plan { seed: seed | 1, founders, tombstones_kept: DAY, ..plan }).await;
        let sites: Vec<_> = (founders..founders + 3).collect();
        for slot in &sites {
            fleet.nodes[*slot].name = format!("s{slot}");
            fleet.add_site(*slot, &[], rng.random_bool(0.3)).await;
            fleet.until("the site serves", |it| it.sites[slot].up.serves()).await;
            report(&mut fleet, *slot, "null");
        }
        fleet.pass(5 * SECOND).await;
        let faults = [None, Some(*pick(rng, &Fault::ALL)), Some(*pick(rng, &Fault::ALL))];
        for (slot, fault) in sites.iter().zip(faults).filter_map(|(slot, it)| Some((*slot, it?))) {
            sites.iter().for_each(|slot| send_heartbeat(&mut fleet, *slot));
            strike(&mut fleet, slot, fault).await;
        }
        for second in 0..2 * MINUTE {
            for (slot, fault) in sites.iter().zip(faults) {
                if second % 5 == 0 && fault != Some(Fault::FollowerDies) {
                    send_heartbeat(&mut fleet, *slot);
                    put(&mut fleet, *slot, &format!("shop/{slot}/{second}"), "1".to_owned());
                }
                judge(&fleet, *slot, fault, second).await;
            }
            if second < MINUTE / 2 && rng.random_bool(0.1) {
                disturb(&mut fleet, &sites[..1], rng).await;
            }
            fleet.pass(SECOND).await;
        }
    });
}

async fn judge(fleet: &Fleet, slot: usize, fault: Option<Fault>, second: u32) {
    for (member, hub) in &fleet.hubs {
        let view = hub.site(&format!("s{slot}")).await.expect("the disk is good");
        let worst = view.problems().into_iter().next().map(|(_, text)| text).unwrap_or_default();
        let is_true = match fault {
            None if second < MINUTE => {
                let exemptions = [(Exemption::UnsureHub, worst.contains("clock"))];
                let is_well = view.health() > Health::Warning;
                kvs_exemptions::judge("a healthy site has a warning", is_well, exemptions).is_ok()
            }
            None => view.health() == Health::Good,
            Some(_) if second < MINUTE => true,
            Some(fault) => view.health() == Health::Failing && worst.contains(fault.words()),
        };
        if !is_true {
            let what = format!("after {second} s of {fault:?}, node {member} shows {view:?}");
            fleet.audit.violated(None, &what);
        }
    }
}

#[test]
#[ignore = "slow"]
fn the_office_sees_the_truth() {
    crate::many::play_seeds(0..4, play);
}

const NO_FILES: &str = r#""no files""#;

/// Starts a hub, and a site in slot 1 that can download 8 kB a second.
async fn start_slow_site() -> Fleet {
    let slow = Location { rate: Some(Rate::kbit(64, SECOND)), ..Location::default() };
    let topology = Topology { locations: vec![Location::default(), slow] };
    let plan = Plan { founders: 1, topology, tombstones_kept: DAY, ..regressions::plan(2, []) };
    let mut fleet = Fleet::found(Plan { clock_drift_max: MINUTE * SECOND, ..plan }).await;
    fleet.add_site(1, &[0], false).await;
    fleet.until("it is up to date", |it| it.sites[&1].site.status().is_up_to_date).await;
    fleet.pass(10 * SECOND).await;
    fleet
}

/// Lets time pass while the follower runs, and returns the site's health after each second.
async fn observe(fleet: &mut Fleet, seconds: u32) -> Vec<Health> {
    let mut seen = Vec::new();
    for second in 0..seconds {
        if second % 10 == 9 {
            send_heartbeat(fleet, 1);
        }
        fleet.pass(SECOND).await;
        seen.push(fleet.hubs[&0].site("s1").await.expect("the disk is good").health());
    }
    seen
}

#[test]
fn a_follower_is_not_failing_while_its_files_arrive() {
    in_virtual_time(1, async {
        let fleet = &mut start_slow_site().await;
        report(fleet, 1, NO_FILES);
        let mut body = vec![0; 500_000];
        fleet.rng.fill_bytes(&mut body);
        let change = Change::put(ContentType::octet_stream(), body.into(), Lifetime::Unbounded);
        let key = Key::parse("config/file").expect("a key");
        let write = Write { key, change, conditions: Vec::new(), uuid: None };
        fleet.store(0).expect("it is up").write(write).await.expect("the disk is good");
        assert_eq!(observe(fleet, MINUTE).await, [Health::Good; MINUTE as usize]);
        // Nothing more arrives, and the follower still has no files.
        assert_eq!(observe(fleet, MINUTE).await.pop(), Some(Health::Failing));
    });
}

#[test]
fn an_alarm_outlasts_a_restart_but_not_its_cause() {
    in_virtual_time(1, async {
        let fleet = &mut start_slow_site().await;
        report(fleet, 1, NO_FILES);
        assert_eq!(observe(fleet, MINUTE).await.pop(), Some(Health::Failing));
        fleet.kill(1);
        fleet.start(1);
        assert!(!observe(fleet, MINUTE).await.contains(&Health::Good));
        // Each round is at another moment between the site's regular checks.
        for _ in 0..5 {
            report(fleet, 1, "null");
            assert_eq!(observe(fleet, 1).await, [Health::Good]);
            report(fleet, 1, NO_FILES);
            assert_eq!(observe(fleet, MINUTE).await.pop(), Some(Health::Failing));
        }
    });
}
