//! A simulated machine, and the real [`node::Node`] that runs on it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use kvs_cluster::quorum::Quorum;
use kvs_core::model::{CaHash, Key, Member, MemberState, NodeId, SiteKey, Version};
use kvs_core::proto::reconcile::SessionLimits;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::site::Join;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_server::node::{self, MemberTransport, NodeError, NodeParts, StopReason, Tasks, Transport};
use kvs_server::ops::{Handles, Ops};
use kvs_store::engine::Engine;
use kvs_store::identity::{Identity, OpenError};
use kvs_store::repair::repair;
use kvs_store::writer::{Moment, Writer};
use kvs_store::{Settings, Store};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

use crate::clock::SimClock;
use crate::disk::Disk;
use crate::mirror::Mirror;
use crate::network::{Network, SimSiteDialer, Sockets};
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
    /// How long it stays away once it has left the cluster.
    pub absence: Duration,
}

/// How a machine is set up as a site.
#[derive(Clone)]
pub struct Install {
    pub join: Join,
    pub is_metered: bool,
}

/// A running process.
pub struct Up {
    /// Dropped first, so that a killed process tells nobody.
    _on_kill: DropGuard,
    pub store: Store,
    pub quorum: Quorum,
    pub identity: Identity,
    /// The serving members that this node saw when its initial sync ended. Consumed by the auditor.
    pub full: Arc<Mutex<Option<BTreeSet<NodeId>>>>,
    /// Snapshots of the serving nodes from when this node began its initial sync.
    pub sources: Vec<Source>,
    pub clients: JoinSet<()>,
    /// Stops the clients.
    pub no_more: CancellationToken,
    ops: Arc<Ops>,
    /// Set between a commit and the matching Merkle tree update.
    between: Arc<AtomicBool>,
    writer: AbortOnDropHandle<()>,
    process: AbortOnDropHandle<()>,
    /// Set once the process has ended by itself.
    exit: Arc<OnceLock<Result<StopReason, NodeError>>>,
    tasks: JoinSet<()>,
    /// Triggers a graceful shutdown.
    stop: CancellationToken,
    killed: CancellationToken,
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

impl Deref for Up {
    type Target = Handles;

    fn deref(&self) -> &Handles {
        self.ops.handles()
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
    /// What every member has in its `gossip.key_file`.
    pub secret: watch::Sender<Secret>,
    pub authorities: watch::Sender<Vec<CaHash>>,
    pub topology: Topology,
}

impl Up {
    /// Returns whether the writer has exited unexpectedly.
    pub fn has_ended(&self) -> bool {
        self.writer.is_finished()
    }

    /// Returns why the process has ended by itself, if it has.
    pub fn exit(&self) -> Option<&Result<StopReason, NodeError>> {
        self.exit.get()
    }

    pub fn api(&self) -> Api {
        Api { router: kvs_server::http::router(self.ops.clone()), ended: self.killed.clone() }
    }

    /// Returns whether the initial sync, or the wait after a restart, is over.
    pub fn serves(&self) -> bool {
        !*self.syncing.borrow() && !*self.catching_up.borrow()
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

    /// Stops the clients, and does what SIGTERM does.
    pub async fn stop(mut self) {
        self.stop_clients().await;
        self.stop.cancel();
        self.process.await.expect("it has not panicked");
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
            absence: Duration::ZERO,
        }
    }

    /// Starts the process of a member. Returns `false` if that fails, as a real one would.
    pub fn start(&mut self, common: &Common, rng: &mut StdRng) -> bool {
        self.up = self.launch(common, None, rng);
        self.up.is_some()
    }

    /// Starts the process of a member or of a `site`.
    pub fn launch(
        &mut self,
        common: &Common,
        site: Option<&Install>,
        rng: &mut StdRng,
    ) -> Option<Up> {
        let mut config = common.config.clone();
        config.node.name.clone_from(&self.name);
        config.clustering_enabled = site.is_none();
        config.sync.metered = site.is_some_and(|site| site.is_metered);
        let (metrics, clock) = (Metrics::new(), Clock::from_source(self.clock.clone()));
        self.disk.host.journal.watch(self.slot, metrics.clone());
        let join = site.map(|site| &site.join);
        let (store, writer) = self.open(&self.settings(common, &config, join), &metrics, &clock)?;
        let (between, writer) = self.spawn_writer(writer, common.network.clone(), rng);
        let identity = store.identity();
        let me = member(&self.name, common.topology.advertised_ip(self.slot), identity, &clock);
        let killed = CancellationToken::new();
        let parts = NodeParts {
            transport: self.transport(common, &me, join, &killed),
            config: Arc::new(config),
            clock,
            metrics,
            store: store.clone(),
            me,
            keys: None,
            certificates: Vec::new(),
            was_serving: false,
        };
        let mut node = node::Node::start(parts, Tasks::default());
        let (ops, quorum) = (node.ops.clone(), node.quorum.clone());
        if let Some(hub) = &ops.handles().hub {
            common.network.serve_sites(self.slot, Arc::new(hub.clone()));
        }
        let (stop, exit) = (CancellationToken::new(), Arc::new(OnceLock::new()));
        let (signal, outcome) = (stop.clone(), exit.clone());
        let process = tokio::spawn(async move {
            let ended = signal.run_until_cancelled(node.ended()).await;
            node.shut_down().await;
            ended.map(|ended| outcome.set(ended));
        });
        let (mut tasks, full) = (JoinSet::new(), Arc::default());
        tasks.spawn(note_end_of_sync(ops.clone(), Arc::clone(&full)));
        if let Some(mirror) = self.mirror.clone() {
            tasks.spawn(mirror.follow(store.clone()));
        }
        Some(Up {
            _on_kill: killed.clone().drop_guard(),
            store,
            quorum,
            identity,
            full,
            sources: Vec::new(),
            clients: JoinSet::new(),
            no_more: CancellationToken::new(),
            ops,
            between,
            writer,
            process: AbortOnDropHandle::new(process),
            exit,
            tasks,
            stop,
            killed,
        })
    }

    fn transport(
        &self,
        common: &Common,
        me: &Member,
        join: Option<&Join>,
        killed: &CancellationToken,
    ) -> Transport {
        if let Some(join) = join {
            let (network, key) = (common.network.clone(), SiteKey(join.secret));
            let dialer = SimSiteDialer { network, slot: self.slot, key, ended: killed.clone() };
            return Transport::Site(join.clone(), Arc::new(dialer));
        }
        let Sockets { gossip, dialer, incoming } = common.network.attach(self.slot, me);
        let file = common.secret.subscribe();
        Transport::Member(Box::new(MemberTransport {
            secret: common.secret.borrow().clone(),
            gossip,
            dialer,
            incoming,
            connected: watch::Sender::default(),
            authorities: common.authorities.subscribe(),
            secret_file: Arc::new(move || Ok(file.borrow().clone())),
            endpoint: None,
            limits: common.limits,
        }))
    }

    /// Small limits let small data sets reach the rare paths.
    fn settings(&self, common: &Common, config: &Config, join: Option<&Join>) -> Settings {
        let secret = common.secret.borrow();
        Settings {
            blob_threshold_bytes: BLOB_THRESHOLD_BYTES,
            feed_entries_max: common.push_queue_max,
            feed_bytes_max: 16 << 10,
            boot: (!self.disk.host.synced).then(|| self.power_losses.to_string()),
            recent_bytes_max: 8192,
            unsaved_records_max: 0,
            site_runs_max: common.site_runs_max,
            ..node::store_settings(config, join.is_none().then_some(&secret), join)
        }
    }

    fn open(
        &mut self,
        settings: &Settings,
        metrics: &Arc<Metrics>,
        clock: &Clock,
    ) -> Option<(Store, Writer)> {
        self.disk.reopen().ok()?;
        self.disk.use_clock(clock);
        let failures = self.disk.failures();
        let open = || Store::open(self.disk.clone(), clock.clone(), metrics.clone(), settings);
        let opened = match open() {
            Err(OpenError::Storage(why)) if why.is_damage() && self.disk.is_damaged() => {
                repair(self.disk.as_ref(), clock).expect("the disk can be repaired");
                open()
            }
            opened => opened,
        };
        let (store, writer) = match opened {
            Ok(opened) => opened,
            Err(_) if self.disk.failures() != failures => return None,
            Err(OpenError::Duplicate(_)) => return None,
            Err(error) => panic!("the store does not open what it wrote: {error}"),
        };
        self.was_started = true;
        let recomputed = store.recomputed_fingerprint().expect("the disk can be read");
        assert_eq!(store.fingerprint(), recomputed, "VIOLATION: the Merkle tree after a restart");
        Some((store, writer))
    }

    /// Runs the writer with simulated disk latency.
    fn spawn_writer(
        &self,
        writer: Writer,
        network: Network,
        rng: &mut StdRng,
    ) -> (Arc<AtomicBool>, AbortOnDropHandle<()>) {
        let between = Arc::new(AtomicBool::new(false));
        let (settling, ms_max, own) = (between.clone(), self.disk_ms_max.clone(), self.slot);
        let mut rng = StdRng::from_rng(rng);
        let (disk, mut commits) = (self.disk.clone(), self.disk.commits());
        let hold = async move |moment| {
            settling.store(moment == Moment::AfterCommit, Ordering::Relaxed);
            if moment == Moment::Published {
                return;
            }
            let ms_max = ms_max.load(Ordering::Relaxed);
            let mut pause = Duration::from_millis(rng.random_range(0..=ms_max));
            if std::mem::replace(&mut commits, disk.commits()) != commits {
                pause += disk.sync_time();
            }
            tokio::time::sleep(pause).await;
            while network.is_paused(own) {
                tokio::time::sleep(LOOK_AGAIN).await;
            }
        };
        (between, AbortOnDropHandle::new(tokio::spawn(writer.run(hold))))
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

/// Records which members this node sees serving when its initial sync ends.
async fn note_end_of_sync(ops: Arc<Ops>, full: Arc<Mutex<Option<BTreeSet<NodeId>>>>) {
    let Handles { me, members, syncing, syncing_members, .. } = ops.handles();
    let serving = || -> BTreeSet<_> {
        let (members, syncing) = (members.borrow(), syncing_members.borrow());
        let others = members.iter().filter(|(member, state)| {
            member.name != me.name && state.is_up() && !syncing.contains(&member.id)
        });
        others.map(|(member, _)| member.id).collect()
    };
    // A node may decide to serve alone, then discover peers while it is persisting that decision.
    let alone = async {
        tokio::time::sleep(BOOTSTRAP_WAIT).await;
        while !serving().is_empty() {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    };
    let mut syncing = syncing.clone();
    tokio::select! {
        biased;
        () = alone => {}
        ended = syncing.wait_for(|syncing| !syncing) => {
            *full.lock().expect("one thread") = ended.is_ok().then(serving);
        }
    }
}
