//! Fuzzes the frames and hellos that an authenticated peer can send.

use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::task::{self, Poll};

use bytes::Bytes;
use kvs_cluster::peer::{Counters, FRAME_BYTES_MAX, Stream, decode_member, encode_member};
use kvs_core::model::{Dot, Header, Member, NodeId, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::merkle::Sum;
use kvs_core::proto::sketch::Sketch;
use kvs_core::proto::wire::bulk::{self, Bulk, SessionMessage, WantedValue};
use kvs_core::proto::wire::{
    self, BlockSummary, CutRange, HeaderOnly, OfferMessage, Push, Pushed, Range, RecordBatch,
    Request, Response, Wanted, WantedMode, WireRecord,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, ReadBuf};

use super::memory::peak;
use super::record;
use super::script::{Pen, Script};

/// Larger messages would make each input too slow.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Extra memory allowance, because the decoder allocates a string's declared length up front (up to
/// the frame limit).
const SLACK_BYTES: usize = 24 << 20;

const STREAM: u8 = 0;
const MESSAGE: u8 = 1;
const REPEATED: u8 = 2;
const HELLO: u8 = 3;

/// Reads the bytes as a stream of frames, as a message, or as a hello.
pub fn run(data: &[u8]) {
    let mut script = Script::new(data);
    match script.byte() % 4 {
        STREAM => stream(&mut script),
        MESSAGE => decode_all(script.rest()),
        REPEATED => {
            let (head, unit, times) = (script.bytes(), script.bytes(), script.number(3));
            let most = MESSAGE_BYTES_MAX / unit.len().max(1);
            let times = usize::try_from(times).expect("three bytes").min(most);
            decode_all(&[head, &unit.repeat(times)].concat());
        }
        _ => hello(script.rest()),
    }
}

// --- streams -------------------------------------------------------------------------------------

/// A reader that returns the bytes in pieces.
struct Pieces {
    bytes: Vec<u8>,
    at: usize,
    piece: usize,
}

impl AsyncRead for Pieces {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut task::Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let end = self.bytes.len().min(self.at + self.piece.min(to.remaining()));
        to.put_slice(&self.bytes[self.at..end]);
        self.at = end;
        Poll::Ready(Ok(()))
    }
}

/// How a stream ends: cleanly, with a truncated or corrupt frame, or with an oversized one.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Clean,
    Cut,
    TooLong,
}

/// A simple reference parser for frames.
fn parse(mut bytes: &[u8]) -> (Vec<Vec<u8>>, End) {
    let mut frames = Vec::new();
    while let Some((head, rest)) = bytes.split_first_chunk::<8>() {
        let (sent, plain) = head.split_at(4);
        let [sent, plain] = [sent, plain]
            .map(|number| u32::from_le_bytes(number.try_into().expect("four bytes")) as usize);
        if plain > FRAME_BYTES_MAX {
            return (frames, End::TooLong);
        }
        if sent > plain || sent > rest.len() {
            return (frames, End::Cut);
        }
        let (body, rest) = rest.split_at(sent);
        if sent == plain {
            frames.push(body.to_vec());
        } else if let Ok(frame) = wire::unpack(body, plain) {
            frames.push(frame);
        } else {
            return (frames, End::Cut);
        }
        bytes = rest;
    }
    (frames, if bytes.is_empty() { End::Clean } else { End::Cut })
}

fn stream(script: &mut Script<'_>) {
    let piece = usize::from(script.byte()) + 1;
    let bytes = script.rest();
    let reader = Pieces { bytes: bytes.to_vec(), at: 0, piece };
    let mut stream = Stream::new(reader, tokio::io::sink(), &Counters::default());
    let receive = async {
        let mut frames: Vec<Bytes> = Vec::new();
        loop {
            match stream.receive().await {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break (frames, End::Clean),
                Err(error) if error.to_string().contains("at most") => {
                    break (frames, End::TooLong);
                }
                Err(_) => break (frames, End::Cut),
            }
        }
    };
    let (came, taken) = peak(|| super::block_on(receive));
    let (frames, end) = came;
    let (expected, expected_end) = parse(bytes);
    // A declared length allocates only one step, and frames are decompressed one at a time.
    let unpacked: usize = expected.iter().map(Vec::len).sum();
    let most = 4 * (bytes.len() + unpacked) + FRAME_BYTES_MAX + (128 << 10);
    assert!(taken <= most, "{taken} bytes taken for {}", bytes.len());
    assert!(frames.iter().eq(expected.iter()), "{frames:?}, not {expected:?}");
    assert_eq!(end, expected_end);
    assert!(stream.bytes_received() <= bytes.len() as u64);
}

// --- frames --------------------------------------------------------------------------------------

fn decode_all(message: &[u8]) {
    if let Some(Push::Records { records, .. }) = decode::<Push>(message) {
        for Pushed { key, header, body, .. } in records {
            check(WireRecord { key, header, body: body.unwrap_or_default() });
        }
    }
    decode::<OfferMessage>(message);
    match decode::<Request>(message).inspect(check_parts) {
        Some(Request::Bulk(Bulk::Part(records))) => {
            let fits = records.iter().all(|(list, _)| *list == 0);
            let mut request = Request::Records(Vec::new());
            assert_eq!(bulk::join(&mut request, records).is_ok(), fits);
            request.records().into_iter().flat_map(std::mem::take).for_each(check);
        }
        Some(Request::Records(records)) => records.into_iter().for_each(check),
        Some(Request::Sums(_, sums)) => {
            let mut rebuilt = context().shared(&sums);
            rebuilt.extend(context().difference(&sums));
            assert_eq!(rebuilt, context(), "each run is either shared or sent");
        }
        Some(Request::Runs(runs)) => {
            let context = CausalContext::from_iter(runs);
            assert_eq!(context.runs().collect::<CausalContext>(), context);
        }
        _ => {}
    }
    let batch = match decode::<Response>(message).inspect(check_parts) {
        Some(Response::Records(batch)) => batch,
        Some(Response::Decoded { batch, .. }) => vec![batch],
        _ => Vec::new(),
    };
    batch.into_iter().flat_map(|batch| batch.records).for_each(check);
}

fn decode<T>(bytes: &[u8]) -> Option<T>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let (message, taken) = peak(|| wire::decode::<T>(bytes));
    let most = SLACK_BYTES + 4 * bytes.len();
    assert!(taken <= most, "{taken} bytes taken for {}", bytes.len());
    assert_eq!(wire::decode::<T>(bytes).as_ref(), message.as_ref(), "one frame, one answer");
    let message = message.ok()?;
    let mut again = wire::encode(&message);
    assert_eq!(wire::decode::<T>(&again).as_ref(), Ok(&message), "it comes back");
    assert!(wire::decode::<T>(&again[..again.len() - 1]).is_err(), "it was cut");
    again.push(0);
    assert!(wire::decode::<T>(&again).is_err(), "something follows it");
    Some(message)
}

/// A message that is split into parts must be joined as it was.
fn check_parts<M: SessionMessage + Clone + PartialEq + Debug>(message: &M) {
    let mut rest = message.clone();
    let mut records = Vec::new();
    for part in bulk::split(&mut rest, 1) {
        let Bulk::Part(part) = part else { panic!("{part:?} is not a part") };
        assert_eq!(part.len(), 1, "each record fills a part");
        records.extend(part);
    }
    assert_eq!(bulk::join(&mut rest, records), Ok(()));
    assert_eq!(&rest, message);
}

/// If a record passes validation, its header must match its body.
fn check(record: WireRecord) {
    let (key, header): (_, Header) = (record.key.clone(), record.header.clone());
    if let Ok((checked, record)) = record.checked() {
        assert!(checked == key && record.header == header && record.is_intact());
        record::laws(&key, &record);
    }
}

// --- hellos --------------------------------------------------------------------------------------

fn hello(bytes: &[u8]) {
    let (member, taken) = peak(|| decode_member(bytes));
    assert!(taken <= 16 * bytes.len() + (16 << 10), "{taken} bytes taken for {}", bytes.len());
    match member {
        Ok(member) => {
            let again = encode_member(&member).expect("what was taken may be said");
            assert_eq!(decode_member(&again).as_ref(), Ok(&member));
            assert!(again.len() <= bytes.len() && again.len() <= 4 << 10);
        }
        Err(why) => assert!(why.len() < 2_000, "what a peer says is shown in part: {}", why.len()),
    }
}

// --- seeds ---------------------------------------------------------------------------------------

fn range(to: Option<&'static [u8]>) -> Range {
    Range { from: Bytes::from_static(b"a"), to: to.map(Bytes::from_static) }
}

fn header_only() -> HeaderOnly {
    let WireRecord { key, header, .. } = record::sample(&[7; 40]);
    (key, Some(header))
}

fn sketch() -> Bytes {
    let mut sketch = Sketch::new(5);
    sketch.add([6; 8]);
    sketch.encode()
}

fn requests() -> Vec<Request> {
    let wanted = |mode| Wanted { range: range(Some(b"b")), ids: vec![[1; 8], [2; 8]], mode };
    vec![
        Request::Open(NOW),
        Request::Sums(NOW, context().sums()),
        Request::Runs(context().runs().collect()),
        Request::Begin { summary: super::session::summary(3), root: Sum::default() },
        Request::Cut(vec![(range(None), 3), (range(Some(b"b")), 1)]),
        Request::Want(vec![wanted(WantedMode::Only), wanted(WantedMode::AllBut)]),
        Request::Records(vec![record::sample(b"{}"), record::sample(&[7; 40])]),
        Request::End { summary: super::session::summary(4) },
        Request::Offer(vec![header_only(), (header_only().0, None)]),
        Request::Sketch { level: 2, symbols: 16 },
        Request::WantSketched { ranges: vec![range(Some(b"b")), range(None)], sketch: sketch() },
        Request::WantKeys(vec![header_only().0]),
    ]
}

fn responses() -> Vec<Response> {
    let child = BlockSummary { short: 7, count: 300, low: [3; 16] };
    let children = vec![child.clone(), child];
    let records = vec![record::sample(b"{}")];
    let resume = Some(Bytes::from_static(b"app/y"));
    let batch =
        RecordBatch { records, headers: vec![header_only()], unknown: vec![0, 300], resume };
    vec![
        Response::Opened(NOW),
        Response::Sums(NOW, context().sums()),
        Response::Runs(context().runs().collect()),
        Response::WrongClock,
        Response::Begun { summary: super::session::summary(3), root: Sum::default() },
        Response::Subranges(vec![
            CutRange::Children { level: 2, children },
            CutRange::Ids(vec![[9; 8]]),
        ]),
        Response::Records(vec![batch.clone()]),
        Response::Stored,
        Response::Ended(super::session::summary(4)),
        Response::Failed("why".to_owned()),
        Response::Busy,
        Response::Paused("why".to_owned()),
        Response::Sketched(sketch()),
        Response::Decoded { batch, rest: vec![header_only().0], lacking: vec![[8; 8]] },
        Response::Undecoded(300),
    ]
}

fn bulks() -> [Bulk; 4] {
    let (key, header) = header_only();
    [
        Bulk::Part(vec![(0, record::sample(b"{}")), (0, record::sample(&[7; 40]))]),
        Bulk::Fetch(vec![WantedValue { key, hash: [4; 32], offset: 1 << 14 }]),
        Bulk::Value { header, offset: 1 << 14 },
        Bulk::Chunk(Bytes::from_static(&[7; 40])),
    ]
}

fn pushed(WireRecord { key, header, body }: WireRecord) -> Pushed {
    Pushed { key, header, body: Some(body), replaced: Some(Dot::new(7, 2)) }
}

fn pushes() -> [Push; 3] {
    let without_values = Pushed { body: None, replaced: None, ..pushed(record::sample(&[7; 40])) };
    [
        Push::Records { now: NOW, records: vec![pushed(record::sample(b"{}")), without_values] },
        Push::Summary(super::session::summary(2)),
        Push::Heartbeat,
    ]
}

fn context() -> CausalContext {
    CausalContext::from_iter([
        Run::up_to(Dot::new(7, 300)),
        Run(Dot::new(u64::MAX - 1, 5), Dot::new(u64::MAX, u64::MAX)),
    ])
}

const NOW: Timestamp = Timestamp::saturating(9);

/// A realistic member.
pub fn member() -> Member {
    let at = |port| ([10, 0, 0, 1], port).into();
    Member {
        id: NodeId::from_u128(7),
        name: "n1".to_owned(),
        joined_at: Timestamp::saturating(5),
        started_at: Timestamp::saturating(6),
        gossip: at(1),
        peer: at(2),
        http: at(3),
        software: "0.6.0".to_owned(),
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let mut frames: Vec<Vec<u8>> = pushes().iter().map(wire::encode).collect();
    frames.extend(requests().iter().map(wire::encode));
    frames.extend(responses().iter().map(wire::encode));
    frames.extend(bulks().map(Request::Bulk).iter().map(wire::encode));
    frames.extend(bulks().map(Response::Bulk).iter().map(wire::encode));
    let large = Push::Records { now: NOW, records: vec![pushed(record::sample(&[7; 2000])); 3] };
    frames.push(wire::encode(&large));
    let mut seeds: Vec<_> = frames.iter().map(|frame| [&[MESSAGE], &**frame].concat()).collect();
    let length = |frame: &[u8]| u32::try_from(frame.len()).expect("short").to_le_bytes();
    let framed = |frame: &Vec<u8>| {
        let packed = wire::pack(frame);
        let body = packed.as_ref().unwrap_or(frame);
        [&length(body), &length(frame), &**body].concat()
    };
    let some = frames[..4].iter().chain(frames.last());
    let framed: Vec<u8> = some.flat_map(framed).collect();
    seeds.extend([2, 255].map(|piece| [&[STREAM, piece], &*framed].concat()));
    seeds.push(vec![STREAM, 0, 9, 0, 0, 0, 1, 0, 0x10, 1, 9, 9]);
    // A short prefix followed by many repeated ids or records.
    let repeated = |head: &[u8], unit: &[u8]| {
        Pen::default().byte(REPEATED).bytes(head).bytes(unit).number(3, 700).done()
    };
    seeds.push(repeated(&[4, 1, 1, 0xfb, 0xbc, 2], &[9; 8]));
    seeds.push(repeated(&[0, 9, 0xfb, 0xbc, 2], &wire::encode(&pushed(record::sample(b"{}")))));
    // Long lists of two- or three-byte items, such as ranges.
    let many = |variant: u8, unit: &[u8]| {
        let head = [variant, 0xfc, 0xff, 0xff, 0xff, 0];
        Pen::default().byte(REPEATED).bytes(&head).bytes(unit).number(3, 0xff_ffff).done()
    };
    seeds.extend([many(4, &[0, 0, 1]), many(4, &[1, 0]), many(5, &[0, 0, 0, 0])]);
    seeds.extend([many(5, &[0, 0, 0]), many(6, &wire::encode(&record::sample(b"")))]);
    let hello = encode_member(&member()).expect("a sane member");
    seeds.push([&[HELLO], &*hello].concat());
    seeds
}
