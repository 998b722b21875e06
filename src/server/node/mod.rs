//! Assembles a node: opens the store and sockets, connects the parts with bounded channels, and
//! owns their tasks.
//!
//! The whole node shuts down when it receives a signal or when any part exits. If a repair gives it a
//! new id, or one of its host names resolves late, it shuts down and starts again in the same process.

mod gossip_keys;
pub mod members;
mod process;
mod tasks;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::FutureExt;
use rustix::process::{getegid, geteuid};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::http::{self, Https};
use crate::ops::{Consul, Handles, Ops, PublicKeys};
use gossip_keys::KeyRotation;
pub use gossip_keys::read_secret;
use kvs_cluster::gossip::{Gossip, GossipSocket};
use kvs_cluster::peer::{Bound, Endpoint, SiteDialer};
use kvs_cluster::quorum::Quorum;
use kvs_cluster::replication::{Replication, SyncRequest};
use kvs_cluster::site::{Forwarded, Hub, HubParts, Site, SiteParts};
use kvs_core::model::{Member, MemberState, Timestamp};
use kvs_core::proto::reconcile::SessionLimits;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::site::Join;
use kvs_runtime::clock::{Clock, EARLIEST};
use kvs_runtime::config::{Config, Durability, listen_advice};
use kvs_runtime::net;
use kvs_runtime::telemetry::Metrics;
use kvs_store::audit::AuditSettings;
use kvs_store::backup::refuse_backup;
use kvs_store::identity::OpenError;
use kvs_store::repair::{check_commits, heal};
use kvs_store::rocks::{Rocks, RocksSettings, database_dir};
use kvs_store::writer::Writer;
use kvs_store::{Pinned, Store};
use process::Signals;

/// The capacity of the queues of accepted connections and of members to dial.
const INCOMING_MAX: usize = 64;
/// The capacity of the queue of sync requests.
const SYNC_REQUESTS_MAX: usize = 16;
/// The capacity of the queue of requests that sites have forwarded.
const FORWARDED_MAX: usize = 1024;
/// The write buffers shrink with `storage.cache_bytes`, since they eventually fill up on any node.
/// Larger ones would slow down the restart after a crash.
const BUFFER_BYTES_MIN: usize = 3 << 20;
const BUFFER_BYTES_MAX: usize = 48 << 20;
/// After a shutdown, the peer socket stays open until its last connection has drained.
const REBIND_TRIES: usize = 300;
const REBIND_PAUSE: Duration = Duration::from_millis(100);
/// How often to look up a host name that has not resolved yet.
const RESOLVE_PAUSE: Duration = Duration::from_secs(2);
/// The names of parts in [`NodeError::Ended`].
const WRITER: &str = "the writer";
const GOSSIP: &str = "gossip";

/// An error that prevented startup or stopped a running node.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// Startup failed. The message names the setting or file at fault.
    #[error("{0}")]
    Start(String),
    /// The operating system denied a resource, such as a socket or a signal handler.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
    /// A process with this name is in the cluster already.
    #[error(
        "another {0} is already running in this cluster; give this node its own node.name and \
         certificate, or stop the other one. To try out a copy or a backup, start it with \
         clustering_enabled = false"
    )]
    Duplicate(String),
    /// The named part exited unexpectedly. This is a bug.
    #[error("{0} ended unexpectedly; this is a bug, please report it with the log")]
    Ended(&'static str),
}

impl NodeError {
    /// Returns the process exit code: 2 for a startup failure, 1 for a failure at runtime.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Ended(_) => 1,
            Self::Start(_) | Self::System(_) | Self::Duplicate(_) => 2,
        }
    }
}

/// Runs a node until it receives SIGTERM or SIGINT, leaves the cluster, or fails. With `join`, it is
/// a site, and clustering must be off in `config`.
///
/// After a failure or a second signal, the database may still be open when this returns. Shutting
/// down the runtime then closes it.
///
/// # Errors
/// Fails if the node cannot start or one of its parts exits unexpectedly.
pub async fn run(mut config: Config, join: Option<Join>) -> Result<(), NodeError> {
    let data_files_max = process::share_descriptors(&mut config.limits)?;
    let mut signals = Signals::new()?;
    let clock = Clock::system();
    let mut sockets = bind_cluster(&config, &clock)?;
    let mut listeners = Listeners::bind(&config)?;
    // The node must come back at the same addresses, even if the system has chosen the ports.
    let mut again = config.clone();
    if let Some(sockets) = &sockets {
        again.gossip.listen = sockets.gossip.local_addr();
        again.peer.listen = sockets.peer.local_addr();
    }
    let has_announced = Arc::default();
    loop {
        let serving = serve(
            config,
            join.as_ref(),
            data_files_max,
            listeners,
            sockets,
            &mut signals,
            &has_announced,
        );
        listeners = match serving.await? {
            End::Stop => return Ok(()),
            End::Restart(listeners) => listeners,
            End::Resolved(resolved) => {
                again = *resolved;
                Listeners::bind(&again)?
            }
        };
        config = again.clone();
        sockets = rebind_cluster(&config, &clock).await?;
    }
}

/// What follows a shutdown.
enum End {
    Stop,
    /// The listeners stay open, so that clients wait instead of being refused.
    Restart(Listeners),
    /// The node starts again with these addresses.
    Resolved(Box<Config>),
}

/// Waits until a host name resolves that did not at startup.
async fn resolved(config: &Arc<Config>) -> Config {
    while !config.unresolved.is_empty() {
        tokio::time::sleep(RESOLVE_PAUSE).await;
        let config = Arc::clone(config);
        let Ok(Some(next)) = tokio::task::spawn_blocking(move || config.resolve_again()).await
        else {
            continue;
        };
        let Some(fault) = next.faults().pop() else { return next };
        tracing::error!("the host names resolve now, but cannot be used: {fault}");
        break;
    }
    std::future::pending().await
}

/// Where clients connect.
struct Listeners {
    tcp: std::net::TcpListener,
    unix: Option<std::os::unix::net::UnixListener>,
}

impl Listeners {
    fn bind(config: &Config) -> Result<Self, NodeError> {
        let bind_unix = |path: &Path| {
            net::bind_unix(path).map_err(|error| {
                NodeError::Start(format!(
                    "--socket (KVS_SOCKET): cannot listen on {}: {error}; choose a short path that \
                     nothing else uses, in a directory that this user may write to",
                    path.display()
                ))
            })
        };
        // If another user has taken the port, the socket's file keeps root's commands away from it.
        let unix = config.http.socket.as_deref().map(bind_unix).transpose()?;
        let tcp = net::bind_tcp("http.listen", config.http.listen)
            .map_err(|error| cannot_listen("http.listen", config.http.listen, &error))?;
        Ok(Self { tcp, unix })
    }

    /// Returns a second handle to each, for the runtime.
    fn register(&self) -> std::io::Result<(TcpListener, Option<UnixListener>)> {
        let unix = self.unix.as_ref().map(|unix| UnixListener::from_std(unix.try_clone()?));
        Ok((TcpListener::from_std(self.tcp.try_clone()?)?, unix.transpose()?))
    }
}

/// Runs a node under one id.
async fn serve(
    config: Config,
    join: Option<&Join>,
    data_files_max: u32,
    spare: Listeners,
    sockets: Option<ClusterSockets>,
    signals: &mut Signals,
    has_announced: &Arc<AtomicBool>,
) -> Result<End, NodeError> {
    let config = &Arc::new(config);
    let clock = Clock::system();
    let metrics = Metrics::new();
    let https = Https::open(config, &clock)
        .map_err(|error| NodeError::Start(format!("http.tls: {error}")))?;
    let data_dir = pin_data_dir(&config.node.data_dir)?;
    let (store, writer) =
        open_store(config, data_dir, data_files_max, &clock, &metrics, sockets.as_ref(), join)?;
    let id_changed = store.id_changed();
    let (listener, socket) = spare.register()?;
    let http_address = listener.local_addr()?;
    let bound = sockets.as_ref().map(|it| (it.gossip.local_addr(), it.peer.local_addr()));
    let me = describe(config, &store, clock.now(), http_address, bound);
    // Unlike a thread of its own, a blocking task is awaited when the runtime shuts down.
    let mut writer = tokio::task::spawn_blocking(|| writer.run_blocking());
    let mut parts = store_parts(config, &store);
    let mut certificates = Vec::from_iter(sockets.as_ref().and_then(|s| s.peer.certificates()));
    let https = https.map(|(https, renewal)| {
        certificates.push(renewal.view());
        start(&mut parts, "the HTTPS certificate watcher", |stop| {
            https.clone().run_cert_reload(renewal, metrics.clone(), stop)
        });
        https
    });
    let (reload, certificates): (Vec<_>, _) =
        certificates.into_iter().map(|view| (view.reload, view.life)).unzip();

    // This sender keeps the channel open for the other parts after gossip, which stops first.
    let members = watch::Sender::new(vec![(me.clone(), MemberState::Alive)]);
    let (sync, requests) = mpsc::channel(SYNC_REQUESTS_MAX);
    let (depart, mut departure) = mpsc::channel(1);
    let has_sources = !config.gossip.seeds.is_empty() || store.sessions().must_sync();
    let syncing =
        watch::Sender::new(sockets.is_some() && has_sources && !store.sessions().is_filled());
    let (quorum, runner) = Quorum::new(&store, &me, config, &clock, &metrics, syncing.subscribe());
    if join.is_none() {
        start(&mut parts, "the quorum", |stop| runner.run(stop));
    } else {
        // Its handle would keep a site's store open at shutdown.
        drop(runner);
    }
    // This describes a standalone node until `start_cluster` or `start_site` connects the rest.
    let mut state = Handles {
        cluster_id: sockets.as_ref().map(|sockets| sockets.secret.cluster_id()),
        members: members.subscribe(),
        sync,
        certificates,
        keys: watch_token_keys(config, &mut parts)?,
        ..Handles::standalone(
            store.clone(),
            quorum.clone(),
            config.clone(),
            metrics,
            clock,
            me.clone(),
        )
    };
    let (forward, forwarded) = mpsc::channel(FORWARDED_MAX);
    if let Some(sockets) = sockets {
        let channels = ClusterChannels { members: members.clone(), syncing, requests, depart };
        let endpoint = start_cluster(&mut state, &store, &quorum, sockets, channels, &mut parts)?;
        start_hub(&mut state, &store, &endpoint, forward, &mut parts);
    } else if let Some(join) = join {
        start_site(&mut state, &store, join, &mut parts)?;
    } else {
        tokio::spawn(sync_without_peers(requests));
    }
    start(&mut parts, "the backups", |stop| tasks::back_up(&state, store, stop));
    // It would keep the store open at shutdown.
    drop(quorum);
    let hub = state.hub.clone();
    let syncing = state.syncing.clone();
    let waits_for = state.waits_for.clone();
    let stop_waiting = CancellationToken::new();
    let ops = Ops::new(state, stop_waiting.clone());
    start(&mut parts, "the HTTP server", |stop| {
        serve_http(ops, listener, socket, https, forwarded, stop)
    });
    start(&mut parts, "the systemd notifier", |stop| {
        process::report_status(syncing.clone(), waits_for, stop)
    });
    let addresses = process::listening(config, &me, http_address, bound);
    start(&mut parts, "the ready line", |stop| {
        process::announce(addresses, syncing, has_announced.clone(), stop)
    });
    let ended = tokio::select! {
        biased;
        () = signals.stop(&reload) => Ok(End::Stop),
        Some(departure) = departure.recv() => departure.map(|()| End::Stop),
        // On any other end, this closes the spare, so that new connections are refused at once.
        spare = id_changed.map(|()| spare) => Ok(End::Restart(spare)),
        next = resolved(config) => Ok(End::Resolved(Box::new(next))),
        _ = &mut writer => Err(NodeError::Ended(WRITER)),
        name = first_ended(&mut parts) => Err(NodeError::Ended(name)),
    };
    match ended {
        Ok(End::Restart(_)) => tracing::info!("restarting with the repaired database"),
        Ok(End::Resolved(_)) => tracing::info!("restarting, because the host names resolve now"),
        _ => tracing::info!("stopping; a second signal stops immediately"),
    }
    // Blocking requests end first, because a site only leaves once it has all its responses.
    stop_waiting.cancel();
    tokio::select! {
        biased;
        () = signals.stop(&reload) => ended.and(Ok(End::Stop)),
        stopped = shut_down(hub, parts, writer, ended.is_ok()) => stopped.and(ended),
    }
}

/// Serves clients, and the requests that sites forward.
async fn serve_http(
    ops: Arc<Ops>,
    listener: TcpListener,
    socket: Option<UnixListener>,
    https: Option<Https>,
    forwarded: mpsc::Receiver<Forwarded>,
    stop: CancellationToken,
) {
    let sites = http::serve_sites(forwarded, Arc::clone(&ops), stop.clone());
    let clients = http::serve(listener, socket, Arc::clone(&ops), https, stop);
    tokio::select! {
        biased;
        _ = futures_util::future::join(clients, sites) => {}
        never = Consul::new(&ops).tend_sessions() => match never {},
    }
}

fn pin_data_dir(dir: &Path) -> Result<Pinned, NodeError> {
    refuse_backup(dir).map_err(|error| NodeError::Start(format!("node.data_dir {error}")))?;
    std::fs::create_dir_all(dir)
        .map_err(|error| bad_data_dir(dir, &format!("cannot create the directory: {error}")))?;
    Pinned::open(dir).map_err(|error| bad_data_dir(dir, &error.to_string()))
}

fn bad_data_dir(dir: &Path, why: &str) -> NodeError {
    let dir = dir.display();
    // RocksDB's errors have no kind for this.
    let advice = if why.contains("Permission denied") {
        let user = geteuid().as_raw();
        let group = getegid().as_raw();
        format!("; give it to the user that runs kvs with `sudo chown -R {user}:{group} {dir}`")
    } else {
        String::new()
    };
    NodeError::Start(format!("node.data_dir {dir}: {why}{advice}"))
}

fn open_store(
    config: &Config,
    data_dir: Pinned,
    data_files_max: u32,
    clock: &Clock,
    metrics: &Arc<Metrics>,
    sockets: Option<&ClusterSockets>,
    join: Option<&Join>,
) -> Result<(Store, Writer), NodeError> {
    let cluster = sockets.map(|it| it.secret.cluster_id()).or(join.map(|join| join.cluster));
    let merkle_key = sockets.map(|it| it.secret.merkle_key()).or(join.map(Join::merkle_key));
    let dir = &config.node.data_dir;
    let failed = |why: String| bad_data_dir(dir, &why);
    let sync = config.storage.durability == Durability::Sync;
    // Records get most of the budget. Even with its block cached, a lookup in RocksDB costs several
    // times as much.
    let cache_bytes = config.storage.cache_bytes / 4;
    let recent_bytes_max = config.storage.cache_bytes - cache_bytes;
    let buffer_bytes = recent_bytes_max.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    let rocks = RocksSettings { cache_bytes, buffer_bytes, data_files_max, sync };
    let database = database_dir(dir).map_err(|error| failed(error.to_string()))?;
    let audit = AuditSettings { data_dir, bytes_max: config.audit.bytes_max };
    let open = || -> Result<_, OpenError> {
        let engine = Rocks::open_checked(&database, rocks, check_commits)?;
        let settings = kvs_store::Settings {
            clock_drift_max: config.sync.clock_drift_max,
            clock_min: EARLIEST,
            name: config.node.name.clone(),
            tombstones_kept: config.storage.tombstones_kept,
            dead_bytes_max: config.storage.dead_bytes_max,
            feed_bytes_max: config.storage.feed_bytes_max as u64,
            superseded_bytes_max: config.storage.superseded_bytes_max as u64,
            free_bytes_min: config.storage.free_bytes_min,
            boot: if sync { None } else { Some(process::boot_id(clock)) },
            recent_bytes_max,
            // A standalone node never compares Merkle trees, so any key will do.
            merkle_key: merkle_key.unwrap_or_default(),
            cluster,
            site: join.map(|join| join.id),
            history_depth: config.history_depth(),
            idempotency_bytes_max: config.limits.idempotency_bytes_max,
            audit: config.audit.enabled.then(|| audit.clone()),
            compared_bytes_max: config.limits.body_bytes_max,
            ..kvs_store::Settings::default()
        };
        Store::open(Arc::new(engine), clock.clone(), metrics.clone(), &settings)
    };
    let opened = match open() {
        Err(OpenError::Storage(why)) if why.is_damage() => {
            // A standalone node is likely to refuse to start, and says why in a single line.
            if cluster.is_some() {
                tracing::error!(%why, "found damage; repairing the database");
            }
            let healed = Rocks::open_damaged(&database, rocks)
                .and_then(|engine| heal(&engine, clock, cluster.is_some()));
            match healed {
                Ok(_) => open(),
                Err(error) if error.is_damage() => {
                    return Err(failed(format!(
                        "{why}; run `kvs repair --data-dir {}` to keep what can be read, or \
                         restore a backup",
                        dir.display()
                    )));
                }
                Err(error) => return Err(failed(format!("{why}; cannot repair it: {error}"))),
            }
        }
        opened => opened,
    };
    let opened = opened.map_err(|error| failed(error.to_string()))?;
    process::warn_if_open(dir, "all of this node's data, including deleted values");
    Ok(opened)
}

/// Builds this node's member entry. Advertised addresses default to the `bound` gossip and peer
/// addresses.
fn describe(
    config: &Config,
    store: &Store,
    started_at: Timestamp,
    http: SocketAddr,
    bound: Option<(SocketAddr, SocketAddr)>,
) -> Member {
    let (gossip, peer) = match bound {
        Some((gossip, peer)) => (config.gossip.advertise.unwrap_or(gossip), peer),
        None => (config.gossip.listen, config.peer.listen),
    };
    let peer = config.peer.advertise.unwrap_or(peer);
    let http_ip = if http.ip().is_unspecified() { gossip.ip() } else { http.ip() };
    Member {
        id: store.identity().node,
        name: config.node.name.clone(),
        joined_at: store.identity().joined_at,
        started_at,
        gossip,
        peer,
        http: SocketAddr::new(http_ip, http.port()),
        software: crate::VERSION.to_owned(),
    }
}

/// Starts the store's background tasks.
fn store_parts(config: &Arc<Config>, store: &Store) -> Vec<RunningPart> {
    let mut parts = Vec::new();
    start(&mut parts, "the audit log", |stop| store.maintenance().run_audit_log(stop));
    start(&mut parts, "the sweep", |stop| store.maintenance().run_gc(stop));
    start(&mut parts, "the Merkle tree saver", |stop| store.maintenance().run_tree_saver(stop));
    start(&mut parts, "the conflict log", |stop| store.maintenance().log_lost_writes(stop));
    start(&mut parts, "the watchers", |stop| store.maintenance().run_watch_dispatcher(stop));
    start(&mut parts, "the space reclaimer", |stop| store.maintenance().run_reclaimer(stop));
    start(&mut parts, "the scrub", |stop| store.maintenance().run_scrubber(stop));
    start(&mut parts, "the disk monitor", |stop| store.maintenance().watch_disk(stop));
    start(&mut parts, "the revocation cleanup", |stop| {
        tasks::forget_revocations(config.clone(), store.clone(), stop)
    });
    parts
}

/// Loads the public keys that verify tokens, and reloads them when their directory changes.
fn watch_token_keys(
    config: &Config,
    parts: &mut Vec<RunningPart>,
) -> Result<Option<watch::Receiver<Arc<PublicKeys>>>, NodeError> {
    let Some(dir) = config.auth.keys_dir.clone() else { return Ok(None) };
    let failed = |error| NodeError::Start(format!("auth.keys_dir: {error}"));
    let (sender, keys) = watch::channel(Arc::new(PublicKeys::read(&dir).map_err(failed)?));
    start(parts, "the token key watcher", |stop| PublicKeys::run_reload(dir, sender, stop));
    Ok(Some(keys))
}

async fn sync_without_peers(mut requests: mpsc::Receiver<SyncRequest>) {
    while let Some(request) = requests.recv().await {
        let _ = request.send(Vec::new());
    }
}

/// The cluster's ends of the channels that every node has.
struct ClusterChannels {
    members: watch::Sender<Vec<(Member, MemberState)>>,
    syncing: watch::Sender<bool>,
    requests: mpsc::Receiver<SyncRequest>,
    depart: mpsc::Sender<Result<(), NodeError>>,
}

/// Starts gossip, the peer endpoint and replication, and subscribes `state` to their outputs.
fn start_cluster(
    state: &mut Handles,
    store: &Store,
    quorum: &Quorum,
    sockets: ClusterSockets,
    ClusterChannels { members, syncing, requests, depart }: ClusterChannels,
    parts: &mut Vec<RunningPart>,
) -> Result<Arc<Endpoint>, NodeError> {
    let Handles { config, clock, metrics, me, .. } = &*state;
    let (known_sender, known) = watch::channel(members::known(store));
    members.send_replace(members::at_start(me, &known.borrow()));
    let connected = watch::Sender::default();
    let keys = KeyRotation::new(state, store, &sockets.secret, connected.subscribe());
    let (found_sender, found) = mpsc::channel(INCOMING_MAX);
    let (retire, retired) = mpsc::channel(INCOMING_MAX);
    let gossip = Gossip {
        retired,
        connected: connected.subscribe(),
        found: found_sender,
        socket: Box::new(sockets.gossip),
        me: me.clone(),
        keys: keys.shown(),
        settings: config.gossip.clone(),
        known: known_sender,
        clock: clock.clone(),
        metrics: metrics.clone(),
        members,
        since: watch::Sender::default(),
        syncing: syncing.subscribe(),
        syncing_members: watch::Sender::default(),
        seeds: watch::Sender::default(),
    };
    let (accepted, incoming) = mpsc::channel(INCOMING_MAX);
    let endpoint = Endpoint::new(
        sockets.peer,
        me.clone(),
        sockets.secret.peer_key(),
        clock.clone(),
        metrics.clone(),
        accepted,
        connected.subscribe(),
    );
    let endpoint = Arc::new(endpoint.map_err(NodeError::Start)?);
    let replication = Replication {
        store: store.clone(),
        quorum: quorum.clone(),
        dialer: endpoint.clone(),
        incoming,
        found,
        connected,
        probe_period: config.gossip.probe_period,
        members: state.members.clone(),
        me: me.clone(),
        settings: config.sync.clone(),
        limits: SessionLimits::STANDARD,
        clock: clock.clone(),
        metrics: metrics.clone(),
        peers: watch::Sender::default(),
        requests,
        seeds: gossip.seeds.subscribe(),
        syncing,
        syncing_members: gossip.syncing_members.subscribe(),
        waits_for: watch::Sender::default(),
        is_duplicate: CancellationToken::new(),
    };
    start(parts, "the watch for duplicates", |stop| {
        let found = replication.is_duplicate.clone();
        tasks::yield_name(store.clone(), me.name.clone(), found, depart.clone(), stop)
    });

    let (leave, leave_requests) = mpsc::channel(1);
    state.leave = leave;
    state.retire = retire;
    state.peers = replication.peers.subscribe();
    state.syncing = replication.syncing.subscribe();
    state.waits_for = replication.waits_for.subscribe();
    state.since = gossip.since.subscribe();
    state.seeds = gossip.seeds.subscribe();
    state.gossip_key = keys.news();

    start(parts, GOSSIP, |stop| gossip.run(stop));
    start(parts, "gossip key rotation", |stop| keys.run(stop));
    let running = endpoint.clone();
    start(parts, "the peer endpoint", |stop| async move { running.run(stop).await });
    start(parts, "replication", |stop| replication.run(stop));
    start(parts, "the member table", |stop| members::persist(store.clone(), known, stop));
    start(parts, "the leave handler", |stop| {
        tasks::serve_leave(state, store.clone(), quorum.clone(), leave_requests, depart, stop)
    });
    start(parts, "the membership log", |stop| members::log_changes(state, store.clone(), stop));
    Ok(endpoint)
}

/// Lets sites connect to this member.
fn start_hub(
    state: &mut Handles,
    store: &Store,
    endpoint: &Arc<Endpoint>,
    forwarded: mpsc::Sender<Forwarded>,
    parts: &mut Vec<RunningPart>,
) {
    let (hub, runner) = Hub::new(HubParts {
        store: store.clone(),
        me: state.me.clone(),
        clock: state.clock.clone(),
        metrics: state.metrics.clone(),
        settings: state.config.sync.clone(),
        members: state.members.clone(),
        peers: state.peers.clone(),
        syncing: state.syncing.clone(),
        sync: state.sync.clone(),
        authorities: endpoint.authorities(),
        forwarded,
    });
    endpoint.serve_sites(Arc::new(hub.clone()));
    state.hub = Some(hub);
    state.site_listener = Some(endpoint.site_listener());
    start(parts, "the hub", |stop| runner.run(stop));
}

/// Starts to dial this site's hubs.
fn start_site(
    state: &mut Handles,
    store: &Store,
    join: &Join,
    parts: &mut Vec<RunningPart>,
) -> Result<(), NodeError> {
    let Handles { config, clock, metrics, me, .. } = &*state;
    let dialer = SiteDialer::new(join.secret, config.sync.metered, clock.clone(), metrics.clone());
    let site = SiteParts {
        store: store.clone(),
        join: join.clone(),
        dialer: Arc::new(dialer.map_err(NodeError::Start)?),
        clock: clock.clone(),
        metrics: metrics.clone(),
        settings: config.sync.clone(),
        software: me.software.clone(),
        syncing: watch::Sender::new(!store.sessions().is_filled()),
        waits_for: watch::Sender::default(),
    };
    state.cluster_id = Some(join.cluster);
    state.syncing = site.syncing.subscribe();
    state.waits_for = site.waits_for.subscribe();
    let (site, runner) = Site::new(site);
    state.site = Some(site);
    start(parts, "the connection to the hub", |stop| runner.run(stop));
    Ok(())
}

/// The secret and sockets of a clustered node. These are acquired before the store opens, so that a
/// port conflict or a bad file leaves the data directory untouched.
struct ClusterSockets {
    secret: Secret,
    gossip: GossipSocket,
    peer: Bound,
}

/// Binds the addresses for gossip and peers, unless clustering is off.
fn bind_cluster(config: &Config, clock: &Clock) -> Result<Option<ClusterSockets>, NodeError> {
    if !config.clustering_enabled {
        return Ok(None);
    }
    let secret = read_secret(config)?;
    let address = config.gossip.listen;
    let gossip = GossipSocket::bind(address)
        .map_err(|error| cannot_listen("gossip.listen", address, &error))?;
    let peer = Bound::new(&config.peer, &config.node.name, clock).map_err(NodeError::Start)?;
    Ok(Some(ClusterSockets { secret, gossip, peer }))
}

async fn rebind_cluster(
    config: &Config,
    clock: &Clock,
) -> Result<Option<ClusterSockets>, NodeError> {
    for _ in 0..REBIND_TRIES {
        if let Ok(sockets) = bind_cluster(config, clock) {
            return Ok(sockets);
        }
        tokio::time::sleep(REBIND_PAUSE).await;
    }
    bind_cluster(config, clock)
}

fn cannot_listen(key: &str, address: SocketAddr, error: &std::io::Error) -> NodeError {
    let advice = listen_advice(error);
    NodeError::Start(format!("{key}: cannot listen on {address}: {error}; {advice} {key}"))
}

struct RunningPart {
    name: &'static str,
    task: JoinHandle<()>,
    stop: CancellationToken,
}

/// Starts a part that runs until its token is cancelled.
fn start<F: Future<Output = ()> + Send + 'static>(
    parts: &mut Vec<RunningPart>,
    name: &'static str,
    run: impl FnOnce(CancellationToken) -> F,
) {
    let stop = CancellationToken::new();
    let task = tokio::spawn(run(stop.clone()));
    parts.push(RunningPart { name, task, stop });
}

/// Stops the parts in reverse start order, so that HTTP can drain while its dependencies are still
/// running.
async fn shut_down(
    hub: Option<Hub>,
    mut parts: Vec<RunningPart>,
    writer: JoinHandle<()>,
    orderly: bool,
) -> Result<(), NodeError> {
    if let Some(hub) = hub {
        hub.hand_over().await;
    }
    // Announce the departure now instead of after the last request.
    parts.iter().filter(|part| part.name == GOSSIP).for_each(|part| part.stop.cancel());
    while let Some(part) = parts.pop() {
        part.stop.cancel();
        if part.task.is_finished() {
            // `first_ended` may have awaited this task already, and awaiting it twice would panic.
            continue;
        }
        if let Err(error) = part.task.await
            && error.is_panic()
        {
            tracing::error!(%error, "{} panicked; this is a bug, please report it", part.name);
        }
    }
    // The last store handles are gone now, so the writer finishes and closes the database.
    if orderly { writer.await.map_err(|_| NodeError::Ended(WRITER)) } else { Ok(()) }
}

/// Waits until one of the parts ends, and returns its name.
async fn first_ended(parts: &mut [RunningPart]) -> &'static str {
    let tasks = parts.iter_mut().map(|RunningPart { name, task, .. }| task.map(|_| *name));
    futures_util::future::select_all(tasks).await.0
}
