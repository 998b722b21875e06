//! Tracks which earlier writes a write descends from.
//!
//! An ancestry is a bounded version vector. It lists dots (write ids) and not timestamps, because a
//! timestamp can go back when a clock is corrected or a disk is restored.

use serde::{Deserialize, Deserializer, Serialize};

use super::{Dot, Header, Invalid};

/// The maximum number of ancestry entries in a record.
pub const ANCESTRY_ENTRIES_MAX: usize = 16;

/// The last write of each other actor in a record's line of writes, newest first. Beyond
/// [`ANCESTRY_ENTRIES_MAX`] actors, the oldest are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize)]
pub struct Ancestry(Vec<Dot>);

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

    /// Builds an ancestry from decoded entries.
    ///
    /// # Errors
    /// Fails if there are too many.
    pub fn from_dots(dots: Vec<Dot>) -> Result<Self, Invalid> {
        if dots.len() > ANCESTRY_ENTRIES_MAX {
            return Err(Invalid("`ancestry` must have at most 16 entries"));
        }
        Ok(Self(dots))
    }

    /// The entries, newest first.
    pub fn dots(&self) -> &[Dot] {
        &self.0
    }

    /// Whether older entries may have been left out.
    pub fn is_full(&self) -> bool {
        self.0.len() == ANCESTRY_ENTRIES_MAX
    }
}

impl Header {
    /// This write and its ancestry.
    fn line(&self) -> impl Iterator<Item = Dot> {
        std::iter::once(self.dot).chain(self.ancestry.0.iter().copied())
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
            None if self.line().any(|dot| other.ancestry.0.contains(&dot)) => Causality::Forked,
            None => Causality::Unrelated,
        }
    }
}

impl<'de> Deserialize<'de> for Ancestry {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::from_dots(Vec::deserialize(from)?).map_err(serde::de::Error::custom)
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
                writers in proptest::collection::vec(0..24_u64, 1..80),
            ) {
                let write = |replaced: Option<&Header>, dot| {
                    Header { dot, ancestry: Ancestry::after(replaced, dot), ..template.clone() }
                };
    let mut line = Vec::new();
    let mut forks = Vec::new();
                for (counter, actor) in (1..).zip(writers) {
                    line.push(write(line.last(), Dot::new(actor, counter)));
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

    #[test]
    fn a_list_from_outside_is_checked() {
        let dots = |count| (0..count).map(|actor| Dot::new(actor, 1)).collect();
        assert!(Ancestry::from_dots(dots(16)).is_ok());
        assert!(Ancestry::from_dots(dots(17)).is_err());
    }
}
