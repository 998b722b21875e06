//! Tests that common key and chain formats work, and that mistakes produce helpful errors.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PublicKeyData,
    SubjectPublicKeyInfo, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use tokio_rustls::TlsConnector;

use super::*;
use kvs_runtime::clock::Fixed;

/// 2026-01-01T00:00:00Z
const NOW: u64 = 1_767_225_600_000_000;
/// Output of `openssl ecparam -genkey`, without the PEM header and footer.
const SEC1: &str = "\
    MHcCAQEEIKnNOj1nHxox39Xvc6p0TMRYE8fI2XQyxGgEgEEKMNLdoAoGCCqGSM49AwEHoUQDQgAEOpjL0/e9PKdJ+K\
    cIk5qRsx1VZrGIAOFiXrD//VySK1pwc3miDkGnDwJPEfrAgr+d3un0PJHOCoWPSYFAafRZwg==";
/// Output of `openssl genrsa -traditional`.
const PKCS1: &str = "\
    MIIEowIBAAKCAQEAo8wa6oHE6Fg5iIvYEmtxHVhifCFX/I84+Xeuh/XDBBi1WgNK+fvglSb3mQMKt3Rgu3nRG7sCWL\
    Oamb22O8iqX1/2/HQ8y9lEpscccwOdKuPLRSSK7Zk8ieUtqvp6rOMdycsUNcLNkUJL56RboBcceS3C5gm7vg1Q+8lL\
    uZq8Hm62WhlGUu2LUDtEW1e0fMmUSUparLmsUBfux5lYLrCzaqJf8kjP7JyBTWxl2J8+Uw3I/n8N9EblimL4N0zZeS\
    ZFNclp6ob39vPwZeNGPbc9brZNjaOsRjIAILht+XAIXl7VxSBSkM/WnRUWfDdqLxyjg4JzBf5TJbgL9qj8dvfWLwID\
    AQABAoIBABd9szKEr+++j2nE3JUvsYZK4bz5rzu6cqpcfrxjA7f3rzKcnEkj1X6umv3n0MakuybH/rRiaqC8CWUZLy\
    R9z+ljwvFL3lhB7bWZgrv//a9kAggFiKMwwdzo8FbAG43l+KSzKk/Xg1Hc1zP+f2GDTwMWDAifxrwn/sBNiz2wMmCO\
    tyc+bv19HWnlsVNwdvOYeVFUSOQSbp7ZufLseJsZBHB3j192rEnRsTJXJKWJ6rPCDyrRw/PlIlhms5QoJlJa2g0+sl\
    qmHUrvP3L2ExCX7gdtfveGyGKnm1CyYwJAKEtw9StKLHCCf6zMyNZ+P2S4+zIPhASa5z0RCodubLMd/hECgYEA4/cN\
    PBQbmh4UEH7l4noKDgUPY+UlH7wIJy3cGCQA2BUe8Sy2QZeT61FFkhKm5kIGHQ9BuaR88wnJ6X7YvHysV6C7HcTgQd\
    azPb2v+SzcxdUZ96odnaY7yQxszKy1nD026jvRJPIcQHgQBQDEjBJhC+4F0eNepLYtcg7idpuIYRcCgYEAt/Dhi0TW\
    KqNmxHxUxm7y7EYzxHaYlqzyXoerczRXrRmJpadPnUWXOa2XUO+LqXyRYjUaqbVvS9Mt04Liyoa57H15uxnYSMSx1G\
    XdO0oGHG2izqEncDrpttbpVwjSbjXgWhyR8X1IkUnN7GDBEWZz9hFXUAwuwuQ3gyZQENwY8qkCgYAvyHQMuMZEWrOn\
    9YFoJF6BK8xbCwfqC/bFh5ZPtRQ8NskiklWtkAEgXQuxH5m+P+6aHr2PFQxfwRiCieUSNSvGvlkaV08OXdt6QI1nNG\
    EeUpm70PueNN7pOGKB0F3M3wPouxsOnHURilkJQ2zvU1bmMkEkCn2nFsyV0MrlQ5qlhwKBgQCuQgb6kIkwtcKbLIqH\
    vv5mdo9+dThTrp6ijXcQ2iqhs8riY6IaBZ6hpuHubDHsrDVzS4np8xfwRq1obtv6MC6da7XSWka7kZRC+wnerF8juX\
    3+sU+SlE1rySggKxxoCqRz2hMtK5p/AeOTJ4pguKXtHTqRfCkku14X4kkB3/HGmQKBgF9dwVNZRsYdHw4At7bhS3/G\
    Srf+giFrw0oGPlmrIZFoEpH5t7+WCrzxjxTIPgpmxT0hKOcuGXZ2OOhsc4dTQNDjgfb0wYsaLFkemsBLBbONJfBIf6\
    1ygYj7DQntd6dt/rNdrqCtD1hbAPmpBNTkRbzZqQWHH0pbiKPtCupMxF9l";

fn pem(label: &str, base64: &str) -> String {
    let lines: Vec<_> = base64.as_bytes().chunks(64).map(String::from_utf8_lossy).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// A root or intermediate CA and its certificate.
struct Authority(Issuer<'static, KeyPair>, String);

impl Authority {
    fn new(name: &str, root: Option<&Self>) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let made = match root {
            Some(Self(root, _)) => params.signed_by(&key, root),
            None => params.self_signed(&key),
        };
        let cert = made.unwrap().pem();
        Self(Issuer::new(params, key), cert)
    }

    /// Issues a certificate for `n1` and 127.0.0.1 that is valid between the given years.
    fn certify(&self, key: &impl PublicKeyData, (from, until): (i32, i32)) -> String {
        let mut params = CertificateParams::new(["n1".into(), "127.0.0.1".into()]).unwrap();
        params.not_before = date_time_ymd(from, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        params.signed_by(key, &self.0).unwrap().pem()
    }

    /// A certificate for the private key in `pem`.
    fn certify_pem(&self, pem: &str) -> String {
        let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).unwrap();
        let key = provider().key_provider.load_private_key(key).unwrap();
        let public = SubjectPublicKeyInfo::from_der(&key.public_key().unwrap()).unwrap();
        self.certify(&public, (2025, 2999))
    }
}

struct Files(tempfile::TempDir);

impl Files {
    fn new(cert: &str, key: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("n1.pem"), cert).unwrap();
        std::fs::write(dir.path().join("n1-key.pem"), key).unwrap();
        Self(dir)
    }

    fn with<T>(&self, run: impl FnOnce(&Path, &Path) -> T) -> T {
        run(&self.0.path().join("n1.pem"), &self.0.path().join("n1-key.pem"))
    }
}

/// Completes a handshake as a client that trusts `root`.
async fn connects(
    files: &Files,
    root: &str,
    name: &str,
    version: &'static SupportedProtocolVersion,
) {
    let loaded = files.with(|cert, key| load(&CertifiedFiles { cert, key, name: "n1" }));
    let acceptor = TlsAcceptor::from(Arc::new(loaded.unwrap().tls));
    let mut roots = RootCertStore::empty();
    let root = rustls::pki_types::CertificateDer::from_pem_slice(root.as_bytes()).unwrap();
    roots.add(root).unwrap();
    let client = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let (ours, theirs) = tokio::io::duplex(1 << 16);
    let name = ServerName::try_from(name.to_owned()).unwrap();
    let connecting = TlsConnector::from(Arc::new(client)).connect(name, theirs);
    let (accepted, connected) = tokio::join!(acceptor.accept(ours), connecting);
    assert!(accepted.is_ok() && connected.is_ok(), "{accepted:?} {connected:?}");
}

#[tokio::test]
async fn keys_and_chains_of_every_form_work() {
    let root = Authority::new("root", None);
    let between = Authority::new("between", Some(&root));
    let sec1 =
        format!("{}{}", pem("EC PARAMETERS", "BggqhkjOPQMBBw=="), pem("EC PRIVATE KEY", SEC1));
    let pkcs8 = KeyPair::generate().unwrap().serialize_pem();
    let ed25519 = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().serialize_pem();
    for key in [sec1, pkcs8, ed25519, pem("RSA PRIVATE KEY", PKCS1)] {
        let chain = format!("{}{}", between.certify_pem(&key), between.1);
        let dos = |text: &str| text.replace('\n', "\r\n");
        for files in [
            Files::new(&root.certify_pem(&key), &key),
            Files::new(&chain, &key),
            Files::new(&dos(&chain), &dos(&key)),
        ] {
            for (name, version) in [("n1", &TLS12), ("n1", &TLS13), ("127.0.0.1", &TLS13)] {
                connects(&files, &root.1, name, version).await;
            }
        }
    }
}

#[test]
fn unusable_files_produce_helpful_errors() {
    let clock = Clock::from_source(Fixed::new(NOW, 1));
    let root = Authority::new("root", None);
    let key = KeyPair::generate().unwrap();
    let other = KeyPair::generate().unwrap().serialize_pem();
    let pem = key.serialize_pem();
    let good = root.certify(&key, (2025, 2999));
    for (cert, key, words) in [
        (good.clone(), &other, "n1-key.pem: does not match the certificate in"),
        (format!("{}{good}", root.1), &pem, "n1.pem: has its certificates in the wrong order"),
        (root.certify(&key, (2024, 2025)), &pem, "n1.pem: expired at 2025-01-01"),
        (root.certify(&key, (2027, 2999)), &pem, "is not valid before 2027-01-01"),
        (pem.clone(), &pem, "n1.pem: contains no PEM certificate: it is a private key"),
        (good.clone(), &good, "n1-key.pem: contains no usable private key: it is a certificate"),
    ] {
        let found = Files::new(&cert, key).with(|c, k| check_https_files(c, k, "n1", &clock));
        let [fault] = &found.faults[..] else { panic!("{words}: {found:?}") };
        assert!(fault.contains(words) && fault.len() > words.len() + 20, "{fault}");
    }
    let found = Files::new(&good, &pem).with(|c, k| check_https_files(c, k, "n1", &clock));
    assert_eq!(found.faults, Vec::<String>::new());
}
