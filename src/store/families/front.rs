//! What precedes the value in an entry of `records` or `history`.
//!
//! Every read decodes it, and every write encodes it twice. serde takes a uuid byte by byte, so
//! both are written out here; the format is that of serde.

use bincode::Encode;
use bincode::de::{BorrowDecode, BorrowDecoder};
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use uuid::Uuid;

use crate::model::ancestry::ANCESTRY_ENTRIES_MAX;
use crate::model::record::RecordHash;
use crate::model::{Ancestry, Content, ContentType, Dot, Header, NodeId, Timestamp, Version};

/// The name of a value among those of its key: the hash of the record that brought it, unless a
/// value has that name already. A touch keeps it.
pub type ValueName = RecordHash;

/// What touches have left of the versions before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Touched {
    /// How many there were.
    pub times: u64,
    /// The timestamp of the version that brought the value.
    pub written_at: Timestamp,
}

/// Where the value lies, as it is encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyPlace {
    Inline,
    Apart,
}

/// The front of an entry, to be encoded.
pub(super) struct StoredFront<'a> {
    pub(super) hash: RecordHash,
    pub(super) marks: u8,
    pub(super) place: BodyPlace,
    pub(super) revisions: (u64, u64),
    pub(super) header: &'a Header,
}

/// What follows where the value was touched, or does not have the usual name.
pub(super) struct Addition {
    pub(super) touched: Option<Touched>,
    /// The name of a value that lies apart; `None`: the hash of the record.
    pub(super) name: Option<ValueName>,
}

/// The front of an entry, decoded.
pub(super) struct RecordFront {
    pub(super) hash: RecordHash,
    pub(super) marks: u8,
    pub(super) place: BodyPlace,
    pub(super) revisions: (u64, u64),
    pub(super) header: Header,
}

impl<'de, C> BorrowDecode<'de, C> for RecordFront {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(
        from: &mut D,
    ) -> Result<Self, DecodeError> {
        Ok(Self {
            hash: take(from)?,
            marks: take(from)?,
            place: match take::<u32, _>(from)? {
                0 => BodyPlace::Inline,
                1 => BodyPlace::Apart,
                _ => return Err(DecodeError::Other("unknown place of a value")),
            },
            revisions: (take(from)?, take(from)?),
            header: header(from)?,
        })
    }
}

impl<'de, C> BorrowDecode<'de, C> for Addition {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(
        from: &mut D,
    ) -> Result<Self, DecodeError> {
        let touched = match take::<Option<u64>, _>(from)? {
            Some(times) => Some(Touched { times, written_at: timestamp(from)? }),
            None => None,
        };
        Ok(Self { touched, name: take(from)? })
    }
}

impl Encode for StoredFront<'_> {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let place = match self.place {
            BodyPlace::Inline => 0_u32,
            BodyPlace::Apart => 1,
        };
        (self.hash, self.marks, place, self.revisions).encode(to)?;
        self.header.encode(to)
    }
}

impl Encode for Addition {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let touched = self.touched.map(|touched| (touched.times, touched.written_at.micros()));
        (touched, self.name).encode(to)
    }
}

impl Encode for Header {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let Version { timestamp, origin_joined_at, uuid } = self.version;
        (timestamp.micros(), origin_joined_at.micros(), uuid.as_bytes()).encode(to)?;
        (self.dot.actor, self.dot.counter, self.revision).encode(to)?;
        (self.origin.as_bytes(), self.parent.as_ref().map(Uuid::as_bytes)).encode(to)?;
        self.ancestry.entries().len().encode(to)?;
        for (origin, at) in self.ancestry.entries() {
            (origin.as_bytes(), at.micros()).encode(to)?;
        }
        (self.ancestry.cut_through().micros(), self.expires_at.map(Timestamp::micros))
            .encode(to)?;
        match &self.content {
            Content::Tombstone => 0_u32.encode(to),
            Content::Value { content_type, size, hash } => {
                (1_u32, content_type.as_str(), size, hash).encode(to)
            }
        }
    }
}

fn take<'de, T, D>(from: &mut D) -> Result<T, DecodeError>
where
    T: BorrowDecode<'de, D::Context>,
    D: BorrowDecoder<'de>,
{
    T::borrow_decode(from)
}

fn header<'de, D: BorrowDecoder<'de>>(from: &mut D) -> Result<Header, DecodeError> {
    Ok(Header {
        version: Version {
            timestamp: timestamp(from)?,
            origin_joined_at: timestamp(from)?,
            uuid: Uuid::from_bytes(take(from)?),
        },
        dot: Dot { actor: take(from)?, counter: take(from)? },
        revision: take(from)?,
        origin: node(from)?,
        parent: take::<Option<[u8; 16]>, _>(from)?.map(Uuid::from_bytes),
        ancestry: ancestry(from)?,
        expires_at: take::<Option<u64>, _>(from)?.map(checked).transpose()?,
        content: match take::<u32, _>(from)? {
            0 => Content::Tombstone,
            1 => Content::Value {
                content_type: ContentType::parse(take(from)?).map_err(other)?,
                size: take(from)?,
                hash: take(from)?,
            },
            _ => return Err(DecodeError::Other("unknown content")),
        },
    })
}

fn ancestry<'de, D: BorrowDecoder<'de>>(from: &mut D) -> Result<Ancestry, DecodeError> {
    let count = take::<u64, _>(from)?;
    if count > ANCESTRY_ENTRIES_MAX as u64 {
        return Err(DecodeError::Other("`ancestry` is too long"));
    }
    let entries = (0..count).map(|_| Ok((node(from)?, timestamp(from)?)));
    let entries = entries.collect::<Result<_, DecodeError>>()?;
    Ancestry::from_parts(entries, timestamp(from)?).map_err(other)
}

fn node<'de, D: BorrowDecoder<'de>>(from: &mut D) -> Result<NodeId, DecodeError> {
    take(from).map(NodeId::from_bytes)
}

fn timestamp<'de, D: BorrowDecoder<'de>>(from: &mut D) -> Result<Timestamp, DecodeError> {
    checked(take(from)?)
}

fn checked(micros: u64) -> Result<Timestamp, DecodeError> {
    Timestamp::new(micros).map_err(other)
}

#[expect(clippy::needless_pass_by_value, reason = "the form that map_err takes")]
fn other(error: impl ToString) -> DecodeError {
    DecodeError::OtherString(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::model::record::tests::any_header;

    /// The front with this header, as serde encodes it.
    fn encoded(header: &Header) -> Vec<u8> {
        let front = ([7_u8; 32], 3_u8, 1_u32, (1_u64, 300_u64), header);
        bincode::serde::encode_to_vec(front, bincode::config::standard()).unwrap()
    }

    fn decoded(bytes: &[u8]) -> Result<(RecordFront, usize), DecodeError> {
        bincode::borrow_decode_from_slice(bytes, bincode::config::standard())
    }

    proptest! {
        #[test]
        fn a_header_comes_back_and_a_part_of_one_is_refused(
            header in any_header(),
            parent: Option<u128>,
            line in prop::collection::btree_map(0..99_u128, 0..1_u64 << 53, 0..ANCESTRY_ENTRIES_MAX),
        ) {
            let line: BTreeMap<_, _> = line;
            let entry = |(o, at)| (NodeId::from_u128(o), Timestamp::saturating(at));
            let line = line.into_iter().map(entry);
            let ancestry = Ancestry::from_parts(line.collect(), Timestamp::MAX).unwrap();
            let header = Header { parent: parent.map(Uuid::from_u128), ancestry, ..header };
            let bytes = encoded(&header);
            let (hash, place) = ([7; 32], BodyPlace::Apart);
            let front =
                StoredFront { hash, marks: 3, place, revisions: (1, 300), header: &header };
            let plain = bincode::encode_to_vec(&front, bincode::config::standard()).unwrap();
            prop_assert_eq!(&plain, &bytes);
            let (front, used) = decoded(&bytes).unwrap();
            prop_assert_eq!(used, bytes.len());
            prop_assert_eq!((front.hash, front.marks, front.revisions), ([7; 32], 3, (1, 300)));
            prop_assert!(front.place == BodyPlace::Apart && front.header == header);
            for end in 0..bytes.len() {
                prop_assert!(decoded(&bytes[..end]).is_err());
            }
        }

        #[test]
        fn any_bytes_give_an_error_and_no_panic(bytes: Vec<u8>) {
            let _ = decoded(&bytes);
        }
    }
}
