//! Schedules that random seeds rarely find.

use bytes::Bytes;
use kvs_cluster::site::SiteChange;
use kvs_core::model::{Content, ContentType, Key};
use kvs_store::{Change, Lifetime, Write};
use rand::RngExt;

use super::fleet::{Fleet, scope};
use super::{SECOND, faults, thief};
use crate::client::transact;
use crate::plan::{Plan, YEAR_US};
use crate::regressions;
use crate::topology::{Location, Rate};
use crate::world::in_virtual_time;

pub const MEMBERS: [usize; 3] = [0, 1, 2];
pub const SITE: usize = 3;
/// The machine of a thief, or of a copy of the site.
pub const SPARE: usize = 4;

/// Three members and a site that reaches at most one of them. All writes are to one key.
pub struct Script {
    pub fleet: Fleet,
    pub key: Key,
    cut: u64,
}

impl Script {
    pub async fn begin() -> Self {
        Self::begin_with(regressions::plan(5, []), false).await
    }

    pub async fn begin_with(plan: Plan, is_metered: bool) -> Self {
        let mut fleet = Fleet::found(Plan { founders: 3, ..plan }).await;
        fleet.add_site(SITE, &MEMBERS, is_metered).await;
        let (key, cut) = (Key::parse("shop/1").expect("a key"), fleet.cut(&[], &[]));
        let mut script = Self { fleet, key, cut };
        script.visit(0).await;
        script
    }

    pub fn cut_site_from(&mut self, members: &[usize]) {
        self.fleet.network().uncut(self.cut);
        self.cut = self.fleet.cut(&[SITE], members);
    }

    /// Moves the site to this hub, and leaves it time for a few sessions.
    pub async fn visit(&mut self, hub: usize) {
        self.cut_site_from(&[(hub + 1) % 3, (hub + 2) % 3]);
        let is_there = |fleet: &Fleet| {
            let status = fleet.sites[&SITE].site.status();
            status.is_connected && status.hub == Some(format!("n{hub}"))
        };
        self.fleet.until("the site has moved", is_there).await;
        self.fleet.pass(10 * SECOND).await;
    }

    /// Cuts the site off, and waits until it has noticed.
    pub async fn leave(&mut self) {
        self.cut_site_from(&MEMBERS);
        self.fleet
            .until("the site is away", |it| !it.sites[&SITE].site.status().is_connected)
            .await;
    }

    /// Starts the spare machine from a copy of the site's disk.
    pub fn clone_site(&mut self) {
        let Self { fleet, .. } = self;
        let disk = fleet.copy_disk(SITE);
        fleet.swap_disk(SPARE, Some(&disk));
        fleet.install(SPARE, fleet.installs[&SITE].clone());
        fleet.start(SPARE);
    }

    pub async fn write(&mut self, slot: usize, change: Change) {
        let write = Write { key: self.key.clone(), change, conditions: Vec::new(), uuid: None };
        self.fleet.store(slot).expect("it is up").write(write).await.expect("the disk is good");
        self.fleet.pass(SECOND).await;
    }

    pub async fn put(&mut self, slot: usize, value: impl Into<Bytes>) {
        self.write(slot, Change::put(ContentType::text(), value.into(), Lifetime::Unbounded)).await;
    }

    /// The number of the site's reports on the members, once everything has healed.
    pub fn reports(&self) -> u64 {
        self.fleet.audit.counts.get("reports read on members").copied().unwrap_or_default()
    }

    /// Heals everything, and checks the value that all nodes agree on.
    pub async fn end_with(&mut self, value: Option<&str>) {
        self.fleet.heal_and_judge().await;
        assert!(!self.fleet.audit.counts.contains_key("early claims"));
        let found =
            self.fleet.store(0).expect("it is up").record_now(&self.key).expect("a good disk");
        let found = found.filter(|it| it.header.content != Content::Tombstone).map(|it| it.body);
        assert_eq!(found.as_deref(), value.map(str::as_bytes));
    }
}

/// Messages take long enough for a script to act between two of them.
fn far_site() -> Plan {
    let mut plan = regressions::plan(5, []);
    plan.topology.locations = vec![Location::default(); 5];
    plan.topology.locations[SITE].distance = 4 * SECOND / 5;
    plan
}

#[test]
fn a_new_hub_takes_nothing_away_that_the_old_one_sent_during_the_move() {
    in_virtual_time(1, async {
        // The site must not take the time in a late welcome for a wrong clock.
        let plan = Plan { clock_drift_max: 60 * SECOND, ..far_site() };
        let mut script = Script::begin_with(plan, false).await;
        let isolation = script.fleet.cut(&[0], &MEMBERS);
        script.cut_site_from(&[2]);
        script.fleet.until("the site has said hello", |it| it.hubs[&1].counts().1 == 1).await;
        // The welcome is held up while the new hub catches up, and then falls behind again.
        script.cut_site_from(&[1, 2]);
        script.fleet.network().uncut(isolation);
        script.fleet.pass(2 * SECOND).await;
        let (done, synced) = tokio::sync::oneshot::channel();
        script.fleet.nodes[1].up.as_ref().expect("it is up").sync.try_send(done).expect("room");
        let reports = synced.await.expect("it is up");
        assert_eq!(reports.iter().filter(|report| report.error.is_none()).count(), 2);
        script.fleet.cut(&[0], &MEMBERS);
        script.put(0, "late").await;
        script.cut_site_from(&[0, 2]);
        let has_compared = |fleet: &Fleet| {
            assert_eq!(fleet.hubs[&1].counts().1, 1, "a second hello would miss the race");
            let error = fleet.sites[&SITE].site.status().error;
            error.is_some_and(|error| error.contains("the hub is behind"))
        };
        script.fleet.until("the site finds that the new hub is behind", has_compared).await;
        script.end_with(Some("late")).await;
    });
}

#[test]
fn a_stale_hub_takes_nothing_away() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        let stale = script.fleet.cut(&[2], &MEMBERS);
        script.put(SITE, "first").await;
        script.fleet.cut(&[1], &MEMBERS);
        script.put(1, "second").await;
        script.visit(1).await;
        script.visit(2).await;
        // If it had been told that the first write is accounted for, it would now delete that.
        script.fleet.network().uncut(stale);
        script.fleet.pass(60 * SECOND).await;
        script.end_with(Some("second")).await;
    });
}

#[test]
fn a_prefix_from_a_hub_that_is_behind_tears_no_transaction() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.fleet.cut(&[2], &MEMBERS);
        let store = script.fleet.store(0).expect("it is up").clone();
        let writes = [("config/host", Some(8)), ("extra/port", Some(8))];
        transact(&store, &mut script.fleet.rng, &writes).await;
        script.visit(0).await;
        let site = script.fleet.store(SITE).expect("it is up").clone();
        let port = Key::parse("extra/port").expect("a key");
        script.fleet.change_site(2, SITE, scope(&["config", "extra"], &["shared", "shop"]));
        script.visit(2).await;
        assert!(site.site().scope().expect("it is a site").reads(&port));
        assert!(!site.site().served_scope().reads(&port));
        script.end_with(None).await;
        assert!(site.site().served_scope().reads(&port));
    });
}

#[test]
fn a_write_that_has_left_the_scope_waits() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.fleet.cut(&[0], &MEMBERS);
        script.put(SITE, "sent").await;
        script.leave().await;
        script.put(SITE, "waiting").await;
        script.fleet.change_site(1, SITE, scope(&["config"], &[]));
        script.visit(1).await;
        script.end_with(Some("waiting")).await;
        assert_eq!(script.reports(), 0);
    });
}

#[test]
fn a_write_that_loses_during_a_session_is_reported_when_it_leaves_the_scope() {
    in_virtual_time(1, async {
        let mut script = Script::begin_with(Plan { push: false, ..far_site() }, false).await;
        script.leave().await;
        script.put(SITE, "lost").await;
        // A large value takes another round trip.
        let won = "won".repeat(10_000);
        script.put(0, won.clone()).await;
        script.fleet.kill(SITE);
        script.fleet.start(SITE);
        script.cut_site_from(&[1, 2]);
        script.fleet.until("the hub has seen the write", |it| !it.runs(0, SITE).is_empty()).await;
        // The hub's answer arrives, but not yet the winner.
        script.fleet.pass(SECOND).await;
        script.leave().await;
        let held = script.fleet.store(SITE).expect("it is up").record_now(&script.key);
        assert_eq!(held.expect("a good disk").expect("a record").body, "lost");
        script.fleet.change_site(0, SITE, scope(&["config"], &[]));
        script.fleet.pass(30 * SECOND).await;
        script.end_with(Some(&won)).await;
        assert_eq!(script.reports(), 1);
    });
}

#[test]
fn copies_of_a_metered_site_get_each_others_writes_at_once() {
    in_virtual_time(1, async {
        let mut script = Script::begin_with(regressions::plan(5, []), true).await;
        script.fleet.cut(&[SPARE], &[0]);
        script.clone_site();
        script.fleet.pass(60 * SECOND).await;
        script.put(SITE, "shared").await;
        let found = script.fleet.store(SPARE).expect("it is up").record_now(&script.key);
        assert!(found.expect("the disk is good").is_some());
    });
}

#[test]
fn a_site_sends_its_writes_in_each_brief_contact_although_a_download_waits() {
    in_virtual_time(1, async {
        let mut plan = far_site();
        plan.topology.locations[SITE].distance = 3 * SECOND / 10;
        plan.topology.locations[SITE].rate = Some(Rate::kbit(256, 2 * SECOND));
        let mut script = Script::begin_with(plan, false).await;
        script.leave().await;
        let sale = script.key.clone();
        // Random bytes, because four contacts must not be enough for them, even with compression.
        for number in 0..100 {
            script.key = Key::parse(&format!("config/{number}")).expect("a key");
            let value: Vec<u8> = (0..8_000).map(|_| script.fleet.rng.random()).collect();
            script.put(0, value).await;
        }
        script.key = sale;
        for contact in 0..4 {
            let value = contact.to_string();
            script.put(SITE, value.clone()).await;
            // The gaps differ, so that contacts do not keep step with the site's timers.
            script.fleet.pass(15 * SECOND + contact * 13 * SECOND / 10).await;
            script.cut_site_from(&[]);
            script.fleet.pass(5 * SECOND).await;
            script.leave().await;
            let found = script.fleet.store(0).expect("it is up").record_now(&script.key);
            assert_eq!(found.expect("a good disk").expect("a record").body, value);
        }
        // A single contact may bring no download, as deploy/docs/KNOWN-ISSUES.md says.
        let downloaded = script.fleet.store(SITE).expect("it is up").counts().keys - 1;
        assert!((1..100).contains(&downloaded), "{downloaded} of 100 values have arrived");
        script.end_with(Some("3")).await;
    });
}

#[test]
fn a_delete_outlasts_a_long_absence() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.put(SITE, "deleted").await;
        script.leave().await;
        script.write(SITE, Change::Delete).await;
        script.fleet.pass(30 * SECOND).await;
        script.visit(1).await;
        script.fleet.pass(30 * SECOND).await;
        script.end_with(None).await;
    });
}

#[test]
fn a_write_beyond_the_quota_waits() {
    in_virtual_time(1, async {
        let (mut script, value) = (Script::begin().await, "large".repeat(1_000));
        let change = SiteChange { quota_bytes: Some(1 << 10), ..SiteChange::default() };
        script.fleet.change_site(0, SITE, change);
        script.leave().await;
        script.put(SITE, value.clone()).await;
        script.visit(1).await;
        assert_eq!(script.fleet.store(SITE).expect("it is up").site().unsent(), 1);
        script.end_with(Some(&value)).await;
    });
}

#[test]
fn a_site_follows_a_cluster_that_was_restored() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.put(0, "saved").await;
        let backup = script.fleet.copy_disk(0);
        script.put(0, "undone").await;
        faults::restore(&mut script.fleet, &backup);
        script.end_with(Some("saved")).await;
        assert_eq!(script.reports(), 1, "the site had the last copy");
    });
}

#[test]
fn a_site_recovers_from_a_fast_clock_that_it_shared_with_its_hub() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.leave().await;
        script.fleet.nodes.iter().for_each(|node| node.clock.step(YEAR_US));
        script.visit(0).await;
        // The site writes before it has noticed that its hub is gone.
        script.cut_site_from(&MEMBERS);
        MEMBERS.iter().for_each(|slot| script.fleet.nodes[*slot].clock.set(0));
        script.fleet.pass(5 * SECOND).await;
        script.put(SITE, "early").await;
        script.end_with(Some("early")).await;
        assert!(script.fleet.audit.counts.contains_key("restamps"));
    });
}

#[test]
fn a_thief_harms_only_its_own_keys() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        thief::let_loose(&mut script.fleet, SPARE).await;
        for slot in (0..=SITE).cycle().take(60) {
            script.put(slot, "honest").await;
        }
        script.end_with(Some("honest")).await;
        assert!(script.fleet.audit.counts.contains_key("writes of the thief"));
    });
}

#[test]
fn a_hub_that_leaves_at_once_still_tells_its_sites_of_its_successor() {
    in_virtual_time(1, async {
        let mut fleet = Fleet::found(Plan { founders: 1, ..regressions::plan(5, []) }).await;
        fleet.add_site(SITE, &[], false).await;
        let is_at = |fleet: &Fleet, hub| {
            let status = fleet.sites[&SITE].site.status();
            status.is_connected && status.hub.as_deref() == Some(hub)
        };
        fleet.until("the site has connected", |it| is_at(it, "n0")).await;
        let mut members = fleet.nodes[0].up.as_ref().expect("it is up").members.clone();
        fleet.plan.founders = 2;
        fleet.start(1);
        members.wait_for(|members| members.len() == 2).await.expect("it is up");
        assert!(fleet.store(0).expect("it is up").admission().stop_writes());
        fleet.until("the site has moved", |it| is_at(it, "n1")).await;
    });
}

#[test]
fn a_site_that_stalls_while_its_hub_stops_turns_no_request_away() {
    in_virtual_time(1, async {
        let mut script = Script::begin().await;
        script.cut_site_from(&[]);
        let fleet = &mut script.fleet;
        fleet.network().set_paused(SITE, true);
        let stopping = tokio::spawn(fleet.nodes[0].up.take().expect("it is up").stop());
        fleet.pass(3 * SECOND).await;
        fleet.network().set_paused(SITE, false);
        let site = fleet.sites[&SITE].site.clone();
        for _ in 0..1000 {
            assert_eq!(site.open_forward_stream().await.err(), None);
            tokio::time::sleep(SECOND / 1000).await;
        }
        assert_ne!(site.status().hub.as_deref(), Some("n0"));
        assert!(stopping.is_finished(), "the hub waits only until its sites have left");
    });
}
