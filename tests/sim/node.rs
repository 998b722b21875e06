//! A simulated node: its persistent state and its running process.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvs_cluster::gossip::Gossip;
use kvs_cluster::quorum::Quorum;
use kvs_cluster::replication::{Replication, SyncRequest};
use kvs_cluster::site::{Hub, HubParts};
use kvs_core::model::member::PeerStatus;
use kvs_core::model::{CaHash, Key, Member, MemberState, NodeId, Version};
use kvs_core::proto::reconcile::SessionLimits;
use kvs_core::proto::seal::Keyring;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::site::Join;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_server::node::members;
use kvs_server::ops::{Consul, Handles, Ops};
use kvs_store::engine::Engine;
use kvs_store::identity::Identity;
use kvs_store::identity::OpenError;
use kvs_store::repair::repair;
use kvs_store::writer::{Moment, Writer};
use kvs_store::{Settings, Store};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::clock::SimClock;
use crate::disk::Disk;
use crate::mirror::Mirror;
use crate::network::{Network, Sockets};
use crate::topology::{GOSSIP_PORT, PEER_PORT, Topology};

/// Values of at least this size are stored as blobs.
pub const BLOB_THRESHOLD_BYTES: usize = 64;

/// How long an empty node looks for others.
pub const BOOTSTRAP_WAIT: Duration = Duration::from_secs(1);

/// Polling interval for a stalled writer.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// A machine, whose disk and clock outlive the process.
pub struct Node {
    pub slot: usize,
    pub name: String,
    pub disk: Arc<Disk>,
    pub clock: Arc<SimClock>,
    /// The current maximum commit latency.
    pub disk_ms_max: Arc<AtomicU64>,
    pub up: Option<Up>,
    /// Whether a process has ever used this disk.
    pub was_started: bool,
    pub power_losses: u64,
    /// The watching client, if the plan has one.
    pub mirror: Option<Mirror>,
}

/// A running process.
pub struct Up {
    pub store: Store,
    pub quorum: Quorum,
    pub identity: Identity,
    pub metrics: Arc<Metrics>,
    pub syncing: watch::Receiver<bool>,
    /// Describes what the node is waiting for.
    pub waits_for: watch::Receiver<String>,
    pub members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// The serving members that this node saw when its initial sync ended. Consumed by the auditor.
    pub full: Arc<Mutex<Option<BTreeSet<NodeId>>>>,
    pub peers: watch::Receiver<BTreeMap<NodeId, PeerStatus>>,
    /// Triggers a sync with all peers.
    pub sync: mpsc::Sender<SyncRequest>,
    /// Set to the planned downtime once the node has left.
    pub left: Arc<Mutex<Option<Duration>>>,
    /// Snapshots of the serving nodes from when this node began its initial sync.
    pub sources: Vec<Source>,
    pub clients: JoinSet<()>,
    /// Stops the clients.
    pub no_more: CancellationToken,
    /// Set between a commit and the matching Merkle tree update.
    between: Arc<AtomicBool>,
    writer: JoinHandle<()>,
    tasks: JoinSet<()>,
    /// Triggers a graceful shutdown.
    stop: CancellationToken,
}

/// The HTTP API of a process, without a socket.
#[derive(Clone)]
pub struct Api {
    pub router: axum::Router,
    /// Cancelled when the process stops or is killed.
    pub ended: CancellationToken,
}

/// A snapshot of a serving node and the identity of its process.
pub struct Source {
    pub id: NodeId,
    pub process: Arc<Metrics>,
    pub held: BTreeMap<Key, Version>,
}

impl Drop for Up {
    fn drop(&mut self) {
        self.writer.abort();
    }
}

/// State shared by all nodes in a simulation.
#[derive(Clone)]
pub struct Common {
    pub push_queue_max: usize,
    pub network: Network,
    pub config: Config,
    pub limits: SessionLimits,
    pub site_runs_max: usize,
    pub secret: Arc<Secret>,
    pub topology: Topology,
}

impl Up {
    /// Returns whether the writer has exited unexpectedly.
    pub fn has_ended(&self) -> bool {
        self.writer.is_finished()
    }

    /// Returns whether the initial sync is over.
    pub fn serves(&self) -> bool {
        !*self.syncing.borrow()
    }

    /// Whether the Merkle tree must agree with the records now.
    pub fn is_settled(&self) -> bool {
        !self.between.load(Ordering::Relaxed)
    }

    /// Returns this node's view of another member.
    pub fn sees(&self, id: NodeId) -> Option<MemberState> {
        let members = self.members.borrow();
        let at = members.binary_search_by_key(&id, |(member, _)| member.id).ok()?;
        Some(members[at].1)
    }

    /// Runs a task that ends with the process.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task);
    }

    /// Lets each client finish its request.
    pub async fn stop_clients(&mut self) {
        self.no_more.cancel();
        while self.clients.join_next().await.is_some() {}
    }

    /// Shuts down in the same order as a real node: clients, then gossip, then the store.
    pub async fn stop(mut self) {
        self.stop_clients().await;
        self.stop.cancel();
        while self.tasks.join_next().await.is_some() {}
    }
}

impl Node {
    pub fn new(slot: usize, clock: Arc<SimClock>, disk: Disk, disk_ms_max: u64) -> Self {
        let disk_ms_max = Arc::new(AtomicU64::new(disk_ms_max));
        let disk = Arc::new(disk);
        Self {
            slot,
            name: format!("n{slot}"),
            disk,
            clock,
            disk_ms_max,
            up: None,
            was_started: false,
            power_losses: 0,
            mirror: None,
        }
    }

    /// Opens the store and starts its writer. Returns `None` on a disk error.
    pub fn start_store(
        &mut self,
        common: &Common,
        join: Option<&Join>,
        metrics: &Arc<Metrics>,
        clock: &Clock,
        rng: &mut StdRng,
    ) -> Option<(Store, Arc<AtomicBool>, JoinHandle<()>)> {
        self.disk.reopen().ok()?;
        let failures = self.disk.failures();
        let opened = match self.open(common, join, metrics, clock) {
            Err(OpenError::Storage(why)) if why.is_damage() && self.disk.is_damaged() => {
                repair(self.disk.as_ref(), clock).expect("the disk can be repaired");
                self.open(common, join, metrics, clock)
            }
            opened => opened,
        };
        let (store, writer) = match opened {
            Ok(opened) => opened,
            Err(_) if self.disk.failures() != failures => return None,
            Err(error) => panic!("the store does not open what it wrote: {error}"),
        };
        self.was_started = true;
        let recomputed = store.recomputed_fingerprint().expect("the disk can be read");
        assert_eq!(store.fingerprint(), recomputed, "VIOLATION: the Merkle tree after a restart");
        let (between, writer) = self.spawn_writer(writer, common.network.clone(), rng);
        Some((store, between, writer))
    }

    /// Starts the process. Returns `false` on a disk error, which would also stop a real node.
    pub fn start(&mut self, common: &Common, rng: &mut StdRng) -> bool {
        let (metrics, clock) = (Metrics::new(), Clock::from_source(self.clock.clone()));
        let Some((store, between, writer)) = self.start_store(common, None, &metrics, &clock, rng)
        else {
            return false;
        };
        let identity = store.identity();
        let me = member(&self.name, common.topology.advertised_ip(self.slot), identity, &clock);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        let parts = Parts { slot: self.slot, store: &store, me, clock, metrics: metrics.clone() };
        let Views { quorum, syncing, waits_for, members, full, peers, sync } =
            parts.spawn(common, &stop, &mut tasks);
        if let Some(mirror) = self.mirror.clone() {
            tasks.spawn(store.maintenance().run_watch_dispatcher(stop.clone()));
            let (store, stop) = (store.clone(), stop.clone());
            tasks.spawn(async move {
                stop.run_until_cancelled(mirror.follow(store)).await;
            });
        }
        self.up = Some(Up {
            store,
            quorum,
            identity,
            metrics,
            syncing,
            waits_for,
            members,
            full,
            peers,
            sync,
            left: Arc::default(),
            sources: Vec::new(),
            clients: JoinSet::new(),
            no_more: CancellationToken::new(),
            between,
            writer,
            tasks,
            stop,
        });
        true
    }

    /// Gives the running process its HTTP API, and the timers of Consul's sessions.
    pub fn start_api(&mut self, common: &Common) -> Api {
        let up = self.up.as_mut().expect("it is up");
        let clock = Clock::from_source(self.clock.clone());
        let me = member(&self.name, common.topology.advertised_ip(self.slot), up.identity, &clock);
        let config = Arc::new(common.config.clone());
        let metrics = up.metrics.clone();
        let handles = Handles {
            syncing: up.syncing.clone(),
            ..Handles::standalone(up.store.clone(), up.quorum.clone(), config, metrics, clock, me)
        };
        if self.mirror.is_none() {
            up.spawn(up.store.maintenance().run_watch_dispatcher(up.stop.clone()));
        }
        let ended = up.stop.child_token();
        let ops = Ops::new(handles, ended.clone());
        let api = Api { router: kvs_server::http::router(ops.clone()), ended: ended.clone() };
        let on_kill = ended.clone().drop_guard();
        up.spawn(async move {
            ended.run_until_cancelled(Consul::new(&ops).tend_sessions()).await;
            drop(on_kill);
        });
        api
    }

    /// Makes the process that has just started a hub for sites.
    pub fn start_hub(&mut self, common: &Common) -> Hub {
        let up = self.up.as_mut().expect("it is up");
        let clock = Clock::from_source(self.clock.clone());
        let authorities = watch::Sender::new(vec![CaHash::default()]);
        let (hub, runner) = Hub::new(HubParts {
            store: up.store.clone(),
            me: member(&self.name, common.topology.advertised_ip(self.slot), up.identity, &clock),
            clock,
            metrics: up.metrics.clone(),
            settings: common.config.sync.clone(),
            members: up.members.clone(),
            peers: up.peers.clone(),
            syncing: up.syncing.clone(),
            sync: up.sync.clone(),
            authorities: authorities.subscribe(),
            forwarded: mpsc::channel(1).0,
        });
        let stop = up.stop.clone();
        up.spawn(async move {
            runner.run(stop).await;
            drop(authorities);
        });
        common.network.serve_sites(self.slot, Arc::new(hub.clone()));
        hub
    }

    fn open(
        &self,
        common: &Common,
        join: Option<&Join>,
        metrics: &Arc<Metrics>,
        clock: &Clock,
    ) -> Result<(Store, Writer), OpenError> {
        let settings = Settings {
            blob_threshold_bytes: BLOB_THRESHOLD_BYTES,
            clock_drift_max: common.config.sync.clock_drift_max,
            clock_min: kvs_runtime::clock::EARLIEST,
            tombstones_kept: common.config.storage.tombstones_kept,
            dead_bytes_max: common.config.storage.dead_bytes_max,
            name: self.name.clone(),
            feed_entries_max: common.push_queue_max,
            feed_bytes_max: 16 << 10,
            superseded_bytes_max: 64 << 20,
            free_bytes_min: 0,
            boot: (!self.disk.host.synced).then(|| self.power_losses.to_string()),
            recent_bytes_max: 8192,
            unsaved_records_max: 0,
            site: join.map(|join| join.id),
            site_runs_max: common.site_runs_max,
            merkle_key: join.map_or(common.secret.merkle_key(), Join::merkle_key),
            cluster: Some(common.secret.cluster_id()),
            history_depth: common.config.revision_history_depth,
            idempotency_bytes_max: common.config.limits.idempotency_bytes_max,
            audit: None,
            compared_bytes_max: common.config.limits.body_bytes_max,
        };
        self.disk.use_clock(clock);
        Store::open(self.disk.clone(), clock.clone(), metrics.clone(), &settings)
    }

    /// Runs the writer with simulated disk latency.
    fn spawn_writer(
        &self,
        writer: Writer,
        network: Network,
        rng: &mut StdRng,
    ) -> (Arc<AtomicBool>, JoinHandle<()>) {
        let between = Arc::new(AtomicBool::new(false));
        let (settling, ms_max, own) = (between.clone(), self.disk_ms_max.clone(), self.slot);
        let mut rng = StdRng::from_rng(rng);
        let hold = async move |moment| {
            settling.store(moment == Moment::AfterCommit, Ordering::Relaxed);
            if moment == Moment::Published {
                return;
            }
            let ms_max = ms_max.load(Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..=ms_max))).await;
            while network.is_paused(own) {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        };
        (between, tokio::spawn(writer.run(hold)))
    }
}

/// Builds the member description that the process advertises.
fn member(name: &str, ip: IpAddr, identity: Identity, clock: &Clock) -> Member {
    Member {
        id: identity.node,
        name: name.to_owned(),
        joined_at: identity.joined_at,
        started_at: clock.now(),
        gossip: SocketAddr::new(ip, GOSSIP_PORT),
        peer: SocketAddr::new(ip, PEER_PORT),
        http: SocketAddr::new(ip, 8080),
        software: "sim".to_owned(),
    }
}

/// The components that `node` wires together, minus sockets and HTTP.
struct Parts<'a> {
    slot: usize,
    store: &'a Store,
    me: Member,
    clock: Clock,
    metrics: Arc<Metrics>,
}

/// Channels to the running components.
struct Views {
    quorum: Quorum,
    /// Whether the node is waiting for its initial data.
    syncing: watch::Receiver<bool>,
    /// Describes what the node is waiting for.
    waits_for: watch::Receiver<String>,
    members: watch::Receiver<Vec<(Member, MemberState)>>,
    full: Arc<Mutex<Option<BTreeSet<NodeId>>>>,
    peers: watch::Receiver<BTreeMap<NodeId, PeerStatus>>,
    /// Triggers a sync with all peers.
    sync: mpsc::Sender<SyncRequest>,
}

impl Views {
    /// Records which members this node sees serving when its initial sync ends.
    async fn note_end(
        me: Member,
        mut waits: watch::Receiver<bool>,
        members: watch::Receiver<Vec<(Member, MemberState)>>,
        syncing: watch::Receiver<BTreeSet<NodeId>>,
        full: Arc<Mutex<Option<BTreeSet<NodeId>>>>,
    ) {
        let serving = || -> BTreeSet<_> {
            let (members, syncing) = (members.borrow(), syncing.borrow());
            let others = members.iter().filter(|(member, state)| {
                member.name != me.name && state.is_up() && !syncing.contains(&member.id)
            });
            others.map(|(member, _)| member.id).collect()
        };
        // A node may decide to serve alone, then discover peers while it is persisting that
        // decision.
        let alone = async {
            tokio::time::sleep(BOOTSTRAP_WAIT).await;
            while !serving().is_empty() {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        };
        tokio::select! {
            biased;
            () = alone => {}
            ended = waits.wait_for(|waits| !waits) => {
                *full.lock().expect("one thread") = ended.is_ok().then(serving);
            }
        }
    }
}

impl Parts<'_> {
    /// Starts gossip, the member table, replication and the quorum.
    fn spawn(self, common: &Common, stop: &CancellationToken, tasks: &mut JoinSet<()>) -> Views {
        let Self { slot, store, me, clock, metrics } = self;
        let Sockets { gossip: socket, dialer, incoming } = common.network.attach(slot, &me);
        let (connected, connected_seen) = watch::channel(BTreeMap::new());
        let (found_sender, found) = mpsc::channel(64);
        let (peers, peers_seen) = watch::channel(BTreeMap::new());
        let (syncing_sender, syncing) = watch::channel(!store.sessions().is_filled());
        let known = store.members().expect("the disk can be read");
        let (members_sender, members) = watch::channel(members::at_start(&me, &known));
        let (syncing_members_sender, syncing_members) = watch::channel(BTreeSet::new());
        let (known, to_store) = watch::channel(known);
        let (answers_sender, answers) = watch::channel(Vec::new());
        let gossip = Gossip {
            socket,
            me: me.clone(),
            keys: watch::channel(Arc::new(Keyring::first(&common.secret))).1,
            settings: common.config.gossip.clone(),
            connected: connected_seen,
            found: found_sender,
            retired: mpsc::channel(1).1,
            known,
            since: watch::Sender::default(),
            clock: clock.clone(),
            metrics: metrics.clone(),
            members: members_sender,
            syncing: syncing.clone(),
            syncing_members: syncing_members_sender,
            seeds: answers_sender,
        };
        let (sync, requests) = mpsc::channel(1);
        let (waits_for_sender, waits_for) = watch::channel(String::new());
        let (quorum, runner) =
            Quorum::new(store, &me, &common.config, &clock, &metrics, syncing.clone());
        tasks.spawn(runner.run(stop.clone()));
        let replication = Replication {
            store: store.clone(),
            quorum: quorum.clone(),
            dialer,
            incoming,
            found,
            connected,
            probe_period: common.config.gossip.probe_period,
            members: members.clone(),
            me: me.clone(),
            settings: common.config.sync.clone(),
            limits: common.limits,
            clock,
            metrics,
            peers,
            requests,
            seeds: answers,
            syncing: syncing_sender,
            syncing_members: syncing_members.clone(),
            waits_for: waits_for_sender,
            is_duplicate: CancellationToken::new(),
        };
        let is_duplicate = replication.is_duplicate.clone().cancelled_owned();
        let is_duplicate = stop.clone().run_until_cancelled_owned(is_duplicate);
        tasks.spawn(async {
            assert!(is_duplicate.await.is_none(), "VIOLATION: a restart was refused")
        });
        tasks.spawn(gossip.run(stop.clone()));
        tasks.spawn(store.maintenance().run_gc(stop.clone()));
        tasks.spawn(store.maintenance().run_tree_saver(stop.clone()));
        tasks.spawn(members::persist(store.clone(), to_store, stop.clone()));
        tasks.spawn(replication.run(stop.clone()));
        let full = Arc::default();
        let (waits, noted) = (syncing.clone(), Arc::clone(&full));
        tasks.spawn(Views::note_end(me, waits, members.clone(), syncing_members, noted));
        Views { quorum, syncing, waits_for, members, full, peers: peers_seen, sync }
    }
}
