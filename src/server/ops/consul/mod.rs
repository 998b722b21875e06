//! The operations behind Consul's key-value API, built from ordinary reads and swaps.
//!
//! The store knows nothing about them. Flags and locks are parameters of a value's content type,
//! and each Consul session is a strong key under [`RESERVED`].
//!
//! - `item` maps keys and values to Consul's names and fields.
//! - `read` has keys and lists, and `blocking` holds them until they change, with shared `rechecks`.
//! - `verbs` decides every write, and `delete` removes whole trees.
//! - `sessions` creates and ends Consul sessions, and `locks` frees the keys that they held.
//!   `timers` does both without being asked.
//! - `swap` has the loop that all of them write with.

mod blocking;
mod delete;
mod item;
mod locks;
mod read;
mod rechecks;
mod sessions;
mod swap;
mod timers;
mod verbs;

use super::shared::access::RESERVED;
pub use super::shared::access::is_reserved;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use blocking::{Indexed, ReadOptions};
pub(crate) use item::{Item, key_of, prefix_of};
use locks::Locks;
pub(crate) use read::ConsulQuery;
pub(super) use rechecks::Rechecks;
use sessions::ConsulSessions;
pub(crate) use sessions::{ConsulSession, ConsulSessionInfo};
pub(crate) use verbs::{Verb, VerbFailure};

use super::{Caller, Ops};

/// How many keys one request writes at a time, so that they share syncs and round trips.
const KEYS_AT_ONCE: usize = 64;

/// A site's requests must not fill the quorum's queue.
fn key_concurrency(caller: &Caller) -> usize {
    if caller.site().is_some() { 1 } else { KEYS_AT_ONCE }
}

/// Consul's operations on one node. They keep no state outside the store.
#[derive(Clone, Copy)]
pub struct Consul<'a> {
    ops: &'a Arc<Ops>,
}

impl<'a> Consul<'a> {
    /// Builds on the reads and writes of `ops`.
    pub fn new(ops: &'a Arc<Ops>) -> Self {
        Self { ops }
    }

    pub(crate) fn sessions(self) -> ConsulSessions<'a> {
        ConsulSessions::new(self.ops)
    }

    /// For a stale read, how long this node has been cut off from the majority, or from its hub if it
    /// is a site. Returns `None` if it is in contact, and [`Duration::MAX`] if it cannot tell how long.
    pub(crate) fn staleness(self, options: ReadOptions) -> Option<Duration> {
        if !options.is_stale {
            return None;
        }
        let Some(site) = &self.ops.node.site else {
            return self.ops.node.quorum.time_without_route();
        };
        let uplink = site.status();
        let since = |at| self.ops.clock().now().distance(at);
        (!uplink.is_connected).then(|| uplink.last_contact_at.map_or(Duration::MAX, since))
    }

    fn locks(self) -> Locks<'a> {
        Locks::new(self.ops)
    }

    /// Ends the sessions that are not renewed, and frees their keys. Runs until it is dropped.
    pub async fn run_session_expiry(self) -> ! {
        if self.ops.is_site() {
            std::future::pending::<()>().await;
        }
        tokio::select! {
            biased;
            never = timers::run_session_timers(self.ops) => never,
            never = timers::run_sweeper(self.ops) => never,
        }
    }
}
