//! Encrypts and authenticates gossip datagrams with XChaCha20-Poly1305.
//!
//! ```text
//! format (1) | key id (4) | nonce (24) | ciphertext | tag (16)
//! ```
//!
//! The tag also covers the format byte and the cluster id. There is no replay protection, because
//! the membership protocol tolerates stale and duplicate datagrams.

use std::fmt;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{KeyInit, XChaCha20Poly1305};
use uuid::Uuid;

use crate::proto::membership::DATAGRAM_BYTES_MAX;
use crate::proto::secret::Secret;
use crate::proto::system::KeysInUse;

/// Bytes that sealing adds to a datagram.
pub const SEAL_BYTES: usize = 1 + KEY_ID_BYTES + NONCE_BYTES + 16;

/// The largest sealed datagram: IPv6's minimum MTU of 1280 minus the IPv6 and UDP headers, so that
/// no network fragments it.
pub const SEALED_BYTES_MAX: usize = 1232;

const _: () = assert!(DATAGRAM_BYTES_MAX + SEAL_BYTES <= SEALED_BYTES_MAX);

/// The nonce length. It is long enough for nodes that share a key to pick nonces at random.
pub const NONCE_BYTES: usize = 24;

/// The reply to a datagram sealed with an unknown key.
///
/// Without it, a new node with an outdated secret file would assume that it is the first in its
/// cluster, and a member that has missed a rotation would not know whom to dial. The reply is
/// unauthenticated. It cannot amplify a flood, because it is shorter than any datagram that triggers
/// it and is never answered.
pub const LOCKED_OUT: [u8; 5] = *b"\x02kvs?";

const KEY_ID_BYTES: usize = 4;
const FORMAT: u8 = 1;
const KEY_ID_CONTEXT: &str = "kvs 2026 gossip key id, format 1";

/// A cipher for one gossip key in one cluster.
pub struct Seal {
    cipher: XChaCha20Poly1305,
    key_id: [u8; KEY_ID_BYTES],
    associated: [u8; 17],
}

/// The reason a datagram could not be opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The datagram is too short or has the wrong format byte.
    #[error("the datagram is not sealed")]
    Unsealed,
    /// The key id is not recognized.
    #[error("the datagram was sealed with another gossip key")]
    UnknownKey,
    /// The datagram is a [`LOCKED_OUT`] reply.
    #[error("that node uses a different gossip key")]
    LockedOut,
    /// The datagram was corrupted, forged, or sealed for a different cluster.
    #[error("the datagram failed authentication")]
    NotAuthentic,
}

impl fmt::Debug for Seal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Seal({:02x?})", self.key_id)
    }
}

impl Seal {
    /// Creates a cipher for `key` in the given cluster.
    pub fn new(key: &[u8; 32], cluster_id: Uuid) -> Self {
        let derived = blake3::derive_key(KEY_ID_CONTEXT, key);
        let key_id = derived.first_chunk().copied().unwrap_or_default();
        let mut associated = [FORMAT; 17];
        let (_, rest) = associated.split_at_mut(1);
        rest.copy_from_slice(cluster_id.as_bytes());
        Self { cipher: XChaCha20Poly1305::new(key.into()), key_id, associated }
    }

    /// Seals `plain`, adding [`SEAL_BYTES`]. Each call needs a fresh random `nonce`, because
    /// reusing one leaks the plaintext.
    #[must_use]
    #[expect(clippy::expect_used, reason = "the cipher fails above 256 GiB; a datagram has 1 KiB")]
    pub fn seal(&self, nonce: [u8; NONCE_BYTES], plain: &[u8]) -> Vec<u8> {
        let payload = Payload { msg: plain, aad: &self.associated };
        let sealed = self.cipher.encrypt(&nonce.into(), payload).expect("short enough");
        [&[FORMAT][..], &self.key_id, &nonce, &sealed].concat()
    }

    /// Verifies and decrypts a datagram.
    ///
    /// # Errors
    /// Fails unless it was sealed with the same key for the same cluster.
    pub fn open(&self, sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        if sealed == LOCKED_OUT {
            return Err(SealError::LockedOut);
        }
        let (&format, rest) = sealed.split_first().ok_or(SealError::Unsealed)?;
        let (key_id, rest) = rest.split_first_chunk::<KEY_ID_BYTES>().ok_or(SealError::Unsealed)?;
        let (&nonce, sealed) =
            rest.split_first_chunk::<NONCE_BYTES>().ok_or(SealError::Unsealed)?;
        if format != FORMAT {
            return Err(SealError::Unsealed);
        }
        if *key_id != self.key_id {
            return Err(SealError::UnknownKey);
        }
        let payload = Payload { msg: sealed, aad: &self.associated };
        self.cipher.decrypt(&nonce.into(), payload).map_err(|_| SealError::NotAuthentic)
    }
}

/// A node's active gossip keys. The first one seals outgoing datagrams.
#[derive(Debug)]
pub struct Keyring(Vec<Seal>);

impl Keyring {
    /// Creates a keyring containing only the key from the secret file.
    pub fn first(secret: &Secret) -> Self {
        Self::new(&KeysInUse::only(secret.gossip_key()), secret.cluster_id())
    }

    /// Creates a keyring for the given cluster.
    pub fn new(keys: &KeysInUse, cluster_id: Uuid) -> Self {
        let all = [&keys.seals].into_iter().chain(&keys.others);
        Self(all.map(|key| Seal::new(&key.0, cluster_id)).collect())
    }

    /// Returns the keys to send with. A node that is `alone` tries all of them, because a rotation
    /// may have progressed while it was away.
    pub fn seals(&self, alone: bool) -> impl Iterator<Item = &Seal> {
        self.0.iter().take(if alone { usize::MAX } else { 1 })
    }

    /// Opens a datagram sealed with any key in the ring, and also returns that key.
    ///
    /// # Errors
    /// See [`Seal::open`].
    pub fn open(&self, sealed: &[u8]) -> Result<(Vec<u8>, &Seal), SealError> {
        let mut tried = self.0.iter().map(|seal| Ok((seal.open(sealed)?, seal)));
        let known = tried.find(|opened| !matches!(opened, Err(SealError::UnknownKey)));
        known.unwrap_or(Err(SealError::UnknownKey))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};
    use proptest::sample::Index;

    use super::{
        DATAGRAM_BYTES_MAX, Keyring, KeysInUse, LOCKED_OUT, SEAL_BYTES, SEALED_BYTES_MAX, Seal,
        SealError, Uuid,
    };
    use crate::proto::system::GossipKey;

    fn seal(key: u8, cluster: u128) -> Seal {
        Seal::new(&[key; 32], Uuid::from_u128(cluster))
    }

    #[test]
    fn the_bytes_are_golden() {
        let sealed = seal(1, 2).seal([3; 24], b"who is there");
        let hex = sealed.iter().fold(String::new(), |hex, byte| hex + &format!("{byte:02x}"));
        assert_eq!(
            hex,
            "01528d693503030303030303030303030303030303030303030303030339686051\
             994cf2b583b8d759f4565bb854e791a662392af2a1728364"
        );
    }

    #[test]
    fn a_datagram_opens_only_with_the_same_key_and_cluster() {
        let sealed = seal(1, 2).seal([3; 24], b"who is there");
        assert_eq!(seal(1, 2).open(&sealed).unwrap(), b"who is there");
        assert_eq!(seal(2, 2).open(&sealed), Err(SealError::UnknownKey));
        assert_eq!(seal(1, 3).open(&sealed), Err(SealError::NotAuthentic));
        assert_eq!(seal(1, 2).open(&LOCKED_OUT), Err(SealError::LockedOut));
        assert!(LOCKED_OUT.len() < SEAL_BYTES, "the reply must not amplify a flood");
    }

    #[test]
    fn each_key_of_a_ring_opens_and_one_seals_unless_alone() {
        let key = |byte| GossipKey([byte; 32]);
        let keys = KeysInUse { seals: key(1), others: vec![key(2)] };
        let ring = Keyring::new(&keys, Uuid::from_u128(2));
        let sealed = |alone| ring.seals(alone).map(|seal| seal.key_id).collect::<Vec<_>>();
        let ids = [seal(1, 2).key_id, seal(2, 2).key_id];
        assert_eq!((sealed(false), sealed(true)), (ids[..1].to_vec(), ids.to_vec()));
        let open = |seal: Seal| {
            ring.open(&seal.seal([3; 24], b"who")).map(|(plain, seal)| (plain, seal.key_id))
        };
        assert_eq!([open(seal(1, 2)), open(seal(2, 2))], ids.map(|id| Ok((b"who".to_vec(), id))));
        assert_eq!(open(seal(3, 2)), Err(SealError::UnknownKey));
        assert_eq!(open(seal(2, 3)), Err(SealError::NotAuthentic));
    }

    #[test]
    fn the_largest_datagram_fits() {
        let sealed = seal(1, 2).seal([3; 24], &[4; DATAGRAM_BYTES_MAX]);
        assert_eq!(sealed.len(), SEALED_BYTES_MAX);
    }

    #[test]
    fn its_debug_text_does_not_show_the_key() {
        assert!(!format!("{:?}", seal(1, 2)).contains("01, 01"));
    }

    proptest! {
        #[test]
        fn any_bytes_give_an_error_and_no_panic(mut bytes: Vec<u8>) {
            let ours = seal(1, 2);
            assert!(ours.open(&bytes).is_err());
            bytes.splice(..bytes.len().min(5), ours.seal([0; 24], b"")[..5].iter().copied());
            assert!(ours.open(&bytes).is_err());
        }

        #[test]
        fn any_change_is_noticed(plain: Vec<u8>, at in any::<Index>(), by in 1..=255u8) {
            let ours = seal(1, 2);
            let mut sealed = ours.seal([3; 24], &plain);
            assert_eq!(ours.open(&sealed).unwrap(), plain);
            assert!(ours.open(&sealed[..at.index(sealed.len())]).is_err());
            let at = at.index(sealed.len());
            sealed[at] ^= by;
            assert!(ours.open(&sealed).is_err());
        }
    }
}
