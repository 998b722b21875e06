//! Plays the rules for a site's time on random schedules, and judges each value's lifetime.
//!
//! There is one site, and the members' clocks are right. The machine may have no clock battery, and
//! it sleeps, loses power and meets NTP. In some schedules it is also paused, as a virtual machine
//! is, or its clock is set 20 days ahead. Times are in seconds, and a contact with a hub takes none.
//! All that concerns timestamps is left to the model of contexts.
//!
//! - `KVS_SIM_SEEDS` (20000): the number of schedules that must pass
//! - `KVS_SIM_FIRST` (0): the seed of the first

use kvs_exemptions::{Exemption, Tally, judge};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// `sync.clock_drift_max`.
const DRIFT: i64 = 60;
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
/// An idle site saves its time this often.
const SAVE_EVERY: i64 = 120;
/// A clock without a battery seems to gain up to this much across a stop.
const REBOOT_MAX: i64 = 300;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A site starts no earlier than the last time that it knew.
    Known,
    /// It allows for how far its machine was ahead of its last hub.
    Ahead,
    /// That allowance shrinks when the machine's clock is set back.
    Shrink,
    /// Sleep counts as time that has passed.
    Sleep,
    /// It follows its hub, however small the difference.
    Follow,
    /// Offline, it follows its machine, even if this process has met a hub.
    Machine,
    /// The machine can take back time that the site has only from the machine.
    TakeBack,
    /// It cannot take back a hub's time, or what the site has counted since.
    Certain,
    /// It cannot take back as little as a board without a battery loses.
    Loss,
    /// A correction moves the end of a value that this process has written, if no hub can have it.
    Keep,
    /// A small correction does that for an earlier process's value too.
    Small,
    /// So does one that goes back to before the value was written.
    Future,
    /// After a large step forward, any other unsent value is reported.
    Report,
    /// So is an unchecked one that a start has ended.
    Start,
    /// A lifetime that was set by a hub's time is not unchecked.
    Checked,
    /// Nor is one that was set by a clock that has advanced across the last stop.
    Advanced,
    /// That counts only if the clock agreed with the last hub's.
    Agreed,
    /// An idle site saves its time, so that idle hours do not look like a stop.
    Save,
    /// Once a site has run with an unchecked time, only a correction ends the doubt.
    Doubt,
}

type Verdict = Result<(), &'static str>;

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about a value")]
struct Value {
    /// By the site's time.
    set_at: i64,
    end: i64,
    is_sent: bool,
    /// The site seemed connected when it wrote this, so a hub may have it and its end is final.
    is_confirmed: bool,
    is_fresh: bool,
    is_unchecked: bool,
    is_reported: bool,
    // The rest is for the judge.
    true_end: i64,
    /// How much of its lifetime is left, counting only while a process of the site runs or sleeps.
    left: i64,
    /// It was written after a short stop, before any contact with a hub.
    follows_short_stop: bool,
    /// It was written by a time that was wrong, although nothing showed that.
    is_misdated_unseen: bool,
    has_expired: bool,
    exemption: Option<Exemption>,
    /// A start has taken more than the downtime from it, which a site cannot tell. Or it was
    /// misdated, and a step that is too small for a report has shortened it.
    is_cut_unseen: bool,
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts about a site")]
struct World {
    dropped: Option<Rule>,
    has_battery: bool,
    truth: i64,
    machine: i64,
    /// The site's time.
    now: i64,
    /// The time of the hub or else of the previous process, plus what has passed in this one.
    known: i64,
    /// The time of the last hub, plus what has passed in all processes.
    certain: i64,
    /// How long ago the time was saved, and what that was at the last stop.
    unsaved: i64,
    unsaved_at_stop: i64,
    has_met_hub: bool,
    ahead: i64,
    was_right: bool,
    /// Some process has had an unchecked time since the last correction that was checked.
    is_in_doubt: bool,
    values: Vec<Value>,
    // The rest is for the judge.
    /// There has been a short stop since the last contact with a hub.
    had_short_stop: bool,
    /// How far the machine was ahead of the last hub, until NTP visibly corrects that.
    error_at_hub: i64,
    was_ever_wrong: bool,
    /// The machine has been paused or set wrong since the last contact with a hub.
    is_disturbed: bool,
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
        self.known += counted;
        self.certain += counted;
        self.unsaved += counted;
        if self.obeys(Rule::Save) {
            self.unsaved %= SAVE_EVERY;
        }
        self.values.iter_mut().for_each(|value| value.left -= span);
    }

    /// None of the machine's clocks counts this time.
    fn pause(&mut self, span: i64) {
        self.truth += span;
        self.is_disturbed = true;
    }

    fn is_checked(&self) -> bool {
        let has_advanced = self.now - self.known + self.unsaved_at_stop > REBOOT_MAX
            && (self.was_right || !self.obeys(Rule::Agreed));
        (self.has_met_hub && self.obeys(Rule::Checked))
            || (has_advanced && self.obeys(Rule::Advanced))
    }

    fn write(&mut self, ttl: i64, seems_connected: bool) {
        self.unsaved = 0;
        self.values.push(Value {
            set_at: self.now,
            end: self.now + ttl,
            is_confirmed: seems_connected && self.has_met_hub && self.now - self.known <= DRIFT,
            is_fresh: true,
            is_unchecked: self.is_in_doubt || !self.is_checked(),
            true_end: self.truth + ttl,
            left: ttl,
            follows_short_stop: self.had_short_stop,
            is_misdated_unseen: self.is_disturbed && self.now != self.truth,
            ..Value::default()
        });
    }

    /// The site is stopped for `span`, with or without its machine. The machine's clock may be set,
    /// with some `error`, before the site starts again.
    fn restart(&mut self, span: i64, has_power: bool, error: Option<i64>) {
        self.truth += span;
        match error {
            Some(error) => self.set_machine(error),
            None if self.has_battery || has_power => self.machine += span,
            None => self.machine -= self.machine % HOUR,
        }
        let before = self.now;
        self.known = if self.obeys(Rule::Known) { before } else { 0 };
        (self.now, self.has_met_hub) = (self.known.max(self.machine - self.ahead), false);
        self.had_short_stop |= span <= REBOOT_MAX;
        self.unsaved_at_stop = std::mem::take(&mut self.unsaved);
        let (reports, excess) = (self.obeys(Rule::Start), self.now - before - span);
        for value in &mut self.values {
            value.is_fresh = false;
            let is_ended = value.end > before + DRIFT && value.end <= self.now;
            value.is_reported |= value.is_unchecked && is_ended && reports;
            let looks_parked = value.is_misdated_unseen || self.now > self.truth || excess <= DRIFT;
            value.is_cut_unseen |= !value.is_sent && excess > 0 && (!is_ended || looks_parked);
        }
        self.follow_machine();
    }

    fn correct(&mut self, to: i64) {
        let (from, step) = (self.now, to - self.now);
        let [keeps, keeps_small, keeps_future, reports] =
            [Rule::Keep, Rule::Small, Rule::Future, Rule::Report].map(|it| self.obeys(it));
        self.now = to;
        let ends_doubt = self.has_met_hub || step != 0 || !self.obeys(Rule::Doubt);
        self.is_in_doubt = !self.is_checked() || (self.is_in_doubt && !ends_doubt);
        let is_checked = !self.is_in_doubt;
        for value in self.values.iter_mut().filter(|it| !it.is_sent) {
            value.is_unchecked &= !is_checked;
            if value.end <= from.min(to) {
                continue;
            }
            let is_known_error = (value.is_fresh && keeps)
                || (step.abs() <= DRIFT && keeps_small)
                || (step < 0 && value.set_at > to + DRIFT && keeps_future);
            if is_known_error && !value.is_confirmed {
                value.set_at += step;
                value.end += step;
                value.is_unchecked |= step < 0 && !is_checked;
                continue;
            }
            value.is_reported |= step > DRIFT && reports;
            value.is_cut_unseen |= value.is_misdated_unseen && (1..=DRIFT).contains(&step);
            if step < -DRIFT && value.set_at <= to + DRIFT && value.end > value.true_end + DRIFT {
                value.exemption = Some(Exemption::SetBack);
                (value.left, value.has_expired) = (value.left - step, false);
            }
        }
    }

    fn set_machine(&mut self, error: i64) {
        self.machine = self.truth + error;
        self.is_disturbed |= error != 0 || self.error_at_hub > DRIFT;
    }

    /// NTP, or a person, sets the clock while the site runs.
    fn step_machine(&mut self, error: i64) {
        self.set_machine(error);
        if error == 0 && self.now == self.truth {
            self.error_at_hub = 0;
        }
        if self.has_met_hub && !self.obeys(Rule::Machine) {
            self.ahead = (self.machine - self.now).max(0);
        }
        self.follow_machine();
    }

    fn follow_machine(&mut self) {
        if self.obeys(Rule::Shrink) {
            let reference = if self.machine + DRIFT >= self.now { self.now } else { self.certain };
            self.ahead = self.ahead.min(self.machine - reference).max(0);
        }
        let certain = if self.obeys(Rule::Certain) { self.certain } else { 0 };
        let loss_max = ((self.known - self.certain) / 2).clamp(HOUR, DAY);
        if self.obeys(Rule::TakeBack)
            && self.machine + DRIFT >= certain
            && self.known - self.machine > if self.obeys(Rule::Loss) { loss_max } else { 0 }
        {
            self.known = certain.max(self.machine - self.ahead);
        }
        let (from, to) = (self.now, self.known.max(self.machine - self.ahead));
        self.correct(to);
        let is_set_back = from - to > HOUR || from > self.truth + DRIFT;
        if is_set_back && self.certain <= to && to < self.truth {
            for value in &mut self.values {
                if std::mem::take(&mut value.has_expired) && value.end > to {
                    value.exemption = Some(Exemption::SetBack);
                }
                value.left += from.min(self.truth) - to;
            }
        }
    }

    fn meet_hub(&mut self) {
        (self.has_met_hub, self.had_short_stop) = (true, false);
        if self.obeys(Rule::Follow) || (self.truth - self.now).abs() > DRIFT / 2 {
            self.correct(self.truth);
        }
        (self.known, self.certain) = (self.now, self.now);
        (self.error_at_hub, self.is_disturbed) = (self.machine - self.truth, false);
        self.was_right = self.error_at_hub.abs() <= DRIFT;
        if self.obeys(Rule::Ahead) {
            self.ahead = self.error_at_hub.max(0);
        }
        for value in &mut self.values {
            (value.is_sent, value.is_unchecked) = (true, false);
        }
    }

    /// Tokens expire by the site's time, so this judges that time.
    fn judge_tokens(&self) -> Result<(), &'static str> {
        let is_machine_right = self.machine == self.truth;
        if is_machine_right && self.now > self.truth + DAY {
            return Err("a valid token is refused, although the machine's clock is right");
        }
        if is_machine_right && self.now < self.truth - self.error_at_hub.max(0) {
            return Err("an expired token is accepted, although the machine's clock is right");
        }
        if self.now < self.certain {
            return Err("a token is accepted that has certainly expired");
        }
        Ok(())
    }

    fn judge_values(&mut self) -> Result<(), &'static str> {
        self.was_ever_wrong |= self.machine != self.truth;
        for value in &mut self.values {
            let is_live = value.end > self.now;
            let is_live_in_office = !value.is_sent || value.end > self.truth;
            if !(is_live && is_live_in_office) && self.truth < value.true_end && !value.is_reported
            {
                value.exemption = Some(if value.is_cut_unseen {
                    Exemption::SetWhileStopped
                } else if self.is_disturbed && value.end > self.truth {
                    Exemption::SetAhead
                } else {
                    return Err("a value has ended early, unreported");
                });
            }
            if is_live && value.has_expired {
                return Err("an expired value is back");
            }
            value.has_expired |= !is_live
                && self.truth >= value.true_end + DRIFT
                && (self.now <= self.truth + DRIFT || value.left < -DRIFT);
            if is_live && value.left < -2 * DRIFT {
                return Err("a value has outlived its lifetime");
            }
            if value.is_reported && value.is_fresh && !value.is_confirmed {
                return Err("a value is reported, although the site could have kept it");
            }
            if value.is_reported && !self.was_ever_wrong {
                if !value.follows_short_stop {
                    return Err("a value is reported, although all clocks were right");
                }
                value.exemption = Some(Exemption::FalseReport);
            }
        }
        Ok(())
    }
}

fn play(dropped: Option<Rule>, seed: u64) -> Verdict {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut pick = |all: &[i64]| all[rng.random_range(0..all.len())];
    let (truth, error) = (1000 * HOUR + 1800, pick(&[0, 0, 20, -20, 2 * HOUR, -14 * HOUR]));
    let (has_battery, is_virtual) = (pick(&[0, 1]) == 1, pick(&[0, 0, 1]) == 1);
    let jump = pick(&[0, 0, 20 * DAY]);
    let machine = truth + error;
    let mut world =
        World { dropped, has_battery, truth, machine, now: machine, ..World::default() };
    // A site serves nothing before its first contact.
    world.meet_hub();
    world.was_ever_wrong = error != 0;
    for _ in 0..30 {
        let span = pick(&[1, 10, 40, 600, 5 * HOUR, 14 * HOUR]);
        let error = pick(&[0, 0, jump]);
        match pick(&[0, 0, 0, 1, 1, 2, 3, 3, 4, 5]) {
            0 => world.write(pick(&[5, 15, 300, 12 * HOUR]), pick(&[0, 1]) == 1),
            1 => world.pass(span, false),
            2 if is_virtual && span > DRIFT => world.pause(span),
            2 => world.pass(span, true),
            3 => {
                world.restart(span, pick(&[0, 0, 1]) == 1, (pick(&[0, 0, 1]) == 1).then_some(error))
            }
            4 => world.step_machine(error),
            _ => world.meet_hub(),
        }
        world.judge_values()?;
        world.judge_tokens()?;
    }
    for value in &world.values {
        judge(
            "a value has the wrong lifetime",
            value.exemption.is_none(),
            value.exemption.map(|it| (it, true)),
        )?;
    }
    Ok(())
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a whole number"))
}

#[test]
fn the_rules_keep_the_promise() {
    let first = number("KVS_SIM_FIRST").unwrap_or_default();
    let runs = number("KVS_SIM_SEEDS").unwrap_or(20_000);
    for seed in first..first + runs {
        assert_eq!(play(None, seed), Ok(()), "seed {seed}");
    }
    println!("{runs} schedules from {first}");
    Tally::take().report();
}

#[test]
fn every_rule_is_needed() {
    use Rule::*;

    let for_time = [Known, Ahead, Shrink, Sleep, Follow, Machine, TakeBack, Certain, Loss];
    let for_values = [Keep, Small, Future, Report, Start, Checked, Advanced, Agreed, Save, Doubt];
    for rule in for_time.into_iter().chain(for_values) {
        let fault = (0..100_000).find_map(|seed| Some((play(Some(rule), seed).err()?, seed)));
        let (fault, seed) = fault.unwrap_or_else(|| panic!("nothing goes wrong without {rule:?}"));
        println!("without {rule:?}: {fault} with seed {seed}");
    }
}
