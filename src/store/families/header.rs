//! A hand-written codec for [`Header`].
//!
//! It produces the same bytes as serde, which is too slow here because it handles uuids one byte at
//! a time. Every read decodes a header and every write encodes two.

use bincode::Encode;
use bincode::de::{BorrowDecode, BorrowDecoder};
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use uuid::Uuid;

use crate::model::ancestry::ANCESTRY_ENTRIES_MAX;
use crate::model::{Ancestry, Content, ContentType, Dot, Header, NodeId, Timestamp, Version};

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

pub(super) fn take<'de, T, D>(from: &mut D) -> Result<T, DecodeError>
where
    T: BorrowDecode<'de, D::Context>,
    D: BorrowDecoder<'de>,
{
    T::borrow_decode(from)
}

impl<'de, C> BorrowDecode<'de, C> for Header {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(
        from: &mut D,
    ) -> Result<Self, DecodeError> {
        Ok(Self {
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

pub(super) fn timestamp<'de, D: BorrowDecoder<'de>>(
    from: &mut D,
) -> Result<Timestamp, DecodeError> {
    checked(take(from)?)
}

fn checked(micros: u64) -> Result<Timestamp, DecodeError> {
    Timestamp::new(micros).map_err(other)
}

#[expect(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn other(error: impl ToString) -> DecodeError {
    DecodeError::OtherString(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::model::record::tests::any_header;

    fn encoded(header: &Header) -> Vec<u8> {
        bincode::serde::encode_to_vec(header, bincode::config::standard()).unwrap()
    }

    fn decoded(bytes: &[u8]) -> Result<(Header, usize), DecodeError> {
        bincode::borrow_decode_from_slice(bytes, bincode::config::standard())
    }

    proptest! {
        #[test]
        fn headers_round_trip_and_truncated_ones_are_rejected(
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
            let plain = bincode::encode_to_vec(&header, bincode::config::standard()).unwrap();
            prop_assert_eq!(&plain, &bytes);
            let (again, used) = decoded(&bytes).unwrap();
            prop_assert_eq!(used, bytes.len());
            prop_assert_eq!(again, header);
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
