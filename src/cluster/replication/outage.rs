//! Reports ongoing failures to sync, in the log and in the `peer_unreached` metric.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::Instant;

use super::timing::LONG_PAUSE;
use kvs_core::model::{Member, NodeId};
use kvs_core::proto::membership::MEMBERS_MAX;
use kvs_runtime::telemetry::{Metrics, PeerLabels};

struct Outage {
    /// The peer's name and address.
    peer: String,
    why: String,
    since: Instant,
    logged_at: Instant,
    labels: PeerLabels,
}

pub(super) struct Outages {
    open: BTreeMap<NodeId, Outage>,
    metrics: Arc<Metrics>,
}

impl Outages {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self { open: BTreeMap::new(), metrics }
    }

    /// Reports a failure, unless it has been reported already. `reason` labels the metric.
    pub(super) fn begin(&mut self, member: &Member, why: &str, reason: &str, now: Instant) {
        let is_known = |open: &Outage| open.why == why || now < open.logged_at + LONG_PAUSE;
        if self.open.get(&member.id).map_or(self.open.len() >= MEMBERS_MAX, is_known) {
            return;
        }
        let peer = format!("{} at {}", member.name, member.peer);
        tracing::warn!("cannot sync with {peer}: {why}; trying again");
        let since = self.remove(member.id).map_or(now, |earlier| earlier.since);
        let labels = [
            ("peer", member.name.clone()),
            ("address", member.peer.to_string()),
            ("reason", reason.to_owned()),
        ];
        self.metrics.peer_unreached.get_or_create(&labels).set(1);
        let outage = Outage { peer, why: why.to_owned(), since, logged_at: now, labels };
        self.open.insert(member.id, outage);
    }

    /// Reports that a session has succeeded.
    pub(super) fn end(&mut self, id: NodeId, now: Instant) {
        if let Some(Outage { peer, since, .. }) = self.remove(id) {
            tracing::info!("resumed syncing with {peer} after {} s", (now - since).as_secs());
        }
    }

    /// Drops the outages of the peers that this node no longer tries to sync with.
    pub(super) fn retain(&mut self, is_tried: impl Fn(NodeId) -> bool) {
        let gone: Vec<_> = self.open.keys().copied().filter(|id| !is_tried(*id)).collect();
        for id in gone {
            self.remove(id);
        }
    }

    fn remove(&mut self, id: NodeId) -> Option<Outage> {
        let outage = self.open.remove(&id)?;
        self.metrics.peer_unreached.remove(&outage.labels);
        Some(outage)
    }
}
