//! Bounded deserialization of untrusted collections.
//!
//! Limiting the frame size is not enough. An empty range takes three bytes on the wire but eighty
//! in memory, so a frame that compresses to 2 kB could otherwise allocate most of a gigabyte.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

/// The maximum length of a list. This is four times the standard limit on ids per range.
pub const LIST_ITEMS_MAX: usize = 16_384;
/// The maximum number of items in a message, including nested lists.
pub const ITEMS_MAX: usize = 4 * LIST_ITEMS_MAX;

thread_local! {
    /// The remaining item budget for the message being decoded. Data read from disk has no budget.
    static ITEMS_LEFT: Cell<usize> = const { Cell::new(usize::MAX) };
}

/// Runs `decode` with a budget of [`ITEMS_MAX`] items.
pub(super) fn with_item_budget<T>(decode: impl FnOnce() -> T) -> T {
    ITEMS_LEFT.set(ITEMS_MAX);
    let decoded = decode();
    ITEMS_LEFT.set(usize::MAX);
    decoded
}

/// Deserializes at most [`LIST_ITEMS_MAX`] items. Use with serde's `deserialize_with`.
pub(super) fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    from.deserialize_seq(BoundedList(LIST_ITEMS_MAX, PhantomData))
}

/// Like [`list`], with twice the limit.
pub(super) fn long_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    from.deserialize_seq(BoundedList(2 * LIST_ITEMS_MAX, PhantomData))
}

/// Like [`list`], for a map encoded as a list of pairs.
pub(super) fn map<'de, D, K, V>(from: D) -> Result<BTreeMap<K, V>, D::Error>
where
    D: Deserializer<'de>,
    K: Deserialize<'de> + Ord,
    V: Deserialize<'de>,
{
    Ok(list::<D, (K, V)>(from)?.into_iter().collect())
}

/// Like [`list`], for a set.
pub(super) fn set<'de, D, T>(from: D) -> Result<BTreeSet<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Ord,
{
    Ok(list::<D, T>(from)?.into_iter().collect())
}

struct BoundedList<T>(usize, PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedList<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {} items", self.0)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = from.next_element()? {
            if items.len() == self.0 {
                return Err(A::Error::custom(format_args!("more than {} items", self.0)));
            }
            let Some(left) = ITEMS_LEFT.get().checked_sub(1) else {
                return Err(A::Error::custom(format_args!("more than {ITEMS_MAX} items in total")));
            };
            ITEMS_LEFT.set(left);
            items.push(item);
        }
        Ok(items)
    }
}
