//! The cluster's secret file, which contains a gossip key and a permanent secret.
//!
//! The cluster id, peer key and Merkle key derive from the permanent secret only, so the gossip key
//! can be rotated freely.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use uuid::Uuid;

use super::system::GossipKey;

const FORMAT: u32 = 1;

/// The size limit for a secret file. A real one is a few hundred bytes.
pub const SECRET_FILE_BYTES_MAX: usize = 4096;

const CLUSTER_ID_CONTEXT: &str = "kvs 2026 cluster id, format 1";
const MERKLE_KEY_CONTEXT: &str = "kvs 2026 digest key, format 1";
const PEER_KEY_CONTEXT: &str = "kvs 2026 peer key, format 1";

const UNREADABLE: &str = "not a cluster secret file (expected exactly `format`, `gossip_key` and \
    `secret`); copy the file from another node, or run `kvs gossip-key new` to start a new cluster";

const COMMENT: &str = "\
# The secret of a kvs cluster. A node needs this file and a certificate to join.
# Keep it private (mode 0600) and use the same file on every node.
";

/// The secrets of a cluster. `Debug` shows only the cluster id, so that logs cannot leak them.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    gossip_key: GossipKey,
    secret: [u8; 32],
}

impl Secret {
    /// Creates the secrets for a new cluster from 64 random bytes.
    pub fn from_entropy(bytes: [u8; 64]) -> Self {
        let mut gossip_key = [0; 32];
        let mut secret = [0; 32];
        let (first, second) = bytes.split_at(32);
        gossip_key.copy_from_slice(first);
        secret.copy_from_slice(second);
        Self { gossip_key: GossipKey(gossip_key), secret }
    }

    /// Parses the text of a secret file; see [`Self::to_text`].
    ///
    /// # Errors
    /// Returns a message with advice for the operator. It never quotes the file.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > SECRET_FILE_BYTES_MAX {
            return Err(UNREADABLE.into());
        }
        // Discard the parser's message, which could quote the keys.
        let table: toml::Table = text.parse().map_err(|_| UNREADABLE)?;
        match table.get("format").and_then(toml::Value::as_integer).map(u32::try_from) {
            Some(Ok(FORMAT)) if table.len() == 3 => {}
            Some(Ok(other)) if other != FORMAT => {
                return Err(format!(
                    "unsupported secret file format {other} (expected {FORMAT}); use a newer version"
                ));
            }
            _ => return Err(UNREADABLE.into()),
        }
        Ok(Self {
            gossip_key: GossipKey(key(&table, "gossip_key")?),
            secret: key(&table, "secret")?,
        })
    }

    /// Renders the secret file, including an explanatory comment.
    pub fn to_text(&self) -> String {
        let gossip_key = STANDARD.encode(self.gossip_key.0);
        let secret = STANDARD.encode(self.secret);
        format!(
            "{COMMENT}format = {FORMAT}\ngossip_key = \"{gossip_key}\"\nsecret = \"{secret}\"\n"
        )
    }

    /// Returns the file's gossip key, which the cluster may since have rotated.
    pub fn gossip_key(&self) -> GossipKey {
        self.gossip_key
    }

    /// Replaces the gossip key.
    #[must_use]
    pub fn with_gossip_key(self, gossip_key: GossipKey) -> Self {
        Self { gossip_key, ..self }
    }

    /// Derives the public cluster id, a version 8 UUID (RFC 9562, section 5.8).
    pub fn cluster_id(&self) -> Uuid {
        let derived = blake3::derive_key(CLUSTER_ID_CONTEXT, &self.secret);
        let bytes = derived.first_chunk().copied().unwrap_or_default();
        uuid::Builder::from_custom_bytes(bytes).into_uuid()
    }

    /// Derives the key that peers use to authenticate each other.
    pub fn peer_key(&self) -> PeerKey {
        PeerKey(blake3::derive_key(PEER_KEY_CONTEXT, &self.secret))
    }

    /// Derives the input for [`ElementKey`](super::element::ElementKey).
    pub fn merkle_key(&self) -> [u8; 32] {
        blake3::derive_key(MERKLE_KEY_CONTEXT, &self.secret)
    }
}

/// A key for proving knowledge of the cluster secret without revealing it.
#[derive(Clone)]
pub struct PeerKey([u8; 32]);

/// One end of a connection. Each end has a different proof, which prevents reflection attacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The end that opened the connection.
    Dialer = 1,
    /// The end that accepted it.
    Acceptor = 2,
}

impl PeerKey {
    /// Computes the proof for `side` from a connection's TLS exporter (RFC 8446, section 7.5). It
    /// is only valid on that connection, and compares in constant time.
    pub fn proof(&self, side: Side, exported: &[u8; 32]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(exported).update(&[side as u8]).finalize()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Secret(cluster {})", self.cluster_id())
    }
}

fn key(table: &toml::Table, name: &str) -> Result<[u8; 32], String> {
    let text = table.get(name).and_then(toml::Value::as_str).ok_or(UNREADABLE)?;
    let bytes = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or_else(|| {
        format!("`{name}` is not 32 bytes in base64; copy the file again from another node")
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};

    use super::{GossipKey, STANDARD, Secret, Side, UNREADABLE};
    use base64::Engine as _;

    fn secret(first: u8, second: u8) -> Secret {
        let mut bytes = [first; 64];
        bytes[32..].fill(second);
        Secret::from_entropy(bytes)
    }

    #[test]
    fn a_file_parses_back_and_has_a_comment() {
        let made = secret(1, 2);
        let text = made.to_text();
        assert_eq!(Secret::parse(&text).unwrap(), made);
        assert!(text.starts_with("# ") && text.contains("0600") && text.contains("every node"));
        assert_eq!(made.gossip_key(), GossipKey([1; 32]));
    }

    #[test]
    fn derived_values_are_golden_and_do_not_depend_on_the_gossip_key() {
        let made = secret(1, 2);
        assert_eq!(made.cluster_id().to_string(), "c2c9db79-0794-87ff-a12e-71b2acfb18ed");
        assert_eq!(made.cluster_id().get_version_num(), 8);
        let merkle_key = blake3::Hash::from_bytes(made.merkle_key());
        let hex = "9f4a758f3dcc293f9cf7497360f29e39edc8d0242bd447ab6c5a434f597439dd";
        assert_eq!(merkle_key.to_hex().as_str(), hex);
        assert_eq!(made.cluster_id(), secret(9, 2).cluster_id());
        assert_eq!(made.merkle_key(), secret(9, 2).merkle_key());
        assert_ne!(made.cluster_id(), secret(1, 3).cluster_id());
        assert_ne!(made.merkle_key(), secret(1, 3).merkle_key());
    }

    #[test]
    fn a_proof_cannot_be_reused() {
        let key = |secret: Secret| secret.peer_key();
        let proof = key(secret(1, 2)).proof(Side::Dialer, &[7; 32]);
        assert_eq!(proof, key(secret(9, 2)).proof(Side::Dialer, &[7; 32]), "another gossip key");
        assert_ne!(proof, key(secret(1, 3)).proof(Side::Dialer, &[7; 32]), "another cluster");
        assert_ne!(proof, key(secret(1, 2)).proof(Side::Acceptor, &[7; 32]), "sent back");
        assert_ne!(proof, key(secret(1, 2)).proof(Side::Dialer, &[8; 32]), "another connection");
    }

    #[test]
    fn the_error_for_a_wrong_file_does_not_quote_its_keys() {
        let good = secret(1, 2).to_text();
        let key = STANDARD.encode([2; 32]);
        for (text, error) in [
            (String::new(), UNREADABLE),
            ("format = ".to_owned(), UNREADABLE),
            (good.replace("format = 1", "format = 2"), "format 2"),
            (good.replace("format = 1", "format = -1"), UNREADABLE),
            (good.replace("secret = ", "secrets = "), UNREADABLE),
            (format!("{good}more = 1\n"), UNREADABLE),
            (good.replace(&key, &STANDARD.encode([2; 31])), "`secret` is not 32 bytes"),
            (good.replace(&key, "?"), "`secret` is not 32 bytes"),
            (format!("{good}{}", "#".repeat(5000)), UNREADABLE),
        ] {
            let found = Secret::parse(&text).unwrap_err();
            assert!(found.contains(error), "{text}");
            assert!(!found.contains(&key));
        }
    }

    #[test]
    fn debug_output_does_not_show_the_keys() {
        let shown = format!("{:?}", secret(1, 2));
        assert!(shown.starts_with("Secret(cluster ") && shown.len() < 60, "{shown}");
    }

    proptest! {
        #[test]
        fn any_text_gives_an_error_and_no_panic(text: String) {
            assert!(Secret::parse(&text).is_err());
        }

        #[test]
        fn any_secret_parses_back(first in any::<[u8; 32]>(), second in any::<[u8; 32]>()) {
            let mut bytes = [0; 64];
            bytes[..32].copy_from_slice(&first);
            bytes[32..].copy_from_slice(&second);
            let made = Secret::from_entropy(bytes);
            assert_eq!(Secret::parse(&made.to_text()).unwrap(), made);
        }
    }
}
