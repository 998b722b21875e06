//! Small writes must not wait for a backlog between a site and its hub, in either direction.

use std::time::Duration;

use kvs_core::model::{ContentType, Key};
use kvs_store::{Change, Lifetime, Write};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::SECOND;
use super::fleet::{Fleet, STEP};
use crate::links::backlogs::{RECONNECTION, SMALL_WRITES, draw_backlog, draw_link};
use crate::plan::{DAY, Plan, pick};
use crate::topology::{Location, Rate, Topology};
use crate::world::in_virtual_time;
use crate::{many, regressions};

const HUB: usize = 0;
const SITE: usize = 1;

/// A hub and its site. The auditor does not look, because it would keep every value.
struct Pair {
    fleet: Fleet,
    written: Vec<Key>,
}

impl Pair {
    async fn start(link: Location) -> Self {
        let topology = Topology { locations: vec![Location::default(), link] };
        let (clock_drift_max, tombstones_kept) = (60 * SECOND, DAY);
        let plan = Plan { founders: 1, push_queue_max: 1024, topology, ..regressions::plan(2, []) };
        let mut fleet = Fleet::found(Plan { clock_drift_max, tombstones_kept, ..plan }).await;
        fleet.add_site(SITE, &[HUB], false).await;
        fleet.until("it is up to date", |it| it.sites[&SITE].site.status().is_up_to_date).await;
        Self { fleet, written: Vec::new() }
    }

    /// Writes a value that cannot be compressed. Its key sorts after all earlier keys.
    async fn put(&mut self, slot: usize, bytes: usize) -> Key {
        let key = Key::parse(&format!("shared/{:04}", self.written.len())).expect("a key");
        let mut body = vec![0; bytes];
        self.fleet.rng.fill_bytes(&mut body);
        let change = Change::put(ContentType::octet_stream(), body.into(), Lifetime::Unbounded);
        let write = Write { key: key.clone(), change, conditions: Vec::new(), uuid: None };
        self.fleet.store(slot).expect("it is up").write(write).await.expect("the disk is good");
        self.written.push(key.clone());
        key
    }

    fn have(&self, key: &Key) -> bool {
        let head = |slot| self.fleet.store(slot).expect("it is up").head_now(key);
        [HUB, SITE].into_iter().all(|slot| head(slot).expect("the disk is good").is_some())
    }

    async fn check_spread(&self, key: &Key, began: Instant, within: Duration) {
        while !self.have(key) {
            assert!(began.elapsed() < within, "{key} has not arrived within {within:?}");
            sleep(STEP).await;
        }
    }
}

fn play(seed: u64) {
    in_virtual_time(seed, async {
        let rng = &mut StdRng::seed_from_u64(seed);
        let (rate, link) = draw_link(rng);
        let backlog = draw_backlog(rng, rate);
        let writer = *pick(rng, &[HUB, SITE]);
        println!("seed {seed}: {link:?}, {} values on {writer}", backlog.len());
        let mut pair = Pair::start(link).await;
        let mut cut = rng.random_bool(0.5).then(|| pair.fleet.cut(&[HUB], &[SITE]));
        for bytes in &backlog {
            pair.put(writer, *bytes).await;
        }
        let (began, mut outages) = (Instant::now(), Duration::ZERO);
        for _ in 0..3 {
            let mut extra = Duration::ZERO;
            if cut.is_some() {
                let outage = *pick(rng, &[1, 5, 20]) * SECOND;
                sleep(outage).await;
                extra = RECONNECTION;
                outages += outage + extra;
            }
            let (slot, mut small) = (*pick(rng, &[writer, HUB, SITE]), Vec::new());
            for (bytes, within) in SMALL_WRITES {
                small.push((pair.put(slot, bytes).await, within + extra));
            }
            cut.inspect(|cut| pair.fleet.network().uncut(*cut));
            let written_at = Instant::now();
            for (key, within) in small {
                pair.check_spread(&key, written_at, within).await;
            }
            sleep(SECOND.mul_f64(rng.random_range(0.0..5.0))).await;
            cut = rng.random_bool(0.3).then(|| pair.fleet.cut(&[HUB], &[SITE]));
        }
        cut.inspect(|cut| pair.fleet.network().uncut(*cut));
        let within = rate.time(backlog.iter().sum()) * 3 / 2 + outages;
        for key in &pair.written {
            pair.check_spread(key, began, within).await;
        }
    });
}

#[test]
fn small_writes_overtake_a_few_backlogs() {
    many::play_seeds(0..3, play);
}

#[test]
#[ignore = "slow"]
fn small_writes_overtake_any_backlog() {
    many::play_seeds(3..20, play);
}

fn slow_link(kbit: u32) -> Location {
    Location { rate: Some(Rate::kbit(kbit, SECOND / 4)), ..Location::default() }
}

/// Such values are small enough to be pushed, but the link cannot keep up with them. A site's flag
/// waits for them, because its small writes arrive in order.
#[test]
fn a_flag_overtakes_a_burst_of_files() {
    let burst = Rate::kbit(1_000, SECOND / 4).time(400 * 8_000);
    for (writer, wait) in [(HUB, Duration::ZERO), (SITE, burst)] {
        in_virtual_time(1, async {
            let mut pair = Pair::start(slow_link(1_000)).await;
            for _ in 0..400 {
                pair.put(writer, 8_000).await;
            }
            let flag = pair.put(writer, 2).await;
            pair.check_spread(&flag, Instant::now(), wait + 3 * SECOND).await;
        });
    }
}

/// A contact carries less than either value, so both lanes have to resume what they have begun.
#[test]
fn brief_contacts_complete_a_value_in_each_lane() {
    for writer in [HUB, SITE] {
        in_virtual_time(1, async {
            let mut pair = Pair::start(slow_link(32)).await;
            let mut cut = pair.fleet.cut(&[HUB], &[SITE]);
            for bytes in [100_000, 60_000] {
                pair.put(writer, bytes).await;
            }
            for _ in 0..12 {
                sleep(40 * SECOND).await;
                pair.fleet.network().uncut(cut);
                sleep(15 * SECOND).await;
                cut = pair.fleet.cut(&[HUB], &[SITE]);
            }
            let arrived: Vec<_> = pair.written.iter().map(|key| pair.have(key)).collect();
            assert_eq!(arrived, [true; 2], "node {writer} wrote");
        });
    }
}

impl Pair {
    async fn behind_link_of(kbit: u32) -> Self {
        Self::start(Location { rate: Some(Rate::kbit(kbit, SECOND / 2)), ..Location::default() })
            .await
    }

    async fn delete_on_hub(&self, key: Key) {
        let write = Write { key, change: Change::Delete, conditions: Vec::new(), uuid: None };
        self.fleet.store(HUB).expect("it is up").write(write).await.expect("the disk is good");
    }

    /// Orders a session at once, and returns its error when it is over.
    fn begin_sync(&self) -> tokio::task::JoinHandle<Option<String>> {
        let site = self.fleet.sites[&SITE].site.clone();
        tokio::spawn(async move { site.sync().await.expect("it is connected").error })
    }
}

#[test]
fn a_push_that_overtakes_a_download_does_not_make_the_hub_look_behind() {
    in_virtual_time(1, async {
        let mut pair = Pair::behind_link_of(2_000).await;
        for _ in 0..5 {
            let key = pair.put(HUB, 200_000).await;
            let sync = pair.begin_sync();
            sleep(SECOND / 2).await;
            pair.delete_on_hub(key).await;
            assert_eq!(sync.await.expect("no panic"), None);
            sleep(2 * SECOND).await;
        }
    });
}

#[test]
fn a_push_that_overtakes_a_comparison_does_not_make_the_hub_look_behind() {
    in_virtual_time(1, async {
        let mut pair = Pair::behind_link_of(256).await;
        let cut = pair.fleet.cut(&[SITE], &[HUB]);
        // Both ends give up the connection, so the next one has to compare.
        sleep(90 * SECOND).await;
        for _ in 0..20 {
            pair.put(HUB, 4_000).await;
        }
        pair.fleet.network().uncut(cut);
        let deadline = Instant::now() + 120 * SECOND;
        while !pair.fleet.sites[&SITE].site.status().is_connected {
            assert!(Instant::now() < deadline, "the site does not return");
            sleep(STEP).await;
        }
        // The hub answers from the first key on, so the deletes cross its answers.
        while !pair.fleet.sites[&SITE].site.status().is_up_to_date {
            assert!(Instant::now() < deadline, "the site does not catch up");
            sleep(2 * STEP).await;
            if let Some(key) = pair.written.pop() {
                pair.delete_on_hub(key).await;
            }
            assert_eq!(pair.fleet.sites[&SITE].site.status().error, None);
        }
        assert!(pair.written.len() < 10, "the comparison was too quick to be overtaken");
    });
}
