//! Tests knocks, and how routes take precedence over gossip.

use super::*;

fn machine(me: Member) -> Membership {
    Membership::new(me, 1, PERIOD, &[], StdRng::seed_from_u64(2)).unwrap()
}

/// Returns the datagram with which `machine` knocks at `to`.
fn knock(machine: &mut Membership, to: SocketAddr) -> Vec<u8> {
    machine.knock(Duration::ZERO, to);
    let (destination, bytes) = machine.poll_output().unwrap();
    assert_eq!(destination, to);
    bytes
}

fn answer(machine: &mut Membership, knock: &[u8]) -> Vec<u8> {
    machine.handle_datagram(Duration::ZERO, knock).unwrap().expect("an answer")
}

#[test]
fn the_largest_response_is_as_large_as_a_knock() {
    let largest = Member { started_at: Timestamp::MAX, ..large(2) };
    let mut asking = lone();
    let knock = knock(&mut asking, largest.gossip);
    let answer = answer(&mut machine(largest.clone()), &knock);
    assert_eq!(answer.len(), knock.len());
    asking.handle_datagram(PERIOD, &answer).unwrap();
    let found = Found { at: largest.gossip, member: largest, round_trip: Some(PERIOD) };
    assert_eq!(asking.poll_found(), Some(found));
}

#[test]
fn the_bytes_of_a_knock_and_its_response_are_golden() {
    let knock = wire::encode_knock([9; 8]);
    assert_eq!(hex(&knock), format!("03{}{}", "09".repeat(8), "00".repeat(192)));
    assert_eq!(
        hex(&answer(&mut lone(), &knock)),
        "04090909090909090900000000000000000000000000000001026e31fd00401e18240a060000000a00000101\
         000a000001fbe903000a000001fbd10705302e312e3000"
    );
}

#[test]
fn a_knock_is_answered_once_and_only_if_it_is_padded() {
    let knock = knock(&mut lone(), address(2));
    let mut asked = machine(member(2, 2));
    assert!(asked.handle_datagram(Duration::ZERO, &knock[..knock.len() - 1]).is_err());
    answer(&mut asked, &knock);
    assert_eq!(asked.handle_datagram(Duration::ZERO, &knock), Ok(None));
    assert_eq!((asked.poll_output(), asked.poll_found()), (None, None));
    assert_eq!(asked.members().len(), 1, "a knock introduces nobody");
}

#[test]
fn an_unsolicited_late_or_replayed_response_is_ignored() {
    let assert_ignored = |machine: &mut Membership, now, answer: &[u8]| {
        let before = machine.members();
        assert_eq!(machine.handle_datagram(now, answer), Ok(None));
        assert_eq!((machine.poll_found(), machine.poll_output()), (None, None));
        assert_eq!(machine.members(), before);
    };
    let (mut asking, mut asked) = (lone(), machine(member(2, 2)));
    let [first, late] = [(); 2].map(|()| answer(&mut asked, &knock(&mut asking, address(2))));

    let mut bystander = machine(member(3, 3));
    knock(&mut bystander, address(2));
    assert_ignored(&mut bystander, Duration::ZERO, &first);

    asking.handle_datagram(Duration::ZERO, &first).unwrap();
    assert_eq!(asking.poll_found().unwrap().member, member(2, 2));
    while asking.poll_output().is_some() {}
    assert_ignored(&mut asking, Duration::ZERO, &first);

    let later = Duration::from_secs(31);
    asking.handle_timeout(later).unwrap();
    while asking.poll_output().is_some() {}
    assert_ignored(&mut asking, later, &late);
}

#[test]
fn a_member_is_dialed_at_the_ip_address_where_it_answered() {
    let at = SocketAddr::from(([192, 0, 2, 7], 2));
    for advertised in [[0, 0, 0, 0], [10, 9, 9, 9]] {
        let [gossip, peer, http] = [2, 3, 4].map(|port| SocketAddr::from((advertised, port)));
        let mut asked = machine(Member { gossip, peer, http, ..member(2, 2) });
        let mut asking = lone();
        let answer = answer(&mut asked, &knock(&mut asking, at));
        asking.handle_datagram(Duration::ZERO, &answer).unwrap();
        assert_eq!(asking.poll_found().unwrap().member.peer, SocketAddr::new(at.ip(), 3));
    }
}

impl Net {
    /// Replaces the routes of the node at `port`.
    fn set_routes(&mut self, port: u16, routes: &[(u16, Route)]) {
        let entry = |&(to, route): &(u16, Route)| (id(to.into()), (member(to.into(), to), route));
        let node = self.nodes.get_mut(&port).unwrap();
        let now = self.now.saturating_sub(node.started);
        node.machine.set_routes(now, &routes.iter().map(entry).collect());
        self.drain(port);
    }

    /// Starts two nodes that are connected to each other, and lets their gossip die down.
    fn connected_pair() -> Self {
        let mut net = Self::cluster(2, 1, 0.0);
        net.set_routes(1, &[(2, Route::Direct)]);
        net.set_routes(2, &[(1, Route::Direct)]);
        net.run(10);
        net
    }
}

#[test]
fn connected_members_stay_alive_without_any_datagram() {
    let mut net = Net::connected_pair();
    let before = net.sent;
    for _ in 0..120 {
        net.run(1);
        assert!(net.all_alive(2));
    }
    assert_eq!(net.sent, before);
    let mut heard = net.nodes[&1].machine.heard();
    assert_eq!(heard.next().unwrap().1, MemberState::Alive, "the probes count as answered");
}

#[test]
fn a_member_behind_a_neighbour_stays_alive_while_knocks_back_off() {
    let mut net = Net::cluster(3, 1, 0.0);
    net.nodes.remove(&3);
    net.set_routes(1, &[(2, Route::Direct), (3, Route::Via(id(2)))]);
    net.set_routes(2, &[(1, Route::Direct), (3, Route::Direct)]);
    net.run(10);
    let machine = &mut net.nodes.get_mut(&1).unwrap().machine;
    let mut knocks = 0;
    for second in 0..3600 {
        machine.handle_timeout(net.now + Duration::from_secs(second)).unwrap();
        while let Some((to, bytes)) = machine.poll_output() {
            assert!(to == address(3) && matches!(wire::decode_any(&bytes), Ok(Datagram::Knock(_))));
            knocks += 1;
        }
        assert!(machine.members().iter().all(|(_, state)| *state == MemberState::Alive));
    }
    assert!((6..20).contains(&knocks), "{knocks} knocks in an hour");
}

#[test]
fn a_member_that_loses_its_route_is_suspect_and_then_down() {
    let mut net = Net::connected_pair();
    net.nodes.remove(&2);
    net.set_routes(1, &[]);
    assert_eq!(net.state(1, 2), Some(MemberState::Suspect));
    let took = net.run_until(6, "down", |net| net.state(1, 2) == Some(MemberState::Down));
    assert!(took >= PERIOD * 4, "{took:?}");
    net.set_routes(1, &[(2, Route::Direct)]);
    assert_eq!(net.state(1, 2), Some(MemberState::Alive));
}

#[test]
fn a_member_that_loses_its_route_but_answers_a_knock_stays_alive_and_is_dialed() {
    let mut net = Net::connected_pair();
    net.found.clear();
    net.set_routes(1, &[]);
    net.set_routes(2, &[]);
    net.run_until(1, "the knocks are answered", |net| net.all_alive(2));
    assert!(net.found.contains(&(1, id(2))), "{:?}", net.found);
    for _ in 0..30 {
        net.run(1);
        assert!(net.all_alive(2));
    }
}

#[test]
fn a_member_that_closed_its_connection_to_shut_down_is_stopped_until_it_returns() {
    let mut net = Net::connected_pair();
    net.nodes.remove(&2);
    net.set_routes(1, &[(2, Route::Stopped), (3, Route::Stopped)]);
    assert_eq!(net.state(1, 3), None, "a stop introduces nobody");
    for _ in 0..30 {
        assert_eq!(net.state(1, 2), Some(MemberState::Stopped));
        net.run(1);
    }
    net.start(2, 2, &[]);
    net.run_until(12, "it is found again", |net| net.all_alive(2));
}

#[test]
fn a_stop_does_not_bring_back_a_forgotten_member() {
    let mut net = Net::connected_pair();
    net.nodes.remove(&2);
    net.set_routes(1, &[(2, Route::Stopped)]);
    net.run(30);
    net.nodes.get_mut(&1).unwrap().machine.forget(id(2));
    net.set_routes(1, &[(2, Route::Stopped)]);
    net.run(30);
    assert_eq!(net.state(1, 2), None);
}
