//! Deleting every key that starts with a text. It is not atomic.

use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::KEYS_AT_ONCE;
use super::read::names;
use crate::api::code::Code;
use crate::model::{Key, Prefix, TextPrefix};
use crate::ops::access::Caller;
use crate::ops::error::Error;
use crate::ops::gather::Gather;
use crate::ops::{Consistency, Intent, Ops, WriteOptions};
use crate::store::{Change, Write};

/// Describes the names that deleting `prefix` concerns. The prefix `app` also covers `apple`, which
/// a token for `app` must neither delete nor learn about.
pub(super) fn doomed(caller: &Caller, prefix: &TextPrefix, separator: &str) -> Gather {
    let all = names(&caller.as_node(), prefix, separator);
    let caller = caller.clone();
    let name_of = Arc::clone(&all.naming);
    let naming =
        move |key: &Key| name_of(key).filter(|_| caller.may_read(key) || caller.may_write(key));
    Gather { naming: Arc::new(naming), ..all }
}

impl Ops {
    pub(super) fn admit_tree_delete(
        &self,
        caller: &Caller,
        prefix: &TextPrefix,
    ) -> Result<(), Error> {
        self.admit(caller, Intent::DeleteRange(&Prefix::parse(prefix.as_str())?))
    }

    pub(crate) async fn consul_delete_tree(
        self: &Arc<Self>,
        caller: &Caller,
        prefix: &TextPrefix,
    ) -> Result<(), Error> {
        self.admit_tree_delete(caller, prefix)?;
        let (mut keys, directories) = self.local_parts(caller, prefix).await?;
        if prefix.is_strong() {
            let gather = Gather { consistency: Consistency::Quorum, ..doomed(caller, prefix, "") };
            keys = self.keys_of(caller, &gather).await?;
        } else if Prefix::strong().as_str().starts_with(prefix.as_str()) {
            // Like any list above `strong/`, this one is local.
            let strong = TextPrefix::from(&Prefix::strong());
            keys.extend(self.keys_of(caller, &doomed(caller, &strong, "")).await?);
        }

        // Check every right before the first delete.
        keys.iter().try_for_each(|key| self.admit(caller, Intent::Write(key, &[])))?;
        directories.iter().try_for_each(|it| self.admit(caller, Intent::DeleteRange(it)))?;
        let deletes = stream::iter(keys).map(|key| self.delete_if_there(caller, key));
        deletes.buffer_unordered(KEYS_AT_ONCE).try_collect::<()>().await?;
        for directory in directories {
            self.delete_range(caller, directory, None).await?;
        }
        Ok(())
    }

    /// Splits the ordinary keys under `prefix` into single keys and whole directories, which can
    /// have any size.
    async fn local_parts(
        &self,
        caller: &Caller,
        prefix: &TextPrefix,
    ) -> Result<(Vec<Key>, Vec<Prefix>), Error> {
        let mut keys = Vec::new();
        let mut directories = Vec::new();
        let text = prefix.as_str();
        if text.is_empty() || text.ends_with('/') {
            directories.push(Prefix::parse(text)?);
        } else if !prefix.is_strong() {
            let children = self.gather(caller, &doomed(caller, prefix, "/")).await?;
            for (name, (key, _)) in &children.value.entries {
                if name.ends_with('/') {
                    directories.push(Prefix::parse(name)?);
                } else {
                    keys.push(key.clone());
                }
            }
        }
        directories.retain(|directory| !directory.is_strong());
        Ok((keys, directories))
    }

    async fn keys_of(&self, caller: &Caller, gather: &Gather) -> Result<Vec<Key>, Error> {
        let found = self.gather(caller, gather).await?;
        Ok(found.value.entries.values().map(|(key, _)| key.clone()).collect())
    }

    async fn delete_if_there(self: &Arc<Self>, caller: &Caller, key: Key) -> Result<(), Error> {
        if key.is_strong() {
            // A key whose holder has ended must get its lock delay, even if it is deleted.
            self.freed(caller, &key).await?;
        }
        let write = Write { key, change: Change::Delete, conditions: Vec::new(), uuid: None };
        match self.write(caller, write, WriteOptions::default()).await {
            Err(error) if error.code != Code::KeyNotFound => Err(error),
            _ => Ok(()),
        }
    }
}
