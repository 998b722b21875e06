//! The ordered log: appending entries, reading them in order, and acknowledging them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::shared::commit::Acknowledge;
use super::shared::memory::{CONTENT_FACTOR, ITEM_BYTES_MAX};
use super::shared::waiting::{Poll, Wake, check_wait, long_poll};
use super::{Caller, Error, ITEMS_MAX, Ops, Reserved, Right, Seen, WriteOptions};
use kvs_core::model::log::{EntryId, Place};
use kvs_core::model::{Key, Prefix, Receipt, quoted, shown};
use kvs_store::feed::Scope;
use kvs_store::{Change, LogPage, LogQuery, Operation, OperationResult, StorageError, Store, Txn};

const GAP_WAIT: Duration = Duration::from_secs(60);
const GAP_WAIT_MAX: Duration = Duration::from_secs(86_400);
/// The most writers whose gaps are timed. The gaps of others are reported at once.
const TIMERS_MAX: usize = 100_000;
/// A page ends at this size, unless its first entry is larger.
const PAGE_BYTES: usize = 1 << 20;
/// The largest value of any node, and the most that its ids and gaps can add.
const ENTRY_BYTES_MAX: usize = (16 << 20) + 4 * ITEM_BYTES_MAX;
const MEMBERS_ONLY: &str = "; a log is consumed on a member";

/// How to read a log.
pub(crate) struct LogOptions {
    /// The writer whose turn comes last.
    pub(crate) after: Option<String>,
    pub(crate) limit: Option<usize>,
    /// How long to wait for an entry.
    pub(crate) wait: Option<Duration>,
    /// How long a gap holds up its writer.
    pub(crate) gap_wait: Option<Duration>,
}

/// When this member has noticed a gap, by the hashes of the writers.
#[derive(Default)]
pub(super) struct GapTimers(Mutex<Timers>);

#[derive(Default)]
struct Timers {
    /// A timer also serves the gaps before the later entries that had arrived when it began. Otherwise
    /// each would take the whole wait.
    by_writer: BTreeMap<[u8; 32], (Instant, Place)>,
    purged_at: Option<Instant>,
}

impl GapTimers {
    /// Returns how long the gap before this entry has been known. May block.
    fn waited(
        &self,
        store: &Store,
        id: &EntryId<'_>,
        now: Instant,
    ) -> Result<Duration, StorageError> {
        let name = *blake3::hash(id.writer.as_bytes()).as_bytes();
        {
            let Timers { by_writer, purged_at } = &mut *self.0.lock();
            if purged_at.is_none_or(|at| now - at > GAP_WAIT) {
                by_writer.retain(|_, (since, _)| now - *since < 2 * GAP_WAIT_MAX);
                *purged_at = Some(now);
            }
            match by_writer.get(&name) {
                Some((since, through)) if id.place <= *through => return Ok(now - *since),
                None if by_writer.len() >= TIMERS_MAX => return Ok(Duration::MAX),
                _ => {}
            }
        }
        let through = store.arrived_through(id)?;
        self.0.lock().by_writer.insert(name, (now, through));
        Ok(Duration::ZERO)
    }
}

impl Ops {
    /// Appends one entry to the log in `folder`, and returns its key.
    pub(crate) async fn append(
        self: &Arc<Self>,
        caller: &Caller,
        (folder, change, uuid): (Key, Change, Option<Uuid>),
        options: WriteOptions,
    ) -> Result<(Key, Receipt), Error> {
        let (success, content_bytes_max) = (vec![Operation::Append(folder, change)], 0);
        let txn =
            Txn { compare: Vec::new(), success, failure: Vec::new(), uuid, content_bytes_max };
        match self.txn(caller, txn, Seen::default(), options).await?.value.results.pop() {
            Some((_, OperationResult::Appended(key, receipt))) => Ok((key, *receipt)),
            _ => unreachable!("an append has one result"),
        }
    }

    /// Reads the entries under `prefix` that have not been acknowledged.
    pub(crate) async fn read_log(
        &self,
        caller: &Caller,
        prefix: &Prefix,
        LogOptions { after, limit, wait, gap_wait }: LogOptions,
    ) -> Result<Reserved<LogPage>, Error> {
        caller.check_read_prefix(prefix)?;
        self.check_not_site(MEMBERS_ONLY)?;
        if gap_wait > Some(GAP_WAIT_MAX) {
            return Err(Error::bad("`gap_wait` can be at most a day"));
        }
        let (limit, bytes_max) = (limit.unwrap_or(ITEMS_MAX), PAGE_BYTES);
        let query = LogQuery { prefix: prefix.clone(), after, limit, bytes_max };
        let poll = || self.poll_log(caller, &query, gap_wait.unwrap_or(GAP_WAIT));
        let page = match check_wait(wait)? {
            Some(wait) => {
                let (scope, until) = (Scope::Below(prefix.clone()), self.clock().instant() + wait);
                long_poll(self, scope, (until, None), self.hold_wait_slot(caller), poll).await?
            }
            None => poll().await?.into_value(),
        };
        self.recheck(caller)?;
        Ok(page)
    }

    async fn poll_log(
        &self,
        caller: &Caller,
        query: &LogQuery,
        gap_wait: Duration,
    ) -> Result<Poll<Reserved<LogPage>>, Error> {
        self.check_serving()?;
        let began = self.clock().instant();
        let mut found = (LogPage::default(), None);
        for bytes_max in [query.bytes_max, ENTRY_BYTES_MAX] {
            let permit = self.memory.responses.permit(caller.address, CONTENT_FACTOR * bytes_max);
            let permit = permit.await?;
            let limit = if found.0.is_full { 1 } else { query.limit };
            let query = LogQuery { limit, bytes_max, ..query.clone() };
            let (timers, now) = (Arc::clone(&self.gap_timers), self.clock().instant());
            let read = self.store().blocking(move |store| {
                let mut soonest = None::<Duration>;
                let page = store.read_log(&query, |id| {
                    let left = gap_wait.saturating_sub(timers.waited(store, id, now)?);
                    soonest = Some(soonest.map_or(left, |it| it.min(left)));
                    Ok(left.is_zero())
                });
                page.map(|page| (page, soonest))
            });
            found = read.await?;
            if !found.0.entries.is_empty() {
                let bytes = found.0.bytes;
                return Ok(Poll::Ready(Reserved::new(found.0, bytes, permit)));
            } else if !found.0.is_full {
                break;
            }
        }
        // Among many other keys, a poll is slow, and each of their changes causes another.
        let took = self.clock().instant() - began;
        if took > Duration::from_millis(10) {
            sleep(took).await;
        }
        let wake = Wake { after: found.1, ..Wake::default() };
        Ok(Poll::Pending(Reserved::new(found.0, 0, None), wake))
    }

    /// Deletes these entries, and returns how many there were.
    pub(crate) async fn acknowledge(
        self: &Arc<Self>,
        caller: &Caller,
        keys: BTreeSet<Key>,
        options: WriteOptions,
    ) -> Result<(u64, Seen), Error> {
        // As elsewhere, a missing right is the first error.
        keys.iter().try_for_each(|key| caller.check(key, Right::WRITE))?;
        self.check_not_site(MEMBERS_ONLY)?;
        self.check_serving()?;
        if let Some(other) = keys.iter().find(|key| EntryId::parse(key).is_none()) {
            let other = shown(other.as_str());
            return Err(Error::bad(format!("`{other}` is not the id of an entry")).at("keys"));
        }
        let mut members = self.node.hub.iter().flat_map(|hub| hub.synced_members().into_values());
        let has_synced = members.all(|synced_at| synced_at.is_some());
        let done = self.commit(caller, Acknowledge { keys, has_synced }, options).await??;
        if let Some((writer, gap)) = done.gaps.first() {
            let count = done.gaps.len() as u64;
            self.metrics().log_gaps.inc_by(count);
            let first = quoted(&format!("{writer}{}", gap.first));
            tracing::warn!(
                gaps = count,
                "a consumer has gone on without the entries from {first} on"
            );
        }
        let dots = done.writes.into_iter().flat_map(|run| [run.0, run.1]);
        Ok((done.deleted, Seen::of_all(dots.collect())))
    }
}
