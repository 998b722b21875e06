//! Fuzzes the disk and wire encodings of records, and checks the properties of decoded values.

use std::time::Duration;

use bytes::Bytes;
use kvs_core::model::member::KnownMember;
use kvs_core::model::{
    Ancestry, Content, ContentType, Dot, Header, Key, NodeId, Record, Timestamp, Version,
};
use kvs_core::proto::wire::{self, WireRecord};
use kvs_store::layout::{self, Body, LocalFlags, Stored, Touched};
use uuid::Uuid;

use super::memory::peak;
use super::script::{Pen, Script};

const DISK: u8 = 0;
const WIRE: u8 = 1;
const META: u8 = 2;

/// The most that serde preallocates based on a list's declared length.
const HINTED_BYTES: usize = 1100 << 10;

/// Decodes the input as a disk entry, wire record or metadata entry, or builds a record from it.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    match script.byte() % 4 {
        DISK => disk(script.rest()),
        WIRE => {
            if let Ok(record) = wire::decode::<WireRecord>(script.rest())
                && let Ok((key, record)) = record.checked()
            {
                laws(&key, &record);
            }
        }
        META => {
            let bytes = script.rest();
            let (members, taken) =
                peak(|| layout::decode_meta::<Vec<KnownMember>>("members", bytes));
            // Both the list and a name in it can declare a false length.
            assert!(
                taken <= 64 * bytes.len() + 2 * HINTED_BYTES,
                "{taken} bytes taken for {}",
                bytes.len()
            );
            if let Ok(members) = members {
                let again = layout::encode_meta(&members);
                assert!(again.len() <= bytes.len());
                let came: Vec<KnownMember> =
                    layout::decode_meta("members", &again).expect("encoded");
                assert_eq!(came, members);
            }
        }
        _ => {
            let (a, b) = (made(&mut script), made(&mut script));
            let key = Key::parse("app/x").expect("a key");
            laws(&key, &a);
            laws(&key, &b);
            pair(&a.header, &b.header);
        }
    }
}

const REVISIONS: layout::Revisions = layout::Revisions { next: 5, count: 4, slots: 8, large: 1 };

/// Checks that a decoded entry round-trips without growing.
fn disk(bytes: &[u8]) {
    let (decoded, taken) = peak(|| Stored::decode_for(b"k", &Bytes::copy_from_slice(bytes)));
    assert!(taken <= 8 * bytes.len() + HINTED_BYTES, "{taken} bytes taken for {}", bytes.len());
    let summary = layout::decode_summary(b"k", bytes);
    let Ok(stored) = decoded else {
        assert!(summary.is_err(), "both readers agree on whether an entry is damaged");
        return;
    };
    let summary = summary.expect("it was decoded");
    assert_eq!(summary.header, stored.header);
    assert_eq!(summary.is_dead, stored.is_dead());
    let again = stored.encode();
    assert!(again.len() <= bytes.len());
    assert_eq!(Stored::decode_for(b"k", &again).expect("just encoded"), stored);
    assert_eq!(stored.encode(), again, "one entry, one form");
}

/// Checks the properties that every record must have.
pub fn laws(key: &Key, record: &Record) {
    assert!(record.is_intact());
    let hash = record.header.hash();
    assert!(!record.header.beats(Some(&record.header)));
    assert!(record.header.beats(None));
    let bodies = [Body::Inline(record.body.clone()), Body::Apart([0; 8]), Body::Apart([7; 8])];
    let flags = [(true, false), (false, true), (true, true)];
    for ((replaced_same_timestamp, named), body) in flags.into_iter().zip(bodies) {
        let flags = LocalFlags {
            charge: None,
            replaced_same_timestamp,
            named,
            in_txn: named,
            superseded: replaced_same_timestamp,
            expired: !named,
            unconfirmed: !replaced_same_timestamp,
            ends_early: named,
            lifetime_set_at: record.header.expires_at.filter(|_| replaced_same_timestamp),
            written_after: named.then_some(Duration::from_secs(7)),
            ends_after: replaced_same_timestamp.then_some(Duration::from_micros(9)),
        };
        let written_at = record.header.version.timestamp;
        let touched = named.then_some(Touched { times: 3, written_at });
        let plain = Stored::new(record.header.clone(), body);
        let stored = Stored { flags, revisions: REVISIONS, touched, ..plain };
        let bytes = stored.encode();
        let decoded = Stored::decode_for(key.as_bytes(), &bytes).expect("just encoded");
        assert_eq!(decoded, stored);
        assert_eq!(decoded.header.hash(), hash, "the hash outlives the disk");
    }
    let sent = WireRecord::new(key.clone(), record.clone());
    let came = wire::decode::<WireRecord>(&wire::encode(&sent)).expect("just encoded");
    let (came_key, came) = came.checked().expect("it was whole");
    assert!(came_key == *key && came == *record);
    assert_eq!(came.header.hash(), hash, "the hash outlives the wire");
}

fn pair(a: &Header, b: &Header) {
    let winners = u8::from(a.beats(Some(b))) + u8::from(b.beats(Some(a)));
    assert_eq!(winners, u8::from(a != b), "distinct records must have exactly one winner");
    assert_eq!(a == b, a.hash() == b.hash());
    // The documented version order, as bytes and as a tuple.
    let sortable = |header: &Header| {
        let Version { timestamp, origin_joined_at, uuid } = &header.version;
        let (timestamp, joined) = (timestamp.micros(), !origin_joined_at.micros());
        [&timestamp.to_be_bytes()[..], &joined.to_be_bytes(), uuid.as_bytes()].concat()
    };
    let tuple = |header: &Header| {
        let Version { timestamp, origin_joined_at, uuid } = header.version;
        (timestamp, std::cmp::Reverse(origin_joined_at), uuid)
    };
    let order = a.version.cmp(&b.version);
    assert_eq!(order, sortable(a).cmp(&sortable(b)));
    assert_eq!(order, tuple(a).cmp(&tuple(b)));
}

/// Builds a record from a script. Fields have few possible values so that ties are common.
fn made(script: &mut Script<'_>) -> Record {
    let small = |script: &mut Script<'_>| Timestamp::saturating(script.number(1) % 4);
    let timestamp = match script.byte() % 4 {
        0 => small(script),
        1 => Timestamp::MAX,
        _ => Timestamp::saturating(script.number(8)),
    };
    let origin = NodeId::from_u128(u128::from(script.byte() % 4));
    let dots = (0..script.byte() % 17).map(|_| Dot::new(script.number(1), script.number(1)));
    let ancestry = Ancestry::from_dots(dots.collect()).expect("at most 16");
    let content_type = ContentType::parse(&script.text()).unwrap_or(ContentType::json());
    let version = Version {
        timestamp,
        origin_joined_at: small(script),
        uuid: Uuid::from_u128(u128::from(script.byte() % 4)),
    };
    let parent = (script.byte() % 2 == 1).then(|| Uuid::from_u128(script.byte().into()));
    let expires_at = (script.byte() % 2 == 1).then(|| small(script));
    let body = match script.byte() % 3 {
        0 => None,
        _ => Some(Bytes::copy_from_slice(script.bytes())),
    };
    let content = match &body {
        None => Content::Tombstone,
        Some(body) => Content::value(content_type, body),
    };
    let bits = script.number(1);
    let dot = Dot::new(bits & 1, bits >> 1 & 3);
    let header = Header { version, dot, origin, parent, ancestry, expires_at, content };
    Record { header, body: body.unwrap_or_default() }
}

/// A realistic record.
pub fn sample(body: &[u8]) -> WireRecord {
    let origin = NodeId::from_u128(7);
    let timestamp = Timestamp::saturating(1_700_000_000_000_000);
    let version = Version {
        timestamp,
        origin_joined_at: Timestamp::saturating(1_600_000_000_000_000),
        uuid: Uuid::from_u128(0x0123_4567_89ab_cdef),
    };
    let header = Header {
        version,
        dot: Dot::new(7, 1),
        origin,
        parent: Some(Uuid::from_u128(1)),
        ancestry: Ancestry::default(),
        expires_at: None,
        content: Content::value(ContentType::json(), body),
    };
    let key = Key::parse("app/x").expect("a key");
    WireRecord { key, header, body: Bytes::copy_from_slice(body) }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let WireRecord { header, body, .. } = sample(b"{}");
    let dead = Header { content: Content::Tombstone, ..header.clone() };
    let expiring = Header { expires_at: Some(Timestamp::MAX), ..header.clone() };
    let on_disk = |header: &Header, body: Body| {
        let stored = Stored { revisions: REVISIONS, ..Stored::new(header.clone(), body) };
        [&[DISK], &*stored.encode()].concat()
    };
    let member = KnownMember {
        member: super::frame::member(),
        state: kvs_core::model::MemberState::Alive,
        since: Timestamp::ZERO,
        away: std::time::Duration::ZERO,
    };
    let made = |bytes: &[u8]| Pen::default().byte(3).raw(bytes).done();
    vec![
        on_disk(&header, Body::Inline(body)),
        on_disk(&header, Body::Apart([7; 8])),
        on_disk(&dead, Body::Inline(Bytes::new())),
        on_disk(&expiring, Body::Apart([9; 8])),
        [&[WIRE], &*wire::encode(&sample(b"{}"))].concat(),
        [&[META], &*layout::encode_meta(&Vec::<KnownMember>::new())].concat(),
        [&[META], &*layout::encode_meta(&vec![member])].concat(),
        // Two records that differ only in content type.
        made(b"\0\x01\0\0\x03a/b\0\0\0\0\x01\x01v\0\0\x01\0\0\x03a/c\0\0\0\0\x01\x01v"),
        made(&[1, 2, 3, 1, 2, 3, b'a', b'/', b'b', 1, 2, 1, 9, 1, 3, 1, 2, b'h', b'i']),
        made(&[0, 1, 2, 20, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19]),
    ]
}
