//! What this node can tell about the voters.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::voters::STATUS_WAIT;
use super::{Quorum, QuorumError, QuorumShared};
use kvs_core::model::NodeId;
use kvs_core::model::status::{NamedVoter, QuorumStatus, VoterState};
use kvs_core::proto::quorum::{
    Register, RequestKind, Voter, VoterReply, VoterRequest, VoterStatus, majority_of,
};
use kvs_store::QuorumView;

/// A site that leaves may have to ask its hub over a slow link.
const STAYING_WAIT: Duration = Duration::from_secs(20);

impl Quorum {
    /// Asks each voter for its state.
    ///
    /// # Errors
    /// Fails if there are no voters.
    pub async fn status(&self) -> Result<QuorumStatus, QuorumError> {
        let QuorumView { config, config_id, .. } = self.0.store.votes().view();
        if config.voters.is_empty() {
            return Err(QuorumError::Disabled);
        }
        let probes =
            join_all(config.voters.iter().map(|it| self.0.probe_status(it.id, STATUS_WAIT))).await;
        let mut voters = Vec::new();
        for (voter, status) in config.voters.iter().zip(&probes) {
            let state = match status {
                _ if self.0.is_unfit(voter.id) => VoterState::Unfit,
                Some(it)
                    if config.is_founded()
                        && it.config == config_id
                        && it.ready == config.epoch =>
                {
                    VoterState::Voting
                }
                Some(_) => VoterState::Fetching,
                None => VoterState::Absent,
            };
            voters.push(NamedVoter { name: voter.name.clone(), state });
        }
        Ok(QuorumStatus {
            generation: config.generation,
            epoch: config.epoch,
            voters,
            votes_lost: probes.iter().flatten().any(|status| status.votes_lost),
        })
    }

    /// Returns whether strong keys are in use and would lose their majority without this node.
    pub async fn depends_on_this_node(&self) -> bool {
        let view = self.0.store.votes().view();
        let ballots = self.0.store.votes().accepted_ballots();
        let is_in_use = ballots.keys().any(|register| *register != Register::CONFIG);
        if !is_in_use || !view.votes(self.0.id) {
            return false;
        }
        let Ok(mut others) = self.status().await else { return false };
        others.voters.retain(|voter| voter.name != self.0.name);
        others.voting() < view.config.needed()
    }

    /// Returns whether a connected node, which need not be a voter, confirms that it is not leaving.
    pub async fn is_staying(&self, id: NodeId) -> bool {
        self.0.probe_status(id, STAYING_WAIT).await.is_some()
    }

    /// Returns whether a connected member is fit, and not among those that are `syncing`.
    pub fn has_fit_peer(&self, syncing: &BTreeSet<NodeId>) -> bool {
        let peers = self.0.peers.lock();
        peers.iter().any(|peer| !peer.channel.is_unfit() && !syncing.contains(&peer.channel.id))
    }

    /// Updates the gauges from what the voters have last told. This sends nothing.
    pub fn update_metrics(&self) {
        let QuorumShared { store, metrics, .. } = &*self.0;
        let view = store.votes().view();
        let votes = |voter: &&Voter| {
            let Some(peer) = self.0.peer(voter.id) else {
                return voter.id == self.0.id && view.votes(voter.id);
            };
            let told = peer.channel.view.borrow();
            told.as_ref().is_some_and(|it| it.config_id == view.config_id && it.votes(voter.id))
        };
        let gauge = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let all = &view.config.voters;
        metrics.quorum_voters.set(gauge(all.len()));
        metrics
            .quorum_voters_voting
            .set(gauge(all.iter().filter(votes).filter(|it| !self.0.is_unfit(it.id)).count()));
        metrics.quorum_registers_lost.set(gauge(store.votes().lost_registers()));
        metrics.quorum_voter_copied.set(store.votes().copied_voter().is_some().into());
    }
}

impl QuorumShared {
    fn is_unfit(&self, node: NodeId) -> bool {
        if node == self.id {
            return self.fitness().is_err();
        }
        self.peer(node).is_some_and(|peer| peer.channel.is_unfit())
    }

    /// Asks a node for its status once.
    pub(super) async fn probe_status(&self, node: NodeId, within: Duration) -> Option<VoterStatus> {
        match timeout(within, self.ask(node, VoterRequest { config: 0, kind: RequestKind::Status }))
            .await
        {
            Ok(VoterReply::Status(status)) => Some(status),
            _ => None,
        }
    }

    pub(super) async fn reaches_majority(&self, nodes: &[Voter]) -> bool {
        let probes = nodes.iter().map(|node| self.probe_status(node.id, STATUS_WAIT));
        let answers = probes.collect::<FuturesUnordered<_>>().filter_map(std::future::ready);
        let needed = majority_of(nodes.len());
        answers.take(needed).count().await == needed
    }
}
