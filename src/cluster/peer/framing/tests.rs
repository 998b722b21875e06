//! Tests the frame format, limits and cancellation over in-memory streams.

use futures_util::FutureExt;
use proptest::prelude::{Just, Strategy, any, prop_oneof, proptest};
use tokio::io::DuplexStream;

use super::*;

fn receiver(reader: impl AsyncRead + Send + Unpin + 'static) -> Stream {
    Stream::new(reader, tokio::io::sink(), &Counters::default())
}

fn over(duplex: DuplexStream) -> Stream {
    let (reader, writer) = tokio::io::split(duplex);
    Stream::new(reader, writer, &Counters::default())
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(future)
}

fn head(sent_bytes: u32, plain_bytes: u32) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    head[..4].copy_from_slice(&sent_bytes.to_le_bytes());
    head[4..].copy_from_slice(&plain_bytes.to_le_bytes());
    head
}

#[tokio::test]
async fn golden_bytes_of_frames() {
    let (a, mut b) = tokio::io::duplex(1024);
    let mut stream = over(a).with_preamble(&[crate::peer::StreamKind::Session.code()]);
    stream.send(b"abc").await.unwrap();
    stream.send(&[]).await.unwrap();
    stream.send(&[7; 300]).await.unwrap();
    assert_eq!(stream.bytes_sent(), 1 + 11 + 8 + 308);
    stream.finish().await.unwrap();
    drop(stream);
    let mut bytes = Vec::new();
    b.read_to_end(&mut bytes).await.unwrap();
    let mut golden = [&[2], &head(3, 3)[..], b"abc", &head(0, 0), &head(300, 300)].concat();
    golden.extend([7; 300]);
    assert_eq!(bytes, golden);
}

#[tokio::test]
async fn the_longest_frame_passes_and_one_byte_more_is_neither_sent_nor_kept() {
    let (a, b) = tokio::io::duplex(1 << 20);
    let mut a = over(a);
    let mut b = over(b);
    let longest: Vec<u8> = (0..FRAME_BYTES_MAX).map(|i| i.to_le_bytes()[0]).collect();
    let (sent, came) = tokio::join!(a.send(&longest), b.receive());
    sent.unwrap();
    assert_eq!(came.unwrap().unwrap(), longest);
    assert_eq!(b.bytes_received(), a.bytes_sent());

    let error = a.send(&vec![0; FRAME_BYTES_MAX + 1]).await.unwrap_err();
    assert!(matches!(error, PeerError::Malformed(_)), "{error}");
    a.send(b"still usable").await.unwrap();
    assert_eq!(b.receive().await.unwrap().unwrap(), &b"still usable"[..]);

    let announced = head(1, u32::try_from(FRAME_BYTES_MAX + 1).unwrap());
    let counters = Counters::default();
    let announced = std::io::Cursor::new(announced);
    let endless = AsyncReadExt::chain(announced, tokio::io::repeat(0));
    let mut receiver = Stream::new(endless, tokio::io::sink(), &counters);
    for _ in 0..2 {
        let error = receiver.receive().await.unwrap_err();
        assert!(matches!(error, PeerError::Malformed(_)), "{error}");
        assert!(receiver.frame.is_none());
    }
    assert_eq!(counters.oversized.get(), 2);
}

#[tokio::test]
async fn memory_grows_with_the_received_bytes_and_not_with_the_announced_length() {
    let (mut a, b) = tokio::io::duplex(1 << 20);
    let mut receiver = receiver(b);
    let longest = u32::try_from(FRAME_BYTES_MAX).unwrap();
    a.write_all(&head(longest, longest)).await.unwrap();
    for came in [10, 100_000, 1_000_000] {
        a.write_all(&vec![0; came]).await.unwrap();
        assert!(receiver.receive().now_or_never().is_none());
        let sent = &receiver.frame.as_ref().unwrap().sent;
        let len = sent.len();
        let capacity = sent.capacity();
        assert!(len >= came && capacity <= 2 * len.max(STEP_BYTES), "{len} {capacity}");
    }
}

#[tokio::test]
async fn frames_are_compressed_if_it_helps_and_must_match_their_declared_size() {
    let (a, b) = tokio::io::duplex(1 << 20);
    let mut a = over(a);
    let mut b = over(b);
    let text = "all work and no play ".repeat(10_000).into_bytes();
    a.send(&text).await.unwrap();
    assert!(a.bytes_sent() < 1000, "{}", a.bytes_sent());
    assert_eq!(b.receive().await.unwrap().unwrap(), text);
    assert_eq!(b.bytes_received(), a.bytes_sent());

    let packed = wire::pack(&text).unwrap();
    let sent = u32::try_from(packed.len()).unwrap();
    let plain = u32::try_from(text.len()).unwrap();
    let damaged = [
        [&head(sent, plain - 1)[..], &packed].concat(),
        [&head(sent, plain + 1)[..], &packed].concat(),
        [&head(sent, sent + 1)[..], &packed].concat(),
        [&head(4, 3)[..], b"nope"].concat(),
        [&head(4, 400)[..], b"nope"].concat(),
    ];
    for bytes in damaged {
        let counters = Counters::default();
        let error = Stream::new(std::io::Cursor::new(bytes), tokio::io::sink(), &counters)
            .receive()
            .await
            .unwrap_err();
        assert!(matches!(error, PeerError::Malformed(_)), "{error}");
        assert_eq!(counters.malformed.get(), 1);
    }
}

#[tokio::test]
async fn large_frames_wait_for_room_and_small_ones_do_not() {
    let budget = FrameBudget::default();
    let frame = vec![7; 2 * UNBUDGETED_BYTES_MAX];
    let small = vec![7; 100];
    let held = [budget.acquire(FRAME_BYTES_MAX).await, budget.acquire(FRAME_BYTES_MAX).await];
    let (a, b) = tokio::io::duplex(1 << 20);
    let mut a = over(a);
    let mut b = over(b).with_budget(budget);
    for frame in [&small, &frame] {
        a.send(frame).await.unwrap();
    }
    assert_eq!(b.receive().await.unwrap().unwrap(), small);
    assert!(b.receive().now_or_never().is_none(), "there is no room");
    drop(held);
    let large = b.receive().await.unwrap().unwrap();
    assert_eq!(large, frame);
    assert!(b.budget.acquire(2 * FRAME_BYTES_MAX).now_or_never().is_none(), "still reserved");
    drop(large);
    assert!(b.budget.acquire(2 * FRAME_BYTES_MAX).now_or_never().is_some());
}

#[tokio::test]
async fn an_end_between_frames_is_clean_and_an_end_inside_one_is_an_error() {
    let mut whole = receiver(&[1, 0, 0, 0, 1, 0, 0, 0, 9][..]);
    assert_eq!(whole.receive().await.unwrap().unwrap(), &[9][..]);
    assert!(whole.receive().await.unwrap().is_none());
    assert!(whole.receive().await.unwrap().is_none());
    for cut in [&[1, 0, 0][..], &[1, 0, 0, 0, 1, 0, 0, 0], &[2, 0, 0, 0, 2, 0, 0, 0, 9]] {
        let counters = Counters::default();
        let error = Stream::new(cut, tokio::io::sink(), &counters).receive().await.unwrap_err();
        assert!(matches!(error, PeerError::Malformed(_)), "{error}");
        assert_eq!((counters.malformed.get(), counters.received.get()), (1, 0));
    }
}

#[tokio::test]
async fn receive_can_be_dropped_at_every_byte_and_loses_none() {
    let (mut a, b) = tokio::io::duplex(64);
    let mut receiver = receiver(b);
    let mut frames = Vec::new();
    for byte in [&head(3, 3)[..], b"abc", &head(0, 0), &head(1, 1), b"d"].concat() {
        assert!(receiver.receive().now_or_never().is_none());
        a.write_all(&[byte]).await.unwrap();
        if let Some(frame) = receiver.receive().now_or_never() {
            frames.push(frame.unwrap().unwrap());
        }
    }
    assert_eq!(frames, [&b"abc"[..], b"", b"d"]);
}

#[tokio::test]
async fn after_a_dropped_send_the_stream_sends_nothing_more() {
    let (a, b) = tokio::io::duplex(8);
    let mut a = over(a);
    let mut b = over(b);
    assert!(a.send(&[0; 100]).now_or_never().is_none());
    assert!(matches!(a.send(b"x").await, Err(PeerError::Unreachable(_))));
    assert!(matches!(a.finish().await, Err(PeerError::Unreachable(_))));
    drop(a);
    assert!(matches!(b.receive().await, Err(PeerError::Malformed(_))));
}

#[tokio::test]
async fn silence_is_bounded_and_the_stream_can_be_used_after_it() {
    let (mut a, b) = tokio::io::duplex(64);
    let mut receiver = receiver(b);
    a.write_all(&[2, 0, 0, 0, 2, 0, 0, 0, 5]).await.unwrap();
    let error = receiver.receive_within(Duration::from_millis(20)).await.unwrap_err();
    assert!(matches!(error, PeerError::Unreachable(_)), "{error}");
    a.write_all(&[6]).await.unwrap();
    let frame = receiver.receive_within(Duration::from_secs(10)).await.unwrap().unwrap();
    assert_eq!(frame, &[5, 6][..]);
}

/// A naive reference parser. Returns the frames and whether the input ends cleanly.
fn parse(mut bytes: &[u8], bytes_max: usize) -> (Vec<Vec<u8>>, bool) {
    let mut frames = Vec::new();
    while let Some((head, rest)) = bytes.split_first_chunk::<HEAD_BYTES>() {
        let mut head = &head[..];
        let [length, plain] = [head.get_u32_le(), head.get_u32_le()].map(|n| n as usize);
        // Random bytes never decompress successfully.
        if plain > bytes_max || length != plain || length > rest.len() {
            return (frames, false);
        }
        frames.push(rest[..length].to_vec());
        bytes = &rest[length..];
    }
    (frames, bytes.is_empty())
}

proptest! {
    #[test]
    fn any_bytes_in_any_pieces_give_the_frames_in_them_or_an_error(
        parts in proptest::collection::vec(
            prop_oneof![
                any::<Vec<u8>>(),
                (0u8..40).prop_flat_map(|n| {
                    let body = proptest::collection::vec(any::<u8>(), usize::from(n));
                    (Just(n), body).prop_map(|(n, body)| [&head(n.into(), n.into()), &body[..]].concat())
                }),
            ],
            0..20,
        ),
        piece in 1usize..64,
    ) {
        let bytes = parts.concat();
        let (frames, clean) = parse(&bytes, FRAME_BYTES_MAX);
        let (mut a, b) = tokio::io::duplex(piece);
        let mut receiver = receiver(b);
        let mut came = Vec::new();
        let end = block_on(async {
            let write = async {
                // This fails if the receiver has hit an error and gone away.
                let _ = a.write_all(&bytes).await;
                drop(a);
            };
            let read = async {
                let end = loop {
                    match receiver.receive().await {
                        Ok(Some(frame)) => came.push(frame.to_vec()),
                        Ok(None) => break true,
                        Err(_) => break false,
                    }
                };
                drop(receiver);
                end
            };
            tokio::join!(write, read).1
        });
        assert_eq!(came, frames);
        assert_eq!(end, clean);
    }
}

const IDLE: Duration = Duration::from_secs(30);

/// Simulates a slow link that forwards `piece` bytes every `pause`.
async fn thin(mut from: DuplexStream, mut to: DuplexStream, piece: usize, pause: Duration) {
    let mut bytes = vec![0; piece];
    while let Ok(came @ 1..) = from.read(&mut bytes).await {
        tokio::time::sleep(pause).await;
        if to.write_all(&bytes[..came]).await.is_err() {
            return;
        }
    }
}

/// Sends 100,000 bytes over a slow link. Returns the error on each side and the elapsed seconds.
async fn sent_through(piece: usize, pause: Duration) -> (Option<String>, Option<String>, u64) {
    let (near, wire) = tokio::io::duplex(1024);
    let (far_wire, far) = tokio::io::duplex(1024);
    let mut near = over(near);
    let mut far = receiver(far);
    let began = tokio::time::sleep(Duration::ZERO).deadline();
    // Use incompressible data.
    let mut frame = vec![0; 100_000];
    blake3::Hasher::new().finalize_xof().fill(&mut frame);
    let sending = async {
        let sent = near.send_within(&frame, IDLE).await;
        drop(near);
        sent.err().map(|error| error.to_string())
    };
    let receiving = async {
        let received = far.receive_within(IDLE).await;
        drop(far);
        received.err().map(|error| error.to_string())
    };
    let carry = thin(wire, far_wire, piece, pause);
    let (sent, received, ()) = tokio::join!(sending, receiving, carry);
    let took = tokio::time::sleep(Duration::ZERO).deadline() - began;
    (sent, received, took.as_secs())
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_delivers_a_long_frame_but_a_trickle_times_out() {
    let ms = Duration::from_millis;
    let (sent, received, took) = sent_through(128, ms(100)).await;
    assert_eq!((sent, received), (None, None), "1.3 kB a second");
    assert!(took > 60, "{took} s should exceed the idle timeout");
    let (sent, received, took) = sent_through(128, ms(2000)).await;
    assert!(sent.is_some_and(|e| e.contains("bytes a second")), "64 B a second");
    assert!(received.is_some() && took < 60, "{took} s");
    let (sent, received, took) = sent_through(128, IDLE * 2).await;
    assert!(sent.is_some_and(|e| e.contains("accepted no data")), "stalled link");
    assert!(received.is_some_and(|e| e.contains("silent")) && took <= 120, "{took} s");
}
