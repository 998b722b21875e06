//! The operations behind Consul's key-value API, built from ordinary reads and swaps.
//!
//! The store knows nothing about them. Flags and locks are parameters of a value's content type,
//! and each Consul session is a strong key under [`RESERVED`].
//!
//! - `item` maps keys and values to Consul's names and fields.
//! - `read` has keys and lists, and `blocking` holds them until they change.
//! - `verbs` decides every write, and `delete` removes whole trees.
//! - `sessions` creates and ends Consul sessions, and frees the keys that they held.

mod blocking;
mod delete;
mod item;
mod read;
mod sessions;
mod verbs;

pub(crate) use blocking::{Indexed, ReadOptions};
pub(crate) use item::{Item, key_of, prefix_of};
pub(crate) use read::ConsulQuery;
pub(crate) use sessions::{ConsulSession, ConsulSessionInfo};
pub(crate) use verbs::{Verb, VerbFailure};

use super::error::Error;
use super::{Caller, Ops};
use crate::api::code::Code;
use crate::model::Key;

/// Only the node writes the keys under this prefix, and Consul's API does not show them.
const RESERVED: &str = "strong/.consul/";

/// How many keys one request writes at a time, so that they share syncs and round trips.
const KEYS_AT_ONCE: usize = 64;

/// A site's requests must not fill the quorum's queue.
fn keys_at_once(caller: &Caller) -> usize {
    if caller.site().is_some() { 1 } else { KEYS_AT_ONCE }
}

pub(crate) fn is_reserved(key: &Key) -> bool {
    key.as_str().starts_with(RESERVED)
}

impl Ops {
    /// Repeats `attempt` until it has an outcome, which it lacks if another write came first.
    async fn until_swapped<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<Option<T>, Error>>,
    {
        let deadline = self.clock().instant() + 2 * self.config().quorum.timeout;
        while self.clock().instant() < deadline {
            if let Some(outcome) = attempt().await? {
                return Ok(outcome);
            }
        }
        let detail =
            "other writes keep changing the key; nothing was written, so retry with backoff";
        Err(Error::new(Code::Overloaded, detail))
    }
}
