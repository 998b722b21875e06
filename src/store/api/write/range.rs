//! Deleting all keys under a prefix, either atomically or in small steps. Strong keys always stay.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;

use crate::api::Store;
use crate::batch::WriteBatch;
use crate::engine::StorageError;
use crate::format::{NewValue, Stored};
use crate::state::tree::tag_of;
use crate::types::{Change, Scope, WriteError};
use kvs_core::model::{Content, Key, Prefix, Tags, Version};
use kvs_core::proto::merkle::Sum;

const STEP_KEYS: usize = 256;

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
        self.run(Some("delete_range"), move |batch| {
            batch.admit([&Change::Delete])?;
            let element_key = &batch.shared.merkle_key;
            let mut sum = Sum::default();
            let mut live = Vec::new();
            for key in candidates(batch, &prefix, limit)? {
                if let Some(stored) = batch.live(&key)? {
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
            Ok(delete_all(batch, &live, true))
        })
        .await
    }

    /// Deletes the live values in `scope` in small steps and returns their number. Values written in
    /// the meantime are kept.
    ///
    /// # Errors
    /// Fails like [`Self::write`]. Some values may already have been deleted.
    pub async fn delete_in_steps(&self, scope: Scope) -> Result<u64, WriteError> {
        let start = self.shared.now();
        let (mut from, end) = scope.bounds();
        // Existing values with future timestamps would otherwise be mistaken for new writes.
        let ahead = self.fold(scope, false, HashSet::new(), move |ahead, _, entry| {
            if entry.header.version.timestamp > start {
                ahead.insert(entry.header.version.uuid);
            }
            ControlFlow::Continue(())
        });
        let ahead = ahead.await?;
        let mut deleted = 0;
        loop {
            let end = end.clone();
            let step = self.blocking(move |store| store.next_step(&from, end.as_deref()));
            let mut old = step.await?;
            let Some((last, _)) = old.last() else { return Ok(deleted) };
            from = [last.as_bytes(), &[0]].concat();
            old.retain(|(key, version)| {
                !key.is_strong() && (version.timestamp <= start || ahead.contains(&version.uuid))
            });
            if !old.is_empty() {
                let step = self.run(Some("delete_range"), |batch| {
                    batch.admit([&Change::Delete])?;
                    let mut unchanged = Vec::new();
                    for (key, old) in old {
                        let live =
                            batch.live(&key)?.filter(|it| it.header.version.uuid == old.uuid);
                        unchanged.extend(live.map(|stored| (key, stored)));
                    }
                    Ok(delete_all(batch, &unchanged, false))
                });
                deleted += step.await?;
            }
        }
    }

    fn next_step(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
    ) -> Result<Vec<(Key, Version)>, StorageError> {
        let mut found = Vec::new();
        self.shared.visit_live(end, from, self.shared.now(), |key, stored| {
            found.push((key, stored.header.version));
            if found.len() < STEP_KEYS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(found)
    }
}

/// Writes tombstones that share one uuid, like the writes of a transaction.
fn delete_all(batch: &mut WriteBatch<'_>, live: &[(Key, Arc<Stored>)], is_atomic: bool) -> u64 {
    let mut stamp = batch.stamp(None, true);
    stamp.has_siblings = is_atomic && live.len() > 1;
    let start = batch.pending.feed.len();
    for (key, stored) in live {
        let header = stamp.header(Some(stored), Content::Tombstone, None);
        batch.put_local(key, stamp.draft(header, NewValue::Bytes(Bytes::new())), "delete");
        stamp.dot = stamp.dot.next();
    }
    batch.end_unit(start);
    live.len() as u64
}

/// Returns the keys under `prefix` that may be live, on disk or in this batch. Stops once more than
/// `limit` are certain to be.
fn candidates(
    batch: &WriteBatch<'_>,
    prefix: &Prefix,
    limit: usize,
) -> Result<BTreeSet<Key>, StorageError> {
    let in_batch = &batch.pending.records;
    let mut found = BTreeSet::new();
    batch.shared.visit_live(
        prefix.end().as_deref(),
        &prefix.first(),
        batch.now,
        |key, stored| {
            if !stored.is_dead() {
                found.insert(key);
            }
            let is_enough = found.len() > limit + in_batch.len();
            if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        },
    )?;
    found.extend(in_batch.keys().filter(|key| prefix.covers(key) && !key.is_internal()).cloned());
    Ok(found)
}
