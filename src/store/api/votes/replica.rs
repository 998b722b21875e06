//! Reads this node's replica of the strong keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use super::Votes;
use crate::engine::StorageError;
use crate::state::strong_keys::{is_orphan, visit_strong};
use crate::types::{Entry, WriteError};
use crate::votes::Acceptor;
use kvs_core::model::{Dot, Key, Prefix, Record, TextPrefix, Timestamp};
use kvs_core::proto::context::Run;
use kvs_core::proto::quorum::{Register, VoterConfig};

const PAGE_BYTES_MAX: usize = 1 << 20;

/// A part of a list from this node's replica.
#[derive(Debug, Default)]
pub struct ReplicaPage {
    /// The values that the list can show.
    pub values: Vec<(Key, Entry)>,
    /// The keys that are [doubtful](ReplicaValue::Doubtful).
    pub doubtful: Vec<Key>,
    /// The key to continue after, or `None` at the end.
    pub next: Option<Key>,
}

/// What this node's replica shows for a key.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most keys have a value, which is taken out at once")]
pub enum ReplicaValue {
    /// No record.
    Absent,
    /// A value that a list can show.
    Live(Entry),
    /// The key has to be read from the quorum. Its record is an orphan, is dead or cannot be read.
    Doubtful,
}

impl Votes<'_> {
    /// Removes each register whose writes this node's replica has seen, up to the given count. The
    /// result stays true for as long as [`Self::reopenings`] does not change.
    pub fn retain_unseen(self, config: &VoterConfig, counts: &mut BTreeMap<Register, u64>) {
        let context = &self.store.shared.causal_state.lock().context;
        counts.retain(|register, count| {
            *count > 0 && !context.covers(Run::up_to(Dot::new(config.actor(*register), *count)))
        });
    }

    /// How often storage has been reopened, which can take back commits that were not synced.
    pub fn reopenings(self) -> u64 {
        self.store.shared.reopenings.load(Ordering::SeqCst)
    }

    /// Reads the next keys under `prefix` from this node's replica, except for those that are skipped.
    pub async fn list_replica(
        self,
        config: &VoterConfig,
        (prefix, after): (&TextPrefix, Option<&Key>),
        is_skipped: impl Fn(&Key, Register) -> bool,
        now: Timestamp,
    ) -> ReplicaPage {
        let (keys, has_more) = self.state().keys.page(prefix, after);
        let next = keys.last().filter(|_| has_more).map(|(key, _)| key.clone());
        let mut page =
            ReplicaPage { next, values: Vec::with_capacity(keys.len()), doubtful: Vec::new() };
        let mut bytes = 0;
        for (key, register) in keys.into_iter().filter(|(key, it)| !is_skipped(key, *it)) {
            match self.replica_value(config, (&key, register), now).await {
                ReplicaValue::Absent => {}
                ReplicaValue::Live(entry) => {
                    bytes += entry.content_bytes();
                    page.values.push((key.clone(), entry));
                    if bytes >= PAGE_BYTES_MAX {
                        page.next = Some(key);
                        break;
                    }
                }
                ReplicaValue::Doubtful => page.doubtful.push(key),
            }
        }
        page
    }

    /// Reads a key of `register` from this node's replica.
    pub async fn replica_value(
        self,
        config: &VoterConfig,
        (key, register): (&Key, Register),
        now: Timestamp,
    ) -> ReplicaValue {
        // Cached records are read on this thread, as for a get, so let other tasks run in between.
        tokio::task::coop::consume_budget().await;
        match self.store.record(key).await {
            Ok(None) => ReplicaValue::Absent,
            Ok(Some(Record { header, body }))
                if header.dot.actor == config.actor(register) && header.is_live(now) =>
            {
                ReplicaValue::Live(Entry { header, body: Some(body) })
            }
            Ok(Some(_)) | Err(_) => ReplicaValue::Doubtful,
        }
    }

    /// Returns the registers that have a key in this node's replica, and a timestamp that no record
    /// of this node or its peers is known to exceed.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn summarize_replica(self) -> Result<(BTreeSet<Register>, Timestamp), StorageError> {
        let job = self.store.blocking(|store| {
            let mut latest = store.clocks().high_water();
            visit_strong(&*store.shared.engine, |_, header| {
                latest = latest.max(header.version.timestamp);
            })?;
            Ok((store.shared.votes.keys.registers(&(&Prefix::strong()).into()), latest))
        });
        job.await
    }

    /// Returns up to `count` orphans in this node's replica, with their timestamps.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn orphans(self, count: usize) -> Result<BTreeMap<Key, Timestamp>, WriteError> {
        let suspects = self.state().keys.suspects(count);
        if suspects.is_empty() {
            return Ok(BTreeMap::new());
        }
        // Only the writer can tell that no orphan is about to be committed.
        let job = self.store.run(None, move |batch| {
            let config = Acceptor::of(batch).view().config;
            let mut orphans = BTreeMap::new();
            for key in suspects {
                match batch.current(&key)? {
                    Some(it) if is_orphan(&config, &key, &it.header) => {
                        orphans.insert(key, it.header.version.timestamp);
                    }
                    _ => batch.shared.votes.keys.clear_suspect(&key),
                }
            }
            Ok(orphans)
        });
        job.await
    }
}
