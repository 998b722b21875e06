//! Keeps a second process with a member's name out of the cluster.
//!
//! A process that runs on a copy of a voter's data directory has the voter's id, and would vote
//! without knowing what the voter has promised. So if two processes have the same name, the process
//! that is already connected keeps the name for as long as it answers. The other one stops as soon
//! as it learns of its rejection.
//!
//! A restart also shows two processes with one name, and their links can come up in any order. So a
//! process is only rejected once each of the two was heard after the other had been met.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::connection::PeerConnection;
use super::shared::ReplicationShared;
use super::stream::send;
use super::timing::{SHORT_PAUSE, SLOW};
use crate::peer::{Closed, Link, StreamKind};
use kvs_core::model::{Member, NodeId, Timestamp};
use kvs_core::proto::wire::Push;

/// How many processes are remembered.
const PROCESSES_MAX: usize = 1024;

/// A link that is not in use yet.
pub(super) struct NewLink {
    pub(super) link: Arc<dyn Link>,
    /// Whether this node dialed.
    pub(super) is_dialed: bool,
    /// When its process was last known to run. It may have stopped while the link has waited.
    pub(super) heard_at: Instant,
}

/// The processes that this one has been connected to, by their ids and starts, each with when it was
/// met.
#[derive(Default)]
pub(super) struct Processes(VecDeque<((NodeId, Timestamp), Instant)>);

impl Processes {
    pub(super) fn insert(&mut self, peer: &Member, heard_at: Instant) {
        if self.met_at(peer).is_none() {
            if self.0.len() == PROCESSES_MAX {
                self.0.pop_front();
            }
            self.0.push_back(((peer.id, peer.started_at), heard_at));
        }
    }

    /// Whether the `new` link is from a process that was out of reach while its `copy` connected.
    pub(super) fn is_original(&self, new: &dyn Link, copy: &PeerConnection) -> bool {
        let met_at = self.met_at(new.peer()).zip(self.met_at(copy.peer()));
        // At the same address, it is a late handshake of a process that has been restarted.
        new.peer().id == copy.peer().id
            && !new.peer().shares_address(copy.peer())
            && met_at.is_some_and(|(new, copy)| new < copy)
    }

    /// Whether the `new` process still ran after the `old` one had started. If not, the connected
    /// process may be its restart.
    pub(super) fn has_run_since(&self, new: &NewLink, old: &PeerConnection) -> bool {
        self.met_at(old.peer()).is_none_or(|at| new.heard_at >= at + in_transit(&*new.link))
    }

    fn met_at(&self, peer: &Member) -> Option<Instant> {
        self.0.iter().find(|(met, _)| *met == (peer.id, peer.started_at)).map(|(_, at)| *at)
    }
}

/// For how long packets may still arrive from a process that has crashed.
fn in_transit(link: &dyn Link) -> Duration {
    SHORT_PAUSE + 2 * link.round_trip()
}

/// Sends a heartbeat on a `new` link, and returns the link if its process answers. Otherwise this
/// closes the link. A process that is only slow then dials again.
pub(super) async fn probe(shared: Arc<ReplicationShared>, new: NewLink) -> Option<NewLink> {
    let link = &*new.link;
    sleep(in_transit(link)).await;
    let (asked_at, received) = (shared.clock.instant(), link.received());
    let answer = async {
        let mut stream = link.open(StreamKind::Push).await.ok()?;
        send(&mut stream, &Push::Heartbeat).await.ok()?;
        while link.received() == received {
            sleep(SHORT_PAUSE / 10).await;
        }
        Some(())
    };
    if timeout(SLOW + 4 * link.round_trip(), answer).await != Ok(Some(())) {
        link.close(Closed::Lost);
        return None;
    }
    Some(NewLink { heard_at: asked_at, ..new })
}

/// Returns the connection of another process that has the name of `peer`.
pub(super) fn duplicate_peer(
    shared: &ReplicationShared,
    peer: &Member,
) -> Option<Arc<PeerConnection>> {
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
    shared: &ReplicationShared,
    old: &Arc<PeerConnection>,
    new: &dyn Link,
) -> bool {
    sleep(in_transit(&*old.link)).await;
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
    shared: &ReplicationShared,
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
