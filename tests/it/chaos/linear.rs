//! A polynomial-time linearizability checker for one key on one node (Herlihy and Wing, 1990).
//!
//! The state is the key's current version, if any. Writes and merges raise it, and reads and failed
//! swaps observe it. Since it only increases, operations that name a version have just one possible
//! order. The checker tries to give each one an instant between its call and its response. "Not
//! found" responses name no version, and must fit where the key is absent.
//!
//! There is one approximation: a "not found" is accepted if any remote or unanswered delete could
//! explain it. A valid history is never rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use kvs_core::model::Version;
use uuid::Uuid;

/// A completed operation.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The times of the call and the response.
    pub from: Duration,
    pub to: Duration,
    pub did: Did,
    /// A description for failure messages.
    pub told: String,
}

/// The operation's effect or observation.
#[derive(Clone, Debug)]
pub enum Did {
    /// It wrote this version (a delete if `gone`), replacing `over`.
    Wrote { version: Version, gone: bool, over: Over },
    /// It saw this value.
    Saw(Version),
    /// It saw no live value.
    SawNothing,
}

/// What a write replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Over {
    Anything,
    Live,
    Nothing,
    Exactly(Uuid),
}

/// A write on another node, or a local one that got no response.
#[derive(Clone, Debug)]
pub struct Elsewhere {
    /// `None` if nobody saw the write.
    pub version: Option<Version>,
    pub gone: bool,
    /// When it was called. Nobody can see it earlier.
    pub from: Duration,
}

/// An impossible history: the reason, and the operations that show it.
#[derive(Debug)]
pub struct Violation {
    pub why: &'static str,
    pub shown_by: Vec<Operation>,
}

/// Looks for a possible order of `operations`.
pub fn check(operations: &[Operation], elsewhere: &[Elsewhere]) -> Result<(), Violation> {
    let mut history = History::new(operations, elsewhere)?;
    history.check_predecessors()?;
    let earliest = history.earliest()?;
    history.check_absences(&earliest, &history.latest())
}

/// An operation that names a version, and what is known of that version.
struct Step<'a> {
    operation: &'a Operation,
    version: Version,
    gone: bool,
    /// The precondition, if this is a write.
    over: Option<Over>,
    /// The later of this operation's call time and that of the write it saw.
    from: Duration,
}

struct History<'a> {
    /// The steps in their only possible order.
    steps: Vec<Step<'a>>,
    nothing: Vec<&'a Operation>,
    /// Remote writes whose version is known.
    known: BTreeMap<Version, &'a Elsewhere>,
    unknown: Vec<&'a Elsewhere>,
}

fn violation(why: &'static str, shown_by: &[&Operation]) -> Violation {
    Violation { why, shown_by: shown_by.iter().map(|operation| (*operation).clone()).collect() }
}

impl<'a> History<'a> {
    fn new(operations: &'a [Operation], elsewhere: &'a [Elsewhere]) -> Result<Self, Violation> {
        let known: BTreeMap<_, _> =
            elsewhere.iter().filter_map(|e| Some((e.version?, e))).collect();
        let unknown = elsewhere.iter().filter(|e| e.version.is_none()).collect();
        let mut wrote: BTreeMap<Version, (&Operation, bool)> = BTreeMap::new();
        for operation in operations {
            if let Did::Wrote { version, gone, .. } = operation.did
                && let Some((other, _)) = wrote.insert(version, (operation, gone))
            {
                return Err(violation("two writes made one version", &[other, operation]));
            }
        }
        let (mut steps, mut nothing) = (Vec::new(), Vec::new());
        for operation in operations {
            let (version, over) = match operation.did {
                Did::Wrote { version, over, .. } => (version, Some(over)),
                Did::Saw(version) => (version, None),
                Did::SawNothing => {
                    nothing.push(operation);
                    continue;
                }
            };
            let (gone, began) = match (wrote.get(&version), known.get(&version)) {
                (Some((write, gone)), _) => (*gone, write.from),
                (None, Some(write)) => (write.gone, write.from),
                (None, None) => {
                    return Err(violation("what it saw was written by nobody", &[operation]));
                }
            };
            if gone && over.is_none() {
                return Err(violation("it saw a delete as a value", &[operation]));
            }
            let from = operation.from.max(began);
            if from > operation.to {
                return Err(violation("it saw a write that was not called yet", &[operation]));
            }
            steps.push(Step { operation, version, gone, over, from });
        }
        // A write comes before the operations that saw it.
        steps.sort_by_key(|step| (step.version, step.over.is_none(), step.from));
        Ok(Self { steps, nothing, known, unknown })
    }

    /// Returns the remote writes whose versions may fall strictly between the bounds.
    fn between(&self, after: Option<Version>, before: Option<Version>) -> Vec<&'a Elsewhere> {
        use std::ops::Bound::{Excluded, Unbounded};
        let (low, high) = (after.map_or(Unbounded, Excluded), before.map_or(Unbounded, Excluded));
        let known = self.known.range((low, high)).map(|(_, write)| *write);
        known.chain(self.unknown.iter().copied()).collect()
    }

    /// Checks that each write replaced either the previous state or a version that could have been
    /// merged just before it.
    fn check_predecessors(&mut self) -> Result<(), Violation> {
        for at in 0..self.steps.len() {
            let (earlier, later) = self.steps.split_at(at);
            let (Some(step), before) = (later.first(), earlier.last()) else { continue };
            let Some(over) = step.over else { continue };
            let live = before.filter(|before| !before.gone).map(|before| before.version);
            let fits = |e: &&&Elsewhere| match over {
                Over::Anything => false,
                Over::Live => !e.gone,
                Over::Nothing => e.gone,
                Over::Exactly(uuid) => !e.gone && e.version.is_some_and(|v| v.uuid == uuid),
            };
            let found = match over {
                Over::Anything => true,
                Over::Live => live.is_some(),
                Over::Nothing => live.is_none(),
                Over::Exactly(uuid) => live.is_some_and(|version| version.uuid == uuid),
            };
            if found {
                continue;
            }
            let between = self.between(before.map(|before| before.version), Some(step.version));
            let arrived = between.iter().filter(fits).map(|e| e.from).min();
            let Some(arrived) = arrived.filter(|arrived| *arrived <= step.operation.to) else {
                let why = match over {
                    Over::Exactly(_) => "it replaced another version than it expected",
                    Over::Nothing => "it found nothing where a value was",
                    Over::Live | Over::Anything => "it found a value where nothing was",
                };
                let other = before.map(|before| before.operation);
                let shown: Vec<_> = other.into_iter().chain([step.operation]).collect();
                return Err(violation(why, &shown));
            };
            self.steps[at].from = step.from.max(arrived);
        }
        Ok(())
    }

    /// Computes each step's earliest instant. Fails if that is after its response.
    fn earliest(&self) -> Result<Vec<Duration>, Violation> {
        let mut earliest = Vec::new();
        let mut latest_call: Option<&Step> = None;
        for step in &self.steps {
            if let Some(before) = latest_call.filter(|before| before.from > step.operation.to) {
                let why = "a version was seen or written after a greater one had been there";
                return Err(violation(why, &[step.operation, before.operation]));
            }
            if latest_call.is_none_or(|before| before.from <= step.from) {
                latest_call = Some(step);
            }
            earliest.extend(latest_call.map(|step| step.from));
        }
        Ok(earliest)
    }

    /// The latest instant of each step.
    fn latest(&self) -> Vec<Duration> {
        let mut until = Duration::MAX;
        let back = self.steps.iter().rev().map(|step| {
            until = until.min(step.operation.to);
            until
        });
        let mut latest: Vec<_> = back.collect();
        latest.reverse();
        latest
    }

    /// Returns the earliest time the key could be absent after step `at`, or `None` if it cannot
    /// be.
    fn nothing_after(
        &self,
        at: usize,
        earliest: &[Duration],
        latest: &[Duration],
    ) -> Option<Duration> {
        let (step, next) = (&self.steps[at], self.steps.get(at + 1));
        if next.is_some_and(|next| next.version == step.version) {
            return None;
        }
        if step.gone {
            return Some(earliest[at]);
        }
        if next.is_some_and(|next| next.over == Some(Over::Exactly(step.version.uuid))) {
            return None;
        }
        let deletes = self.between(Some(step.version), next.map(|next| next.version));
        let called = deletes.iter().filter(|e| e.gone).map(|e| e.from).min()?;
        let until = latest.get(at + 1).copied().unwrap_or(Duration::MAX);
        // Cap this at the next step, since the delete may have had no effect.
        let next = earliest.get(at + 1).copied().unwrap_or(Duration::MAX);
        (called <= until).then(|| called.min(next).max(earliest[at]))
    }

    /// Checks that every "not found" overlaps a time when the key could be absent.
    ///
    /// Each run of steps with a value is made as short as possible: it ends as early as it can,
    /// then starts as late as it can. This does not constrain other runs, so a "not found" that
    /// still falls inside one is a violation.
    fn check_absences(&self, earliest: &[Duration], latest: &[Duration]) -> Result<(), Violation> {
        let mut first = 0;
        for at in 0..self.steps.len() {
            let end = self.nothing_after(at, earliest, latest);
            if end.is_none() && at + 1 < self.steps.len() {
                continue;
            }
            let end = end.unwrap_or(Duration::MAX);
            let begin = latest[first].min(end);
            if let Some(missed) = self.nothing.iter().find(|op| op.from > begin && op.to < end) {
                let (first, last) = (self.steps[first].operation, self.steps[at].operation);
                let why = "it saw nothing while a value was there";
                return Err(violation(why, &[first, *missed, last]));
            }
            first = at + 1;
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "linear_tests.rs"]
mod tests;
