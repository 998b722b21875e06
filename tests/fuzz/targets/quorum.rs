//! Fuzzes what a voter and a proposer receive from other nodes.

use bytes::Bytes;
use kvs::model::{ContentType, Key};
use kvs::proto::quorum::{
    Ballot, Proposal, Question, Questions, Register, Replies, Roster, State, Topic, Voter,
};
use kvs::proto::wire;
use kvs::store::{Change, Lifetime, Store, StrongWrite, VoterTime, Write};
use uuid::Uuid;

use super::session::{Side, Still};

const QUESTIONS: u8 = 0;
const STATE: u8 = 1;

fn key() -> Key {
    Key::parse("strong/a").expect("a key")
}

/// Returns a roster in which the node is the only voter.
fn roster(store: &Store) -> Roster {
    let me = Voter { name: "n1".to_owned(), id: Some(store.identity().node) };
    Roster::founding(0, &[]).followed_by(vec![me])
}

/// Does to `state` what a proposer does, and returns the state that it would propose.
async fn propose(store: &Store, mut state: State) -> Proposal {
    let change = Change::put(ContentType::json(), Bytes::from("1"), Lifetime::Unbounded);
    let uuid = Some(Uuid::from_u128(7));
    let write = StrongWrite::new(Write { key: key(), change, conditions: Vec::new(), uuid }, None);
    let now = Still::clock(1).now();
    let (register, time) = (write.register(), VoterTime { earliest: now, latest: now });
    let decision = store.decide_strong(register, &mut state, &[write.into()], time);
    state.mark(Ballot::default());
    let proposal = state.propose(Ballot { epoch: 1, ..Ballot::default() });
    // The store may refuse it, for example if it is dated far ahead.
    let _ = store.publish(register, state.into(), decision.expect("a good disk").made).await;
    proposal
}

/// Treats the input as a frame for a voter, or as a state that a voter reports.
pub fn run(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    let _ = wire::decode::<Replies>(bytes);
    super::block_on(async {
        let side = Side::new(1);
        let store = &side.store;
        store.learn_roster(roster(store)).await.expect("a good disk");
        if kind % 2 == STATE {
            let state = Bytes::copy_from_slice(bytes);
            let reported = Proposal { ballot: Ballot::default(), writes: None, state };
            if let Ok(state) = State::decode(&reported) {
                propose(store, state).await;
            }
        } else if let Ok(Questions { roster, questions }) = wire::decode(bytes) {
            if let Some(roster) = roster {
                store.learn_roster(roster).await.expect("a good disk");
            }
            let count = questions.len();
            assert!(store.answer(questions, true).await.len() <= count);
            store.unsettled().await.expect("whatever was accepted can be read");
        }
        side.check();
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    super::block_on(async {
        let store = &Side::new(1).store;
        let proposal = propose(store, State::default()).await;
        let register = Register::of(&key());
        let topics = [
            Topic::Prepare(register, proposal.ballot),
            Topic::Accept(register, proposal.clone()),
            Topic::Read(register),
            Topic::Registers("strong/".into()),
            Topic::Fetch { from: Register::FIRST, known: vec![(register, Ballot::default())] },
            Topic::Status,
        ];
        let roster = roster(store);
        let questions = topics.map(|topic| Question { roster: roster.id(), topic }).into();
        let frame = wire::encode(&Questions { roster: Some(roster), questions });
        vec![[&[QUESTIONS][..], &frame].concat(), [&[STATE][..], &proposal.state].concat()]
    })
}
