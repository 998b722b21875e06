//! Tests what follows from who is connected to whom.

use super::*;
use crate::model::member::Route;
use crate::proto::wire::LinkChange;
use crate::replication::neighbours::Moving;

const WAN: Duration = Duration::from_millis(50);

fn id(id: u128) -> NodeId {
    NodeId::from_u128(id)
}

fn connected(ids: impl IntoIterator<Item = u128>) -> Vec<LinkChange> {
    ids.into_iter().map(member).map(LinkChange::Connected).collect()
}

/// What one node knows of its neighbours.
struct View {
    all: Neighbours,
    shared: Shared,
}

impl View {
    fn of(me: u128) -> Self {
        Self { all: Neighbours::new(id(me)), shared: replication(Arc::new(Hangs)).shared() }
    }

    /// Adds a connection whose peer has not listed its links yet.
    fn open(&mut self, peer: Member, round_trip: Duration) -> Arc<Connection> {
        let link = Arc::new(BrokenLink { peer, round_trip, closed: CancellationToken::new() });
        let connection = Arc::new(self.shared.connection(link, true));
        self.all.insert(connection.clone());
        connection
    }

    fn connect(&mut self, peer: u128, links: &[u128]) -> Arc<Connection> {
        let connection = self.open(member(peer), WAN);
        self.all.apply(&connection, connected(links.iter().copied()), true).unwrap();
        connection
    }

    fn route(&mut self, to: u128) -> Option<Route> {
        self.all.routes().get(&id(to)).map(|(_, route)| *route)
    }

    fn relayed_from(&self, sender: u128) -> Vec<NodeId> {
        self.all.relayed_from(id(sender)).iter().map(|connection| connection.peer().id).collect()
    }

    fn begin_moving(&mut self, connection: &Connection) {
        self.all.set_moving(connection, Moving::Since(self.shared.clock.instant()));
    }

    fn must_wait(&self, peer: u128) -> bool {
        self.all.must_wait(id(peer), self.shared.clock.instant())
    }
}

#[tokio::test]
async fn a_route_is_direct_or_through_the_lowest_responsive_neighbour() {
    let mut site = View::of(5);
    site.open(member(1), WAN);
    assert_eq!(site.route(1), None, "nothing has arrived on that connection");
    let first = site.connect(1, &[2, 5, 6]);
    let second = site.connect(2, &[1, 6]);
    assert_eq!(site.route(2), Some(Route::Direct));
    assert_eq!(site.route(6), Some(Route::Via(id(1))));
    assert_eq!(site.route(5), None, "a node needs no route to itself");

    site.all.set_silent(&first, true);
    assert_eq!([site.route(1), site.route(6)], [Some(Route::Via(id(2))); 2]);
    site.all.apply(&second, vec![LinkChange::Lost(id(6))], false).unwrap();
    assert_eq!(site.route(6), None);
    site.all.set_silent(&first, false);
    assert_eq!(site.route(6), Some(Route::Via(id(1))));
    site.all.apply(&first, connected([7]), true).unwrap();
    assert_eq!(site.route(6), None, "a first list replaces the previous one");
}

#[tokio::test]
async fn a_new_connection_keeps_the_routes_unless_the_peer_has_restarted() {
    let mut site = View::of(5);
    let old = site.connect(1, &[6]);
    site.open(member(1), WAN);
    assert!(!site.all.remove(&old, true), "the old connection no longer counts");
    site.all.apply(&old, Vec::new(), true).unwrap();
    assert_eq!([site.route(1), site.route(6)], [Some(Route::Direct), Some(Route::Via(id(1)))]);
    site.open(Member { started_at: Timestamp::saturating(9), ..member(1) }, WAN);
    assert_eq!([site.route(1), site.route(6)], [None, None]);
}

#[tokio::test]
async fn a_hub_tells_its_sites_of_each_change_once_and_a_stop_ends_with_a_restart() {
    let (mut hub, mut site) = (View::of(1), View::of(5));
    let [_, stopping, lost] = [5, 6, 7].map(|peer| hub.connect(peer, &[]));
    let to_hub = site.connect(1, &[]);
    site.connect(2, &[6]);
    let mut told = BTreeMap::new();
    let mut tell = |hub: &View, site: &mut View| {
        let changes = hub.all.changes(id(5), &mut told);
        site.all.apply(&to_hub, changes.clone(), false).unwrap();
        changes
    };
    assert_eq!(tell(&hub, &mut site), connected([6, 7]));
    assert_eq!(tell(&hub, &mut site), []);

    hub.all.remove(&stopping, true);
    hub.all.remove(&lost, false);
    assert_eq!(
        tell(&hub, &mut site),
        [LinkChange::Stopped(id(6), Timestamp::ZERO), LinkChange::Lost(id(7))]
    );
    assert_eq!(site.route(6), Some(Route::Stopped), "although the other hub still lists it");
    assert_eq!(site.route(7), None);

    let restarted = hub.open(Member { started_at: Timestamp::saturating(9), ..member(6) }, WAN);
    hub.all.apply(&restarted, Vec::new(), true).unwrap();
    tell(&hub, &mut site);
    assert_eq!(site.route(6), Some(Route::Via(id(1))));
}

#[tokio::test]
async fn nothing_is_relayed_in_a_full_mesh() {
    let mut node = View::of(1);
    node.connect(2, &[3]);
    node.connect(3, &[2]);
    assert_eq!((node.relayed_from(2), node.relayed_from(3)), (vec![], vec![]));
}

#[tokio::test]
async fn the_lower_of_two_hubs_relays_writes_while_it_is_reachable() {
    let (mut first, mut second) = (View::of(1), View::of(2));
    first.connect(2, &[5, 6, 7]);
    second.connect(1, &[5, 6, 7]);
    for site in 5..=7 {
        first.connect(site, &[2]);
        second.connect(site, &[1]);
    }
    assert_eq!((first.relayed_from(5), second.relayed_from(5)), (vec![id(6), id(7)], vec![]));
    assert_eq!(first.relayed_from(2), [], "the other hub reaches every site itself");

    let site = second.all.connection(id(7)).unwrap().clone();
    second.all.apply(&site, vec![LinkChange::Lost(id(1))], false).unwrap();
    assert_eq!(second.relayed_from(5), [id(7)]);
    assert_eq!(second.relayed_from(7), [id(1), id(5), id(6)]);
}

#[tokio::test(start_paused = true)]
async fn a_session_waits_only_for_one_that_would_move_the_same_records() {
    let mut node = View::of(1);
    let moving = node.connect(2, &[3]);
    node.connect(3, &[]);
    node.connect(4, &[]);
    assert!(!node.must_wait(3));
    node.begin_moving(&moving);
    assert_eq!([2, 3, 4].map(|peer| node.must_wait(peer)), [false, true, false]);

    node.all.set_silent(&moving, true);
    assert!(!node.must_wait(3), "that session is making no progress");
    node.all.set_silent(&moving, false);

    let pause = Duration::from_secs(1);
    node.all.set_moving(&moving, Moving::Until(node.shared.clock.instant() + pause));
    assert!(node.must_wait(3));
    sleep(pause).await;
    assert!(!node.must_wait(3));
}

#[tokio::test(start_paused = true)]
async fn a_session_on_a_lan_waits_only_once_it_is_large_and_only_for_an_earlier_one() {
    let mut node = View::of(1);
    let [later, earlier] = [2, 3].map(|peer| node.open(member(peer), Duration::from_millis(1)));
    for (connection, other) in [(&earlier, 2), (&later, 3)] {
        node.all.apply(connection, connected([other]), true).unwrap();
        node.begin_moving(connection);
        sleep(Duration::from_millis(1)).await;
    }
    assert_eq!([2, 3].map(|peer| node.must_wait(peer)), [false, false]);
    for connection in [earlier, later] {
        lock(&connection.state).has_backlog = true;
    }
    assert_eq!([2, 3].map(|peer| node.must_wait(peer)), [true, false]);
}

#[tokio::test]
async fn a_session_does_not_wait_for_one_on_a_much_slower_link() {
    for (ours, theirs, waits) in [(1, 20, true), (1, 21, false), (50, 500, true), (50, 501, false)]
    {
        let mut node = View::of(1);
        let moving = node.open(member(2), Duration::from_millis(theirs));
        node.all.apply(&moving, connected([3]), true).unwrap();
        node.begin_moving(&moving);
        let waiting = node.open(member(3), Duration::from_millis(ours));
        lock(&waiting.state).has_backlog = true;
        assert_eq!(node.must_wait(3), waits, "{ours} ms beside {theirs} ms");
    }
}

#[tokio::test]
async fn a_hub_moves_records_for_32_sites_at_a_time() {
    let mut hub = View::of(1);
    hub.connect(2, &[]);
    for site in 100..132 {
        assert!(!hub.must_wait(2));
        let connection = hub.connect(site, &[]);
        hub.begin_moving(&connection);
    }
    assert!(hub.must_wait(2));
}

#[tokio::test]
async fn a_neighbours_list_is_validated_and_limited() {
    let mut node = View::of(1);
    let hub = node.connect(2, &[3]);
    let invalid = LinkChange::Connected(Member { name: "a b".into(), ..member(4) });
    assert!(node.all.apply(&hub, vec![LinkChange::Lost(id(3)), invalid], false).is_err());
    assert_eq!((node.route(3), node.route(4)), (Some(Route::Via(id(2))), None));

    let other = node.connect(5, &[]);
    node.all.apply(&other, vec![LinkChange::Stopped(id(3), Timestamp::ZERO)], false).unwrap();
    assert_eq!(node.route(3), Some(Route::Via(id(2))), "it was not connected to that member");

    for first in [10_000, 20_000, 30_000] {
        let crowd = first..first + 2 * MEMBERS_MAX as u128;
        node.all.apply(&hub, connected(crowd.clone()), false).unwrap();
        let routes = node.all.routes();
        let relayed = routes.values().filter(|(_, route)| matches!(route, Route::Via(_)));
        assert_eq!(relayed.count(), MEMBERS_MAX);

        node.all
            .apply(
                &hub,
                crowd.map(id).map(|id| LinkChange::Stopped(id, Timestamp::ZERO)).collect(),
                false,
            )
            .unwrap();
        let routes = node.all.routes();
        let stopped = routes.values().filter(|(_, route)| *route == Route::Stopped);
        assert!(stopped.count() <= MEMBERS_MAX);
    }
}
