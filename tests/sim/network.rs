//! The simulated network, which carries packets between nodes.
//!
//! It routes, filters and queues them as the [`Topology`] says. It can also delay, drop, duplicate
//! and reorder them, partition the cluster and pause nodes. Nodes are identified by slot.

mod connection;
mod dial;
mod pipe;
mod socket;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use kvs_cluster::gossip::{Datagrams, Received};
use kvs_cluster::peer::{Dialer, Link, SiteGate};
use kvs_core::model::Member;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::dial::SimDialer;
pub use self::dial::SimSiteDialer;
use self::socket::Socket;
use crate::plan::Noise;
use crate::topology::{GOSSIP_PORT, Ingress, Location, PEER_PORT, Rate, Topology, public_ip};

/// Polling interval for a paused node.
const LOOK_AGAIN: Duration = Duration::from_millis(50);
/// A router lets replies in for this long after the last packet of a flow.
const FLOW_KEPT: Duration = Duration::from_secs(30);

/// A direction between two nodes.
pub type Way = (usize, usize);

/// Which of a node's two sockets a packet belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Port {
    Gossip,
    Peer,
}

impl Port {
    fn number(self) -> u16 {
        match self {
            Self::Gossip => GOSSIP_PORT,
            Self::Peer => PEER_PORT,
        }
    }
}

/// Why a packet didn't arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dropped {
    QueueFull,
    Lost,
}

/// The sockets of a running node.
#[derive(Clone)]
struct Process {
    slot: usize,
    member: Member,
    datagrams: mpsc::Sender<Received>,
    accepted: mpsc::Sender<Arc<dyn Link>>,
    gate: Option<Arc<dyn SiteGate>>,
    ended: CancellationToken,
}

/// When a process learnt that a member had rejected it as a duplicate.
#[derive(Clone, Copy, Debug)]
pub struct Rejection {
    pub by: usize,
    pub at: Instant,
}

/// A node's place in the network, which outlives its processes.
#[derive(Default)]
struct Host {
    process: Option<Process>,
    /// That of the latest process.
    rejection: Option<Rejection>,
    is_paused: bool,
    /// Whether only its gossip gets through.
    is_blocked: bool,
    /// How often its router has changed its address.
    lease: u8,
    /// When its router last saw a packet of each flow.
    flows: BTreeMap<(usize, Port), Instant>,
    uplink: Queue,
    downlink: Queue,
    sent: Traffic,
    received: Traffic,
}

/// One direction of a link.
#[derive(Default)]
struct Queue {
    /// When the last packet will have been transmitted.
    free_at: Option<Instant>,
}

impl Queue {
    /// Adds a packet, and returns when it will have been transmitted.
    fn push(&mut self, rate: Option<Rate>, bytes: usize) -> Result<Instant, Dropped> {
        let now = Instant::now();
        let Some(rate) = rate else { return Ok(now) };
        let turn = self.free_at.map_or(now, |free_at| free_at.max(now));
        if turn - now > rate.queue {
            return Err(Dropped::QueueFull);
        }
        Ok(*self.free_at.insert(turn + rate.time(bytes)))
    }
}

/// Counts whole IP packets, so it includes headers, handshakes and acknowledgements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub datagram_bytes: u64,
    pub stream_bytes: u64,
}

impl Traffic {
    fn count(&mut self, port: Port, bytes: usize) {
        match port {
            Port::Gossip => self.datagram_bytes += bytes as u64,
            Port::Peer => self.stream_bytes += bytes as u64,
        }
    }
}

struct State {
    rng: StdRng,
    noise: Noise,
    topology: Topology,
    hosts: Vec<Host>,
    /// The severed links by cut id. Cuts can overlap.
    cuts: BTreeMap<u64, BTreeSet<Way>>,
    next_cut: u64,
    /// What a detour adds to the delay between two nodes.
    delays: BTreeMap<Way, Duration>,
    tally: Tally,
    trace: blake3::Hasher,
}

/// Network statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    pub lost: u64,
    /// Packets that found a queue full.
    pub overflowed: u64,
    pub duplicated: u64,
    pub broken: u64,
}

/// What a process gets from the network.
pub struct Sockets {
    pub gossip: Box<dyn Datagrams>,
    pub dialer: Arc<dyn Dialer>,
    pub incoming: mpsc::Receiver<Arc<dyn Link>>,
}

/// Shared by all parts of one simulation.
#[derive(Clone)]
pub struct Network(Arc<Mutex<State>>);

impl Network {
    pub fn new(seed: u64, noise: Noise, topology: Topology, nodes: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            rng: StdRng::seed_from_u64(seed),
            noise,
            topology,
            hosts: (0..nodes).map(|_| Host::default()).collect(),
            cuts: BTreeMap::new(),
            next_cut: 0,
            delays: BTreeMap::new(),
            tally: Tally::default(),
            trace: blake3::Hasher::new(),
        })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("one thread")
    }

    /// Opens the sockets of a process.
    pub fn attach(&self, slot: usize, member: &Member) -> Sockets {
        let (datagrams, inbox) = mpsc::channel(1024);
        let (accepted, incoming) = mpsc::channel(64);
        let ended = CancellationToken::new();
        let process =
            Process { slot, member: member.clone(), datagrams, accepted, gate: None, ended };
        self.state().hosts[slot].process = Some(process.clone());
        self.state().hosts[slot].rejection = None;
        Sockets {
            gossip: Box::new(Socket { network: self.clone(), slot, inbox }),
            dialer: Arc::new(SimDialer { network: self.clone(), process }),
            incoming,
        }
    }

    pub fn rejection(&self, slot: usize) -> Option<Rejection> {
        self.state().hosts[slot].rejection
    }

    /// Lets sites connect to a process.
    pub fn serve_sites(&self, slot: usize, gate: Arc<dyn SiteGate>) {
        self.state().hosts[slot].process.as_mut().expect("it is attached").gate = Some(gate);
    }

    /// Ends a process. Its peers aren't told.
    pub fn detach(&self, slot: usize) {
        let host = &mut self.state().hosts[slot];
        host.is_paused = false;
        if let Some(process) = host.process.take() {
            process.ended.cancel();
        }
    }

    /// Drops all packets on these links, and returns an id for [`Self::uncut`].
    pub fn cut(&self, ways: BTreeSet<Way>) -> u64 {
        let mut state = self.state();
        let cut = state.next_cut;
        state.next_cut += 1;
        state.cuts.insert(cut, ways);
        cut
    }

    pub fn uncut(&self, cut: u64) {
        self.state().cuts.remove(&cut);
    }

    /// Drops the packets of a node's connections, but not its gossip.
    pub fn set_blocked(&self, slot: usize, is_blocked: bool) {
        self.state().hosts[slot].is_blocked = is_blocked;
    }

    /// A paused node sends nothing, and its packets wait for it.
    pub fn set_paused(&self, slot: usize, is_paused: bool) {
        self.state().hosts[slot].is_paused = is_paused;
    }

    pub fn is_paused(&self, slot: usize) -> bool {
        self.state().hosts[slot].is_paused
    }

    /// Gives a NAT router a new address, and makes it forget its flows. As in QUIC, a connection
    /// continues with the next packet from inside.
    pub fn change_address(&self, slot: usize) {
        let host = &mut self.state().hosts[slot];
        host.lease = host.lease.wrapping_add(1);
        host.flows.clear();
    }

    /// Changes a node's link. Its address must stay the same.
    pub fn relocate(&self, slot: usize, location: Location) {
        let state = &mut *self.state();
        state.topology.locations.resize(state.hosts.len(), Location::default());
        state.topology.locations[slot] = location;
    }

    /// Delays the packets between two nodes, in both directions.
    pub fn set_delay(&self, (a, b): Way, delay: Duration) {
        self.state().delays.extend([((a, b), delay), ((b, a), delay)]);
    }

    pub fn set_noise(&self, noise: Noise) {
        self.state().noise = noise;
    }

    /// Clears all faults.
    pub fn heal(&self) {
        let mut state = self.state();
        state.cuts.clear();
        state.delays.clear();
        state.noise = Noise::quiet();
        for host in &mut state.hosts {
            host.is_paused = false;
            host.is_blocked = false;
        }
    }

    pub fn tally(&self) -> Tally {
        self.state().tally
    }

    /// Returns what a node has sent and received since the last call.
    pub fn take_traffic(&self, slot: usize) -> (Traffic, Traffic) {
        let host = &mut self.state().hosts[slot];
        (std::mem::take(&mut host.sent), std::mem::take(&mut host.received))
    }

    /// Appends to the trace, which must be identical for every run of a seed.
    pub fn note(&self, what: &str) {
        self.state().trace.update(what.as_bytes());
    }

    pub fn trace(&self) -> String {
        self.state().trace.finalize().to_hex().to_string()
    }

    /// Waits until the node is not paused.
    async fn running(&self, slot: usize) {
        while self.is_paused(slot) {
            sleep(LOOK_AGAIN).await;
        }
    }

    /// Carries one packet, and returns when it has arrived or is lost. `to` is `None` if nobody has
    /// the address.
    async fn cross(
        &self,
        (from, to): (usize, Option<usize>),
        port: Port,
        bytes: usize,
    ) -> Result<(), Dropped> {
        let crossing = async {
            self.running(from).await;
            let (to, reaches_at) = self.state().depart((from, to), port, bytes)?;
            sleep_until(reaches_at).await;
            let arrives_at = self.state().pass_router((from, to), port, bytes)?;
            if arrives_at > Instant::now() {
                sleep_until(arrives_at).await;
            }
            self.state().arrive((from, to), port, bytes)?;
            self.running(to).await;
            Ok(())
        };
        crossing.await.inspect_err(|dropped| {
            let tally = &mut self.state().tally;
            tally.lost += 1;
            tally.overflowed += u64::from(*dropped == Dropped::QueueFull);
        })
    }
}

impl State {
    /// Returns the address that a node's packets appear to come from.
    fn source(&self, slot: usize, port: Port) -> SocketAddr {
        let Ingress::Nat { .. } = self.topology.location(slot).ingress else {
            return SocketAddr::new(public_ip(slot), port.number());
        };
        let [high, low] = u16::try_from(slot).expect("few nodes").to_be_bytes();
        let router = IpAddr::from([100, self.hosts[slot].lease, high, low]);
        SocketAddr::new(router, port.number() + 30_000)
    }

    /// Returns the node that has the address `to`, as seen from the node `from`.
    fn resolve(&self, from: usize, to: SocketAddr, port: Port) -> Option<usize> {
        let is_local = to.ip() == self.topology.local_ip(from) || to.ip().is_unspecified();
        if is_local {
            return (to.port() == port.number()).then_some(from);
        }
        let IpAddr::V4(ip) = to.ip() else { return None };
        let [_, _, high, low] = ip.octets();
        let slot = usize::from(u16::from_be_bytes([high, low]));
        (slot < self.hosts.len() && self.source(slot, port) == to).then_some(slot)
    }

    fn is_severed(&self, (from, to): Way, port: Port) -> bool {
        let is_blocked = self.hosts[from].is_blocked || self.hosts[to].is_blocked;
        (is_blocked && port == Port::Peer)
            || self.cuts.values().any(|ways| ways.contains(&(from, to)))
    }

    /// Sends a packet over the sender's link. Returns when it reaches the receiver's router.
    fn depart(
        &mut self,
        (from, to): (usize, Option<usize>),
        port: Port,
        bytes: usize,
    ) -> Result<(usize, Instant), Dropped> {
        if to == Some(from) {
            return Ok((from, Instant::now()));
        }
        let mut delay = Duration::from_millis(self.rng.random_range(0..=self.noise.delay_ms_max));
        if port == Port::Gossip && self.rng.random_bool(self.noise.overtaken) {
            delay *= 10;
        }
        let is_lost = self.rng.random_bool(self.noise.loss);
        self.trace.update(format!("{from}>{to:?} {bytes} {delay:?} {is_lost};").as_bytes());

        let host = &mut self.hosts[from];
        let leaves_at = host.uplink.push(self.topology.location(from).rate, bytes)?;
        host.sent.count(port, bytes);
        let to = to.ok_or(Dropped::Lost)?;
        host.flows.insert((to, port), leaves_at);
        if is_lost || self.is_severed((from, to), port) {
            return Err(Dropped::Lost);
        }
        let distance = self.topology.location(from).distance + self.topology.location(to).distance;
        let detour = self.delays.get(&(from, to)).copied().unwrap_or_default();
        Ok((to, leaves_at + distance + detour + delay))
    }

    /// Lets a packet onto the receiver's link. Returns when it arrives.
    fn pass_router(
        &mut self,
        (from, to): Way,
        port: Port,
        bytes: usize,
    ) -> Result<Instant, Dropped> {
        let now = Instant::now();
        if from == to {
            return Ok(now);
        }
        let (location, host) = (self.topology.location(to), &mut self.hosts[to]);
        if location.ingress != Ingress::Open {
            let flow = host.flows.get_mut(&(from, port)).filter(|seen| now < **seen + FLOW_KEPT);
            let seen = flow.ok_or(Dropped::Lost)?;
            *seen = now.max(*seen);
        }
        host.downlink.push(location.rate, bytes)
    }

    fn arrive(&mut self, (from, to): Way, port: Port, bytes: usize) -> Result<(), Dropped> {
        // A cut also takes the packets that were waiting in a queue.
        if self.is_severed((from, to), port) {
            return Err(Dropped::Lost);
        }
        if from != to {
            self.hosts[to].received.count(port, bytes);
        }
        Ok(())
    }
}
