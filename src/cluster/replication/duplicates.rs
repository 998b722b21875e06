//! Keeps a second process with a member's name out of the cluster.
//!
//! A process that runs on a copy of a voter's data directory has the voter's id, and would vote
//! without knowing what the voter has promised. So if two processes have the same name, the process
//! that is already connected keeps the name for as long as it answers. The other one stops as soon
//! as it learns of its rejection.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::time::sleep;

use super::connection::PeerConnection;
use super::shared::Shared;
use super::timing::SHORT_PAUSE;
use crate::peer::{Closed, Link};
use kvs_core::model::{Member, NodeId, Timestamp};

/// How many processes are remembered.
const PROCESSES_MAX: usize = 1024;

/// The processes that this one has been connected to, by their ids and starts, in that order.
#[derive(Default)]
pub(super) struct Processes(VecDeque<(NodeId, Timestamp)>);

impl Processes {
    pub(super) fn insert(&mut self, peer: &Member) {
        if self.position(peer).is_none() {
            if self.0.len() == PROCESSES_MAX {
                self.0.pop_front();
            }
            self.0.push_back((peer.id, peer.started_at));
        }
    }

    /// Whether the `new` link is from a process that was out of reach while its `copy` connected.
    pub(super) fn is_original(&self, new: &dyn Link, copy: &PeerConnection) -> bool {
        let positions = self.position(new.peer()).zip(self.position(copy.peer()));
        // At the same address, it is a late handshake of a process that has been restarted.
        new.peer().id == copy.peer().id
            && !new.peer().shares_address(copy.peer())
            && positions.is_some_and(|(new, copy)| new < copy)
    }

    fn position(&self, peer: &Member) -> Option<usize> {
        self.0.iter().position(|met| *met == (peer.id, peer.started_at))
    }
}

/// Returns the connection of another process that has the name of `peer`.
pub(super) fn duplicate_peer(shared: &Shared, peer: &Member) -> Option<Arc<PeerConnection>> {
    let is_duplicate = |other: &Member| {
        other.name == peer.name && (other.id, other.started_at) != (peer.id, peer.started_at)
    };
    shared.connections().iter().find(|it| is_duplicate(it.peer())).cloned()
}

/// Whether the `old` process has made way, so that the `new` one is a restart or a replacement.
pub(super) fn is_gone(old: &PeerConnection, new: &dyn Link) -> bool {
    // A copy may advertise the original's address, but cannot send from it.
    let has_its_socket = old.peer().shares_address(new.peer()) && old.link.remote() == new.remote();
    has_its_socket || old.pacer().is_silent()
}

/// Waits until the `old` process has answered or is gone. If it answers, this sends the `new` one
/// away and returns `false`.
pub(super) async fn may_take_over(
    shared: &Shared,
    old: &Arc<PeerConnection>,
    new: &dyn Link,
) -> bool {
    // What is still on its way may have been sent before a crash.
    sleep(SHORT_PAUSE + 2 * old.round_trip()).await;
    let received = old.link.received();
    old.heartbeat_due.notify_one();
    loop {
        let is_listed = shared.connections().iter().any(|it| Arc::ptr_eq(it, old));
        if !is_listed || is_gone(old, new) {
            return true;
        }
        if old.link.received() != received {
            reject_duplicate(shared, new, old.peer()).await;
            return false;
        }
        sleep(SHORT_PAUSE).await;
    }
}

/// Tells the `second` process with a name to exit. The returned future reports the harm that it may
/// have done.
pub(super) fn reject_duplicate(
    shared: &Shared,
    second: &dyn Link,
    first: &Member,
) -> impl Future<Output = ()> + use<> {
    let (quorum, duplicate) = (shared.quorum.clone(), second.peer().clone());
    let Member { name, gossip, .. } = &duplicate;
    tracing::warn!("refusing a second {name} at {gossip}: {name} is running at {}", first.gossip);
    shared.metrics.peer_refused.get_or_create(&[("reason", "name")]).inc();
    second.close(Closed::Duplicate);
    let is_copy = duplicate.id == first.id;
    async move {
        if is_copy {
            quorum.on_duplicate_node(&duplicate).await;
        }
    }
}
