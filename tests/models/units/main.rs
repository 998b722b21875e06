//! Plays the rules that keep a transaction whole and a site's writes in order on random schedules,
//! and judges every step.
//!
//! The model shares no code with kvs, and plays far more schedules in a minute than the
//! simulator. Each [`Rule`] can be dropped, to show that it is needed. Change a rule here first.
//!
//! There are three members, two sites and four keys. Pushes are lost, late and passed on. Sessions
//! run key by key, in one direction, and are cut. Nodes crash, and sites change their hub, their
//! quota and the keys that they may write. Clocks, lifetimes, failing disks, floors, and units that
//! are stored in pieces are left out.
//!
//! - `KVS_SIM_SEEDS` (5000): the number of schedules in each [`Setting`] that must pass
//! - `KVS_SIM_FIRST` (0): the seed of the first

mod judge;
mod queue;
mod schedule;
mod session;
mod world;

use kvs_exemptions::{Exemption, Tally};

use world::World;

/// A rule that is dropped must cause a fault within this many schedules.
const SEARCH_MAX: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// A flagged record is pushed only with its whole unit, in the versions that were written.
    WholePush,
    /// A node passes a unit on only if it has stored all of it.
    Stored,
    /// It stores the flagged records of a push only if it can store all of the push.
    AllOrNothing,

    /// A session defers flagged records, and merges them in one commit.
    Defer,
    /// It defers removals too.
    DeferRemoval,
    /// Its last step fetches, from one snapshot, the keys that have changed since it began.
    Changes,
    /// They are sent if a flagged record was stored meanwhile, even one that is gone again.
    History,
    /// They come with the context of that snapshot.
    SameContext,
    /// The commit waits for the session's large values, flagged or not.
    AwaitValues,
    /// A hub takes none of a site's records in a session.
    QueueOnly,

    /// A site queues its acknowledged writes again for a hub that has not seen them.
    Resend,
    /// A hub passes a site's unit on only if it has neither such a write nor a gap.
    Relay,
    /// After a refusal, a hub takes no later unit until the site starts again from the front.
    Queue,
    /// The site then sends the whole queue as one unit, as later writes may make room.
    Widen,
    /// From the first overwritten write on, the queue is one unit.
    Rest,
    /// A unit covers an overwritten write only if it has the successor.
    Covers,
    /// A large write stays in the queue if it stands for a write there that is small or flagged.
    Inherit,
    /// So does a large transaction of which a write has been overwritten.
    Join,

    /// A tombstone is kept until every member has seen the earlier writes of its key.
    Hold,
}

/// The cases in which the promises do not hold.
const BOUNDARIES: [Exemption; 3] =
    [Exemption::ForbiddenWrite, Exemption::BeatenWrite, Exemption::LateOlderValue];

/// Who writes. Some faults need many writes of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setting {
    Members,
    OneSite,
    Everyone,
}

const SETTINGS: [Setting; 3] = [Setting::Members, Setting::OneSite, Setting::Everyone];

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a whole number"))
}

/// Plays the scripts, then the `seeds` in every setting, and describes the first fault.
fn find_fault(world: &World, seeds: impl Iterator<Item = u64>) -> Option<String> {
    for script in [schedule::resent_part, schedule::overwritten_meanwhile] {
        if let Err(fault) = script(world.clone()) {
            return Some(format!("{fault} in a script"));
        }
    }
    seeds.flat_map(|seed| SETTINGS.map(|setting| (setting, seed))).find_map(|(setting, seed)| {
        let fault = schedule::play(world.clone(), setting, seed).err()?;
        Some(format!("{fault} with {setting:?} and seed {seed}"))
    })
}

#[test]
fn the_rules_keep_the_promises() {
    let first = number("KVS_SIM_FIRST").unwrap_or_default();
    let runs = number("KVS_SIM_SEEDS").unwrap_or(5000);
    assert_eq!(find_fault(&World::default(), first..first + runs), None);
    println!("{SETTINGS:?}: {runs} schedules each from {first}");
    // A schedule uses a boundary if it fails without that. A sample is enough to count them.
    for (seed, setting) in (first..first + runs / 10).flat_map(|it| SETTINGS.map(|its| (it, its))) {
        let uses = BOUNDARIES.map(|boundary| {
            let world = World { denied: Some(boundary), ..World::default() };
            (boundary, schedule::play(world, setting, seed).is_err())
        });
        let holds = uses.iter().all(|(_, is_used)| !is_used);
        kvs_exemptions::judge("a schedule breaks a promise", holds, uses).expect("it was excused");
    }
    Tally::take().report();
}

#[test]
fn every_rule_is_needed() {
    let mut needless = Vec::new();
    for rule in [
        Rule::WholePush,
        Rule::Stored,
        Rule::AllOrNothing,
        Rule::Defer,
        Rule::DeferRemoval,
        Rule::Changes,
        Rule::History,
        Rule::SameContext,
        Rule::AwaitValues,
        Rule::QueueOnly,
        Rule::Resend,
        Rule::Relay,
        Rule::Queue,
        Rule::Widen,
        Rule::Rest,
        Rule::Covers,
        Rule::Inherit,
        Rule::Join,
        Rule::Hold,
    ] {
        match find_fault(&World { dropped: Some(rule), ..World::default() }, 0..SEARCH_MAX) {
            Some(fault) => println!("without {rule:?}: {fault}"),
            None => needless.push(rule),
        }
    }
    assert!(needless.is_empty(), "nothing goes wrong without {needless:?}");
}

#[test]
fn every_boundary_is_needed() {
    for boundary in BOUNDARIES {
        let fault =
            find_fault(&World { denied: Some(boundary), ..World::default() }, 0..SEARCH_MAX);
        let fault = fault.unwrap_or_else(|| panic!("the promises hold beyond {boundary:?}"));
        println!("beyond {boundary:?}: {fault}");
    }
}
