//! A [relay](super::relay) in front of every node, with separate faults on each directed link.
//!
//! Each node listens on its *home* address and advertises its *face*, where the proxy listens. When
//! `i` sends to the face of `j`, the proxy forwards the datagram from the face of `i` to the home
//! of `j`. That way `j` recognises the sender and replies through the proxy.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

pub use super::relay::Link;
use super::relay::{Route, Wire, forward};

/// The homes and faces of nodes, by number.
#[derive(Clone, Debug)]
pub struct Addresses {
    pub homes: Vec<Ipv4Addr>,
    pub faces: Vec<Ipv4Addr>,
}

impl Addresses {
    /// Allocates addresses for `count` nodes in the given /24.
    pub fn new([a, b, c]: [u8; 3], count: u8) -> Self {
        let address = |last| Ipv4Addr::new(a, b, c, last);
        Self {
            homes: (1..=count).map(address).collect(),
            faces: (101..101 + count).map(address).collect(),
        }
    }
}

/// Forwards traffic until it is dropped.
pub struct Proxy {
    /// By sender, then by receiver.
    wires: Vec<Vec<Wire>>,
    _tasks: JoinSet<()>,
}

impl Proxy {
    /// Forwards datagrams to each of `ports` of each node.
    ///
    /// # Errors
    /// When binding a face fails.
    pub async fn new(addresses: &Addresses, ports: &[u16], seed: u64) -> std::io::Result<Self> {
        let Addresses { homes, faces } = addresses;
        let mut rng = StdRng::seed_from_u64(seed);
        let wires: Vec<Vec<_>> =
            homes.iter().map(|_| homes.iter().map(|_| Wire::new(rng.random())).collect()).collect();
        let mut tasks = JoinSet::new();
        for (to, target) in homes.iter().enumerate() {
            let mut routes = BTreeMap::new();
            for (from, home) in homes.iter().enumerate() {
                let out = wires[from][to].clone();
                let back = wires[to][from].clone();
                routes.insert(IpAddr::V4(*home), Route { via: faces[from], out, back });
            }
            for port in ports {
                let face = UdpSocket::bind((faces[to], *port)).await?;
                let routes = routes.clone();
                tasks.spawn(forward(face, (*target, *port).into(), move |sender| {
                    routes.get(&sender.ip()).cloned()
                }));
            }
        }
        Ok(Self { wires, _tasks: tasks })
    }

    /// Sets the link from one node to another.
    pub fn set(&self, from: usize, to: usize, link: Link) {
        self.wires[from][to].set(link);
    }
}
