//! The gossip socket of a simulated node.

use std::io;
use std::net::{IpAddr, SocketAddr};

use futures_util::future::BoxFuture;
use kvs_cluster::gossip::{Datagrams, Received};
use rand::RngExt;
use tokio::sync::mpsc;

use super::{Network, Port};

/// The IP and UDP headers.
const HEADER_BYTES: usize = 28;

pub(super) struct Socket {
    pub network: Network,
    pub slot: usize,
    pub inbox: mpsc::Receiver<Received>,
}

impl Datagrams for Socket {
    fn send(&mut self, to: SocketAddr, _: Option<IpAddr>, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.network.state();
        state.trace.update(bytes);
        let duplicated = state.noise.duplicated;
        let is_duplicated = state.rng.random_bool(duplicated);
        state.tally.duplicated += u64::from(is_duplicated);
        drop(state);
        for _ in 0..=usize::from(is_duplicated) {
            tokio::spawn(carry(self.network.clone(), self.slot, to, bytes.to_vec()));
        }
        Ok(())
    }

    fn receive(&mut self) -> BoxFuture<'_, io::Result<Received>> {
        Box::pin(async move {
            match self.inbox.recv().await {
                Some(received) => Ok(received),
                None => std::future::pending().await,
            }
        })
    }
}

async fn carry(network: Network, sender: usize, to: SocketAddr, bytes: Vec<u8>) {
    let receiver = network.state().resolve(sender, to, Port::Gossip);
    let from =
        if receiver == Some(sender) { to } else { network.state().source(sender, Port::Gossip) };
    let crossed = network.cross((sender, receiver), Port::Gossip, HEADER_BYTES + bytes.len()).await;
    let (Ok(()), Some(receiver)) = (crossed, receiver) else { return };
    let state = network.state();
    if let Some(process) = &state.hosts[receiver].process {
        // A full inbox drops datagrams, like a socket buffer.
        let at = Some(state.topology.local_ip(receiver));
        let _ = process.datagrams.try_send(Received { bytes, from, at });
    }
}
