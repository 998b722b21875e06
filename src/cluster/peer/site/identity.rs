//! The TLS and QUIC settings of sites.
//!
//! A site presents a bare Ed25519 public key (RFC 7250), which cannot expire. A hub presents its
//! certificate together with the CA, of which the site knows only a hash.

use rustls::crypto::aws_lc_rs::kx_group;

use std::ops::RangeInclusive;
use std::sync::Arc;

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use quinn::{ConnectionId, TransportConfig, ValidationTokenConfig};
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError as Verdict, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    RootCertStore, ServerConfig, SignatureScheme,
};

use super::congestion;
use crate::peer::tls::{self, Material};
use kvs_core::model::{CaHash, SiteKey, Timestamp};
use kvs_runtime::certificate::{self, files::provider};
use kvs_runtime::clock::Clock;

/// The ALPN identifier. It never changes, so that the hello can explain a mismatch of versions.
const PROTOCOL: &[u8] = b"kvs-site";
/// A site's first connection id starts with this, so that a hub can choose the TLS settings and the
/// limits before it does any work.
pub(super) const MARK: [u8; 8] = *b"kvs-site";
/// What precedes an Ed25519 public key and an Ed25519 seed in DER (RFC 8410).
const PUBLIC_HEAD: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";
const SECRET_HEAD: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// A site's streams: 8 for syncing, and 64 for forwarded requests.
const STREAMS_MAX: u32 = 72;
/// The windows are small, because a hub needs them for each site. At round trips of 70 ms, a stream
/// carries up to 30 Mbit/s.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// Both lanes and a backlog of records can fill their streams at once. If they could fill this window
/// too, a small write would have to wait until it reopens.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 4 * STREAM_WINDOW_BYTES;

/// Returns the public key that belongs to the private key in a join string.
#[expect(clippy::expect_used, reason = "every 32 bytes are a seed, and give a key of that size")]
pub fn site_key(secret: &[u8; 32]) -> SiteKey {
    let pair = Ed25519KeyPair::from_seed_unchecked(secret).expect("a seed");
    SiteKey(pair.public_key().as_ref().try_into().expect("a public key"))
}

/// Parses what a site presents instead of a certificate.
pub(super) fn presented_key(der: &[u8]) -> Option<SiteKey> {
    der.strip_prefix(PUBLIC_HEAD)?.try_into().ok().map(SiteKey)
}

pub(super) fn signer(secret: &[u8; 32]) -> Result<CertifiedKey, Error> {
    let private = PrivateKeyDer::Pkcs8([SECRET_HEAD, secret].concat().into());
    let public = [PUBLIC_HEAD, &site_key(secret).0].concat();
    Ok(CertifiedKey::new(vec![public.into()], provider().key_provider.load_private_key(private)?))
}

pub(super) fn ca_hash(authority: &CertificateDer<'_>) -> CaHash {
    blake3::hash(authority).into()
}

/// What a hub presents to sites.
#[derive(Debug)]
struct HubChain {
    /// The hub's own certificate, any that follow it in its file, and its CA.
    all: CertifiedKey,
    /// When each of them has to be left out.
    ends: Vec<Timestamp>,
    clock: Clock,
}

impl HubChain {
    fn new(material: &Material, clock: &Clock) -> Result<Self, Error> {
        let mut chain = material.chain.clone();
        let end = |der: &[u8]| certificate::validity(der).map_or(Timestamp::MAX, |(_, end)| end);
        let mut ends = vec![Timestamp::MAX];
        ends.extend(material.chain.iter().skip(1).map(|der| end(der)));
        // Sending the other CAs would only cost bytes, and then a round trip.
        let is_issuer = |authority: &&CertificateDer<'static>| {
            let chain = [material.chain.as_slice(), std::slice::from_ref(*authority)].concat();
            !material.chain.contains(authority) && check_hub(&chain, &[ca_hash(authority)]).is_ok()
        };
        chain.extend(material.authorities.iter().filter(is_issuer).cloned());
        ends.resize(chain.len(), Timestamp::MAX);
        let all = CertifiedKey::from_der(chain, material.key.clone_key(), &provider())?;
        Ok(Self { all, ends, clock: clock.clone() })
    }

    /// Leaves out a former CA once it has expired. A site rejects a chain with any such certificate,
    /// even if it does not need it.
    fn current(&self) -> CertifiedKey {
        let now = self.clock.now();
        let valid = self.all.cert.iter().zip(&self.ends).filter(|(_, end)| now < **end);
        CertifiedKey::new(valid.map(|(der, _)| der.clone()).collect(), Arc::clone(&self.all.key))
    }
}

impl ResolvesServerCert for HubChain {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::new(self.current()))
    }
}

pub(super) fn hub_config(material: &Material, clock: &Clock) -> Result<quinn::ServerConfig, Error> {
    let mut server = ServerConfig::builder_with_details(provider(), Arc::new(clock.clone()))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(KeyHolder))
        .with_cert_resolver(Arc::new(HubChain::new(material, clock)?));
    server.alpn_protocols = vec![PROTOCOL.to_vec()];
    let mut server = tls::server_config(server, site_transport_config(STREAMS_MAX))?;
    let mut tokens = ValidationTokenConfig::default();
    tokens.sent(0);
    server.validation_token_config(tokens);
    Ok(server)
}

/// A post-quantum key exchange would add 2 kB to each handshake, and a site may pay for every byte.
fn site_provider() -> Arc<CryptoProvider> {
    // A proxy in front of a tunnel may insist on one of the NIST curves.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..CryptoProvider::clone(&provider()) })
}

pub(super) fn site_config(
    signer: Arc<CertifiedKey>,
    authorities: &[CaHash],
    clock: &Clock,
) -> Result<quinn::ClientConfig, Error> {
    let mut client = ClientConfig::builder_with_details(site_provider(), Arc::new(clock.clone()))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TrustedServer::Member(authorities.to_vec())))
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(signer)));
    client.alpn_protocols = vec![PROTOCOL.to_vec()];
    client.enable_sni = false;
    let mut client = tls::client_config(client, site_transport_config(0))?;
    let clock = clock.clone();
    let first_id = move || ConnectionId::new(&[MARK, clock.random()].concat());
    client.initial_dst_cid_provider(Arc::new(first_id));
    Ok(client)
}

/// Configures the TLS around a tunnel.
pub(super) fn tunnel_tls_config(clock: &Clock) -> Result<ClientConfig, Error> {
    Ok(ClientConfig::builder_with_details(site_provider(), Arc::new(clock.clone()))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TrustedServer::Anyone))
        .with_no_client_auth())
}

fn site_transport_config(streams_max: u32) -> TransportConfig {
    let mut transport = tls::transport_config(streams_max, CONNECTION_WINDOW_BYTES);
    transport
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .congestion_controller_factory(Arc::new(congestion::Factory))
        // BBR measures the link by its acknowledgements, so they must not be held back.
        .ack_frequency_config(None);
    transport
}

/// Returns when all certificates of `chain` are valid, apart from the `authorities` themselves.
pub(super) fn validity(
    chain: &[CertificateDer<'static>],
    authorities: &[CaHash],
) -> RangeInclusive<Timestamp> {
    let issued = chain.iter().filter(|der| !authorities.contains(&ca_hash(der)));
    let periods = issued.map(|der| certificate::validity(der).unwrap_or_default());
    periods.fold(Timestamp::ZERO..=Timestamp::MAX, |all, (from, until)| {
        from.max(*all.start())..=until.min(*all.end())
    })
}

/// Checks that `chain` leads to one of `authorities`, and is valid at some time.
fn check_hub(chain: &[CertificateDer<'static>], authorities: &[CaHash]) -> Result<(), Error> {
    let (own, rest) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let (known, others): (Vec<_>, Vec<_>) =
        rest.iter().cloned().partition(|der| authorities.contains(&ca_hash(der)));
    if known.is_empty() {
        return Err(Verdict::UnknownIssuer.into());
    }
    let at = kvs_runtime::clock::unix_time(*validity(chain, authorities).start());
    // A member's certificate is valid in both roles, unlike that of a web server with the same CA.
    tls::verifiers(&known)?.1.verify_client_cert(own, &others, at)?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(known);
    let own = ParsedCertificate::try_from(own)?;
    let algorithms = provider().signature_verification_algorithms.all;
    rustls::client::verify_server_cert_signed_by_trust_anchor(&own, &roots, &others, at, algorithms)
}

/// Whom a site accepts as a TLS server.
#[derive(Debug)]
enum TrustedServer {
    /// A member whose certificate comes from one of these CAs.
    Member(Vec<CaHash>),
    /// A tunnel may end at any proxy, including one that intercepts TLS. It is trusted no more than
    /// a router, because the QUIC connection inside authenticates both ends.
    Anyone,
}

impl ServerCertVerifier for TrustedServer {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Self::Member(authorities) = self {
            let chain = [own].into_iter().chain(rest).map(|der| der.clone().into_owned());
            check_hub(&chain.collect::<Vec<_>>(), authorities)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, own, signed, &provider().signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, own, signed, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts any client that has the private half of its key. The gate decides whether it is a site.
#[derive(Debug)]
struct KeyHolder;

impl ClientCertVerifier for KeyHolder {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        presented_key(own).ok_or(Verdict::BadEncoding)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(rustls::PeerIncompatible::Tls13RequiredForQuic.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = presented_key(own).ok_or(Verdict::BadEncoding)?;
        let verified = UnparsedPublicKey::new(&ED25519, key.0).verify(message, signed.signature());
        verified.map_err(|_| Verdict::BadSignature)?;
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::pem::PemObject;

    use super::*;
    use kvs_runtime::clock::Fixed;

    /// 2026-01-01T00:00:00Z
    const NOW: u64 = 1_767_225_600_000_000;
    const DAY: u64 = 86_400_000_000;

    fn ders(pem: &str) -> Vec<CertificateDer<'static>> {
        CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap).collect()
    }

    #[test]
    fn a_site_may_know_any_recent_ca_and_none_suffers_when_a_former_one_expires() {
        let time = Fixed::new(NOW, 1);
        let clock = Clock::from_source(time.clone());
        let mut cas = vec![certificate::make_ca(&clock).unwrap()];
        // The first CA has ten days left.
        time.set(NOW + 3642 * DAY);
        let mut chain = String::new();
        for at in 0..3 {
            cas.push(certificate::make_ca(&clock).unwrap());
            let [old, new] = [at, at + 1].map(|at| (cas[at].0.as_str(), cas[at].1.as_str()));
            chain = certificate::cross_sign(&clock, old, new, &chain).unwrap();
        }
        let (ca, ca_key) = &cas[3];
        let (own, key) = certificate::make_node(&clock, ca, ca_key, "n1", &[]).unwrap();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
        let material = Material { authorities: ders(ca), chain: ders(&(own + &chain)), key };
        let hub = HubChain::new(&material, &clock).unwrap();
        cas.push(certificate::make_ca(&clock).unwrap());
        let accepted = || {
            let sent = hub.current().cert;
            let accepts = |(ca, _): &(String, String)| {
                let known = [ca_hash(&ders(ca)[0])];
                check_hub(&sent, &known).is_ok() && validity(&sent, &known).contains(&clock.now())
            };
            cas.iter().map(accepts).collect::<Vec<_>>()
        };
        assert_eq!(accepted(), [true, true, true, true, false]);
        time.set(NOW + 3653 * DAY);
        assert_eq!(accepted(), [false, true, true, true, false]);
    }
}
