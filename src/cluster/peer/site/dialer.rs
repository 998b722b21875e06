//! Connects a site to the first of its hubs that answers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use quinn::{Connection, ConnectionError};
use rustls::sign::CertifiedKey;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::TaskTracker;

use super::identity::{signer, site_config, validity};
use super::link::QuicSiteLink;
use super::probe::Prober;
use super::tunnel;
use crate::pacing::Backoff;
use crate::peer::accept::is_crypto;
use crate::peer::tls::peer_chain;
use crate::peer::{HubDialer, HubPeer, Link, PeerError, printable};
use kvs_core::model::{CaHash, HubAddress};
use kvs_runtime::clock::Clock;
use kvs_runtime::net;
use kvs_runtime::telemetry::Metrics;

/// How long a dial waits for an answer. It ends just before the next probes would be due.
const DIAL_MAX: Duration = Duration::from_millis(4950);
/// The timeout for a handshake, and for each step of opening a tunnel.
const STEP_MAX: Duration = Duration::from_secs(10);
/// The head start of a hub over the next one, and of UDP over tunnels.
const HEAD_START: Duration = Duration::from_millis(250);
const UDP_HEAD_START: Duration = Duration::from_millis(1500);
/// How long one hub's handshake keeps the others waiting.
const HANDSHAKE_LOCK_WAIT: Duration = Duration::from_secs(2);
/// The size limit for a hub's frames.
const FRAME_BYTES_MAX: usize = 1 << 20;
/// quinn needs an address for the other end of a tunnel. Nothing is sent there.
const TUNNEL_END: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

/// How much traffic a site spends on finding a hub.
#[derive(Clone, Copy)]
struct DialBudget {
    /// The time between two probes, to whichever hub. Every dial still probes every hub.
    probe: Duration,
    /// The pause after a URL could not be reached.
    unreached: Duration,
    /// The longest pause after an attempt that cost a handshake.
    failed_max: Duration,
}

const UNMETERED: DialBudget = DialBudget {
    probe: Duration::from_millis(500),
    unreached: Duration::from_secs(2),
    failed_max: Duration::from_secs(15),
};
const METERED: DialBudget = DialBudget {
    probe: Duration::from_millis(2500),
    unreached: Duration::from_secs(30),
    failed_max: Duration::from_secs(300),
};

/// A site's end of the transport. It binds no port until it dials, so it needs no network to start.
pub struct SiteDialer {
    pub(in crate::peer) signer: Arc<CertifiedKey>,
    budget: DialBudget,
    clock: Clock,
    metrics: Arc<Metrics>,
    routes: Mutex<Vec<Route>>,
}

/// What is known about one hub address from earlier dials.
struct Route {
    hub: HubAddress,
    /// `None` for a URL.
    prober: Option<Prober>,
    /// Why the last attempt failed, unless the prober has taken over since.
    failure: Option<PeerError>,
    backoff: Backoff,
    retry_at: Instant,
}

/// What the attempts of one dial share.
struct Race {
    config: quinn::ClientConfig,
    udp_hubs: u32,
    /// Held during a handshake, so that a site usually pays for only one.
    handshake_lock: Mutex<()>,
    /// Counts the attempts that are past probing. The dial waits for them.
    underway: TaskTracker,
    ends_at: Instant,
}

/// A connection, and the task that runs its tunnel.
type Established = (Connection, JoinSet<()>);

impl SiteDialer {
    /// Creates a dialer for the site whose private key is `secret`.
    ///
    /// # Errors
    /// Fails if the TLS library rejects the key.
    pub fn new(
        secret: [u8; 32],
        is_metered: bool,
        clock: Clock,
        metrics: Arc<Metrics>,
    ) -> Result<Self, String> {
        let signer = signer(&secret).map_err(|e| format!("cannot use the site's key: {e}"))?;
        Ok(Self {
            signer: Arc::new(signer),
            budget: if is_metered { METERED } else { UNMETERED },
            routes: Mutex::default(),
            clock,
            metrics,
        })
    }

    /// Makes `routes` match `hubs`, in order of preference.
    fn update_routes(&self, routes: &mut Vec<Route>, hubs: &[HubAddress]) {
        routes.retain(|route| hubs.contains(&route.hub));
        for hub in hubs {
            if routes.iter().all(|route| route.hub != *hub) {
                let prober = if hub.is_url() {
                    None
                } else {
                    Some(Prober::new(hub.clone(), self.clock.clone()))
                };
                routes.push(Route {
                    hub: hub.clone(),
                    prober,
                    failure: None,
                    backoff: Backoff::default(),
                    retry_at: self.clock.instant(),
                });
            }
        }
        routes.sort_by_key(|route| {
            (route.hub.is_url(), hubs.iter().position(|hub| *hub == route.hub))
        });
    }

    async fn race_routes(
        &self,
        routes: &mut [Route],
        race: &Race,
    ) -> Option<(HubAddress, Established)> {
        let mut attempts = FuturesUnordered::new();
        for (place, route) in (0..).zip(routes) {
            let mut delay = (HEAD_START * place).min(DIAL_MAX / 2);
            if route.hub.is_url() && race.udp_hubs > 0 {
                delay += UDP_HEAD_START;
            }
            attempts.push(async move {
                sleep(delay).await;
                Some((route.hub.clone(), self.dial_route(route, race).await?))
            });
        }
        loop {
            let is_over = async {
                sleep_until(race.ends_at).await;
                race.underway.close();
                race.underway.wait().await;
            };
            tokio::select! {
                biased;
                ended = attempts.next() => {
                    if let Some(reached) = ended? {
                        return Some(reached);
                    }
                }
                () = is_over => return None,
            }
        }
    }

    /// Tries one hub until it accepts or refuses, or until the dial is over.
    async fn dial_route(&self, route: &mut Route, race: &Race) -> Option<Established> {
        while self.clock.instant() < race.ends_at {
            sleep_until(route.retry_at).await;
            let reached = if let Some(prober) = &mut route.prober {
                route.failure = None;
                let address = prober.probe_until_answered(self.budget.probe * race.udp_hubs).await;
                let _underway = race.underway.token();
                connect_udp(address, race).await
            } else {
                let _underway = race.underway.token();
                match with_step_timeout(tunnel::request_tunnel(&route.hub, &self.clock)).await {
                    Ok(response) => connect_tunnel(response, race).await,
                    Err(failure) => {
                        route.retry_at = self.clock.instant() + self.budget.unreached;
                        route.failure = Some(failure);
                        continue;
                    }
                }
            };
            match reached {
                Ok(reached) => {
                    route.backoff = Backoff::default();
                    return Some(reached);
                }
                Err(failure) => route.failure = Some(failure),
            }
            let pause = route.backoff.next(HEAD_START, self.budget.failed_max);
            route.retry_at = self.clock.instant() + pause;
            if matches!(route.failure, Some(PeerError::Rejected(_))) {
                break;
            }
        }
        None
    }
}

impl HubDialer for SiteDialer {
    fn dial<'a>(
        &'a self,
        hubs: &'a [HubAddress],
        authorities: &'a [CaHash],
    ) -> BoxFuture<'a, Result<Arc<dyn Link<HubPeer>>, PeerError>> {
        Box::pin(async move {
            let config = site_config(self.signer.clone(), authorities, &self.clock);
            let mut routes = self.routes.lock().await;
            self.update_routes(&mut routes, hubs);
            let race = Race {
                config: config.map_err(|e| PeerError::Rejected(e.to_string()))?,
                udp_hubs: hubs.iter().map(|hub| u32::from(!hub.is_url())).sum(),
                handshake_lock: Mutex::default(),
                underway: TaskTracker::new(),
                ends_at: self.clock.instant() + DIAL_MAX,
            };
            let Some((address, (connection, task))) = self.race_routes(&mut routes, &race).await
            else {
                return Err(combined_error(&routes));
            };
            routes.iter_mut().filter_map(|route| route.prober.as_mut()).for_each(Prober::close);
            let validity = validity(&peer_chain(&connection), authorities);
            Ok(Arc::new(QuicSiteLink {
                connection,
                peer: HubPeer { address, validity },
                frame_bytes_max: FRAME_BYTES_MAX,
                metrics: self.metrics.clone(),
                _tunnel: task,
            }) as Arc<dyn Link<HubPeer>>)
        })
    }
}

async fn connect_udp(address: SocketAddr, race: &Race) -> Result<Established, PeerError> {
    // This socket is tied to no address, so the connection survives when the machine gets another.
    let socket = net::bind_outgoing().map_err(unreachable)?;
    let runtime = Arc::new(quinn::TokioRuntime);
    let endpoint = quinn::Endpoint::new(quinn::EndpointConfig::default(), None, socket, runtime);
    Ok((handshake(&endpoint.map_err(unreachable)?, address, race).await?, JoinSet::new()))
}

async fn connect_tunnel(
    response: reqwest::Response,
    race: &Race,
) -> Result<Established, PeerError> {
    let socket = with_step_timeout(tunnel::upgrade(response)).await?;
    let (endpoint, carrying) = tunnel::endpoint(socket, None, TUNNEL_END).map_err(unreachable)?;
    let mut task = JoinSet::new();
    task.spawn(carrying);
    Ok((handshake(&endpoint, TUNNEL_END, race).await?, task))
}

async fn handshake(
    endpoint: &quinn::Endpoint,
    address: SocketAddr,
    race: &Race,
) -> Result<Connection, PeerError> {
    let _guard = timeout(HANDSHAKE_LOCK_WAIT, race.handshake_lock.lock()).await;
    let connecting =
        endpoint.connect_with(race.config.clone(), address, "hub").map_err(unreachable)?;
    let late =
        "it answers, but the handshake timed out; the hub is busy, or the link loses packets";
    timeout(STEP_MAX, connecting).await.map_err(|_| unreachable(late))?.map_err(|error| match error
    {
        ConnectionError::TransportError(e) if is_crypto(e.code) => PeerError::Rejected(format!(
            "it has no member's certificate from the CA that this site trusts ({}); check the \
             address, or get a new join string (`kvs site rekey NAME`)",
            printable(&e.reason),
        )),
        other => unreachable(other),
    })
}

async fn with_step_timeout<T>(
    step: impl Future<Output = Result<T, String>>,
) -> Result<T, PeerError> {
    let late = "no answer; check the link, the firewall and HTTPS_PROXY";
    timeout(STEP_MAX, step).await.map_err(|_| unreachable(late))?.map_err(PeerError::Unreachable)
}

fn unreachable(why: impl std::fmt::Display) -> PeerError {
    PeerError::Unreachable(printable(&why.to_string()))
}

/// Names the cause for each hub. Hubs with the same cause are listed together.
fn combined_error(routes: &[Route]) -> PeerError {
    use PeerError::{Malformed, Rejected, Unreachable};
    if routes.is_empty() {
        return Rejected("this site has no hub; get a new join string".to_owned());
    }
    let mut causes: Vec<(&str, Vec<&str>)> = Vec::new();
    for route in routes {
        let cause = match &route.failure {
            Some(Unreachable(why) | Rejected(why) | Malformed(why)) => why,
            None => route.prober.as_ref().map_or("no answer", |prober| &prober.cause),
        };
        match causes.iter_mut().find(|(known, _)| *known == cause) {
            Some((_, hubs)) => hubs.push(route.hub.as_str()),
            None => causes.push((cause, vec![route.hub.as_str()])),
        }
    }
    let lines = causes.iter().map(|(cause, hubs)| format!("{}: {cause}", hubs.join(", ")));
    let text = lines.collect::<Vec<_>>().join(". ");
    let is_refused = routes.iter().any(|route| matches!(route.failure, Some(Rejected(_))));
    if is_refused { Rejected(text) } else { Unreachable(text) }
}
