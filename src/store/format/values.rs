//! Where the values are that are too large to store inline. Each belongs to one record or revision.

use super::overlay::Overlay;
use super::stored::{Body, Stored, ValueName};
use crate::engine::Family;
use kvs_core::model::Key;

/// Returns the key of a large value. NUL is a safe separator because keys cannot contain it.
pub fn blob_key(key: &Key, name: &ValueName) -> Vec<u8> {
    [key.as_bytes(), &[0], name].concat()
}

/// Returns the key that a [`blob_key`] was made from.
pub(crate) fn owner_of(blob_key: &[u8]) -> &[u8] {
    blob_key.split(|byte| *byte == 0).next().unwrap_or_default()
}

pub(crate) fn drop_value(overlay: &mut Overlay<'_>, key: &Key, stored: &Stored) {
    if let Body::Apart(name) = &stored.body {
        overlay.value_bytes.1 += stored.header.content.size();
        overlay.delete(Family::Values, &blob_key(key, name));
    }
}
