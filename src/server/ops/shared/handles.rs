//! How the operations reach the rest of the node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use uuid::Uuid;

use super::access::PublicKeys;
use kvs_cluster::peer::SiteListener;
use kvs_cluster::quorum::Quorum;
use kvs_cluster::replication::LeaveError;
use kvs_cluster::site::{Hub, Site};
use kvs_core::model::member::{CertificateLife, PeerStatus, SeedAnswer, SyncResult};
use kvs_core::model::{Member, MemberState, NodeId, Timestamp};
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::Store;

/// The store, and the channels to gossip and replication.
pub struct Handles {
    /// The local store.
    pub store: Store,
    /// The strong keys.
    pub quorum: Quorum,
    /// The node's configuration.
    pub config: Arc<Config>,
    /// The registry behind `/metrics`.
    pub metrics: Arc<Metrics>,
    /// The source of time and of request ids.
    pub clock: Clock,
    /// This node's membership record.
    pub me: Member,
    /// `None` if clustering is disabled.
    pub cluster_id: Option<Uuid>,
    /// The member list from gossip.
    pub members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// The replication status of each peer.
    pub peers: watch::Receiver<BTreeMap<NodeId, PeerStatus>>,
    /// Starts a session with every alive peer and replies once all sessions have finished.
    pub sync: mpsc::Sender<oneshot::Sender<Vec<SyncResult>>>,
    /// `true` until the initial sync completes. Reads and writes are rejected in the meantime.
    pub syncing: watch::Receiver<bool>,
    /// `true` while a member that has restarted is syncing, and serves only the quorum's answers.
    pub catching_up: watch::Receiver<bool>,
    /// The members that are in their initial sync, according to gossip.
    pub syncing_members: watch::Receiver<BTreeSet<NodeId>>,
    /// Asks the node to leave the cluster.
    pub leave: mpsc::Sender<LeaveRequest>,
    /// Tells gossip that a member is not expected back.
    pub retire: mpsc::Sender<NodeId>,
    /// Describes what the initial sync is waiting for. May be empty.
    pub waits_for: watch::Receiver<String>,
    /// When each member entered its current state.
    pub since: watch::Receiver<BTreeMap<NodeId, Timestamp>>,
    /// The status of each seed.
    pub seeds: watch::Receiver<Vec<SeedAnswer>>,
    /// Describes a gossip key rotation or problem. Empty while all members use the same key.
    pub gossip_key: watch::Receiver<String>,
    /// The HTTPS and peer certificates, if configured.
    pub certificates: Vec<watch::Receiver<CertificateLife>>,
    /// The state of the backups.
    pub backups: watch::Sender<BackupState>,
    /// The cluster's sites. Only members have this.
    pub hub: Option<Hub>,
    /// The connection to a hub. Only sites have this.
    pub site: Option<Site>,
    /// Lets sites in over a WebSocket. Only members have one.
    pub site_listener: Option<Arc<SiteListener>>,
    /// The keys that verify tokens, or `None` if authentication is disabled.
    pub keys: Option<watch::Receiver<Arc<PublicKeys>>>,
}

/// Kept in memory, so that status and metrics still respond while the backup disk hangs.
#[derive(Clone, Debug, Default)]
pub struct BackupState {
    /// When the latest backup was taken.
    pub made_at: Option<Timestamp>,
    /// Why the scheduled backup is overdue, if it is.
    pub overdue: Option<String>,
}

/// A request to leave the cluster. On success, the node exits after responding.
pub struct LeaveRequest {
    /// Leave even if no other member has all of this node's writes.
    pub force: bool,
    /// Receives the outcome.
    pub reply: oneshot::Sender<Result<(), LeaveError>>,
}

impl Handles {
    /// Creates the handles of a node without a cluster or authentication.
    pub fn standalone(
        store: Store,
        quorum: Quorum,
        config: Arc<Config>,
        metrics: Arc<Metrics>,
        clock: Clock,
        me: Member,
    ) -> Self {
        Self {
            store,
            quorum,
            config,
            metrics,
            clock,
            me,
            cluster_id: None,
            members: watch::channel(Vec::new()).1,
            peers: watch::channel(BTreeMap::new()).1,
            sync: mpsc::channel(1).0,
            syncing: watch::channel(false).1,
            catching_up: watch::channel(false).1,
            syncing_members: watch::channel(BTreeSet::new()).1,
            leave: mpsc::channel(1).0,
            retire: mpsc::channel(1).0,
            waits_for: watch::channel(String::new()).1,
            since: watch::channel(BTreeMap::new()).1,
            seeds: watch::channel(Vec::new()).1,
            gossip_key: watch::channel(String::new()).1,
            certificates: Vec::new(),
            backups: watch::Sender::default(),
            hub: None,
            site: None,
            site_listener: None,
            keys: None,
        }
    }
}
