//! How a write inherits its ancestry, and what two ancestries say about their writes.

use super::ancestry::ANCESTRY_ENTRIES_MAX;
use super::{Ancestry, Dot, Header};

/// How a write is related to another write to the same key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Causality {
    /// Its writer had seen the other write.
    Descends,
    /// It does not descend from the other write, although their lines meet.
    Forked,
    /// Their lines have nothing in common, as far as they are recorded.
    Unrelated,
}

impl Ancestry {
    /// Returns the ancestry of the write `dot`, which overwrites `replaced`, live or dead.
    pub fn after(replaced: Option<&Header>, dot: Dot) -> Self {
        let line = replaced.into_iter().flat_map(Header::line);
        Self(line.filter(|it| it.actor != dot.actor).take(ANCESTRY_ENTRIES_MAX).collect())
    }
}

impl Header {
    /// Whether a transaction has written this record together with others, which have to be shown
    /// with it.
    ///
    /// The flag is the write's own dot at the start of its ancestry. So it is stored, hashed and sent
    /// with the record.
    pub fn is_in_txn(&self) -> bool {
        self.ancestry.0.first() == Some(&self.dot)
    }

    /// Sets the flag of [`Self::is_in_txn`].
    pub fn flag_in_txn(&mut self) {
        self.ancestry = Ancestry(self.line().take(ANCESTRY_ENTRIES_MAX).collect());
    }

    /// Returns the same write under another dot.
    #[must_use]
    pub fn with_dot(&self, dot: Dot) -> Self {
        let flag = self.is_in_txn().then_some(dot);
        let ancestry = Ancestry(flag.into_iter().chain(self.ancestors()).collect());
        Self { dot, ancestry, ..self.clone() }
    }

    /// The last write of each other actor that this one descends from.
    pub fn ancestors(&self) -> impl Iterator<Item = Dot> {
        self.ancestry.0.iter().copied().skip(self.is_in_txn().into())
    }

    /// This write and its ancestors.
    pub fn line(&self) -> impl Iterator<Item = Dot> {
        std::iter::once(self.dot).chain(self.ancestors())
    }

    /// Returns how this write is related to `other`, a different write to the same key.
    pub fn causality(&self, other: &Self) -> Causality {
        match self.line().find(|dot| dot.actor == other.dot.actor) {
            // A machine that was resumed from a snapshot can give two writes the same dot.
            Some(dot) if dot.counter >= other.dot.counter && self.dot != other.dot => {
                Causality::Descends
            }
            Some(_) => Causality::Forked,
            // A common ancestor is older than `other`, so it would have been left out first.
            None if self.line().any(|dot| other.ancestry.dots().contains(&dot)) => {
                Causality::Forked
            }
            None => Causality::Unrelated,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::model::record::tests::any_header;

    proptest! {
        #[test]
        fn causality_is_exact_unless_the_ancestry_is_full(
            template in any_header(),
            writers in proptest::collection::vec((0..24_u64, any::<bool>()), 1..80),
        ) {
            let write = |replaced: Option<&Header>, dot| {
                Header { dot, ancestry: Ancestry::after(replaced, dot), ..template.clone() }
            };
            let mut line = Vec::new();
            let mut forks = Vec::new();
            for (counter, (actor, is_in_txn)) in (1..).zip(writers) {
                let mut next = write(line.last(), Dot::new(actor, counter));
                if is_in_txn {
                    next.flag_in_txn();
                }
                prop_assert_eq!(next.is_in_txn(), is_in_txn);
                prop_assert_eq!(next.with_dot(Dot::new(98, 1)).is_in_txn(), is_in_txn);
                line.push(next);
                forks.push(write(line.last(), Dot::new(100 + counter, 1)));
            }
            let last = line.pop().unwrap();
            for ancestor in &line {
                let causality = last.causality(ancestor);
                let is_left_out = causality == Causality::Unrelated && last.ancestry.is_full();
                prop_assert!(causality == Causality::Descends || is_left_out, "{causality:?}");
                prop_assert_ne!(ancestor.causality(&last), Causality::Descends);
            }
            for fork in &forks {
                prop_assert_ne!(last.causality(fork), Causality::Descends);
            }
            let sibling = write(line.last(), Dot::new(99, 1));
            prop_assert_eq!(last.causality(&sibling) == Causality::Forked, !line.is_empty());
        }
    }
}
