//! The nodes that this one is connected to.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Peer;
use super::catch_up::{SENDING_BYTES_MAX, WantedRegisters};
use super::channel::Channel;
use super::forward::PendingRpcs;
use super::messages::VoterHealth;
use super::{Quorum, QuorumLink, QuorumShared};
use crate::peer::Link;
use kvs_core::model::{NodeId, Timestamp};
use kvs_core::proto::quorum::VoterConfig;
use kvs_store::QuorumView;

/// Lists a peer for as long as its connection is in use.
struct PeerGuard(QuorumLink);

impl Drop for PeerGuard {
    fn drop(&mut self) {
        let QuorumLink { shared, peer } = &self.0;
        shared.peers.lock().retain(|other| !Arc::ptr_eq(other, peer));
        peer.rpcs.close();
    }
}

impl QuorumLink {
    /// Notes whether a heartbeat has gone unanswered. A silent peer is no route to a majority.
    pub fn set_silent(&self, is_silent: bool) {
        self.peer.is_silent.store(is_silent, Relaxed);
    }

    /// Runs `exchange`, which takes data from the peer, for as long as the peer is not known to belong
    /// to another quorum. Each would replace the other's strong keys in the replicas.
    ///
    /// # Errors
    /// Returns the explanation for an operator.
    pub async fn unless_foreign<T>(&self, exchange: impl Future<Output = T>) -> Result<T, String> {
        let store = &self.shared.store;
        let mut told = self.peer.channel.view.subscribe();
        if store.votes().view().config.exists() {
            // Its configuration is on the way. This handle keeps the sender alive.
            let _ = told.wait_for(Option::is_some).await;
        }
        let is_foreign = |theirs: &Option<QuorumView>| {
            theirs.as_ref().is_some_and(|it| it.config.is_foreign_to(&store.votes().view().config))
        };
        let foreign = async { drop(told.wait_for(is_foreign).await) };
        tokio::select! {
            biased;
            () = foreign => Err(self.shared.explain_foreign(&self.peer.channel)),
            done = exchange => Ok(done),
        }
    }
}

impl Quorum {
    /// Starts to use a connection. It is in use until the returned future is dropped.
    pub fn connect(&self, link: Arc<dyn Link>) -> (QuorumLink, impl Future<Output = !> + use<>) {
        let (channel, backlog) = Channel::new(&*link);
        let (rpcs, outbox) = PendingRpcs::new();
        let peer = Peer {
            channel,
            rpcs,
            started_at: link.peer().started_at,
            is_silent: false.into(),
            health: VoterHealth::ASSUMED.into(),
            wanted: WantedRegisters::default(),
            sending: Semaphore::new(SENDING_BYTES_MAX as usize),
            unseen: Mutex::default(),
            answered: Mutex::default(),
        };
        let handle = QuorumLink { shared: self.0.clone(), peer: Arc::new(peer) };
        self.0.peers.lock().push(handle.peer.clone());
        // The guard is made outside the future, which may be dropped before it is ever polled.
        let guard = PeerGuard(handle.clone());
        let run = async move {
            let guard = guard;
            let QuorumLink { shared, peer } = &guard.0;
            tokio::select! {
                biased;
                never = shared.run_request_sender(&*link, peer, backlog) => never,
                never = shared.run_rpc_sender(&*link, peer, outbox) => never,
                never = shared.run_health_sender(peer) => never,
                never = shared.run_divergence_sender(peer) => never,
                never = shared.run_catch_ups(&*link, peer) => never,
            }
        };
        (handle, run)
    }
}

impl QuorumShared {
    /// Returns the newest connection to a node.
    pub(super) fn peer(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.lock().iter().rfind(|peer| peer.channel.id == id).cloned()
    }

    /// Returns the connections to the other voters.
    pub(super) fn voter_peers(&self, config: &VoterConfig) -> impl Iterator<Item = Arc<Peer>> {
        config.voters.iter().filter_map(|voter| self.peer(voter.id))
    }

    pub(super) fn peer_named(&self, name: &str) -> Option<Arc<Peer>> {
        self.peers.lock().iter().rfind(|peer| peer.channel.name == name).cloned()
    }

    pub(super) fn explain_foreign(&self, peer: &Channel) -> String {
        let is_newcomer = |config: &VoterConfig| config.is_standalone || config.voters.is_empty();
        let theirs = peer.view.borrow().as_ref().is_some_and(|it| is_newcomer(&it.config));
        let newcomer = match (is_newcomer(&self.store.votes().view().config), theirs) {
            (true, false) => &self.name,
            (false, true) => &peer.name,
            _ => "the newcomer",
        };
        format!(
            "{} and {} have strong keys from two different quorums, so they exchange no data; start \
             {newcomer} with an empty node.data_dir, and add the keys that only it had with `kvs \
             export --from DIR PREFIX | kvs import - --if-absent`",
            self.name, peer.name
        )
    }

    /// Returns the clocks of the other voters that are connected.
    pub(super) fn voter_clocks(&self, config: &VoterConfig) -> Vec<Timestamp> {
        let now = self.clock.instant();
        self.voter_peers(config).filter_map(|peer| peer.channel.clock(now)).collect()
    }

    /// Only an attempt can expire a value, but one clock is enough to ask for that.
    pub(super) fn latest_clock(&self, config: &VoterConfig) -> Timestamp {
        self.voter_clocks(config).into_iter().fold(self.clock.now(), Ord::max)
    }

    /// Waits until all connected peers have sent their configurations.
    pub(super) async fn await_peer_configs(&self) {
        let peers = self.peers.lock().clone();
        for peer in peers {
            let _ = peer.channel.view.subscribe().wait_for(Option::is_some).await;
        }
    }
}
