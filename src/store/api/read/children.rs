//! Lists the keys and directories directly under a prefix, without reading what the directories hold.

use uuid::Uuid;

use crate::api::Store;
use crate::engine::{ScanStep, StorageError};
use crate::state::tree::{CLIENT_RANGES, tag_of};
use crate::types::{Page, Scope};
use kvs_core::model::{Dot, Header, Key, Prefix, Version};

/// A child's position in a listing. Keys sort as `name` and directories as `name/`. The same name
/// can appear as both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChildPlace {
    /// A key.
    Key(Key),
    /// A directory.
    Dir(Key),
}

impl ChildPlace {
    /// The full path, without a trailing `/`.
    pub fn path(&self) -> &Key {
        match self {
            Self::Key(path) | Self::Dir(path) => path,
        }
    }

    /// The smallest key that sorts after this child.
    pub fn end(&self) -> Vec<u8> {
        match self {
            Self::Key(path) => [path.as_bytes(), &[0]].concat(),
            Self::Dir(path) => [path.as_bytes(), &[b'/' + 1]].concat(),
        }
    }
}

/// A direct child of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChildEntry {
    /// The child's path and kind.
    pub place: ChildPlace,
    /// The version of a key's live value; `None` for a directory.
    pub version: Option<Version>,
    /// The dot of that value.
    pub dot: Option<Dot>,
}

impl ChildEntry {
    /// A key, with the header of its live value.
    pub fn of_key(key: Key, header: &Header) -> Self {
        Self { place: ChildPlace::Key(key), version: Some(header.version), dot: Some(header.dot) }
    }

    /// A directory.
    pub fn of_dir(dir: Key) -> Self {
        Self { place: ChildPlace::Dir(dir), version: None, dot: None }
    }
}

impl Store {
    /// Lists up to `limit` direct children of `prefix`, resuming from the cursor `after`. A
    /// directory is only listed if it contains a live value.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn children(
        &self,
        prefix: &Prefix,
        after: Option<&ChildPlace>,
        limit: usize,
    ) -> Result<Page<ChildEntry, ChildPlace>, StorageError> {
        let from = after.map_or_default(ChildPlace::end).max(prefix.first());
        let prefix = prefix.clone();
        self.blocking(move |store| store.children_now(&prefix, &from, limit)).await
    }

    /// Like [`Self::range_tag`], for the keys in `parts` that are outside `hidden`. The parts must not
    /// overlap. On a site, the tag ignores changes of the site scope.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt record.
    pub async fn parts_tag(
        &self,
        parts: &[Scope],
        hidden: &Scope,
    ) -> Result<Option<Uuid>, StorageError> {
        let (hidden_from, hidden_end) = hidden.bounds();
        let mut shown = vec![(Vec::new(), Some(hidden_from))];
        shown.extend(hidden_end.map(|end| (end, None)));
        let clients = CLIENT_RANGES.map(|(from, end)| (from.to_vec(), end.map(<[u8]>::to_vec)));
        let parts: Vec<_> = parts.iter().map(Scope::bounds).collect();
        let sum = self.live_sum(overlaps(&parts, &overlaps(&shown, &clients))).await?;
        Ok(sum.as_ref().map(tag_of))
    }

    fn children_now(
        &self,
        prefix: &Prefix,
        from: &[u8],
        limit: usize,
    ) -> Result<Page<ChildEntry, ChildPlace>, StorageError> {
        let mut items = Vec::new();
        let mut more = false;
        let end = prefix.end();
        let now = self.shared.now();
        self.shared.visit_live_with((from, end.as_deref()), now, None, |key, stored, _| {
            more = items.len() >= limit;
            if more {
                return Ok(ScanStep::Stop);
            }
            let Some(dir) = prefix.directory(&key) else {
                items.push(ChildEntry::of_key(key, &stored.header));
                return Ok(ScanStep::Next);
            };
            // Seek past the rest of the directory instead of reading it.
            let child = ChildEntry::of_dir(dir);
            let step = ScanStep::Seek(child.place.end());
            items.push(child);
            Ok(step)
        })?;
        let next = if more { items.last().map(|child| child.place.clone()) } else { None };
        Ok(Page { items, next })
    }
}

/// The first key of a range, and its exclusive end if it has one.
type Bounds = (Vec<u8>, Option<Vec<u8>>);

/// Returns the ranges of the keys that are in both `some` and `others`.
fn overlaps(some: &[Bounds], others: &[Bounds]) -> Vec<Bounds> {
    let overlap = |(from, end): &Bounds, (other_from, other_end): &Bounds| {
        let (from, end) = (from.max(other_from), end.iter().chain(other_end).min());
        end.is_none_or(|end| from < end).then(|| (from.clone(), end.cloned()))
    };
    some.iter().flat_map(|one| others.iter().filter_map(move |other| overlap(one, other))).collect()
}
