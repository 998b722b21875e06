//! While the members' clocks are right, a site's value lives for its TTL, or its loss is reported.
//!
//! The site may have no clock battery, and it sleeps, loses power and meets NTP. Hours go by in one
//! step of every clock that would have run, so the members seem to sleep too.

use std::time::Duration;

use kvs_core::model::{ContentType, Key, Prefix, Timestamp};
use kvs_runtime::clock::Source as _;
use kvs_store::{Change, Lifetime, Write};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::SECOND;
use super::fleet::Fleet;
use crate::clock::EPOCH_US;
use crate::plan::{DAY, HOUR_US, Plan, YEAR_US, pick};
use crate::regressions;
use crate::world::in_virtual_time;

const SITE: usize = 2;
const HOUR: Duration = Duration::from_secs(3600);
/// More than the link's uncertainty, and than a step of the machine's clock that is ignored.
const SLACK: Duration = Duration::from_secs(2);

struct Value {
    key: Key,
    true_end: Timestamp,
    /// The latest end that is acceptable. Each stop moves it, since a site may not know of downtime.
    latest_end: Timestamp,
    /// Whether it has been seen to expire in due time.
    has_expired: bool,
    /// The caveats excuse an early end if the machine's clock was set while the site was stopped.
    is_excused: bool,
}

struct Shop {
    fleet: Fleet,
    values: Vec<Value>,
    cut: Option<u64>,
    has_battery: bool,
}

impl Shop {
    async fn open(founders: usize, skew_us: i64, has_battery: bool) -> Self {
        let plain = regressions::plan(3, []);
        let plan =
            Plan { founders, clock_drift_max: 60 * SECOND, tombstones_kept: 30 * DAY, ..plain };
        let mut fleet = Fleet::found(plan).await;
        fleet.nodes[SITE].clock.set(skew_us);
        fleet.add_site(SITE, &[], false).await;
        let mut shop = Self { fleet, values: Vec::new(), cut: None, has_battery };
        shop.connect().await;
        shop
    }

    fn truth(&self) -> Timestamp {
        self.fleet.nodes[0].clock.now()
    }

    fn site_time(&self) -> Timestamp {
        self.fleet.sites[&SITE].up.clock.now()
    }

    async fn connect(&mut self) {
        self.cut.take().inspect(|cut| self.fleet.network().uncut(*cut));
        self.fleet
            .until("it is up to date", |it| it.sites[&SITE].site.status().is_up_to_date)
            .await;
    }

    async fn disconnect(&mut self) {
        if self.cut.is_none() {
            self.cut = Some(self.fleet.cut(&[SITE], &[0, 1]));
            self.fleet.pass(20 * SECOND).await;
        }
    }

    async fn write(&mut self, ttl: Duration) {
        let key = Key::parse(&format!("shop/{}", self.values.len())).expect("a key");
        let change = Change::put(ContentType::text(), "x".into(), Lifetime::For(ttl));
        let true_end = self.truth().plus(ttl);
        let write = Write { key: key.clone(), change, conditions: Vec::new(), uuid: None };
        self.fleet.store(SITE).expect("it is up").write(write).await.expect("the disk is good");
        self.values.push(Value {
            key,
            true_end,
            latest_end: true_end,
            has_expired: false,
            is_excused: false,
        });
    }

    async fn sleep(&mut self, span: Duration) {
        self.disconnect().await;
        self.fleet.nodes.iter().for_each(|node| node.clock.wake(span));
    }

    fn meet_ntp(&self) {
        let clock = &self.fleet.nodes[SITE].clock;
        clock.set(clock.skew_for(self.truth(), tokio::time::Instant::now()));
    }

    async fn lose_power(&mut self, span: Duration, meets_ntp: bool) {
        self.disconnect().await;
        let (before, now) = (self.site_time(), self.truth());
        self.fleet.kill(SITE);
        let running = if self.has_battery { 3 } else { SITE };
        self.fleet.nodes[..running].iter().for_each(|node| node.clock.wake(span));
        if meets_ntp {
            self.meet_ntp();
        }
        self.fleet.start(SITE);
        let step = self.site_time().since(before);
        for value in &mut self.values {
            // It starts from its last write, so the time since then is lost too.
            value.latest_end = Timestamp::MAX;
            let left = value.true_end.since(now);
            let is_ended = left > 60 * SECOND + SLACK && left + SLACK < step;
            value.is_excused |= step > span + SLACK && !is_ended;
        }
    }

    async fn judge(&mut self) {
        // The sweep reports a value within a second.
        self.fleet.pass(SLACK).await;
        let (truth, is_connected) = (self.truth(), self.cut.is_none());
        let store = self.fleet.store(SITE).expect("it is up");
        let reports = store.reports().page_now(&Prefix::all(), None, usize::MAX, usize::MAX);
        let reports = reports.expect("the disk is good").items;
        for value in &mut self.values {
            let is_live_on = |slot| {
                let found = self.fleet.store(slot).expect("it is up").head(&value.key);
                found.expect("the disk is good").is_some()
            };
            let is_live = is_live_on(SITE);
            let is_missed = !is_live || (is_connected && !is_live_on(0));
            let is_reported = reports.iter().any(|it| it.key == value.key);
            let fault = if is_missed && truth.plus(SLACK) < value.true_end {
                (!is_reported && !value.is_excused).then_some("has ended early, unreported")
            } else if is_live && value.has_expired {
                Some("is back")
            } else {
                (is_live && truth.minus(SLACK) > value.latest_end).then_some("has outlived its TTL")
            };
            if let Some(fault) = fault {
                self.fleet.audit.violated(Some(&value.key), &format!("{} {fault}", value.key));
            }
            value.has_expired |= !is_live && truth.minus(60 * SECOND) > value.true_end;
        }
    }

    async fn reports(&self) -> u64 {
        self.fleet.store(SITE).expect("it is up").reports().count().await
    }
}

pub fn play(seed: u64) {
    in_virtual_time(seed, async {
        let rng = &mut StdRng::seed_from_u64(seed);
        let skew_us =
            *pick(rng, &[0, 0, 20_000_000, -20_000_000, 2 * HOUR_US, -14 * HOUR_US, -EPOCH_US]);
        let mut shop = Shop::open(2, skew_us, rng.random()).await;
        for _ in 0..20 {
            let span = *pick(rng, &[10 * SECOND, 40 * SECOND, 600 * SECOND, 14 * HOUR]);
            let step = rng.random_range(0..10);
            shop.fleet.report(format!("step {step} with {span:?}"));
            match step {
                0..4 => {
                    shop.write(*pick(rng, &[5 * SECOND, 15 * SECOND, 300 * SECOND, 12 * HOUR]))
                        .await
                }
                4 => shop.sleep(span).await,
                5 | 6 => shop.lose_power(span, rng.random_bool(0.3)).await,
                7 => shop.meet_ntp(),
                _ => shop.connect().await,
            }
            shop.judge().await;
        }
    });
}

#[test]
#[ignore = "slow"]
fn values_get_their_lifetime_or_a_report() {
    crate::many::play_seeds(6, play);
}

#[test]
fn a_board_that_is_hours_behind_keeps_its_values_or_reports_them() {
    for (restarts, meets_ntp, reports) in [(false, false, 0), (true, false, 1), (true, true, 1)] {
        in_virtual_time(1, async {
            let mut shop = Shop::open(2, 0, false).await;
            shop.lose_power(14 * HOUR, false).await;
            shop.write(12 * HOUR).await;
            if restarts {
                shop.lose_power(SECOND, meets_ntp).await;
            }
            shop.connect().await;
            shop.judge().await;
            assert_eq!(shop.reports().await, reports);
        });
    }
}

#[test]
fn a_fast_machine_ends_no_value_early() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, 2 * HOUR_US, true).await;
        shop.write(HOUR).await;
        shop.disconnect().await;
        shop.fleet.nodes[SITE].clock.step(2 * HOUR_US);
        shop.fleet.pass(SLACK).await;
        shop.lose_power(SECOND, false).await;
        assert!(shop.site_time().distance(shop.truth()) < SLACK);

        // This lifetime is moved back once, and must not be again when it is restamped.
        shop.fleet.nodes[SITE].clock.step(5 * HOUR_US);
        shop.fleet.pass(SLACK).await;
        shop.write(HOUR).await;
        shop.fleet.nodes[SITE].clock.step(-5 * HOUR_US);
        shop.fleet.pass(SLACK).await;
        shop.lose_power(SECOND, false).await;
        shop.connect().await;
        let office = shop.fleet.store(0).expect("it is up");
        assert!(shop.values.iter().all(|it| office.head(&it.key).expect("a good disk").is_some()));
    });
}

#[test]
fn a_site_that_is_a_little_slow_follows_its_hub() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, -20_000_000, true).await;
        shop.write(15 * SECOND).await;
        shop.judge().await;
        assert!(shop.site_time().distance(shop.truth()) < SECOND / 10);
    });
}

#[test]
fn time_passes_in_1970_and_during_sleep() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, -EPOCH_US, false).await;
        shop.lose_power(HOUR, false).await;
        shop.write(5 * SECOND).await;
        shop.write(HOUR).await;
        shop.fleet.pass(10 * SECOND).await;
        shop.judge().await;
        shop.sleep(2 * HOUR).await;
        shop.judge().await;
        shop.connect().await;
        shop.judge().await;
        assert_eq!(shop.reports().await, 0);
    });
}

#[test]
fn a_sole_members_jump_moves_only_sites_without_a_clock_and_only_if_it_lasts() {
    let cases = [(0, 600, false), (-EPOCH_US, 12, false), (-EPOCH_US, 180, true)];
    for by_us in [YEAR_US, -48 * HOUR_US] {
        for (skew_us, lasting, follows) in cases {
            in_virtual_time(1, async {
                let mut shop = Shop::open(1, skew_us, true).await;
                let before = shop.truth();
                shop.fleet.nodes[0].clock.step(by_us);
                shop.fleet.pass(lasting * SECOND).await;
                assert_eq!(shop.site_time().distance(before) > DAY, follows, "{by_us} {lasting}");
                if !follows {
                    shop.fleet.nodes[0].clock.step(-by_us);
                    shop.connect().await;
                    assert_eq!(shop.fleet.store(0).expect("it is up").clocks().high_ahead(), None);
                }
            });
        }
    }
}
