//! Reading all keys under a prefix at once, from this node's replica or from the quorum, and cutting
//! pages from the quorum's lists.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::Vacant;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};

use super::access::Caller;
use super::error::Error;
use super::memory::{self, CONTENT_FACTOR, LARGE_BYTES_MIN, Reserved, ResponsePermit};
use crate::ops::{Consistency, Ops};
use kvs_client::api::code::Code;
use kvs_cluster::quorum::{ListPage, Pages, QuorumError};
use kvs_core::model::{Key, TextPrefix};
use kvs_store::Entry;
use kvs_store::feed::Scope;

/// The most keys that a range can have for the quorum to list it whole, and so give it a tag.
const WHOLE_KEYS_MAX: usize = 1000;
/// The limit that such a list tries first. It is generous, since each trial asks the voters again.
const WHOLE_BYTES_MIN: usize = 1 << 20;
/// The size of the values on one page of a larger range. Any two strong values fit.
pub(in crate::ops) const PAGE_BYTES_MAX: usize = 1 << 20;
/// What an entry counts for, besides its key and value.
const ENTRY_BYTES: usize = 256;

/// Returns the name to list a key under, or `None` to leave it out.
pub(in crate::ops) type KeyNamer = Arc<dyn Fn(&Key) -> Option<String> + Send + Sync>;

/// Whether every key that starts with a name is listed under that name, so that one of them is enough.
pub(in crate::ops) type FolderTest = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Reads whole ranges. On this node, each is one snapshot.
pub(in crate::ops) struct RangeReader<'a> {
    pub(in crate::ops) ops: &'a Ops,
    pub(in crate::ops) caller: &'a Caller,
    /// They must not overlap, those of a group must be adjacent, and the caller must have the right
    /// to read them.
    pub(in crate::ops) parts: Vec<Scope>,
    pub(in crate::ops) consistency: Consistency,
    pub(in crate::ops) with_values: bool,
    /// Whether the voters have to answer [promptly](Ops::with_short_timeout).
    pub(in crate::ops) is_urgent: bool,
}

/// A range that pages can be cut from.
#[derive(Default)]
pub(in crate::ops) struct WholeRange {
    pub(in crate::ops) entries: BTreeMap<Key, Entry>,
    bytes: usize,
    memory: Option<ResponsePermit>,
}

/// A range for a response that has no pages.
#[derive(Default)]
pub(in crate::ops) struct NamedRange {
    /// The first key of each name.
    pub(in crate::ops) entries: BTreeMap<String, (Key, Entry)>,
    /// Covers the key and version of everything that was read and has a name, in whichever order.
    pub(in crate::ops) digest: u64,
    pub(in crate::ops) bytes: usize,
}

/// The entries with the first names of a range, which may arrive in any order.
#[derive(Default)]
struct FirstNames {
    entries: BTreeMap<String, (Key, Entry)>,
    most: usize,
    bytes: usize,
    /// Whether later names have been left out.
    is_cut: bool,
}

impl FirstNames {
    fn add(&mut self, name: String, key: Key, entry: Entry) {
        if self.is_cut && self.entries.last_key_value().is_some_and(|(last, _)| name > *last) {
            return;
        }
        let Vacant(place) = self.entries.entry(name) else { return };
        self.bytes += entry.content_bytes();
        place.insert((key, entry));
        while (self.entries.len() > self.most
            || (self.bytes > PAGE_BYTES_MAX && self.entries.len() > 2))
            && let Some((_, (_, last))) = self.entries.pop_last()
        {
            self.bytes -= last.content_bytes();
            self.is_cut = true;
        }
    }

    /// Whether no key after this one could be among the entries.
    fn ends_by(&self, key: &Key) -> bool {
        self.is_cut && self.entries.last_key_value().is_some_and(|(_, (last, _))| last <= key)
    }
}

impl RangeReader<'_> {
    /// Whether one read gives the range as it was at a single moment.
    pub(in crate::ops) fn is_snapshot(&self) -> bool {
        match self.parts.as_slice() {
            _ if self.consistency == Consistency::Local => true,
            [] | [Scope::Key(_)] => true,
            [first, rest @ ..] => {
                group_of(first).is_some() && rest.iter().all(|it| share_a_group(first, it))
            }
        }
    }

    /// Returns what to ask the quorum for, and the parts to keep of each answer. The parts of a group
    /// are read together, or they could show half of a transaction.
    fn quorum_reads(&self) -> Vec<(Scope, &[Scope])> {
        let scope = |parts: &[Scope]| match parts {
            [only] => only.clone(),
            _ => enclosing_scope(parts),
        };
        self.parts.chunk_by(share_a_group).map(|parts| (scope(parts), parts)).collect()
    }

    /// Reads the keys that have a name, or fails with `body_too_large` beyond `limits.body_bytes_max`.
    pub(in crate::ops) async fn read_range(
        &self,
        naming: &KeyNamer,
    ) -> Result<Reserved<NamedRange>, Error> {
        self.read_names(naming, None, 0).await
    }

    /// Like [`Self::read_range`], for a result of probably at least `bytes`. In this node's replica,
    /// it reads only the first key of each folder.
    pub(in crate::ops) async fn read_names(
        &self,
        naming: &KeyNamer,
        is_folder: Option<&FolderTest>,
        bytes: usize,
    ) -> Result<Reserved<NamedRange>, Error> {
        let most = self.ops.config().limits.body_bytes_max;
        let _permit = self.ops.acquire_list_permit(self.caller).await?;
        let found = self.ops.memory.responses.read_within(
            self.caller.address,
            bytes..=most,
            |limit| CONTENT_FACTOR * limit,
            |limit| self.read_range_within(Arc::clone(naming), is_folder.cloned(), limit),
        );
        let Some((found, permit)) = found.await? else {
            let detail = format!(
                "the list exceeds {most} bytes (limits.body_bytes_max); use a longer prefix"
            );
            return Err(Error::new(Code::BodyTooLarge, detail));
        };
        let text_bytes = found.bytes / 3 * 4;
        Ok(Reserved::new(found, text_bytes, permit))
    }

    async fn read_range_within(
        &self,
        naming: KeyNamer,
        is_folder: Option<FolderTest>,
        limit: usize,
    ) -> Result<Option<NamedRange>, Error> {
        let with_values = self.with_values;
        let add = move |found: &mut NamedRange, key: Key, entry: Entry| {
            let name = naming(&key)?;
            let folder =
                is_folder.as_ref().is_some_and(|it| it(&name)).then(|| name.as_str().into());
            found.digest ^= short_hash(&[key.as_bytes(), entry.header.version.uuid.as_bytes()]);
            if let Vacant(place) = found.entries.entry(name) {
                found.bytes += ENTRY_BYTES + 2 * key.as_str().len();
                if with_values {
                    found.bytes += memory::value_bytes(&entry.header);
                }
                place.insert((key, entry));
            }
            folder
        };
        let found = self.fold(add, move |found| limit.checked_sub(found.bytes)).await?;
        Ok(if found.bytes > limit { None } else { Some(found) })
    }

    /// Reads everything from the quorum, or returns `None` if that is too much.
    pub(in crate::ops) async fn read_whole(&self) -> Result<Option<WholeRange>, Error> {
        debug_assert_eq!(self.consistency, Consistency::Quorum, "the store has its own pages");
        let _permit = self.ops.acquire_list_permit(self.caller).await?;
        let found = self.ops.memory.responses.read_within(
            self.caller.address,
            WHOLE_BYTES_MIN..=self.ops.config().limits.body_bytes_max,
            |limit| if self.with_values { limit } else { 0 },
            |limit| self.read_whole_within(limit),
        );
        let found = found.await?.filter(|(range, _)| range.entries.len() <= WHOLE_KEYS_MAX);
        let Some((mut range, permit)) = found else { return Ok(None) };
        if let Some(mut permit) = permit
            && range.bytes >= LARGE_BYTES_MIN
        {
            permit.shrink(range.bytes);
            range.memory = Some(permit);
        }
        Ok(Some(range))
    }

    /// Stops at the first key too many. Returns `None` if a higher limit on bytes may help.
    async fn read_whole_within(&self, limit: usize) -> Result<Option<WholeRange>, Error> {
        let caller = self.caller.clone();
        let add = move |range: &mut WholeRange, key: Key, entry: Entry| {
            // The parts are not enough: no site may see the Consul sessions, whatever its scope.
            if caller.may_read(&key) {
                range.bytes += entry.content_bytes();
                range.entries.insert(key, entry);
            }
            None
        };
        let room = move |range: &WholeRange| {
            limit.checked_sub(range.bytes).filter(|_| range.entries.len() <= WHOLE_KEYS_MAX)
        };
        let range = self.fold(add, room).await?;
        Ok((range.bytes <= limit).then_some(range))
    }

    /// Reads one key for each of the first names from the quorum, and returns how many of them make
    /// a page. If the range goes on, there is one more. `naming` has to keep the order of the keys.
    /// The caller must have its [permit](Ops::acquire_list_permit).
    pub(in crate::ops) async fn read_page(
        &self,
        after: Option<&Key>,
        naming: impl Fn(&Key) -> Option<String>,
        limit: usize,
    ) -> Result<(BTreeMap<Key, Entry>, usize), Error> {
        let mut first = FirstNames { most: limit + 1, ..FirstNames::default() };
        for (scope, parts) in self.quorum_reads() {
            let mut pages = self.await_quorum(strong_pages(self.ops, &scope, after)).await?;
            while let Some(ListPage { values, complete_to }) =
                self.await_quorum(async { pages.next().await.transpose() }).await?
            {
                for (key, mut entry) in values.into_iter().filter(|(key, _)| cover(parts, key)) {
                    entry.body.take_if(|_| !self.with_values);
                    if let Some(name) = naming(&key).filter(|_| self.caller.may_read(&key)) {
                        first.add(name, key, entry);
                    }
                }
                if complete_to.is_some_and(|key| first.ends_by(&key)) {
                    break;
                }
            }
        }
        let limit = if first.is_cut { first.entries.len() - 1 } else { limit };
        Ok((first.entries.into_values().collect(), limit))
    }

    /// Passes each entry to `add`, until the result has no `room` left. An entry may lack a value
    /// that exceeds that room, in bytes. `add` may return a folder whose other keys it does not need.
    async fn fold<T: Default + Send + 'static>(
        &self,
        add: impl Fn(&mut T, Key, Entry) -> Option<TextPrefix> + Send + 'static,
        room: impl Fn(&T) -> Option<usize> + Copy + Send + 'static,
    ) -> Result<T, Error> {
        let with_values = self.with_values;
        let visit = move |found: &mut T, key: Key, mut entry: Entry| {
            if !with_values {
                entry.body = None;
            }
            let folder = add(found, key, entry);
            if room(found).is_none() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(folder)
            }
        };
        let mut found = T::default();
        if self.consistency == Consistency::Local {
            let room = with_values.then_some(move |found: &T| room(found).unwrap_or(0));
            return Ok(self.ops.store().fold_parts(&self.parts, room, found, visit).await?);
        }
        for (scope, parts) in self.quorum_reads() {
            let mut pages = self.await_quorum(strong_pages(self.ops, &scope, None)).await?;
            while let Some(page) =
                self.await_quorum(async { pages.next().await.transpose() }).await?
            {
                for (key, entry) in page.values {
                    if cover(parts, &key) && visit(&mut found, key, entry).is_break() {
                        return Ok(found);
                    }
                }
            }
        }
        Ok(found)
    }

    async fn await_quorum<T>(
        &self,
        read: impl Future<Output = Result<T, QuorumError>>,
    ) -> Result<T, Error> {
        let read = if self.is_urgent {
            self.ops.with_short_timeout(read).await
        } else {
            read.await.map_err(Error::from)
        };
        read.map_err(Error::or_read_locally)
    }
}

fn group_of(part: &Scope) -> Option<String> {
    match part {
        Scope::Key(key) => key.group().map(String::from),
        Scope::Below(prefix) => TextPrefix::from(prefix).group().map(String::from),
        Scope::Starting(prefix) => prefix.group().map(String::from),
    }
}

fn share_a_group(one: &Scope, other: &Scope) -> bool {
    group_of(one).is_some_and(|group| Some(group) == group_of(other))
}

fn cover(parts: &[Scope], key: &Key) -> bool {
    parts.iter().any(|part| match part {
        Scope::Key(only) => only == key,
        Scope::Below(prefix) => prefix.covers(key),
        Scope::Starting(prefix) => prefix.covers(key),
    })
}

/// Returns the longest text prefix that covers all `parts`.
pub(in crate::ops) fn enclosing_scope(parts: &[Scope]) -> Scope {
    let mut texts = parts.iter().map(|part| match part {
        Scope::Key(key) => key.as_str(),
        Scope::Below(prefix) => prefix.as_str(),
        Scope::Starting(prefix) => prefix.as_str(),
    });
    // No key starts with a slash.
    let mut common = texts.next().unwrap_or("/").to_owned();
    for text in texts {
        while !text.starts_with(&common) {
            common.pop();
        }
    }
    Scope::Starting(common.as_str().into())
}

/// Starts to read the values in `scope` from the majority, in no order.
pub(in crate::ops) async fn strong_pages<'a>(
    ops: &'a Ops,
    scope: &Scope,
    after: Option<&Key>,
) -> Result<Pages<'a>, QuorumError> {
    let quorum = &ops.node.quorum;
    match scope {
        Scope::Key(key) => {
            let page = Vec::from_iter(quorum.read(key).await?.map(|entry| (key.clone(), entry)));
            Ok(stream::iter([Ok(page.into())]).boxed())
        }
        Scope::Below(prefix) => quorum.pages(prefix.into(), after.cloned()).await,
        Scope::Starting(prefix) => quorum.pages(prefix.clone(), after.cloned()).await,
    }
}

/// Lists every key under its own name.
pub(in crate::ops) fn by_key() -> KeyNamer {
    Arc::new(|key| Some(key.to_string()))
}

pub(in crate::ops) fn too_large_for_a_tag() -> Error {
    let detail = format!(
        "a conditional listing from the quorum can cover at most {WHOLE_KEYS_MAX} keys and \
         limits.body_bytes_max of values; use a narrower prefix, or omit If-Match and If-None-Match"
    );
    Error::new(Code::TooManyOperations, detail)
}

/// Hashes the concatenation of `parts`.
pub(in crate::ops) fn short_hash(parts: &[&[u8]]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    let mut hash = [0; 8];
    hasher.finalize_xof().fill(&mut hash);
    u64::from_le_bytes(hash)
}
