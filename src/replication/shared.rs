//! The state that all tasks of replication share.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};

use super::ended::StreamError;
use super::intake::Intake;
use super::status::Status;
use crate::clock::Clock;
use crate::config;
use crate::model::member::Report;
use crate::model::{Member, MemberState, NodeId};
use crate::peer::Dialer;
use crate::proto::reconcile::{Replica, SessionLimits};
use crate::store::{ExchangeError, Store, WriteError};
use crate::telemetry::Metrics;

/// How long a peer may take no byte of a frame. A slower one loses the connection.
pub(super) const SEND_SILENCE_MAX: Duration = Duration::from_secs(30);

/// Handles for the task of a peer or of a stream. Cheap to clone.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) store: Store,
    pub(super) dialer: Arc<dyn Dialer>,
    pub(super) settings: Arc<config::SyncConfig>,
    pub(super) limits: SessionLimits,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    /// Takes the peers with which this node has to begin a session soon.
    pub(super) due: mpsc::Sender<NodeId>,
    pub(super) status: Status,
    pub(super) intake: Intake,
    /// All members and their states, from gossip.
    pub(super) members: watch::Receiver<Vec<(Member, MemberState)>>,
}

impl Shared {
    /// What this node reports to its peers about its store.
    pub(super) fn report(&self) -> Report {
        let (root, now) = (self.store.root(), self.clock.now());
        Report {
            fingerprint: root.fingerprint(),
            records: root.count,
            syncing: self.status.is_syncing(),
            now,
        }
    }

    /// Ends the wait for the first data, for good.
    pub(super) async fn serve(&self) -> Result<(), WriteError> {
        self.store.set_filled().await?;
        self.status.serve();
        Ok(())
    }

    /// Asks for a session with a peer, unless the last one failed: then the next is scheduled.
    pub(super) fn session_due(&self, id: NodeId) {
        if self.status.of(id).error.is_none() {
            // a full channel: sessions are due anyway
            let _ = self.due.try_send(id);
        }
    }

    /// Why a merge failed. A full disk is the cause of whatever storage says meanwhile.
    pub(super) fn merge_error(&self, error: ExchangeError) -> StreamError {
        self.store.merge_pause().map_or(error.into(), StreamError::Paused)
    }

    /// Why this node refuses `peer`; `None` when it does not.
    pub(super) fn refuses(&self, peer: &Member) -> Option<String> {
        let members = self.members.borrow();
        let rival = peer.rival(&members)?;
        Some(format!(
            "another member named {} runs (id {}, at {}) and came first; give the later one \
             another node.name and a certificate for it, or stop the earlier one: the later one \
             may join once that is down",
            rival.name, rival.id, rival.gossip,
        ))
    }
}
