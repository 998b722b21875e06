//! Reads keys as they were at an earlier time. An answer is exact, or it is refused.
//!
//! A key's past is the line of `parent`s that has led to its current record. So it leaves out the
//! writes that have lost, and is the same on every node that can tell it.

use super::scan::page_start;
use crate::api::Store;
use crate::engine::{ScanStep, StorageError};
use crate::format::{Stored, checked_key, history, meta};
use crate::shared::Shared;
use crate::types::{Entry, Page};
use kvs_core::model::causality::Causality;
use kvs_core::model::{Header, Key, Prefix, Timestamp};

/// How many keys a refusal names.
const NAMED_MAX: usize = 100;
/// How many records are read from one snapshot while a range is checked.
const CHECKED_MAX: usize = 1024;

/// Why the past cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum PastError {
    /// The node cannot vouch for the answer.
    #[error("the past is only known since {}", earliest.rfc3339())]
    Unknown {
        /// From this time on, it can.
        earliest: Timestamp,
        /// Some of the keys whose history is too short. Without any, a whole key may be missing.
        keys: Vec<Key>,
    },
    /// Storage has failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// A key whose value may differ from the one that it had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// The value then, if there was one and it is known.
    pub then: Option<Entry>,
    /// The live value now.
    pub now: Option<Header>,
    /// Whether the key's history is too short.
    pub is_unknown: bool,
}

/// The store as it was at one time. Strong keys are not part of it.
#[derive(Clone, Copy, Debug)]
pub struct Past<'a> {
    store: &'a Store,
    at: Timestamp,
}

impl Store {
    /// The handle for reading the keys as they were `at` a time that has passed.
    pub fn past(&self, at: Timestamp) -> Past<'_> {
        Past { store: self, at }
    }
}

/// The live version of a key at some time, or else from when on that is known.
type Then = Result<Option<Stored>, Timestamp>;

impl Past<'_> {
    /// Returns the value that `key` had. Its bytes are only included `with_value`.
    ///
    /// # Errors
    /// See [`PastError`].
    pub async fn get(self, key: &Key, with_value: bool) -> Result<Option<Entry>, PastError> {
        let key = key.clone();
        self.run(move |past| {
            let then = match past.shared.stored(&key)? {
                Some(current) => past.entry(&key, past.version(&key, current)?, with_value)?,
                None => past.absent()?.map(|_| None),
            };
            then.map_err(|earliest| PastError::Unknown { earliest, keys: vec![key] })
        })
        .await
    }

    /// Like [`Store::scan`].
    ///
    /// # Errors
    /// Fails if a key of this page is unknown, and then names those of later pages too.
    pub async fn scan(
        self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        content_bytes_max: Option<usize>,
    ) -> Result<Page, PastError> {
        let (prefix, mut after) = (prefix.clone(), after.cloned());
        self.run(move |past| {
            loop {
                let was_live = |it: &Stored| past.precedes(it) || it.is_live(past.at);
                let records = past.records(&prefix, after.as_ref(), limit, was_live)?;
                let mut page = PageBuilder::new(records.next, content_bytes_max);
                for (key, current) in records.items {
                    let then = past.version(&key, current)?;
                    if !page.has_room_for(&then) {
                        break;
                    }
                    match past.entry(&key, then, content_bytes_max.is_some())? {
                        Ok(entry) => page.page.items.extend(entry.map(|entry| (key, entry))),
                        Err(earliest) => {
                            past.check(&prefix, after.as_ref())?;
                            return Err(PastError::Unknown { earliest, keys: vec![key] });
                        }
                    }
                }
                if !page.page.items.is_empty() || page.page.next.is_none() {
                    return Ok(page.page);
                }
                after = page.page.next;
            }
        })
        .await
    }

    /// Fails if [`Self::scan`] would fail on any page.
    ///
    /// # Errors
    /// See [`PastError`].
    pub async fn check(self, prefix: &Prefix, after: Option<&Key>) -> Result<(), PastError> {
        let (prefix, after) = (prefix.clone(), after.cloned());
        self.run(move |past| past.check(&prefix, after.as_ref())).await
    }

    /// Lists the keys that have another value now, or may have. A page can be empty before the last.
    /// Also returns the earliest time at which a prefix can be listed.
    ///
    /// # Errors
    /// Fails if that is later than this one.
    pub async fn differences(
        self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        content_bytes_max: Option<usize>,
    ) -> Result<(Page<(Key, Difference)>, Timestamp), PastError> {
        let (prefix, after) = (prefix.clone(), after.cloned());
        self.run(move |past| {
            let time = past.shared.now();
            let has_changed =
                |it: &Stored| it.written_at() > past.at || it.is_live(past.at) != it.is_live(time);
            let records = past.records(&prefix, after.as_ref(), limit, has_changed)?;
            let mut page = PageBuilder::new(records.next, content_bytes_max);
            for (key, current) in records.items {
                let now = current.is_live(time).then(|| current.header.clone());
                let then = past.version(&key, current)?;
                let content_then = then.as_ref().map(|it| it.as_ref().map(|it| &it.header.content));
                if content_then == Ok(now.as_ref().map(|header| &header.content)) {
                    continue;
                }
                if !page.has_room_for(&then) {
                    break;
                }
                let then = past.entry(&key, then, content_bytes_max.is_some())?;
                let is_unknown = then.is_err();
                page.page
                    .items
                    .push((key, Difference { then: then.ok().flatten(), now, is_unknown }));
            }
            Ok((page.page, past.horizon()?))
        })
        .await
    }

    async fn run<T: Send + 'static>(
        self,
        read: impl FnOnce(Reader<'_>) -> T + Send + 'static,
    ) -> T {
        let at = self.at;
        self.store.blocking(move |store| read(Reader { shared: &store.shared, at })).await
    }
}

/// Ends a page once its values have reached a size.
struct PageBuilder<T> {
    page: Page<(Key, T)>,
    bytes: u64,
    bytes_max: Option<usize>,
}

impl<T> PageBuilder<T> {
    fn new(next: Option<Key>, bytes_max: Option<usize>) -> Self {
        Self { page: Page { items: Vec::new(), next }, bytes: 0, bytes_max }
    }

    fn has_room_for(&mut self, then: &Then) -> bool {
        self.bytes += then.iter().flatten().map(|it| it.header.content.size()).sum::<u64>();
        let is_full = self.bytes_max.is_some_and(|max| self.bytes > max as u64);
        let Some((last, _)) = self.page.items.last().filter(|_| is_full) else { return true };
        self.page.next = Some(last.clone());
        false
    }
}

/// The blocking reads of a [`Past`].
#[derive(Clone, Copy)]
struct Reader<'a> {
    shared: &'a Shared,
    at: Timestamp,
}

impl Reader<'_> {
    /// Before this time, a key may have existed of which this node has no trace. Call this after
    /// reading the records. It asks the engine, because the cache lags behind a commit.
    fn horizon(self) -> Result<Timestamp, StorageError> {
        let (shared, now) = (self.shared, self.shared.now());
        let stored = meta::get(&*shared.engine, meta::FORGOTTEN_UNTIL)?.unwrap_or(shared.opened_at);
        // The peers may have dropped an older tombstone before this node saw it.
        Ok(stored.max(now.minus(shared.settings.tombstones_kept)))
    }

    fn precedes(self, version: &Stored) -> bool {
        self.at < version.header.version.timestamp
    }

    /// The answer for a key of which nothing is left from that time.
    fn absent(self) -> Result<Then, StorageError> {
        let horizon = self.horizon()?;
        Ok(if self.at >= horizon { Ok(None) } else { Err(horizon) })
    }

    /// Reads up to `limit` records that are `wanted`, live or dead, from one snapshot.
    fn records(
        self,
        prefix: &Prefix,
        after: Option<&Key>,
        limit: usize,
        wanted: impl Fn(&Stored) -> bool,
    ) -> Result<Page<(Key, Stored)>, PastError> {
        let from = page_start(prefix, after);
        let scope = self.shared.sites.scope();
        let mut page = Page { items: Vec::new(), next: None };
        self.shared.scan_with_values(&from, prefix.end().as_deref(), |key, raw, _| {
            let stored = Stored::decode_scanned(key, raw)?;
            if Key::names_internal(key) || !wanted(&stored) {
                return Ok(ScanStep::Next);
            }
            let key = checked_key(key)?;
            if key.is_strong() || scope.as_ref().is_some_and(|scope| !scope.reads(&key)) {
                return Ok(ScanStep::Next);
            }
            if page.items.len() >= limit {
                page.next = page.items.last().map(|(key, _)| Key::clone(key));
                return Ok(ScanStep::Stop);
            }
            page.items.push((key, stored));
            Ok(ScanStep::Next)
        })?;
        self.absent()?.map_err(|earliest| PastError::Unknown { earliest, keys: Vec::new() })?;
        Ok(page)
    }

    fn check(self, prefix: &Prefix, after: Option<&Key>) -> Result<(), PastError> {
        let (mut after, mut keys, mut earliest) = (after.cloned(), Vec::new(), self.at);
        loop {
            let has_changed = |it: &Stored| self.precedes(it);
            let page = self.records(prefix, after.as_ref(), CHECKED_MAX, has_changed)?;
            for (key, current) in page.items {
                if let Err(known_since) = self.version(&key, current)? {
                    earliest = earliest.max(known_since);
                    keys.extend((keys.len() < NAMED_MAX).then_some(key));
                }
            }
            after = page.next;
            if after.is_none() {
                return if keys.is_empty() {
                    Ok(())
                } else {
                    Err(PastError::Unknown { earliest, keys })
                };
            }
        }
    }

    /// Follows the parents of the `current` record back to the time.
    fn version(self, key: &Key, current: Stored) -> Result<Then, StorageError> {
        let ring = current.revisions;
        let read = |number| history::revision(&*self.shared.engine, key, ring, number).transpose();
        let mut earlier = ring.numbers().rev().map_while(read);
        let mut version = current;
        while self.precedes(&version) {
            let (since, written_at) = (version.header.version.timestamp, version.written_at());
            if written_at <= self.at {
                // The bytes were the same, but a touch has overwritten their version and expiry.
                return Ok(Err(since));
            }
            let (header, is_first) = (&version.header, version.revisions.next == 0);
            let parent = if version.touched.is_none() && header.parent.is_some() {
                let is_parent = |it: &Stored| Some(it.header.version.uuid) == header.parent;
                earlier.find(|it| it.as_ref().is_ok_and(is_parent) || it.is_err()).transpose()?
            } else {
                let before = earlier.next().transpose()?;
                // A touch overwrites the parent, which only the node that made the write can infer.
                let is_touched = version.touched.is_some();
                if is_touched && !self.is_all_local(&version, before.as_ref()) {
                    return Ok(Err(since));
                }
                // Otherwise its writer had no record of the key, but this node may know better.
                let was_absent = match &before {
                    None => is_first && self.shared.settings.history_depth > 0,
                    Some(it) => !is_touched && !self.precedes(it) && !it.is_live(self.at),
                };
                if was_absent {
                    let known_since = |horizon| if horizon < written_at { horizon } else { since };
                    return Ok(self.absent()?.map_err(known_since));
                }
                before.filter(|_| is_touched)
            };
            // A clock that was corrected can leave a version with an earlier date than its parent.
            match parent.filter(|parent| parent.header.version.timestamp <= written_at) {
                Some(parent) => version = parent,
                None => return Ok(Err(since)),
            }
        }
        Ok(Ok(version.is_live(self.at).then_some(version)))
    }

    /// Whether this node has made every write between `before` and `version`, or since the key was
    /// created. Its history then has no gap there.
    fn is_all_local(self, version: &Stored, before: Option<&Stored>) -> bool {
        let header = &version.header;
        let was_seen = |dot| before.is_some_and(|it| it.header.line().any(|seen| seen == dot));
        header.origin == self.shared.identity.node
            && before.is_none_or(|it| header.causality(&it.header) == Causality::Descends)
            && header.ancestors().all(was_seen)
    }

    /// Loads a version's value, which a concurrent write may just have pushed out of the history.
    fn entry(
        self,
        key: &Key,
        then: Then,
        with_value: bool,
    ) -> Result<Result<Option<Entry>, Timestamp>, StorageError> {
        let Ok(Some(version)) = then else { return Ok(then.map(|_| None)) };
        let body = if with_value { self.shared.value(key, &version)? } else { None };
        if with_value && body.is_none() {
            return Ok(Err(self.shared.now()));
        }
        Ok(Ok(Some(Entry { header: version.header, body })))
    }
}
