//! Chooses the keys of the entries that a transaction appends to logs.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::decide::{self, InspectionLimit};
use crate::batch::{Stamp, WriteBatch};
use crate::format::Draft;
use crate::types::replay::hash_of;
use crate::types::{Change, WriteError};
use kvs_core::model::log::{EntryId, Place};
use kvs_core::model::{Key, Timestamp};

/// A writer that has been idle for this long starts afresh, since its cursor will expire.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(366 * 86_400);

/// A writer's latest entry.
///
/// Its format is frozen.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Tail {
    place: Place,
    /// Only the process that began a run continues it, because a disk can be rolled back.
    actor: u64,
    at: Timestamp,
}

/// The tails that one transaction changes, by their names in the `meta` family.
#[derive(Default)]
pub(super) struct Appends(BTreeMap<String, Tail>);

impl Appends {
    /// Makes the next entry of `folder`, without storing it.
    pub(super) fn draft(
        &mut self,
        batch: &mut WriteBatch<'_>,
        folder: &Key,
        change: &Change,
        (stamp, budget): (&Stamp, &mut InspectionLimit<'_>),
    ) -> Result<(Key, Draft), WriteError> {
        let draft = decide::apply(None, change, stamp, budget)?;
        let writer = EntryId::writer_of(folder, &batch.shared.settings.name);
        let name = format!("tail/{writer}");
        let stored = match self.0.get(&name) {
            Some(tail) => Some(*tail),
            None => batch.overlay.meta::<Tail>(&name)?,
        };
        // A resumed machine also resumes its random state, so the time and the value count too.
        let seed = (batch.shared.clock.random::<16>(), &draft.header);
        let hash = hash_of("kvs 2027-01 entry id", &seed);
        let random = u64::from_le_bytes(hash.first_chunk().copied().unwrap_or_default());
        let tail = stored.filter(|it| batch.now.since(it.at) < IDLE_MAX);
        let next = tail.filter(|it| it.actor == stamp.dot.actor).and_then(|it| it.place.next());
        let first = || Place::first(stored.map(|it| it.place), batch.now, random);
        let place = next.unwrap_or_else(first);
        let follows = tail.filter(|_| next.is_none()).map(|it| it.place);
        let key = EntryId { writer: &writer, place, follows }.key(random);
        let key = key.map_err(|_| WriteError::ContentTooLarge)?;
        if batch.current(&key)?.is_some() {
            // Nobody can have guessed the key, but an entry must never replace a value.
            return Err(WriteError::OtherRequest);
        }
        self.0.insert(name, Tail { place, actor: stamp.dot.actor, at: batch.now });
        Ok((key, draft))
    }

    pub(super) fn store(self, batch: &mut WriteBatch<'_>) {
        for (name, tail) in &self.0 {
            batch.overlay.put_meta(name, tail);
        }
    }
}
