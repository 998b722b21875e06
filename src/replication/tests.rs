//! Tests task restarts and the sync request timeout.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::BoxFuture;
use tokio::task::JoinSet;

use super::*;
use crate::clock::Fixed;
use crate::model::Timestamp;
use crate::peer::{self, PeerError};
use crate::store::memory::Memory;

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
    _incoming: mpsc::Sender<Incoming>,
    _members: watch::Sender<Vec<(Member, MemberState)>>,
    _tasks: JoinSet<()>,
}

/// Runs replication on node 1, with peers numbered 2 through `to_peers`.
fn run(dialer: Arc<dyn Dialer>, to_peers: u128) -> Running {
    let (clock, metrics) = (Clock::from_source(Fixed::new(1 << 50, 1)), Metrics::new());
    let settings = crate::store::Settings {
        blob_threshold_bytes: 64,
        feed_entries_max: 16,
        feed_bytes_max: 1 << 20,
        superseded_bytes_max: 1 << 20,
        free_bytes_min: 0,
        boot: None,
        digest_key: [5; 32],
        ..crate::store::Settings::default()
    };
    let engine = Arc::new(Memory::default());
    let opened = Store::open(engine, clock.clone(), metrics.clone(), &settings).unwrap();
    let (store, writer) = opened;
    // Run the writer on this runtime, because paused time would jump ahead while waiting for
    // another thread.
    tokio::spawn(writer.run(async |_| {}));
    let known = (1..=to_peers).map(|id| (member(id), MemberState::Alive)).collect();
    let (members, seen) = watch::channel(known);
    let (incoming, streams) = mpsc::channel(1);
    let (requests, asked) = mpsc::channel(1);
    let replication = Replication {
        store,
        dialer,
        incoming: streams,
        members: seen,
        me: member(1),
        settings: config::Config::defaults().unwrap().sync,
        limits: SessionLimits::STANDARD,
        clock,
        metrics,
        peers: watch::channel(BTreeMap::new()).0,
        requests: asked,
        seeds: watch::Sender::default().subscribe(),
        syncing: watch::channel(false).0,
        syncing_members: watch::channel(BTreeSet::new()).1,
        waits_for: watch::channel(String::new()).0,
    };
    let mut tasks = JoinSet::new();
    tasks.spawn(replication.run(CancellationToken::new()));
    Running { requests, _incoming: incoming, _members: members, _tasks: tasks }
}

type Dialed<'a> = BoxFuture<'a, Result<Arc<dyn peer::Link>, PeerError>>;

/// Panics at the first dial and reports each later one.
struct Panics {
    dials: AtomicUsize,
    again: mpsc::UnboundedSender<NodeId>,
}

impl Dialer for Panics {
    fn dial<'a>(&'a self, to: &'a Member) -> Dialed<'a> {
        assert!(self.dials.fetch_add(1, Ordering::SeqCst) > 0, "intentional panic");
        let _ = self.again.send(to.id);
        Box::pin(std::future::pending())
    }
}

#[tokio::test(start_paused = true)]
async fn a_peers_task_restarts_after_a_panic() {
    let (again, mut dialed) = mpsc::unbounded_channel();
    let _running = run(Arc::new(Panics { dials: AtomicUsize::new(0), again }), 2);
    let dialed = tokio::time::timeout(Duration::from_secs(60), dialed.recv()).await;
    assert_eq!(dialed.expect("the task was not restarted"), Some(member(2).id));
}

/// Never connects and never fails.
struct Hangs;

impl Dialer for Hangs {
    fn dial<'a>(&'a self, _: &'a Member) -> Dialed<'a> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test(start_paused = true)]
async fn a_sync_request_has_one_deadline_for_all_peers() {
    let running = run(Arc::new(Hangs), 4);
    // Give replication time to start the peer tasks.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let began = Clock::system().instant();
    let (answer, answered) = oneshot::channel();
    running.requests.send(answer).await.unwrap();
    let limit = tokio::time::timeout(SYNC_WAIT * 10, answered).await;
    let reports = limit.expect("the request did not time out").unwrap();
    assert_eq!(began.elapsed().as_secs(), SYNC_WAIT.as_secs(), "one deadline, not one per peer");
    let failed: Vec<_> = reports.iter().map(|r| (r.id, r.error.as_deref())).collect();
    let late = Some("timed out after 30 s; any running session continues");
    assert_eq!(failed, [2, 3, 4].map(|id| (member(id).id, late)));
}
