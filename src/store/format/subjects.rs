//! On a site, the `sub` of the client that wrote a record, which its hub's audit log needs.
//!
//! A record has no field for it, so it is a meta entry that comes and goes with the record. The entry
//! begins with the write's uuid, because release 0.5.0 replaces records and leaves it as it is.

use uuid::Uuid;

use super::overlay::Overlay;
use crate::engine::{Engine, Family, StorageError};
use kvs_core::model::Key;
use kvs_core::proto::site::SiteClaim;

const PREFIX: &[u8] = b"subject/";

/// The hash keeps the key out of files that outlast it.
pub(crate) fn name(key: &Key) -> Vec<u8> {
    [PREFIX, blake3::hash(key.as_bytes()).as_bytes()].concat()
}

/// The entry of a key, if it has one.
pub(crate) struct StoredSubject(Option<bytes::Bytes>);

impl StoredSubject {
    pub(crate) fn read(engine: &dyn Engine, key: &Key) -> Result<Self, StorageError> {
        engine.get(Family::Meta, &name(key)).map(Self)
    }

    /// Returns `None` if the entry belongs to another write.
    pub(crate) fn of(&self, write: Uuid) -> Option<SiteClaim> {
        let text = self.0.as_ref()?.strip_prefix(write.as_bytes())?;
        Some(String::from_utf8_lossy(text).into_owned().into())
    }
}

impl Overlay<'_> {
    pub(crate) fn subject(&mut self, key: &Key) -> Result<StoredSubject, StorageError> {
        self.get(Family::Meta, &name(key)).map(StoredSubject)
    }

    pub(crate) fn put_subject(&mut self, key: &Key, write: Uuid, subject: &SiteClaim) {
        let entry = [write.as_bytes(), subject.as_str().as_bytes()].concat();
        self.set(Family::Meta, name(key), Some(entry.into()));
    }

    pub(crate) fn delete_subject(&mut self, key: &Key) {
        self.set(Family::Meta, name(key), None);
    }
}
