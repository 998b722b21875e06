//! Reading a key's revisions.

use uuid::Uuid;

use super::Ops;
use super::list::ITEMS_MAX;
use super::shared::access::{Caller, Right};
use super::shared::error::Error;
use super::shared::memory::{self, CONTENT_FACTOR, REVISION_BYTES_MAX, Reserved, SHOWN_BYTES_MAX};
use kvs_client::api::code::Code;
use kvs_core::model::{Content, Key};
use kvs_store::{CURRENT_BYTES_MAX, Entry, Revision};

impl Ops {
    /// Lists the revisions of a key, newest first. Values above 64 KiB are left out.
    pub(crate) async fn history(
        &self,
        caller: &Caller,
        key: &Key,
        limit: Option<usize>,
    ) -> Result<Reserved<Vec<Revision>>, Error> {
        let limit = limit.unwrap_or(ITEMS_MAX);
        let bytes = history_bytes(&self.revision_headers(caller, key, limit).await?);
        let read = || self.store().history(key, limit, CURRENT_BYTES_MAX);
        let (revisions, permit) = self
            .memory
            .responses
            .read(caller.address, bytes, read, |found| history_bytes(found))
            .await?;
        let sizes = revisions.iter().map(Revision::content_bytes);
        let text_bytes = sizes.map(memory::envelope_bytes).sum();
        Ok(Reserved::new(revisions, text_bytes, permit))
    }

    /// Reads the value of one revision.
    pub(crate) async fn revision(
        &self,
        caller: &Caller,
        key: &Key,
        uuid: Uuid,
    ) -> Result<Reserved<Entry>, Error> {
        let missing = |detail| Error::fixed(Code::RevisionNotFound, detail);
        let unknown = "no such revision on this node (see revision_history_depth); omit `uuid` to \
                       list them";
        let known = self.revision_headers(caller, key, ITEMS_MAX).await?;
        let found = known.iter().find(|revision| revision.header.version.uuid == uuid);
        let header = &found.ok_or(missing(unknown))?.header;
        if matches!(header.content, Content::Tombstone) {
            return Err(missing("this revision is a delete and has no value; try an earlier one"));
        }
        let bytes = memory::value_bytes(header);
        let read = || self.store().revision(key, uuid);
        let needs = |found: &Option<Revision>| found.as_ref().map_or(0, Revision::content_bytes);
        let (found, permit) =
            self.memory.responses.read(caller.address, bytes, read, needs).await?;
        let Revision { header, body, .. } = found.ok_or(missing(unknown))?;
        if body.is_none() {
            return Err(missing("this revision's value is no longer stored"));
        }
        Ok(Reserved::entry(Entry { header, body }, permit))
    }

    /// Lists revisions without their values. Fails if there are none.
    async fn revision_headers(
        &self,
        caller: &Caller,
        key: &Key,
        limit: usize,
    ) -> Result<Vec<Revision>, Error> {
        caller.check(key, Right::READ)?;
        if !self.config().revision_history_enabled {
            return Err(Error::feature_disabled("revision_history_enabled = true"));
        }
        self.check_serving()?;
        let revisions = self.store().history(key, limit, 0).await?;
        if revisions.is_empty() {
            let mut error = Error::key_not_found(key);
            error.detail += "; a deleted key's history is dropped after storage.tombstones_kept";
            return Err(error);
        }
        Ok(revisions)
    }
}

/// The memory that a response with these revisions needs.
fn history_bytes(revisions: &[Revision]) -> usize {
    let sizes = revisions.iter().map(|revision| memory::value_bytes(&revision.header));
    let shown: usize = sizes.filter(|size| *size <= SHOWN_BYTES_MAX).sum();
    CONTENT_FACTOR * shown + revisions.len() * REVISION_BYTES_MAX
}
