//! Decides which tasks a node is healthy enough to perform. Readiness, status, metrics, backups and
//! the choice of a voter or a hub all follow from [`Store::check_readiness`].

use std::time::Duration;

use super::Store;
use crate::types::{NotReady, StorageFault};

/// How long a commit may take before clients should go elsewhere.
const HANG_FOR_CLIENTS: Duration = Duration::from_secs(3);
/// The same for sites and backups. Moving thousands of sites is not worth a short stall.
const HANG_FOR_OTHERS: Duration = Duration::from_secs(10);

/// What a node can be ready for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadyFor {
    /// To answer reads.
    Reads,
    /// To answer reads and writes. This is what *ready* means.
    Writes,
    /// To decide strong requests, with no commit taking longer than this.
    Proposals(Duration),
    /// To serve sites.
    Sites,
    /// To have the cluster's data, as a backup or a claim of convergence implies.
    FullCopy,
}

impl Store {
    /// Checks that this node is ready for a `purpose`. The caller knows whether it `is_syncing`.
    ///
    /// # Errors
    /// Returns the first problem that rules out the purpose.
    pub fn check_readiness(&self, purpose: ReadyFor, is_syncing: bool) -> Result<(), NotReady> {
        use ReadyFor::{FullCopy, Proposals, Reads, Sites, Writes};

        // Votes are fetched on their own, and need no other data.
        if is_syncing && !matches!(purpose, Proposals(_)) {
            return Err(NotReady::Syncing);
        }
        if let Some(why) = self.shared.votes.foreign.get().cloned() {
            return Err(NotReady::Foreign(why));
        }
        let is_for_writes = matches!(purpose, Writes | Sites | Proposals(_));
        let fault = self.disk().fault();
        let failure = fault.filter(|fault| match fault {
            StorageFault::Gone => true,
            StorageFault::Failed | StorageFault::Damaged => purpose != Reads,
            StorageFault::Full => is_for_writes,
            StorageFault::Low { .. } => false,
        });
        if let Some(failure) = failure {
            return Err(NotReady::Storage(failure));
        }
        // A client's read may still find its key in a cache.
        if purpose != Reads && self.shared.disk().fails_reads() {
            return Err(NotReady::Unreadable);
        }
        let hang_max = match purpose {
            Reads => Duration::MAX,
            Writes => HANG_FOR_CLIENTS,
            Proposals(limit) => limit,
            Sites | FullCopy => HANG_FOR_OTHERS,
        };
        if self.disk().busy_for() > hang_max {
            return Err(NotReady::Hanging);
        }
        if is_for_writes && let Some(why) = self.clocks().error() {
            return Err(NotReady::Clock(why));
        }
        // Of two members that disagree, each may serve its clients, but no site may settle it.
        if purpose == Sites && self.shared.clocks.is_contradicted() {
            return Err(NotReady::Clock("this node's clock agrees with no peer's".to_owned()));
        }
        if matches!(purpose, Writes | Sites) && self.shared.admission.is_leaving() {
            return Err(NotReady::Leaving);
        }
        // This comes last, because such a node still deletes if nothing else is wrong. Its reserve
        // has room for votes, but a proposer also has to publish what it decides.
        match fault {
            Some(low @ StorageFault::Low { .. }) if is_for_writes => Err(NotReady::Storage(low)),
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
