//! The rules of a voter that random schedules rarely put to the test.

use super::*;
use kvs_core::model::{TextPrefix, Timestamp};
use kvs_core::proto::context::Run;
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
    assert!(store.head_now(&key("strong/k")).unwrap().is_none(), "the write is not published");
    assert_eq!(list().await, VoterReply::Registers(vec![register]));
}

#[tokio::test]
async fn batch_numbers_rise_across_a_restart_within_one_second() {
    let engine = Arc::new(Memory::default());
    let clock = Fixed::still(START, 1);
    let opened = Opened::new(engine.clone(), &clock);
    let first = opened.store.votes().next_incarnation().await.unwrap();
    opened.close();
    let opened = Opened::new(engine, &clock);
    assert!(opened.store.votes().next_incarnation().await.unwrap() > first);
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
    store.votes().adopt_page(old.id(), page.clone()).await.unwrap();
    assert_eq!(store.votes().accepted_ballots().len(), 0);
    let new = old.followed_by(old.voters.clone());
    store.votes().learn_config(new.clone()).await.unwrap();
    store.votes().adopt_page(new.id(), page).await.unwrap();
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

/// A replica of the key `strong/k`, to which the tests deliver the writes of its register.
struct Replica {
    opened: Opened,
    config: VoterConfig,
}

impl Replica {
    async fn new() -> Self {
        let clock = Fixed::new(START, 1);
        let settings = Settings { dead_bytes_max: 0, ..settings() };
        let opened = Opened::with(Arc::new(Memory::default()), &clock, &settings);
        Self { config: found(&opened.store).await, opened }
    }

    fn dot(&self, count: u64) -> Dot {
        Dot::new(self.config.actor(self.config.register(&key("strong/k"))), count)
    }

    /// The register's write with this number. Without a `body`, it is a delete.
    fn write(&self, count: u64, body: Option<&[u8]>) -> Vec<(Key, Record)> {
        let mut record = foreign(START + count, 2, body);
        record.header.dot = self.dot(count);
        vec![(key("strong/k"), record)]
    }

    async fn push(&self, count: u64, body: Option<&[u8]>) {
        let replaced = Vec::from_iter((count > 1).then(|| self.dot(count - 1)));
        let sessions = self.opened.store.sessions();
        sessions.apply_pushed(self.write(count, body), Vec::new(), replaced).await.unwrap();
    }

    /// Opens a session with a peer that has seen this many writes.
    async fn meet(&self, count: u64) -> Exchange {
        self.meet_with(Run::up_to(self.dot(count))).await
    }

    async fn meet_with(&self, seen: Run) -> Exchange {
        let (sessions, now) = (self.opened.store.sessions(), self.opened.store.shared.now());
        let own = sessions.open(now).await.unwrap().unwrap();
        let theirs = Arc::new(seen.into());
        sessions.exchange(NodeId::from_u128(2), &own, theirs, now).await.unwrap()
    }

    /// Returns what a list finds if the voters have this many writes, or `None` if it has to ask them.
    fn listed(&self, count: u64) -> Option<Vec<Bytes>> {
        let store = &self.opened.store;
        let mut counts = [(self.config.register(&key("strong/k")), count)].into();
        store.votes().retain_unseen(&self.config, &mut counts);
        let record = store.record_now(&key("strong/k")).unwrap();
        let value = record.filter(|it| it.header.content != Content::Tombstone);
        counts.is_empty().then_some(Vec::from_iter(value.map(|it| it.body)))
    }
}

#[tokio::test]
async fn a_session_adds_no_delete_of_a_value_that_has_arrived_in_another_way() {
    for is_pushed in [true, false] {
        let replica = Replica::new().await;
        // Neither node has the key when they compare it.
        let mut session = replica.meet(2).await;
        if is_pushed {
            replica.push(1, Some(b"old")).await;
        } else {
            replica.meet(1).await.apply(replica.write(1, Some(b"old")), Vec::new()).await.unwrap();
        }
        assert_eq!(session.finish().await.unwrap(), !is_pushed);
        assert_eq!(replica.listed(2), None);
        replica.push(2, None).await;
        assert_eq!(replica.listed(2), Some(vec![]));
    }
}

#[tokio::test]
async fn a_session_adds_no_write_that_follows_a_gap_of_the_peer() {
    let replica = Replica::new().await;
    replica.push(1, Some(b"old")).await;
    // The peer gets the first write too, and drops its tombstone before the key is compared.
    let mut session = replica.meet_with(Run(replica.dot(2), replica.dot(3))).await;
    session.apply(Vec::new(), vec![(key("strong/k"), None)]).await.unwrap();
    assert!(!session.finish().await.unwrap());
    assert_eq!(replica.listed(3), None);
}

#[tokio::test]
async fn a_session_vouches_for_the_values_that_it_has_brought() {
    let replica = Replica::new().await;
    let mut session = replica.meet(2).await;
    session.apply(replica.write(1, Some(b"kept")), Vec::new()).await.unwrap();
    assert!(!session.finish().await.unwrap());
    assert_eq!(replica.listed(2), Some(vec!["kept".into()]));
}

#[tokio::test]
async fn a_tombstone_outlasts_the_earlier_writes_that_are_still_on_their_way() {
    let replica = Replica::new().await;
    replica.push(3, None).await;
    replica.opened.store.maintenance().sweep().await.unwrap();
    replica.push(1, Some(b"old")).await;
    assert_eq!(replica.listed(3), Some(vec![]));
}

#[tokio::test]
async fn a_tombstone_outlasts_a_recovery_that_may_find_its_value_in_a_vote() {
    let replica = Replica::new().await;
    let store = &replica.opened.store;
    let founder = Voter { name: "n1".to_owned(), id: store.identity().node };
    let founding = replica.config.founding(founder, [2; 32], 9, Timestamp::ZERO);
    store.votes().learn_config(founding).await.unwrap();
    replica.push(2, None).await;
    store.maintenance().sweep().await.unwrap();
    assert!(store.record_now(&key("strong/k")).unwrap().is_some());
}

#[tokio::test]
async fn a_session_removes_a_deleted_value_only_once_no_older_one_can_arrive() {
    let replica = Replica::new().await;
    replica.push(3, Some(b"new")).await;
    let absent = || vec![(key("strong/k"), None)];
    let mut session = replica.meet(4).await;
    session.apply(Vec::new(), absent()).await.unwrap();
    assert!(session.finish().await.unwrap());
    assert_eq!([3, 4].map(|count| replica.listed(count)), [Some(vec!["new".into()]), None]);
    let mut session = replica.meet(4).await;
    session.apply(Vec::new(), absent()).await.unwrap();
    assert!(!session.finish().await.unwrap());
    replica.push(1, Some(b"old")).await;
    assert_eq!(replica.listed(4), Some(vec![]));
}
