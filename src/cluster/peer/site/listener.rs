//! Accepts sites, on the peer port and through tunnels.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, ConnectionError, Incoming};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::identity::{MARK, ca_hash, hub_config, presented_key};
use super::link::QuicSiteLink;
use super::tunnel;
use crate::peer::accept::{HANDSHAKE_MAX, is_crypto};
use crate::peer::limits::{Handshake, Handshakes};
use crate::peer::rejection::{Reason, Rejection, RejectionLog, printable};
use crate::peer::tls::{Material, peer_chain};
use crate::peer::{SiteGate, SitePeer};
use kvs_core::model::CaHash;
use kvs_core::proto::site::FRAME_BYTES_MAX;
use kvs_runtime::clock::Clock;
use kvs_runtime::net;
use kvs_runtime::telemetry::Metrics;

/// Sites are ignored while the peer port has this many connections, including handshakes.
pub(in crate::peer) const SITE_CONNECTIONS_MAX: usize = 16_384;
/// How long a tunnel outlives its connection, so that the site can read why that ended.
const LINGER: Duration = Duration::from_secs(1);

/// Whether a connection asks to be treated as a site's. It can then never pass as a member's.
pub(in crate::peer) fn is_site(arrived: &Incoming) -> bool {
    arrived.orig_dst_cid().starts_with(&MARK)
}

/// Where sites enter a member. It has its own limits, so that sites cannot crowd out members.
pub struct SiteListener {
    config: Mutex<Arc<quinn::ServerConfig>>,
    pub(in crate::peer) authorities: watch::Sender<Vec<CaHash>>,
    pub(in crate::peer) gate: OnceLock<Arc<dyn SiteGate>>,
    pub(in crate::peer) handshakes: Handshakes,
    rejections: RejectionLog,
    clock: Clock,
    metrics: Arc<Metrics>,
}

impl SiteListener {
    pub(in crate::peer) fn new(
        material: &Material,
        clock: Clock,
        metrics: Arc<Metrics>,
    ) -> Result<Self, rustls::Error> {
        Ok(Self {
            config: Mutex::new(Arc::new(hub_config(material, &clock)?)),
            authorities: watch::Sender::new(material.authorities.iter().map(ca_hash).collect()),
            gate: OnceLock::new(),
            handshakes: Handshakes::for_sites(),
            rejections: RejectionLog::new("site", clock.clone(), metrics.clone()),
            clock,
            metrics,
        })
    }

    /// Switches to new certificates. Sites stay connected, and so learn of a new CA.
    pub(in crate::peer) fn renew(&self, material: &Material) -> Result<(), rustls::Error> {
        let config = Arc::new(hub_config(material, &self.clock)?);
        *self.config.lock() = config;
        self.authorities.send_replace(material.authorities.iter().map(ca_hash).collect());
        Ok(())
    }

    fn config(&self) -> Arc<quinn::ServerConfig> {
        self.config.lock().clone()
    }

    /// Reserves a tunnel for a client at `address`. Returns `None` if too many handshakes are in
    /// progress.
    #[must_use]
    pub fn reserve_tunnel(self: &Arc<Self>, address: IpAddr) -> Option<Tunnel> {
        let handshake = self.handshakes.try_acquire(address)?;
        Some(Tunnel { listener: self.clone(), address: SocketAddr::new(address, 0), handshake })
    }

    /// Completes a handshake and passes the connection to the gate.
    pub(in crate::peer) async fn enter(&self, arrived: Incoming) {
        let address = net::canonical(arrived.remote_address());
        let handshake = async { arrived.accept_with(self.config())?.await };
        let detail = match timeout(HANDSHAKE_MAX, handshake).await {
            Ok(Ok(connection)) => {
                let Err(why) = self.admit(&connection, address) else { return };
                Rejection::new(Reason::Site, &why).close(&connection);
                why
            }
            Ok(Err(ConnectionError::ConnectionClosed(e))) if is_crypto(e.error_code) => {
                "it does not trust this node's CA, so its join string is for another cluster or an \
                 earlier CA; give it a new one (`kvs site rekey NAME`)"
                    .to_owned()
            }
            Ok(Err(ConnectionError::TransportError(e))) => {
                format!("its handshake is invalid ({})", printable(&e.to_string()))
            }
            // Sites lose their links all the time.
            _ => return,
        };
        self.rejections.record(address, &Rejection::new(Reason::Site, detail));
    }

    fn admit(&self, connection: &Connection, address: SocketAddr) -> Result<(), String> {
        let gate = self.gate.get().ok_or("the hub is still starting")?;
        let key = peer_chain(connection).first().and_then(|der| presented_key(der));
        gate.admit(Arc::new(QuicSiteLink {
            connection: connection.clone(),
            peer: SitePeer { key: key.ok_or("the site presented no key")?, address },
            frame_bytes_max: FRAME_BYTES_MAX,
            metrics: self.metrics.clone(),
            _tunnel: JoinSet::new(),
        }))
    }
}

/// The right to make one attempt at connecting as a site over a WebSocket.
pub struct Tunnel {
    listener: Arc<SiteListener>,
    address: SocketAddr,
    handshake: Handshake,
}

impl Tunnel {
    /// Carries the site's connection over `socket`, which has just been upgraded to a WebSocket.
    /// Returns when either of them ends.
    pub async fn serve(self, socket: impl AsyncRead + AsyncWrite + Unpin) {
        let Self { listener, address, handshake } = self;
        let mut config = quinn::ServerConfig::clone(&listener.config());
        config.max_incoming(1);
        let Ok((endpoint, carrying)) = tunnel::endpoint(socket, Some(config), address) else {
            return;
        };
        let serving = async {
            let Ok(Some(arrived)) = timeout(HANDSHAKE_MAX, endpoint.accept()).await else { return };
            // The tunnel takes no second connection.
            endpoint.set_server_config(None);
            listener.enter(arrived).await;
            drop(handshake);
            endpoint.wait_idle().await;
            sleep(LINGER).await;
        };
        tokio::select! {
            biased;
            () = serving => {}
            () = carrying => {}
        }
    }
}
