//! The direct children of a prefix: its keys, and the directories that hold further ones.

use std::ops::ControlFlow;

use crate::model::{Key, Prefix, Version};
use crate::store::{ReadError, Store};

/// The place of a child in the order of `name` for keys and `name/` for directories. One name can
/// be both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChildPlace {
    /// A key.
    Key(Key),
    /// What lies below this path.
    Dir(Key),
}

impl ChildPlace {
    /// The whole path, without a `/` behind it.
    #[must_use]
    pub fn path(&self) -> &Key {
        match self {
            Self::Key(path) | Self::Dir(path) => path,
        }
    }

    /// The first key that may lie behind it.
    fn end(&self) -> Vec<u8> {
        match self {
            Self::Key(path) => [path.as_bytes(), &[0]].concat(),
            Self::Dir(path) => [path.as_bytes(), &[b'/' + 1]].concat(),
        }
    }
}

/// A direct child of a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChildEntry {
    /// Where it is.
    pub place: ChildPlace,
    /// The version of a key's live value; `None` for a directory.
    pub version: Option<Version>,
}

/// A page of children.
#[derive(Clone, Debug)]
pub struct Children {
    /// In their order.
    pub items: Vec<ChildEntry>,
    /// Whether more follow.
    pub more: bool,
}

impl Store {
    /// At most `limit` direct children of `prefix`, from the one behind `after` on. Directories
    /// hold at least one live value; what else lies below them is stepped over.
    ///
    /// # Errors
    /// When storage fails or a record is damaged.
    pub async fn children(
        &self,
        prefix: &Prefix,
        after: Option<&ChildPlace>,
        limit: usize,
    ) -> Result<Children, ReadError> {
        let from = after.map(ChildPlace::end).unwrap_or_default().max(prefix.first());
        let prefix = prefix.clone();
        let list = move |store: &Self| store.children_now(&prefix, from, limit);
        self.blocking(list).await
    }

    fn children_now(
        &self,
        prefix: &Prefix,
        from: Vec<u8>,
        limit: usize,
    ) -> Result<Children, ReadError> {
        let (mut items, mut more) = (Vec::new(), false);
        let mut next = Some(from);
        while let Some(from) = next.take() {
            self.visit_live(prefix, &from, |key, stored| {
                more = items.len() >= limit;
                if more {
                    return ControlFlow::Break(());
                }
                let Some(dir) = prefix.directory(&key) else {
                    let version = Some(stored.header.version);
                    items.push(ChildEntry { place: ChildPlace::Key(key), version });
                    return ControlFlow::Continue(());
                };
                // Seek past the rest of the directory instead of reading it.
                let place = ChildPlace::Dir(dir);
                next = Some(place.end());
                items.push(ChildEntry { place, version: None });
                ControlFlow::Break(())
            })?;
        }
        Ok(Children { items, more })
    }
}
