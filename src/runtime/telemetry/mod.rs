//! Logging and metrics.
//!
//! Each node has its own [`Metrics`], so tests can run several nodes in one process.

pub mod log;
mod stats;

use std::sync::Arc;

use prometheus_client::encoding::prometheus_text;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

pub use log::{LogFormat, start as start_logging};
pub use stats::{EngineStats, NodeStats, PeerStats, SiteStats, TokenStats};

/// A single label name and value.
pub type OneLabel = [(&'static str, &'static str); 1];
/// Two labels, which must always be given in the same order.
pub type TwoLabels = [(&'static str, &'static str); 2];
/// The labels of `peer_unreached`: peer, address, reason.
pub type PeerLabels = [(&'static str, String); 3];
/// The labels of `http_requests`: method, route, status.
pub type RequestLabels = [(&'static str, String); 3];

/// Defines [`Metrics`] from `name: Type [= initial value]` entries. The field name becomes the
/// metric name, and the doc comment becomes its help text.
macro_rules! metrics {
    (@new) => { Default::default() };
    (@new $new:expr) => { $new };
    ($($(#[doc = $help:literal])+ $name:ident: $type:ty $(= $new:expr)?,)*) => {
        /// The counters, gauges and histograms of one node.
        #[derive(Debug)]
        pub struct Metrics {
            registry: Registry,
            $($(#[doc = $help])+ pub $name: $type,)*
        }

        impl Metrics {
            /// Creates all metrics and registers them under the prefix `kvs`.
            pub fn new() -> Arc<Self> {
                let mut registry = Registry::with_prefix("kvs");
                $(
                    let $name: $type = metrics!(@new $($new)?);
                    // The registry adds its own full stop.
                    let help = concat!($($help),+).trim_matches([' ', '.']);
                    registry.register(stringify!($name), help, $name.clone());
                )*
                Arc::new(Self { registry, $($name),* })
            }
        }
    };
}

metrics! {
    /// Requests by method, route and status.
    http_requests: Family<RequestLabels, Counter>,
    /// Time from receiving the request header to starting the response, by route.
    http_request_seconds: Family<OneLabel, Histogram, fn() -> Histogram> =
        Family::new_with_constructor(seconds),
    /// Open HTTP connections.
    http_connections: Gauge,
    /// Connections closed for invalid HTTP, a timeout, or too many connections from one address.
    http_bad_connections: Counter,
    /// Requests waiting for a change (?wait=).
    http_waiting: Gauge,
    /// Open watch streams.
    watchers: Gauge,
    /// Watches that missed changes and were sent a reset event.
    watch_resets: Counter,

    /// Writes by kind (write, swap, txn, merge, publish, sweep, collect) and outcome. Any conditional
    /// write counts as a swap.
    store_writes: Family<TwoLabels, Counter>,
    /// Time to commit a group of writes, including the disk sync.
    store_commit_seconds: Histogram = seconds(),
    /// Writes per group commit.
    store_group_writes: Histogram = Histogram::new(exponential_buckets(1.0, 2.0, 12)),
    /// Records in the store, live and dead.
    store_records: Family<OneLabel, Gauge>,
    /// Writes waiting for their conditions to be met.
    store_parked: Gauge,
    /// Writes rejected because the node was overloaded.
    store_crowded: Counter,
    /// Free space on the data disk at the last check.
    storage_free_bytes: Gauge,
    /// 1 if storage accepts writes, 0 if the disk is full or failing.
    storage_writable: Gauge,
    /// 1 if the data files are damaged and have not been repaired yet.
    storage_damaged: Gauge,
    /// 1 if the node is in read-only mode and rejects client writes.
    read_only: Gauge,
    /// Log lines dropped because stderr was blocked or closed.
    log_lines_lost: Counter = log::lost_lines(),
    /// Reports added to /superseded, by causal relation (`concurrent`, `unknown`, `let_go`).
    superseded: Family<OneLabel, Counter>,
    /// Dead records removed because of `storage.tombstones_kept` or `storage.dead_bytes_max`.
    store_collected: Counter,
    /// Dead records dropped for lack of room, although an older write of their key may yet arrive.
    store_held_dropped: Counter,
    /// Times that this node has sent or stored a backlog in pieces, which can split transactions.
    backlogs_split: Counter,
    /// Gaps in logs that a consumer has been told of, and has acknowledged an entry behind.
    log_gaps: Counter,
    /// Live values removed because a peer had seen them and no longer had them.
    let_go: Counter,

    /// Gossip datagrams by direction.
    gossip_datagrams: Family<OneLabel, Counter>,
    /// Gossip bytes by direction.
    gossip_bytes: Family<OneLabel, Counter>,
    /// Gossip datagrams dropped, by reason: unsealed (wrong key or forged), malformed, oversized,
    /// refused.
    gossip_dropped: Family<OneLabel, Counter>,
    /// Gossip keys currently accepted (2 during a rotation).
    gossip_keys: Gauge,
    /// Members by state, including this node.
    members: Family<OneLabel, Gauge>,
    /// Frame bytes by direction and by kind of stream, such as push, offer, session or quorum.
    peer_bytes: Family<TwoLabels, Counter>,
    /// Peers and streams rejected, by reason: tls, cluster, name, malformed, oversized, timeout.
    peer_refused: Family<OneLabel, Counter>,
    /// Open peer connections by side.
    peer_connections: Family<OneLabel, Gauge>,
    /// Attempts to connect to peers, by outcome: connected, unreachable, refused, malformed.
    peer_dials: Family<OneLabel, Counter>,
    /// Peers this node currently cannot sync with, by address and reason (`unreachable`, `refused`,
    /// `malformed`, `session`, `storage_full`, `clock`).
    peer_unreached: Family<PeerLabels, Gauge>,
    /// Seconds until the HTTPS or peer certificate expires; negative once it has expired.
    certificate_expires_seconds: Family<OneLabel, Gauge>,
    /// Seconds until the CA that signed the peer certificate expires.
    ca_expires_seconds: Family<OneLabel, Gauge>,
    /// 1 if the certificate files are invalid and the previous certificate is still in use.
    certificate_files_refused: Family<OneLabel, Gauge>,

    /// 1 while the node is waiting for its initial data and not yet serving.
    syncing: Gauge,
    /// Sessions by side (pull: started by this node, serve: started by a peer) and outcome.
    sync_sessions: Family<TwoLabels, Counter>,
    /// Records transferred in sessions, by direction.
    sync_records: Family<OneLabel, Counter>,
    /// Round trips in sessions started by this node.
    sync_rounds: Counter,
    /// Bytes exchanged to compare contexts in sessions started by this node.
    sync_context_bytes: Counter,
    /// Records pushed, by direction.
    push_records: Family<OneLabel, Counter>,
    /// Writes not pushed because a peer was too slow. A later session delivers them.
    push_dropped: Counter,
    /// Records from peers skipped because disk space was low. A later session delivers them.
    merges_paused: Counter,
    /// Pushed records rejected because of clock skew. A session delivers them once the clocks
    /// agree.
    pushes_untaken: Counter,
    /// 1 if the node is not ready because its clock is implausible or outnumbered.
    clock_skewed: Gauge,

    /// Strong requests by kind (read, write, list) and outcome (`done`, `rejected`, `no_quorum`,
    /// `unknown`).
    quorum_requests: Family<TwoLabels, Counter>,
    /// Attempts to change a register, by outcome: chosen, forwarded to its distinguished proposer,
    /// or refused because another voter competed.
    quorum_attempts: Family<OneLabel, Counter>,
    /// The number of voters; 0 if strong keys are off.
    quorum_voters: Gauge,
    /// Voters that this node is connected to and that vote, itself included.
    quorum_voters_voting: Gauge,
    /// Registers for which this voter has found that acknowledged writes are missing from the votes.
    quorum_registers_lost: Gauge,
    /// 1 if any member has met a copy of a voter, so that strong keys may have diverged.
    quorum_voter_copied: Gauge,
}

fn seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.000_05, 2.0, 18))
}

impl Metrics {
    /// Encodes the metrics as OpenMetrics 1.0, without [`NodeStats`].
    pub fn text(&self) -> String {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = encode(&mut text, &self.registry);
        text
    }

    /// Encodes all metrics in the Prometheus 0.0.4 text format.
    pub fn encode_prometheus(&self, stats: &NodeStats) -> String {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = prometheus_text::encode(&mut text, &self.registry);
        let _ = prometheus_text::encode(&mut text, &stats.registry());
        text
    }

    /// Encodes all metrics as OpenMetrics 1.0.
    pub fn encode_open_metrics(&self, stats: &NodeStats) -> String {
        let mut text = String::new();
        // Writing to a `String` cannot fail.
        let _ = encode_registry(&mut text, &self.registry);
        let _ = encode(&mut text, &stats.registry());
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreplicated_writes_are_shown_only_while_they_are_known() {
        let metrics = Metrics::new();
        let text = metrics
            .encode_open_metrics(&NodeStats { unreplicated: Some(7), ..NodeStats::default() });
        assert!(text.contains("\nkvs_unreplicated_writes 7.0\n"), "{text}");
        assert!(text.starts_with("# HELP kvs_http_connections "), "{text}");
        assert_eq!(text.matches("# EOF\n").count(), 1);
        assert!(text.ends_with("# EOF\n"));
        let text = metrics.encode_open_metrics(&NodeStats::default());
        assert!(!text.contains("kvs_unreplicated_writes"), "{text}");
    }
}
