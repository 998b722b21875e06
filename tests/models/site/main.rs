//! Plays the rules for sites on random schedules, and judges what is left after healing.
//!
//! The model shares no code with kvs, and plays far more schedules in a minute than the
//! simulator. Each [`Rule`] can be dropped, to show that it is needed. Change a rule here first.
//!
//! There are three members, two sites, a clone and three keys, and the cap is three runs. A site's
//! session runs message by message. In every [`Setting`], pushes, claims and acknowledgements are
//! lost or late, writes wait for quota, and sites restart and change their hub and scope. Sessions
//! between members are atomic. Lifetimes, wrong dates, large values, resumed memory snapshots,
//! former ids and the bound on ancestry are left out.
//!
//! - `KVS_SIM_SEEDS` (5000): the number of schedules in each [`Setting`] that must pass
//! - `KVS_SIM_FIRST` (0): the seed of the first

mod context;
mod judge;
mod schedule;
mod world;

use kvs_exemptions::Tally;

use Setting::*;

/// A rule that is dropped must cause a fault within this many schedules.
const SEARCH_MAX: u64 = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Each start takes a new actor.
    Fresh,
    /// A site's new actor is greater than its last.
    Order,
    /// It is also no less than the clock.
    Clock,
    /// A site claims the replaced writes in its outbox at any hub.
    Gaps,
    /// A site claims everything below its next dot.
    Floor,
    /// It does so only at a hub that is caught up.
    CaughtUp,
    /// No claim includes a record that the site holds.
    Except,
    /// A record that is dropped without a successor leaves the outbox.
    Leave,
    /// So does one that a hub has seen, and replaces with its own.
    Beaten,
    /// At the cap, a member postpones whatever would add a run.
    Cap,
    /// A site whose hub has a later dot of it takes an actor above that.
    Above,
    /// It then gives new dots to this process's recent unsent writes that the hub counts as seen.
    Renumber,
    /// A site keeps its own writes that the hub has not seen, whatever the scope.
    Wait,
    /// A site never accepts older terms.
    Terms,
    /// A site reports a value that it drops although the hub never saw it.
    Rescue,
    /// A site does not report an acknowledged write that the hub has since deleted.
    Quiet,
    /// No floor is taken from a site that is known to run twice, until it is rekeyed.
    Twice,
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
    /// A site reports a write of its own that loses.
    Report,
    /// A member reports any value that gives way to an older record.
    Older,
    /// A member keeps a tombstone until the sites have delivered their earlier writes.
    Hold,
    /// It goes by what it knew of the sites before its latest session with every member.
    Round,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Setting {
    /// Only the faults that all settings have.
    #[default]
    Scopes,
    /// The second site sends whatever it likes. Only the keys that it may not write are judged.
    Thief,
    /// Members rarely meet and nothing is deleted, so no key should vanish.
    Behind,
    /// A member is cut off for so long that the others count as caught up without it.
    Away,
    /// A member loses its disk, also right after an acknowledgement.
    DiskLoss,
    /// All members go back to a backup. Sites have to give their newer writes back.
    Restore,
    /// The first site goes back to a copy of its disk.
    SetBack,
    /// The same, and it has no clock to order its actors by.
    NoClock,
    /// Lost disks, restores and rollbacks together.
    Disks,
    /// Two machines run as the first site at once.
    Cloned,
    /// An operator has the first site turn the writes that its scope forbids into reports.
    Withdrawn,
    /// Members rarely meet, and have room for every tombstone. No scope changes.
    Outages,
    /// All of these but the thief, and members rarely meet. Lost writes are only counted.
    All,
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a whole number"))
}

fn scripted_fault(dropped: Option<Rule>) -> Option<String> {
    let scripts = [
        schedule::ten_years,
        schedule::many_gaps,
        schedule::offline_starts,
        schedule::old_image,
        schedule::copied_card,
        schedule::unnoticed_copy,
        schedule::lost_acknowledgement,
        schedule::overtaking_status,
    ];
    scripts.iter().find_map(|script| Some(format!("{} in a script", script(dropped).err()?)))
}

#[test]
fn the_rules_keep_the_promises() {
    assert_eq!(scripted_fault(None), None);
    let first = number("KVS_SIM_FIRST").unwrap_or_default();
    let runs = number("KVS_SIM_SEEDS").unwrap_or(5000);
    for setting in [
        Scopes, Thief, Behind, Away, DiskLoss, Restore, SetBack, NoClock, Disks, Cloned, Withdrawn,
        Outages, All,
    ] {
        for seed in first..first + runs {
            if let Err(fault) = schedule::play(setting, None, seed) {
                panic!("{fault} with {setting:?} and seed {seed}");
            }
        }
        println!("{setting:?}: {runs} schedules from {first}");
    }
    Tally::take().report();
}

#[test]
fn every_rule_is_needed() {
    for (rule, setting) in [
        (Rule::Fresh, Some(SetBack)),
        (Rule::Order, None),
        (Rule::Clock, Some(SetBack)),
        (Rule::Gaps, None),
        (Rule::Floor, None),
        (Rule::CaughtUp, Some(SetBack)),
        (Rule::Except, Some(Scopes)),
        (Rule::Leave, Some(Behind)),
        (Rule::Beaten, None),
        (Rule::Cap, Some(Thief)),
        (Rule::Above, None),
        (Rule::Renumber, None),
        (Rule::Wait, Some(Restore)),
        (Rule::Terms, Some(Scopes)),
        (Rule::Rescue, Some(Restore)),
        (Rule::Quiet, None),
        (Rule::Twice, None),
        (Rule::Scope, Some(Thief)),
        (Rule::Actor, Some(Thief)),
        (Rule::Named, Some(Scopes)),
        (Rule::Keep, Some(Scopes)),
        (Rule::Mirror, Some(Restore)),
        (Rule::Report, Some(Scopes)),
        (Rule::Older, None),
        (Rule::Hold, Some(Outages)),
        (Rule::Round, None),
    ] {
        let fault = match setting {
            None => scripted_fault(Some(rule)),
            Some(setting) => (0..SEARCH_MAX).find_map(|seed| {
                let fault = schedule::play(setting, Some(rule), seed).err()?;
                Some(format!("{fault} with {setting:?} and seed {seed}"))
            }),
        };
        let fault = fault.unwrap_or_else(|| panic!("nothing goes wrong without {rule:?}"));
        println!("without {rule:?}: {fault}");
    }
}
