//! Tests sketch-based sessions, including recovery from incorrect sketches.

use super::*;

/// Builds two maps that differ in only a few keys.
fn sides(same: u32, differing: &[(u32, Option<u64>, Option<u64>)]) -> (Map, Map) {
    let mut one: BTreeMap<_, _> = (0..same).map(|n| (key(n), record(n, 1, 1))).collect();
    let mut two = one.clone();
    for (n, a, b) in differing {
        one.extend(a.map(|a| (key(*n), record(*n, a, 1))));
        two.extend(b.map(|b| (key(*n), record(*n, b, 2))));
    }
    (Map::new(one, 1), Map::new(two, 1))
}

/// Generates key numbers below `keys`, with an optional new version on each side.
fn any_differing(
    keys: u32,
    count: std::ops::Range<usize>,
) -> impl Strategy<Value = Vec<(u32, Option<u64>, Option<u64>)>> {
    let version = |versions| proptest::option::weighted(0.7, versions);
    proptest::collection::vec((0..keys, version(2..4_u64), version(4..6_u64)), count)
}

proptest! {
    #[test]
    fn only_the_differing_records_are_transferred(
        same in 300..600_u32,
        differing in any_differing(700, 0..20),
        blocks_max in prop::sample::select(vec![6, 60]),
    ) {
        let (mut a, mut b) = sides(same, &differing);
        let differs = |(key, record): &(&Key, &Record)| a.records.get(*key) != Some(record);
        let theirs = b.records.iter().filter(differs).count() as u64;
        let traffic = session(&mut a, &mut b, SessionLimits { blocks_max, ..SKETCHED });
        prop_assert_eq!(&a.records, &b.records);
        prop_assert!(traffic.tally.records_received <= theirs, "{:?}", traffic);
    }

    #[test]
    #[ignore = "slow"]
    fn a_record_replaced_after_sketching_is_not_skipped(
        same in 300..600_u32,
        differing in any_differing(40, 1..12),
        writes in proptest::collection::vec((any::<bool>(), 0..40_u32), 0..40),
        each in 1..4_usize,
    ) {
        let (mut a, mut b) = sides(same, &differing);
        run_while_written(&mut a, &mut b, writes, each, SKETCHED)?;
    }
}

proptest! {
    #[test]
    fn a_session_with_changed_frames_ends_and_does_not_panic(
        same in 100..500_u32,
        differing in proptest::collection::vec(
            (0..600_u32, proptest::option::of(2..4_u64), proptest::option::of(4..6_u64)), 0..30),
        changes in proptest::collection::vec(
            proptest::option::weighted(0.2, (any::<prop::sample::Index>(), any::<u8>())), 0..30),
        blocks_max in prop::sample::select(vec![6, 60]),
    ) {
        let (mut a, mut b) = sides(same, &differing);
        let limits = SessionLimits { blocks_max, ..SKETCHED };
        let mut initiator = initiator_with(limits);
        let mut changes = changes.into_iter();
        let mut changed = |mut frame: Vec<u8>| {
            if let Some((at, with)) = changes.next().flatten() {
                let at = at.index(frame.len());
                frame[at] ^= with;
            }
            frame
        };
        loop {
            prop_assert!(initiator.tally().rounds < 1_000, "the session does not end");
            let request = match initiator.poll(&a, a.summary()) {
                Ok(Step::Send(request)) => request,
                Ok(Step::Apply(records)) => {
                    a.apply(records);
                    continue;
                }
                Ok(Step::ApplyHeaders(headers)) => {
                    a.apply_headers(headers);
                    continue;
                }
                Ok(Step::Done(_)) | Err(_) => break,
            };
            let responder = Responder { limits, ..responder(&b) };
            let Ok(request) = wire::decode(&changed(wire::encode(&request))) else { break };
            let Ok(reply) = responder.respond(request, &b) else { break };
            let response = wire::encode(&carry_out(&mut b, reply));
            let Ok(response) = wire::decode(&changed(response)) else { break };
            if initiator.handle(&a, response).is_err() {
                break;
            }
        }
    }
}

/// Runs a session until a request matches `is_it`, and returns that request.
fn until(initiator: &mut Initiator, (a, b): (&Map, &Map), is_it: fn(&Request) -> bool) -> Request {
    loop {
        let Ok(Step::Send(request)) = initiator.poll(a, a.summary()) else { panic!("no request") };
        if is_it(&request) {
            return request;
        }
        let response = Responder { limits: SKETCHED, ..responder(b) }.respond(request, b);
        let Ok(Step::Send(response)) = response else { panic!("no answer") };
        initiator.handle(a, response).unwrap();
    }
}

/// Trusting an incorrect sketch would hide differences and could bring deleted records back.
#[test]
fn an_incorrect_sketch_falls_back_to_cutting() {
    let (a, b) = sides(500, &[(3, Some(2), None), (77, None, Some(2)), (400, Some(3), Some(2))]);
    let is_sketch = |request: &Request| matches!(request, Request::WantSketched { .. });
    let wrong = [
        Response::Decoded {
            batch: RecordBatch::default(),
            rest: Vec::new(),
            lacking: vec![[7; 8]],
        },
        Response::Undecoded(u64::MAX),
    ];
    for response in wrong {
        let mut initiator = initiator_with(SKETCHED);
        until(&mut initiator, (&a, &b), is_sketch);
        initiator.handle(&a, response).unwrap();
        until(&mut initiator, (&a, &b), |request| matches!(request, Request::Cut(_)));
    }
}

#[test]
fn a_sketch_of_other_ranges_does_not_decode() {
    let (a, b) = sides(500, &[(77, None, Some(2))]);
    let mut initiator = initiator_with(SKETCHED);
    let is_sketch = |request: &Request| matches!(request, Request::WantSketched { .. });
    let Request::WantSketched { sketch, .. } = until(&mut initiator, (&a, &b), is_sketch) else {
        panic!("no sketch")
    };
    let ranges = vec![Range { from: Bytes::new(), to: None }];
    let request = Request::WantSketched { ranges, sketch };
    let response = responder(&b).respond(request, &b);
    assert!(matches!(response, Ok(Step::Send(Response::Undecoded(100..)))), "{response:?}");
    let request = Request::WantSketched { ranges: Vec::new(), sketch: Bytes::from_static(&[0]) };
    assert!(matches!(responder(&b).respond(request, &b), Err(SessionError::Malformed(_))));
}
