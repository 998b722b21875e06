//! Decides which tasks a node is healthy enough to perform. Readiness, status, metrics, backups and
//! the choice of a voter or a hub all follow from [`Store::check_fitness`].

use std::time::Duration;

use super::Store;
use crate::types::{Obstacle, Unfit};

/// How long a commit may take before clients should go elsewhere.
const HANG_FOR_CLIENTS: Duration = Duration::from_secs(3);
/// The same for sites and backups. Moving thousands of sites is not worth a short stall.
const HANG_FOR_OTHERS: Duration = Duration::from_secs(10);

/// Something that others rely on a node for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// To answer reads.
    Read,
    /// To answer reads and writes. This is what *ready* means.
    Serve,
    /// To decide strong requests, with no commit taking longer than this.
    Propose(Duration),
    /// To serve sites.
    Hub,
    /// To have the cluster's data, as a backup or a claim of convergence implies.
    Hold,
}

impl Store {
    /// Judges this node for a duty. Only its caller knows whether it `is_syncing`.
    ///
    /// # Errors
    /// Returns the first problem that rules out the duty.
    pub fn check_fitness(&self, duty: Duty, is_syncing: bool) -> Result<(), Unfit> {
        use Duty::{Hold, Hub, Propose, Read, Serve};

        // Votes are fetched on their own, and need no other data.
        if is_syncing && !matches!(duty, Propose(_)) {
            return Err(Unfit::Syncing);
        }
        if let Some(why) = self.shared.votes.foreign.get().cloned() {
            return Err(Unfit::Foreign(why));
        }
        let is_for_writes = matches!(duty, Serve | Hub | Propose(_));
        let obstacle = self.disk().obstacle();
        let failure = obstacle.filter(|obstacle| match obstacle {
            Obstacle::Gone => true,
            Obstacle::Failed | Obstacle::Damaged => duty != Read,
            Obstacle::Full => is_for_writes,
            Obstacle::Low { .. } => false,
        });
        if let Some(failure) = failure {
            return Err(Unfit::Storage(failure));
        }
        // A client's read may still find its key in a cache.
        if duty != Read && self.shared.disk().fails_reads() {
            return Err(Unfit::Unreadable);
        }
        let hang_max = match duty {
            Read => Duration::MAX,
            Serve => HANG_FOR_CLIENTS,
            Propose(limit) => limit,
            Hub | Hold => HANG_FOR_OTHERS,
        };
        if self.disk().busy_for() > hang_max {
            return Err(Unfit::Hanging);
        }
        if is_for_writes && let Some(why) = self.clocks().error() {
            return Err(Unfit::Clock(why));
        }
        // Of two members that disagree, each may serve its clients, but no site may settle it.
        if duty == Hub && self.shared.clocks.is_contradicted() {
            return Err(Unfit::Clock("this node's clock agrees with no peer's".to_owned()));
        }
        if matches!(duty, Serve | Hub) && self.shared.admission.is_leaving() {
            return Err(Unfit::Leaving);
        }
        // This comes last, because such a node still deletes if nothing else is wrong. Its reserve
        // has room for votes, but a proposer also has to publish what it decides.
        match obstacle {
            Some(low @ Obstacle::Low { .. }) if is_for_writes => Err(Unfit::Storage(low)),
            _ => Ok(()),
        }
    }

    /// Waits until a commit has taken so long that clients should go elsewhere.
    pub(crate) async fn until_hanging(&self) {
        while self.disk().busy_for() < HANG_FOR_CLIENTS {
            tokio::time::sleep(HANG_FOR_CLIENTS.saturating_sub(self.disk().busy_for())).await;
        }
    }
}
