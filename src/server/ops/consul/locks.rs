//! Freeing the keys of Consul sessions that have ended.
//!
//! A locked key names its Consul session, but a session does not list its keys. Instead, a request
//! that reads a locked key releases the lock if the session is no longer live. Each node also
//! sweeps for such keys, in case nobody reads them. So nothing has to be repaired after a crash.
//!
//! A lock that a site's client holds is released in the same way if the key leaves the site scope.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use super::item::{Item, expect_unchanged};
use super::key_concurrency;
use super::sessions::{ConsulSessionInfo, ConsulSessions};
use super::swap::SwapOutcome::{Again, Done};
use super::swap::{put_json, read_strong, reserved_key, swap_as_node, until_swapped};
use crate::ops::{Caller, Consistency, Error, Ops};
use kvs_core::model::Key;
use kvs_store::{Change, Lifetime};

/// The lifetime of the note that a key is in its lock delay. It outlasts the longest delay.
const DELAY_NOTE_KEPT: Duration = Duration::from_secs(120);
/// How often a request that waits for the end of a lock delay looks again.
const DELAY_POLL: Duration = Duration::from_millis(500);

/// The strong keys that name a session as their holder.
#[derive(Clone, Copy)]
pub(super) struct Locks<'a> {
    ops: &'a Arc<Ops>,
    sessions: ConsulSessions<'a>,
}

impl<'a> Locks<'a> {
    pub(super) fn new(ops: &'a Arc<Ops>) -> Self {
        Self { ops, sessions: ConsulSessions::new(ops) }
    }

    /// Returns the keys among `items` whose holder has ended, or may no longer write them.
    pub(super) async fn orphaned_keys(
        self,
        items: &[Item],
        consistency: Consistency,
    ) -> Result<Vec<Key>, Error> {
        let holders = items.iter().filter_map(|item| item.holder).collect();
        let live = self.sessions.live_among(holders, consistency).await?;
        let is_held = |id, key| {
            live.get(&id).is_some_and(|info| self.sessions.may_write(id, Some(info), key))
        };
        let orphans = items.iter().filter(|it| it.holder.is_some_and(|id| !is_held(id, &it.key)));
        Ok(orphans.map(|item| item.key.clone()).collect())
    }

    /// Frees these keys, unless they turn out to be held.
    pub(super) async fn free_all(self, caller: &Caller, keys: Vec<Key>) -> Result<(), Error> {
        stream::iter(keys)
            .map(Ok)
            .try_for_each_concurrent(key_concurrency(caller), |key| async move {
                self.read_and_free(caller, &key).await.map(drop)
            })
            .await
    }

    /// Reads keys of one group from the majority at once. Leaves out the orphans, which have to be
    /// [freed](Self::read_and_free) one by one.
    pub(super) async fn read_group(
        self,
        keys: BTreeSet<Key>,
    ) -> Result<BTreeMap<Key, Option<Item>>, Error> {
        let mut found: BTreeMap<_, _> = keys.iter().map(|key| (key.clone(), None)).collect();
        let values = self.ops.with_short_timeout(self.ops.node.quorum.read_group(keys)).await?;
        let items: Vec<_> = values.into_iter().map(|(key, entry)| Item::of(key, entry)).collect();
        let orphans = self.orphaned_keys(&items, Consistency::Quorum).await?;
        found.extend(items.into_iter().map(|item| (item.key.clone(), Some(item))));
        for key in &orphans {
            found.remove(key);
        }
        Ok(found)
    }

    /// Reads a strong key from the majority, and frees it first if it is an orphan.
    pub(super) async fn read_and_free(
        self,
        caller: &Caller,
        key: &Key,
    ) -> Result<Option<Item>, Error> {
        until_swapped(self.ops, || async move {
            let Some(entry) = read_strong(self.ops, key).await? else { return Ok(Done(None)) };
            let item = Item::of(key.clone(), entry);
            let Some(holder) = item.holder else { return Ok(Done(Some(item))) };
            // This node's replica may lack a new session, which would then seem to have ended.
            let session = self.sessions.read(holder, Consistency::Quorum).await?;
            let may_write = self.sessions.may_write(holder, session.as_ref(), key);
            if let Some(session) = session {
                if session.is_live() && may_write {
                    return Ok(Done(Some(item)));
                }
                // The note comes first, so that nobody sees the key free without its delay.
                self.start_lock_delay(caller, &item, &session).await?;
            }
            let change = if item.is_ephemeral && may_write {
                Change::Delete
            } else {
                item.next_version(item.value.clone(), item.flags)
                    .released()
                    .to_change(Lifetime::Keep)
            };
            swap_as_node(
                self.ops,
                caller,
                key.clone(),
                change,
                Some(expect_unchanged(Some(&item))),
            )
            .await?;
            // Whoever has changed the key, it has to be read again.
            Ok(Again)
        })
        .await
    }

    /// Notes that `item` has lost its `holder`. A slow reader must not replace the note of a later
    /// holder, so the note is swapped, and only while the key is known to be unchanged.
    async fn start_lock_delay(
        self,
        caller: &Caller,
        item: &Item,
        holder: &ConsulSessionInfo,
    ) -> Result<(), Error> {
        // The delay ends with the session or the note, and a session that is live may never end.
        let kept = if holder.is_live() { holder.lock_delay() } else { DELAY_NOTE_KEPT };
        if kept.is_zero() {
            return Ok(());
        }
        let key = &delay_key(&item.key);
        until_swapped(self.ops, || async move {
            let note = read_strong(self.ops, key).await?.map(|entry| Item::of(key.clone(), entry));
            let current = read_strong(self.ops, &item.key).await?;
            if current.is_none_or(|it| Item::of(item.key.clone(), it).stored != item.stored) {
                return Ok(Done(()));
            }
            let change = put_json(&holder.id, Lifetime::For(kept));
            let condition = Some(expect_unchanged(note.as_ref()));
            swap_as_node(self.ops, caller, key.clone(), change, condition).await
        })
        .await
    }

    /// Whether the session that last lost `key` is still in its lock delay.
    pub(super) async fn is_delayed(self, key: &Key) -> Result<bool, Error> {
        match self.last_holder(key).await? {
            Some(id) => Ok(self.sessions.read(id, Consistency::Quorum).await?.is_some()),
            None => Ok(false),
        }
    }

    /// Waits for the end of a lock delay that began while `key` was being acquired.
    ///
    /// A swap that expects an absent key also succeeds if another holder has come and gone since the
    /// read. The swap may be part of a transaction and cannot be undone, so its response is held.
    pub(super) async fn await_lock_delay(self, key: &Key) -> Result<(), Error> {
        let Some(id) = self.last_holder(key).await? else { return Ok(()) };
        while let Some(loser) = self.sessions.read(id, Consistency::Quorum).await? {
            if loser.is_live() && self.last_holder(key).await? != Some(id) {
                break;
            }
            tokio::time::sleep(DELAY_POLL).await;
        }
        Ok(())
    }

    async fn last_holder(self, key: &Key) -> Result<Option<Uuid>, Error> {
        let note = read_strong(self.ops, &delay_key(key)).await?.and_then(|entry| entry.body);
        Ok(note.and_then(|note| serde_json::from_slice(&note).ok()))
    }
}

/// Returns the key of the note that names the last session to lose `key`.
fn delay_key(key: &Key) -> Key {
    reserved_key(&format!("delays/{}", blake3::hash(key.as_bytes()).to_hex()))
}

#[cfg(test)]
mod tests {
    use super::super::sessions::session_key;
    use super::*;
    use crate::ops::shared::range::short_hash;

    #[test]
    fn the_schema_is_pinned() {
        let key = Key::parse("strong/a").unwrap();
        let holder = Some(Uuid::from_u128(1));
        let item = Item { flags: 2, lock_index: 3, holder, ..Item::new(key.clone()) };
        let item = Item { is_ephemeral: true, created: Some(4), ..item };
        let Change::Put { content, .. } = item.to_change(Lifetime::Keep) else { panic!() };
        let kvs_core::model::Content::Value { content_type, .. } = content else { panic!() };
        kvs_schema::Schema::default()
            .value("content type of a lock", content_type.as_str())
            .value("key of a lock delay", delay_key(&key).as_str())
            .value("key of a session", session_key(Uuid::from_u128(1)).as_str())
            .value("hash of an owner or a list", short_hash(&[b"a", b"b"]))
            .check("consul");
    }
}
