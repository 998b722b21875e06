//! Plays the rules of contexts and clocks on random schedules, and judges what is left after healing.
//!
//! The model shares no code with kvs, and plays far more schedules in a minute than the
//! simulator. Each [`Rule`] can be dropped, to show that it is needed. Change a rule here first.
//! `store::tests::rules` plays similar schedules on the real store.
//!
//! There are three members and two keys. Sessions run message by message, overlap and are cut.
//! Pushes are lost, late, repeated and passed on, and some only offer their value. Nodes restart, and
//! drop tombstones at any time. Outnumbered clocks, corrected lifetimes, resumed snapshots and limits
//! are left to the store's tests.
//!
//! - `KVS_SIM_SEEDS` (5000): the number of schedules in each [`Setting`] that must pass
//! - `KVS_SIM_FIRST` (0): the seed of the first

mod clocks;
mod judge;
mod schedule;
mod world;

use kvs_exemptions::Tally;

use world::World;

/// A rule that is dropped must cause a fault within this many schedules.
const SEARCH_MAX: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// The dot of a record that is replaced or removed enters the context.
    Remember,
    /// A node does not take a record that it has seen and discarded.
    Ignore,
    /// It removes a record that its peer has seen and discarded.
    ObservedRemove,
    /// A push names the dot that its write replaced.
    Replaced,
    /// An offered write counts as seen only once the node has it or a greater version, even if the
    /// sender has no record any more.
    Offer,
    /// A session uses the contexts as they were before it read any record.
    CopyFirst,
    /// It ends by uniting them.
    Unite,
    /// It does so only if it has compared every key.
    Complete,
    /// A node reports a write of its own that loses.
    Report,

    /// A write is timestamped after the high-water mark.
    High,
    /// Nodes exchange data only while their clocks agree.
    Agree,
    /// A write is not sent until a peer has confirmed the clock.
    Withhold,
    /// An unsent write that lies in the future is backdated.
    Restamp,
    /// So is one whose timestamp has passed by now, if the clock's error is known.
    KnownError,
    /// If the error is unknown, the write gets the earliest timestamp that it can have.
    Earliest,
    /// An expired value is dropped only by a time that has lasted.
    Probation,
    /// A time lasts only while a peer confirms it.
    Confirmed,

    /// A node that has lost a record forgets its context.
    Forget,
}

/// What happens in a schedule, besides writes, cuts and restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setting {
    /// All clocks are a little off, as they also are in the other settings.
    Plain,
    /// The first node's clock is far off, for any length of time.
    OneClock,
    /// Any clocks are far off, even together, but for less than a probation period in all.
    ManyClocks,
    /// Disks lose records or go back to a backup. A replaced value may then come back, and reports
    /// may be lost.
    Disks,
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a whole number"))
}

/// Plays the `seeds`, and describes the first fault.
fn find_fault(
    setting: Setting,
    dropped: Option<Rule>,
    mut seeds: impl Iterator<Item = u64>,
) -> Option<String> {
    seeds.find_map(|seed| {
        let fault = schedule::play(World::new(setting, dropped), seed).err()?;
        Some(format!("{fault} with {setting:?} and seed {seed}"))
    })
}

#[test]
fn the_rules_keep_the_promises() {
    let first = number("KVS_SIM_FIRST").unwrap_or_default();
    let runs = number("KVS_SIM_SEEDS").unwrap_or(5000);
    for setting in [Setting::Plain, Setting::OneClock, Setting::ManyClocks, Setting::Disks] {
        assert_eq!(find_fault(setting, None, first..first + runs), None);
        println!("{setting:?}: {runs} schedules from {first}");
    }
    Tally::take().report();
}

#[test]
fn every_rule_is_needed() {
    let mut needless = Vec::new();
    for (rule, setting) in [
        (Rule::Remember, Setting::Plain),
        (Rule::Ignore, Setting::Plain),
        (Rule::ObservedRemove, Setting::Plain),
        (Rule::Replaced, Setting::Plain),
        (Rule::Offer, Setting::Disks),
        (Rule::CopyFirst, Setting::Plain),
        (Rule::Unite, Setting::Plain),
        (Rule::Complete, Setting::Plain),
        (Rule::Report, Setting::Plain),
        (Rule::High, Setting::OneClock),
        (Rule::Agree, Setting::OneClock),
        (Rule::Withhold, Setting::OneClock),
        (Rule::Restamp, Setting::OneClock),
        (Rule::KnownError, Setting::OneClock),
        (Rule::Earliest, Setting::OneClock),
        (Rule::Probation, Setting::ManyClocks),
        (Rule::Confirmed, Setting::OneClock),
        (Rule::Forget, Setting::Disks),
    ] {
        match find_fault(setting, Some(rule), 0..SEARCH_MAX) {
            Some(fault) => println!("without {rule:?}: {fault}"),
            None => needless.push(rule),
        }
    }
    assert!(needless.is_empty(), "nothing goes wrong without {needless:?}");
}
