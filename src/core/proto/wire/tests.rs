//! Tests the message format against golden bytes, limits and invalid input.

use std::fmt::Write as _;

use proptest::prelude::*;
use uuid::Uuid;

use super::bulk::{SessionMessage, WantedValue};
use super::*;
use crate::model::{Ancestry, Content, ContentType, NodeId, Timestamp, Version};
use crate::proto::list::{ITEMS_MAX, LIST_ITEMS_MAX};
use crate::proto::reconcile::SessionLimits;

fn sample() -> WireRecord {
    let origin = NodeId::from_u128(7);
    let timestamp = Timestamp::saturating(1_700_000_000_000_000);
    let header = Header {
        version: Version {
            timestamp,
            origin_joined_at: Timestamp::saturating(1_600_000_000_000_000),
            uuid: Uuid::from_u128(0x0123_4567_89ab_cdef),
        },
        origin,
        parent: Some(Uuid::from_u128(1)),
        dot: Dot::new(5, 6),
        ancestry: Ancestry::default(),
        expires_at: None,
        content: Content::value(ContentType::json(), b"{}"),
    };
    let key = Key::parse("app/x").unwrap();
    WireRecord { key, header, body: Bytes::from_static(b"{}") }
}

fn push(records: Vec<WireRecord>) -> Push {
    let pushed = |WireRecord { key, header, body }| Pushed {
        key,
        header,
        body: Some(body),
        replaced: Some(Dot::new(5, 4)),
    };
    let records = records.into_iter().map(pushed).collect();
    Push::Records { now: Timestamp::saturating(9), records }
}

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        let _ = write!(text, "{byte:02x}");
    }
    text
}

#[test]
fn the_bytes_are_pinned() {
    let wanted = WantedValue { key: Key::parse("a").unwrap(), hash: [8; 32], offset: 5 };
    let pinned = [
        hex(&encode(&push(vec![sample()]))),
        hex(&encode(&Request::Cut(vec![(Range { from: Bytes::from_static(b"a"), to: None }, 3)]))),
        hex(&encode(&Response::Subranges(vec![CutRange::Ids(vec![[9; 8]])]))),
        hex(&encode(&Request::Offer(Vec::new()))),
        hex(&encode(&Response::Stored)),
        hex(&encode(&Request::Sketch { level: 1, symbols: 16 })),
        hex(&encode(&Request::WantKeys(Vec::new()))),
        hex(&encode(&Response::Undecoded(7))),
        hex(&encode(&Push::Heartbeat)),
        hex(&encode(&Request::Bulk(Bulk::Part(Vec::new())))),
        hex(&encode(&Request::Bulk(Bulk::Fetch(vec![wanted])))),
        hex(&encode(&Response::Bulk(Bulk::Value { header: None, offset: 5 }))),
        hex(&encode(&Response::Bulk(Bulk::Chunk(Bytes::from_static(b"ab"))))),
    ];
    assert_eq!(pinned, GOLDEN, "this change breaks compatibility between releases");
}

const GOLDEN: [&str; 13] = [
    "000901056170702f78fd00401e18240a0600fd0000a40731af0500000000000000000001234567\
     89abcdef05060000000000000000000000000000000701000000000000000000000000000000010000\
     01106170706c69636174696f6e2f6a\
     736f6e026e46dd10defc9b56c29a6ec56b508c21f54c08192194e4df25bf36f0c9c3c27901027b7d\
     010504",
    "040101610003",
    "040101010909090909090909",
    "0800",
    "06",
    "090110",
    "0b00",
    "0d07",
    "02",
    "0c0000",
    "0c01010161080808080808080808080808080808080808080808080808080808080808080805",
    "0f020005",
    "0f03026162",
];

#[test]
fn a_message_decodes_as_it_was_encoded() {
    let mut large = sample();
    large.body = Bytes::from(vec![7; 100_000]);
    for record in [sample(), large] {
        let message = push(vec![record; 3]);
        assert_eq!(decode::<Push>(&encode(&message)), Ok(message));
    }
}

#[test]
fn decompression_must_yield_the_declared_size() {
    let plain = vec![7; 100_000];
    let packed = pack(&plain).unwrap();
    assert!(packed.len() < 1000);
    // A decompression bomb cannot exceed its declared size.
    let bomb = zstd::bulk::compress(&vec![0; 64 << 20], 1).unwrap();
    for announced in [0, 10, 1 << 20] {
        assert!(unpack(&bomb, announced).is_err());
    }
    // The failures have not spoilt this thread's context.
    assert_eq!(unpack(&packed, plain.len()), Ok(plain));
    assert_eq!(pack(&[7; 511]), None, "too short");
    let noise: Vec<u8> = (0..1000_u64)
        .flat_map(|n| blake3::hash(&n.to_le_bytes()).as_bytes()[..8].to_vec())
        .collect();
    assert_eq!(pack(&noise), None, "incompressible");
}

#[test]
fn a_list_that_would_take_far_more_memory_than_its_frame_is_rejected() {
    // Found by fuzzing: 6 million ranges of three bytes each, compressed to two thousand bytes,
    // took 850 MB.
    let range = Range { from: Bytes::new(), to: None };
    let cut = |items| encode(&Request::Cut(vec![(range.clone(), 0); items]));
    assert!(decode::<Request>(&cut(LIST_ITEMS_MAX)).is_ok());
    let error = decode::<Request>(&cut(LIST_ITEMS_MAX + 1)).unwrap_err();
    assert!(error.0.contains("more than 16384 items"), "{error}");
    // Nested lists cannot bypass the limit.
    let wanted = |ids| Wanted { range: range.clone(), ids, mode: WantedMode::Only };
    let ids = vec![ShortId::default(); LIST_ITEMS_MAX - 1];
    let want = |ranges| encode(&Request::Want(vec![wanted(ids.clone()); ranges]));
    assert!(decode::<Request>(&want(ITEMS_MAX / LIST_ITEMS_MAX)).is_ok());
    let error = decode::<Request>(&want(ITEMS_MAX / LIST_ITEMS_MAX + 1)).unwrap_err();
    assert!(error.0.contains("items in total"), "{error}");
    assert!(decode::<Request>(&want(1)).is_ok(), "the budget resets for each message");
    // The lists that nodes send are far shorter.
    const { assert!(SessionLimits::STANDARD.ids_max * 4 <= LIST_ITEMS_MAX) };
}

#[test]
fn cut_messages_and_trailing_bytes_are_rejected() {
    let frame = encode(&push(vec![sample()]));
    let longer = [frame.as_slice(), &[0]].concat();
    assert_eq!(decode::<Push>(&longer), Err(WireError("trailing bytes".to_owned())));
    for cut in 0..frame.len() {
        assert!(decode::<Push>(&frame[..cut]).is_err());
    }
}

#[test]
fn a_record_whose_body_does_not_match_its_hash_is_rejected() {
    let mut record = sample();
    assert!(record.clone().checked().is_ok());
    record.body = Bytes::from_static(b"[]");
    assert!(record.checked().is_err());
}

const PART_BYTES: usize = 2000;

/// Splits a message, checks the sizes of the frames, and joins what they decode to.
fn through_parts<M: SessionMessage>(mut message: M) -> M {
    let mut records = Vec::new();
    for part in bulk::split(&mut message, PART_BYTES) {
        let Ok(Bulk::Part(part)) = decode(&encode(&part)) else { panic!("not a part") };
        let (_last, others) = part.split_last().expect("peers refuse an empty part");
        assert!(others.iter().map(|(_, record)| record.size()).sum::<usize>() < PART_BYTES);
        records.extend(part);
    }
    let mut message: M = decode(&encode(&message)).unwrap();
    let left: usize = message.records().into_iter().flatten().map(|record| record.size()).sum();
    assert!(left <= PART_BYTES, "{left} bytes were left in the message");
    bulk::join(&mut message, records).unwrap();
    message
}

#[test]
fn a_small_message_is_not_split_and_a_part_must_fit_its_message() {
    let mut request = Request::Records(vec![sample(); 2]);
    assert_eq!(bulk::split(&mut request, 2 * sample().size()), []);
    assert!(bulk::join(&mut request, vec![(1, sample())]).is_err());
    assert!(bulk::join(&mut Response::Stored, vec![(0, sample())]).is_err());
}

proptest! {
    #[test]
    fn a_split_message_is_reassembled(
        sizes in proptest::collection::vec(proptest::collection::vec(0..3000_usize, 0..6), 1..5)
    ) {
        let record = |size: &usize| WireRecord { body: vec![7; *size].into(), ..sample() };
        let batch = |sizes: &Vec<usize>| RecordBatch {
            records: sizes.iter().map(record).collect(),
            headers: vec![(sample().key, None)],
            ..RecordBatch::default()
        };
        let request = Request::Records(batch(&sizes[0]).records);
        prop_assert_eq!(through_parts(request.clone()), request);
        let decoded =
            Response::Decoded { batch: batch(&sizes[0]), rest: Vec::new(), lacking: Vec::new() };
        for response in [decoded, Response::Records(sizes.iter().map(batch).collect())] {
            prop_assert_eq!(through_parts(response.clone()), response);
        }
    }

    #[test]
    fn any_bytes_are_a_message_or_an_error(
        bytes in proptest::collection::vec(any::<u8>(), 0..300)
    ) {
        let _ = decode::<Push>(&bytes);
        let _ = decode::<Request>(&bytes);
        let _ = decode::<Response>(&bytes);
    }

    #[test]
    fn a_flipped_byte_never_panics(at in 0..150_usize, with in 1..=255_u8) {
        let mut frame = encode(&push(vec![sample()]));
        if let Some(byte) = frame.get_mut(at) {
            *byte ^= with;
        }
        if let Ok(Push::Records { records, .. }) = decode::<Push>(&frame) {
            for Pushed { key, header, body, .. } in records {
                let _ = WireRecord { key, header, body: body.unwrap_or_default() }.checked();
            }
        }
    }
}
