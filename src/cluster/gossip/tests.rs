//! Gossip over real sockets on the loopback interface.

use std::net::Ipv4Addr;

use futures_util::future::BoxFuture;
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;
use crate::testing::ignore_stalls;
use kvs_core::proto::secret::Secret;
use kvs_runtime::clock::Fixed;
use kvs_runtime::config::Config;

const DEADLINE: Duration = Duration::from_secs(20);

struct Node {
    address: SocketAddr,
    members: watch::Receiver<Vec<(Member, MemberState)>>,
    syncing: watch::Sender<bool>,
    syncing_seen: watch::Receiver<BTreeSet<NodeId>>,
    seeds: watch::Receiver<Vec<SeedAnswer>>,
    found: mpsc::Receiver<Found>,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

fn secret(byte: u8) -> Secret {
    Secret::from_entropy([byte; 64])
}

fn ring(secret: &Secret) -> watch::Receiver<Arc<Keyring>> {
    watch::channel(Arc::new(Keyring::first(secret))).1
}

fn bind() -> GossipSocket {
    GossipSocket::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap()
}

pub(super) fn member(id: u128, address: SocketAddr) -> Member {
    Member {
        id: NodeId::from_u128(id),
        name: format!("n{id}"),
        joined_at: Timestamp::ZERO,
        started_at: Timestamp::ZERO,
        gossip: address,
        peer: address,
        http: address,
        software: "0.6.0".into(),
    }
}

fn start(id: u128, secret: &Secret, listed: &[String]) -> Node {
    start_on(bind(), id, secret, listed)
}

fn start_on(socket: GossipSocket, id: u128, secret: &Secret, listed: &[String]) -> Node {
    let address = socket.local_addr();
    let me = member(id, address);
    let defaults = Config::defaults().unwrap().gossip;
    let probe_period = Duration::from_millis(100);
    let settings = config::GossipConfig { seeds: listed.to_vec(), probe_period, ..defaults };
    let (sender, members) = watch::channel(vec![]);
    let (syncing_members, syncing_seen) = watch::channel(BTreeSet::new());
    let (seed_sender, seeds) = watch::channel(vec![]);
    let (found_sender, found) = mpsc::channel(16);
    let syncing = watch::channel(false).0;
    let metrics = Metrics::new();
    let stop = CancellationToken::new();
    let gossip = Gossip {
        socket: Box::new(socket),
        me,
        keys: ring(secret),
        settings,
        connected: watch::Sender::default().subscribe(),
        found: found_sender,
        retired: mpsc::channel(1).1,
        known: watch::Sender::default(),
        since: watch::Sender::default(),
        clock: Clock::system(),
        metrics: metrics.clone(),
        members: sender,
        syncing: syncing.subscribe(),
        syncing_members,
        seeds: seed_sender,
    };
    let task = tokio::spawn(gossip.run(stop.clone()));
    Node { address, members, syncing, syncing_seen, seeds, found, metrics, stop, task }
}

impl Node {
    /// Waits until the watch shows exactly these members in these states.
    async fn sees(&mut self, expected: &[(u128, MemberState)]) {
        let expected: Vec<_> =
            expected.iter().map(|(id, state)| (NodeId::from_u128(*id), *state)).collect();
        let mut last = vec![];
        let wait = self.members.wait_for(|members| {
            last = members.iter().map(|(m, state)| (m.id, *state)).collect();
            last == expected
        });
        let found = timeout(DEADLINE, wait).await.is_ok_and(|found| found.is_ok());
        assert!(found, "{last:?} instead of {expected:?}");
    }

    /// Waits until `count` datagrams have been dropped for `reason`.
    async fn drops(&self, reason: &'static str, count: u64) {
        let dropped = || self.metrics.gossip_dropped.get_or_create(&[("reason", reason)]).get();
        let wait = async {
            while dropped() != count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        assert!(timeout(DEADLINE, wait).await.is_ok(), "{} dropped as {reason}", dropped());
    }

    fn line(&self, line: &str) -> bool {
        self.metrics.text().lines().any(|found| found == line)
    }
}

const ALL: [(u128, MemberState); 3] =
    [(1, MemberState::Alive), (2, MemberState::Alive), (3, MemberState::Alive)];

/// Starts a three-node cluster. The second node joins by host name and the third by address.
async fn three() -> [Node; 3] {
    ignore_stalls();
    let first = start(1, &secret(1), &[]);
    let name = format!("localhost:{}", first.address.port());
    let second = start(2, &secret(1), &[name]);
    let third = start(3, &secret(1), &[first.address.to_string()]);
    let mut nodes = [first, second, third];
    for node in &mut nodes {
        node.sees(&ALL).await;
    }
    nodes
}

#[tokio::test]
async fn three_nodes_join_by_one_seed_and_see_one_leave() {
    let [mut first, mut second, third] = three().await;
    first.sees(&ALL).await;
    assert!(first.line("kvs_members{state=\"alive\"} 3"), "{}", first.metrics.text());
    assert!(first.metrics.gossip_bytes.get_or_create(&[("direction", "sent")]).get() > 0);
    third.stop.cancel();
    timeout(DEADLINE, third.task).await.unwrap().unwrap();
    let rest = [(1, MemberState::Alive), (2, MemberState::Alive), (3, MemberState::Stopped)];
    first.sees(&rest).await;
    second.sees(&rest).await;
    assert_eq!(third.members.borrow()[2].1, MemberState::Stopped);
    assert!(first.line("kvs_members{state=\"stopped\"} 1"), "{}", first.metrics.text());
}

#[tokio::test]
async fn members_announce_that_they_are_syncing_and_stay_alive() {
    let [mut first, second, mut third] = three().await;
    for syncing in [true, false] {
        second.syncing.send_replace(syncing);
        let expected = BTreeSet::from_iter(syncing.then(|| NodeId::from_u128(2)));
        for node in [&mut first, &mut third] {
            let wait = node.syncing_seen.wait_for(|seen| *seen == expected);
            assert!(timeout(DEADLINE, wait).await.is_ok_and(|seen| seen.is_ok()), "{syncing}");
            node.sees(&ALL).await;
        }
    }
}

#[tokio::test]
async fn a_seed_without_a_response_is_shown_with_its_reason() {
    ignore_stalls();
    // The socket stays open, so that no other test gets its port.
    let unread = bind();
    let silent = unread.local_addr().to_string();
    let other = start(2, &secret(2), &[]);
    let known = other.address.to_string();
    let mut node = start(1, &secret(1), &["no.such.host.invalid:1".into(), silent.clone(), known]);
    let shown = |seeds: &Vec<SeedAnswer>| {
        let errors: Vec<_> = seeds.iter().filter_map(|seed| seed.error.as_deref()).collect();
        // The lookup fails or times out, depending on the machine's resolver.
        errors.len() == 3 && errors[0].contains("its name") && errors[1] == "no answer"
    };
    assert!(timeout(DEADLINE, node.seeds.wait_for(shown)).await.is_ok_and(|s| s.is_ok()));
    assert_eq!(node.seeds.borrow()[1].seed, silent);
    let third = start(3, &secret(1), &[node.address.to_string()]);
    let mut seeds = third.seeds.clone();
    let answers = |seeds: &Vec<SeedAnswer>| seeds.iter().all(|seed| seed.error.is_none());
    assert!(timeout(DEADLINE, seeds.wait_for(answers)).await.is_ok_and(|s| s.is_ok()));
}

#[tokio::test]
async fn a_killed_node_is_down_and_a_node_with_its_id_comes_back() {
    let [mut first, mut second, third] = three().await;
    third.task.abort();
    let rest = [(1, MemberState::Alive), (2, MemberState::Alive), (3, MemberState::Down)];
    first.sees(&rest).await;
    second.sees(&rest).await;
    let mut third = start(3, &secret(1), &[second.address.to_string()]);
    for node in [&mut first, &mut second, &mut third] {
        node.sees(&ALL).await;
    }
}

#[tokio::test]
async fn unauthentic_datagrams_are_dropped_and_counted_and_the_cluster_stays_up() {
    let [mut first, ..] = three().await;
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let own = secret(1);
    let other_key = Seal::new(&[9; 32], own.cluster_id());
    let other_cluster = Seal::new(&own.gossip_key().0, secret(2).cluster_id());
    for unsealed in [
        vec![],
        b"hello".to_vec(),
        vec![1; 100],
        other_key.seal([0; 24], b"hello"),
        other_cluster.seal([0; 24], b"hello"),
    ] {
        socket.send_to(&unsealed, first.address).await.unwrap();
    }
    first.drops("unsealed", 5).await;
    let seal = Seal::new(&own.gossip_key().0, own.cluster_id());
    socket.send_to(&seal.seal([0; 24], b"hello"), first.address).await.unwrap();
    first.drops("malformed", 1).await;
    socket.send_to(&[1; SEALED_BYTES_MAX + 1], first.address).await.unwrap();
    socket.send_to(&vec![1; 60_000], first.address).await.unwrap();
    first.drops("oversized", 2).await;

    // A node with the wrong secret keeps trying but never joins.
    let mut stranger = start(4, &secret(2), &[first.address.to_string()]);
    let unsealed = || first.metrics.gossip_dropped.get_or_create(&[("reason", "unsealed")]).get();
    let wait = async {
        while unsealed() < 10 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(timeout(DEADLINE, wait).await.is_ok(), "the stranger tries again");
    stranger.sees(&[(4, MemberState::Alive)]).await;
    first.sees(&ALL).await;
}

#[tokio::test]
async fn a_seed_that_starts_later_is_found() {
    ignore_stalls();
    let reserved = bind();
    let address = reserved.local_addr();
    let mut node = start(1, &secret(1), &["no.such.host.invalid:1".into(), address.to_string()]);
    node.sees(&[(1, MemberState::Alive)]).await;
    // Earlier discovery pings are still queued in the socket.
    let mut later = start_on(reserved, 2, &secret(1), &[]);
    let both = [(1, MemberState::Alive), (2, MemberState::Alive)];
    node.sees(&both).await;
    later.sees(&both).await;
}

/// Linux routes all of 127.0.0.0/8 to the loopback interface.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_seed_that_listens_everywhere_is_dialed_at_the_address_that_was_asked() {
    ignore_stalls();
    let everywhere = GossipSocket::bind((Ipv4Addr::UNSPECIFIED, 0).into()).unwrap();
    let seed = start_on(everywhere, 1, &secret(1), &[]);
    let asked = SocketAddr::from(([127, 0, 0, 7], seed.address.port()));
    let mut node = start(2, &secret(1), &[asked.to_string()]);
    let found = timeout(DEADLINE, node.found.recv()).await.unwrap().unwrap();
    assert_eq!((found.member, found.at), (member(1, asked), asked));
    node.sees(&ALL[..2]).await;
    assert_eq!(node.members.borrow()[0].0.gossip, asked, "it is probed there too");

    // Like a firewall, a connected socket drops answers from any other address.
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    socket.connect(asked).await.unwrap();
    let mut ping = [0; 200];
    ping[0] = 3;
    let seal = Seal::new(&secret(1).gossip_key().0, secret(1).cluster_id());
    let sent = socket.send(&seal.seal([0; 24], &ping)).await.unwrap();
    let received = timeout(DEADLINE, socket.recv(&mut [0; 2000])).await.unwrap().unwrap();
    assert!(received <= sent, "{received} bytes in answer to {sent}");
}

/// A socket whose queued datagrams take 100 ms each to read.
struct Backlog {
    queued: Semaphore,
    time: Arc<Fixed>,
    /// The length of the queue at each send.
    sends: watch::Sender<Vec<usize>>,
}

impl Datagrams for Arc<Backlog> {
    fn send(&mut self, _: SocketAddr, _: Option<IpAddr>, _: &[u8]) -> io::Result<()> {
        self.sends.send_modify(|sends| sends.push(self.queued.available_permits()));
        Ok(())
    }

    fn receive(&mut self) -> BoxFuture<'_, io::Result<Received>> {
        Box::pin(async {
            self.queued.acquire().await.unwrap().forget();
            self.time.pass(Duration::from_millis(100));
            let from = (Ipv4Addr::LOCALHOST, 3).into();
            Ok(Received { bytes: vec![0; SEALED_BYTES_MAX + 1], from, at: None })
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_delays_timers_by_one_probe_period() {
    let (sends, mut sent) = watch::channel(vec![]);
    let socket = Arc::new(Backlog { queued: Semaphore::new(0), time: Fixed::still(1, 1), sends });
    let absent = KnownMember {
        member: member(2, (Ipv4Addr::LOCALHOST, 2).into()),
        state: MemberState::Down,
        since: Timestamp::ZERO,
        away: Duration::ZERO,
    };
    let gossip = Gossip {
        socket: Box::new(socket.clone()),
        me: member(1, (Ipv4Addr::LOCALHOST, 1).into()),
        keys: ring(&secret(1)),
        settings: Config::defaults().unwrap().gossip,
        connected: watch::Sender::default().subscribe(),
        found: mpsc::channel(1).0,
        retired: mpsc::channel(1).1,
        known: watch::Sender::new(vec![absent]),
        since: watch::Sender::default(),
        clock: Clock::from_source(socket.time.clone()),
        metrics: Metrics::new(),
        members: watch::Sender::default(),
        syncing: watch::channel(false).1,
        syncing_members: watch::Sender::default(),
        seeds: watch::Sender::default(),
    };
    tokio::spawn(gossip.run(CancellationToken::new()));
    // The absent member is contacted at startup, and is due again after ten datagrams.
    timeout(DEADLINE, sent.changed()).await.unwrap().unwrap();
    socket.queued.add_permits(25);
    timeout(DEADLINE, sent.changed()).await.unwrap().unwrap();
    assert_eq!(*sent.borrow(), [0, 5]);
}
