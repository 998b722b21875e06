//! TLS 1.2 and 1.3 for the HTTP listener.
//!
//! Handshakes have a timeout and can be evicted like any slow connection. Reloaded certificates
//! apply to new connections only.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConfig;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use super::socket::{STOP_GRACE, TimeoutStream, Transport};
use super::state::{ConnectionState, Phase};
use kvs_runtime::certificate::files::{CertifiedFiles, provider, unusable};
use kvs_runtime::certificate::renewal::{CertificateReloader, ListenerFiles, Loaded};
use kvs_runtime::certificate::{CertificateError, FileFindings};
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;

/// ALPN protocols in order of preference.
const PROTOCOLS: [&[u8]; 2] = [b"http/1.1", b"http/1.0"];
/// The TLS record type of a handshake (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

/// The listener's current TLS configuration.
#[derive(Clone)]
pub struct Https(watch::Sender<Arc<ServerConfig>>);

impl Https {
    /// Loads the certificate and key, or returns `None` if HTTPS is not configured.
    ///
    /// # Errors
    /// Fails if either is unusable. The error names the file and suggests a fix.
    pub fn open(
        config: &Config,
        clock: &Clock,
    ) -> Result<Option<(Self, CertificateReloader<ServerConfig>)>, CertificateError> {
        let tls = &config.http.tls;
        let name = config.node.name.clone();
        let Some((cert, key)) = tls.cert.clone().zip(tls.key.clone()) else { return Ok(None) };
        let files = ListenerFiles {
            door: "http",
            cert: cert.clone(),
            others: vec![key.clone()],
            consequence: "clients will refuse to connect",
            name: name.clone(),
        };
        let load = move || load(&CertifiedFiles { cert: &cert, key: &key, name: &name });
        let (config, renewal) = CertificateReloader::open(files, clock, load)?;
        Ok(Some((Self(watch::Sender::new(Arc::new(config))), renewal)))
    }

    /// Reloads the certificate whenever its files change, until `stop` is cancelled.
    pub async fn run_cert_reload(
        self,
        mut renewal: CertificateReloader<ServerConfig>,
        metrics: Arc<Metrics>,
        stop: CancellationToken,
    ) {
        while let Some(config) = stop.run_until_cancelled(renewal.next_reload(&metrics)).await {
            self.0.send_replace(Arc::new(config));
        }
    }

    /// Performs the handshake. Returns a plain transport if the client is not using TLS, and `None`
    /// on failure, timeout, eviction or shutdown.
    pub(super) async fn accept(
        &self,
        stream: &TcpStream,
        tcp: TimeoutStream,
        conn: &ConnectionState,
        limit: Duration,
        stop: &CancellationToken,
    ) -> Option<Transport> {
        let stopped = async {
            stop.cancelled().await;
            sleep(STOP_GRACE).await;
        };
        tokio::select! {
            biased;
            done = timeout(limit, self.handshake(stream, tcp, conn)) => done.ok().flatten(),
            () = conn.evicted(stream) => None,
            () = stopped => None,
        }
    }

    async fn handshake(
        &self,
        stream: &TcpStream,
        tcp: TimeoutStream,
        conn: &ConnectionState,
    ) -> Option<Transport> {
        let mut first = [0];
        if !matches!(stream.peek(&mut first).await, Ok(1..)) {
            return None;
        }
        // From here on, treat a slow handshake like a slow request head.
        conn.on_read();
        if first != [HANDSHAKE] {
            return Some(Either::Left(tcp));
        }
        let config = Arc::clone(&self.0.borrow());
        match TlsAcceptor::from(config).accept(tcp).await {
            Ok(stream) => {
                conn.set_phase(Phase::Idle);
                Some(Either::Right(Box::new(stream)))
            }
            Err(error) => {
                tracing::debug!(%error, "a handshake failed");
                None
            }
        }
    }
}

fn load(files: &CertifiedFiles<'_>) -> Result<Loaded<ServerConfig>, CertificateError> {
    let chain = files.chain()?;
    let key = files.private_key()?;
    files.warn_if_readable();
    files.certified_key(&chain, &key)?;
    let Some(own) = chain.first() else { unreachable!("a chain has at least one certificate") };
    let validity = files.validity(own)?;
    let failed = |e: rustls::Error| unusable(files.cert, format!("cannot be used: {e}"));
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(failed)?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .map_err(failed)?;
    config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).into();
    Ok(Loaded { tls: config, validity, authorities: Vec::new(), ca_expiry: None })
}

/// Lists every problem with the HTTPS certificate and key of the node `name`.
#[must_use]
pub fn check_https_files(cert: &Path, key: &Path, name: &str, clock: &Clock) -> FileFindings {
    let mut found = FileFindings::default();
    let files = CertifiedFiles { cert, key, name };
    let chain = found.take(files.chain());
    let private_key = found.take(files.private_key());
    found.check_mode(key);
    if let Some(own) = chain.as_ref().and_then(|chain| chain.first()) {
        found.take(files.check_validity(own, clock));
        found.check_expiry(cert, own, &files.creation_advice(), clock);
    }
    if let Some((chain, private_key)) = chain.zip(private_key) {
        found.take(files.certified_key(&chain, &private_key));
    }
    found
}

#[cfg(test)]
mod tests;
