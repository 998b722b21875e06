//! While the members' clocks are right, a site's value lives for its TTL, or its loss is reported.
//!
//! The site may have no clock battery, and it sleeps, is paused, loses power and meets NTP. Hours go
//! by in one step of every clock that would have run, so the members seem to sleep too.
//!
//! Tokens expire by the site's time, so the tests of that time cover them.

use std::time::Duration;

use kvs_core::model::{ContentType, Key, Timestamp};
use kvs_exemptions::{Exemption, judge};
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
    /// Whether the site has been off or paused since, and so may have missed some time.
    has_missed_time: bool,
    /// Whether it has been seen to expire in due time.
    has_expired: bool,
    /// The promises allow an early end if the machine's clock was set while the site was stopped.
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
            has_missed_time: false,
            has_expired: false,
            is_excused: false,
        });
    }

    async fn sleep(&mut self, span: Duration) {
        self.disconnect().await;
        self.fleet.nodes.iter().for_each(|node| node.clock.wake(span));
    }

    /// Pauses the site's virtual machine. None of its clocks counts this time.
    fn pause(&mut self, span: Duration) {
        self.fleet.nodes[..SITE].iter().for_each(|node| node.clock.wake(span));
        self.values.iter_mut().for_each(|value| value.has_missed_time = true);
    }

    /// Restarts the site offline, and steps its machine's clock while it is stopped.
    async fn boot_with_step(&mut self, by_us: i64) {
        self.disconnect().await;
        self.fleet.kill(SITE);
        self.fleet.nodes[SITE].clock.step(by_us);
        self.fleet.start(SITE);
        self.fleet.pass(SLACK).await;
    }

    fn has_right_time(&self) -> bool {
        self.site_time().distance(self.truth()) < SLACK
    }

    /// Which of the values the node in `slot` serves.
    fn live_on(&self, slot: usize) -> Vec<bool> {
        let store = self.fleet.store(slot).expect("it is up");
        self.values
            .iter()
            .map(|it| store.head_now(&it.key).expect("a good disk").is_some())
            .collect()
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
            value.has_missed_time = true;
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
        let reports = store.reports().own_now().items;
        for value in &mut self.values {
            let is_live_on = |slot| {
                let found = self.fleet.store(slot).expect("it is up").head_now(&value.key);
                found.expect("the disk is good").is_some()
            };
            let is_live = is_live_on(SITE);
            let is_missed = !is_live || (is_connected && !is_live_on(0));
            let is_reported = reports.iter().any(|it| it.key == value.key);
            let is_early = is_missed && truth.plus(SLACK) < value.true_end && !is_reported;
            let is_late = is_live && truth.minus(SLACK) > value.true_end;
            let may_be_early = [(Exemption::SetWhileStopped, value.is_excused)];
            let may_be_late = [(Exemption::SwitchedOff, value.has_missed_time)];
            let verdict = judge("a value has ended early, unreported", !is_early, may_be_early)
                .and(judge("a value is back", !(is_live && value.has_expired), []))
                .and(judge("a value has outlived its TTL", !is_late, may_be_late));
            if let Err(fault) = verdict {
                self.fleet.audit.violated(Some(&value.key), &format!("{fault}: {}", value.key));
            }
            value.has_expired |= !is_live && truth.minus(60 * SECOND) > value.true_end;
        }
    }

    async fn reports(&self) -> u64 {
        self.fleet.store(SITE).expect("it is up").reports().own_now().items.len() as u64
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
            let step = rng.random_range(0..11);
            shop.fleet.report(format!("step {step} with {span:?}"));
            match step {
                0..4 => {
                    shop.write(*pick(rng, &[5 * SECOND, 15 * SECOND, 300 * SECOND, 12 * HOUR]))
                        .await
                }
                4 => shop.sleep(span).await,
                5 | 6 => shop.lose_power(span, rng.random_bool(0.3)).await,
                7 => shop.meet_ntp(),
                // A site would take the correction of a fast machine for a shorter pause.
                8 if skew_us <= 0 => {
                    shop.disconnect().await;
                    shop.pause(span);
                    shop.meet_ntp();
                }
                _ => shop.connect().await,
            }
            shop.judge().await;
        }
    });
}

#[test]
#[ignore = "slow"]
fn values_get_their_lifetime_or_a_report() {
    crate::many::play_seeds(0..6, play);
}

#[test]
fn a_board_that_is_hours_behind_keeps_its_values_or_reports_them() {
    for (restarts, meets_ntp, reports) in [(false, false, 0), (true, false, 1), (true, true, 1)] {
        in_virtual_time(1, async {
            let mut shop = Shop::open(2, 0, false).await;
            // These idle hours must not look like a stop during which the clock has run.
            shop.sleep(2 * HOUR).await;
            shop.fleet.pass(SLACK).await;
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
        // The hub refutes this step, so the site never follows it.
        shop.fleet.nodes[SITE].clock.step(2 * HOUR_US);
        for _ in 0..200 {
            shop.fleet.pass(SECOND / 100).await;
            assert!(shop.has_right_time());
        }
        shop.lose_power(SECOND, false).await;
        assert!(shop.has_right_time());

        // This lifetime is moved back once, and must not be again when it is restamped.
        shop.fleet.nodes[SITE].clock.step(5 * HOUR_US);
        shop.fleet.pass(SLACK).await;
        shop.write(HOUR).await;
        shop.fleet.nodes[SITE].clock.step(-5 * HOUR_US);
        shop.fleet.pass(SLACK).await;
        shop.lose_power(SECOND, false).await;
        shop.connect().await;
        assert_eq!(shop.live_on(0), [true, true]);
    });
}

#[test]
fn a_resumed_machine_keeps_its_values_if_its_clock_is_corrected_and_else_reports_them() {
    for (meets_ntp, was_connected) in [(true, false), (true, true), (false, false)] {
        in_virtual_time(1, async {
            let mut shop = Shop::open(2, 0, true).await;
            if !was_connected {
                shop.disconnect().await;
            }
            shop.pause(14 * HOUR);
            if meets_ntp {
                shop.meet_ntp();
            }
            shop.disconnect().await;
            shop.fleet.pass(SLACK).await;
            for _ in 0..20 {
                shop.write(12 * HOUR).await;
            }
            shop.lose_power(SECOND, false).await;
            shop.connect().await;
            shop.judge().await;
            assert_eq!(shop.live_on(0), [meets_ntp; 20]);
            assert_eq!(shop.reports().await, if meets_ntp { 0 } else { 20 });
        });
    }
}

#[test]
fn a_resumed_machine_that_stops_before_it_misses_its_hub_reports_its_values() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, 0, true).await;
        shop.cut = Some(shop.fleet.cut(&[SITE], &[0, 1]));
        shop.pause(14 * HOUR);
        shop.meet_ntp();
        shop.write(12 * HOUR).await;
        shop.lose_power(SECOND, false).await;
        shop.judge().await;
        assert_eq!(shop.reports().await, 1);
    });
}

#[test]
fn a_wrong_step_of_an_offline_machine_loses_no_value() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, 0, true).await;
        shop.write(HOUR).await;
        shop.fleet.pass(SLACK).await;
        shop.disconnect().await;
        shop.write(HOUR).await;
        shop.fleet.nodes[SITE].clock.step(2 * HOUR_US);
        shop.fleet.pass(SLACK).await;
        shop.write(HOUR).await;
        shop.lose_power(SECOND, false).await;
        shop.connect().await;
        shop.judge().await;
        assert_eq!([shop.live_on(0), shop.live_on(SITE)], [[true; 3]; 2]);
        assert_eq!(shop.reports().await, 0);
    });
}

#[test]
fn a_boot_in_the_future_is_taken_back_without_a_hub() {
    for by_us in [20 * 24 * HOUR_US, 2 * HOUR_US, YEAR_US] {
        for is_running in [false, true] {
            in_virtual_time(1, async {
                let mut shop = Shop::open(2, 0, true).await;
                shop.write(HOUR).await;
                shop.boot_with_step(by_us).await;
                for ttl in [SECOND, 30 * SECOND, HOUR] {
                    shop.write(ttl).await;
                }
                shop.boot_with_step(0).await;
                if is_running {
                    shop.meet_ntp();
                    shop.fleet.pass(SLACK).await;
                } else {
                    shop.boot_with_step(-by_us).await;
                }
                assert!(shop.has_right_time(), "{by_us} {is_running}");
                assert_eq!(shop.live_on(SITE), [true, false, true, true]);
                shop.fleet.pass(30 * SECOND).await;
                shop.boot_with_step(0).await;
                assert!(shop.has_right_time());
                shop.connect().await;
                assert_eq!(shop.live_on(0), [true, false, false, true]);
                assert_eq!(shop.reports().await, 0);
            });
        }
    }
}

#[test]
fn a_machine_takes_back_neither_counted_time_nor_what_a_board_loses() {
    for (stopped, counted, lost_hours) in [(SECOND, 14 * HOUR, 10), (14 * HOUR, SECOND, 2)] {
        in_virtual_time(1, async {
            let mut shop = Shop::open(2, 0, true).await;
            shop.lose_power(stopped, false).await;
            shop.sleep(counted).await;
            shop.write(HOUR).await;
            shop.boot_with_step(-lost_hours * HOUR_US).await;
            assert!(shop.has_right_time(), "{lost_hours}");
        });
    }
}

#[test]
fn a_fast_machine_that_is_corrected_offline_is_believed() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, 2 * HOUR_US, true).await;
        shop.lose_power(14 * HOUR, false).await;
        shop.meet_ntp();
        shop.fleet.pass(SLACK).await;
        shop.lose_power(HOUR, false).await;
        assert!(shop.has_right_time());
    });
}

#[test]
fn values_that_expire_while_a_van_is_parked_are_not_reported() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, 0, true).await;
        // A short stop looks like a night without a battery, so it casts doubt on all later values.
        for (stop, reports) in [(14 * HOUR, 0), (600 * SECOND, 0), (SECOND, 1), (HOUR, 2)] {
            shop.lose_power(stop, false).await;
            shop.write(12 * HOUR).await;
            shop.lose_power(14 * HOUR, false).await;
            shop.judge().await;
            assert_eq!(shop.reports().await, reports, "{stop:?}");
        }
        shop.connect().await;
        assert_eq!(shop.reports().await, 2);
    });
}

#[test]
fn a_board_that_stays_on_while_its_site_is_stopped_has_no_battery_for_that() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, 0, false).await;
        shop.lose_power(14 * HOUR, false).await;
        shop.fleet.pass(SLACK).await;
        // Its clock runs during this stop.
        shop.has_battery = true;
        shop.lose_power(3 * HOUR, false).await;
        shop.write(12 * HOUR).await;
        shop.lose_power(SECOND, true).await;
        shop.judge().await;
        assert_eq!(shop.reports().await, 1);
    });
}

#[test]
fn a_slow_clock_is_not_trusted_for_having_a_battery() {
    in_virtual_time(1, async {
        let mut shop = Shop::open(2, -14 * HOUR_US, true).await;
        shop.lose_power(20 * HOUR, false).await;
        shop.write(12 * HOUR).await;
        shop.lose_power(SECOND, true).await;
        shop.judge().await;
        assert_eq!(shop.reports().await, 1);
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
                    assert_eq!(
                        shop.fleet.store(0).expect("it is up").clocks().high_water_lead(),
                        None
                    );
                }
            });
        }
    }
}
