//! Reading keys and lists.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;

use super::blocking::{Indexed, ReadOptions};
use super::item::{Item, name_of};
use super::sessions::session_key;
use super::{KEYS_AT_ONCE, is_reserved};
use crate::api::code::Code;
use crate::model::{Key, TextPrefix, Timestamp};
use crate::ops::access::Caller;
use crate::ops::error::Error;
use crate::ops::gather::{Gather, Gathered};
use crate::ops::memory::Reserved;
use crate::ops::{Consistency, Load, Ops, Read, ReadConditions, ReadOutcome};
use crate::store::feed::Scope;

/// How long a local read waits for the majority to free its keys.
const FREEING_WAIT: Duration = Duration::from_millis(250);

pub(crate) enum ConsulQuery {
    Key(Key),
    /// The keys and values under a prefix.
    Tree(TextPrefix),
    /// The names under a prefix, cut after the first separator behind it unless that is empty.
    /// A name may be listed several times in a row.
    Names(TextPrefix, String),
}

impl Ops {
    /// Reads a key or a list, which leaves out what the caller may not read.
    pub(crate) async fn consul_read(
        self: &Arc<Self>,
        caller: &Caller,
        query: &ConsulQuery,
        options: ReadOptions,
    ) -> Result<Indexed<Item>, Error> {
        let (scope, is_strong) = match query {
            ConsulQuery::Key(key) => (Scope::Key(key.clone()), key.is_strong()),
            ConsulQuery::Tree(prefix) | ConsulQuery::Names(prefix, _) => {
                (Scope::Starting(prefix.clone()), prefix.is_strong())
            }
        };
        let consistency = options.consistency(is_strong);
        let read = || self.read_and_free(caller, query, consistency, options);
        self.hold(caller, scope, consistency, options, read, |item| item.holder.map(session_key))
            .await
    }

    /// Whoever reads a key whose holder has ended frees it first.
    async fn read_and_free(
        self: &Arc<Self>,
        caller: &Caller,
        query: &ConsulQuery,
        consistency: Consistency,
        options: ReadOptions,
    ) -> Result<Indexed<Item>, Error> {
        let current = self.look(caller, query, consistency, options).await?;
        let orphans = self.orphans(&current.found.value, consistency).await?;
        if orphans.is_empty() {
            return Ok(current);
        }
        drop(current);
        let free = async {
            for keys in orphans.chunks(KEYS_AT_ONCE) {
                let frees: Vec<_> = keys.iter().map(|key| self.freed(caller, key)).collect();
                try_join_all(frees).await?;
            }
            Ok::<(), Error>(())
        };
        match consistency {
            Consistency::Quorum => free.await?,
            // A local read must work without a majority, too.
            Consistency::Local => drop(tokio::time::timeout(FREEING_WAIT, free).await),
        }
        self.look(caller, query, consistency, options).await
    }

    async fn look(
        &self,
        caller: &Caller,
        query: &ConsulQuery,
        consistency: Consistency,
        options: ReadOptions,
    ) -> Result<Indexed<Item>, Error> {
        let (prefix, separator) = match query {
            ConsulQuery::Key(key) => return self.look_at_key(caller, key, consistency).await,
            ConsulQuery::Tree(prefix) => (prefix, None),
            ConsulQuery::Names(prefix, separator) => (prefix, Some(separator.as_str())),
        };
        let with_values = separator.is_none();
        let separator = separator.unwrap_or_default();
        // Under `strong/` each key of a name is kept, because each may have to be freed.
        let grouped_by = if consistency == Consistency::Quorum { "" } else { separator };
        let gather = Gather { consistency, with_values, ..names(caller, prefix, grouped_by) };
        let found = self.gather_settled(caller, &gather).await?;
        let index = options.list_index(&found.value.digest);
        let item = |(name, (key, entry)): (String, _)| Item {
            name: cut(&name, prefix, separator).unwrap_or(name),
            ..Item::of(key, entry)
        };
        let found = found.map(|found| found.entries.into_iter().map(item).collect());
        Ok(Indexed { index, found })
    }

    async fn look_at_key(
        &self,
        caller: &Caller,
        key: &Key,
        consistency: Consistency,
    ) -> Result<Indexed<Item>, Error> {
        let nothing = |index| Ok(Indexed { index, found: Reserved::new(Vec::new(), 0, None) });
        caller.check_read(key)?;
        if is_reserved(key) {
            return nothing(1);
        }
        let conditions = ReadConditions::default();
        let read =
            Read { key: key.clone(), consistency, load: Load::Envelope, conditions, wait: None };
        let outcome = match consistency {
            Consistency::Local => self.get(caller, &read).await,
            Consistency::Quorum => self.promptly(self.get(caller, &read)).await,
        };
        match outcome.map(|outcome| outcome.value) {
            Ok(ReadOutcome::Found(found)) => Ok(Indexed {
                index: found.value.header.version.timestamp.micros(),
                found: found.map(|entry| vec![Item::of(key.clone(), entry)]),
            }),
            Err(error) if error.code != Code::KeyNotFound => Err(error),
            _ => nothing(self.store().absent_since(key)?.map_or(1, Timestamp::micros)),
        }
    }

    /// A quorum list is not a snapshot, but two equal ones in a row are as good as one.
    pub(super) async fn gather_settled(
        &self,
        caller: &Caller,
        gather: &Gather,
    ) -> Result<Reserved<Gathered>, Error> {
        if gather.consistency == Consistency::Local {
            return self.gather(caller, gather).await;
        }
        let deadline = self.clock().instant() + self.config().quorum.timeout;
        let mut previous = None;
        loop {
            let found = self.promptly(self.gather(caller, gather)).await?;
            let digest = Some(found.value.digest.finalize());
            if digest == previous || self.clock().instant() >= deadline {
                return Ok(found);
            }
            previous = digest;
        }
    }
}

/// Describes the local list of the names under `prefix` that `caller` may read.
pub(super) fn names(caller: &Caller, prefix: &TextPrefix, separator: &str) -> Gather {
    let caller = caller.clone();
    let start = prefix.clone();
    let separator = separator.to_owned();
    let naming = move |key: &Key| {
        cut(name_of(key), &start, &separator).filter(|_| caller.may_read(key) && !is_reserved(key))
    };
    Gather {
        prefix: prefix.clone(),
        consistency: Consistency::Local,
        with_values: false,
        naming: Arc::new(naming),
    }
}

/// Cuts `name` after the first `separator` behind `prefix`. Returns `None` if it does not start with
/// that: the prefix `a/.` covers the key of the folder mark `a/`, but not its name.
fn cut(name: &str, prefix: &TextPrefix, separator: &str) -> Option<String> {
    let rest = name.strip_prefix(prefix.as_str())?;
    let first = rest.split_inclusive(separator).next().filter(|_| !separator.is_empty());
    Some(format!("{}{}", prefix.as_str(), first.unwrap_or(rest)))
}
