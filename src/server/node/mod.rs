//! Runs a node as a process: opens its store and sockets, has `assembly` connect the parts, and adds
//! the HTTP server.
//!
//! The whole node shuts down when it receives a signal or when any part exits. If a repair replaces
//! its database, or one of its host names resolves late, it shuts down and starts again in the same
//! process.

mod assembly;
mod catch_up;
mod gossip_keys;
mod members;
mod process;
mod tasks;

use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rustix::process::{getegid, geteuid};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};

use crate::http::{self, Https};
use crate::ops::PublicKeys;
use assembly::INCOMING_MAX;
pub use assembly::{MemberTransport, Node, NodeParts, StopReason, Tasks, Transport};
pub use gossip_keys::{SecretFile, read_secret};
use kvs_cluster::gossip::GossipSocket;
use kvs_cluster::peer::{BoundSocket, Endpoint, SiteDialer};
use kvs_core::model::{Member, Timestamp};
use kvs_core::proto::reconcile::SessionLimits;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::site::Join;
use kvs_core::proto::system::revocations::kept_for;
use kvs_runtime::clock::{Clock, EARLIEST};
use kvs_runtime::config::{Config, Durability, listen_advice};
use kvs_runtime::net;
use kvs_runtime::telemetry::Metrics;
use kvs_store::audit::AuditSettings;
use kvs_store::backup::refuse_backup;
use kvs_store::identity::OpenError;
use kvs_store::repair::{auto_repair, check_commits};
use kvs_store::rocks::{Rocks, RocksSettings, database_dir};
use kvs_store::writer::Writer;
use kvs_store::{Pinned, Settings, Store};
use process::Signals;

/// Enough to keep a network disk busy. A site may be a small board, where each thread's memory counts.
const READING_THREADS: usize = 32;
const SITE_READING_THREADS: usize = 8;
/// The write buffers shrink with `storage.cache_bytes`, since they eventually fill up on any node.
/// Larger ones would slow down the restart after a crash.
const BUFFER_BYTES_MIN: usize = 3 << 20;
const BUFFER_BYTES_MAX: usize = 48 << 20;
/// The socket in the data directory.
const OWN_SOCKET: &str = "kvs.sock";
/// After a shutdown, the peer socket stays open until its last connection has drained.
const REBIND_TRIES: usize = 300;
const REBIND_PAUSE: Duration = Duration::from_millis(100);
/// How often to look up a host name that has not resolved yet.
const RESOLVE_PAUSE: Duration = Duration::from_secs(2);
/// The writer's name in [`NodeError::Ended`].
const WRITER: &str = "the writer";
const STOPPING: &str = "stopping; a second signal abandons the requests in progress";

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
         certificate, or stop both and run `kvs repair` on this one. If a voter was copied, first \
         see \"A voter was copied\" in deploy/docs/RUNBOOKS.md. To try out a copy or a backup, start \
         it with clustering_enabled = false"
    )]
    Duplicate(String),
    /// The named part exited unexpectedly. This is a bug.
    #[error("{0} ended unexpectedly; this is a bug, please report it with the log")]
    Ended(&'static str),
}

impl NodeError {
    /// Returns the process exit code: 2 for a startup failure, 1 for a failure at runtime.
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
/// kvs is a server, and a node cannot be embedded in another program. This function is only for
/// `kvs serve`: it handles the process's signals, changes its limit on open files and writes to its
/// standard output.
///
/// After a failure or a second signal, the database may still be open when this returns. Shutting
/// down the runtime then closes it.
///
/// # Errors
/// Fails if the node cannot start or one of its parts exits unexpectedly.
pub async fn run(mut config: Config, join: Option<Join>) -> Result<(), NodeError> {
    let data_files_max = process::budget_descriptors(&mut config.limits)?;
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
async fn await_resolution(config: &Arc<Config>) -> Config {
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
            net::bind_unix(path, 0o660).map_err(|error| {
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

/// Gives the user of a node without token keys a way in that the machine's other users lack. Call
/// this once the store is open, so that the data directory belongs to this process.
fn bind_own_socket(config: &Config) -> Option<UnixListener> {
    if config.auth.keys_dir.is_some() || config.auth.is_open() {
        return None;
    }
    let path = config.node.data_dir.join(OWN_SOCKET);
    let bound = net::bind_unix(&path, 0o600).and_then(UnixListener::from_std);
    let path = path.display();
    match &bound {
        Ok(_) => tracing::info!("to manage this node, run kvs with `--url unix:{path}`"),
        // The path may be too long, or the file system full or unable to hold a socket.
        Err(error) => tracing::warn!(
            "cannot listen on {path}: {error}; to manage this node, choose another path with --socket"
        ),
    }
    bound.ok()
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
    let (listener, socket) = spare.register()?;
    let socket = socket.or_else(|| bind_own_socket(config));
    let http_address = listener.local_addr()?;
    let bound = sockets.as_ref().map(|it| (it.gossip.local_addr(), it.peer.local_addr()));
    let me = own_member(config, &store, clock.now(), http_address, bound);
    // Unlike a thread of its own, a blocking task is awaited when the runtime shuts down.
    let mut writer = tokio::task::spawn_blocking(|| writer.run_blocking());
    if join.is_some() {
        // The saved time may be far ahead, and would fail the first tokens. After an error, the sweep
        // tries again and logs the cause.
        let _ = store.site().sync_to_machine_clock().await;
    }
    let mut tasks = Tasks::default();
    let mut certificates = Vec::from_iter(sockets.as_ref().and_then(|s| s.peer.certificates()));
    let https = https.map(|(https, renewal)| {
        certificates.push(renewal.view());
        tasks.start("the HTTPS certificate watcher", |stop| {
            https.clone().run_cert_reload(renewal, metrics.clone(), stop)
        });
        https
    });
    let (mut reload, certificates): (Vec<_>, _) =
        certificates.into_iter().map(|view| (view.reload, view.life)).unzip();
    let transport = match (sockets, join) {
        (Some(sockets), _) => member_transport(sockets, config, &me, &clock, &metrics)?,
        (None, Some(join)) => {
            let dialer =
                SiteDialer::new(join.secret, config.sync.metered, clock.clone(), metrics.clone());
            Transport::Site(join.clone(), Arc::new(dialer.map_err(NodeError::Start)?))
        }
        (None, None) => Transport::Standalone,
    };
    let parts = NodeParts {
        keys: watch_token_keys(config, &mut tasks)?,
        config: config.clone(),
        clock,
        metrics,
        store: store.clone(),
        me: me.clone(),
        transport,
        certificates,
        was_serving: has_announced.load(Ordering::Relaxed),
    };
    let mut node = Node::start(parts, tasks);
    let Node { ops, tasks, .. } = &mut node;
    tasks.start("the HTTP server", |stop| http::serve(listener, socket, ops.clone(), https, stop));
    let reloaded = Arc::default();
    reload.push(Arc::clone(&reloaded));
    tasks.start("the systemd notifier", |stop| process::report_status(ops.clone(), reloaded, stop));
    let addresses = process::log_addresses(config, &me, http_address, bound);
    tasks.start("the ready line", |stop| {
        process::announce_ready(addresses, ops.clone(), has_announced.clone(), stop)
    });
    let mut is_signalled = false;
    let mut ended = tokio::select! {
        biased;
        () = signals.await_stop(&reload) => {
            is_signalled = true;
            Ok(End::Stop)
        }
        // On any other end, this closes the spare, so that new connections are refused at once.
        ended = async { (node.ended().await, spare) } => match ended {
            (Ok(StopReason::Repaired), spare) => Ok(End::Restart(spare)),
            (ended, _) => ended.map(|_| End::Stop),
        },
        next = await_resolution(config) => Ok(End::Resolved(Box::new(next))),
        _ = &mut writer => Err(NodeError::Ended(WRITER)),
    };
    match ended {
        Ok(End::Restart(_)) => tracing::info!("restarting with the repaired database"),
        Ok(End::Resolved(_)) => tracing::info!("restarting, because the host names resolve now"),
        _ => tracing::info!("{STOPPING}"),
    }
    let is_orderly = ended.is_ok();
    let mut shut_down = pin!(async {
        node.shut_down().await;
        // A detached write may keep its handle until `quorum.timeout`, but nobody awaits its outcome.
        store.close();
        if is_orderly { writer.await.map_err(|_| NodeError::Ended(WRITER)) } else { Ok(()) }
    });
    // Whatever has begun the shutdown, the first signal only makes sure that no restart follows.
    if !is_signalled {
        tokio::select! {
            biased;
            () = signals.await_stop(&reload) => ended = ended.and(Ok(End::Stop)),
            stopped = &mut shut_down => return stopped.and(ended),
        }
        tracing::info!("{STOPPING}");
    }
    tokio::select! {
        biased;
        () = signals.await_stop(&reload) => ended,
        stopped = shut_down => stopped.and(ended),
    }
}

fn member_transport(
    ClusterSockets { secret, gossip, peer }: ClusterSockets,
    config: &Arc<Config>,
    me: &Member,
    clock: &Clock,
    metrics: &Arc<Metrics>,
) -> Result<Transport, NodeError> {
    let connected = watch::Sender::default();
    let (accepted, incoming) = mpsc::channel(INCOMING_MAX);
    let endpoint = Endpoint::new(
        peer,
        me.clone(),
        secret.peer_key(),
        clock.clone(),
        metrics.clone(),
        accepted,
        connected.subscribe(),
    );
    let endpoint = Arc::new(endpoint.map_err(NodeError::Start)?);
    let config = config.clone();
    Ok(Transport::Member(Box::new(MemberTransport {
        secret,
        secret_file: Arc::new(move || gossip_keys::secret_in_file(&config)),
        gossip: Box::new(gossip),
        dialer: endpoint.clone(),
        incoming,
        connected,
        authorities: endpoint.authorities(),
        endpoint: Some(endpoint),
        limits: SessionLimits::STANDARD,
    })))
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
    let settings = store_settings(config, sockets.map(|it| &it.secret), join);
    let cluster = settings.cluster;
    let dir = &config.node.data_dir;
    let failed = |why: String| bad_data_dir(dir, &why);
    let sync = config.storage.durability == Durability::Sync;
    let cache_bytes = config.storage.cache_bytes - settings.recent_bytes_max;
    let buffer_bytes = settings.recent_bytes_max.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    let rocks = RocksSettings { cache_bytes, buffer_bytes, data_files_max, sync };
    let database = database_dir(dir).map_err(|error| failed(error.to_string()))?;
    let audit = AuditSettings { data_dir, bytes_max: config.audit.bytes_max };
    let settings = Settings {
        boot: if sync { None } else { Some(process::boot_id(clock)) },
        audit: config.audit.enabled.then_some(audit),
        ..settings
    };
    let open = || -> Result<_, OpenError> {
        let engine = Rocks::open_checked(&database, rocks, check_commits)?;
        Store::open(Arc::new(engine), clock.clone(), metrics.clone(), &settings)
    };
    let opened = match open() {
        Err(OpenError::Storage(why)) if why.is_damage() => {
            // A standalone node is likely to refuse to start, and says why in a single line.
            if cluster.is_some() {
                tracing::error!(%why, "found damage; repairing the database");
            }
            let healed = Rocks::open_damaged(&database, rocks)
                .and_then(|engine| auto_repair(&engine, clock, cluster.is_some()));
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
    process::warn_if_accessible(dir, "all of this node's data, including deleted values");
    Ok(opened)
}

/// Returns the store's settings that do not depend on the machine. A member has a `secret`, and a
/// site a `join` string.
pub fn store_settings(config: &Config, secret: Option<&Secret>, join: Option<&Join>) -> Settings {
    Settings {
        clock_drift_max: config.sync.clock_drift_max,
        clock_min: EARLIEST,
        name: config.node.name.clone(),
        tombstones_kept: config.storage.tombstones_kept,
        dead_bytes_max: config.storage.dead_bytes_max,
        revocations_kept: kept_for(config.auth.token_lifetime_max, config.sync.clock_drift_max),
        feed_bytes_max: config.storage.feed_bytes_max as u64,
        superseded_bytes_max: config.storage.superseded_bytes_max as u64,
        free_bytes_min: config.storage.free_bytes_min,
        // Records get most of the budget. Even with its block cached, a lookup in RocksDB costs
        // several times as much.
        recent_bytes_max: config.storage.cache_bytes - config.storage.cache_bytes / 4,
        reading_threads_max: if join.is_some() { SITE_READING_THREADS } else { READING_THREADS },
        // A standalone node never compares Merkle trees, so any key will do.
        merkle_key: secret
            .map(Secret::merkle_key)
            .or(join.map(Join::merkle_key))
            .unwrap_or_default(),
        cluster: secret.map(Secret::cluster_id).or(join.map(|join| join.cluster)),
        site: join.map(|join| join.id),
        history_depth: config.history_depth(),
        idempotency_bytes_max: config.limits.idempotency_bytes_max,
        compared_bytes_max: config.limits.body_bytes_max,
        ..Settings::default()
    }
}

/// Builds this node's member entry. Advertised addresses default to the `bound` gossip and peer
/// addresses.
fn own_member(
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
    let reachable = |at: SocketAddr| {
        if at.ip().is_unspecified() { SocketAddr::new(gossip.ip(), at.port()) } else { at }
    };
    Member {
        id: store.identity().node,
        name: config.node.name.clone(),
        joined_at: store.identity().joined_at,
        started_at,
        gossip,
        peer: config.peer.advertise.unwrap_or(reachable(peer)),
        http: reachable(http),
        software: crate::VERSION.to_owned(),
    }
}

/// Loads the public keys that verify tokens, and reloads them when their directory changes.
fn watch_token_keys(
    config: &Config,
    tasks: &mut Tasks,
) -> Result<Option<watch::Receiver<Arc<PublicKeys>>>, NodeError> {
    let Some(dir) = config.auth.keys_dir.clone() else { return Ok(None) };
    let failed = |error| NodeError::Start(format!("auth.keys_dir: {error}"));
    let (sender, keys) = watch::channel(Arc::new(PublicKeys::read(&dir).map_err(failed)?));
    tasks.start("the token key watcher", |stop| PublicKeys::run_reload(dir, sender, stop));
    Ok(Some(keys))
}

/// The secret and sockets of a clustered node. These are acquired before the store opens, so that a
/// port conflict or a bad file leaves the data directory untouched.
struct ClusterSockets {
    secret: Secret,
    gossip: GossipSocket,
    peer: BoundSocket,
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
    let peer =
        BoundSocket::new(&config.peer, &config.node.name, clock).map_err(NodeError::Start)?;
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
