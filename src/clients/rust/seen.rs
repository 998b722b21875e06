//! The `Kvs-Seen` tokens with which a client reads its own writes on any node.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use kvs_core::model::{Key, Prefix};

/// How many of the keys that were written last are remembered.
const KEYS_MAX: usize = 10_000;
/// A node accepts no more in one request.
const TOKENS_MAX: usize = 16;

/// The token of the last write of each local key.
#[derive(Default)]
pub(crate) struct SeenWrites(Mutex<Writes>);

/// The writes are numbered in order.
#[derive(Default)]
struct Writes {
    by_key: BTreeMap<Key, (u64, String)>,
    by_number: BTreeMap<u64, Key>,
}

impl SeenWrites {
    pub(crate) fn remember(&self, key: &Key, token: Option<&str>) {
        let Some(token) = token.filter(|_| !key.is_strong()) else { return };
        let Writes { by_key, by_number } = &mut *self.0.lock();
        let number = by_number.last_key_value().map_or(0, |(last, _)| last + 1);
        by_number.insert(number, key.clone());
        if let Some((earlier, _)) = by_key.insert(key.clone(), (number, token.to_owned())) {
            by_number.remove(&earlier);
        } else if by_key.len() > KEYS_MAX
            && let Some((_, oldest)) = by_number.pop_first()
        {
            by_key.remove(&oldest);
        }
    }

    pub(crate) fn of<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) -> Vec<String> {
        let writes = self.0.lock();
        latest(keys.into_iter().filter_map(|key| writes.by_key.get(key)).collect())
    }

    pub(crate) fn under(&self, prefix: &Prefix) -> Vec<String> {
        let writes = self.0.lock();
        let covered = writes.by_key.iter().filter(|(key, _)| prefix.names_or_covers(key));
        latest(covered.map(|(_, write)| write).collect())
    }

    pub(crate) fn forget(&self, tokens: &[String]) {
        let Writes { by_key, by_number } = &mut *self.0.lock();
        by_key.retain(|_, (_, token)| !tokens.contains(token));
        by_number.retain(|_, key| by_key.contains_key(key));
    }
}

/// Returns the latest tokens that fit into a request.
fn latest(mut writes: Vec<&(u64, String)>) -> Vec<String> {
    writes.sort_unstable();
    writes.dedup_by_key(|(_, token)| token);
    writes.into_iter().rev().take(TOKENS_MAX).map(|(_, token)| token.clone()).collect()
}
