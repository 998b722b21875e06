//! What the sync sessions have in common.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::engine::{Engine, StorageError};
use crate::format::meta;
use kvs_core::model::{Dot, NodeId};
use kvs_core::proto::context::{CausalContext, Run};

/// For each register that has a record which a session cannot vouch for, the earliest such dot. The
/// session leaves the register's later dots out of the context, because one of those writes may have
/// deleted the record. A quorum list would then take the record to be current.
#[derive(Debug, Default)]
pub(crate) struct UnionLimits(Mutex<BTreeMap<u64, Dot>>);

impl UnionLimits {
    pub(crate) fn stop_at(&self, dot: Dot) {
        self.0.lock().entry(dot.actor).and_modify(|it| *it = dot.min(*it)).or_insert(dot);
    }

    pub(crate) fn excluded_dots(&self) -> CausalContext {
        let limits = self.0.lock();
        let open = limits.values().filter(|dot| dot.counter.get() < u64::MAX);
        open.map(|dot| Run(dot.next(), Dot::new(dot.actor, u64::MAX))).collect()
    }
}

/// What `SyncSessions` keeps in memory.
pub(crate) struct SyncState {
    /// Which of this node's writes each peer is known to have seen.
    pub seen_by_peer: Mutex<BTreeMap<NodeId, CausalContext>>,
    /// See [`Store::next_progress`](crate::Store::next_progress).
    pub progress: Notify,
    /// See `SyncSessions::flush_pushes`.
    pub flushes: watch::Sender<()>,
    pub is_bootstrapped: AtomicBool,
    pub must_sync: AtomicBool,
    /// The limits of the sessions that are open.
    open: Mutex<Vec<Weak<UnionLimits>>>,
}

impl SyncState {
    pub(crate) fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let has_served = meta::get::<()>(engine, meta::BOOTSTRAPPED)?.is_some();
        Ok(Self {
            seen_by_peer: Mutex::default(),
            progress: Notify::new(),
            flushes: watch::Sender::default(),
            is_bootstrapped: has_served.into(),
            must_sync: meta::get::<()>(engine, meta::MUST_SYNC)?.is_some().into(),
            open: Mutex::default(),
        })
    }

    pub(crate) fn begin_session(&self) -> Arc<UnionLimits> {
        let (limits, mut open) = (Arc::default(), self.open.lock());
        open.retain(|it| it.strong_count() > 0);
        open.push(Arc::downgrade(&limits));
        limits
    }

    /// Tells the open sessions that a strong record has arrived, except the one that has brought it.
    pub(crate) fn note_arrival(&self, dot: Dot, own: Option<&Arc<UnionLimits>>) {
        for limits in self.open.lock().iter().filter_map(Weak::upgrade) {
            if own.is_none_or(|own| !Arc::ptr_eq(own, &limits)) {
                limits.stop_at(dot);
            }
        }
    }
}
