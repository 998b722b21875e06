//! Takes a pacer through the life of a connection, one event at a time.

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::Liveness::{Heard, Lost, Overdue, Quiet, Silent};
use super::NextSession::{At, NotDue, Now};
use super::*;
use kvs_runtime::clock::Clock;

const ROUND_TRIP: Duration = ms(10);
const DIALER: InitialState = InitialState {
    is_dialed: true,
    is_syncing: false,
    is_peer_syncing: false,
    heartbeat: ms(2000),
    round_trip: ROUND_TRIP,
    received: 0,
};
const ACCEPTOR: InitialState = InitialState { is_dialed: false, ..DIALER };

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn open(initial: InitialState) -> (Pacer, Instant) {
    let now = Clock::system().instant();
    (Pacer::new(now, initial), now)
}

/// Ends an attempt, and returns how long the next request has to wait.
fn pause_after(pacer: &mut Pacer, now: Instant, end: SessionEnd) -> Duration {
    pacer.attempt_ended(now, end, 0, &mut StdRng::seed_from_u64(1));
    pacer.request_session();
    match pacer.next_session(now, 0) {
        Now => Duration::ZERO,
        At(at) => at - now,
        NotDue => panic!("the request was lost"),
    }
}

/// Fills the window with frames of 1 KiB, and returns how many it took.
fn fill_window(pacer: &mut Pacer) -> usize {
    let mut frames = 0;
    while pacer.may_push() {
        pacer.push_sent(1024);
        frames += 1;
    }
    frames
}

#[test]
fn a_session_serves_only_the_requests_made_before_it_began() {
    let (mut pacer, now) = open(DIALER);
    pacer.request_session();
    let first = pacer.session_start(now);

    // Two pushes are missed while the session runs.
    pacer.request_session();
    pacer.request_session();
    pacer.session_completed(first);
    assert_eq!(pacer.next_session(now, 0), Now);

    // One more session makes up for both.
    let second = pacer.session_start(now);
    pacer.session_completed(second);
    assert_eq!(pacer.next_session(now, 0), NotDue);
}

#[test]
fn the_acceptor_leaves_the_first_session_to_the_dialer() {
    let (mut pacer, now) = open(ACCEPTOR);
    pacer.request_session();
    assert_eq!(pacer.next_session(now, 0), NotDue);

    pacer.first_summary_arrived();
    assert_eq!(pacer.next_session(now, 0), At(now + ms(40)));

    let dialers = pacer.session_start(now + ms(10));
    pacer.session_completed(dialers);
    assert_eq!(pacer.next_session(now + ms(40), 0), NotDue);
}

#[test]
fn a_new_node_starts_the_first_session_even_if_it_was_dialed() {
    let (mut new, now) = open(InitialState { is_syncing: true, ..ACCEPTOR });
    new.request_session();
    new.first_summary_arrived();
    assert_eq!(new.next_session(now, 0), Now);

    let (mut old, now) = open(InitialState { is_peer_syncing: true, ..DIALER });
    old.request_session();
    assert_eq!(old.next_session(now, 0), At(now + ms(40)));
}

#[test]
fn the_pause_doubles_with_each_failure_until_a_session_succeeds() {
    let (mut pacer, now) = open(DIALER);
    for longest in [100, 200, 400, 800, 1600, 3200, 4000, 4000].map(ms) {
        let pause = pause_after(&mut pacer, now, SessionEnd::Failed);
        assert!((longest / 2..longest).contains(&pause), "{pause:?} of {longest:?}");
    }
    assert!(pacer.keeps_failing());

    assert_eq!(pause_after(&mut pacer, now, SessionEnd::Done), Duration::ZERO);
    assert!(pause_after(&mut pacer, now, SessionEnd::Failed) < ms(100));
    assert!(!pacer.keeps_failing());
}

#[test]
fn each_order_from_an_operator_cuts_one_pause_short() {
    let (mut pacer, now) = open(DIALER);
    assert_eq!(pause_after(&mut pacer, now, SessionEnd::PeerPaused), ms(10_000));
    assert_eq!(pacer.next_session(now, 1), Now);

    // The order's session has to wait for its turn, so the order is still open.
    pacer.attempt_ended(now, SessionEnd::Busy, 1, &mut StdRng::seed_from_u64(1));
    assert!(matches!(pacer.next_session(now, 1), At(_)));
    assert_eq!(pacer.next_session(now, 2), Now);
}

#[test]
fn silence_brings_heartbeats_then_a_new_dial_and_then_the_end() {
    let (mut pacer, _) = open(DIALER);
    let pulses = [0; 6].map(|received| pacer.tick(received, ROUND_TRIP));
    assert_eq!(pulses, [Quiet, Quiet, Overdue, Overdue, Silent, Silent]);
    assert!(pacer.is_stale(0));
    assert!(!pacer.is_stale(1), "something has arrived since the tick");

    for _ in 7..20 {
        assert_eq!(pacer.tick(0, ROUND_TRIP), Silent);
    }
    assert_eq!(pacer.tick(0, ROUND_TRIP), Lost);
}

#[test]
fn a_peer_that_is_heard_again_gets_a_session() {
    let (mut pacer, now) = open(DIALER);
    pacer.first_summary_arrived();
    while pacer.tick(0, ROUND_TRIP) < Silent {}
    assert!(!pacer.is_live());
    assert_eq!(pacer.next_session(now, 0), NotDue);

    assert_eq!(pacer.tick(1, ROUND_TRIP), Heard);
    assert!(pacer.is_live());
    assert_eq!(pacer.next_session(now, 0), Now);
}

#[test]
fn the_window_grows_under_load_and_halves_when_a_push_is_late() {
    let (mut pacer, _) = open(DIALER);
    pacer.push_sent(1024);
    pacer.push_acknowledged(1024, ROUND_TRIP);
    assert_eq!(fill_window(&mut pacer), 32, "a trickle proves nothing");

    pacer.push_acknowledged(32 << 10, ROUND_TRIP);
    assert_eq!(fill_window(&mut pacer), 64);
    pacer.push_acknowledged(64 << 10, ROUND_TRIP);
    assert_eq!(fill_window(&mut pacer), 128);

    pacer.push_acknowledged(128 << 10, ms(3000));
    assert_eq!(fill_window(&mut pacer), 64);
}

#[test]
fn only_a_long_and_quick_offer_opens_the_window() {
    for (bytes, took, kibibytes) in [
        (200, ms(1), 32),
        (64 << 10, ms(2000), 32),
        (64 << 10, ms(250), 128),
        (64 << 10, ms(0), 1024),
    ] {
        let (mut pacer, _) = open(DIALER);
        pacer.offer_confirmed(bytes, took);
        assert_eq!(fill_window(&mut pacer), kibibytes);
    }
}
