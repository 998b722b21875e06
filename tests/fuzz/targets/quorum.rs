//! Fuzzes what a voter and a proposer receive from other nodes.

use std::sync::Arc;

use bytes::Bytes;
use kvs_core::model::{ContentType, Key, Timestamp};
use kvs_core::proto::quorum::{
    Base, Proposal, Register, RequestKind, Voter, VoterConfig, VoterReplies, VoterRequest,
    VoterRequests,
};
use kvs_core::proto::wire;
use kvs_store::{
    Change, Lifetime, Store, StrongAttempt, StrongBatch, StrongRequest, Task, VoterTime, Write,
};
use uuid::Uuid;

use super::session::{Side, Still};

const REQUESTS: u8 = 0;
const STATE: u8 = 1;
const BATCH: u8 = 2;

fn key() -> Key {
    Key::parse("strong/a").expect("a key")
}

/// Returns a configuration in which the node is the only voter.
fn config(store: &Store) -> VoterConfig {
    let me = Voter { name: "n1".to_owned(), id: store.identity().node };
    VoterConfig::default().founding(me.clone(), [1; 32], 0, Timestamp::ZERO).followed_by(vec![me])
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
    let (config, now) = (Arc::new(config(store)), Still::clock(1).now());
    let (register, ballot) = (config.register(&key()), config.first_ballot());
    let (batches, time) = (vec![batch.into()], VoterTime::at(now));
    let attempt = StrongAttempt { config, register, ballot, base, batches, time };
    let decision = store.votes().decide(attempt).await.ok()??;
    // The store may refuse it, for example if it is dated far ahead.
    let _ = store.votes().publish(register, ballot, decision.proposal.head, decision.made).await;
    Some(decision.proposal)
}

/// Treats the input as a frame for a voter, a state that a voter reports, or a forwarded batch.
pub fn run(data: &[u8]) {
    let Some((kind, bytes)) = data.split_first() else { return };
    let _ = wire::decode::<VoterReplies>(bytes);
    super::block_on(async {
        let side = Side::new(1);
        let store = &side.store;
        store.votes().learn_config(config(store)).await.expect("a good disk");
        if kind % 3 == STATE {
            if let Ok(state) = wire::decode(bytes) {
                propose(store, Base::Sent(state), batch(store)).await;
            }
        } else if kind % 3 == BATCH {
            if let Ok(batch) = wire::decode(bytes) {
                propose(store, Base::Own(None), batch).await;
            }
        } else if let Ok(VoterRequests { view, requests, .. }) = wire::decode(bytes) {
            if let Some((config, _)) = view {
                store.votes().learn_config(config).await.expect("a good disk");
            }
            let count = requests.len();
            assert!(store.votes().answer(requests).await.len() <= count);
        }
        side.check();
    });
}

pub fn seeds() -> Vec<Vec<u8>> {
    super::block_on(async {
        let store = &Side::new(1).store;
        let proposal = propose(store, Base::Own(None), batch(store)).await.expect("a valid write");
        let config = config(store);
        let (register, ballot) = (config.register(&key()), proposal.ballot);
        let kinds = [
            RequestKind::BoundedPrepare { register, ballot, known: None },
            RequestKind::Accept(register, Box::new(proposal.clone())),
            RequestKind::Read(register),
            RequestKind::Registers("strong/".into()),
            RequestKind::Fetch { from: Register::FIRST, known: Vec::new() },
            RequestKind::Status,
        ];
        let requests = kinds.map(|kind| VoterRequest { config: config.id(), kind }).into();
        let frame =
            wire::encode(&VoterRequests { view: Some((config, 1)), is_unfit: false, requests });
        let seeds = [
            (REQUESTS, frame),
            (STATE, wire::encode(&proposal)),
            (BATCH, wire::encode(&batch(store))),
        ];
        seeds.map(|(kind, bytes)| [vec![kind], bytes].concat()).into()
    })
}
