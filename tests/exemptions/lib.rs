//! The cases in which a checker accepts a broken promise.
//!
//! A checker may excuse only what a guide tells users to expect, so each [`Exemption`] quotes its
//! sentence. Every use goes through [`judge`], which counts it. A run fails if one exemption hides
//! more than a small share of a check's cases, because that check would then prove little.

mod list;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;

pub use list::Exemption;

/// So few uses can be chance, whatever their share.
const USES_BY_CHANCE: u64 = 10;

thread_local! {
    // A seed runs on one thread, so its checkers need not pass the counts around.
    static TALLY: RefCell<Tally> = RefCell::default();
}

/// A breach, or else the exemption that was needed, if any.
pub type Verdict = Result<Option<Exemption>, &'static str>;

/// Judges one case of a check. Unless the promise `holds`, the first exemption that applies excuses
/// the `breach`, whose text also names the check in the [`Tally`].
pub fn judge(
    breach: &'static str,
    holds: bool,
    exemptions: impl IntoIterator<Item = (Exemption, bool)>,
) -> Verdict {
    let mut verdict = if holds { Ok(None) } else { Err(breach) };
    TALLY.with_borrow_mut(|tally| {
        let check = tally.0.entry(breach).or_default();
        check.cases += 1;
        for (exemption, applies) in exemptions {
            let uses = check.uses.entry(exemption).or_default();
            if applies && verdict.is_err() {
                uses.total += 1;
                verdict = Ok(Some(exemption));
            }
        }
    });
    verdict
}

#[derive(Default)]
struct Check {
    cases: u64,
    uses: BTreeMap<Exemption, Uses>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Uses {
    total: u64,
    /// One mishap can take many cases with it, so this seed says little about the share.
    in_worst_seed: u64,
    cases_of_worst_seed: u64,
}

/// How many cases each check has judged, and how many of them each exemption has excused.
#[derive(Default)]
pub struct Tally(BTreeMap<&'static str, Check>);

impl Tally {
    /// Returns what this thread has judged since the last call.
    pub fn take() -> Self {
        TALLY.take()
    }

    /// Adds what one seed has judged.
    pub fn add(&mut self, seed: Self) {
        for (breach, Check { cases, uses }) in seed.0 {
            let check = self.0.entry(breach).or_default();
            check.cases += cases;
            for (exemption, Uses { total, .. }) in uses {
                let sum = check.uses.entry(exemption).or_default();
                sum.total += total;
                if total > sum.in_worst_seed {
                    (sum.in_worst_seed, sum.cases_of_worst_seed) = (total, cases);
                }
            }
        }
    }

    /// Lists the breach, the exemption, its uses and the check's cases.
    fn rows(&self) -> impl Iterator<Item = (&'static str, Exemption, Uses, u64)> {
        self.0.iter().flat_map(|(breach, Check { cases, uses })| {
            uses.iter().map(|(exemption, uses)| (*breach, *exemption, *uses, *cases))
        })
    }

    /// Prints the counts.
    ///
    /// # Panics
    /// If an exemption hides too many cases, even without its worst seed.
    pub fn report(&self) {
        print!("{self}");
        let is_wide = |(_, exemption, uses, cases): &(_, Exemption, Uses, u64)| {
            let (uses, cases) = (uses.total - uses.in_worst_seed, cases - uses.cases_of_worst_seed);
            uses > USES_BY_CHANCE && 100 * uses > exemption.percent_max() * cases
        };
        let wide: Vec<_> = self.rows().filter(is_wide).collect();
        assert!(wide.is_empty(), "these exemptions hide too many cases: {wide:?}");
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.rows().try_for_each(|(breach, exemption, Uses { total, in_worst_seed, .. }, cases)| {
            let percent = 100.0 * total as f64 / cases as f64;
            write!(f, "exempt: {total} of {cases} ({percent:.2}%")?;
            if in_worst_seed > 1 {
                write!(f, ", {in_worst_seed} in one seed")?;
            }
            writeln!(f, ") as {exemption:?}: {breach}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Exemption::{AcceptedLoss, LostCopy};
    use super::*;

    #[test]
    fn only_a_breach_uses_an_exemption_and_only_the_first_that_applies() {
        assert_eq!(judge("lost", true, [(LostCopy, true)]), Ok(None));
        assert_eq!(judge("lost", false, [(LostCopy, false)]), Err("lost"));
        assert_eq!(
            judge("lost", false, [(LostCopy, true), (AcceptedLoss, true)]),
            Ok(Some(LostCopy))
        );
        let rows = Tally::take().to_string();
        assert!(rows.contains("1 of 3 (33.33%) as LostCopy: lost"), "{rows}");
        assert!(rows.contains("0 of 3 (0.00%) as AcceptedLoss: lost"), "{rows}");
    }

    /// Whether a run of 1,000 cases passes, whose first `excused` cases use an exemption.
    fn passes(excused: u32, cases_per_seed: u32) -> bool {
        let mut tally = Tally::default();
        for case in 1..=1000 {
            judge("lost", case > excused, [(LostCopy, true)]).unwrap();
            judge("torn", true, [(LostCopy, true)]).unwrap();
            if case % cases_per_seed == 0 {
                tally.add(Tally::take());
            }
        }
        std::panic::catch_unwind(|| tally.report()).is_ok()
    }

    #[test]
    fn another_check_does_not_dilute_an_exemption_that_hides_too_much() {
        assert_eq!([20, 21].map(|excused| passes(excused, 1)), [true, false]);
    }

    #[test]
    fn one_seed_cannot_fail_a_run_but_two_can() {
        assert_eq!([25, 50].map(|excused| passes(excused, 25)), [true, false]);
    }
}
