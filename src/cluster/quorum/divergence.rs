//! The report that two processes have run as one voter, so that strong keys may have diverged.
//!
//! Only some members meet both processes, and an operator may ask any member. So the members pass
//! the report on. It belongs to one generation of the quorum, and a recovery ends it.

use std::time::Duration;

use super::messages::RpcMessage;
use super::{Peer, Quorum, QuorumShared};
use kvs_core::model::Member;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The report is repeated, because a message is lost if its stream fails.
const REPEAT_EVERY: Duration = Duration::from_secs(30);

impl Quorum {
    /// Two processes have run with the id of `member`. If that is a voter's id, this reports that
    /// strong keys may have diverged.
    pub(crate) async fn on_duplicate_node(&self, member: &Member) {
        let config = self.0.store.votes().view().config;
        if config.names(member.id) {
            self.0.report_copied_voter(config.seed, member.name.clone()).await;
        }
    }

    /// Says why strong keys may have diverged, if this node knows of a reason.
    pub fn divergence(&self) -> Option<String> {
        self.0.store.votes().copied_voter().map(|(_, name)| explain_divergence(&name))
    }
}

impl QuorumShared {
    /// Logs and stores a report about the generation with this `seed`, if the report is news.
    pub(super) async fn report_copied_voter(&self, seed: u64, name: String) {
        let votes = self.store.votes();
        if seed != votes.view().config.seed || votes.copied_voter().is_some() {
            return;
        }
        tracing::error!("{}", explain_divergence(&name));
        if let Err(error) = votes.note_copied_voter(seed, name).await {
            tracing::warn!(%error, "this report will not outlast a restart");
        }
    }

    /// Tells a peer of this node's report, for as long as there is one.
    pub(super) async fn run_divergence_sender(&self, peer: &Peer) -> ! {
        loop {
            self.clock.tick(CHECK_EVERY).await;
            let Some((seed, name)) = self.store.votes().copied_voter() else { continue };
            // A peer that has yet to learn of this generation would ignore the report.
            let peers_seed = peer.channel.view.borrow().as_ref().map(|view| view.config.seed);
            if peers_seed == Some(seed) && peer.enqueue(&RpcMessage::CopiedVoter { seed, name }) {
                self.clock.tick(REPEAT_EVERY).await;
            }
        }
    }
}

pub(super) fn explain_divergence(voter: &str) -> String {
    format!(
        "strong keys may have diverged, because two processes have run as the voter {voter}; see \
         \"A voter was copied\" in deploy/docs/RUNBOOKS.md"
    )
}
