//! Loads and verifies the peer certificates, and configures QUIC with them.
//!
//! Connections use mutual TLS 1.3. Resumption and early data are disabled so that every connection
//! verifies both certificates.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{AckFrequencyConfig, Connection, IdleTimeout, TransportConfig, VarInt};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{CertificateError as Verdict, ClientConfig, Error, RootCertStore, ServerConfig};

use super::limits::SITE_HANDSHAKES_MAX;
use kvs_core::model::Timestamp;
use kvs_core::proto::release::{PROTOCOLS, UPGRADE_ADVICE};
use kvs_runtime::certificate::files::{CertifiedFiles, provider, read_certificates, unusable};
use kvs_runtime::certificate::renewal::{CertificateReloader, ListenerFiles, Loaded};
use kvs_runtime::certificate::{self, CertificateError, FileFindings};
use kvs_runtime::clock::{Clock, unix_time};
use kvs_runtime::config;

const NOT_A_CA: &str = "is not a CA certificate; set `peer.ca` to the cluster's `ca.pem`";
/// The idle timeout. It is only a backstop, because replication closes a silent connection sooner.
const IDLE_MS_MAX: u32 = 600_000;
/// The stream limit per connection: those for catching up, two offers, one of each other kind, and
/// five that are closing.
#[expect(clippy::cast_possible_truncation, reason = "it is a small constant")]
pub(super) const STREAMS_MAX: u32 = super::CATCH_UPS_MAX as u32 + 12;
/// The receive window per stream. It is a quarter of the connection's window so that one stalled
/// stream cannot block the others.
pub(super) const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// The send and receive windows per connection.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// The receive window before authentication, large enough for a proof and a hello.
const STRANGER_WINDOW_BYTES: u32 = 8 << 10;
/// The size of the accept backlog. Handshakes count until their task first runs.
const ATTEMPTS_MAX: usize = 256 + SITE_HANDSHAKES_MAX;
/// Bytes buffered for one waiting attempt.
const ATTEMPT_BYTES_MAX: u64 = 16 << 10;
/// Bytes buffered for all waiting attempts.
const ATTEMPTS_BYTES_MAX: u64 = 1 << 20;

/// The QUIC server and client configurations.
pub(super) struct Tls {
    pub(super) server: quinn::ServerConfig,
    pub(super) client: quinn::ClientConfig,
    /// Checks the certificates of connections that are already open.
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
    /// What the settings for sites are made from.
    pub(super) material: Material,
}

/// A node's certificates and key, read but not verified.
pub(super) struct Material {
    pub(super) authorities: Vec<CertificateDer<'static>>,
    pub(super) chain: Vec<CertificateDer<'static>>,
    pub(super) key: PrivateKeyDer<'static>,
}

/// Loads, verifies and watches the certificate files for the node `name`.
///
/// A certificate outside its validity period is accepted here, because the node can still serve
/// local data and its clock may be wrong.
pub(super) fn open(
    settings: &config::PeerConfig,
    name: &str,
    clock: &Clock,
) -> Result<(Tls, CertificateReloader<Tls>), CertificateError> {
    let files = Files::new(settings, name)?;
    let watched = ListenerFiles {
        door: "peer",
        cert: files.own.cert.to_owned(),
        others: vec![files.own.key.to_owned(), files.ca.to_owned()],
        consequence: "peers will reject this node, but it keeps serving local data",
        name: name.to_owned(),
    };
    let settings = settings.clone();
    let name = name.to_owned();
    let time = clock.clone();
    CertificateReloader::open(watched, clock, move || load(&settings, &name, &time))
}

fn load(
    settings: &config::PeerConfig,
    name: &str,
    clock: &Clock,
) -> Result<Loaded<Tls>, CertificateError> {
    let files = Files::new(settings, name)?;
    let material = files.read()?;
    let validity = files.check(&material, clock)?;
    let authorities = material.authorities.iter().map(|der| certificate::subject(der)).collect();
    let ca_expiry = certificate::ca_expiry(&material.chain, &material.authorities);
    let tls = configure(material, clock).map_err(|e| CertificateError(e.to_string()))?;
    Ok(Loaded { tls, validity, authorities, ca_expiry })
}

struct Files<'a> {
    ca: &'a Path,
    own: CertifiedFiles<'a>,
}

impl<'a> Files<'a> {
    fn new(settings: &'a config::PeerConfig, name: &'a str) -> Result<Self, CertificateError> {
        let path = |key: &'static str, path: &'a Option<PathBuf>| {
            let missing = || {
                CertificateError::unusable(
                    key,
                    "is not set; set it, or set clustering_enabled = false",
                )
            };
            path.as_deref().ok_or_else(missing)
        };
        let ca = path("peer.ca", &settings.ca)?;
        let cert = path("peer.cert", &settings.cert)?;
        let key = path("peer.key", &settings.key)?;
        Ok(Self { ca, own: CertifiedFiles { cert, key, name } })
    }

    fn read(&self) -> Result<Material, CertificateError> {
        let material = Material {
            authorities: self.authorities()?,
            chain: self.own.chain()?,
            key: self.own.private_key()?,
        };
        self.own.warn_if_readable();
        Ok(material)
    }

    fn authorities(&self) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        let make_ca =
            "copy the cluster's `ca.pem` here, or run `kvs cert ca` if this is a new cluster";
        read_certificates(self.ca, make_ca)
    }

    /// Verifies the certificate and returns its validity period.
    fn check(
        &self,
        material: &Material,
        clock: &Clock,
    ) -> Result<(Timestamp, Timestamp), CertificateError> {
        for authority in &material.authorities {
            let is_ca = certificate::is_ca(authority);
            if !is_ca.map_err(|e| unusable(self.ca, e.to_string()))? {
                return Err(unusable(self.ca, NOT_A_CA));
            }
        }
        let Some(own) = material.chain.first() else {
            unreachable!("a chain has at least one certificate")
        };
        let (from, until) = self.own.validity(own)?;
        self.own.certified_key(&material.chain, &material.key)?;
        // Verify at a time within the validity period to catch every other problem.
        let then = clock.now().clamp(from, until.max(from));
        self.verify(material, own, then).map_err(|e| self.explain(e, &until.rfc3339()))?;
        if !certificate::contains_name(&certificate::dns_names(own), self.own.name) {
            return Err(self.missing_name_error());
        }
        Ok((from, until))
    }

    /// Verifies this node's certificate the way peers will, in both the server and client roles.
    fn verify(
        &self,
        material: &Material,
        own: &CertificateDer<'_>,
        now: Timestamp,
    ) -> Result<(), Error> {
        let (server_verifier, client_verifier) = verifiers(&material.authorities)?;
        let now = unix_time(now);
        let intermediates = material.chain.get(1..).unwrap_or_default();
        let name = ServerName::try_from(self.own.name)
            .map_err(|_| Error::from(Verdict::NotValidForName))?;
        server_verifier.verify_server_cert(own, intermediates, &name, &[], now)?;
        client_verifier.verify_client_cert(own, intermediates, now)?;
        Ok(())
    }

    fn missing_name_error(&self) -> CertificateError {
        let name = self.own.name;
        let problem = format!(
            "does not list node.name `{name}` as a subject alternative name; issue a new \
             certificate with `kvs cert node {name}`, or correct node.name",
        );
        unusable(self.own.cert, problem)
    }

    fn explain(&self, error: Error, valid_until: &str) -> CertificateError {
        let make_node = self.own.creation_advice();
        let verdict = match error {
            Error::InvalidCertificate(verdict) => verdict,
            other => {
                return unusable(self.own.cert, format!("cannot be used ({other}); {make_node}"));
            }
        };
        let problem = match verdict {
            Verdict::NotValidForName | Verdict::NotValidForNameContext { .. } => {
                return self.missing_name_error();
            }
            Verdict::Expired | Verdict::ExpiredContext { .. } => {
                format!("expired at {valid_until}; {make_node}")
            }
            Verdict::NotValidYet | Verdict::NotValidYetContext { .. } => {
                format!("is not valid yet; correct this machine's clock, or {make_node}")
            }
            Verdict::UnknownIssuer | Verdict::BadSignature => format!(
                "is not signed by the CA in {}; {make_node} using that CA",
                self.ca.display(),
            ),
            other => format!("cannot be used ({other}); {make_node}"),
        };
        unusable(self.own.cert, problem)
    }
}

pub(super) fn verifiers(
    authorities: &[CertificateDer<'static>],
) -> Result<(Arc<WebPkiServerVerifier>, Arc<dyn ClientCertVerifier>), Error> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone())?;
    }
    let roots = Arc::new(roots);
    let unusable = |e: rustls::server::VerifierBuilderError| Error::General(e.to_string());
    let server = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider());
    let client = WebPkiClientVerifier::builder_with_provider(roots, provider());
    Ok((server.build().map_err(unusable)?, client.build().map_err(unusable)?))
}

fn alpn(protocol: u32) -> Vec<u8> {
    format!("kvs-peer/{protocol}").into()
}

/// Returns the protocol that the handshake has chosen.
pub(super) fn protocol(connection: &quinn::Connection) -> Option<u32> {
    let handshake: Box<quinn::crypto::rustls::HandshakeData> =
        connection.handshake_data()?.downcast().ok()?;
    PROTOCOLS.newest_first().find(|number| Some(alpn(*number)) == handshake.protocol)
}

pub(super) fn no_shared_protocol() -> String {
    format!("the two nodes speak different protocols (this one has {PROTOCOLS}); {UPGRADE_ADVICE}")
}

/// Configures both sides with `material`, without checking that peers will accept it.
pub(super) fn configure(material: Material, clock: &Clock) -> Result<Tls, Error> {
    let Material { authorities, chain, key } = &material;
    let (server_verifier, client_verifier) = verifiers(authorities)?;
    let time: Arc<dyn TimeProvider> = Arc::new(clock.clone());

    let mut server = ServerConfig::builder_with_details(provider(), time.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(client_verifier.clone())
        .with_single_cert(chain.clone(), key.clone_key())?;
    // The server picks the first of these that the client has too.
    server.alpn_protocols = PROTOCOLS.newest_first().map(alpn).collect();

    let mut client = ClientConfig::builder_with_details(provider(), time)
        .with_protocol_versions(&[&TLS13])?
        .with_webpki_verifier(server_verifier)
        .with_client_auth_cert(chain.clone(), key.clone_key())?;
    client.alpn_protocols.clone_from(&server.alpn_protocols);

    let server = server_config(server, transport_config(1, STRANGER_WINDOW_BYTES))?;
    // The peer may open streams once it has proven itself.
    let client = client_config(client, transport_config(0, CONNECTION_WINDOW_BYTES))?;
    Ok(Tls { server, client, verifier: client_verifier, material })
}

/// Configures the accepting side of QUIC, without resumption or early data.
pub(super) fn server_config(
    mut tls: ServerConfig,
    transport: TransportConfig,
) -> Result<quinn::ServerConfig, Error> {
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.send_tls13_tickets = 0;
    tls.max_early_data_size = 0;
    let tls = QuicServerConfig::try_from(tls).map_err(|e| Error::General(e.to_string()))?;
    let mut server = quinn::ServerConfig::with_crypto(Arc::new(tls));
    server
        .transport_config(Arc::new(transport))
        .max_incoming(ATTEMPTS_MAX)
        .incoming_buffer_size(ATTEMPT_BYTES_MAX)
        .incoming_buffer_size_total(ATTEMPTS_BYTES_MAX);
    Ok(server)
}

/// Configures the dialing side of QUIC, without resumption or early data.
pub(super) fn client_config(
    mut tls: ClientConfig,
    transport: TransportConfig,
) -> Result<quinn::ClientConfig, Error> {
    tls.resumption = Resumption::disabled();
    tls.enable_early_data = false;
    let tls = QuicClientConfig::try_from(tls).map_err(|e| Error::General(e.to_string()))?;
    let mut client = quinn::ClientConfig::new(Arc::new(tls));
    client.transport_config(Arc::new(transport));
    Ok(client)
}

/// Returns the peer's verified certificate chain, leaf first. Empty until the handshake completes.
pub(super) fn peer_chain(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let identity = connection.peer_identity().and_then(|any| any.downcast().ok());
    identity.map_or_default(|chain| *chain)
}

/// Raises the stream and window limits once the peer is authenticated.
pub(super) fn raise_limits(connection: &Connection) {
    connection.set_receive_window(VarInt::from_u32(CONNECTION_WINDOW_BYTES));
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(STREAMS_MAX));
}

pub(super) fn transport_config(streams_max: u32, window_bytes: u32) -> TransportConfig {
    // By default, a slow link acknowledges every packet, which adds a twentieth to its traffic.
    // The delay never exceeds the round-trip time or 25 ms, whichever is longer.
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements
        .ack_eliciting_threshold(VarInt::from_u32(3))
        .max_ack_delay(Some(Duration::from_millis(400)));
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_concurrent_bidi_streams(VarInt::from_u32(streams_max))
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW_BYTES))
        .receive_window(VarInt::from_u32(window_bytes))
        .send_window(u64::from(CONNECTION_WINDOW_BYTES))
        .datagram_receive_buffer_size(None)
        // Probing for larger packets would cost more than the handshake, on every contact.
        .mtu_discovery_config(None)
        .ack_frequency_config(Some(acknowledgements))
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_MS_MAX))));
    transport
}

/// Checks the CA, certificate and key for the node `name`. Unlike startup, this reports every
/// problem instead of only the first. Does nothing unless all three are configured.
#[must_use]
pub fn check_files(settings: &config::PeerConfig, name: &str, clock: &Clock) -> FileFindings {
    let mut found = FileFindings::default();
    let Ok(files) = Files::new(settings, name) else { return found };
    let authorities = found.take(files.authorities());
    let chain = found.take(files.own.chain());
    let key = found.take(files.own.private_key());
    found.check_mode(files.own.key);
    if let Some(authorities) = &authorities {
        for authority in authorities {
            if !certificate::is_ca(authority).unwrap_or_default() {
                found.take(Err::<(), _>(unusable(files.ca, NOT_A_CA)));
            }
        }
    }
    let ca_end = chain.as_ref().zip(authorities.as_ref());
    let ca_end = ca_end.and_then(|(chain, all)| certificate::ca_expiry(chain, all));
    if let Some(end) = ca_end {
        found.check_ca_expiry(files.ca, end, clock);
    }
    if let Some(own) = chain.as_ref().and_then(|chain| chain.first()) {
        if !certificate::contains_name(&certificate::dns_names(own), name) {
            found.take(Err::<(), _>(files.missing_name_error()));
        }
        // A renewal would extend nothing.
        if ca_end != certificate::validity(own).ok().map(|(_, end)| end) {
            found.check_expiry(files.own.cert, own, &files.own.creation_advice(), clock);
        }
    }
    if let (Some(authorities), Some(chain), Some(key)) = (authorities, chain, key) {
        let material = Material { authorities, chain, key };
        found.take(files.own.certified_key(&material.chain, &material.key));
        if let Some(own) = material.chain.first() {
            let end = certificate::validity(own).map_or_default(|(_, end)| end.rfc3339());
            let verified = files.verify(&material, own, clock.now());
            found.take(verified.map_err(|e| files.explain(e, &end)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_runtime::clock::Fixed;

    /// 2026-01-01T00:00:00Z
    const NOW: u64 = 1_767_225_600_000_000;

    struct Dir {
        dir: tempfile::TempDir,
        clock: Clock,
    }

    impl Dir {
        /// Creates valid files for the node `n1`.
        fn new() -> Self {
            let clock = Clock::from_source(Fixed::new(NOW, 1));
            let this = Self { dir: tempfile::tempdir().unwrap(), clock };
            let (ca, ca_key) = certificate::make_ca(&this.clock).unwrap();
            this.write("ca.pem", &ca);
            this.write("ca-key.pem", &ca_key);
            this.node("n1");
            this
        }

        fn write(&self, name: &str, text: &str) {
            std::fs::write(self.dir.path().join(name), text).unwrap();
        }

        fn read(&self, name: &str) -> String {
            std::fs::read_to_string(self.dir.path().join(name)).unwrap()
        }

        fn node(&self, name: &str) {
            let ca = self.read("ca.pem");
            let key = self.read("ca-key.pem");
            let (cert, key) = certificate::make_node(&self.clock, &ca, &key, name, &[]).unwrap();
            self.write("n1.pem", &cert);
            self.write("n1-key.pem", &key);
        }

        fn load_at(&self, clock: &Clock) -> Result<Loaded<Tls>, CertificateError> {
            let path = |name| Some(self.dir.path().join(name));
            let listen = "127.0.0.1:0".parse().unwrap();
            let ca = path("ca.pem");
            let cert = path("n1.pem");
            let key = path("n1-key.pem");
            load(&config::PeerConfig { listen, advertise: None, ca, cert, key }, "n1", clock)
        }

        /// Asserts that loading fails with an error that names `file` and contains `said`.
        fn rejected(&self, file: &str, said: &str) {
            let error = self.load_at(&self.clock).err().expect("refused").to_string();
            assert!(error.contains(&format!("/{file}")), "{error}");
            assert!(error.contains(said), "{error}");
        }
    }

    #[test]
    fn good_files_load_and_so_does_a_bundle_of_authorities() {
        let dir = Dir::new();
        assert!(dir.load_at(&dir.clock).is_ok());
        let (other, _) = certificate::make_ca(&dir.clock).unwrap();
        dir.write("ca.pem", &format!("{other}{}", dir.read("ca.pem")));
        assert!(dir.load_at(&dir.clock).is_ok());
    }

    #[test]
    fn missing_files_and_files_with_other_content_are_named() {
        for (file, command) in [
            ("ca.pem", "kvs cert ca"),
            ("n1.pem", "kvs cert node n1"),
            ("n1-key.pem", "kvs cert node n1"),
        ] {
            let dir = Dir::new();
            dir.write(file, "nothing of the kind");
            dir.rejected(file, command);
            dir.write(file, "-----BEGIN CERTIFICATE-----\n!\n-----END CERTIFICATE-----\n");
            dir.rejected(file, command);
            std::fs::remove_file(dir.dir.path().join(file)).unwrap();
            dir.rejected(file, command);
        }
    }

    #[test]
    fn a_key_of_another_certificate_is_found() {
        let dir = Dir::new();
        let cert = dir.read("n1.pem");
        dir.node("n1");
        dir.write("n1.pem", &cert);
        dir.rejected("n1-key.pem", "does not match the certificate in");
    }

    #[test]
    fn a_certificate_of_another_authority_is_found() {
        let dir = Dir::new();
        let other = Dir::new();
        dir.write("ca.pem", &other.read("ca.pem"));
        dir.rejected("n1.pem", "is not signed by the CA in");
        dir.write("ca.pem", &dir.read("n1.pem"));
        dir.rejected("ca.pem", "not a CA certificate");
    }

    #[test]
    fn a_certificate_without_the_nodes_name_is_found() {
        let dir = Dir::new();
        dir.node("n2");
        dir.rejected("n1.pem", "does not list node.name `n1`");
    }

    #[test]
    fn a_certificate_outside_its_validity_loads() {
        let dir = Dir::new();
        let at = |micros| dir.load_at(&Clock::from_source(Fixed::new(micros, 1)));
        for (micros, when) in
            [(NOW + 732 * 86_400_000_000, "expired"), (NOW - 7_200_000_000, "early")]
        {
            let until = at(micros).expect(when).validity.1.rfc3339();
            assert_eq!(&until[..10], "2028-01-02", "{when}");
        }
        // Other problems are still reported.
        let other = Dir::new();
        dir.write("ca.pem", &other.read("ca.pem"));
        let error = at(NOW + 732 * 86_400_000_000).err().expect("refused").to_string();
        assert!(error.contains("is not signed by the CA in"), "{error}");
    }
}
