//! Deleting every key that starts with a given string. It is not atomic.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::{Consul, is_reserved, key_concurrency};
use crate::ops::shared::access::Caller;
use crate::ops::shared::error::Error;
use crate::ops::shared::range::strong_pages;
use crate::ops::{Intent, WriteOptions};
use kvs_client::api::code::Code;
use kvs_core::model::{Key, Prefix, TextPrefix};
use kvs_store::feed::Scope;
use kvs_store::{Change, Write};

impl Consul<'_> {
    pub(crate) async fn delete_tree(
        self,
        caller: &Caller,
        prefix: &TextPrefix,
    ) -> Result<(), Error> {
        if !prefix.is_strong() {
            return self.ops.delete_range(caller, prefix, None).await.map(drop);
        }
        self.ops.admit(caller, Intent::DeleteRange(&Prefix::parse(prefix.as_str())?))?;
        for part in caller.writable_parts(prefix) {
            self.delete_strong(caller, &part).await?;
        }
        Ok(())
    }

    async fn delete_strong(self, caller: &Caller, scope: &Scope) -> Result<(), Error> {
        let pages = self.ops.with_short_timeout(strong_pages(self.ops, scope, None)).await?;
        let entries =
            pages.map_ok(|page| stream::iter(page.values).map(Ok::<_, Error>)).try_flatten();
        entries
            .boxed()
            .try_for_each_concurrent(key_concurrency(caller), |(key, _)| {
                self.delete_if_there(caller, key)
            })
            .await
    }

    async fn delete_if_there(self, caller: &Caller, key: Key) -> Result<(), Error> {
        // A key whose holder has ended must get its lock delay, even if it is deleted.
        if is_reserved(&key) || self.locks().read_and_free(caller, &key).await?.is_none() {
            return Ok(());
        }
        let write = Write { key, change: Change::Delete, conditions: Vec::new(), uuid: None };
        match self.ops.write(caller, write, WriteOptions::default()).await {
            Err(error) if error.code != Code::KeyNotFound => Err(error),
            _ => Ok(()),
        }
    }
}
