//! Runs many seeds in parallel and summarises their coverage.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::audit::Tally;
use crate::number;
use crate::world::Outcome;

/// Coverage checks are unreliable with fewer seeds than this.
const SEEDS_ENOUGH: usize = 50;

/// How often a long run reports its progress.
const TELL_EVERY: u64 = 500;

/// Plays consecutive seeds and returns their outcomes. The environment may choose other `seeds`.
///
/// # Panics
/// If a run finds a violation.
pub fn play_seeds<T: Send>(seeds: Range<u64>, play: fn(u64) -> T) -> Vec<T> {
    let first = number("KVS_SIM_FIRST").unwrap_or(seeds.start);
    let (next, began) = (AtomicU64::new(first), Instant::now());
    let (outcomes, failed) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let is_over = |played| match number("KVS_SIM_MINUTES") {
        Some(minutes) => began.elapsed() >= Duration::from_secs(minutes * 60),
        None => played >= number("KVS_SIM_SEEDS").unwrap_or(seeds.end - seeds.start),
    };
    let failures_max = number("KVS_SIM_FAILURES").unwrap_or(1);
    let has_failed = || failed.lock().expect("not poisoned").len() as u64 >= failures_max;
    let run_seeds = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if is_over(seed - first) || has_failed() {
                return;
            }
            match std::panic::catch_unwind(|| play(seed)) {
                Ok(outcome) => outcomes.lock().expect("not poisoned").push(outcome),
                Err(_) => failed.lock().expect("not poisoned").push(seed),
            }
            if (seed + 1 - first).is_multiple_of(TELL_EVERY) {
                println!("{} seeds in {:?}", seed + 1 - first, began.elapsed());
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..number("KVS_SIM_THREADS").unwrap_or(cores as u64) {
            scope.spawn(run_seeds);
        }
    });
    let (outcomes, failed) = (outcomes.into_inner(), failed.into_inner());
    let (outcomes, failed) = (outcomes.expect("not poisoned"), failed.expect("not poisoned"));
    let seeds = outcomes.len() + failed.len();
    assert!(seeds > 0, "without a seed the test proves nothing");
    println!("{seeds} seeds from {first}");
    assert!(failed.is_empty(), "these seeds violate a promise: {failed:?}");
    outcomes
}

/// Plays `KVS_SIM_SEED`, or else each of the `usual` seeds, twice. Prints the outcome, which has to
/// include a trace.
///
/// # Panics
/// If the two outcomes of a seed differ.
pub fn replay<T: PartialEq + Debug>(usual: &[u64], play: fn(u64) -> T) {
    for seed in number("KVS_SIM_SEED").map_or_else(|| usual.to_vec(), |seed| vec![seed]) {
        let outcome = play(seed);
        println!("seed {seed}: {outcome:#?}");
        if cfg!(tokio_unstable) {
            assert_eq!(
                play(seed),
                outcome,
                "seed {seed}: time or entropy leaks into the simulation"
            );
        } else {
            println!("SKIPPED: the replay, because RUSTFLAGS lacks `--cfg tokio_unstable`");
        }
    }
}

/// Prints what happened in the runs.
///
/// # Panics
/// If that is too little.
pub fn summarize(outcomes: &[Outcome]) {
    println!("{}", summary(outcomes));
    assert!(
        outcomes.len() < SEEDS_ENOUGH || shows_enough(outcomes),
        "too little happened to prove anything"
    );
}

fn sum(outcomes: &[Outcome], count: impl Fn(&Outcome) -> u64) -> u64 {
    outcomes.iter().map(count).sum()
}

fn faults(outcomes: &[Outcome]) -> BTreeMap<&'static str, u64> {
    let mut faults = BTreeMap::new();
    for (kind, count) in outcomes.iter().flat_map(|outcome| &outcome.faults) {
        *faults.entry(*kind).or_default() += count;
    }
    faults
}

fn audited(outcomes: &[Outcome]) -> Tally {
    outcomes.iter().fold(Tally::default(), |all, outcome| all.and(&outcome.audited))
}

fn summary(outcomes: &[Outcome]) -> String {
    let slowest = outcomes.iter().map(|o| o.agreed_after).max().unwrap_or_default();
    format!(
        "{:?}, {} writes lost a merge, {} packets lost, {} in full queues, {} twice, \
         {} connections broken, {} ends of a wait for data judged, {} changes watched, \
         {} transactions checked on other nodes, {} exempt, \
         all agreed within {slowest:?}; {:?}",
        audited(outcomes),
        sum(outcomes, |o| o.lost_merges),
        sum(outcomes, |o| o.network.lost),
        sum(outcomes, |o| o.network.overflowed),
        sum(outcomes, |o| o.network.duplicated),
        sum(outcomes, |o| o.network.broken),
        sum(outcomes, |o| o.waits_ended),
        sum(outcomes, |o| o.watched),
        sum(outcomes, |o| o.checks.atomic),
        sum(outcomes, |o| o.checks.exempted()),
        faults(outcomes),
    )
}

/// Checks that the runs exercised every kind of fault and enough requests to be meaningful.
fn shows_enough(outcomes: &[Outcome]) -> bool {
    let seeds = outcomes.len() as u64;
    let network = sum(outcomes, |o| o.network.lost.min(1) + o.network.duplicated.min(1));
    let merges = sum(outcomes, |o| o.lost_merges.min(1));
    let kinds = faults(outcomes).len();
    let waits = sum(outcomes, |o| o.waits_ended);
    let all = audited(outcomes);
    let much = [all.acked / 100, all.swapped / 10, all.txns / 10, all.foreseen / 5, all.repeated];
    let some = [all.mismatched, all.expired, all.dropped, all.revisions / 10];
    let is_enough = much.iter().chain(&some).all(|count| *count > seeds);
    let lasting = waits > seeds / 20
        && all.let_go.min(all.restamped).min(all.already_stored) > 0
        && sum(outcomes, |o| o.watched) > seeds;
    let whole = sum(outcomes, |o| o.checks.atomic);
    let is_strict = whole > 20 * seeds && whole > 20 * sum(outcomes, |o| o.checks.exempted());
    is_enough && is_strict && lasting && network > seeds / 2 && merges > 5 && kinds >= 24
}
