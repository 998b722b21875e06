//! Limits on the resources that peers can use: frame memory and concurrent handshakes.
//!
//! A frame reserves all its memory before it is read, so two frames cannot deadlock. The
//! reservation lasts until the frame is dropped. A slow or hostile peer can only exhaust its own
//! share.
//!
//! Handshakes cost work before the peer is authenticated, so they are limited per address. Under
//! load, addresses must be validated first so that spoofed packets cannot lock out a real peer.

use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use kvs_core::model::client_network;
use kvs_core::proto::wire::FRAME_BYTES_MAX;

/// The number of maximum-size frames in a peer's share: one push and one session. Dialed and
/// accepted connections have separate shares.
const PEER_FRAMES: usize = 2;
const ALL_FRAMES: usize = 2 * PEER_FRAMES;
/// Frames up to this size have a separate budget. Large frames can take minutes over a slow link
/// and must not starve them.
const SMALL_BYTES_MAX: usize = 2 << 20;
const SMALL_FRAMES_BYTES: usize = 2 * FRAME_BYTES_MAX;
const UNIT_BYTES: usize = 1024;
/// The limit on concurrent handshakes, counted from the first packet to the hello. Excess attempts
/// are dropped, and a real peer retries.
const HANDSHAKES_MAX: usize = 64;
const HANDSHAKES_PER_ADDRESS_MAX: usize = 16;
/// The same limits for sites, which are many and often share an address.
pub(super) const SITE_HANDSHAKES_MAX: usize = 1024;
const SITE_HANDSHAKES_PER_ADDRESS_MAX: usize = 128;

/// One peer's share of the memory for incoming frames.
#[derive(Clone)]
pub(super) struct FrameBudget {
    share: Arc<Semaphore>,
    /// The budgets for small and for large frames, common to all peers.
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

/// A memory reservation, released on drop.
pub(super) type FramePermit = [OwnedSemaphorePermit; 2];

fn byte_semaphore(bytes: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(units(bytes)))
}

fn units(bytes: usize) -> usize {
    bytes.div_ceil(UNIT_BYTES)
}

impl Default for FrameBudget {
    fn default() -> Self {
        Self {
            share: byte_semaphore(PEER_FRAMES * FRAME_BYTES_MAX),
            small: byte_semaphore(SMALL_FRAMES_BYTES),
            large: byte_semaphore(ALL_FRAMES * FRAME_BYTES_MAX),
        }
    }
}

impl FrameBudget {
    /// Creates a share of the same budgets for another peer.
    pub(super) fn share(&self) -> Self {
        Self { share: byte_semaphore(PEER_FRAMES * FRAME_BYTES_MAX), ..self.clone() }
    }

    /// Waits until `bytes` can be reserved. `bytes` must not exceed [`FRAME_BYTES_MAX`].
    #[expect(clippy::expect_used, reason = "nothing closes the semaphores")]
    pub(super) async fn acquire(&self, bytes: usize) -> FramePermit {
        let units = u32::try_from(units(bytes)).unwrap_or(u32::MAX);
        let own = self.share.clone().acquire_many_owned(units).await;
        let common = if bytes <= SMALL_BYTES_MAX { &self.small } else { &self.large };
        let common = common.clone().acquire_many_owned(units).await;
        [own, common].map(|permit| permit.expect("an open semaphore"))
    }
}

/// The source addresses of the handshakes in progress.
#[derive(Clone)]
pub(super) struct Handshakes {
    addresses: Arc<Mutex<Vec<IpAddr>>>,
    max: usize,
    per_address_max: usize,
}

/// A handshake slot, released on drop.
pub(super) struct Handshake {
    all: Handshakes,
    address: IpAddr,
}

impl Handshakes {
    pub(super) fn for_members() -> Self {
        Self {
            addresses: Arc::default(),
            max: HANDSHAKES_MAX,
            per_address_max: HANDSHAKES_PER_ADDRESS_MAX,
        }
    }

    pub(super) fn for_sites() -> Self {
        Self {
            addresses: Arc::default(),
            max: SITE_HANDSHAKES_MAX,
            per_address_max: SITE_HANDSHAKES_PER_ADDRESS_MAX,
        }
    }

    /// Returns whether `address` must be validated (QUIC retry) before it gets another slot.
    pub(super) fn needs_retry(&self, address: IpAddr) -> bool {
        let (all, own) = count(&self.addresses.lock(), client_network(address));
        all >= self.max / 2 || own >= self.per_address_max / 2
    }

    /// Takes a slot, or returns `None` if a limit has been reached.
    pub(super) fn try_acquire(&self, address: IpAddr) -> Option<Handshake> {
        let address = client_network(address);
        let mut addresses = self.addresses.lock();
        let (all, own) = count(&addresses, address);
        if all >= self.max || own >= self.per_address_max {
            return None;
        }
        addresses.push(address);
        Some(Handshake { all: self.clone(), address })
    }
}

/// Returns the total count and the count for `address`.
fn count(addresses: &[IpAddr], address: IpAddr) -> (usize, usize) {
    (addresses.len(), addresses.iter().filter(|other| **other == address).count())
}

impl Drop for Handshake {
    fn drop(&mut self) {
        let mut all = self.all.addresses.lock();
        let own = all.iter().position(|address| *address == self.address);
        all.swap_remove(own.unwrap_or_else(|| unreachable!("a slot is released only once")));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_peer_cannot_exceed_its_memory_share() {
        let budget = FrameBudget::default();
        let greedy = budget.share();
        let modest = budget.share();
        let mut held = Vec::new();
        while let Some(permit) = greedy.acquire(FRAME_BYTES_MAX).now_or_never() {
            held.push(permit);
        }
        assert_eq!(held.len(), PEER_FRAMES);
        assert!(modest.acquire(FRAME_BYTES_MAX).now_or_never().is_some());
        held.pop();
        assert!(
            greedy.acquire(FRAME_BYTES_MAX).now_or_never().is_some(),
            "the memory was released"
        );
    }

    #[tokio::test]
    async fn all_peers_together_have_one_budget_where_large_frames_leave_room_for_small_ones() {
        let budget = FrameBudget::default();
        let peers: Vec<_> = (0..20).map(|_| budget.share()).collect();
        let take = |bytes| {
            let taken =
                peers.iter().chain(&peers).filter_map(|peer| peer.acquire(bytes).now_or_never());
            taken.collect::<Vec<_>>()
        };
        let large = take(FRAME_BYTES_MAX);
        let small = take(SMALL_BYTES_MAX);
        assert_eq!((large.len(), small.len()), (ALL_FRAMES, 17));
    }

    #[test]
    fn handshakes_are_limited_per_address_and_in_total() {
        let all = Handshakes::for_members();
        let many = |address: [u8; 4]| -> Vec<_> {
            (0..100).map_while(|_| all.try_acquire(address.into())).collect()
        };
        let first = many([192, 0, 2, 1]);
        assert_eq!(first.len(), HANDSHAKES_PER_ADDRESS_MAX);
        assert!(all.needs_retry([192, 0, 2, 1].into()) && !all.needs_retry([192, 0, 2, 2].into()));
        let others: Vec<_> = (2..10).map(|last| many([192, 0, 2, last])).collect();
        assert_eq!(others.iter().flatten().count() + first.len(), HANDSHAKES_MAX);
        assert!(all.needs_retry([192, 0, 2, 99].into()) && many([192, 0, 2, 99]).is_empty());
        drop(first);
        assert_eq!(many([192, 0, 2, 99]).len(), HANDSHAKES_PER_ADDRESS_MAX);
        drop(others);
        assert!(all.addresses.lock().is_empty());
    }
}
