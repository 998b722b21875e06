//! The handshake of a simulated connection.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, select_all};
use kvs_cluster::peer::{Dialed, Dialer, HubDialer, HubPeer, Link, PeerError, SitePeer};
use kvs_core::model::{CaHash, HubAddress, Member, SiteKey, Timestamp};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::connection::{Order, RESEND_AFTER, connect};
use super::{Network, Port, Process};

/// The approximate sizes of the requests and replies of TLS, and of the proofs with their hellos.
const TLS_BYTES: (usize, usize) = (1_230, 1_400);
const HELLO_BYTES: (usize, usize) = (1_100, 350);
/// A site probes its hubs with small datagrams, and gives up after a while.
const PROBE_BYTES: usize = 50;
const PROBE_EVERY: Duration = Duration::from_millis(250);
const SITE_DIAL: Duration = Duration::from_secs(5);

pub(super) struct SimDialer {
    pub network: Network,
    pub process: Process,
}

impl Dialer for SimDialer {
    fn dial<'a>(&'a self, to: &'a Member, within: Duration) -> BoxFuture<'a, Dialed> {
        Box::pin(async move {
            let dialed = timeout(within, self.shake_hands(to)).await;
            dialed.unwrap_or_else(|_| Err(PeerError::Unreachable("nobody answers".to_owned())))
        })
    }
}

impl SimDialer {
    async fn shake_hands(&self, to: &Member) -> Dialed {
        let own = self.process.slot;
        let slot = self.network.state().resolve(own, to.peer, Port::Peer);
        let mut pause = RESEND_AFTER;
        let acceptor = loop {
            self.network.send((own, slot), TLS_BYTES.0).await;
            match slot.and_then(|slot| self.network.state().hosts[slot].process.clone()) {
                Some(process) => break process,
                None => sleep(pause).await,
            }
            pause *= 2;
        };
        let (there, back) = ((own, slot), (acceptor.slot, Some(own)));
        self.network.send(back, TLS_BYTES.1).await;
        // As with a certificate, only the name counts.
        if acceptor.member.name != to.name {
            return Err(PeerError::Rejected("another node answers".to_owned()));
        }
        let round_trip = 2 * self.network.send(there, HELLO_BYTES.0).await;
        if acceptor.ended.is_cancelled() {
            return std::future::pending().await;
        }

        // The acceptor is done first. If the dialer gives up now, dropping its link tells it.
        let seen = |it: &Process| {
            it.member.clone().seen_at(self.network.state().source(it.slot, Port::Peer).ip())
        };
        let parties = [&self.process, &acceptor].map(|it| (it.slot, &it.ended));
        let peers = (seen(&acceptor), seen(&self.process));
        let (dialed, accepted) =
            connect(&self.network, parties, peers, round_trip, Order::SessionsLast);
        let _ = acceptor.accepted.try_send(Arc::new(accepted));
        self.network.send(back, HELLO_BYTES.1).await;
        Ok(Arc::new(dialed))
    }
}

/// Dials for one process of a site.
pub struct SimSiteDialer {
    pub network: Network,
    pub slot: usize,
    pub key: SiteKey,
    pub ended: CancellationToken,
}

impl HubDialer for SimSiteDialer {
    fn dial<'a>(
        &'a self,
        hubs: &'a [HubAddress],
        _: &'a [CaHash],
    ) -> BoxFuture<'a, Result<Arc<dyn Link<HubPeer>>, PeerError>> {
        Box::pin(async move {
            let dialed = timeout(SITE_DIAL, self.shake_hands(hubs)).await.ok().flatten();
            dialed.ok_or_else(|| PeerError::Unreachable("no hub answers".to_owned()))
        })
    }
}

impl SimSiteDialer {
    /// Waits until the hub answers a probe. Those of a lower `rank` have a head start.
    async fn probe(&self, rank: u32, hub: &HubAddress) -> (HubAddress, Process) {
        let Self { network, slot: own, .. } = self;
        let address = hub.as_str().parse().expect("an IP address");
        let slot = network.state().resolve(*own, address, Port::Peer).expect("a member");
        sleep(rank * PROBE_EVERY).await;
        loop {
            let has_arrived =
                network.cross((*own, Some(slot)), Port::Peer, PROBE_BYTES).await.is_ok();
            let process = network.state().hosts[slot].process.clone();
            if let Some(process) = process.filter(|_| has_arrived)
                && network.cross((slot, Some(*own)), Port::Peer, PROBE_BYTES).await.is_ok()
            {
                return (hub.clone(), process);
            }
            sleep(PROBE_EVERY).await;
        }
    }

    async fn shake_hands(&self, hubs: &[HubAddress]) -> Option<Arc<dyn Link<HubPeer>>> {
        let Self { network, slot: own, key, ended } = self;
        let probes = (0..).zip(hubs).map(|(rank, hub)| Box::pin(self.probe(rank, hub)));
        let (address, hub) = select_all(probes).await.0;
        let (there, back) = ((*own, Some(hub.slot)), (hub.slot, Some(*own)));
        network.send(there, TLS_BYTES.0).await;
        network.send(back, TLS_BYTES.1).await;
        let round_trip = 2 * network.send(there, HELLO_BYTES.1).await;
        let gate = hub.gate.filter(|_| !hub.ended.is_cancelled())?;

        let site = SitePeer { key: *key, address: network.state().source(*own, Port::Peer) };
        let peers = (HubPeer { address, validity: Timestamp::ZERO..=Timestamp::MAX }, site);
        let parties = [(*own, ended), (hub.slot, &hub.ended)];
        let (dialed, accepted) = connect(network, parties, peers, round_trip, Order::InTurn);
        // A gate that refuses drops its link, which tells the site.
        let _ = gate.admit(Arc::new(accepted));
        Some(Arc::new(dialed))
    }
}

impl Network {
    /// Sends a packet until it arrives. Returns how long the last attempt took.
    async fn send(&self, way: (usize, Option<usize>), bytes: usize) -> Duration {
        let mut pause = RESEND_AFTER;
        loop {
            let sent_at = Instant::now();
            if self.cross(way, Port::Peer, bytes).await.is_ok() {
                return sent_at.elapsed();
            }
            sleep(pause).await;
            pause *= 2;
        }
    }
}
