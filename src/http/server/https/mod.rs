//! HTTPS: the certificate of this door, and how connections begin with it.
//!
//! Promises that a handshake takes a bounded time and counts as a connection that can make room for
//! another; and that a client which speaks plain HTTP is told apart. TLS 1.2 and 1.3; new files are
//! used for new handshakes. Must not know what the connections carry.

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

use super::activity::ConnectionState;
use super::connection::{STOP_GRACE, Transport, Wire};
use crate::certificate::files::{CertifiedFiles, provider, unusable};
use crate::certificate::renewal::{DoorFiles, DoorView, Loaded, Renewal};
use crate::certificate::{CertificateError, FileFindings};
use crate::clock::Clock;
use crate::telemetry::Metrics;

/// What is spoken over TLS, the best first.
const PROTOCOLS: [&[u8]; 2] = [b"http/1.1", b"http/1.0"];
/// The TLS record type of a handshake (RFC 8446, section 5.1).
const HANDSHAKE: u8 = 22;

/// Whether a client that sent `bytes` has begun TLS.
pub(crate) fn is_begun_by(bytes: &[u8]) -> bool {
    // the version that it says first is 3.x for all that are in use
    matches!(bytes, [HANDSHAKE] | [HANDSHAKE, 3, ..])
}

/// The certificate that this door shows.
#[derive(Clone)]
pub struct Https(watch::Receiver<Arc<ServerConfig>>);

/// Reads the certificate of [`Https`] again when its files change.
pub struct HttpsRenewal {
    renewal: Renewal<Arc<ServerConfig>>,
    shown: watch::Sender<Arc<ServerConfig>>,
}

impl Https {
    /// Reads the certificate and the key of the node `name`.
    ///
    /// # Errors
    /// When they cannot be used. The error names the file and the remedy.
    pub fn open(
        cert: &Path,
        key: &Path,
        name: &str,
        clock: &Clock,
    ) -> Result<(Self, HttpsRenewal), CertificateError> {
        let files = DoorFiles {
            door: "http",
            cert: cert.to_owned(),
            others: vec![key.to_owned()],
            harm: "clients refuse to speak to this node",
            name: name.to_owned(),
        };
        let (cert, key, name) = (cert.to_owned(), key.to_owned(), name.to_owned());
        let load = move || load(&CertifiedFiles { cert: &cert, key: &key, name: &name });
        let (config, renewal) = Renewal::open(files, clock, load)?;
        let (shown, seen) = watch::channel(config);
        Ok((Self(seen), HttpsRenewal { renewal, shown }))
    }

    /// Begins a connection within `limit`, unless it is told to end, or the node stops.
    pub(crate) async fn begin(
        &self,
        stream: &TcpStream,
        wire: Wire,
        seen: &ConnectionState,
        limit: Duration,
        stop: &CancellationToken,
    ) -> Option<Transport> {
        let stopped = async {
            stop.cancelled().await;
            sleep(STOP_GRACE).await;
        };
        tokio::select! {
            biased;
            begun = timeout(limit, self.handshake(stream, wire, seen)) => begun.ok().flatten(),
            () = seen.makes_room(stream) => None,
            () = stopped => None,
        }
    }

    async fn handshake(
        &self,
        stream: &TcpStream,
        wire: Wire,
        seen: &ConnectionState,
    ) -> Option<Transport> {
        let mut first = [0];
        if !matches!(stream.peek(&mut first).await, Ok(1..)) {
            return None;
        }
        // from here on it is as slow as a client that sends a head
        seen.has_read();
        if !is_begun_by(&first) {
            return Some(Either::Left(wire));
        }
        let config = Arc::clone(&self.0.borrow());
        match TlsAcceptor::from(config).accept(wire).await {
            Ok(stream) => {
                seen.stay_idle();
                Some(Either::Right(Box::new(stream)))
            }
            Err(error) => {
                tracing::debug!(%error, "a handshake failed");
                None
            }
        }
    }
}

impl HttpsRenewal {
    /// What others see of the certificate.
    #[must_use]
    pub fn view(&self) -> DoorView {
        self.renewal.view()
    }

    /// Follows the files until `stop`.
    pub async fn run(mut self, metrics: Arc<Metrics>, stop: CancellationToken) {
        while let Some(config) = stop.run_until_cancelled(self.renewal.renewed(&metrics)).await {
            self.shown.send_replace(config);
        }
    }
}

fn load(files: &CertifiedFiles<'_>) -> Result<Loaded<Arc<ServerConfig>>, CertificateError> {
    let (chain, key) = (files.chain()?, files.private_key()?);
    files.warn_if_readable();
    files.certified(&chain, &key)?;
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
    Ok(Loaded { tls: Arc::new(config), validity, authorities: Vec::new() })
}

/// Lists all that is wrong with the certificate and the key of the node `name`.
#[must_use]
pub fn check_https_files(cert: &Path, key: &Path, name: &str, clock: &Clock) -> FileFindings {
    let mut found = FileFindings::default();
    let files = CertifiedFiles { cert, key, name };
    let (chain, private_key) = (found.take(files.chain()), found.take(files.private_key()));
    found.check_mode(key);
    if let Some(own) = chain.as_ref().and_then(|chain| chain.first()) {
        found.take(files.check_time(own, clock));
        found.check_end(cert, own, &files.make_node(), clock);
    }
    if let Some((chain, private_key)) = chain.zip(private_key) {
        found.take(files.certified(&chain, &private_key));
    }
    found
}

#[cfg(test)]
mod tests;
