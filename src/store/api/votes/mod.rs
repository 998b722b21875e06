//! The handle for the quorum. The rules are in [`crate::votes`].

pub(crate) mod propose;
pub(crate) mod replica;
mod voter;

use super::Store;
use crate::state::VoteState;

impl Store {
    /// The handle for the quorum.
    pub fn votes(&self) -> Votes<'_> {
        Votes { store: self }
    }
}

/// The quorum's view of the store: the configuration, this node's votes and its replica of the
/// strong keys.
#[derive(Clone, Copy, Debug)]
pub struct Votes<'a> {
    pub(super) store: &'a Store,
}

impl<'a> Votes<'a> {
    fn state(self) -> &'a VoteState {
        &self.store.shared.votes
    }
}
