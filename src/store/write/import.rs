//! Imports records from an export.
//!
//! A record's version only determines whether it wins. A winner becomes a new write with the same
//! uuid, so repeating an import changes nothing.

use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::{Content, Key, Timestamp, Version};
use crate::store::families::Group;
use crate::store::families::records::NewValue;
use crate::store::{Change, Store, WriteError};

/// Limits on a single job, so that an import never delays other writes for long.
const PART_BYTES_MAX: usize = 1 << 20;
const PART_RECORDS_MAX: usize = 256;
/// The approximate size of a record without its value.
const RECORD_BYTES: usize = 256;

/// A record from an export.
#[derive(Clone, Debug)]
pub struct ImportedRecord {
    /// The key to write.
    pub key: Key,
    /// The original version, which is compared with the key's current one.
    pub version: Version,
    /// The type, size and hash of `body`.
    pub content: Content,
    /// When the value expires.
    pub expires_at: Option<Timestamp>,
    /// The value.
    pub body: Bytes,
}

/// The number of imported records, by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Imported {
    /// Stored as new writes with their original uuids.
    pub written: u64,
    /// Skipped because the key already has the same record or a newer one.
    pub lost: u64,
    /// Skipped because they have expired.
    pub expired: u64,
}

impl Imported {
    /// Adds the counts from another batch.
    pub fn add(&mut self, more: Self) {
        self.written += more.written;
        self.lost += more.lost;
        self.expired += more.expired;
    }
}

impl Store {
    /// Imports records one by one, in order. They are durable when this returns `Ok`.
    ///
    /// # Errors
    /// Fails on a storage error or if the node is not accepting writes. Earlier records may already
    /// have been stored.
    pub async fn import(&self, records: Vec<ImportedRecord>) -> Result<Imported, WriteError> {
        let (mut imported, mut records) = (Imported::default(), records.into_iter());
        while records.len() > 0 {
            let (mut part, mut bytes) = (Vec::new(), 0);
            while bytes < PART_BYTES_MAX
                && part.len() < PART_RECORDS_MAX
                && let Some(record) = records.next()
            {
                bytes += record.body.len() + RECORD_BYTES;
                part.push(record);
            }
            imported.add(self.run(Some("import"), |group| import(group, part)).await?);
        }
        Ok(imported)
    }
}

fn import(group: &mut Group<'_>, records: Vec<ImportedRecord>) -> Result<Imported, WriteError> {
    // Together, these two checks are the ones that apply to a put.
    group.admit([&Change::Delete])?;
    group.shared.require_space()?;
    let mut imported = Imported::default();
    for ImportedRecord { key, version, content, expires_at, body } in records {
        let current = group.current(&key)?;
        let loses = current.as_ref().map(|current| &current.header).is_some_and(|ours| {
            ours.version >= version
                || (ours.version.uuid == version.uuid && ours.content == content)
        });
        if loses {
            imported.lost += 1;
        } else if expires_at.is_some_and(|at| at <= group.now) {
            imported.expired += 1;
        } else {
            let stamp = group.stamp(Some(version.uuid), false);
            let header = stamp.header(current.as_deref(), content, expires_at);
            let mut draft = stamp.draft(header, NewValue::Bytes(body));
            // The expiry does not come from this node's clock, so restamping must not move it.
            draft.marks.lifetime_set_at = expires_at.and(Some(Timestamp::ZERO));
            group.put_local(&key, draft, "import");
            imported.written += 1;
        }
    }
    Ok(imported)
}
