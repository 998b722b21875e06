//! Deleting the keys under a prefix, for both APIs.
//!
//! Deleting a prefix outside `strong/`, such as the empty prefix, never deletes strong keys. A
//! prefix under `strong/` is refused here, because this node's writer cannot delete strong keys.
//! Consul's API deletes such keys one at a time instead, through the quorum.

use std::sync::Arc;

use super::list::range_changed;
use super::shared::commit::{DeleteAtomically, DeleteInSteps};
use super::{Caller, Error, Intent, Ops, Seen, WriteOptions};
use kvs_client::api::code::Code;
use kvs_core::model::{Prefix, Tags, TextPrefix};
use kvs_store::WriteError;
use kvs_store::feed::Scope;

impl Ops {
    /// Deletes every key that starts with `text` and returns their number. With `tags`, it does so
    /// atomically if the range has one of them. Otherwise it works in batches.
    pub(crate) async fn delete_range(
        self: &Arc<Self>,
        caller: &Caller,
        text: &TextPrefix,
        tags: Option<Tags>,
    ) -> Result<(u64, Seen), Error> {
        let prefix = Prefix::parse(text.as_str())?;
        self.admit(caller, Intent::DeleteRange(&prefix))?;
        caller.check_cas_enabled(tags.is_some())?;
        if text.is_strong() {
            return Err(WriteError::StrongKey.into());
        }
        // The text `strong` covers local keys, although it was admitted as a strong prefix.
        self.check_serving()?;
        let mut deleted = 0;
        if let Some(tags) = tags {
            debug_assert_eq!(*text, TextPrefix::from(&prefix), "only a directory has a tag");
            deleted = delete_atomically(self, caller, prefix, tags).await?;
        } else {
            // The text `app` also covers `apple`, which a token for `app` must not delete.
            for part in caller.writable_parts(text) {
                let steps = self.commit(caller, DeleteInSteps(part), WriteOptions::default());
                deleted += steps.await??;
            }
        }
        Ok((deleted, Seen::all_own_writes(self.store())))
    }
}

async fn delete_atomically(
    ops: &Arc<Ops>,
    caller: &Caller,
    prefix: Prefix,
    tags: Tags,
) -> Result<u64, Error> {
    let keys_max = ops.config().limits.range_operations_max;
    // The writer goes through the whole range while all other writes wait. So it is given one such
    // delete at a time, and none that the Merkle tree already shows to be in vain.
    let guard = Arc::clone(&ops.atomic_delete).lock_owned().await;
    let tag = ops.store().range_tag(&prefix).await?;
    if ops.store().count(Scope::Below(prefix.clone())).await? > keys_max {
        return Err(too_large(keys_max));
    }
    if matches!((&tags, tag), (Tags::These(tags), Some(tag)) if !tags.contains(&tag)) {
        return Err(range_changed());
    }
    let delete = DeleteAtomically { prefix, tags, keys_max, guard };
    let deleted = ops.commit(caller, delete, WriteOptions::default());
    deleted.await?.map_err(|error| match error {
        WriteError::PreconditionFailed { .. } => range_changed(),
        WriteError::RangeTooLarge => too_large(keys_max),
        error => error.into(),
    })
}

fn too_large(keys_max: usize) -> Error {
    let detail = format!(
        "the prefix has more than {keys_max} keys (limits.range_operations_max); use a \
         narrower prefix, or omit If-Match to delete in batches"
    );
    Error::new(Code::TooManyOperations, detail)
}
