//! Fuzzes what a voter and a proposer receive from other nodes.

use std::sync::Arc;

use bytes::Bytes;
use kvs_core::model::{ContentType, Key, Timestamp};
use kvs_core::proto::quorum::{
    Base, Proposal, Question, Questions, Register, Replies, Roster, Topic, Voter,
};
use kvs_core::proto::wire;
use kvs_store::{
    Change, Lifetime, Store, StrongAttempt, StrongBatch, StrongRequest, Task, VoterTime, Write,
};
use uuid::Uuid;

use super::session::{Side, Still};

const QUESTIONS: u8 = 0;
const STATE: u8 = 1;
const BATCH: u8 = 2;

fn key() -> Key {
    Key::parse("strong/a").expect("a key")
}

/// Returns a roster in which the node is the only voter.
fn roster(store: &Store) -> Roster {
    let me = Voter { name: "n1".to_owned(), id: store.identity().node };
    Roster::default().founding(me.clone(), [1; 32], 0, Timestamp::ZERO).followed_by(vec![me])
}

fn batch(store: &Store) -> StrongBatch {
    let change = Change::put(ContentType::json(), Bytes::from("1"), Lifetime::Unbounded);
    let uuid = Some(Uuid::from_u128(7));
    let task = Task::Write(Write { key: key(), change, conditions: Vec::new(), uuid });
    let voter = store.identity().node;
    let requests =
        vec![StrongRequest { task, origin: voter, is_admitted: true, is_waiting: false }];
    StrongBatch { voter, number: (1, 1), made_in: (0, 1), requests }
}

/// Does what a proposer does, and returns the state that it would propose.
async fn propose(store: &Store, base: Base, batch: StrongBatch) -> Option<Proposal> {
    let (roster, now) = (Arc::new(roster(store)), Still::clock(1).now());
    let (register, ballot) = (roster.register(&key()), roster.first_ballot());
    let (batches, time) = (vec![batch.into()], VoterTime::at(now));
    let attempt = StrongAttempt { roster, register, ballot, base, batches, time };
    let decision = store.votes().decide(attempt).await.ok()??;
    // The store may refuse it, for example if it is dated far ahead.
    let _ = store.votes().publish(register, ballot, decision.proposal.head, decision.made).await;
    Some(decision.proposal)
}

/// Treats the input as a frame for a voter, a state that a voter reports, or a forwarded batch.
pub fn run(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    let _ = wire::decode::<Replies>(bytes);
    super::block_on(async {
        let side = Side::new(1);
        let store = &side.store;
        store.votes().learn_roster(roster(store)).await.expect("a good disk");
        if kind % 3 == STATE {
            if let Ok(state) = wire::decode(bytes) {
                propose(store, Base::Sent(state), batch(store)).await;
            }
        } else if kind % 3 == BATCH {
            if let Ok(batch) = wire::decode(bytes) {
                propose(store, Base::Own(None), batch).await;
            }
        } else if let Ok(Questions { standing, questions, .. }) = wire::decode(bytes) {
            if let Some((roster, _)) = standing {
                store.votes().learn_roster(roster).await.expect("a good disk");
            }
            let count = questions.len();
            assert!(store.votes().answer(questions).await.len() <= count);
        }
        side.check();
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    super::block_on(async {
        let store = &Side::new(1).store;
        let proposal = propose(store, Base::Own(None), batch(store)).await.expect("a valid write");
        let roster = roster(store);
        let (register, ballot) = (roster.register(&key()), proposal.ballot);
        let topics = [
            Topic::Prepare { register, ballot, known: None },
            Topic::Accept(register, Box::new(proposal.clone())),
            Topic::Read(register),
            Topic::Registers("strong/".into()),
            Topic::Fetch { from: Register::FIRST, known: Vec::new() },
            Topic::Status,
        ];
        let questions = topics.map(|topic| Question { roster: roster.id(), topic }).into();
        let frame =
            wire::encode(&Questions { standing: Some((roster, 1)), is_unfit: false, questions });
        let seeds = [
            (QUESTIONS, frame),
            (STATE, wire::encode(&proposal)),
            (BATCH, wire::encode(&batch(store))),
        ];
        seeds.map(|(kind, bytes)| [vec![kind], bytes].concat()).into()
    })
}
