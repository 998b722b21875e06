//! Records and the conflict rule.
//!
//! A [`Record`] consists of a [`Header`] and a value. The header includes the value's length and
//! hash, so hashing, merging and updating the Merkle tree never have to load the value itself.

use std::borrow::Cow;
use std::fmt;
use std::sync::LazyLock;

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Ancestry, Dot, Invalid, NodeId, Timestamp, Version};

/// The maximum length of a content type in bytes.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;

/// Enough for the hash input of a typical header. A long ancestry needs more.
const HASHED_BYTES_USUAL: usize = 256;

/// Saves `blake3::derive_key` from hashing the same context for every record.
static HASH_CONTEXT: LazyLock<ContextKey> =
    LazyLock::new(|| hash_derive_key_context("kvs 2026-11 record hash v1"));

/// The hash of a record. It breaks ties between equal versions and identifies the record in the
/// Merkle tree.
pub type RecordHash = [u8; 32];

/// A media type as the client sent it: 1 to 256 bytes of visible ASCII and inner spaces.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ContentType(Cow<'static, str>);

impl ContentType {
    /// The types that nearly all values have. Parsing or cloning one of these allocates nothing. The
    /// disk format refers to them by their index, so this list is frozen.
    pub const COMMON: [&str; 5] = [
        "application/octet-stream",
        "application/json",
        "text/plain; charset=utf-8",
        "text/plain",
        "application/x-www-form-urlencoded",
    ];

    /// Parses a content type, checking only its length and characters.
    ///
    /// # Errors
    /// Fails if `text` is empty, too long, padded with spaces or not printable ASCII.
    pub fn parse(text: &str) -> Result<Self, Invalid> {
        if let Some(common) = Self::COMMON.into_iter().find(|it| *it == text) {
            return Ok(Self(common.into()));
        }
        let fits = (1..=CONTENT_TYPE_BYTES_MAX).contains(&text.len());
        let visible = text.bytes().all(|b| (b' '..=b'~').contains(&b));
        if fits && visible && text.trim() == text {
            Ok(Self(text.to_owned().into()))
        } else {
            Err(Invalid("a content type must be 1 to 256 bytes of visible ASCII and spaces"))
        }
    }

    /// `application/octet-stream`, the default when a client sends no content type.
    pub fn octet_stream() -> Self {
        Self("application/octet-stream".into())
    }

    /// `application/json`.
    pub fn json() -> Self {
        Self("application/json".into())
    }

    /// The type as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it is `application/json` or a `+json` type (RFC 6839), with any parameters.
    pub fn is_json(&self) -> bool {
        let essence = self.0.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default();
        let essence = essence.trim_ascii();
        essence.eq_ignore_ascii_case(b"application/json")
            || essence.last_chunk::<5>().is_some_and(|end| end.eq_ignore_ascii_case(b"+json"))
    }

    /// `text/plain; charset=utf-8`.
    pub fn text() -> Self {
        Self("text/plain; charset=utf-8".into())
    }
}

impl TryFrom<String> for ContentType {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        Self::parse(&text)
    }
}

impl fmt::Display for ContentType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The result of a write: a value, or the absence of one.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Content {
    /// The write deleted the key.
    Tombstone,
    /// The write stored a value.
    Value {
        /// The media type of the value.
        content_type: ContentType,
        /// The length of the value in bytes.
        size: u64,
        /// The BLAKE3 hash of the value.
        hash: [u8; 32],
    },
}

impl Content {
    /// Whether this is a value with the size and hash of `bytes`.
    pub(super) fn describes(&self, bytes: &[u8]) -> bool {
        matches!(self, Self::Value { size, hash, .. }
            if *size == bytes.len() as u64 && blake3::hash(bytes) == *hash)
    }

    /// Describes the value `bytes` by its size and hash.
    pub fn value(content_type: ContentType, bytes: &[u8]) -> Self {
        Self::Value { content_type, size: bytes.len() as u64, hash: blake3::hash(bytes).into() }
    }

    /// The length of the value in bytes; zero for a tombstone.
    pub fn size(&self) -> u64 {
        match self {
            Self::Tombstone => 0,
            Self::Value { size, .. } => *size,
        }
    }
}

/// A record's metadata.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Header {
    /// Orders this write relative to other writes to the same key.
    pub version: Version,
    /// Identifies the write in the context of every node that has seen it.
    pub dot: Dot,
    /// The node that accepted the write from a client.
    pub origin: NodeId,
    /// The uuid of the write that this one replaced on its origin, if any.
    #[serde(with = "optional_uuid")]
    pub parent: Option<Uuid>,
    /// The earlier writes that this one descends from.
    pub ancestry: Ancestry,
    /// When the value expires, if ever.
    pub expires_at: Option<Timestamp>,
    /// The value or the tombstone.
    pub content: Content,
}

/// Serializes an optional uuid as 16 bytes without a length prefix.
mod optional_uuid {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use uuid::Uuid;

    #[expect(clippy::ref_option, reason = "serde requires this signature")]
    pub(super) fn serialize<S: Serializer>(uuid: &Option<Uuid>, to: S) -> Result<S::Ok, S::Error> {
        uuid.as_ref().map(Uuid::as_bytes).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<Uuid>, D::Error> {
        Ok(Option::<[u8; 16]>::deserialize(from)?.map(Uuid::from_bytes))
    }
}

impl Header {
    /// The conflict rule: whether this record replaces `current`, the key's existing record.
    ///
    /// The greater version wins, and the record hash breaks ties. This is a total order, so merging
    /// is commutative, associative and idempotent: nodes converge no matter how often or in which
    /// order records arrive (Shapiro et al., "Conflict-free Replicated Data Types", 2011). Expiry
    /// plays no part, because it depends on the local clock.
    pub fn beats(&self, current: Option<&Self>) -> bool {
        current.is_none_or(|other| {
            self.version.cmp(&other.version).then_with(|| self.hash().cmp(&other.hash())).is_gt()
        })
    }

    /// Whether the record is neither a tombstone nor expired at `now`.
    pub fn is_live(&self, now: Timestamp) -> bool {
        matches!(self.content, Content::Value { .. }) && self.expires_at.is_none_or(|at| now < at)
    }

    /// Whether this write replaced the live value `old` with the same bytes. A put that does so
    /// counts too.
    pub fn is_touch_of(&self, old: &Self) -> bool {
        self.parent == Some(old.version.uuid)
            && self.content == old.content
            && old.is_live(self.version.timestamp)
    }

    /// Hashes all fields with BLAKE3. Each field has a fixed width or a length prefix, so different
    /// headers never produce the same input.
    pub fn hash(&self) -> RecordHash {
        let mut fields = Vec::with_capacity(HASHED_BYTES_USUAL);
        let number = |fields: &mut Vec<u8>, n: u64| fields.extend_from_slice(&n.to_le_bytes());
        number(&mut fields, self.version.timestamp.micros());
        number(&mut fields, self.version.origin_joined_at.micros());
        fields.extend_from_slice(self.version.uuid.as_bytes());
        number(&mut fields, self.dot.actor);
        number(&mut fields, self.dot.counter.get());
        fields.extend_from_slice(self.origin.as_bytes());
        fields.push(u8::from(self.parent.is_some()));
        fields.extend_from_slice(self.parent.unwrap_or_default().as_bytes());
        number(&mut fields, self.ancestry.dots().len() as u64);
        for dot in self.ancestry.dots() {
            number(&mut fields, dot.actor);
            number(&mut fields, dot.counter.get());
        }
        fields.push(u8::from(self.expires_at.is_some()));
        number(&mut fields, self.expires_at.unwrap_or_default().micros());
        match &self.content {
            Content::Tombstone => fields.push(0),
            Content::Value { content_type, size, hash } => {
                fields.push(1);
                number(&mut fields, content_type.as_str().len() as u64);
                fields.extend_from_slice(content_type.as_str().as_bytes());
                number(&mut fields, *size);
                fields.extend_from_slice(hash);
            }
        }
        blake3::Hasher::new_from_context_key(&HASH_CONTEXT).update(&fields).finalize().into()
    }
}

/// What a client is told about its write to a single key.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The uuid of the new version.
    #[serde(with = "uuid::serde::compact")]
    pub uuid: Uuid,
    /// The timestamp of the new version.
    pub timestamp: Timestamp,
    /// See [`Header::dot`].
    pub dot: Dot,
    /// See [`Header::origin`].
    pub origin: NodeId,
    /// See [`Header::expires_at`].
    pub expires_at: Option<Timestamp>,
    /// The uuid and timestamp of the live value that it replaced, if any.
    pub previous: Option<(Uuid, Timestamp)>,
    /// The result of a patch. A retry may omit it.
    pub patched: Option<Bytes>,
}

impl Receipt {
    /// Describes the write with `header`, which has `replaced` a live value or none.
    pub fn new(header: &Header, replaced: Option<&Header>, patched: Option<Bytes>) -> Self {
        Self {
            uuid: header.version.uuid,
            timestamp: header.version.timestamp,
            dot: header.dot,
            origin: header.origin,
            expires_at: header.expires_at,
            previous: replaced.map(|old| (old.version.uuid, old.version.timestamp)),
            patched,
        }
    }
}

/// A header and its value.
///
/// Its format is frozen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The metadata.
    pub header: Header,
    /// The bytes of the value; empty for a tombstone.
    pub body: Bytes,
}

impl Record {
    /// Whether the body matches the size and hash in the header. Check this before merging a record
    /// from a peer.
    pub fn is_intact(&self) -> bool {
        match &self.header.content {
            Content::Tombstone => self.body.is_empty(),
            value @ Content::Value { .. } => value.describes(&self.body),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::version::tests::any_version;
    use proptest::prelude::*;

    pub(crate) fn any_header() -> impl Strategy<Value = Header> {
        let content = prop_oneof![
            Just(Content::Tombstone),
            (0..3_u8).prop_map(|b| Content::value(ContentType::octet_stream(), &[b])),
            Just(Content::value(ContentType::json(), b"1")),
        ];
        (any_version(), 0..3_u128, content, proptest::option::of(0..3_u64), [0..3_u64, 1..3])
            .prop_map(|(version, origin, content, expires, [actor, counter])| Header {
                version,
                dot: Dot::new(actor, counter),
                origin: NodeId::from_u128(origin),
                parent: None,
                ancestry: Ancestry::default(),
                expires_at: expires.map(Timestamp::saturating),
                content,
            })
    }

    fn join(a: &Header, b: &Header) -> Header {
        if b.beats(Some(a)) { b.clone() } else { a.clone() }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        #[test]
        fn merging_is_commutative(a in any_header(), b in any_header()) {
            prop_assert_eq!(join(&a, &b), join(&b, &a));
        }

        #[test]
        fn merging_is_associative(a in any_header(), b in any_header(), c in any_header()) {
            prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        }

        #[test]
        fn merging_is_idempotent(a in any_header()) {
            prop_assert!(!a.beats(Some(&a)));
            prop_assert_eq!(join(&a, &a), a);
        }

        #[test]
        fn the_greater_version_always_stays(a in any_header(), b in any_header()) {
            prop_assert_eq!(join(&a, &b).version, a.version.max(b.version));
        }

        #[test]
        fn only_equal_records_count_as_the_same(a in any_header(), b in any_header()) {
            prop_assert_eq!(!a.beats(Some(&b)) && !b.beats(Some(&a)), a == b);
        }
    }

    fn sample() -> Header {
        let origin = NodeId::from_u128(7);
        let timestamp = Timestamp::saturating(1_700_000_000_000_000);
        Header {
            version: Version {
                timestamp,
                origin_joined_at: Timestamp::saturating(1_600_000_000_000_000),
                uuid: Uuid::from_u128(0x0123_4567_89ab_cdef),
            },
            dot: Dot::new(3, 4),
            origin,
            parent: Some(Uuid::from_u128(1)),
            ancestry: Ancestry::default(),
            expires_at: Some(Timestamp::saturating(5)),
            content: Content::value(ContentType::json(), b"{}"),
        }
    }

    #[test]
    fn every_field_affects_the_hash() {
        let base = sample();
        let mut others = vec![base.clone(); 15];
        others[0].version.timestamp = Timestamp::ZERO;
        others[1].version.origin_joined_at = Timestamp::ZERO;
        others[2].version.uuid = Uuid::nil();
        others[3].origin = NodeId::from_u128(8);
        others[4].parent = None;
        others[5].ancestry = Ancestry::after(Some(&base), Dot::new(9, 1));
        others[6].expires_at = None;
        others[7].content = Content::Tombstone;
        others[8].content = Content::value(ContentType::octet_stream(), b"{}");
        others[9].content = Content::value(ContentType::json(), b"[]");
        others[10].parent = Some(Uuid::from_u128(2));
        others[11].expires_at = Some(Timestamp::saturating(6));
        let of_equal_length = ContentType::parse("application/jsox").unwrap();
        others[12].content = Content::value(of_equal_length, b"{}");
        others[13].dot = Dot::new(4, 4);
        others[14].dot = Dot::new(3, 3);
        others.push(base);
        let hashes: std::collections::BTreeSet<_> = others.iter().map(Header::hash).collect();
        assert_eq!(hashes.len(), others.len());
    }

    #[test]
    fn the_hash_is_pinned() {
        let hex = blake3::Hash::from(sample().hash()).to_hex();
        assert_eq!(hex.as_str(), GOLDEN, "changing the hash breaks mixed-version clusters");
    }

    const GOLDEN: &str = "131edb279ba7d963d452e4cb6679f8f4a74213f7ddd39ffb7d1c576421a49284";

    #[test]
    fn a_record_is_dead_from_the_instant_of_its_expiry() {
        let header = sample();
        assert!(header.is_live(Timestamp::saturating(4)));
        assert!(!header.is_live(Timestamp::saturating(5)));
        let tombstone = Header { content: Content::Tombstone, expires_at: None, ..header };
        assert!(!tombstone.is_live(Timestamp::ZERO));
    }

    #[test]
    fn a_record_whose_bytes_do_not_match_its_header_is_invalid() {
        let header = sample();
        let record =
            |body: &'static [u8]| Record { header: header.clone(), body: Bytes::from_static(body) };
        assert!(record(b"{}").is_intact());
        assert!(!record(b"[]").is_intact() && !record(b"{} ").is_intact());
    }

    #[test]
    fn content_types_are_checked() {
        assert!(ContentType::parse("text/plain; charset=utf-8").is_ok());
        for bad in ["", " text/plain", "a\nb", "ü", &"x".repeat(257)] {
            assert!(ContentType::parse(bad).is_err(), "{bad:?}");
        }
        assert!(ContentType::parse("application/problem+json;x=1").is_ok_and(|t| t.is_json()));
    }
}
