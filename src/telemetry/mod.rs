//! Logs and metrics: sets up tracing, and names every metric in one list.
//!
//! Promises that counting never fails and never blocks. A [`Metrics`] belongs to one node and not
//! to the process, so that several nodes in one test have separate counts. Must not know the parts
//! that count.

mod figures;
pub(crate) mod log;
mod plain;

use std::sync::Arc;

use prometheus_client::encoding::text::{encode, encode_eof, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

pub use figures::{EngineFigures, NodeFigures, PeerFigures};
pub use log::{LevelError, LogFormat, start as start_logging};

/// A metric's one label and its value.
pub type OneLabel = [(&'static str, &'static str); 1];
/// A metric's two labels and their values, always in the same order.
pub type TwoLabels = [(&'static str, &'static str); 2];
/// The labels of `peer_unreached`: peer, address, reason.
pub type PeerLabels = [(&'static str, String); 3];
/// The labels of `http_requests`: method, route, status.
pub type RequestLabels = [(&'static str, String); 3];

/// Every metric of a node.
#[derive(Debug)]
#[expect(missing_docs, reason = "the help texts at their registration document them for users too")]
pub struct Metrics {
    registry: Registry,
    pub http_requests: Family<RequestLabels, Counter>,
    pub http_request_seconds: Family<OneLabel, Histogram, fn() -> Histogram>,
    pub http_connections: Gauge,
    pub http_bad_connections: Counter,
    pub store_writes: Family<TwoLabels, Counter>,
    pub store_commit_seconds: Histogram,
    pub store_group_writes: Histogram,
    pub store_records: Family<OneLabel, Gauge>,
    pub store_parked: Gauge,
    pub store_crowded: Counter,
    pub http_waiting: Gauge,
    pub watchers: Gauge,
    pub watch_resets: Counter,
    pub storage_free_bytes: Gauge,
    pub storage_writable: Gauge,
    pub read_only: Gauge,
    pub store_collected: Counter,
    pub let_go: Counter,
    pub superseded: Family<OneLabel, Counter>,
    pub gossip_datagrams: Family<OneLabel, Counter>,
    pub gossip_bytes: Family<OneLabel, Counter>,
    pub gossip_dropped: Family<OneLabel, Counter>,
    pub gossip_keys: Gauge,
    pub members: Family<OneLabel, Gauge>,
    pub peer_bytes: Family<TwoLabels, Counter>,
    pub peer_refused: Family<OneLabel, Counter>,
    pub peer_connections: Family<OneLabel, Gauge>,
    pub peer_dials: Family<OneLabel, Counter>,
    pub peer_unreached: Family<PeerLabels, Gauge>,
    pub certificate_expires_seconds: Family<OneLabel, Gauge>,
    pub certificate_files_refused: Family<OneLabel, Gauge>,
    pub syncing: Gauge,
    pub sync_sessions: Family<TwoLabels, Counter>,
    pub sync_records: Family<OneLabel, Counter>,
    pub sync_rounds: Counter,
    pub sync_context_bytes: Counter,
    pub push_records: Family<OneLabel, Counter>,
    pub push_dropped: Counter,
    pub merges_paused: Counter,
    pub pushes_untaken: Counter,
    pub clock_skewed: Gauge,
}

fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.000_05, 2.0, 18))
}

impl Metrics {
    /// Registers all metrics at zero, with the prefix `kvs`.
    #[must_use]
    pub fn new() -> Arc<Self> {
        let mut m = Self {
            registry: Registry::with_prefix("kvs"),
            http_requests: Family::default(),
            http_request_seconds: Family::new_with_constructor(seconds),
            http_connections: Gauge::default(),
            http_bad_connections: Counter::default(),
            store_writes: Family::default(),
            store_commit_seconds: seconds(),
            store_group_writes: Histogram::new(exponential_buckets(1.0, 2.0, 12)),
            store_records: Family::default(),
            store_parked: Gauge::default(),
            store_crowded: Counter::default(),
            http_waiting: Gauge::default(),
            watchers: Gauge::default(),
            watch_resets: Counter::default(),
            storage_free_bytes: Gauge::default(),
            storage_writable: Gauge::default(),
            read_only: Gauge::default(),
            store_collected: Counter::default(),
            let_go: Counter::default(),
            superseded: Family::default(),
            gossip_datagrams: Family::default(),
            gossip_bytes: Family::default(),
            gossip_dropped: Family::default(),
            gossip_keys: Gauge::default(),
            members: Family::default(),
            peer_bytes: Family::default(),
            peer_refused: Family::default(),
            peer_connections: Family::default(),
            peer_dials: Family::default(),
            peer_unreached: Family::default(),
            certificate_expires_seconds: Family::default(),
            certificate_files_refused: Family::default(),
            syncing: Gauge::default(),
            sync_sessions: Family::default(),
            sync_records: Family::default(),
            sync_rounds: Counter::default(),
            sync_context_bytes: Counter::default(),
            push_records: Family::default(),
            push_dropped: Counter::default(),
            merges_paused: Counter::default(),
            pushes_untaken: Counter::default(),
            clock_skewed: Gauge::default(),
        };
        m.register_http();
        m.register_store();
        m.register_merges();
        m.register_cluster();
        Arc::new(m)
    }

    fn register_http(&mut self) {
        let r = &mut self.registry;
        r.register(
            "http_requests",
            "Requests by method, route and status",
            self.http_requests.clone(),
        );
        r.register(
            "http_request_seconds",
            "Time from the end of a request's header to the start of its answer, by route",
            self.http_request_seconds.clone(),
        );
        r.register("http_connections", "Open HTTP connections", self.http_connections.clone());
        r.register(
            "http_bad_connections",
            "Connections closed because the client sent no HTTP, was too slow, or had too many",
            self.http_bad_connections.clone(),
        );
        r.register(
            "http_waiting",
            "Requests that wait for a change (?wait=)",
            self.http_waiting.clone(),
        );
        r.register("watchers", "Clients that watch a prefix", self.watchers.clone());
        r.register(
            "watch_resets",
            "Watches that lost changes and were told to read again",
            self.watch_resets.clone(),
        );
    }

    fn register_store(&mut self) {
        let r = &mut self.registry;
        r.register(
            "store_writes",
            "Writes decided, by kind (write, swap: one with conditions, txn, merge, sweep, \
             collect) and outcome",
            self.store_writes.clone(),
        );
        r.register(
            "store_commit_seconds",
            "Time to commit a group of writes, including the sync",
            self.store_commit_seconds.clone(),
        );
        r.register(
            "store_group_writes",
            "Writes in a group, which share one sync",
            self.store_group_writes.clone(),
        );
        r.register(
            "store_records",
            "Records in the store, live and dead",
            self.store_records.clone(),
        );
        r.register(
            "store_parked",
            "Writes that wait for their conditions",
            self.store_parked.clone(),
        );
        r.register(
            "store_crowded",
            "Writes refused because more came than this node could do",
            self.store_crowded.clone(),
        );
        r.register(
            "storage_free_bytes",
            "Free space on the disk of the data, by the latest look",
            self.storage_free_bytes.clone(),
        );
        r.register(
            "storage_writable",
            "1 while storage takes all writes; 0 while the disk is full or failing",
            self.storage_writable.clone(),
        );
        r.register(
            "read_only",
            "1 while the mode of this node is read_only and it refuses writes of clients",
            self.read_only.clone(),
        );
        r.register(
            "log_lines_lost",
            "Log lines lost because nobody read stderr or writing to it failed",
            log::lost_lines(),
        );
    }

    fn register_merges(&mut self) {
        let r = &mut self.registry;
        r.register(
            "superseded",
            "Reports added to /superseded, by causal: concurrent, unknown, let_go",
            self.superseded.clone(),
        );
        r.register(
            "store_collected",
            "Dead records dropped after storage.tombstones_kept, or beyond storage.dead_bytes_max",
            self.store_collected.clone(),
        );
        r.register(
            "let_go",
            "Live values removed because a peer had seen them and no longer held them",
            self.let_go.clone(),
        );
    }

    fn register_cluster(&mut self) {
        let r = &mut self.registry;
        r.register(
            "gossip_datagrams",
            "Gossip datagrams by direction",
            self.gossip_datagrams.clone(),
        );
        r.register("gossip_bytes", "Gossip bytes by direction", self.gossip_bytes.clone());
        r.register(
            "gossip_dropped",
            "Gossip datagrams dropped, by reason: unsealed (wrong key or forged), malformed, \
             oversized, refused",
            self.gossip_dropped.clone(),
        );
        r.register(
            "gossip_keys",
            "Gossip keys that count: 2 while one replaces the other",
            self.gossip_keys.clone(),
        );
        r.register("members", "Members by state, including this node", self.members.clone());
        r.register(
            "peer_bytes",
            "Bytes of frames by direction and stream (hello, push, session, system)",
            self.peer_bytes.clone(),
        );
        r.register(
            "peer_refused",
            "Peers and streams refused, by reason: \
             tls, cluster, name, malformed, oversized, timeout",
            self.peer_refused.clone(),
        );
        r.register("peer_connections", "Connections by side", self.peer_connections.clone());
        r.register(
            "peer_dials",
            "Attempts to connect to peers, by outcome: connected, unreachable, refused, malformed",
            self.peer_dials.clone(),
        );
        r.register(
            "peer_unreached",
            "Peers that this node cannot sync with now, with the address and the reason: \
             unreachable, refused, malformed, session, storage_full, clock, let_go",
            self.peer_unreached.clone(),
        );
        r.register(
            "certificate_expires_seconds",
            "Seconds until the certificate of a door expires; negative when it has",
            self.certificate_expires_seconds.clone(),
        );
        r.register(
            "certificate_files_refused",
            "1 while the certificate files of a door cannot be used, and older ones stay in use",
            self.certificate_files_refused.clone(),
        );
        r.register(
            "syncing",
            "1 while this node waits for its first data and serves nothing",
            self.syncing.clone(),
        );
        self.register_replication();
    }

    fn register_replication(&mut self) {
        let r = &mut self.registry;
        r.register(
            "sync_sessions",
            "Sessions by side (pull: this node began it, serve: a peer did) and outcome",
            self.sync_sessions.clone(),
        );
        r.register("sync_records", "Records in sessions, by direction", self.sync_records.clone());
        r.register(
            "sync_rounds",
            "Requests in the sessions that this node began, each with its answer",
            self.sync_rounds.clone(),
        );
        r.register(
            "sync_context_bytes",
            "Bytes sent and received to compare contexts, in the sessions that this node began",
            self.sync_context_bytes.clone(),
        );
        r.register("push_records", "Records pushed, by direction", self.push_records.clone());
        r.register(
            "push_dropped",
            "Writes not pushed because a peer was too slow; a session delivers them",
            self.push_dropped.clone(),
        );
        r.register(
            "merges_paused",
            "Records of peers that were not taken, as the disk has too little room; sessions bring \
             them when it has",
            self.merges_paused.clone(),
        );
        r.register(
            "pushes_untaken",
            "Pushed records refused because the clocks of the two nodes disagree; sessions bring \
             them once they agree",
            self.pushes_untaken.clone(),
        );
        r.register(
            "clock_skewed",
            "1 while this node's clock is further than sync.clock_drift_max from those of most \
             alive peers, which keeps it from being ready",
            self.clock_skewed.clone(),
        );
    }

    /// All metrics in OpenMetrics 1.0 text, but for those of a [`NodeFigures`].
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        // a `String` accepts every write
        let _ = encode(&mut text, &self.registry);
        text
    }

    /// All metrics in the text format of Prometheus, version 0.0.4.
    #[must_use]
    pub fn plain_with(&self, figures: &NodeFigures) -> String {
        plain::of_open_metrics(&self.text_with(figures))
    }

    /// All metrics in OpenMetrics 1.0 text.
    #[must_use]
    pub fn text_with(&self, figures: &NodeFigures) -> String {
        let (mut text, shown) = (String::new(), figures.registries());
        // a `String` accepts every write
        let all = std::iter::once(&self.registry).chain(&shown);
        for registry in all {
            let _ = encode_registry(&mut text, registry);
        }
        let _ = encode_eof(&mut text);
        text
    }
}

#[cfg(test)]
mod tests;
