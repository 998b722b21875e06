//! A value as Consul's clients see it. Its flags and lock are stored as parameters of its content
//! type.

use std::fmt::Write as _;

use bytes::Bytes;
use uuid::Uuid;

use crate::ops::shared::error::Error;
use kvs_core::model::{Condition, Content, ContentType, Expected, Key, Prefix, TextPrefix};
use kvs_store::{Change, Entry, Lifetime};

/// Consul's folder mark `dir/` is stored under this name in `dir`.
const FOLDER: &str = ".folder";

/// Returns the key that stores Consul's key `name`.
pub(crate) fn key_of(name: &str) -> Result<Key, Error> {
    if name.is_empty() {
        return Err(Error::bad("Missing key name"));
    }
    if name.rsplit('/').next() == Some(FOLDER) {
        return Err(Error::bad("the name `.folder` is reserved for folder marks; choose another"));
    }
    let mark = if name.ends_with('/') { FOLDER } else { "" };
    Ok(Key::parse(&format!("{name}{mark}"))?)
}

/// Fails if no key could start with `text`. An empty list would hide that mistake.
pub(crate) fn prefix_of(text: &str) -> Result<TextPrefix, Error> {
    if let Some((directory, _)) = text.rsplit_once('/') {
        Prefix::parse(&format!("{directory}/"))?;
    }
    Ok(text.into())
}

/// The inverse of [`key_of`].
pub(super) fn name_of(key: &Key) -> &str {
    key.as_str().strip_suffix(FOLDER).filter(|dir| dir.ends_with('/')).unwrap_or(key.as_str())
}

/// Whether the key of a folder mark could start with `text`, although its name does not.
pub(super) fn ends_inside_mark(text: &str) -> bool {
    text.rsplit_once('/').is_some_and(|(_, last)| !last.is_empty() && FOLDER.starts_with(last))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub(super) key: Key,
    /// The key in Consul's spelling. In a list of names, it may be cut at the separator.
    pub(crate) name: String,
    /// Empty unless it was asked for.
    pub(crate) value: Bytes,
    pub(crate) flags: u64,
    /// How often the key has been locked.
    pub(crate) lock_index: u64,
    /// The Consul session that holds the key.
    pub(crate) holder: Option<Uuid>,
    /// Whether the key is deleted when its holder ends.
    pub(super) is_ephemeral: bool,
    /// The timestamp of a strong key's first version, unless this is that version.
    pub(super) created: Option<u64>,
    /// `None` until the item is stored.
    pub(super) stored: Option<StoredAs>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StoredAs {
    pub(super) uuid: Uuid,
    pub(super) timestamp: u64,
    pub(super) size: u64,
}

impl Item {
    pub(super) fn new(key: Key) -> Self {
        Self {
            name: name_of(&key).to_owned(),
            key,
            value: Bytes::new(),
            flags: 0,
            lock_index: 0,
            holder: None,
            is_ephemeral: false,
            created: None,
            stored: None,
        }
    }

    /// Anyone who may write a key can set any content type, so this ignores what it cannot parse.
    pub(super) fn of(key: Key, Entry { header, body }: Entry) -> Self {
        let stored = StoredAs {
            uuid: header.version.uuid,
            timestamp: header.version.timestamp.micros(),
            size: header.content.size(),
        };
        let mut item =
            Self { value: body.unwrap_or_default(), stored: Some(stored), ..Self::new(key) };
        let Content::Value { content_type, .. } = &header.content else { return item };
        let is_strong = item.key.is_strong();
        for parameter in content_type.as_str().split(';').skip(1) {
            match parameter.trim().split_once('=').unwrap_or_default() {
                ("consul-flags", text) => item.flags = text.parse().unwrap_or_default(),
                _ if !is_strong => {}
                ("consul-locks", text) => item.lock_index = text.parse().unwrap_or_default(),
                ("consul-session", text) => item.holder = text.parse().ok(),
                ("consul-behavior", text) => item.is_ephemeral = text == "delete",
                ("consul-created", text) => item.created = text.parse().ok(),
                _ => {}
            }
        }
        item
    }

    pub(crate) fn modify_index(&self) -> u64 {
        self.stored.map_or(0, |stored| stored.timestamp)
    }

    pub(crate) fn create_index(&self) -> u64 {
        self.created.unwrap_or(self.modify_index())
    }

    /// Returns the next version, which keeps the lock.
    pub(super) fn next_version(&self, value: Bytes, flags: u64) -> Self {
        let mut next = Self { value, flags, stored: None, ..self.clone() };
        if self.stored.is_some() && self.key.is_strong() {
            next.created = Some(self.create_index());
        }
        next
    }

    pub(super) fn released(self) -> Self {
        Self { holder: None, is_ephemeral: false, ..self }
    }

    /// Hashes the value, so a large one should not be passed on an async thread.
    pub(super) fn to_change(&self, lifetime: Lifetime) -> Change {
        debug_assert!(self.holder.is_none() || self.key.is_strong(), "only strong keys are locked");
        let mut text = ContentType::octet_stream().to_string();
        if self.flags > 0 {
            let _ = write!(text, "; consul-flags={}", self.flags);
        }
        if self.lock_index > 0 {
            let _ = write!(text, "; consul-locks={}", self.lock_index);
        }
        if let Some(holder) = self.holder {
            let _ = write!(text, "; consul-session={holder}");
        }
        if self.is_ephemeral {
            text.push_str("; consul-behavior=delete");
        }
        if let Some(created) = self.created {
            let _ = write!(text, "; consul-created={created}");
        }
        let content_type = ContentType::parse(&text)
            .unwrap_or_else(|_| unreachable!("all parameters together have about 200 bytes"));
        Change::put(content_type, self.value.clone(), lifetime)
    }
}

/// Requires a key to be as it was read.
pub(super) fn expect_unchanged(item: Option<&Item>) -> Condition {
    let uuid = item.and_then(|item| item.stored).map(|stored| stored.uuid);
    Condition::Expect(uuid.map_or(Expected::Absent, Expected::Uuid))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_survive_the_mapping_to_keys() {
        for name in ["a", "a/b", "a/", "a/b/", "a.folder", "a/x.folder", ".folder/a"] {
            assert_eq!(name_of(&key_of(name).unwrap()), name);
        }
        for name in ["", "/", "/a", "a//", "a//b", ".folder", "a/.folder"] {
            assert!(key_of(name).is_err(), "{name}");
        }
    }

    #[test]
    fn the_largest_parameters_fit_into_a_content_type() {
        let item = Item {
            flags: u64::MAX,
            lock_index: u64::MAX,
            holder: Some(Uuid::max()),
            is_ephemeral: true,
            created: Some(u64::MAX),
            ..Item::new(key_of("strong/a").unwrap())
        };
        assert!(matches!(item.to_change(Lifetime::Keep), Change::Put { .. }));
    }
}
