//! Who can reach whom, at which address and how fast. Unlike a fault, this lasts for the whole run.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use crate::plan::pick;

pub const GOSSIP_PORT: u16 = 7946;
pub const PEER_PORT: u16 = 7947;

/// The default is a full mesh of fast links.
#[derive(Clone, Debug, Default)]
pub struct Topology {
    /// By slot. Nodes beyond the end have the default.
    pub locations: Vec<Location>,
}

/// How one node is attached to the network.
#[derive(Clone, Copy, Debug, Default)]
pub struct Location {
    pub ingress: Ingress,
    /// Whether it listens on all interfaces and advertises no IP address.
    pub is_unadvertised: bool,
    pub rate: Option<Rate>,
    /// What its link adds to the delay of each packet.
    pub distance: Duration,
}

/// What gets in from outside.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ingress {
    #[default]
    Open,
    /// Only replies get in, so the node has to dial.
    Firewall,
    /// Like a firewall, but the router also changes the address and the port. Each such node is on
    /// a network of its own, where it has the address 192.168.0.`host`.
    Nat { host: u8 },
}

/// The limit on each direction of a node's link, which its datagrams and streams share.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    pub bytes_per_second: u32,
    /// A packet that would wait longer than this is dropped.
    pub queue: Duration,
}

impl Rate {
    pub fn kbit(per_second: u32, queue: Duration) -> Self {
        Self { bytes_per_second: per_second * 125, queue }
    }

    /// Returns how long it takes to transmit `bytes`.
    pub fn time(self, bytes: usize) -> Duration {
        Duration::from_secs(bytes as u64) / self.bytes_per_second
    }
}

/// Returns the IP address of a node that isn't behind NAT.
pub fn public_ip(slot: usize) -> IpAddr {
    let [high, low] = u16::try_from(slot).expect("few nodes").to_be_bytes();
    IpAddr::from([10, 0, high, low])
}

impl Topology {
    pub fn location(&self, slot: usize) -> Location {
        self.locations.get(slot).copied().unwrap_or_default()
    }

    /// Returns the address of a node's own interface.
    pub fn local_ip(&self, slot: usize) -> IpAddr {
        match self.location(slot).ingress {
            Ingress::Nat { host } => IpAddr::from([192, 168, 0, host]),
            Ingress::Open | Ingress::Firewall => public_ip(slot),
        }
    }

    pub fn advertised_ip(&self, slot: usize) -> IpAddr {
        if self.location(slot).is_unadvertised {
            return Ipv4Addr::UNSPECIFIED.into();
        }
        self.local_ip(slot)
    }

    /// Returns the seeds of every node: the first two nodes.
    pub fn seeds(&self) -> Vec<String> {
        (0..2).map(|slot| SocketAddr::new(public_ip(slot), GOSSIP_PORT).to_string()).collect()
    }

    pub fn slowest(&self) -> Option<Rate> {
        self.locations
            .iter()
            .filter_map(|location| location.rate)
            .min_by_key(|rate| rate.bytes_per_second)
    }

    /// Names what sets this topology apart, for the coverage tally.
    pub fn features(&self) -> Vec<&'static str> {
        let any = |is: fn(&Location) -> bool| self.locations.iter().any(is);
        let features = [
            ("unadvertised", any(|location| location.is_unadvertised)),
            ("rate", self.slowest().is_some()),
            ("distance", any(|location| !location.distance.is_zero())),
        ];
        features.into_iter().filter(|(_, is_present)| *is_present).map(|(name, _)| name).collect()
    }

    /// Draws a topology in which all nodes reach each other.
    pub fn draw(rng: &mut StdRng, nodes: usize) -> Self {
        let unadvertised = *pick(rng, &[0.0, 0.0, 0.5]);
        let slow = *pick(rng, &[0.0, 0.3, 0.6]);
        let draw_location = |_| {
            let queue = Duration::from_millis(*pick(rng, &[100, 1_000, 8_000]));
            let rate = Rate::kbit(*pick(rng, &[128, 256, 2_000]), queue);
            Location {
                distance: Duration::ZERO,
                ingress: Ingress::Open,
                is_unadvertised: rng.random_bool(unadvertised),
                rate: rng.random_bool(slow).then_some(rate),
            }
        };
        Self { locations: (0..nodes).map(draw_location).collect() }
    }
}
