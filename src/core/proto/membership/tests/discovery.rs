//! Tests discovery pings, and how a connection overrides gossip.

use super::*;

fn machine(me: Member) -> Membership {
    Membership::new(me, 1, PERIOD, &[], StdRng::seed_from_u64(2)).unwrap()
}

/// Returns the datagram with which `machine` pings `to`.
fn ping(machine: &mut Membership, to: SocketAddr) -> Vec<u8> {
    machine.discover(Duration::ZERO, to);
    let (destination, bytes) = machine.poll_output().unwrap();
    assert_eq!(destination, to);
    bytes
}

fn answer(machine: &mut Membership, ping: &[u8]) -> Vec<u8> {
    machine.handle_datagram(Duration::ZERO, ping).unwrap().expect("an answer")
}

#[test]
fn the_largest_response_is_as_large_as_a_ping() {
    let largest = Member { started_at: Timestamp::MAX, ..large(2) };
    let mut asking = lone();
    let ping = ping(&mut asking, largest.gossip);
    let answer = answer(&mut machine(largest.clone()), &ping);
    assert_eq!(answer.len(), ping.len());
    asking.handle_datagram(PERIOD, &answer).unwrap();
    let found = Found { at: largest.gossip, member: largest, round_trip: Some(PERIOD) };
    assert_eq!(asking.poll_found(), Some(found));
}

#[test]
fn the_bytes_of_a_ping_and_its_response_are_golden() {
    let ping = wire::encode_discovery_ping([9; 8]);
    assert_eq!(hex(&ping), format!("03{}{}", "09".repeat(8), "00".repeat(191)));
    assert_eq!(
        hex(&answer(&mut lone(), &ping)),
        "04090909090909090900000000000000000000000000000001026e31fd00401e18240a060000000a00000101\
         000a000001fbe903000a000001fbd10705302e362e30"
    );
}

#[test]
fn a_ping_is_answered_once_and_only_if_it_is_padded() {
    let ping = ping(&mut lone(), address(2));
    let mut asked = machine(member(2, 2));
    assert!(asked.handle_datagram(Duration::ZERO, &ping[..ping.len() - 1]).is_err());
    answer(&mut asked, &ping);
    assert_eq!(asked.handle_datagram(Duration::ZERO, &ping), Ok(None));
    assert_eq!((asked.poll_output(), asked.poll_found()), (None, None));
    assert_eq!(asked.members().len(), 1, "a discovery ping introduces nobody");
}

#[test]
fn an_unsolicited_late_or_replayed_response_is_ignored() {
    let assert_ignored = |machine: &mut Membership, now, answer: &[u8]| {
        let before = machine.members();
        assert_eq!(machine.handle_datagram(now, answer), Ok(None));
        assert_eq!((machine.poll_found(), machine.poll_output()), (None, None));
        assert_eq!(machine.members(), before);
    };
    let mut asking = lone();
    let mut asked = machine(member(2, 2));
    let [first, late] = [(); 2].map(|()| answer(&mut asked, &ping(&mut asking, address(2))));

    let mut bystander = machine(member(3, 3));
    ping(&mut bystander, address(2));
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
        let answer = answer(&mut asked, &ping(&mut asking, at));
        asking.handle_datagram(Duration::ZERO, &answer).unwrap();
        assert_eq!(asking.poll_found().unwrap().member.peer, SocketAddr::new(at.ip(), 3));
    }
}

#[test]
fn a_member_is_pinged_in_every_period_of_a_short_absence() {
    let (known, rng) = ([member(2, 2)], StdRng::seed_from_u64(2));
    let mut machine = Membership::new(member(1, 1), 1, PERIOD, &known, rng).unwrap();
    for period in 0..100 {
        machine.handle_timeout(PERIOD * period).unwrap();
        let pinged: Vec<_> = std::iter::from_fn(|| machine.poll_output()).map(|it| it.0).collect();
        assert_eq!(pinged, [address(2)], "in period {period}");
    }
}

impl Net {
    /// Sets whom the node at `port` is connected to.
    fn set_connected(&mut self, port: u16, to: &[u16]) {
        let entry = |&to: &u16| (id(to.into()), member(to.into(), to));
        let node = self.nodes.get_mut(&port).unwrap();
        let now = self.now.saturating_sub(node.started);
        node.machine.set_connected(now, &to.iter().map(entry).collect());
        self.drain(port);
    }

    fn connected_pair() -> Self {
        let mut net = Self::cluster(2, 1, 0.0);
        net.set_connected(1, &[2]);
        net.set_connected(2, &[1]);
        net.run(10);
        net
    }
}

#[test]
fn a_connected_member_is_probed_but_is_shown_as_alive_whatever_the_result() {
    let mut net = Net::connected_pair();
    let verdicts =
        |net: &Net| [1, 2].map(|at| net.nodes[&at].machine.gossiped_members().next().unwrap().1);
    net.nodes.get_mut(&2).unwrap().island = 1;
    net.run_until(10, "the probes fail", |net| verdicts(net) == [MemberState::Down; 2]);
    net.run(30);
    assert!(net.all_alive(2));
    net.nodes.get_mut(&2).unwrap().island = 0;
    net.run_until(5, "the probes resume", |net| verdicts(net) == [MemberState::Alive; 2]);
}

#[test]
fn a_member_that_loses_its_connection_but_answers_probes_stays_alive_and_is_dialed() {
    let mut net = Net::connected_pair();
    net.found.clear();
    net.set_connected(1, &[]);
    assert!(net.all_alive(2));
    net.run_until(1, "it is dialed", |net| net.found.contains(&(1, id(2))));
}
