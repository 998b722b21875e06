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
mod sockets;
mod storage;
mod tasks;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;

use crate::http::{self, Https};
use crate::ops::PublicKeys;
pub use assembly::{MemberTransport, Node, NodeParts, StopReason, Tasks, Transport};
pub use gossip_keys::{SecretFile, read_secret};
use kvs_cluster::peer::SiteDialer;
use kvs_core::model::{Member, Timestamp};
use kvs_core::proto::site::Join;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::Store;
use process::Signals;
use sockets::{
    ClusterSockets, Listeners, bind_cluster, bind_own_socket, member_transport, rebind_cluster,
};
pub use storage::store_settings;
use storage::{open_store, pin_data_dir};

/// Enough to keep a network disk busy. A site may be a small board, where each thread's memory counts.
const READING_THREADS: usize = 32;
const SITE_READING_THREADS: usize = 8;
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
