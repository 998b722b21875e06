//! What this node stores about its membership of a cluster.

use super::Store;
use crate::engine::StorageError;
use crate::format::meta::{self, MEMBERS, NAME, get};
use crate::state::identity::mark_of_duplicate;
use crate::types::WriteError;
use kvs_core::model::MemberState;
use kvs_core::model::member::KnownMember;

impl Store {
    /// Keeps this directory out of its cluster until it is repaired or renamed, both of which give it
    /// a new id. Otherwise its supervisor would restart it until the original was away for a moment.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn give_up_identity(&self) -> Result<(), WriteError> {
        self.put_meta(NAME, meta::encode(&mark_of_duplicate(&self.shared.settings.name))).await
    }

    /// Stores the list of known members. Once the last of the others has stopped and been forgotten,
    /// this node counts as one that never had a peer.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn put_members(&self, members: &[KnownMember]) -> Result<(), WriteError> {
        let new = members.to_vec();
        let job = self.run(None, move |batch| {
            let old: Vec<KnownMember> =
                batch.overlay.meta(MEMBERS).unwrap_or_default().unwrap_or_default();
            let is_other = |it: &KnownMember| it.member.id != batch.shared.identity.node;
            let others: Vec<_> = old.into_iter().filter(is_other).collect();
            // A member that has only fallen silent may be running on the other side of a cut.
            let have_left = others.iter().all(|it| it.state == MemberState::Stopped);
            if !others.is_empty() && have_left && !new.iter().any(is_other) {
                batch.totals().horizon.has_had_peer = false;
                batch.pending.stores_totals = true;
            }
            batch.overlay.put_meta(MEMBERS, &new);
            Ok(())
        });
        job.await
    }

    /// Gives up on the members that 0.1.0 has forgotten, as if they had left. Returns whether this
    /// node was still waiting for any. Call this only if it lists no other member.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn retire_forgotten(&self) -> Result<bool, WriteError> {
        let job = self.run(None, |batch| {
            batch.pending.stores_totals = true;
            Ok(std::mem::take(&mut batch.totals().horizon.has_had_peer))
        });
        job.await
    }

    /// Returns the list saved by [`Self::put_members`].
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub fn members(&self) -> Result<Vec<KnownMember>, StorageError> {
        Ok(get(self.shared.engine.as_ref(), MEMBERS)?.unwrap_or_default())
    }
}
