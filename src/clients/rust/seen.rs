//! The `Kvs-Seen` tokens with which a client reads its own writes on any node.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use kvs_core::model::{Key, Prefix};

/// A write may have been lost with its node's disk, so no call waits for an older one.
const LIFETIME: Duration = Duration::from_secs(30);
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
    by_key: BTreeMap<Key, (u64, Token)>,
    by_number: BTreeMap<u64, Key>,
}

#[derive(Clone)]
struct Token {
    text: String,
    received: Instant,
    /// The node that has accepted the write.
    node: usize,
}

/// The tokens for one request.
#[derive(Clone, Default)]
pub(crate) struct Tokens(Vec<Token>);

impl Tokens {
    /// Lists the tokens that have not expired by now.
    pub(crate) fn header(&self) -> Option<String> {
        let live = self.0.iter().filter(|token| token.received.elapsed() < LIFETIME);
        let texts: Vec<_> = live.map(|token| token.text.as_str()).collect();
        (!texts.is_empty()).then(|| texts.join(","))
    }
}

impl SeenWrites {
    pub(crate) fn remember(&self, key: &Key, token: Option<&str>, node: usize) {
        let Some(token) = token.filter(|_| !key.is_strong()) else { return };
        let token = Token { text: token.to_owned(), received: Instant::now(), node };
        let Writes { by_key, by_number } = &mut *self.0.lock();
        let number = by_number.last_key_value().map_or(0, |(last, _)| last + 1);
        by_number.insert(number, key.clone());
        if let Some((earlier, _)) = by_key.insert(key.clone(), (number, token)) {
            by_number.remove(&earlier);
        } else if by_key.len() > KEYS_MAX
            && let Some((_, oldest)) = by_number.pop_first()
        {
            by_key.remove(&oldest);
        }
    }

    /// Returns the node that has accepted the last write of `key`, and its token, however old.
    pub(crate) fn last(&self, key: &Key) -> Option<(usize, String)> {
        self.0.lock().by_key.get(key).map(|(_, token)| (token.node, token.text.clone()))
    }

    pub(crate) fn of<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) -> Tokens {
        let writes = self.0.lock();
        latest(keys.into_iter().filter_map(|key| writes.by_key.get(key)).collect())
    }

    pub(crate) fn under(&self, prefix: &Prefix) -> Tokens {
        let writes = self.0.lock();
        let covered = writes.by_key.iter().filter(|(key, _)| prefix.names_or_covers(key));
        latest(covered.map(|(_, write)| write).collect())
    }
}

/// Returns the latest tokens that fit into a request.
fn latest(mut writes: Vec<&(u64, Token)>) -> Tokens {
    writes.sort_unstable_by_key(|(number, _)| *number);
    writes.dedup_by(|(_, one), (_, other)| one.text == other.text);
    Tokens(writes.into_iter().rev().take(TOKENS_MAX).map(|(_, token)| token.clone()).collect())
}
