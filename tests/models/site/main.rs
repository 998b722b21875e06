//! Plays the rules for sites on random schedules, and judges what is left after healing.
//!
//! The model shares no code with kvs, and plays far more schedules in a minute than the
//! simulator. Each [`Rule`] can be dropped, to show that it is needed. Change a rule here first.
//!
//! There are three members, two sites and three keys. A site's session runs message by message.
//! Pushes and acknowledgements are lost or late, and sites restart and change their hub and scope.
//! Sessions between members are atomic. Lifetimes, wrong clocks, large values and limits are left
//! to the simulator.
//!
//! - `KVS_SIM_SEEDS` (5000): the number of schedules in each [`Setting`] that must pass
//! - `KVS_SIM_FIRST` (0): the seed of the first

mod judge;
mod schedule;
mod world;

use world::World;

/// A rule that is dropped must cause a fault within this many schedules.
const SEARCH_MAX: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A hub takes a record only for a key that the site may write.
    Scope,
    /// A hub believes only the dots of the site's own actors.
    Actor,
    /// A record that the hub names goes only if the key still has that dot.
    Named,
    /// A site drops no tombstone by itself.
    Keep,
    /// A hub that is caught up takes away the foreign records that it has never seen.
    Mirror,
    /// A site claims its dots only after a whole session.
    Whole,
    /// A session is not whole if a record stayed that the hub has not seen.
    Stayed,
    /// A site never claims the dots that it drew before a change of scope.
    Forget,
    /// A site reports a write of its own that loses.
    Report,
}

/// What happens in a schedule, besides writes, cuts and restarts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Setting {
    /// The first site's scope changes, and the members learn that at different times. This also
    /// happens in the other settings.
    #[default]
    Scopes,
    /// The second site sends whatever it likes. Only the keys that it may not write are judged.
    Thief,
    /// All members go back to a backup. Only the equality of the copies is judged.
    Restore,
    /// Members stay apart, no hub is caught up and nothing is deleted, so no key may vanish.
    Behind,
    /// Members stay apart for longer than a tombstone is kept, so a replaced value may come back.
    Apart,
    /// The first site goes back to a copy of its disk. It may lose writes that no hub has, and a
    /// replaced value may come back.
    SetBack,
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a whole number"))
}

/// Plays the script and then the `seeds`, and describes the first fault.
fn find_fault(
    setting: Setting,
    dropped: Option<Rule>,
    mut seeds: impl Iterator<Item = u64>,
) -> Option<String> {
    if let Err(fault) = schedule::visit_a_stale_hub(World::new(Setting::Behind, dropped)) {
        return Some(format!("{fault} after a visit to a stale hub"));
    }
    seeds.find_map(|seed| {
        let fault = schedule::play(World::new(setting, dropped), seed).err()?;
        Some(format!("{fault} with {setting:?} and seed {seed}"))
    })
}

#[test]
fn the_rules_keep_the_promises() {
    use Setting::{Apart, Behind, Restore, Scopes, SetBack, Thief};
    let first = number("KVS_SIM_FIRST").unwrap_or_default();
    let runs = number("KVS_SIM_SEEDS").unwrap_or(5000);
    for setting in [Scopes, Thief, Restore, Behind, Apart, SetBack] {
        assert_eq!(find_fault(setting, None, first..first + runs), None);
        println!("{setting:?}: {runs} schedules from {first}");
    }
}

#[test]
fn every_rule_is_needed() {
    for (rule, setting) in [
        (Rule::Scope, Setting::Thief),
        (Rule::Actor, Setting::Thief),
        (Rule::Named, Setting::Scopes),
        (Rule::Keep, Setting::Scopes),
        (Rule::Mirror, Setting::Restore),
        (Rule::Whole, Setting::Scopes),
        (Rule::Stayed, Setting::Behind),
        (Rule::Forget, Setting::Scopes),
        (Rule::Report, Setting::Scopes),
    ] {
        let fault = find_fault(setting, Some(rule), 0..SEARCH_MAX);
        let fault = fault.unwrap_or_else(|| panic!("nothing goes wrong without {rule:?}"));
        println!("without {rule:?}: {fault}");
    }
}
