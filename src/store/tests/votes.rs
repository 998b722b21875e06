//! The rules of a voter that random schedules rarely put to the test.

use super::*;
use kvs_core::model::{TextPrefix, Timestamp};
use kvs_core::proto::quorum::{
    Base, Head, Proposal, Register, RequestKind, StatePage, Voter, VoterConfig, VoterReply,
    VoterRequest,
};

/// Makes the store the only voter of the next generation.
async fn found(store: &Store) -> VoterConfig {
    let (me, old) =
        (Voter { name: "n1".to_owned(), id: store.identity().node }, store.votes().view());
    let founding = old.config.founding(me, [1; 32], old.config.seed + 1, Timestamp::ZERO);
    let first = founding.followed_by(founding.voters.clone());
    store.votes().learn_config(founding).await.unwrap();
    store.votes().learn_config(first.clone()).await.unwrap();
    first
}

async fn ask(store: &Store, config: &VoterConfig, kind: RequestKind) -> VoterReply {
    store.votes().answer(vec![VoterRequest { config: config.id(), kind }]).await.remove(0)
}

fn accept(config: &VoterConfig) -> RequestKind {
    let ballot = config.first_ballot();
    let proposal = Proposal { ballot, base: None, head: Head::default(), rows: Vec::new() };
    RequestKind::Accept(Register::FIRST, Box::new(proposal))
}

/// Decides and publishes the first write of a new quorum.
pub(super) async fn write_strong(store: &Store, write: Write, now: Timestamp) {
    let config = Arc::new(found(store).await);
    let (register, ballot) = (config.register(&write.key), config.first_ballot());
    let voter = store.identity().node;
    let requests = vec![StrongRequest {
        task: Task::Write(write),
        origin: voter,
        is_admitted: true,
        is_waiting: false,
    }];
    let batch = StrongBatch { voter, number: (1, 1), made_in: (config.seed, 1), requests };
    let time = VoterTime::at(now);
    let (base, batches) = (Base::Own(None), vec![Arc::new(batch)]);
    let attempt = StrongAttempt { config, register, ballot, base, batches, time };
    let decision = store.votes().decide(attempt).await.unwrap().unwrap();
    store.votes().publish(register, ballot, decision.proposal.head, decision.made).await.unwrap();
}

#[tokio::test]
async fn a_voter_serves_only_its_latest_config() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let old = found(&opened.store).await;
    let new = old.followed_by(old.voters.clone());
    opened.store.votes().learn_config(new.clone()).await.unwrap();
    assert_eq!(
        ask(&opened.store, &new, accept(&new)).await,
        VoterReply::Unable,
        "it has not fetched"
    );
    opened.store.votes().start_voting(new.id()).await.unwrap();
    assert_eq!(ask(&opened.store, &old, accept(&new)).await, VoterReply::Unable);
    assert_eq!(ask(&opened.store, &new, accept(&new)).await, VoterReply::Accepted);
}

#[tokio::test]
async fn votes_last_until_the_founder_of_the_next_generation_has_had_them() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let (store, old) = (&opened.store, found(&opened.store).await);
    assert_eq!(ask(store, &old, accept(&old)).await, VoterReply::Accepted);
    let founder = Voter { name: "n2".to_owned(), id: NodeId::from_u128(2) };
    let founding = old.founding(founder, [2; 32], 9, Timestamp::ZERO);
    store.votes().learn_config(founding.clone()).await.unwrap();
    assert_eq!(store.votes().accepted_ballots().len(), 1);
    store.votes().learn_config(founding.followed_by(old.voters)).await.unwrap();
    assert_eq!(store.votes().accepted_ballots().len(), 0);
}

fn batch(config: &VoterConfig, voter: NodeId, number: u64, write: Write) -> Arc<StrongBatch> {
    batch_of(config, voter, number, vec![Task::Write(write)])
}

fn batch_of(
    config: &VoterConfig,
    voter: NodeId,
    number: u64,
    tasks: Vec<Task>,
) -> Arc<StrongBatch> {
    let request =
        |task| StrongRequest { task, origin: voter, is_admitted: true, is_waiting: false };
    let requests = tasks.into_iter().map(request).collect();
    Arc::new(StrongBatch {
        voter,
        number: (1, number),
        made_in: (config.seed, config.epoch),
        requests,
    })
}

#[tokio::test]
async fn a_late_copy_of_a_batch_changes_nothing_even_if_the_first_was_refused() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let config = Arc::new(found(&opened.store).await);
    let [a, b] = [1, 2].map(NodeId::from_u128);
    let refused = batch(&config, a, 1, delete("strong/k"));
    let first = batch(&config, b, 1, put("strong/k", b"1"));
    let second = batch(&config, b, 2, put("strong/k", b"2"));
    let now = Timestamp::saturating(START);
    let attempt = StrongAttempt {
        register: config.register(&key("strong/k")),
        ballot: config.first_ballot(),
        config,
        base: Base::Own(None),
        batches: [&refused, &first, &first, &second, &first, &refused].map(Arc::clone).into(),
        time: VoterTime::at(now),
    };
    let decision = opened.store.votes().decide(attempt).await.unwrap().unwrap();
    assert_eq!(decision.proposal.head.count(), 2, "each put writes once, and the delete never");
    let [original, copy] =
        [1, 2].map(|at| decision.answers[at][0].as_ref().unwrap().version.unwrap());
    assert_eq!(original, copy);
}

#[tokio::test]
async fn a_voter_tells_a_list_of_a_write_that_its_replica_does_not_have_yet() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let (store, config) = (&opened.store, Arc::new(found(&opened.store).await));
    let list = || ask(store, &config, RequestKind::Registers(TextPrefix::from("strong/")));
    assert_eq!(list().await, VoterReply::Registers(Vec::new()));

    let register = config.register(&key("strong/k"));
    let attempt = StrongAttempt {
        register,
        ballot: config.first_ballot(),
        config: config.clone(),
        base: Base::Own(None),
        batches: vec![batch(&config, store.identity().node, 1, put("strong/k", b"1"))],
        time: VoterTime::at(Timestamp::saturating(START)),
    };
    let proposal = store.votes().decide(attempt).await.unwrap().unwrap().proposal;
    let accept = RequestKind::Accept(register, Box::new(proposal));
    assert_eq!(ask(store, &config, accept).await, VoterReply::Accepted);
    assert!(store.head(&key("strong/k")).unwrap().is_none(), "the write is not published");
    assert_eq!(list().await, VoterReply::Registers(vec![register]));
}

#[tokio::test]
async fn batch_numbers_rise_across_a_restart_within_one_second() {
    let engine = Arc::new(Memory::default());
    let clock = Fixed::still(START, 1);
    let opened = Opened::new(engine.clone(), &clock);
    let first = opened.store.votes().count_start().await.unwrap();
    opened.close();
    let opened = Opened::new(engine, &clock);
    assert!(opened.store.votes().count_start().await.unwrap() > first);
}

#[test]
fn a_batch_stays_void_when_its_voter_returns_without_a_dedup_entry() {
    let [a, b] = [1, 2].map(|n| Voter { name: format!("n{n}"), id: NodeId::from_u128(n) });
    let first = VoterConfig::default().followed_by(vec![a.clone()]);
    let late = batch(&first, a.id, 1, put("strong/k", b"1"));
    let second = first.followed_by(vec![b.clone()]);
    let third = second.followed_by(vec![b]);
    let fourth = third.followed_by(vec![a]);
    assert_eq!([second, third, fourth].map(|it| late.is_valid_under(&it)), [true, false, false]);
}

const GROUPED: &str = "strong/@g/k";

/// Decides the first batches of some voters in one attempt, and returns the last one's answers.
async fn last_answers(batches: Vec<(u128, Vec<Task>)>) -> Vec<Option<Answer>> {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let config = Arc::new(found(&opened.store).await);
    let batch = |(voter, tasks)| batch_of(&config, NodeId::from_u128(voter), 1, tasks);
    let now = Timestamp::saturating(START);
    let attempt = StrongAttempt {
        register: config.register(&key(GROUPED)),
        ballot: config.first_ballot(),
        batches: batches.into_iter().map(batch).collect(),
        config,
        base: Base::Own(None),
        time: VoterTime::at(now),
    };
    opened.store.votes().decide(attempt).await.unwrap().unwrap().answers.pop().unwrap()
}

#[tokio::test]
async fn a_second_copy_of_a_batch_gets_the_values_that_the_first_has_read() {
    let txn = Txn {
        compare: Vec::new(),
        success: vec![Operation::Get(key(GROUPED)), Operation::Write(key(GROUPED), Change::Delete)],
        failure: Vec::new(),
        uuid: None,
        content_bytes_max: usize::MAX,
    };
    let fill = (1, vec![Task::Write(put(GROUPED, &[7; 2000]))]);
    let take = (2, vec![Task::Txn(txn)]);
    let verdict = last_answers(vec![fill, take.clone(), take]).await.remove(0).unwrap().verdict;
    assert!(matches!(&verdict, Verdict::Ran(done) if done.content_bytes() == 2000), "{verdict:?}");
}

#[tokio::test]
async fn large_reads_leave_room_for_writes_in_an_attempt() {
    let mut tasks = vec![Task::Write(put(GROUPED, &vec![7; 500_000]))];
    tasks.extend(vec![Task::Read(Selection::Key(key(GROUPED))); 8]);
    tasks.push(Task::Write(delete(GROUPED)));
    assert!(matches!(last_answers(vec![(1, tasks)]).await[..], [.., None, Some(_)]));
}

#[tokio::test]
async fn a_voter_takes_fetched_states_only_while_it_does_not_vote() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let (store, old) = (&opened.store, found(&opened.store).await);
    let ballot = old.first_ballot();
    let state = Proposal { ballot, base: None, head: Head::default(), rows: Vec::new() };
    let page = StatePage { proposals: vec![(Register::FIRST, state)], next: None };
    store.votes().take_page(old.id(), page.clone()).await.unwrap();
    assert_eq!(store.votes().accepted_ballots().len(), 0);
    let new = old.followed_by(old.voters.clone());
    store.votes().learn_config(new.clone()).await.unwrap();
    store.votes().take_page(new.id(), page).await.unwrap();
    assert_eq!(store.votes().accepted_ballots().len(), 1);
}

#[tokio::test]
async fn an_epoch_keeps_the_first_successor_that_is_proposed() {
    let opened = Opened::new(Arc::new(Memory::default()), &Fixed::new(START, 1));
    let config = Arc::new(found(&opened.store).await);
    let voter = |n| Voter { name: format!("n{n}"), id: NodeId::from_u128(n) };
    let [first, second] = [2, 3].map(|n| config.followed_by(vec![voter(n)]));
    let tasks = [first.clone(), second].map(|next| Task::Elect(config.id(), Box::new(next)));
    let attempt = StrongAttempt {
        register: Register::CONFIG,
        ballot: config.first_ballot(),
        batches: vec![batch_of(&config, opened.store.identity().node, 1, tasks.into())],
        config,
        base: Base::Own(None),
        time: VoterTime::at(Timestamp::saturating(START)),
    };
    let decision = opened.store.votes().decide(attempt).await.unwrap().unwrap();
    assert_eq!(decision.next_config, Some(first));
}
