//! Runs many seeds in parallel, and checks that they have reached enough cases.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kvs_exemptions::Tally;
use rustix::time::{ClockId, clock_gettime};

use crate::number;
use crate::skip::skip;

/// How often a long run reports its progress.
const TELL_EVERY: u64 = 500;

/// How often each thing of interest has happened.
pub type Counts<Kind = &'static str> = BTreeMap<Kind, u64>;

/// Plays consecutive seeds, and returns their outcomes and the exemptions that their checkers have
/// used. The environment may choose other `seeds`.
///
/// # Panics
/// If a run finds a violation.
pub fn play_seeds<T: Send>(seeds: Range<u64>, play: fn(u64) -> T) -> (Vec<T>, Tally) {
    let first = number("KVS_SIM_FIRST").unwrap_or(seeds.start);
    let count = number("KVS_SIM_SEEDS").unwrap_or(seeds.end - seeds.start);
    let seconds = 60 * number("KVS_SIM_MINUTES").unwrap_or_default();
    let failures_max = number("KVS_SIM_FAILURES").unwrap_or(1);
    let (next, began) = (AtomicU64::new(0), Instant::now());
    let (outcomes, failed) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let tally = Mutex::new(Tally::default());
    let run_seeds = || {
        while (failed.lock().expect("not poisoned").len() as u64) < failures_max {
            // By CPU time, a busy machine searches as far as an idle one.
            let has_time = clock_gettime(ClockId::ThreadCPUTime).tv_sec.unsigned_abs() < seconds;
            let take = |played| (has_time || played < count).then_some(played + 1);
            let Ok(played) = next.try_update(Ordering::Relaxed, Ordering::Relaxed, take) else {
                return;
            };
            match std::panic::catch_unwind(|| play(first + played)) {
                Ok(outcome) => outcomes.lock().expect("not poisoned").push(outcome),
                Err(_) => failed.lock().expect("not poisoned").push(first + played),
            }
            tally.lock().expect("not poisoned").add(Tally::take());
            if (played + 1).is_multiple_of(TELL_EVERY) {
                println!("{} seeds in {:?}", played + 1, began.elapsed());
            }
        }
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..number("KVS_SIM_THREADS").unwrap_or(cores as u64) {
            scope.spawn(run_seeds);
        }
    });
    let (seeds, tally) = (next.into_inner(), tally.into_inner().expect("not poisoned"));
    let failed = failed.into_inner().expect("not poisoned");
    assert!(seeds > 0, "without a seed the test proves nothing");
    println!("{seeds} seeds from {first}");
    assert!(failed.is_empty(), "these seeds violate a promise: {failed:?}");
    (outcomes.into_inner().expect("not poisoned"), tally)
}

/// Like [`play_seeds`], but also requires that no exemption hides much, and that each kind of event
/// in `wanted` has happened that often for each seed, on average.
///
/// Neither can be judged from fewer than the usual `seeds`. Such a run reports a skip, which makes it
/// incomplete in a release.
pub fn survey<Kind: ToString + Send>(
    seeds: Range<u64>,
    play: fn(u64) -> Counts<Kind>,
    wanted: &[(&str, f64)],
) {
    let (outcomes, tally) = play_seeds(seeds.clone(), play);
    let mut counts = Counts::new();
    for (kind, count) in outcomes.iter().flatten() {
        *counts.entry(kind.to_string()).or_default() += count;
    }
    println!("{counts:?}");
    let (played, usual) = (outcomes.len(), seeds.count());
    if played < usual {
        print!("{tally}");
        return skip(&format!("the check of coverage needs {usual} seeds, but got {played}"));
    }
    let average = |kind: &str| counts.get(kind).copied().unwrap_or_default() as f64 / played as f64;
    let rare: Vec<_> = wanted.iter().filter(|(kind, least)| average(kind) < *least).collect();
    tally.report();
    assert!(rare.is_empty(), "too little happened to prove anything: {rare:?}");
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
