//! The compact disk encoding of a [`Header`].
//!
//! Every write stores three headers: in the record, the history and the feed. The first byte
//! therefore says which fields have their usual values, and those are left out.

use bytes::BufMut;
use uuid::Uuid;

use super::codec::{Reader, put_number, put_slice, put_timestamp};
use kvs_core::model::{Ancestry, Content, ContentType, Dot, Header, NodeId, Timestamp, Version};

/// The origin, its join time and the actor are present. Otherwise they match the previous header.
const SOURCE: u8 = 1;
const PARENT: u8 = 1 << 1;
const EXPIRY: u8 = 1 << 2;
const ANCESTRY: u8 = 1 << 3;
/// The three highest bits hold an index into [`ContentType::COMMON`], or one of the two values below.
const CONTENT_SHIFT: u8 = 5;
const OTHER_TYPE: u8 = 6;
const TOMBSTONE: u8 = 7;

fn source(header: &Header) -> (NodeId, Timestamp, u64) {
    (header.origin, header.version.origin_joined_at, header.dot.actor)
}

/// Appends `header`. Decoding it requires the same `previous` header.
pub(super) fn encode(to: &mut Vec<u8>, header: &Header, previous: Option<&Header>) {
    let Header { version, dot, origin, parent, ancestry, expires_at, content } = header;
    let has_source = previous.map(source) != Some(source(header));
    let has_ancestry = !ancestry.dots().is_empty();
    let kind = match content {
        Content::Tombstone => TOMBSTONE,
        Content::Value { content_type, .. } => {
            let common =
                (0..).zip(ContentType::COMMON).find(|(_, name)| *name == content_type.as_str());
            common.map_or(OTHER_TYPE, |(index, _)| index)
        }
    };
    let flags = SOURCE * u8::from(has_source)
        + PARENT * u8::from(parent.is_some())
        + EXPIRY * u8::from(expires_at.is_some())
        + ANCESTRY * u8::from(has_ancestry);
    to.push(flags | kind << CONTENT_SHIFT);
    if has_source {
        to.put_slice(origin.as_bytes());
        put_timestamp(to, version.origin_joined_at);
        to.put_u64_le(dot.actor);
    }
    put_timestamp(to, version.timestamp);
    to.put_slice(version.uuid.as_bytes());
    put_number(to, dot.counter.get());
    if let Some(parent) = parent {
        to.put_slice(parent.as_bytes());
    }
    if let Some(at) = expires_at {
        put_timestamp(to, *at);
    }
    if has_ancestry {
        put_number(to, ancestry.dots().len() as u64);
        for dot in ancestry.dots() {
            to.put_u64_le(dot.actor);
            put_number(to, dot.counter.get());
        }
    }
    if let Content::Value { content_type, size, hash } = content {
        if kind == OTHER_TYPE {
            put_slice(to, content_type.as_str().as_bytes());
        }
        put_number(to, *size);
        to.put_slice(hash);
    }
}

/// Reads a header, or returns `None` if it is malformed.
pub(super) fn decode(from: &mut Reader<'_>, previous: Option<&Header>) -> Option<Header> {
    let [flags] = from.array()?;
    let has = |flag| flags & flag != 0;
    let (origin, origin_joined_at, actor) = if has(SOURCE) {
        (NodeId::from_bytes(from.array()?), from.timestamp()?, u64::from_le_bytes(from.array()?))
    } else {
        source(previous?)
    };
    let timestamp = from.timestamp()?;
    Some(Header {
        origin,
        version: Version { timestamp, origin_joined_at, uuid: Uuid::from_bytes(from.array()?) },
        dot: Dot { actor, counter: from.number()?.try_into().ok()? },
        parent: if has(PARENT) { Some(Uuid::from_bytes(from.array()?)) } else { None },
        expires_at: if has(EXPIRY) { Some(from.timestamp()?) } else { None },
        ancestry: if has(ANCESTRY) { ancestry(from)? } else { Ancestry::default() },
        content: content(from, flags >> CONTENT_SHIFT)?,
    })
}

fn ancestry(from: &mut Reader<'_>) -> Option<Ancestry> {
    let count = from.number()?;
    let dot = |_| {
        let actor = u64::from_le_bytes(from.array()?);
        Some(Dot { actor, counter: from.number()?.try_into().ok()? })
    };
    Ancestry::from_dots((0..count).map(dot).collect::<Option<_>>()?).ok()
}

fn content(from: &mut Reader<'_>, kind: u8) -> Option<Content> {
    let name = match kind {
        TOMBSTONE => return Some(Content::Tombstone),
        OTHER_TYPE => str::from_utf8(from.slice()?).ok()?,
        index => *ContentType::COMMON.get(usize::from(index))?,
    };
    let content_type = ContentType::parse(name).ok()?;
    Some(Content::Value { content_type, size: from.number()?, hash: from.array()? })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use kvs_core::model::ancestry::ANCESTRY_ENTRIES_MAX;

    fn any_header() -> impl Strategy<Value = Header> {
        let content = prop_oneof![
            Just(Content::Tombstone),
            Just(Content::value(ContentType::octet_stream(), b"0")),
            Just(Content::value(ContentType::json(), b"1")),
        ];
        (0..4_u64, 0..3_u128, content, proptest::option::of(0..3_u64), [0..3_u64, 1..3]).prop_map(
            |(timestamp, origin, content, expires, [actor, counter])| Header {
                dot: Dot::new(actor, counter),
                expires_at: expires.map(Timestamp::saturating),
                content,
                ..crate::tests::foreign(timestamp, origin, None).header
            },
        )
    }

    #[test]
    fn the_schema_is_pinned() {
        kvs_schema::Schema::default()
            .value("content types", ContentType::COMMON)
            .value(
                "flags",
                [SOURCE, PARENT, EXPIRY, ANCESTRY, CONTENT_SHIFT, OTHER_TYPE, TOMBSTONE],
            )
            .check("header");
    }

    proptest! {
        #[test]
        fn headers_round_trip_and_truncated_ones_are_rejected(
            header in any_header(),
            parent: Option<u128>,
            line in prop::collection::vec(any::<(u64, u64)>(), 0..=ANCESTRY_ENTRIES_MAX),
        ) {
            let line = line.into_iter().map(|(actor, counter)| Dot::new(actor, counter));
            let ancestry = Ancestry::from_dots(line.collect()).unwrap();
            let (parent, name) = (parent.map(Uuid::from_u128), ContentType::parse("a/b").unwrap());
            let content = Content::value(name, b"");
            let unusual = Header { parent, ancestry, content, ..header.clone() };
            for (header, previous) in [(&header, None), (&unusual, None), (&unusual, Some(&header))] {
                let mut bytes = Vec::new();
                encode(&mut bytes, header, previous);
                let mut from = Reader(&bytes);
                prop_assert_eq!(&decode(&mut from, previous).unwrap(), header);
                prop_assert!(from.0.is_empty());
                for end in 0..bytes.len() {
                    prop_assert!(decode(&mut Reader(&bytes[..end]), previous).is_none());
                }
            }
        }

        #[test]
        fn any_bytes_give_an_error_and_no_panic(bytes: Vec<u8>) {
            let _ = decode(&mut Reader(&bytes), None);
        }
    }
}
