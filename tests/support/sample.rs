//! Chooses the cases of a test that has too many to try them all.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

fn number(name: &str, default: u64) -> u64 {
    let given = std::env::var(name).ok();
    given
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is a whole number")))
}

/// Returns `KVS_CHAOS_SEED`, which the long runs draw afresh.
pub fn seed() -> u64 {
    number("KVS_CHAOS_SEED", 1)
}

/// Draws `KVS_TEST_PERCENT` of the cases (default 100) with the [`seed`].
pub fn sample<T>(cases: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut cases = Vec::from_iter(cases);
    cases.shuffle(&mut StdRng::seed_from_u64(seed()));
    cases.truncate((cases.len() * number("KVS_TEST_PERCENT", 100) as usize).div_ceil(100));
    cases
}
