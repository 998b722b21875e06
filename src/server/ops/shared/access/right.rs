//! What may be done with a key.

/// A set of things that may be done with a key. Writing does not imply reading.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Right(u8);

impl Right {
    pub(super) const NONE: Self = Self(0);
    pub(crate) const READ: Self = Self(0b001);
    /// Replacing a version that the request names, or creating an absent key.
    pub(crate) const SWAP: Self = Self(0b010);
    /// Replacing any version.
    pub(crate) const WRITE: Self = Self(0b110);
    pub(super) const ALL: Self = Self(0b111);

    pub(super) fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    pub(super) fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub(super) fn includes(self, other: Self) -> bool {
        self.intersection(other) == other
    }
}
