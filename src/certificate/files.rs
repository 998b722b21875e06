//! Reads certificates and private keys from files for TLS.
//!
//! Promises that an error names the file, says what it holds instead, and what helps. Takes keys in
//! PKCS#8, PKCS#1 and SEC1.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::{CertificateError, validity};
use crate::clock::Clock;
use crate::model::Timestamp;
use crate::model::member::RENEW_BEFORE;

/// The cryptography of all TLS.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// The file of a certificate, which intermediate ones may follow, and that of its private key.
#[derive(Clone, Copy)]
pub(crate) struct CertifiedFiles<'a> {
    pub(crate) cert: &'a Path,
    pub(crate) key: &'a Path,
    /// The name for which `kvs cert node` makes both.
    pub(crate) name: &'a str,
}

impl CertifiedFiles<'_> {
    /// The certificate, then those that prove it; at least one.
    pub(crate) fn chain(&self) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        read_certificates(self.cert, &self.make_node())
    }

    pub(crate) fn private_key(&self) -> Result<PrivateKeyDer<'static>, CertificateError> {
        let make_node = self.make_node();
        let bytes = read_file(self.key, &make_node)?;
        PrivateKeyDer::from_pem_slice(&bytes).map_err(|_| {
            let instead = instead_of_key(&bytes);
            unusable(self.key, format!("holds no usable private key: {instead} {make_node}"))
        })
    }

    /// Checks that the key is that of the first certificate, and returns both for TLS.
    pub(crate) fn certified(
        &self,
        chain: &[CertificateDer<'static>],
        key: &PrivateKeyDer<'static>,
    ) -> Result<CertifiedKey, CertificateError> {
        let loaded = provider().key_provider.load_private_key(key.clone_key()).map_err(|e| {
            let make_node = self.make_node();
            unusable(
                self.key,
                format!(
                    "holds a key that TLS does not take ({e}); use ECDSA on P-256 or P-384, \
                     Ed25519, or RSA of 2048 to 8192 bits, or {make_node}"
                ),
            )
        })?;
        let pair = |chain: &[_]| CertifiedKey::new(chain.to_vec(), Arc::clone(&loaded));
        let certified = pair(chain);
        if certified.keys_match().is_ok() {
            return Ok(certified);
        }
        let cert = self.cert.display();
        let others = chain.get(1..).unwrap_or_default();
        if others.iter().any(|other| pair(std::slice::from_ref(other)).keys_match().is_ok()) {
            let problem = "holds the node's certificate after others; put it first, then those \
                           that prove it";
            return Err(unusable(self.cert, problem));
        }
        let problem = format!(
            "is not the key of the certificate in {cert}; use the two files that one `kvs cert \
             node {}` made",
            self.name,
        );
        Err(unusable(self.key, problem))
    }

    /// From when and until when `own`, the first certificate of the chain, is valid.
    pub(crate) fn validity(&self, own: &[u8]) -> Result<(Timestamp, Timestamp), CertificateError> {
        validity(own).map_err(|e| unusable(self.cert, e.to_string()))
    }

    /// Checks that `own` is valid now.
    pub(crate) fn check_time(&self, own: &[u8], clock: &Clock) -> Result<(), CertificateError> {
        let (from, until) = self.validity(own)?;
        let (now, make_node) = (clock.now(), self.make_node());
        let problem = if now > until {
            format!("expired at {}; {make_node}", until.rfc3339())
        } else if now < from {
            let from = from.rfc3339();
            format!("is not valid before {from}; correct this machine's clock, or {make_node}")
        } else {
            return Ok(());
        };
        Err(unusable(self.cert, problem))
    }

    pub(crate) fn make_node(&self) -> String {
        format!("make one with `kvs cert node {}`", self.name)
    }

    pub(crate) fn warn_if_readable(&self) {
        if let Some(problem) = readable_by_others(self.key) {
            tracing::warn!("{problem}");
        }
    }
}

/// The mode of a file or directory that others than its owner can get at. Where root owns it, its
/// group may read: so containers get their secrets.
pub(crate) fn open_to_others(path: &Path) -> Option<u32> {
    let found = std::fs::metadata(path).ok()?;
    let closed_to = if found.uid() == 0 { 0o037 } else { 0o077 };
    Some(found.mode() & 0o777).filter(|mode| mode & closed_to != 0)
}

/// What to say where others than its owner can read a private key.
pub(crate) fn readable_by_others(key: &Path) -> Option<String> {
    open_to_others(key)?;
    let key = key.display();
    Some(format!("{key}: other users can read this private key; run `chmod 600 {key}`"))
}

pub(crate) fn unusable(path: &Path, problem: impl Into<String>) -> CertificateError {
    CertificateError::unusable(path.display().to_string(), problem)
}

fn read_file(path: &Path, if_missing: &str) -> Result<Vec<u8>, CertificateError> {
    std::fs::read(path).map_err(|error| {
        let advice = advice(&error, if_missing);
        CertificateError(format!("cannot read {}: {error}; {advice}", path.display()))
    })
}

/// Reads all certificates in a file, at least one. `advice` says how to get such a file.
pub(crate) fn read_certificates(
    path: &Path,
    advice: &str,
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let text = read_file(path, advice)?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    let found = found.map_err(|e| unusable(path, format!("is damaged PEM ({e}); {advice}")))?;
    if found.is_empty() {
        let instead = instead_of_certificate(&text);
        return Err(unusable(path, format!("holds no certificate in PEM: {instead} {advice}")));
    }
    Ok(found)
}

/// What is wrong, or soon will be, with the files of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileFindings {
    /// What keeps others from accepting this node.
    pub faults: Vec<String>,
    /// What should be changed, but keeps nothing from working today.
    pub warnings: Vec<String>,
}

impl FileFindings {
    /// The value; an error becomes a fault.
    pub(crate) fn take<T>(&mut self, result: Result<T, CertificateError>) -> Option<T> {
        if let Err(CertificateError(fault)) = &result
            && !self.faults.contains(fault)
        {
            self.faults.push(fault.clone());
        }
        result.ok()
    }

    /// Warns of a certificate (DER) that ends soon. One that has ended is a fault of another check.
    pub(crate) fn check_end(&mut self, file: &Path, der: &[u8], advice: &str, clock: &Clock) {
        let Ok((_, end)) = validity(der) else { return };
        if end > clock.now() && end.since(clock.now()) < RENEW_BEFORE {
            let (file, end) = (file.display(), end.rfc3339());
            self.warnings.push(format!("{file}: expires at {end}; {advice} before that"));
        }
    }

    /// Warns of a private key that others can read.
    pub(crate) fn check_mode(&mut self, key: &Path) {
        self.warnings.extend(readable_by_others(key));
    }
}

/// What to do about a file that cannot be read. `missing` is the advice for a file that does not
/// exist: to make one would be wrong advice for a file that is there.
fn advice(error: &io::Error, missing: &str) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => missing.to_owned(),
        io::ErrorKind::PermissionDenied => {
            "it may be there: let the user that runs this node read it and enter its directory \
             (`ls -l`, `chown`)"
                .to_owned()
        }
        _ => "name a file that can be read".to_owned(),
    }
}

/// Says what `bytes` hold, where they lack the private key that was expected.
pub(super) fn instead_of_key(bytes: &[u8]) -> &'static str {
    let text = String::from_utf8_lossy(bytes);
    let begins = |label: &str| text.contains(&format!("-----BEGIN {label}"));
    if begins("ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        "the key is encrypted with a passphrase, which a node cannot ask for; decrypt it with \
         `openssl pkey -in ENCRYPTED -out KEY` and `chmod 600 KEY`, or"
    } else if begins("CERTIFICATE REQUEST") {
        "it is a request for a certificate;"
    } else if begins("CERTIFICATE") {
        "it is a certificate;"
    } else if begins("PUBLIC KEY") {
        "it is a public key;"
    } else {
        other(bytes)
    }
}

/// Says what `bytes` hold, where they lack the certificate that was expected.
fn instead_of_certificate(bytes: &[u8]) -> &'static str {
    let text = String::from_utf8_lossy(bytes);
    if text.contains("-----BEGIN CERTIFICATE REQUEST") {
        "it is a request for a certificate;"
    } else if text.contains("PRIVATE KEY-----") {
        "it is a private key;"
    } else {
        other(bytes)
    }
}

fn other(bytes: &[u8]) -> &'static str {
    if bytes.trim_ascii().is_empty() {
        "the file is empty;"
    } else if bytes.first() == Some(&0x30) && std::str::from_utf8(bytes).is_err() {
        "it is DER, the binary form; convert it to PEM with `openssl`, or"
    } else if bytes.windows(10).any(|part| part == b"gossip_key") {
        "it is a cluster's secret file;"
    } else {
        "it is not PEM;"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_another_kind_is_named() {
        for (bytes, words) in [
            (&b"-----BEGIN ENCRYPTED PRIVATE KEY-----\nx"[..], "openssl pkey"),
            (b"-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n", "encrypted"),
            (b"-----BEGIN CERTIFICATE-----", "it is a certificate"),
            (b"-----BEGIN CERTIFICATE REQUEST-----", "a request"),
            (b"-----BEGIN PUBLIC KEY-----", "a public key"),
            (b" \n", "is empty"),
            (b"\x30\x82\xff", "DER"),
            (b"gossip_key = 1", "secret file"),
            (b"hello", "not PEM"),
        ] {
            assert!(instead_of_key(bytes).contains(words), "{words}");
        }
        assert!(instead_of_certificate(b"-----BEGIN PRIVATE KEY-----").contains("a private key"));
        assert!(instead_of_certificate(b"").contains("is empty"));
    }

    #[test]
    fn a_file_that_may_be_there_is_not_to_be_made_anew() {
        let advice = |kind: io::ErrorKind| advice(&kind.into(), "make one");
        assert_eq!(advice(io::ErrorKind::NotFound), "make one");
        for kind in [io::ErrorKind::PermissionDenied, io::ErrorKind::IsADirectory] {
            assert!(!advice(kind).contains("make"), "{kind}");
        }
    }
}
