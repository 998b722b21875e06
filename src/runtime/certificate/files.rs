//! Loads certificates and private keys (PKCS#8, PKCS#1 or SEC1) from PEM files.
//!
//! Every error names the file, explains what is wrong with it and suggests a fix.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::{CertificateError, validity};
use crate::clock::Clock;
use crate::input;
use kvs_core::model::member::{RENEW_BEFORE, REPLACE_CA_ADVICE, REPLACE_CA_BEFORE};
use kvs_core::model::{Timestamp, pem};

/// The crypto provider used for all TLS connections.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Paths to a certificate chain and its private key.
#[derive(Clone, Copy)]
pub struct CertifiedFiles<'a> {
    /// The certificate chain, in PEM.
    pub cert: &'a Path,
    /// The private key, in PEM.
    pub key: &'a Path,
    /// The node name, used in error messages.
    pub name: &'a str,
}

impl CertifiedFiles<'_> {
    /// Reads the chain, leaf first. The result is never empty.
    ///
    /// # Errors
    /// See [`read_certificates`].
    pub fn chain(&self) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
        read_certificates(self.cert, &self.creation_advice())
    }

    /// Reads the private key.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has no key.
    pub fn private_key(&self) -> Result<PrivateKeyDer<'static>, CertificateError> {
        let make_node = self.creation_advice();
        let text = read_file(self.key, &make_node)?;
        parse_private_key(&text).ok_or_else(|| {
            let instead = instead_of_key(&text);
            unusable(self.key, format!("contains no usable private key: {instead} {make_node}"))
        })
    }

    /// Checks that the key matches the leaf certificate and pairs them for rustls.
    ///
    /// # Errors
    /// Fails if the key is unusable or belongs to another certificate.
    pub fn certified_key(
        &self,
        chain: &[CertificateDer<'static>],
        key: &PrivateKeyDer<'static>,
    ) -> Result<CertifiedKey, CertificateError> {
        let loaded = provider().key_provider.load_private_key(key.clone_key()).map_err(|e| {
            let make_node = self.creation_advice();
            unusable(
                self.key,
                format!(
                    "contains an unsupported key ({e}); use ECDSA on P-256 or P-384, Ed25519, or \
                     RSA of 2048 to 8192 bits, or {make_node}"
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
            let problem = "has its certificates in the wrong order; put the node's first, then \
                           the intermediates";
            return Err(unusable(self.cert, problem));
        }
        let problem = format!(
            "does not match the certificate in {cert}; use both files from the same run of `kvs \
             cert node {}`",
            self.name,
        );
        Err(unusable(self.key, problem))
    }

    /// Returns the validity period of the leaf certificate `own`.
    ///
    /// # Errors
    /// Fails if the certificate cannot be parsed.
    pub fn validity(&self, own: &[u8]) -> Result<(Timestamp, Timestamp), CertificateError> {
        validity(own).map_err(|e| unusable(self.cert, e.to_string()))
    }

    /// Checks that `own` is valid now.
    ///
    /// # Errors
    /// Fails if it has expired or is not valid yet.
    pub fn check_validity(&self, own: &[u8], clock: &Clock) -> Result<(), CertificateError> {
        let (from, until) = self.validity(own)?;
        let now = clock.now();
        let make_node = self.creation_advice();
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

    /// Returns advice on how to create these files.
    pub fn creation_advice(&self) -> String {
        format!("create one with `kvs cert node {}`", self.name)
    }

    /// Logs a warning if other users can read the key.
    pub fn warn_if_readable(&self) {
        if let Some(problem) = readable_by_others(self.key) {
            tracing::warn!("{problem}");
        }
    }
}

/// Returns the mode of `path` if anyone but its owner has access. Root-owned files may be
/// group-readable, because that is how containers receive secrets.
pub fn mode_if_not_private(path: &Path) -> Option<u32> {
    let found = std::fs::metadata(path).ok()?;
    let closed_to = if found.uid() == 0 { 0o037 } else { 0o077 };
    Some(found.mode() & 0o777).filter(|mode| mode & closed_to != 0)
}

/// Returns a warning if other users can read the private key.
pub fn readable_by_others(key: &Path) -> Option<String> {
    mode_if_not_private(key)?;
    let key = key.display();
    Some(format!("{key}: other users can read this private key; run `chmod 600 {key}`"))
}

/// Returns an error about the file at `path`.
pub fn unusable(path: &Path, problem: impl Into<String>) -> CertificateError {
    CertificateError::unusable(path.display().to_string(), problem)
}

/// Returns the first private key in a PEM text.
pub fn parse_private_key(text: &str) -> Option<PrivateKeyDer<'static>> {
    pem::blocks(text).ok()?.into_iter().find_map(|block| match block.label.as_str() {
        "PRIVATE KEY" => Some(PrivateKeyDer::Pkcs8(block.der.into())),
        "RSA PRIVATE KEY" => Some(PrivateKeyDer::Pkcs1(block.der.into())),
        "EC PRIVATE KEY" => Some(PrivateKeyDer::Sec1(block.der.into())),
        _ => None,
    })
}

fn read_file(path: &Path, if_missing: &str) -> Result<String, CertificateError> {
    input::read_text(path).map_err(|error| {
        let advice = advice(&error, if_missing);
        CertificateError(format!("cannot read {}: {error}; {advice}", path.display()))
    })
}

/// Reads all certificates in a file, failing if there are none. `advice` is appended to errors.
///
/// # Errors
/// Fails if the file cannot be read or is malformed.
pub fn read_certificates(
    path: &Path,
    advice: &str,
) -> Result<Vec<CertificateDer<'static>>, CertificateError> {
    let text = read_file(path, advice)?;
    let found = pem::decode(&text, "CERTIFICATE");
    let found = found.map_err(|e| unusable(path, format!("is not valid PEM ({e}); {advice}")))?;
    if found.is_empty() {
        let instead = instead_of_certificate(&text);
        return Err(unusable(path, format!("contains no PEM certificate: {instead} {advice}")));
    }
    Ok(found.into_iter().map(Into::into).collect())
}

/// Problems found in a node's certificate files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileFindings {
    /// Problems that would make clients or peers reject this node.
    pub faults: Vec<String>,
    /// Problems that do not break anything yet.
    pub warnings: Vec<String>,
}

impl FileFindings {
    /// Returns the value, or records the error as a fault.
    pub fn take<T>(&mut self, result: Result<T, CertificateError>) -> Option<T> {
        if let Err(CertificateError(fault)) = &result
            && !self.faults.contains(fault)
        {
            self.faults.push(fault.clone());
        }
        result.ok()
    }

    /// Warns if the certificate expires soon. Expired certificates are reported elsewhere.
    pub fn check_expiry(&mut self, file: &Path, der: &[u8], advice: &str, clock: &Clock) {
        let Ok((_, end)) = validity(der) else { return };
        if end > clock.now() && end.since(clock.now()) < RENEW_BEFORE {
            let file = file.display();
            let end = end.rfc3339();
            self.warnings.push(format!("{file}: expires at {end}; {advice} before then"));
        }
    }

    /// Warns if the CA in `file`, which expires at `end`, is due for replacement.
    pub fn check_ca_expiry(&mut self, file: &Path, end: Timestamp, clock: &Clock) {
        if end.since(clock.now()) < REPLACE_CA_BEFORE {
            let file = file.display();
            self.warnings
                .push(format!("{file}: expires at {}; {REPLACE_CA_ADVICE}", end.rfc3339()));
        }
    }

    /// Warns if other users can read the private key.
    pub fn check_mode(&mut self, key: &Path) {
        self.warnings.extend(readable_by_others(key));
    }
}

/// Suggests a fix for a read error. `missing` applies only if the file does not exist.
fn advice(error: &io::Error, missing: &str) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => missing.to_owned(),
        io::ErrorKind::PermissionDenied => {
            "give the user running this node access to the file and its directory (`ls -l`, \
             `chown`)"
                .to_owned()
        }
        io::ErrorKind::InvalidData => {
            "if it is in the binary DER format, convert it to PEM with `openssl`".to_owned()
        }
        _ => "check that the path is a readable file".to_owned(),
    }
}

/// Describes what a file contains instead of the expected private key.
pub(super) fn instead_of_key(text: &str) -> &'static str {
    let begins = |label: &str| text.contains(&format!("-----BEGIN {label}"));
    if begins("ENCRYPTED PRIVATE KEY") || text.contains("Proc-Type: 4,ENCRYPTED") {
        "the key is encrypted with a passphrase, which kvs cannot prompt for; decrypt it with \
         `openssl pkey -in ENCRYPTED -out KEY` and `chmod 600 KEY`, or"
    } else if begins("CERTIFICATE REQUEST") {
        "it is a certificate signing request;"
    } else if begins("CERTIFICATE") {
        "it is a certificate;"
    } else if begins("PUBLIC KEY") {
        "it is a public key;"
    } else {
        describe_other_format(text)
    }
}

/// Describes what a file contains instead of the expected certificate.
fn instead_of_certificate(text: &str) -> &'static str {
    if text.contains("-----BEGIN CERTIFICATE REQUEST") {
        "it is a certificate signing request;"
    } else if text.contains("PRIVATE KEY-----") {
        "it is a private key;"
    } else {
        describe_other_format(text)
    }
}

fn describe_other_format(text: &str) -> &'static str {
    if text.trim().is_empty() {
        "the file is empty;"
    } else if pem::blocks(text).is_err() {
        "its PEM block is damaged or cut short; copy it again, or"
    } else if text.contains("gossip_key") {
        "it is a cluster's secret file;"
    } else {
        "it is not PEM;"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_a_file_of_the_wrong_kind() {
        for (text, words) in [
            ("-----BEGIN ENCRYPTED PRIVATE KEY-----\nx", "openssl pkey"),
            ("-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n", "encrypted"),
            ("-----BEGIN CERTIFICATE-----", "it is a certificate"),
            ("-----BEGIN CERTIFICATE REQUEST-----", "signing request"),
            ("-----BEGIN PUBLIC KEY-----", "a public key"),
            (" \n", "is empty"),
            ("-----BEGIN PRIVATE KEY-----\nAAAA", "cut short"),
            ("gossip_key = 1", "secret file"),
            ("hello", "not PEM"),
        ] {
            assert!(instead_of_key(text).contains(words), "{words}");
        }
        assert!(instead_of_certificate("-----BEGIN PRIVATE KEY-----").contains("a private key"));
        assert!(instead_of_certificate("").contains("is empty"));
    }

    #[test]
    fn only_a_missing_file_should_be_created() {
        let advice = |kind: io::ErrorKind| advice(&kind.into(), "make one");
        assert_eq!(advice(io::ErrorKind::NotFound), "make one");
        for kind in [io::ErrorKind::PermissionDenied, io::ErrorKind::IsADirectory] {
            assert!(!advice(kind).contains("make"), "{kind}");
        }
    }
}
