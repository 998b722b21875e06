//! The sockets of a node, bound before its store opens, and the secret of its cluster.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use tokio::net::{TcpListener, UdpSocket};

use super::{NodeError, process};
use crate::clock::Clock;
use crate::config::Config;
use crate::peer::Bound;
use crate::proto::secret::Secret;

/// The secret and the bound sockets of a clustered node. Made before the store opens, so that a
/// taken address or a bad file leaves the data directory untouched.
pub(super) struct ClusterSockets {
    pub(super) secret: Arc<Secret>,
    pub(super) gossip: UdpSocket,
    pub(super) peer: Bound,
}

impl ClusterSockets {
    /// The addresses that gossip and peers listen on.
    pub(super) fn addresses(&self) -> Result<(SocketAddr, SocketAddr), NodeError> {
        let gossip = self.gossip.local_addr().map_err(NodeError::System)?;
        Ok((gossip, self.peer.local_addr()))
    }
}

/// Reads the cluster's secret from the file that `config` names.
///
/// # Errors
/// [`NodeError::SecretFile`], [`NodeError::Secret`].
pub fn read_secret(config: &Config) -> Result<Secret, NodeError> {
    let secret = secret_in_file(config)?;
    process::warn_if_open(key_file(config), "the secret of the cluster");
    Ok(secret)
}

/// As [`read_secret`], without a warning when others may read the file.
pub(super) fn secret_in_file(config: &Config) -> Result<Secret, NodeError> {
    let path = key_file(config);
    let shown = path.display().to_string();
    let text = std::fs::read_to_string(path)
        .map_err(|error| NodeError::SecretFile { path: shown.clone(), error })?;
    Secret::parse(&text).map_err(|error| NodeError::Secret { path: shown, error })
}

fn key_file(config: &Config) -> &Path {
    config.gossip.key_file.as_deref().unwrap_or(Path::new(""))
}

/// Binds the addresses for gossip and peers, unless clustering is off.
pub(super) async fn bind_cluster(
    config: &Config,
    clock: &Clock,
) -> Result<Option<ClusterSockets>, NodeError> {
    if !config.clustering_enabled {
        return Ok(None);
    }
    let secret = read_secret(config)?;
    let address = config.gossip.listen;
    let gossip = UdpSocket::bind(address).await.map_err(|error| NodeError::Listen {
        key: "gossip.listen",
        address,
        error,
    })?;
    let peer = Bound::new(&config.peer, &config.node.name, clock)?;
    Ok(Some(ClusterSockets { secret: Arc::new(secret), gossip, peer }))
}

pub(super) async fn bind_http(config: &Config) -> Result<TcpListener, NodeError> {
    let address = config.http.listen;
    TcpListener::bind(address).await.map_err(|error| NodeError::Listen {
        key: "http.listen",
        address,
        error,
    })
}
