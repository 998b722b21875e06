//! Tests recovery from a panic, the sync request timeout and the report of an outage.

mod connections;

use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::*;
use crate::peer::{Dialed, PeerError, Stream, StreamKind};
use kvs_core::model::Timestamp;
use kvs_runtime::clock::Fixed;
use kvs_store::memory::Memory;

fn member(id: u128) -> Member {
    let at = |port: u128| ([10, 0, 0, 1], u16::try_from(port + id).unwrap()).into();
    Member {
        id: NodeId::from_u128(id),
        name: format!("n{id}"),
        joined_at: Timestamp::ZERO,
        started_at: Timestamp::ZERO,
        gossip: at(1000),
        peer: at(2000),
        http: at(3000),
        software: String::new(),
    }
}

/// Keeps the channels of a running replication open.
struct Running {
    requests: mpsc::Sender<SyncRequest>,
    found: mpsc::Sender<Found>,
    _members: watch::Sender<Vec<(Member, MemberState)>>,
    _tasks: JoinSet<()>,
}

/// Prepares replication for node 1, with all channels closed.
fn replication(dialer: Arc<dyn Dialer>) -> Replication {
    let clock = Clock::from_source(Fixed::new(1 << 50, 1));
    let metrics = Metrics::new();
    let settings = kvs_store::Settings {
        blob_threshold_bytes: 64,
        feed_entries_max: 16,
        feed_bytes_max: 1 << 20,
        superseded_bytes_max: 1 << 20,
        free_bytes_min: 0,
        boot: None,
        merkle_key: [5; 32],
        ..kvs_store::Settings::default()
    };
    let engine = Arc::new(Memory::default());
    let opened = Store::open(engine, clock.clone(), metrics.clone(), &settings).unwrap();
    let (store, writer) = opened;
    // Run the writer on this runtime, because paused time would jump ahead while waiting for
    // another thread.
    tokio::spawn(writer.run(async |_| {}));
    let config = config::Config::defaults().unwrap();
    let syncing = watch::channel(false).1;
    let (quorum, _) =
        crate::quorum::Quorum::new(&store, &member(1), &config, &clock, &metrics, syncing);
    Replication {
        hubs: crate::HubLinks::default(),
        store,
        quorum,
        dialer,
        incoming: mpsc::channel(1).1,
        found: mpsc::channel(1).1,
        connected: watch::Sender::default(),
        probe_period: Duration::from_secs(1),
        members: watch::Sender::default().subscribe(),
        me: member(1),
        settings: config.sync,
        limits: SessionLimits::STANDARD,
        clock,
        metrics,
        peers: watch::channel(BTreeMap::new()).0,
        requests: mpsc::channel(1).1,
        seeds: watch::Sender::default().subscribe(),
        syncing: watch::channel(false).0,
        syncing_members: watch::channel(BTreeSet::new()).1,
        is_duplicate: CancellationToken::new(),
        waits_for: watch::channel(String::new()).0,
    }
}

/// Runs replication on node 1, with peers numbered 2 through `to_peers`.
fn run(dialer: Arc<dyn Dialer>, to_peers: u128) -> Running {
    let known = (1..=to_peers).map(|id| (member(id), MemberState::Alive)).collect();
    let (members, seen) = watch::channel(known);
    let (found, to_dial) = mpsc::channel(1);
    let (requests, asked) = mpsc::channel(1);
    let replication =
        Replication { members: seen, found: to_dial, requests: asked, ..replication(dialer) };
    let mut tasks = JoinSet::new();
    tasks.spawn(replication.run(CancellationToken::new()));
    Running { requests, found, _members: members, _tasks: tasks }
}

/// A connection that panics when a stream is opened on it.
struct BrokenLink {
    peer: Member,
    round_trip: Duration,
    closed: CancellationToken,
}

impl Link for BrokenLink {
    fn peer(&self) -> &Member {
        &self.peer
    }

    fn open(&self, _: StreamKind) -> BoxFuture<'_, Result<Stream, PeerError>> {
        panic!("intentional panic")
    }

    fn accept(&self) -> BoxFuture<'_, Result<(StreamKind, Stream), Closed>> {
        Box::pin(std::future::pending())
    }

    fn close(&self, _: Closed) {
        self.closed.cancel();
    }

    fn received(&self) -> u64 {
        0
    }

    fn round_trip(&self) -> Duration {
        self.round_trip
    }
}

/// Makes broken connections, and reports each with a token that says when it is closed.
struct Panics(mpsc::UnboundedSender<CancellationToken>);

impl Dialer for Panics {
    fn dial<'a>(&'a self, to: &'a Member, _: Duration) -> BoxFuture<'a, Dialed> {
        let closed = CancellationToken::new();
        self.0.send(closed.clone()).unwrap();
        let link = BrokenLink { peer: to.clone(), round_trip: Duration::ZERO, closed };
        Box::pin(async { Ok(Arc::new(link) as Arc<dyn Link>) })
    }
}

#[tokio::test(start_paused = true)]
async fn a_panic_ends_only_its_connection_and_the_peer_is_dialed_again() {
    let (dials, mut dialed) = mpsc::unbounded_channel();
    let running = run(Arc::new(Panics(dials)), 2);
    let soon = Duration::from_secs(1);
    for _ in 0..2 {
        let found = Found { member: member(2), at: member(2).gossip, round_trip: None };
        running.found.send(found).await.unwrap();
        let closed = timeout(soon, dialed.recv()).await.expect("the peer was not dialed").unwrap();
        timeout(soon, closed.cancelled()).await.expect("the connection was left open");
    }
}

/// Never connects and never fails.
struct Hangs;

impl Dialer for Hangs {
    fn dial<'a>(&'a self, _: &'a Member, _: Duration) -> BoxFuture<'a, Dialed> {
        Box::pin(std::future::pending())
    }
}

/// Gets no answer, and reports each dial with a token that says when it has ended.
struct Unanswered(mpsc::UnboundedSender<CancellationToken>);

impl Dialer for Unanswered {
    fn dial<'a>(&'a self, _: &'a Member, within: Duration) -> BoxFuture<'a, Dialed> {
        let ended = CancellationToken::new();
        self.0.send(ended.clone()).unwrap();
        Box::pin(async move {
            let _ends = ended.drop_guard();
            tokio::time::sleep(within).await;
            Err(PeerError::Unreachable("no answer".to_owned()))
        })
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_answered_ping_waits_neither_for_a_blind_dial_nor_for_the_pause_after_it() {
    // A dial takes five seconds, and the first pause half a second.
    for answered_after in [3_000, 5_200].map(Duration::from_millis) {
        let (dials, mut dialed) = mpsc::unbounded_channel();
        let running = run(Arc::new(Unanswered(dials)), 2);
        let mut find = async |round_trip| {
            let found = Found { member: member(2), at: member(2).gossip, round_trip };
            running.found.send(found).await.unwrap();
            timeout(Duration::from_millis(10), dialed.recv()).await.ok().flatten()
        };
        let blind = find(None).await.expect("the peer was not dialed");
        tokio::time::sleep(answered_after).await;
        assert!(find(None).await.is_none(), "a second blind dial came too soon");
        let second = find(Some(Duration::ZERO)).await.expect("the answer has started no dial");
        assert!(blind.is_cancelled(), "two dials are under way");
        assert!(find(Some(Duration::ZERO)).await.is_none(), "every answer starts a dial");
        second.cancelled().await;
        assert!(find(Some(Duration::ZERO)).await.is_none(), "a failed dial has no pause");
    }
}

#[tokio::test(start_paused = true)]
async fn a_sync_request_has_one_deadline_for_all_peers() {
    let running = run(Arc::new(Hangs), 4);
    // Give replication time to learn of the members.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let began = Clock::system().instant();
    let (answer, answered) = oneshot::channel();
    running.requests.send(answer).await.unwrap();
    let limit = timeout(ANSWER_WAIT * 10, answered).await;
    let results = limit.expect("the request did not time out").unwrap();
    assert_eq!(began.elapsed().as_secs(), ANSWER_WAIT.as_secs(), "one deadline, not one per peer");
    let failed: Vec<_> = results.iter().map(|r| (r.id, r.error.as_deref())).collect();
    let late = Some("timed out after 30 s; any running session continues");
    assert_eq!(failed, [2, 3, 4].map(|id| (member(id).id, late)));
}

#[tokio::test(start_paused = true)]
async fn an_outage_lasts_until_a_session_succeeds_or_the_member_is_gone() {
    let shared = Arc::new(replication(Arc::new(Hangs)).shared());
    let mut peers = Peers::new(shared.clone(), Arc::new(Hangs));
    let mut is_reported_while = |state| {
        peers.on_members_changed(&[(member(2), state)]);
        shared.metrics.text().contains("kvs_peer_unreached{")
    };
    shared.statuses.on_dial_failed(&member(2), "no answer", "unreachable");
    // If both nodes dial at once, the first connection may end before the second one arrives.
    shared.statuses.set_connected(&Connected::from([(member(2).id, member(2))]));
    shared.statuses.set_connected(&Connected::new());
    assert!(is_reported_while(MemberState::Alive));
    assert!(!is_reported_while(MemberState::Stopped));
}
