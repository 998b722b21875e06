//! Reading keys and lists.

use std::sync::Arc;
use std::time::Duration;

use super::blocking::{Indexed, QueryItem, ReadOptions, blocking_query};
use super::item::{Item, ends_inside_mark, name_of};
use super::sessions::session_key;
use super::{Consul, RESERVED, is_reserved};
use crate::ops::shared::access::{Caller, Right};
use crate::ops::shared::error::Error;
use crate::ops::shared::memory::Reserved;
use crate::ops::shared::range::{FolderTest, KeyNamer, NamedRange, RangeReader, enclosing_scope};
use crate::ops::{Consistency, Read, ReadConditions, ReadOutcome, ResponseContent};
use kvs_client::api::code::Code;
use kvs_core::model::{Key, TextPrefix, Timestamp};
use kvs_store::feed::Scope;

/// How long a local read waits for the majority to free its keys.
const FREEING_WAIT: Duration = Duration::from_millis(250);
/// The end of the key in which Consul's clients list the holders of a semaphore.
const SEMAPHORE_SUFFIX: &str = "/.lock";

pub(crate) enum ConsulQuery {
    Key(Key),
    /// The keys and values under a prefix.
    Tree(TextPrefix),
    /// The names under a prefix, cut after the first separator behind it unless that is empty.
    /// A name may be listed several times in a row.
    Names(TextPrefix, String),
}

impl QueryItem for Item {
    fn modify_index(&self) -> u64 {
        Self::modify_index(self)
    }

    fn depends_on(&self) -> Option<Key> {
        self.holder.map(session_key)
    }
}

impl Consul<'_> {
    /// Reads a key or a list, which leaves out what the caller may not read.
    pub(crate) async fn read(
        self,
        caller: &Caller,
        query: &ConsulQuery,
        options: ReadOptions,
    ) -> Result<Indexed<Item>, Error> {
        let (scope, is_strong) = match query {
            ConsulQuery::Key(key) => (Scope::Key(key.clone()), key.is_strong()),
            ConsulQuery::Tree(prefix) | ConsulQuery::Names(prefix, _) => {
                caller.check_list_in_scope(prefix)?;
                // A held list needs only one subscription, and sleeps through most changes that it
                // may not read.
                (enclosing_scope(&caller.readable_parts(prefix)), prefix.is_strong())
            }
        };
        let consistency = options.consistency(is_strong);
        let read = || self.read_and_free(caller, query, consistency, options);
        let view = || match query {
            ConsulQuery::Key(key) => format!("key {key}"),
            ConsulQuery::Tree(prefix) | ConsulQuery::Names(prefix, _) => {
                format!("list {:?}", (prefix, caller.readable_parts(prefix)))
            }
        };
        blocking_query(self.ops, caller, scope, view, consistency, options, read).await
    }

    /// Whoever reads a key whose holder has ended frees it first.
    async fn read_and_free(
        self,
        caller: &Caller,
        query: &ConsulQuery,
        consistency: Consistency,
        options: ReadOptions,
    ) -> Result<Indexed<Item>, Error> {
        let current = self.read_once(caller, query, consistency, options).await?;
        if self.ops.is_site() {
            // A site has no replica of the sessions, so it cannot tell who has ended.
            return Ok(current);
        }
        let orphans = self.locks().orphaned_keys(&current.found.value, consistency).await?;
        if orphans.is_empty() {
            return Ok(current);
        }
        drop(current);
        let free = self.locks().free_all(caller, orphans);
        // A local read must work without a majority, and any read on a full disk.
        if consistency == Consistency::Local
            || self.ops.store().disk().merge_pause_reason().is_some()
        {
            drop(tokio::time::timeout(FREEING_WAIT, free).await);
        } else {
            free.await?;
        }
        self.read_once(caller, query, consistency, options).await
    }

    async fn read_once(
        self,
        caller: &Caller,
        query: &ConsulQuery,
        consistency: Consistency,
        options: ReadOptions,
    ) -> Result<Indexed<Item>, Error> {
        let (prefix, separator) = match query {
            ConsulQuery::Key(key) => return self.read_key(caller, key, consistency).await,
            ConsulQuery::Tree(prefix) => (prefix, None),
            ConsulQuery::Names(prefix, separator) => (prefix, Some(separator.as_str())),
        };
        let with_values = separator.is_none();
        let separator = separator.unwrap_or_default();
        // Under `strong/` each key of a name is kept, because each may have to be freed.
        let grouped_by = if consistency == Consistency::Quorum { "" } else { separator };
        let naming = naming(prefix.clone(), grouped_by.to_owned());
        let parts = caller.readable_parts(prefix);
        let reader =
            RangeReader { ops: self.ops, caller, parts, consistency, with_values, is_urgent: true };
        let (found, skipped) = if grouped_by.is_empty() {
            (self.read_until_stable(&reader, &naming).await?, None)
        } else {
            // A change deep inside a folder changes the index too, as it does in Consul. The names
            // have their own digest, so the index follows them even while there is no tag.
            let sessions = Scope::Starting(RESERVED.into());
            let tag = self.ops.store().parts_tag(&reader.parts, &sessions).await?;
            (reader.read_names(&naming, Some(&folder_test(prefix, separator)), 0).await?, tag)
        };
        let skipped = skipped.map_or(0, |tag| tag.as_u64_pair().1);
        let index = options.list_index(found.value.digest ^ skipped);
        let item = |(name, (key, entry)): (String, _)| Item {
            name: cut_at_separator(&name, prefix, separator).unwrap_or(name),
            ..Item::of(key, entry)
        };
        let found = found.map(|found| found.entries.into_iter().map(item).collect());
        Ok(Indexed { index, found })
    }

    async fn read_key(
        self,
        caller: &Caller,
        key: &Key,
        consistency: Consistency,
    ) -> Result<Indexed<Item>, Error> {
        let nothing = |index| Ok(Indexed { index, found: Reserved::new(Vec::new(), 0, None) });
        caller.check(key, Right::READ)?;
        if is_reserved(key) {
            return nothing(1);
        }
        let conditions = ReadConditions::default();
        let read = Read {
            key: key.clone(),
            consistency: Some(consistency),
            load: ResponseContent::Envelope,
            conditions,
            wait: None,
        };
        let outcome = match consistency {
            Consistency::Local => self.ops.get(caller, &read).await,
            Consistency::Quorum => self.ops.with_short_timeout(self.ops.get(caller, &read)).await,
        };
        match outcome.map(|outcome| outcome.value) {
            Ok(ReadOutcome::Found(found)) => Ok(Indexed {
                index: found.value.header.version.timestamp.micros(),
                found: found.map(|entry| vec![Item::of(key.clone(), entry)]),
            }),
            Err(error) if error.code != Code::KeyNotFound => Err(error),
            _ => nothing(self.ops.store().absent_since(key).await?.map_or(1, Timestamp::micros)),
        }
    }

    /// Repeats a list that is not a snapshot, because two equal ones in a row are as good as one.
    ///
    /// After `quorum.timeout`, it is enough that no semaphore's list of holders has changed. Each
    /// holder had its own key before the earlier pass saw it there, so the later pass finds that key.
    /// A client that missed the key would take the holder for dead, and give its place away.
    async fn read_until_stable(
        self,
        reader: &RangeReader<'_>,
        naming: &KeyNamer,
    ) -> Result<Reserved<NamedRange>, Error> {
        let (began, timeout) = (self.ops.clock().instant(), self.ops.config().quorum.timeout);
        let (mut previous, mut bytes) = (None, 0);
        loop {
            let found = reader.read_names(naming, None, bytes).await?;
            bytes = found.value.bytes;
            if reader.is_snapshot() {
                return Ok(found);
            }
            let NamedRange { entries, digest, .. } = &found.value;
            let holders = entries.iter().filter(|(name, _)| name.ends_with(SEMAPHORE_SUFFIX));
            let holders: Vec<_> = holders.map(|(_, (_, entry))| entry.header.version).collect();
            let waited = self.ops.clock().instant() - began;
            let is_settled = match &previous {
                Some((before, _)) if before == digest => true,
                Some((_, before)) => waited >= timeout && *before == holders,
                None => waited >= timeout && holders.is_empty(),
            };
            if is_settled {
                return Ok(found);
            } else if waited >= 2 * timeout && previous.is_some() {
                return Err(Error::fixed(
                    Code::Overloaded,
                    "a semaphore under this prefix keeps changing, so the list could not be read \
                     consistently; try again, or keep the semaphore in a group (`strong/@NAME/`)",
                ));
            }
            previous = Some((*digest, holders));
        }
    }
}

fn naming(prefix: TextPrefix, separator: String) -> KeyNamer {
    Arc::new(move |key| {
        if is_reserved(key) { None } else { cut_at_separator(name_of(key), &prefix, &separator) }
    })
}

fn folder_test(prefix: &TextPrefix, separator: &str) -> FolderTest {
    let (prefix, separator) = (prefix.clone(), separator.to_owned());
    Arc::new(move |name| {
        name.strip_prefix(prefix.as_str()).is_some_and(|rest| rest.ends_with(&separator))
            && !ends_inside_mark(name)
    })
}

/// Cuts `name` after the first `separator` behind `prefix`. Returns `None` if it does not start with
/// that: the prefix `a/.` covers the key of the folder mark `a/`, but not its name.
fn cut_at_separator(name: &str, prefix: &TextPrefix, separator: &str) -> Option<String> {
    let rest = name.strip_prefix(prefix.as_str())?;
    // Preparing a search takes as long as the separator, which can be far longer than any key.
    if separator.is_empty() || separator.len() > rest.len() {
        return Some(name.to_owned());
    }
    let first = rest.split_inclusive(separator).next();
    Some(format!("{}{}", prefix.as_str(), first.unwrap_or(rest)))
}
