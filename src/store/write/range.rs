//! Writes that depend on a whole range: deleting all keys under a prefix, either atomically or in
//! small steps, and transactions that were planned from a list. The empty prefix leaves the strong
//! keys alone.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use super::decide::Budget;
use crate::model::{Content, Key, Prefix, Tags, TextPrefix};
use crate::proto::digest::Sum;
use crate::store::families::Group;
use crate::store::families::records::NewValue;
use crate::store::families::stored::Stored;
use crate::store::read::digest::tag_of;
use crate::store::{Change, StorageError, Store, Txn, TxnDone, WriteError};

const STEP_KEYS: usize = 256;

/// The writer goes through a listed range again, and no other write can proceed meanwhile.
const LISTED_KEYS_MAX: usize = 100_000;

/// A range that a transaction was planned from.
pub struct ListedRange {
    /// The keys that were listed.
    pub prefix: TextPrefix,
    /// Whether the plan should have included a key, but did not.
    pub was_missed: Box<dyn Fn(&Key) -> bool + Send + Sync>,
}

impl Store {
    /// Atomically deletes all live values under `prefix` if one of `tags` matches
    /// [`Self::range_tag`], and returns their number. This blocks other writes for about 20 µs per
    /// value.
    ///
    /// # Errors
    /// Returns [`WriteError::RangeTooLarge`] if there are more than `limit` values. Otherwise fails
    /// like [`Self::write`].
    pub async fn delete_range(
        &self,
        prefix: Prefix,
        tags: Tags,
        limit: usize,
    ) -> Result<u64, WriteError> {
        if prefix.is_strong() {
            return Err(WriteError::StrongKey);
        }
        self.run(Some("delete_range"), move |group| {
            group.admit([&Change::Delete])?;
            let element_key = group.shared.tree().element_key();
            let mut sum = Sum::default();
            let mut live = Vec::new();
            for key in candidates(group, &(&prefix).into(), limit)? {
                if let Some(stored) = group.live(&key)? {
                    sum.add(&element_key.element(key.as_bytes(), &stored.header.hash()));
                    live.push((key, stored));
                }
            }
            if live.len() > limit {
                return Err(WriteError::RangeTooLarge);
            }
            if matches!(tags, Tags::These(tags) if !tags.contains(&tag_of(&sum))) {
                return Err(WriteError::PreconditionFailed { current: None });
            }
            live.retain(|(key, _)| !key.is_strong());
            Ok(delete_all(group, &live))
        })
        .await
    }

    /// Runs a transaction that was planned from the `listed` ranges, unless a key has appeared in
    /// one of them. Returns `None` in that case. `txn.uuid` is not remembered.
    ///
    /// # Errors
    /// Fails like [`Self::txn`].
    pub async fn txn_after_listing(
        &self,
        txn: Txn,
        listed: Vec<ListedRange>,
    ) -> Result<Option<TxnDone>, WriteError> {
        if txn.keys().any(Key::is_strong) {
            return Err(WriteError::StrongKey);
        }
        self.run(Some("txn"), move |group| {
            for range in listed {
                let keys = candidates(group, &range.prefix, LISTED_KEYS_MAX)?;
                if keys.len() > LISTED_KEYS_MAX {
                    return Err(WriteError::RangeTooLarge);
                }
                for key in keys.iter().filter(|key| (range.was_missed)(key)) {
                    if group.live(key)?.is_some() {
                        return Ok(None);
                    }
                }
            }
            group.txn(&txn, None, &mut Budget::new(0, None))
        })
        .await
    }

    /// Deletes the live values under `prefix` in small steps and returns their number. Values
    /// written in the meantime are kept.
    ///
    /// # Errors
    /// Fails like [`Self::write`]. Some values may already have been deleted.
    pub async fn delete_below(&self, prefix: &Prefix) -> Result<u64, WriteError> {
        if prefix.is_strong() {
            return Err(WriteError::StrongKey);
        }
        let start = self.shared.now();
        let range = prefix.clone();
        // Existing values with future timestamps would otherwise be mistaken for new writes.
        let ahead = self.blocking(move |store| {
            let mut ahead = HashSet::new();
            store.shared.visit_live(
                range.end().as_deref(),
                &range.first(),
                start,
                |_, stored| {
                    if stored.header.version.timestamp > start {
                        ahead.insert(stored.header.version.uuid);
                    }
                    ControlFlow::Continue(())
                },
            )?;
            Ok::<_, StorageError>(ahead)
        });
        let ahead = ahead.await?;
        let mut deleted = 0;
        let mut after = None;
        loop {
            let page = self.scan(prefix, after.as_ref(), STEP_KEYS, None).await?;
            let local = page.items.into_iter().filter(|(key, _)| !key.is_strong());
            let versions = local.map(|(key, entry)| (key, entry.header.version));
            let old: Vec<_> =
                versions.filter(|(_, v)| v.timestamp <= start || ahead.contains(&v.uuid)).collect();
            if !old.is_empty() {
                let step = self.run(Some("delete_range"), |group| {
                    group.admit([&Change::Delete])?;
                    let mut unchanged = Vec::new();
                    for (key, old) in old {
                        let live =
                            group.live(&key)?.filter(|it| it.header.version.uuid == old.uuid);
                        unchanged.extend(live.map(|stored| (key, stored)));
                    }
                    Ok(delete_all(group, &unchanged))
                });
                deleted += step.await?;
            }
            after = page.next;
            if after.is_none() {
                return Ok(deleted);
            }
        }
    }
}

/// Writes tombstones that share one uuid, like the writes of a transaction.
fn delete_all(group: &mut Group<'_>, live: &[(Key, Arc<Stored>)]) -> u64 {
    let mut stamp = group.stamp(None, true);
    for (key, stored) in live {
        let header = stamp.header(Some(stored), Content::Tombstone, None);
        group.put_local(key, stamp.draft(header, NewValue::Bytes(Bytes::new())), "delete");
        stamp.dot = stamp.dot.next();
    }
    live.len() as u64
}

/// Returns the keys under `prefix` that may be live, on disk or in this group. Stops once more than
/// `limit` are certain to be.
fn candidates(
    group: &Group<'_>,
    prefix: &TextPrefix,
    limit: usize,
) -> Result<BTreeSet<Key>, StorageError> {
    let in_group = &group.pending.records;
    let mut found = BTreeSet::new();
    group.shared.visit_live(
        prefix.end().as_deref(),
        prefix.as_str().as_bytes(),
        group.now,
        |key, stored| {
            if !stored.is_dead() {
                found.insert(key);
            }
            let is_enough = found.len() > limit + in_group.len();
            if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        },
    )?;
    found.extend(in_group.keys().filter(|key| prefix.covers(key)).cloned());
    Ok(found)
}
