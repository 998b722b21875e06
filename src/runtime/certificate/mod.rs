//! Creates and inspects the cluster's CA and node certificates.
//!
//! Certificates use ECDSA P-256, list the node name as a subject alternative name, and work for
//! both HTTPS and peer connections. `files` loads them and [`renewal`] reloads them when they
//! change. Private keys get their entropy from aws-lc-rs rather than from [`Clock`].

pub mod files;
pub mod renewal;

pub use files::FileFindings;

use std::net::IpAddr;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType, SerialNumber,
};
use serde::Serialize;
use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::clock::Clock;
use kvs_core::model::{Member, Timestamp, pem};

const DAY: Duration = Duration::from_secs(86_400);
/// Ten years.
const CA_VALIDITY: Duration = DAY.saturating_mul(3652);
/// Two years.
const NODE_VALIDITY: Duration = DAY.saturating_mul(731);
/// The DNS limit on the length of a host name.
const HOST_BYTES_MAX: usize = 253;
/// Hosts per certificate.
const HOSTS_MAX: usize = 64;
/// How many earlier CAs a chain leads back to. Each adds two certificates to every handshake.
const FORMER_CAS_MAX: usize = 3;

/// A certificate or key could not be created, read or used. The message suggests a fix.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct CertificateError(pub String);

impl CertificateError {
    /// Returns the error `WHAT: PROBLEM`.
    pub fn unusable(what: impl Into<String>, problem: impl Into<String>) -> Self {
        Self(format!("{}: {}", what.into(), problem.into()))
    }

    fn name(name: &str, problem: &str) -> Self {
        Self(format!("cannot use `{name}` in a certificate: {problem}"))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn generation_error(error: rcgen::Error) -> CertificateError {
    CertificateError(format!("cannot create the certificate: {error}"))
}

/// Creates a certificate authority and returns its certificate and private key as PEM.
///
/// # Errors
/// Fails if the system's random number generator fails.
pub fn make_ca(clock: &Clock) -> Result<(String, String), CertificateError> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generation_error)?;
    // A random name lets several CAs share one file.
    let mark = u32::from_be_bytes(clock.random());
    let mut params = params(clock, &format!("kvs CA {mark:08x}"), clock.now().plus(CA_VALIDITY));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let certificate = params.self_signed(&key).map_err(generation_error)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Creates a node certificate signed by the CA and returns it with its private key as PEM.
///
/// The subject alternative names are `name` and `hosts` (DNS names or IP addresses), without
/// duplicates. The certificate expires no later than the CA.
///
/// # Errors
/// Fails if a name is invalid, the CA is malformed or expired, or the key belongs to another CA.
pub fn make_node(
    clock: &Clock,
    ca_cert_pem: &str,
    ca_key_pem: &str,
    name: &str,
    hosts: &[String],
) -> Result<(String, String), CertificateError> {
    check_node_name(name)?;
    let names = subject_names(name, hosts)?;
    let Authority { issuer, end, .. } = authority(clock, ca_cert_pem, ca_key_pem)?;
    let mut params = params(clock, name, clock.now().plus(NODE_VALIDITY).min(end));
    params.subject_alt_names = names;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(generation_error)?;
    let certificate = params.signed_by(&key, &issuer).map_err(generation_error)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Has the `old` CA vouch for the `new` one, so that a site that knows only the old CA accepts the
/// new one's certificates. Each is given as its certificate file and its key, in PEM.
///
/// Returns what a node sends after its own certificate: the cross-signed certificate, the old CA's
/// own, and the start of the `earlier` chain that the old CA's nodes have sent.
///
/// # Errors
/// Fails if either CA is malformed or expired, or does not match its key.
pub fn cross_sign(
    clock: &Clock,
    old: (&str, &str),
    new: (&str, &str),
    earlier: &str,
) -> Result<String, CertificateError> {
    let old = authority(clock, old.0, old.1)?;
    let new = authority(clock, new.0, new.1)?;
    let mut params = params(clock, "", old.end.min(new.end));
    params.distinguished_name = subject_of(&parse(&new.der)?)?;
    // It may have to vouch for its own successor.
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.use_authority_key_identifier_extension = true;
    let signed = params.signed_by(new.issuer.key(), &old.issuer).map_err(generation_error)?;
    let earlier = certificates(earlier).unwrap_or_default();
    let chain = [signed.der().to_vec(), old.der].into_iter().chain(earlier);
    Ok(chain.take(2 * FORMER_CAS_MAX).map(|der| pem::encode("CERTIFICATE", der)).collect())
}

/// Copies a subject with its encoding, because verifiers compare the bytes.
fn subject_of(certificate: &X509Certificate<'_>) -> Result<DistinguishedName, CertificateError> {
    let unusual = || CertificateError::unusable("the new CA", "has a subject that kvs cannot copy");
    let mut subject = DistinguishedName::new();
    for part in certificate.subject().iter_attributes() {
        let oid: Vec<_> = part.attr_type().iter().ok_or_else(unusual)?.collect();
        let text = part.as_str().map_err(|_| unusual())?;
        let value = match part.attr_value().tag() {
            Tag::PrintableString => {
                DnValue::PrintableString(text.try_into().map_err(generation_error)?)
            }
            Tag::Ia5String => DnValue::Ia5String(text.try_into().map_err(generation_error)?),
            _ => text.into(),
        };
        subject.push(DnType::from_oid(&oid), value);
    }
    Ok(subject)
}

fn params(clock: &Clock, common_name: &str, valid_until: Timestamp) -> CertificateParams {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, common_name);
    params.distinguished_name = subject;
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    // A machine without a clock battery starts in 1970, and its programs must still accept this.
    params.not_before = epoch;
    params.not_after = epoch + Duration::from_secs(valid_until.micros() / 1_000_000);
    // RFC 5280 requires a positive serial. Setting the second bit keeps its length constant.
    let mut serial: [u8; 16] = clock.random();
    if let Some(first) = serial.first_mut() {
        *first = (*first & 0x7f) | 0x40;
    }
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

/// A CA that can sign.
struct Authority {
    issuer: Issuer<'static, KeyPair>,
    der: Vec<u8>,
    end: Timestamp,
}

/// Finds the CA in `cert_pem` that matches `key_pem`.
fn authority(clock: &Clock, cert_pem: &str, key_pem: &str) -> Result<Authority, CertificateError> {
    let what = "the CA's key";
    let key = files::parse_private_key(key_pem).and_then(|der| KeyPair::try_from(&der).ok());
    let key = key.ok_or_else(|| {
        let instead = files::instead_of_key(key_pem);
        let problem = format!("is not a private key in PKCS #8 PEM: {instead} use `ca-key.pem`");
        CertificateError::unusable(what, problem)
    })?;
    let public = key.subject_public_key_info();
    for der in certificates(cert_pem)? {
        let certificate = parse(&der)?;
        if certificate.public_key().raw != public.as_slice() {
            continue;
        }
        if !certificate.is_ca() {
            let problem = "is a node certificate, not a CA; use `ca.pem`";
            return Err(CertificateError::unusable("the CA's certificate", problem));
        }
        let end = timestamp(certificate.validity().not_after.timestamp());
        if end <= clock.now() {
            let problem = format!("expired at {}; create a new one (`kvs cert ca`)", end.rfc3339());
            return Err(CertificateError::unusable("the CA's certificate", problem));
        }
        let issuer = Issuer::from_ca_cert_der(&der.as_slice().into(), key);
        return Ok(Authority { issuer: issuer.map_err(generation_error)?, der, end });
    }
    let problem = "does not match any certificate in the CA file; use the pair from `kvs cert ca`";
    Err(CertificateError::unusable(what, problem))
}

fn subject_names(name: &str, hosts: &[String]) -> Result<Vec<SanType>, CertificateError> {
    if hosts.len() > HOSTS_MAX {
        let problem = format!("too many hosts ({}); use at most {HOSTS_MAX}", hosts.len());
        return Err(CertificateError::name(name, &problem));
    }
    let mut names = vec![dns_name(name)?];
    for host in hosts {
        let entry = host_name(host)?;
        if !names.contains(&entry) {
            names.push(entry);
        }
    }
    Ok(names)
}

/// Checks that `host` can be used in a certificate.
///
/// # Errors
/// Fails unless `host` is a valid DNS name or IP address.
pub fn check_host(host: &str) -> Result<(), CertificateError> {
    host_name(host).map(drop)
}

fn host_name(host: &str) -> Result<SanType, CertificateError> {
    match host.parse::<IpAddr>() {
        Ok(address) => Ok(SanType::IpAddress(address)),
        Err(_) => dns_name(host),
    }
}

fn dns_name(name: &str) -> Result<SanType, CertificateError> {
    check_dns(name)?;
    let text = name.try_into().map_err(generation_error)?;
    Ok(SanType::DnsName(text))
}

fn check_node_name(name: &str) -> Result<(), CertificateError> {
    Member::check_name(name).map_err(|e| CertificateError::name(name, &e.to_string()))?;
    check_dns(name)
}

/// Checks that TLS can verify `name`: rustls rejects a name whose last label is a number.
fn check_dns(name: &str) -> Result<(), CertificateError> {
    if name.len() > HOST_BYTES_MAX || !name.split('.').all(is_label) {
        let problem = "it is neither a DNS name nor an IP address; use parts of 1 to 63 letters, \
                       digits or `-`, joined by `.`";
        return Err(CertificateError::name(name, problem));
    }
    let last = name.rsplit('.').next().unwrap_or_default().to_ascii_lowercase();
    let hex = last.strip_prefix("0x").is_some_and(|h| h.bytes().all(|b| b.is_ascii_hexdigit()));
    if hex || last.bytes().all(|b| b.is_ascii_digit()) {
        let problem = "TLS reads a name that ends in a number as an IP address; use a name such \
                       as `n1`";
        return Err(CertificateError::name(name, problem));
    }
    Ok(())
}

fn is_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && !label.starts_with('-')
        && !label.ends_with('-')
        && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
}

/// A summary of a certificate, as printed by `kvs cert show`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Description {
    /// The subject's distinguished name.
    pub subject: String,
    /// The issuer's distinguished name.
    pub issuer: String,
    /// The DNS names in the subject alternative names, including the node name.
    pub names: Vec<String>,
    /// The IP addresses in the subject alternative names.
    pub addresses: Vec<String>,
    /// Start of the validity period (RFC 3339).
    pub not_before: String,
    /// End of the validity period (RFC 3339).
    pub not_after: String,
    /// Whether the certificate may sign others.
    pub is_ca: bool,
    /// The serial number as colon-separated hex bytes.
    pub serial: String,
    /// The BLAKE3 hash of the DER encoding, in hex.
    pub blake3: String,
}

impl Description {
    /// Whether clients can reach a node with this certificate at `host`, a name or an IP address.
    pub fn covers(&self, host: &str) -> bool {
        match host.parse::<IpAddr>() {
            Ok(address) => self.addresses.contains(&address.to_string()),
            Err(_) => contains_name(&self.names, host),
        }
    }
}

/// Describes the first certificate in `pem`.
///
/// # Errors
/// Fails if there is no certificate or one is malformed.
pub fn describe(pem: &str) -> Result<Description, CertificateError> {
    describe_all(pem)?.into_iter().next().ok_or_else(no_certificate)
}

/// Describes every certificate in `pem`.
///
/// # Errors
/// See [`describe`].
pub fn describe_all(pem: &str) -> Result<Vec<Description>, CertificateError> {
    certificates(pem)?.iter().map(|der| describe_der(der)).collect()
}

fn describe_der(der: &[u8]) -> Result<Description, CertificateError> {
    let certificate = parse(der)?;
    let validity = certificate.validity();
    let (names, addresses) = alternative_names(&certificate);
    Ok(Description {
        subject: certificate.subject().to_string(),
        issuer: certificate.issuer().to_string(),
        names,
        addresses,
        not_before: timestamp(validity.not_before.timestamp()).rfc3339(),
        not_after: timestamp(validity.not_after.timestamp()).rfc3339(),
        is_ca: certificate.is_ca(),
        serial: certificate.raw_serial_as_string(),
        blake3: blake3::hash(der).to_string(),
    })
}

/// Returns the subject, or an empty string if the certificate is malformed.
pub fn subject(der: &[u8]) -> String {
    parse(der).map_or_default(|certificate| certificate.subject().to_string())
}

/// Returns the DNS names, or an empty list if the certificate is malformed.
pub fn dns_names(der: &[u8]) -> Vec<String> {
    parse(der).map_or_default(|c| alternative_names(&c).0)
}

/// Whether `names` contains `name`, ignoring ASCII case (RFC 4343). Wildcards never match.
pub fn contains_name(names: &[String], name: &str) -> bool {
    names.iter().any(|n| n.eq_ignore_ascii_case(name))
}

/// Returns the start and end of the validity period.
///
/// # Errors
/// Fails if the certificate cannot be parsed.
pub fn validity(der: &[u8]) -> Result<(Timestamp, Timestamp), CertificateError> {
    let certificate = parse(der)?;
    let validity = certificate.validity();
    Ok((timestamp(validity.not_before.timestamp()), timestamp(validity.not_after.timestamp())))
}

/// Returns when the CA expires that has signed a certificate of `chain`. Of several such
/// `authorities`, the one that lasts longest counts.
pub fn ca_expiry<T: AsRef<[u8]>>(chain: &[T], authorities: &[T]) -> Option<Timestamp> {
    let chain: Vec<_> = chain.iter().filter_map(|der| parse(der.as_ref()).ok()).collect();
    let authorities = authorities.iter().filter_map(|der| parse(der.as_ref()).ok());
    let issuers = authorities.filter(|ca| chain.iter().any(|it| it.issuer() == ca.subject()));
    issuers.map(|ca| timestamp(ca.validity().not_after.timestamp())).max()
}

/// Returns whether the certificate may sign others.
///
/// # Errors
/// Fails if the certificate cannot be parsed.
pub fn is_ca(der: &[u8]) -> Result<bool, CertificateError> {
    Ok(parse(der)?.is_ca())
}

fn alternative_names(certificate: &X509Certificate<'_>) -> (Vec<String>, Vec<String>) {
    let mut names = Vec::new();
    let mut addresses = Vec::new();
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return (names, addresses);
    };
    for name in &extension.value.general_names {
        match name {
            GeneralName::DNSName(name) => names.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => addresses.extend(address(bytes)),
            _ => {}
        }
    }
    (names, addresses)
}

fn address(bytes: &[u8]) -> Option<String> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    v4.or(v6).ok().map(|address| address.to_string())
}

/// Extracts the certificate blocks, failing if there are none.
fn certificates(text: &str) -> Result<Vec<Vec<u8>>, CertificateError> {
    let found = pem::decode(text, "CERTIFICATE").map_err(|e| {
        CertificateError::unusable("the PEM text", format!("is damaged ({e}); copy it again"))
    })?;
    if found.is_empty() { Err(no_certificate()) } else { Ok(found) }
}

fn no_certificate() -> CertificateError {
    let problem = "contains no certificate; use a file such as `ca.pem` or `n1.pem`, not a key";
    CertificateError::unusable("the PEM text", problem)
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    X509Certificate::from_der(der).map(|(_, certificate)| certificate).map_err(|e| {
        CertificateError::unusable("the certificate", format!("is damaged ({e}); create a new one"))
    })
}

fn timestamp(seconds: i64) -> Timestamp {
    let seconds = u64::try_from(seconds).unwrap_or(0);
    Timestamp::saturating(seconds.saturating_mul(1_000_000))
}

#[cfg(test)]
mod tests;
