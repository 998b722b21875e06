//! Ed25519 keys for tokens: the public keys a node trusts, and the private key used for signing.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _, Signature};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use kvs_core::model::pem;
use kvs_runtime::certificate::CertificateError;
use kvs_runtime::{blocking, input};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The DER prefix of an Ed25519 `SubjectPublicKeyInfo` (RFC 8410, section 4).
const SPKI: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];
const PUBLIC_BYTES: usize = 32;
/// The DER prefix of an Ed25519 private key in PKCS#8 (RFC 8410, section 7).
const PKCS8: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
const SEED_BYTES: usize = 32;

fn unreadable(path: &Path, error: &io::Error) -> CertificateError {
    CertificateError(format!("cannot read {}: {error}", path.display()))
}

fn no_key(path: &Path, wanted: &str) -> CertificateError {
    CertificateError(format!(
        "{} contains no {wanted}; create one with `kvs token key`",
        path.display()
    ))
}

/// The trusted public keys and their files, indexed by thumbprint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublicKeys(BTreeMap<String, ([u8; PUBLIC_BYTES], PathBuf)>);

impl PublicKeys {
    /// Reads every `*.pem` file in `dir`.
    ///
    /// # Errors
    /// Fails if there are none, or if any is not a public key.
    pub fn read(dir: &Path) -> Result<Self, CertificateError> {
        let (keys, fault) = Self::default().reload(dir)?;
        match fault {
            Some(fault) => Err(fault),
            None if keys.0.is_empty() => Err(no_key(dir, "public key (*.pem)")),
            None => Ok(keys),
        }
    }

    /// Rereads `dir` and returns the keys along with the last file error. A damaged file keeps its
    /// previous key, whereas deleting a file removes its key.
    fn reload(&self, dir: &Path) -> Result<(Self, Option<CertificateError>), CertificateError> {
        let fail = |error| unreadable(dir, &error);
        let mut keys = BTreeMap::new();
        let mut fault = None;
        for entry in std::fs::read_dir(dir).map_err(fail)? {
            let path = entry.map_err(fail)?.path();
            if path.extension().is_none_or(|end| end != "pem") {
                continue;
            }
            match read_public(&path) {
                Ok(public) => drop(keys.insert(thumbprint(&public), (public, path))),
                Err(error) => {
                    let before = self.0.iter().filter(|(_, (_, file))| *file == path);
                    keys.extend(before.map(|(name, key)| (name.clone(), key.clone())));
                    fault = Some(error);
                }
            }
        }
        Ok((Self(keys), fault))
    }

    /// Returns the ids of the keys, in order. A token names its key by one of them, as `kid`.
    pub fn thumbprints(&self) -> Vec<String> {
        self.0.keys().cloned().collect()
    }

    pub(super) fn get(&self, thumbprint: &str) -> Option<&[u8]> {
        self.0.get(thumbprint).map(|(public, _)| public.as_slice())
    }

    pub(super) fn contains(&self, thumbprint: &str) -> bool {
        self.0.contains_key(thumbprint)
    }

    /// Polls `dir` for changes until `stop` is cancelled, logging any problems.
    pub async fn run_reload(dir: PathBuf, keys: watch::Sender<Arc<Self>>, stop: CancellationToken) {
        let mut logged = String::new();
        while stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_some() {
            let before = Arc::clone(&keys.borrow());
            let (known, path) = (Arc::clone(&before), dir.clone());
            let read = blocking::run(move || known.reload(&path));
            let Some(read) = stop.run_until_cancelled(read).await else { return };
            let (now, fault) = match read {
                Ok((now, fault)) => (Arc::new(now), fault),
                Err(error) => (Arc::clone(&before), Some(error)),
            };
            if now != before {
                tracing::info!(keys = now.0.len(), "reloaded the public keys for tokens");
                keys.send_replace(Arc::clone(&now));
            }
            let problem = match fault {
                Some(fault) => format!("{fault}; keeping any keys previously loaded from it"),
                None if now.0.is_empty() => {
                    format!("{}; all tokens will be rejected", no_key(&dir, "public key (*.pem)"))
                }
                None => String::new(),
            };
            if problem != logged && !problem.is_empty() {
                tracing::warn!("{problem}");
            }
            logged = problem;
        }
    }
}

fn read_public(path: &Path) -> Result<[u8; PUBLIC_BYTES], CertificateError> {
    let text = input::read_text(path).map_err(|error| unreadable(path, &error))?;
    if text.contains("PRIVATE KEY-----") {
        return Err(CertificateError(format!(
            "{} contains a private key, so anyone who can read it can issue tokens; keep only \
             public keys (.pub.pem) in this directory",
            path.display()
        )));
    }
    first_block(&text, "PUBLIC KEY")
        .and_then(|der| der.strip_prefix(&SPKI)?.try_into().ok())
        .ok_or_else(|| no_key(path, "Ed25519 public key in PEM format"))
}

/// A private key that signs tokens.
pub struct SigningKey {
    pair: Ed25519KeyPair,
    public: [u8; PUBLIC_BYTES],
}

impl SigningKey {
    /// Reads a PKCS#8 private key from a PEM file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or does not contain an Ed25519 private key.
    pub fn read(path: &Path) -> Result<Self, CertificateError> {
        let text = input::read_text(path).map_err(|error| unreadable(path, &error))?;
        let key = first_block(&text, "PRIVATE KEY").and_then(|der| {
            let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).ok()?;
            let public = pair.public_key().as_ref().try_into().ok()?;
            Some(Self { pair, public })
        });
        key.ok_or_else(|| no_key(path, "Ed25519 private key in PEM format"))
    }

    /// Generates a key pair and returns the private and public keys as PEM.
    ///
    /// The private key uses PKCS#8 v1, because OpenSSL 3.0 and other tools cannot read v2.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn generate() -> Result<(String, String), aws_lc_rs::error::Unspecified> {
        let seed: [u8; SEED_BYTES] = aws_lc_rs::rand::generate(&SystemRandom::new())?.expose();
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed)
            .map_err(|_| aws_lc_rs::error::Unspecified)?;
        let private = pem::encode("PRIVATE KEY", [PKCS8.as_slice(), &seed].concat());
        let public =
            pem::encode("PUBLIC KEY", [SPKI.as_slice(), pair.public_key().as_ref()].concat());
        Ok((private, public))
    }

    /// Returns the id that appears as `kid` in tokens signed with this key.
    pub fn thumbprint(&self) -> String {
        thumbprint(&self.public)
    }

    pub(super) fn public_keys(&self) -> PublicKeys {
        PublicKeys([(self.thumbprint(), (self.public, PathBuf::new()))].into())
    }

    pub(super) fn sign(&self, message: &[u8]) -> Signature {
        self.pair.sign(message)
    }
}

/// Decodes the first PEM block with this label.
fn first_block(text: &str, label: &str) -> Option<Vec<u8>> {
    pem::decode(text, label).ok()?.into_iter().next()
}

/// The thumbprint of a public key (RFC 7638; RFC 8037, appendix A.3).
fn thumbprint(public: &[u8; PUBLIC_BYTES]) -> String {
    let x = BASE64_URL_SAFE_NO_PAD.encode(public);
    let jwk = format!(r#"{{"crv":"Ed25519","kty":"OKP","x":"{x}"}}"#);
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, jwk.as_bytes());
    BASE64_URL_SAFE_NO_PAD.encode(hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thumbprint_matches_the_rfc_example() {
        // RFC 8037, appendix A.3
        let public = BASE64_URL_SAFE_NO_PAD.decode("11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo");
        let public = public.unwrap().try_into().unwrap();
        assert_eq!(thumbprint(&public), "kPrK_qmxVWaYVA9wwBF6Iuo3vVzz7TxHCTwXBygrS4k");
    }

    #[test]
    fn the_directory_must_contain_only_public_keys() {
        let dir = tempfile::tempdir().unwrap();
        assert!(PublicKeys::read(dir.path()).unwrap_err().0.contains("no public key"));
        let (private, public) = SigningKey::generate().unwrap();
        std::fs::write(dir.path().join("a.pem"), &public).unwrap();
        std::fs::write(dir.path().join("note.txt"), "no key").unwrap();
        let keys = PublicKeys::read(dir.path()).unwrap();
        std::fs::write(dir.path().join("a.key"), &private).unwrap();
        let key = SigningKey::read(&dir.path().join("a.key")).unwrap();
        assert!(keys.contains(&key.thumbprint()) && keys.0.len() == 1);
        std::fs::write(dir.path().join("b.pem"), &private).unwrap();
        assert!(PublicKeys::read(dir.path()).unwrap_err().0.contains("a private key"));
        std::fs::write(dir.path().join("b.pem"), "nothing").unwrap();
        assert!(PublicKeys::read(dir.path()).unwrap_err().0.contains("no Ed25519 public key"));
    }

    #[test]
    fn a_key_counts_until_its_file_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = ["a.pem", "b.pem"].map(|name| {
            let path = dir.path().join(name);
            std::fs::write(&path, SigningKey::generate().unwrap().1).unwrap();
            path
        });
        let keys = PublicKeys::read(dir.path()).unwrap();
        std::fs::write(&second, "half a copy").unwrap();
        let (same, fault) = keys.reload(dir.path()).unwrap();
        assert_eq!((&same, fault.is_some()), (&keys, true));
        std::fs::remove_file(&first).unwrap();
        let (one, fault) = keys.reload(dir.path()).unwrap();
        assert_eq!((one.0.len(), fault.is_some()), (1, true), "the deleted key is gone");
        std::fs::remove_file(&second).unwrap();
        let (none, fault) = one.reload(dir.path()).unwrap();
        assert!(none.0.is_empty() && fault.is_none());
    }
}
