//! The handshake of a simulated connection.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvs::model::Member;
use kvs::peer::{Dialed, Dialer, PeerError};
use tokio::time::{Instant, sleep, timeout};

use super::connection::{RESEND_AFTER, connect};
use super::{Network, Port, Process};

/// The approximate sizes of the requests and replies of TLS, and of the proofs with their hellos.
const TLS_BYTES: (usize, usize) = (1_230, 1_400);
const HELLO_BYTES: (usize, usize) = (1_100, 350);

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
            self.send((own, slot), TLS_BYTES.0).await;
            match slot.and_then(|slot| self.network.state().hosts[slot].process.clone()) {
                Some(process) => break process,
                None => sleep(pause).await,
            }
            pause *= 2;
        };
        let (there, back) = ((own, slot), (acceptor.slot, Some(own)));
        self.send(back, TLS_BYTES.1).await;
        // As with a certificate, only the name counts.
        if acceptor.member.name != to.name {
            return Err(PeerError::Rejected("another node answers".to_owned()));
        }
        let round_trip = 2 * self.send(there, HELLO_BYTES.0).await;
        if acceptor.ended.is_cancelled() {
            return std::future::pending().await;
        }

        // The acceptor is done first. If the dialer gives up now, dropping its link tells it.
        let [dialed, accepted] = connect(&self.network, [&self.process, &acceptor], round_trip);
        let _ = acceptor.accepted.try_send(Arc::new(accepted));
        self.send(back, HELLO_BYTES.1).await;
        Ok(Arc::new(dialed))
    }

    /// Sends a packet until it arrives. Returns how long the last attempt took.
    async fn send(&self, way: (usize, Option<usize>), bytes: usize) -> Duration {
        let mut pause = RESEND_AFTER;
        loop {
            let sent_at = Instant::now();
            if self.network.cross(way, Port::Peer, bytes).await.is_ok() {
                return sent_at.elapsed();
            }
            sleep(pause).await;
            pause *= 2;
        }
    }
}
