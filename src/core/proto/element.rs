//! The hashes and sums that make up a Merkle tree.
//!
//! All hashes are keyed with the cluster secret, so an outsider cannot craft keys or values that
//! collide or unbalance the tree.

use serde::{Deserialize, Serialize};

use crate::model::record::RecordHash;

/// Trailing zero bits per level, for an expected fan-out of 16.
const LEVEL_BITS: u32 = 4;
/// The average number of records in a leaf.
pub const LEAF_RECORDS: usize = 1 << LEVEL_BITS;
/// The maximum tree height, enough for 16^12 records.
pub(super) const LEVEL_MAX: u8 = 12;

/// A record's contribution to a Merkle tree: a keyed hash of its key and record hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Element(pub(super) [u8; 32]);

/// An element truncated to eight bytes. It identifies one version of a record.
pub type ShortId = [u8; 8];

impl Element {
    /// Returns the first eight bytes.
    pub fn short(&self) -> ShortId {
        self.0.first_chunk().copied().unwrap_or_default()
    }
}

/// The sum (mod 2^256) and count of a set of elements.
///
/// Its format is frozen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sum {
    pub(super) words: [u64; 4],
    /// The number of elements.
    pub count: u64,
}

impl Sum {
    /// Adds or subtracts 256-bit numbers word by word, with a carry.
    fn step(&mut self, other: &[u64; 4], op: fn(u64, u64) -> (u64, bool)) {
        let mut carry = false;
        for (word, other) in self.words.iter_mut().zip(other) {
            let (sum, over) = op(*word, *other);
            let (sum, over_by_carry) = op(sum, u64::from(carry));
            *word = sum;
            carry = over || over_by_carry;
        }
    }

    #[expect(clippy::expect_used, reason = "an overflow means that the tree is corrupt")]
    fn recount(&mut self, op: fn(u64, u64) -> Option<u64>, change: u64) {
        self.count = op(self.count, change).expect("element count out of range");
    }

    /// Adds an element.
    pub fn add(&mut self, element: &Element) {
        self.step(&words(&element.0), u64::overflowing_add);
        self.recount(u64::checked_add, 1);
    }

    /// Removes a previously added element.
    ///
    /// # Panics
    /// Panics if the sum is empty.
    pub fn remove(&mut self, element: &Element) {
        self.step(&words(&element.0), u64::overflowing_sub);
        self.recount(u64::checked_sub, 1);
    }

    /// Returns the low 128 bits, which can be combined with wrapping addition.
    pub fn low(&self) -> u128 {
        let [a, b, ..] = self.words;
        u128::from(a) | (u128::from(b) << 64)
    }

    /// Computes an id for a key range with this sum. The hash needs no key, because the sum is
    /// already unpredictable.
    pub fn id_between(&self, from: &[u8], to: &[u8]) -> ShortId {
        let mut hasher = blake3::Hasher::new();
        for word in self.words.iter().chain([&self.count, &(from.len() as u64)]) {
            hasher.update(&word.to_le_bytes());
        }
        hasher.update(from).update(to);
        Element(hasher.finalize().into()).short()
    }

    /// Hashes the sum. Within a cluster, equal record sets have equal fingerprints. Users see this
    /// value, so it must be stable across releases.
    pub fn fingerprint(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("kvs 2026-11 fingerprint v1");
        for word in self.words {
            hasher.update(&word.to_le_bytes());
        }
        hasher.update(&self.count.to_le_bytes());
        hasher.finalize().into()
    }
}

/// An aggregate that a Merkle tree maintains for each key range.
pub trait Total: Copy + Default + PartialEq + std::fmt::Debug {
    /// The contribution of one record.
    type Item;

    /// Adds a record.
    fn add(&mut self, item: &Self::Item);

    /// Removes a previously added record.
    fn remove(&mut self, item: &Self::Item);

    /// Adds all records of `other`.
    fn add_all(&mut self, other: &Self);

    /// Undoes [`Self::add_all`].
    fn remove_all(&mut self, other: &Self);

    /// The number of records.
    fn count(&self) -> u64;
}

impl Total for Sum {
    type Item = Element;

    fn add(&mut self, item: &Element) {
        self.add(item);
    }

    fn remove(&mut self, item: &Element) {
        self.remove(item);
    }

    /// Panics if the count overflows, so never pass a sum received from a peer.
    fn add_all(&mut self, other: &Self) {
        self.step(&other.words, u64::overflowing_add);
        self.recount(u64::checked_add, other.count);
    }

    /// Panics if `other` has more elements than this sum.
    fn remove_all(&mut self, other: &Self) {
        self.step(&other.words, u64::overflowing_sub);
        self.recount(u64::checked_sub, other.count);
    }

    fn count(&self) -> u64 {
        self.count
    }
}

fn words(bytes: &[u8; 32]) -> [u64; 4] {
    let mut words = [0; 4];
    for (word, chunk) in words.iter_mut().zip(bytes.as_chunks::<8>().0) {
        *word = u64::from_le_bytes(*chunk);
    }
    words
}

/// The place of a key in the tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TreePlace {
    /// The highest level at which the key starts a block (a node of the Merkle tree), or 0 if none.
    pub level: u8,
    /// A short hash that identifies the key as a boundary. Collisions are possible.
    pub short: u32,
}

/// The hash keys used to compute elements and places.
#[derive(Clone)]
pub struct ElementKey {
    element: [u8; 32],
    place: [u8; 32],
    level_bits: u32,
}

impl ElementKey {
    /// Derives the BLAKE3 keys from the cluster's Merkle key.
    pub fn new(merkle_key: &[u8; 32]) -> Self {
        Self::with_level_bits(merkle_key, LEVEL_BITS)
    }

    /// Like [`Self::new`], but with a fan-out of `2^level_bits`, which must be at least 2. Tests
    /// use this to get deep trees.
    pub fn with_level_bits(merkle_key: &[u8; 32], level_bits: u32) -> Self {
        Self {
            element: blake3::derive_key("kvs 2026-11 digest element v1", merkle_key),
            place: blake3::derive_key("kvs 2026-11 digest place v1", merkle_key),
            level_bits,
        }
    }

    /// Computes the element for a record.
    pub fn element(&self, key: &[u8], hash: &RecordHash) -> Element {
        let mut hasher = blake3::Hasher::new_keyed(&self.element);
        hasher.update(hash);
        hasher.update(key);
        Element(hasher.finalize().into())
    }

    /// Computes a key's place in the tree. The key doesn't have to be stored.
    pub fn place(&self, key: &[u8]) -> TreePlace {
        let hash: [u8; 32] = blake3::keyed_hash(&self.place, key).into();
        let [bits, short, ..] = words(&hash);
        let level = (bits.trailing_zeros() / self.level_bits).min(u32::from(LEVEL_MAX));
        let [a, b, c, d, ..] = short.to_le_bytes();
        TreePlace {
            level: u8::try_from(level).unwrap_or(LEVEL_MAX),
            short: u32::from_le_bytes([a, b, c, d]),
        }
    }
}
