//! The memory for frames that come from peers: one budget for all, and a share of it for each.
//!
//! A frame takes its room before any of it is read, and all at once, so no two can wait for each
//! other. It keeps the room until it is dropped: once it was decoded or, where a peer is answered,
//! once its message was handled. A peer that is slow, or means harm, fills its own share.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::model::client_network;
use crate::proto::wire::FRAME_BYTES_MAX;

/// The largest frames that one peer may have under way: that of a push and that of a session.
/// Dialed and accepted connections of one peer have a share each.
const PEER_FRAMES: usize = 2;
/// The same for all peers together.
const ALL_FRAMES: usize = 2 * PEER_FRAMES;
/// Frames up to this size have memory of their own: a few large ones over slow links take minutes,
/// and must not keep out all others.
const SMALL_BYTES_MAX: usize = 2 << 20;
/// The memory for these, from all peers together.
const SMALL_FRAMES_BYTES: usize = 2 * FRAME_BYTES_MAX;
const UNIT_BYTES: usize = 1024;

/// The share of one peer.
#[derive(Clone)]
pub(super) struct PeerRoom {
    share: Arc<Semaphore>,
    /// The budgets for small and for large frames, common to all peers.
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

/// Room for a frame, until it is dropped.
pub(super) type RoomPermit = [OwnedSemaphorePermit; 2];

fn budget(bytes: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(units(bytes)))
}

fn units(bytes: usize) -> usize {
    bytes.div_ceil(UNIT_BYTES)
}

impl Default for PeerRoom {
    /// The share of a peer that has no neighbours.
    fn default() -> Self {
        Self {
            share: budget(PEER_FRAMES * FRAME_BYTES_MAX),
            small: budget(SMALL_FRAMES_BYTES),
            large: budget(ALL_FRAMES * FRAME_BYTES_MAX),
        }
    }
}

impl PeerRoom {
    /// Creates a share of the same budgets for another peer.
    pub(super) fn share(&self) -> Self {
        Self { share: budget(PEER_FRAMES * FRAME_BYTES_MAX), ..self.clone() }
    }

    /// Waits for room for a frame of `bytes`, at most [`FRAME_BYTES_MAX`].
    #[expect(clippy::expect_used, reason = "nothing closes the semaphores")]
    pub(super) async fn take(&self, bytes: usize) -> RoomPermit {
        let units = u32::try_from(units(bytes)).unwrap_or(u32::MAX);
        let own = self.share.clone().acquire_many_owned(units).await;
        let common = if bytes <= SMALL_BYTES_MAX { &self.small } else { &self.large };
        let common = common.clone().acquire_many_owned(units).await;
        [own, common].map(|permit| permit.expect("an open semaphore"))
    }
}

/// Handshakes under way, from the first packet to the hello. Further attempts are dropped; an
/// honest dialer repeats them.
const HANDSHAKES_MAX: usize = 64;
/// Those of one address.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 16;
/// How many of all, and of one address, may come from addresses that are not proven (QUIC retry).
const UNPROVEN_MAX: (usize, usize) = (HANDSHAKES_MAX / 2, HANDSHAKES_PER_ADDRESS_MAX / 2);

/// The addresses of the handshakes under way.
#[derive(Clone, Default)]
pub(super) struct Handshakes(Arc<Mutex<Vec<IpAddr>>>);

/// One of them, until it is dropped.
pub(super) struct Handshake {
    all: Handshakes,
    address: IpAddr,
}

impl Handshakes {
    fn addresses(&self) -> MutexGuard<'_, Vec<IpAddr>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a further one of `address` must first prove that it is there.
    pub(super) fn need_proof(&self, address: IpAddr) -> bool {
        let (all, own) = count(&self.addresses(), client_network(address));
        all >= UNPROVEN_MAX.0 || own >= UNPROVEN_MAX.1
    }

    /// Begins one; `None` if there are too many.
    pub(super) fn begin(&self, address: IpAddr) -> Option<Handshake> {
        let (address, mut addresses) = (client_network(address), self.addresses());
        let (all, own) = count(&addresses, address);
        if all >= HANDSHAKES_MAX || own >= HANDSHAKES_PER_ADDRESS_MAX {
            return None;
        }
        addresses.push(address);
        Some(Handshake { all: self.clone(), address })
    }
}

/// How many there are, and how many of them are `address`.
fn count(addresses: &[IpAddr], address: IpAddr) -> (usize, usize) {
    (addresses.len(), addresses.iter().filter(|other| **other == address).count())
}

impl Drop for Handshake {
    fn drop(&mut self) {
        let mut all = self.all.addresses();
        let own = all.iter().position(|address| *address == self.address);
        all.swap_remove(own.unwrap_or_else(|| unreachable!("a handshake ends once")));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_peer_fills_its_own_share_alone() {
        let room = PeerRoom::default();
        let (greedy, modest) = (room.share(), room.share());
        let mut held = Vec::new();
        while let Some(permit) = greedy.take(FRAME_BYTES_MAX).now_or_never() {
            held.push(permit);
        }
        assert_eq!(held.len(), PEER_FRAMES);
        assert!(modest.take(FRAME_BYTES_MAX).now_or_never().is_some());
        held.pop();
        assert!(greedy.take(FRAME_BYTES_MAX).now_or_never().is_some(), "it was given back");
    }

    #[tokio::test]
    async fn all_peers_together_have_one_budget_where_large_frames_leave_room_for_small_ones() {
        let room = PeerRoom::default();
        let peers: Vec<_> = (0..20).map(|_| room.share()).collect();
        let take = |bytes| {
            let taken =
                peers.iter().chain(&peers).filter_map(|peer| peer.take(bytes).now_or_never());
            taken.collect::<Vec<_>>()
        };
        let (large, small) = (take(FRAME_BYTES_MAX), take(SMALL_BYTES_MAX));
        assert_eq!((large.len(), small.len()), (ALL_FRAMES, 17));
    }

    #[test]
    fn one_address_takes_its_part_and_all_together_the_whole() {
        let all = Handshakes::default();
        let many = |address: [u8; 4]| -> Vec<_> {
            (0..100).map_while(|_| all.begin(address.into())).collect()
        };
        let first = many([192, 0, 2, 1]);
        assert_eq!(first.len(), HANDSHAKES_PER_ADDRESS_MAX);
        assert!(all.need_proof([192, 0, 2, 1].into()) && !all.need_proof([192, 0, 2, 2].into()));
        let others: Vec<_> = (2..10).map(|last| many([192, 0, 2, last])).collect();
        assert_eq!(others.iter().flatten().count() + first.len(), HANDSHAKES_MAX);
        assert!(all.need_proof([192, 0, 2, 99].into()) && many([192, 0, 2, 99]).is_empty());
        drop(first);
        assert_eq!(many([192, 0, 2, 99]).len(), HANDSHAKES_PER_ADDRESS_MAX);
        drop(others);
        assert!(all.addresses().is_empty());
    }
}
