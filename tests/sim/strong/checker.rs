//! Shows that the linearizability checker can fail.

use std::time::Duration;

use super::history::Operation::{Delete, Get, Increment, Put, Swap};
use super::history::Response::{InDoubt, Saw, Wrote};
use super::history::{Call, Operation, Response, is_linearizable};

/// Builds calls that follow each other, each a second long and a request of its own.
fn in_turn(steps: &[(Operation, Response)]) -> Vec<Call> {
    let call = |(at, (operation, response)): (u64, &(Operation, Response))| Call {
        request: at,
        operation: *operation,
        lifetime: None,
        began: Duration::from_secs(2 * at),
        ended: Duration::from_secs(2 * at + 1),
        response: *response,
    };
    (0..).zip(steps).map(call).collect()
}

#[test]
fn a_write_in_doubt_may_surface_after_a_read_but_not_after_a_write() {
    let seen = (Get, Saw(Some((5, 1))));
    assert!(is_linearizable(&in_turn(&[(Put(1), InDoubt), (Get, Saw(None)), seen])));
    assert!(!is_linearizable(&in_turn(&[(Put(1), InDoubt), (Delete(None), Saw(None)), seen])));
}

#[test]
fn a_swap_may_expect_the_version_of_a_write_in_doubt() {
    let swap = (Swap(Some(5), 2), Wrote(9, Some(2)));
    assert!(is_linearizable(&in_turn(&[(Put(1), InDoubt), swap])));
    assert!(!is_linearizable(&in_turn(&[(Put(0), Wrote(6, Some(0))), (Put(1), InDoubt), swap])));
}

#[test]
fn the_classic_faults_are_found() {
    let first = (Put(1), Wrote(5, Some(1)));
    let faults = [
        ("a lost write", vec![first, (Get, Saw(None))]),
        ("a stale read", vec![first, (Put(2), Wrote(6, Some(2))), (Get, Saw(Some((5, 1))))]),
        ("two winners", vec![first, (Swap(None, 2), Wrote(6, Some(2)))]),
        ("a wrong refusal", vec![first, (Swap(Some(5), 2), Saw(Some((5, 1))))]),
        ("a falling timestamp", vec![first, (Put(2), Wrote(4, Some(2)))]),
        ("an increment that counts twice", vec![(Increment, InDoubt), (Get, Saw(Some((5, 2))))]),
    ];
    for (fault, steps) in faults {
        assert!(!is_linearizable(&in_turn(&steps)), "{fault}");
    }
}

#[test]
fn a_repeated_request_writes_once() {
    let mut calls = in_turn(&[(Increment, InDoubt), (Increment, Wrote(6, Some(2)))]);
    assert!(is_linearizable(&calls));
    calls[1].request = calls[0].request;
    assert!(!is_linearizable(&calls));
}

#[test]
fn a_value_expires_neither_early_nor_for_a_while() {
    let written = (Put(1), Wrote(5, Some(1)));
    let with_lifetime = |seconds, steps: &[_]| {
        let mut calls = in_turn(steps);
        calls[0].lifetime = Some(Duration::from_secs(seconds));
        is_linearizable(&calls)
    };
    assert!(with_lifetime(2, &[written, (Get, Saw(None))]));
    assert!(!with_lifetime(4, &[written, (Get, Saw(None))]));
    assert!(!with_lifetime(2, &[written, (Get, Saw(None)), (Get, Saw(Some((5, 1))))]));
}

#[test]
fn a_refused_request_never_writes() {
    let with_retry = |response, read| {
        let mut calls = in_turn(&[
            (Put(1), Wrote(5, Some(1))),
            (Swap(None, 2), Saw(Some((5, 1)))),
            (Delete(None), Wrote(6, None)),
            (Swap(None, 2), response),
            (Get, Saw(read)),
        ]);
        calls[3].request = calls[1].request;
        is_linearizable(&calls)
    };
    assert!(with_retry(Saw(Some((5, 1))), None));
    assert!(!with_retry(Wrote(7, Some(2)), Some((7, 2))));
    assert!(!with_retry(InDoubt, Some((7, 2))));
}
