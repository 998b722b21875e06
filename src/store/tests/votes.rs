//! The rules of a voter that random schedules rarely put to the test.

use super::*;
use crate::proto::quorum::{Ballot, Question, Register, Reply, Roster, State, Topic, Voter};

const BALLOT: Ballot = Ballot { epoch: 1, round: 1, process: 1, step: 0 };

/// Makes the store the only voter of a generation.
async fn found(store: &Store, generation: u64) -> Roster {
    let me = Voter { name: "n1".to_owned(), id: Some(store.identity().node) };
    let roster = Roster::founding(generation, &[]).followed_by(vec![me]);
    store.learn_roster(roster.clone()).await.unwrap();
    roster
}

async fn ask(store: &Store, roster: &Roster, topic: Topic) -> Reply {
    store.answer(vec![Question { roster: roster.id(), topic }], true).await.remove(0)
}

fn accept() -> Topic {
    Topic::Accept(Register::FIRST, State::default().propose(BALLOT))
}

#[tokio::test]
async fn a_voter_serves_only_its_latest_roster() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let old = found(&opened.store, 0).await;
    let new = old.followed_by(old.voters.clone());
    opened.store.learn_roster(new.clone()).await.unwrap();
    assert_eq!(ask(&opened.store, &new, accept()).await, Reply::Unable, "it has not fetched");
    opened.store.start_voting(new.id()).await.unwrap();
    assert_eq!(ask(&opened.store, &old, accept()).await, Reply::Unable);
    assert_eq!(ask(&opened.store, &new, accept()).await, Reply::Granted(None));
}

#[tokio::test]
async fn a_recovery_drops_all_votes() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let old = found(&opened.store, 0).await;
    assert_eq!(ask(&opened.store, &old, accept()).await, Reply::Granted(None));
    let new = found(&opened.store, 1).await;
    assert_eq!(ask(&opened.store, &new, Topic::Read(Register::FIRST)).await, Reply::Granted(None));
}

#[test]
fn a_founding_needs_all_voters() {
    let founding = Roster::founding(0, &["a", "b", "c"].map(str::to_owned));
    assert_eq!((founding.needed(), founding.followed_by(founding.voters.clone()).needed()), (3, 2));
}
