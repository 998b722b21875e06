//! Causal contexts, which record the writes that a node has seen.
//!
//! Each write is identified by a dot. If a node has seen a write but no longer stores it, the write
//! was removed on purpose, as in an observed-remove set. This keeps deleted values from coming back
//! without retaining tombstones for absent nodes. See Almeida et al., "Delta state replicated data
//! types" (2018).

use std::ops::RangeInclusive;

use rangemap::{RangeInclusiveSet, StepLite};
use serde::{Deserialize, Serialize};

use super::list::list;
use crate::model::{Dot, SiteNumber};

/// Actors are grouped into this many buckets for comparison. With 50,000 actors, the sums take 5 kB
/// and each bucket's runs take 2.3 kB.
const BUCKETS: u64 = 512;
const BUCKET_ACTORS: u64 = u64::MAX / BUCKETS + 1;

/// The runs that a node has room for. Each process that ever wrote on a member needs one.
pub const RUNS_STORED_MAX: usize = 1 << 19;
/// With this many runs of one site, a member postpones whatever would add another.
pub const SITE_RUNS_MAX: usize = 512;

/// A set of dots, stored as runs. Most actors need a single run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CausalContext(RangeInclusiveSet<Dot>);

/// The dots from the first to the last. Only a site's runs span several actors. An inverted run is
/// treated as empty.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run(pub Dot, pub Dot);

/// One hash per bucket, used to find where two contexts differ.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sums(#[serde(deserialize_with = "list")] Vec<u64>);

/// An actor's first dot follows the greatest possible one of the actor before it.
impl StepLite for Dot {
    fn add_one(&self) -> Self {
        match self.actor.checked_add(1) {
            Some(actor) if self.counter.get() == u64::MAX => Self::new(actor, 1),
            _ => self.next(),
        }
    }

    fn sub_one(&self) -> Self {
        match self.actor.checked_sub(1) {
            Some(actor) if self.counter.get() == 1 => Self::new(actor, u64::MAX),
            _ => Self::new(self.actor, self.counter.get() - 1),
        }
    }
}

impl Run {
    /// An actor's writes from its first to `last`.
    pub fn up_to(last: Dot) -> Self {
        Self(Dot::new(last.actor, 1), last)
    }

    fn of_actors(actors: RangeInclusive<u64>) -> Self {
        Self(Dot::new(*actors.start(), 1), Dot::new(*actors.end(), u64::MAX))
    }

    fn of_range(range: &RangeInclusive<Dot>) -> Self {
        Self(*range.start(), *range.end())
    }

    /// The dots of this run, and one more at each end.
    fn widened(self) -> RangeInclusive<Dot> {
        self.0.sub_one()..=self.1.add_one()
    }

    /// The number of dots, up to `u64::MAX`.
    fn count(self) -> u64 {
        let index =
            |dot: Dot| u128::from(dot.actor) * u128::from(u64::MAX) + u128::from(dot.counter.get());
        u64::try_from(index(self.1) - index(self.0) + 1).unwrap_or(u64::MAX)
    }
}

/// All dots that the site can have.
impl From<SiteNumber> for Run {
    fn from(site: SiteNumber) -> Self {
        Self::of_actors(site.actors())
    }
}

impl CausalContext {
    /// Returns whether the write has been seen.
    pub fn contains(&self, dot: Dot) -> bool {
        self.0.contains(&dot)
    }

    /// Returns whether every write of `run` has been seen.
    pub fn covers(&self, Run(first, last): Run) -> bool {
        self.0.get(&first).is_some_and(|run| *run.end() >= last)
    }

    /// Returns the highest counter of `actor`, or 0.
    pub fn last(&self, actor: u64) -> u64 {
        let mut runs = self.within(Run::of_actors(actor..=actor));
        runs.next_back().map_or(0, |Run(_, last)| last.counter.get())
    }

    /// Adds one write.
    pub fn insert(&mut self, dot: Dot) {
        self.0.insert(dot..=dot);
    }

    /// Adds every dot in `other`.
    pub fn unite(&mut self, other: &Self) {
        self.0.extend(other.0.iter().cloned());
    }

    /// Returns the dots that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        Self(self.0.iter().flat_map(|run| other.0.gaps(run)).collect())
    }

    /// Removes every dot in `other`.
    pub fn remove(&mut self, other: &Self) {
        other.0.iter().for_each(|run| self.0.remove(run.clone()));
    }

    /// Returns the dots that are also in `other`.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.runs().flat_map(|run| other.within(run)).collect()
    }

    /// Returns whether adding `run` would only extend or join existing runs.
    pub fn touches(&self, run: Run) -> bool {
        self.0.overlaps(&run.widened())
    }

    /// Returns the complete runs that overlap or adjoin a run in `other`.
    #[must_use]
    pub fn touching(&self, other: &Self) -> Self {
        Self(other.runs().flat_map(|run| self.0.overlapping(run.widened())).cloned().collect())
    }

    /// Returns the dots that belong to the given actors.
    #[must_use]
    pub fn of(&self, actors: impl IntoIterator<Item = u64>) -> Self {
        actors.into_iter().flat_map(|actor| self.within(Run::of_actors(actor..=actor))).collect()
    }

    /// Iterates over the runs in order.
    pub fn runs(&self) -> impl Iterator<Item = Run> {
        self.0.iter().map(Run::of_range)
    }

    /// Iterates over the runs of a site's actors.
    pub fn runs_of(&self, site: SiteNumber) -> impl Iterator<Item = Run> {
        self.within(site.into())
    }

    fn within(&self, Run(first, last): Run) -> impl DoubleEndedIterator<Item = Run> {
        let runs = self.0.overlapping(first..=last);
        runs.map(move |run| Run(first.max(*run.start()), last.min(*run.end())))
    }

    /// Returns the number of runs.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no dots.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of dots.
    pub fn count(&self) -> u64 {
        self.runs().map(Run::count).fold(0, u64::saturating_add)
    }

    /// Computes the hash of each bucket.
    pub fn sums(&self) -> Sums {
        Sums(buckets().map(|bucket| self.sum(bucket)).collect())
    }

    /// Returns the runs that a peer with the sums `theirs` needs to reconstruct this context.
    pub fn difference(&self, theirs: &Sums) -> impl Iterator<Item = Run> {
        self.differing_buckets(theirs).flat_map(|bucket| self.within(bucket))
    }

    /// Returns the buckets that match the peer's sums. Adding the peer's
    /// [difference](Self::difference) yields the peer's context.
    #[must_use]
    pub fn shared(&self, theirs: &Sums) -> Self {
        let mut shared = self.clone();
        self.differing_buckets(theirs).for_each(|Run(first, last)| shared.0.remove(first..=last));
        shared
    }

    /// Returns the buckets that don't match `theirs`.
    fn differing_buckets(&self, theirs: &Sums) -> impl Iterator<Item = Run> {
        let theirs = theirs.0.iter().map(Some).chain(std::iter::repeat(None));
        let pairs = buckets().zip(theirs);
        pairs.filter(|(bucket, sum)| *sum != Some(&self.sum(*bucket))).map(|(bucket, _)| bucket)
    }

    /// Hashes a bucket to a full 64 bits. A collision would lose data, because writes that the peer
    /// never saw would look deleted.
    fn sum(&self, bucket: Run) -> u64 {
        if self.within(bucket).next().is_none() {
            // Most buckets are empty, and zero encodes compactly.
            return 0;
        }
        let mut hasher = blake3::Hasher::new();
        for Run(first, last) in self.within(bucket) {
            let numbers = [first.actor, first.counter.get(), last.actor, last.counter.get()];
            hasher.update(numbers.map(u64::to_le_bytes).as_flattened());
        }
        let mut sum = [0; 8];
        hasher.finalize_xof().fill(&mut sum);
        u64::from_le_bytes(sum)
    }
}

impl Extend<Run> for CausalContext {
    fn extend<T: IntoIterator<Item = Run>>(&mut self, runs: T) {
        self.0.extend(runs.into_iter().map(|run| run.0..=run.1).filter(|run| !run.is_empty()));
    }
}

impl FromIterator<Run> for CausalContext {
    fn from_iter<T: IntoIterator<Item = Run>>(runs: T) -> Self {
        let mut context = Self::default();
        context.extend(runs);
        context
    }
}

impl From<Run> for CausalContext {
    fn from(run: Run) -> Self {
        Self::from_iter([run])
    }
}

fn buckets() -> impl Iterator<Item = Run> {
    let firsts = (0..BUCKETS).map(|n| n * BUCKET_ACTORS);
    firsts.map(|first| Run::of_actors(first..=first + (BUCKET_ACTORS - 1)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::num::NonZeroU64;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::wire::encode;

    /// Draws from a small set so that dots collide. Includes boundary values for actors, buckets
    /// and counters.
    fn any_dot() -> impl Strategy<Value = Dot> {
        let edges = [0, 1, (1 << 55) - 1, 1 << 55, u64::MAX - 1, u64::MAX];
        let counters = prop_oneof![4 => 1..12_u64, 1 => u64::MAX - 2..=u64::MAX];
        (prop::sample::select(edges.to_vec()), counters)
            .prop_map(|(actor, counter)| Dot { actor, counter: NonZeroU64::new(counter).unwrap() })
    }

    fn any_dots() -> impl Strategy<Value = Vec<Dot>> {
        vec(any_dot(), 0..60)
    }

    fn context(dots: &[Dot]) -> CausalContext {
        let mut context = CausalContext::default();
        for dot in dots {
            context.insert(*dot);
        }
        context
    }

    proptest! {
        #[test]
        fn a_context_is_a_set_of_dots(a in any_dots(), b in any_dots(), other in any_dot()) {
            let plain_a = BTreeSet::from_iter(&a);
            let plain_b = BTreeSet::from_iter(&b);
            let mut united = context(&a);
            let of_b = context(&b);
            prop_assert_eq!(united == of_b, plain_a == plain_b);
            let only_a: Vec<_> = plain_a.difference(&plain_b).map(|dot| **dot).collect();
            prop_assert_eq!(united.without(&of_b), context(&only_a));
            prop_assert_eq!(united.intersection(&of_b), united.without(&context(&only_a)));
            prop_assert_eq!(united.count(), plain_a.len() as u64);
            let of_one: Vec<_> = a.iter().copied().filter(|dot| dot.actor == other.actor).collect();
            prop_assert_eq!(united.of([other.actor]), context(&of_one));
            united.unite(&of_b);
            for dot in a.iter().chain(&b).chain([&other]) {
                prop_assert_eq!(united.contains(*dot), plain_a.contains(dot) || plain_b.contains(dot));
            }
        }

        #[test]
        fn two_nodes_learn_each_others_context(a in any_dots(), b in any_dots()) {
            let a = context(&a);
            let b = context(&b);
            let mut learnt = a.shared(&b.sums());
            learnt.extend(b.difference(&a.sums()));
            prop_assert_eq!(&learnt, &b);
            prop_assert_eq!(b.difference(&b.sums()).count(), 0);
        }

        #[test]
        fn arbitrary_runs_and_sums_cause_no_panic(
            first in any_dot(), last in any_dot(), a in any_dots(),
            sums in vec(any::<u64>(), 0..600),
        ) {
            let mut context = context(&a);
            context.extend([Run(first, last)]);
            prop_assert!(context.contains(first) || last < first);
            let all: Vec<_> = context.difference(&Sums(sums)).collect();
            let mut copy = CausalContext::default();
            copy.extend(all);
            prop_assert_eq!(copy, context);
        }
    }

    #[test]
    fn two_busy_nodes_exchange_little_of_a_large_context() {
        let dot = |nth: u64, counter| Dot {
            actor: nth.wrapping_mul(0x9E37_79B9_7F4A_7C15),
            counter: NonZeroU64::new(counter).unwrap(),
        };
        let mut old = CausalContext::default();
        old.extend((0..50_000).map(|nth| Run::up_to(dot(nth, 1 << 20))));
        let [a, b] = [1, 2].map(|busy| {
            let mut context = old.clone();
            context.insert(dot(busy, (1 << 20) + 1));
            context
        });
        let sent = |own: &CausalContext, peer: &CausalContext| {
            let runs: Vec<_> = own.difference(&peer.sums()).collect();
            encode(&own.sums()).len() + encode(&runs).len()
        };
        let bytes = sent(&a, &b) + sent(&b, &a);
        assert!((10_000..20_000).contains(&bytes), "{bytes} bytes");
    }
}
