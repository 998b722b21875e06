//! Deterministic cluster simulation. Each run uses one thread, one seed and virtual time.
//!
//! The nodes are assembled as `kvs serve` does it, on the in-memory engine. Only sockets, disks,
//! time and randomness are replaced. The seed generates a [`plan::Plan`] of
//! faults, and an [`audit::Audit`] tracks every write and prints a timeline if it finds a
//! violation. Replay a seed with `KVS_SIM_SEED=N cargo test --test sim one_seed`, and add
//! regression tests to `regressions`.
//!
//! - `KVS_SIM_SEEDS` (10 to 60): the least number of seeds to run
//! - `KVS_SIM_MINUTES` (0): go on until each thread has used this much CPU time
//! - `KVS_SIM_FIRST` (0; `tests/long.sh` draws one): first seed
//! - `KVS_SIM_THREADS` (all cores): number of parallel runs
//! - `KVS_SIM_FAILURES` (1): stop after this many violations

#![allow(clippy::disallowed_methods, reason = "time is virtual here")]

mod audit;
mod client;
mod clock;
mod consistency;
mod consul;
mod disk;
mod faults;
mod links;
mod liveness;
mod many;
mod membership;
mod mirror;
mod network;
mod node;
mod operator;
mod panics;
mod plan;
mod regressions;
mod sites;
#[path = "../support/skip.rs"]
mod skip;
mod strong;
mod timeline;
mod topology;
mod world;

use plan::Plan;
use world::run;

/// Reads a number from the environment. Panics on a typo instead of using the default.
fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a whole number")))
}

#[test]
#[ignore = "slow"]
fn a_tombstone_that_goes_while_members_exchange_contexts_tears_no_transaction() {
    run(Plan::draw(8_188_914_634_444));
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    let is_at_the_edge = |plan: &Plan| {
        let features = plan.topology.features();
        ["unadvertised", "rate"].iter().all(|feature| features.contains(feature))
    };
    let edge = (0..).map(Plan::draw).find(is_at_the_edge).expect("some seed has it all");
    let traces = [Plan::draw_for_mesh(7), edge].map(|plan| {
        let (first, second) = (run(plan.clone()), run(plan));
        let is_same = first.trace == second.trace || !cfg!(tokio_unstable);
        assert!(is_same, "time or entropy leaks into the simulation");
        first.trace
    });
    assert_ne!(traces[0], traces[1]);
}

#[test]
fn a_few_fresh_seeds_violate_no_promise() {
    many::play_seeds(0..3, |seed| run(Plan::draw(seed)));
}

#[test]
#[ignore = "slow"]
fn fresh_seeds_violate_no_promise() {
    let wanted = [
        ("acknowledged requests", 100.0),
        ("swaps", 10.0),
        ("transactions", 10.0),
        ("transactions checked", 20.0),
        ("foreseen results", 5.0),
        ("repeated responses", 1.0),
        ("mismatched retries", 1.0),
        ("retries that were already stored", 0.01),
        ("expired values", 1.0),
        ("dropped records", 1.0),
        ("values let go", 0.01),
        ("restamps", 0.01),
        ("revisions", 10.0),
        ("watched changes", 1.0),
        ("initial syncs", 0.05),
        ("runs with a lost merge", 0.1),
        ("runs with lost packets", 0.25),
        ("runs with duplicate packets", 0.25),
    ];
    let faults = "blocked, brief contacts, clock step, cloned, commit fails, commits lost, days pass, \
        emptied, flapping, halves, isolated, join, killed, left in order, one way, paused, power lost, \
        rate, rolling, set back, slow, stopped, synced, unadvertised, unreadable";
    let wanted = Vec::from_iter(faults.split(", ").map(|fault| (fault, 0.02)).chain(wanted));
    many::survey(3..60, |seed| run(Plan::draw(seed)).counts(), &wanted);
}

#[test]
fn one_seed() {
    let plan = Plan::draw(number("KVS_SIM_SEED").unwrap_or(1));
    println!("{plan:#?}");
    println!("{:#?}", run(plan));
}
