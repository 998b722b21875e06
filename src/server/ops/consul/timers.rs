//! What each member does on its own: it ends overdue Consul sessions, and sweeps for their keys.
//!
//! Every node times every session on its own monotonic clock. An `expires_at` would let a node with
//! a fast clock end a lock early.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;
use uuid::Uuid;

use super::KEYS_AT_ONCE;
use super::item::Item;
use super::locks::Locks;
use super::sessions::{ConsulSessionInfo, ConsulSessions, sessions_prefix};
use crate::ops::{Caller, Consistency, Error, ITEMS_MAX, Ops};
use kvs_core::model::{Key, Prefix};
use kvs_store::feed::Scope;
use kvs_store::{Entry, StorageError};

/// How often the timers are checked while there are any.
const TICK: Duration = Duration::from_millis(100);
/// The pause before a timer fires again, in case its swap has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// How often a node sweeps even though no session changes. That finds a key which arrived late.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// After a sweep's scan, a node rests for this many times as long as it took.
const SWEEP_REST_FACTOR: u32 = 20;

/// The timer of each session's key.
type Timers = BTreeMap<Key, SessionTimer>;

struct SessionTimer {
    /// The version of the session that it runs for.
    version: Uuid,
    due: Instant,
}

/// Ends the sessions that are not renewed, and deletes those that have ended.
pub(super) async fn run_session_timers(ops: &Arc<Ops>) -> ! {
    let node = Caller::node();
    let mut timers = Timers::new();
    let mut endings = FuturesUnordered::new();
    let mut watcher = ops.store().feed().watch(sessions_prefix(), None);
    // After a missed change or a failed read, a session may lack its timer and would never end.
    let mut has_all = false;
    let mut tick = ops.clock().instant();
    loop {
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(tick), if !timers.is_empty() || !has_all => {
                let now = ops.clock().instant();
                has_all = has_all || start_all_timers(ops, &mut timers).await.is_ok();
                tick = now + if has_all { TICK } else { RETRY_PAUSE };
                let due = timers.iter_mut().filter(|(_, timer)| timer.due <= now);
                for (key, timer) in due.take(KEYS_AT_ONCE - endings.len()) {
                    timer.due = now + RETRY_PAUSE;
                    endings.push(advance_session(ops, &node, key.clone(), timer.version));
                }
            }
            Some(key) = endings.next() => {
                has_all &= start_timer(ops, &mut timers, key).await.is_ok();
            }
            change = watcher.next() => {
                has_all &= match change.map(|change| change.entry.key.clone()) {
                    Ok(key) => start_timer(ops, &mut timers, key).await.is_ok(),
                    Err(_) => false,
                };
            }
        }
    }
}

async fn start_all_timers(ops: &Ops, timers: &mut Timers) -> Result<(), StorageError> {
    let mut after = None;
    loop {
        let page = ops.store().scan(&sessions_prefix(), after.as_ref(), ITEMS_MAX, None).await?;
        for (key, _) in page.items {
            start_timer(ops, timers, key).await?;
        }
        let Some(next) = page.next else { return Ok(()) };
        after = Some(next);
    }
}

/// Starts the timer for the version that this node has now, unless that is already running.
async fn start_timer(ops: &Ops, timers: &mut Timers, key: Key) -> Result<(), StorageError> {
    if let Some(info) = local_session(ops, &key).await?
        && let Some(ttl) = info.expires_after()
    {
        if timers.get(&key).is_none_or(|timer| timer.version != info.version) {
            let due = ops.clock().instant() + ttl;
            timers.insert(key, SessionTimer { version: info.version, due });
        }
    } else {
        timers.remove(&key);
    }
    Ok(())
}

async fn advance_session(ops: &Arc<Ops>, node: &Caller, key: Key, version: Uuid) -> Key {
    // All nodes try this, and the swap fails for those that are late or have missed a renewal.
    if let Ok(Some(info)) = local_session(ops, &key).await
        && info.version == version
        && let Err(error) = ConsulSessions::new(ops).swap(node, &info, info.next_stage()).await
    {
        tracing::debug!(%error, %key, "cannot end a Consul session yet");
    }
    key
}

async fn local_session(ops: &Ops, key: &Key) -> Result<Option<ConsulSessionInfo>, StorageError> {
    let record = ops.store().record(key).await?;
    let entry = record.map(|record| Entry { header: record.header, body: Some(record.body) });
    Ok(entry.and_then(|entry| ConsulSessionInfo::of(key, &entry)))
}

pub(super) async fn run_sweeper(ops: &Arc<Ops>) -> ! {
    let mut changes = ops.store().feed().changes(Scope::Below(sessions_prefix()));
    loop {
        // Every node sweeps. If they begin at different times, the first leaves nothing to do.
        let [chance] = ops.clock().random();
        tokio::time::sleep(RETRY_PAUSE + RETRY_PAUSE * u32::from(chance) / 256).await;
        match sweep(ops).await {
            Ok(()) => drop(tokio::time::timeout(SWEEP_INTERVAL, changes.next()).await),
            Err(error) => tracing::debug!(%error, "cannot free the keys of ended sessions yet"),
        }
    }
}

/// Frees the keys in this node's replica whose holder has ended.
async fn sweep(ops: &Arc<Ops>) -> Result<(), Error> {
    let began = ops.clock().instant();
    let keep_held = |held: &mut Vec<Item>, key, entry| {
        let item = Item::of(key, Entry { body: None, ..entry });
        if item.holder.is_some() {
            held.push(item);
        }
        ControlFlow::Continue(())
    };
    let held =
        ops.store().fold(Scope::Below(Prefix::strong()), false, Vec::new(), keep_held).await?;
    let mut orphans = Locks::new(ops).orphaned_keys(&held, Consistency::Local).await?;
    drop(held);
    let rest_until = began + (ops.clock().instant() - began) * SWEEP_REST_FACTOR;
    // A key that cannot be freed ends the sweep, so it must not always come before the others.
    let first = usize::from_le_bytes(ops.clock().random()).checked_rem(orphans.len());
    orphans.rotate_left(first.unwrap_or_default());
    let freed = Locks::new(ops).free_all(&Caller::node(), orphans).await;
    tokio::time::sleep_until(rest_until).await;
    freed
}
