//! What the HTTP front end sees of the cluster, and of a node without one.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{Notify, mpsc, watch};

use super::SYNC_REQUESTS_MAX;
use crate::http::{LeaveRequest, Outlook};
use crate::model::member::{PeerStatus, SyncReport};
use crate::model::{Member, MemberState, NodeId};
use crate::replication::SyncRequest;

/// What the HTTP front end reads from gossip and replication.
pub(super) struct Views {
    pub(super) members: watch::Receiver<Vec<(Member, MemberState)>>,
    pub(super) peers: watch::Receiver<BTreeMap<NodeId, PeerStatus>>,
    pub(super) sync: mpsc::Sender<tokio::sync::oneshot::Sender<Vec<SyncReport>>>,
    pub(super) syncing: watch::Receiver<bool>,
    pub(super) leave: mpsc::Sender<LeaveRequest>,
    /// Hears that this node has left the cluster.
    pub(super) left: Arc<Notify>,
    pub(super) outlook: Outlook,
    /// Keeps `members` open for the other parts once gossip has ended, which ends first.
    pub(super) _members: watch::Sender<Vec<(Member, MemberState)>>,
}

/// The views of a node without a cluster: one member, no peers, and empty answers to sync requests.
pub(super) fn alone(me: &Member) -> Views {
    let (sync, mut requests) = mpsc::channel::<SyncRequest>(SYNC_REQUESTS_MAX);
    tokio::spawn(async move {
        while let Some(request) = requests.recv().await {
            let _ = request.send(Vec::new());
        }
    });
    let (kept_members, members) = watch::channel(vec![(me.clone(), MemberState::Alive)]);
    Views {
        members,
        _members: kept_members,
        peers: watch::channel(BTreeMap::new()).1,
        sync,
        syncing: watch::channel(false).1,
        leave: mpsc::channel(1).0,
        left: Arc::default(),
        outlook: Outlook::default(),
    }
}
