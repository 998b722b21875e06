//! Plays the rules of the strong keys on random schedules, and judges what the clients were told.
//!
//! The model shares no code with kvs, and plays far more schedules in a minute than the
//! simulator. Each [`Rule`] can be dropped, to show that it is needed. Change a rule here first.
//!
//! There are five nodes, three keys and two registers. Messages are lost, late and repeated. Nodes
//! are cut off, crash and lose their disks, voters change and clocks jump. Then everything heals.
//! Foundings and reading a clock are atomic. Groups, limits on size, retries
//! across a recovery and two quorums that meet are left to the other tests.
//!
//! - `KVS_SIM_SEEDS` (2000): the number of schedules that must pass with all rules
//! - `KVS_SIM_FIRST` (0): the seed of the first

mod attempt;
mod copies;
#[path = "../../support/history.rs"]
mod history;
mod list;
mod operator;
mod proposer;
mod schedule;
mod scripts;
mod session;
mod state;
mod voter;
mod world;

use world::World;

/// A rule that is dropped must cause a fault within this many schedules.
const SEARCH_MAX: u64 = 20_000;

macro_rules! rules {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        enum Rule { $($(#[$doc])* $name),* }
        const RULES: &[Rule] = &[$(Rule::$name),*];
    };
}

rules! {
    /// A promise is on the disk before it is given.
    Durable,
    /// A proposer that skips the prepare raises the ballot's step.
    Step,
    /// A voter accepts changes only on top of the state that they were made for.
    Base,
    /// Even a refused write needs the accept of a majority.
    Refusal,
    /// A read without a promise needs a majority that shows the same ballot.
    Agree,
    /// That ballot must be of the present epoch.
    Fresh,
    /// A state that lacks writes which a replica has seen is neither read nor built on.
    CopiesCheck,

    /// A node that does not vote sends a write to one voter, once.
    RelayOnce,
    /// Nothing is proposed for a request after its deadline.
    Deadline,
    /// A write that has been proposed or has left the node fails with "outcome unknown".
    Honest,
    /// The register remembers the number of each voter's last batch.
    Dedup,
    /// It does so even if the whole batch was refused.
    DedupRefusals,
    /// Batch numbers rise across restarts.
    Start,
    /// A batch is void once its voter's dedup entry may have been dropped.
    Void,
    /// The register remembers the uuids of clients.
    Uuids,
    /// It remembers refusals under them too.
    Final,
    /// A uuid that is no later than a forgotten one does not write.
    Forgotten,

    /// A write is timestamped after the register's latest.
    Latest,
    /// Expiry is a delete.
    Expiry,
    /// A proposer ignores clocks that are far from its own, and needs a majority of the rest.
    Clocks,
    /// Lifetimes begin by the latest of those clocks, and end by the earliest.
    Lease,
    /// A single voter timestamps nothing while its peers contradict its clock.
    LoneClock,

    /// Only a chosen state is published.
    Chosen,
    /// A whole state is published only from a vote with exactly the chosen ballot.
    SameBallot,
    /// A replica that has missed writes takes the whole state.
    Whole,
    /// With the whole state, it drops the values that the state lacks.
    Prune,
    /// A session adds no dot that is later than that of a record which has come another way meanwhile.
    Uncompared,
    /// A replica keeps a record until it has seen all earlier writes of the register.
    Gap,
    /// A session adds no dot that comes after a gap in the peer's context.
    PeerGap,
    /// A voter whose vote and replica differ makes an empty attempt.
    Settle,
    /// A register overwrites what an earlier generation has left in the replicas.
    Orphans,

    /// A list learns what a majority of the voters has accepted.
    ListMajority,
    /// It uses the replica only if that has seen every write up to the highest of their counts.
    ListCovered,
    /// It asks the register about a value that seems to have expired.
    ListExpiry,
    /// It also asks the register about a record from an earlier generation.
    ListOrphans,

    /// A node that may have lost a vote takes a new id.
    NewId,
    /// Each epoch has one successor.
    Once,
    /// A voter serves only the configuration that it has stored.
    Seal,
    /// Ballots of a later epoch are higher.
    Epoch,
    /// A voter fetches the registers before it votes in an epoch.
    Fetch,
    /// It fetches only from voters that had them all.
    Source,
    /// One voter that is ready in the new epoch is enough.
    Shortcut,
    /// Once it votes, it ignores pages.
    LatePage,
    /// The voters change only if each new one reaches a majority of the old and the new.
    Reach,

    /// A quorum begins only on request.
    Asked,
    /// A new generation starts from the replicas.
    Adopt,
    /// It also starts from the votes of the nodes that the founder reaches.
    Gather,
    /// Its writes are timestamped after all that those nodes know of.
    Floor,
    /// Its registers are new actors.
    NewActor,
    /// The other nodes drop their votes when they learn of it.
    Generation,
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a whole number"))
}

/// Plays the scripts and then the `seeds`, and describes the first fault.
fn find_fault(dropped: Option<Rule>, seeds: impl Iterator<Item = u64>) -> Option<String> {
    for (name, script) in scripts::ALL {
        let mut world = World::new(0, dropped);
        script(&mut world);
        if let Some(fault) = world.heal_and_judge() {
            return Some(format!("{fault} when {name}"));
        }
    }
    seeds.into_iter().find_map(|seed| {
        let mut world = World::new(seed, dropped);
        world.play();
        Some(format!("{} with seed {seed}", world.heal_and_judge()?))
    })
}

#[test]
fn the_rules_keep_the_promises() {
    let first = number("KVS_SIM_FIRST").unwrap_or_default();
    let runs = number("KVS_SIM_SEEDS").unwrap_or(2000);
    assert_eq!(find_fault(None, first..first + runs), None);
    println!("{runs} schedules from {first}");
}

#[test]
fn every_rule_is_needed() {
    let mut needless = Vec::new();
    for rule in RULES {
        match find_fault(Some(*rule), 0..SEARCH_MAX) {
            Some(fault) => println!("without {rule:?}: {fault}"),
            None => needless.push(rule),
        }
    }
    assert!(needless.is_empty(), "nothing goes wrong without {needless:?}");
}
