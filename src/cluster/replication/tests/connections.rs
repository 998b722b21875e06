//! Tests which connections count, and when sync sessions take turns.

use super::*;
use crate::replication::connection::PeerConnection;
use crate::replication::connections::PeerConnections;
use crate::replication::pacer::Liveness;

const WAN: Duration = Duration::from_millis(50);

fn id(id: u128) -> NodeId {
    NodeId::from_u128(id)
}

/// The connections of one node.
struct View {
    all: PeerConnections,
    shared: ReplicationShared,
}

impl View {
    fn new() -> Self {
        Self { all: PeerConnections::default(), shared: replication(Arc::new(Hangs)).shared() }
    }

    /// Adds a connection whose peer has not reported yet.
    fn open(&mut self, peer: Member, round_trip: Duration) -> Arc<PeerConnection> {
        let link = Arc::new(BrokenLink { peer, round_trip, closed: CancellationToken::new() });
        let connection = Arc::new(self.shared.new_connection(link, true));
        self.all.insert(connection.clone());
        connection
    }

    fn connect(&mut self, peer: u128) -> Arc<PeerConnection> {
        let connection = self.open(member(peer), WAN);
        connection.pacer().first_summary_arrived();
        connection
    }

    fn begin_moving(&self, connection: &PeerConnection) {
        connection.pacer().turn_granted(self.shared.clock.instant());
    }

    fn must_wait(&self, peer: u128) -> bool {
        self.all.must_wait(id(peer), self.shared.clock.instant())
    }
}

#[tokio::test]
async fn a_peer_stays_connected_over_a_new_connection_unless_it_has_restarted() {
    let mut node = View::new();
    let old = node.connect(2);
    node.open(member(2), WAN);
    assert!(!node.all.remove(&old), "the old connection no longer counts");
    assert_eq!(node.all.live().count(), 1);
    node.open(Member { started_at: Timestamp::saturating(9), ..member(2) }, WAN);
    assert_eq!(node.all.live().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_session_waits_for_one_that_is_making_progress() {
    let mut node = View::new();
    let moving = node.connect(2);
    node.connect(3);
    assert!(!node.must_wait(3));
    node.begin_moving(&moving);
    assert_eq!([2, 3].map(|peer| node.must_wait(peer)), [false, true]);

    while moving.pacer().tick(0, WAN) < Liveness::Silent {}
    assert!(!node.must_wait(3), "that session is making no progress");
    moving.pacer().tick(1, WAN);

    sleep(2 * SLOW).await;
    moving.pacer().turn_ended(node.shared.clock.instant());
    assert!(node.must_wait(3));
    sleep(SLOW).await;
    assert!(!node.must_wait(3));
}

#[tokio::test(start_paused = true)]
async fn a_session_on_a_lan_waits_only_once_it_is_large_and_only_for_an_earlier_one() {
    let mut node = View::new();
    let [later, earlier] = [2, 3].map(|peer| node.open(member(peer), Duration::from_millis(1)));
    for connection in [&earlier, &later] {
        connection.pacer().first_summary_arrived();
        node.begin_moving(connection);
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!([2, 3].map(|peer| node.must_wait(peer)), [false, false]);
    sleep(SLOW).await;
    let now = node.shared.clock.instant();
    assert!(node.all.take_turn(&earlier, now));
    assert!(!node.all.take_turn(&later, now));
}

#[tokio::test]
async fn a_session_does_not_wait_for_one_on_a_much_slower_link() {
    for (ours, theirs, waits) in [(1, 20, true), (1, 21, false), (50, 500, true), (50, 501, false)]
    {
        let mut node = View::new();
        let moving = node.open(member(2), Duration::from_millis(theirs));
        moving.pacer().first_summary_arrived();
        node.begin_moving(&moving);
        // A node in its initial sync has a backlog, so it waits even on a LAN.
        node.shared.syncing.send_replace(true);
        node.open(member(3), Duration::from_millis(ours));
        assert_eq!(node.must_wait(3), waits, "{ours} ms beside {theirs} ms");
    }
}

#[tokio::test]
async fn at_most_32_sessions_move_records_even_on_a_lan() {
    let mut node = View::new();
    node.open(member(2), Duration::from_millis(1));
    for peer in 100..132 {
        assert!(!node.must_wait(2));
        let connection = node.connect(peer);
        node.begin_moving(&connection);
    }
    assert!(node.must_wait(2));
}
