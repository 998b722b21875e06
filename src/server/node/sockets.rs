//! Binds the node's sockets.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{mpsc, watch};

use super::assembly::{INCOMING_MAX, MemberTransport, Transport};
use super::gossip_keys::read_secret;
use super::{NodeError, gossip_keys};
use kvs_cluster::gossip::GossipSocket;
use kvs_cluster::peer::{BoundSocket, Endpoint};
use kvs_core::model::Member;
use kvs_core::proto::reconcile::SessionLimits;
use kvs_core::proto::secret::Secret;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::{Config, listen_advice};
use kvs_runtime::net;
use kvs_runtime::telemetry::Metrics;

/// The socket in the data directory.
const OWN_SOCKET: &str = "kvs.sock";
/// After a shutdown, the peer socket stays open until its last connection has drained.
const REBIND_TRIES: usize = 300;
const REBIND_PAUSE: Duration = Duration::from_millis(100);

/// Where clients connect.
pub(super) struct Listeners {
    tcp: std::net::TcpListener,
    unix: Option<std::os::unix::net::UnixListener>,
}

impl Listeners {
    pub(super) fn bind(config: &Config) -> Result<Self, NodeError> {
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
    pub(super) fn register(&self) -> std::io::Result<(TcpListener, Option<UnixListener>)> {
        let unix = self.unix.as_ref().map(|unix| UnixListener::from_std(unix.try_clone()?));
        Ok((TcpListener::from_std(self.tcp.try_clone()?)?, unix.transpose()?))
    }
}

/// Gives the user of a node without token keys a way in that the machine's other users lack. Call
/// this once the store is open, so that the data directory belongs to this process.
pub(super) fn bind_own_socket(config: &Config) -> Option<UnixListener> {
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

pub(super) fn member_transport(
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

/// The secret and sockets of a clustered node. These are acquired before the store opens, so that a
/// port conflict or a bad file leaves the data directory untouched.
pub(super) struct ClusterSockets {
    pub secret: Secret,
    pub gossip: GossipSocket,
    pub peer: BoundSocket,
}

/// Binds the addresses for gossip and peers, unless clustering is off.
pub(super) fn bind_cluster(
    config: &Config,
    clock: &Clock,
) -> Result<Option<ClusterSockets>, NodeError> {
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

pub(super) async fn rebind_cluster(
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
