//! Plays the rules for a site's time on random schedules, and judges each value's lifetime.
//!
//! There is one site, and the members' clocks are right. The machine may have no clock battery, and
//! it sleeps, loses power and meets NTP. Times are in seconds, and the link takes none. Clocks that
//! are far ahead are left to the model of contexts, and so is all that concerns timestamps.
//!
//! - `KVS_SIM_SEEDS` (20000): the number of schedules that must pass
//! - `KVS_SIM_FIRST` (0): the seed of the first

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// `sync.clock_drift_max`.
const DRIFT: i64 = 60;
const HOUR: i64 = 3600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A site starts no earlier than the last time that it knew.
    Known,
    /// It allows for how far its machine was ahead of its last hub.
    Ahead,
    /// Sleep counts as time that has passed.
    Sleep,
    /// It follows its hub, however small the difference.
    Follow,
    /// A correction moves the end of an unsent value that this process has written.
    Keep,
    /// A small correction does that for an earlier process's unchecked value too.
    Small,
    /// After a large one, such a value is reported instead.
    Report,
    /// So is one that a start has ended.
    Start,
    /// A lifetime that was set by a hub's time needs neither.
    Checked,
}

/// A fault, or else the documented exception that the schedule has met, if any.
type Verdict = Result<Option<&'static str>, &'static str>;

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about a value")]
struct Value {
    /// By the site's time.
    end: i64,
    is_sent: bool,
    is_fresh: bool,
    is_unchecked: bool,
    is_reported: bool,
    // The rest is for the judge.
    true_end: i64,
    /// How much of its lifetime is left, counting only while a process of the site exists.
    left: i64,
    had_hub_time: bool,
    has_expired: bool,
    /// A start has taken more than the downtime from it, which a site cannot tell.
    is_cut_unseen: bool,
}

#[derive(Default)]
struct World {
    dropped: Option<Rule>,
    has_battery: bool,
    truth: i64,
    machine: i64,
    /// The site's time.
    now: i64,
    /// The last time of the previous process, plus what has passed in this one.
    floor: i64,
    is_from_hub: bool,
    ahead: i64,
    values: Vec<Value>,
    exception: Option<&'static str>,
}

impl World {
    fn obeys(&self, rule: Rule) -> bool {
        self.dropped != Some(rule)
    }

    fn pass(&mut self, span: i64, is_asleep: bool) {
        let counted = if is_asleep && !self.obeys(Rule::Sleep) { 0 } else { span };
        self.truth += span;
        self.machine += span;
        self.now += counted;
        self.floor += counted;
        self.values.iter_mut().for_each(|value| value.left -= span);
    }

    fn write(&mut self, ttl: i64) {
        self.values.push(Value {
            end: self.now + ttl,
            is_fresh: true,
            is_unchecked: !self.is_from_hub || !self.obeys(Rule::Checked),
            true_end: self.truth + ttl,
            left: ttl,
            had_hub_time: self.is_from_hub,
            ..Value::default()
        });
    }

    /// The site is stopped for `span`. NTP may set the machine's clock before it starts again.
    fn restart(&mut self, span: i64, meets_ntp: bool) {
        self.truth += span;
        self.machine = match (meets_ntp, self.has_battery) {
            (true, _) => self.truth,
            (false, true) => self.machine + span,
            (false, false) => self.machine - self.machine % HOUR,
        };
        let known = self.now;
        self.floor = if self.obeys(Rule::Known) { known } else { 0 };
        (self.now, self.is_from_hub) = (self.floor.max(self.machine - self.ahead), false);
        let reports = self.obeys(Rule::Start);
        for value in &mut self.values {
            value.is_fresh = false;
            let is_ended = value.end > known + DRIFT && value.end <= self.now;
            value.is_reported |= value.is_unchecked && is_ended && reports;
            value.is_cut_unseen |= !value.had_hub_time && self.now - known > span && !is_ended;
        }
    }

    fn correct(&mut self, to: i64) {
        let (from, step) = (self.now, to - self.now);
        let [keeps, keeps_small, reports] =
            [Rule::Keep, Rule::Small, Rule::Report].map(|it| self.obeys(it));
        for value in self.values.iter_mut().filter(|it| !it.is_sent && it.end > from.min(to)) {
            let is_small = value.is_unchecked && step.abs() <= DRIFT;
            if if value.is_fresh { keeps } else { is_small && keeps_small } {
                value.end += step;
            } else {
                value.is_reported |= value.is_unchecked && step > DRIFT && reports;
            }
        }
        self.now = to;
    }

    fn meet_ntp(&mut self) {
        self.machine = self.truth;
        if !self.is_from_hub {
            self.correct(self.floor.max(self.machine - self.ahead));
        }
    }

    fn meet_hub(&mut self) {
        if self.obeys(Rule::Follow) || (self.truth - self.now).abs() > DRIFT / 2 {
            self.correct(self.truth);
        }
        self.is_from_hub = true;
        if self.obeys(Rule::Ahead) {
            self.ahead = (self.machine - self.truth).max(0);
        }
        for value in &mut self.values {
            (value.is_sent, value.is_unchecked) = (true, false);
        }
    }

    fn judge(&mut self) -> Result<(), &'static str> {
        for value in &mut self.values {
            let is_live = value.end > self.now;
            let is_live_in_office = !value.is_sent || value.end > self.truth;
            if !(is_live && is_live_in_office) && self.truth < value.true_end && !value.is_reported
            {
                if !value.is_cut_unseen {
                    return Err("a value has ended early, unreported");
                }
                self.exception = Some("the clock was set while the site was stopped");
            }
            if is_live && value.has_expired {
                return Err("an expired value is back");
            }
            value.has_expired |= !is_live && self.truth >= value.true_end + DRIFT;
            if is_live && value.left < -2 * DRIFT {
                return Err("a value has outlived its lifetime");
            }
            if value.is_reported && value.had_hub_time {
                return Err("a value is reported, although its lifetime was right");
            }
        }
        Ok(())
    }
}

fn play(dropped: Option<Rule>, seed: u64) -> Verdict {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut pick = |all: &[i64]| all[rng.random_range(0..all.len())];
    let (truth, error) = (1000 * HOUR + 1800, pick(&[0, 0, 20, -20, -14 * HOUR]));
    let has_battery = pick(&[0, 1]) == 1;
    let machine = truth + error;
    let mut world =
        World { dropped, has_battery, truth, machine, now: machine, ..World::default() };
    for _ in 0..30 {
        let span = pick(&[1, 10, 40, 600, 5 * HOUR, 14 * HOUR]);
        match pick(&[0, 0, 0, 1, 1, 2, 3, 3, 4, 5]) {
            0 => world.write(pick(&[5, 15, 300, 12 * HOUR])),
            1 => world.pass(span, false),
            2 => world.pass(span, true),
            3 => world.restart(span, pick(&[0, 0, 1]) == 1),
            4 => world.meet_ntp(),
            _ => world.meet_hub(),
        }
        world.judge()?;
    }
    Ok(world.exception)
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a whole number"))
}

#[test]
fn the_rules_keep_the_promise() {
    let first = number("KVS_SIM_FIRST").unwrap_or_default();
    let runs = number("KVS_SIM_SEEDS").unwrap_or(20_000);
    let mut exceptions = BTreeMap::<_, u64>::new();
    for seed in first..first + runs {
        match play(None, seed) {
            Ok(None) => {}
            Ok(Some(exception)) => *exceptions.entry(exception).or_default() += 1,
            Err(fault) => panic!("{fault} with seed {seed}"),
        }
    }
    println!("{runs} schedules from {first}, with the exceptions {exceptions:?}");
}

#[test]
fn every_rule_is_needed() {
    use Rule::*;

    for rule in [Known, Ahead, Sleep, Follow, Keep, Small, Report, Start, Checked] {
        let fault = (0..100_000).find_map(|seed| Some((play(Some(rule), seed).err()?, seed)));
        let (fault, seed) = fault.unwrap_or_else(|| panic!("nothing goes wrong without {rule:?}"));
        println!("without {rule:?}: {fault} with seed {seed}");
    }
}
