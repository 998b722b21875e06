//! This node's copy of the [`SystemSet`], which is stored as a single meta entry.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::watch;

use super::Store;
use crate::format::codec::encode;
use crate::format::meta::{SYSTEM, decode};
use crate::types::WriteError;
use kvs_core::model::{NodeId, Timestamp};
use kvs_core::proto::system::{MEMBER_REVOCATIONS_MAX, SystemSet, TokenId};

impl Store {
    /// The handle for the system set.
    pub fn system_set(&self) -> StoredSystemSet<'_> {
        StoredSystemSet { store: self }
    }
}

/// Reads and changes the [`SystemSet`].
#[derive(Clone, Copy, Debug)]
pub struct StoredSystemSet<'a> {
    pub(super) store: &'a Store,
}

impl StoredSystemSet<'_> {
    /// The system set as of the last commit.
    pub fn current(self) -> Arc<SystemSet> {
        self.store.shared.system.current.borrow().clone()
    }

    /// Subscribes to committed changes of the system set.
    pub fn watch(self) -> watch::Receiver<Arc<SystemSet>> {
        self.store.shared.system.current.subscribe()
    }

    /// Calls `change` with the system set and the current time, and returns its result once the new
    /// set is durable. Dropping the future may lose the change.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn change<T>(
        self,
        change: impl FnOnce(&mut SystemSet, Timestamp) -> T,
    ) -> Result<T, WriteError> {
        let _guard = self.store.shared.system.update_lock.lock().await;
        let old = self.current();
        let mut set = (*old).clone();
        let result = change(&mut set, self.store.shared.now());
        if set != *old {
            let value = encode(&set);
            // Peers contribute to the set, so make sure the next start can read it.
            decode::<SystemSet>(SYSTEM, &value)?;
            self.store.put_meta(SYSTEM, value).await?;
            self.store.shared.system.current.send_replace(Arc::new(set));
        }
        Ok(result)
    }

    /// Revokes a token unless this node has revoked too many. Returns the time of revocation.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn revoke(self, id: TokenId) -> Result<Result<Timestamp, String>, WriteError> {
        let old_before = self.old_before();
        self.change(|set, now| set.revoke(&id, now, MEMBER_REVOCATIONS_MAX, old_before)).await
    }

    /// Adds the revocations that a hub has sent to this site.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn learn_revoked(self, revoked: &[(TokenId, Timestamp)]) -> Result<(), WriteError> {
        let old_before = self.old_before();
        self.change(|set, _| set.learn_revoked(revoked, old_before)).await.map(warn_of_refused)
    }

    /// Merges the part of the system set that the member called `peer` has sent.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn learn(
        self,
        theirs: &SystemSet,
        peer: &str,
        members: &BTreeSet<NodeId>,
    ) -> Result<(), WriteError> {
        let shared = &self.store.shared;
        let latest = shared.clocks.rules.latest_revocation(shared.clock.now());
        let old_before = self.old_before();
        let learnt = self.change(|set, _| set.learn(theirs, peer, old_before, latest, members));
        learnt.await.map(warn_of_refused)
    }

    /// The date before which a revocation may make room for another.
    fn old_before(self) -> Timestamp {
        // By the clock itself, one that was ahead for a while would make revoked tokens valid again.
        self.store.clocks().gc_horizon().minus(self.store.shared.settings.revocations_kept)
    }
}

fn warn_of_refused(count: usize) {
    if count > 0 {
        tracing::warn!(
            count,
            "the list of revoked tokens is full, so this node still accepts some tokens that were \
             revoked elsewhere; to invalidate them, rotate their signing key"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::meta;
    use kvs_core::proto::list::LIST_ITEMS_MAX;
    use kvs_core::proto::wire;

    const NOW: Timestamp = Timestamp::saturating(crate::tests::START);

    /// A full list of relayed revocations and `own` others, with the longest ids.
    fn flood(name: &str, own: usize) -> SystemSet {
        let id = |kind, n| format!("{:0>128}", format!("{name}{kind}{n}")).try_into().unwrap();
        let mut set = SystemSet::default();
        for n in 0..LIST_ITEMS_MAX {
            set.learn_revoked(&[(id("relayed", n), NOW)], NOW);
        }
        for n in 0..own {
            set.revoke(&id("own", n), NOW, usize::MAX, NOW).unwrap();
        }
        set
    }

    #[test]
    fn the_fullest_set_can_be_read() {
        let mut set = flood("own", MEMBER_REVOCATIONS_MAX);
        for name in ["a", "b", "c"] {
            set.learn(&flood(name, LIST_ITEMS_MAX), name, NOW, NOW, &BTreeSet::new());
        }
        assert_eq!(set.revoked().len(), 40_959);
        assert!(wire::decode::<SystemSet>(&wire::encode(&set)).unwrap() == set);
        assert!(meta::decode::<SystemSet>(meta::SYSTEM, &meta::encode(&set)).unwrap() == set);
    }
}
