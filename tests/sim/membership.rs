//! Stress tests for membership: large clusters, heavy packet loss and known SWIM pitfalls.
//!
//! - `KVS_SIM_MEMBERS`: overrides the default cluster sizes (`tests/long.sh members` uses 100)
//! - `KVS_SIM_FIRST` (0): first seed
//! - `KVS_SIM_SEEDS` (1): seeds per test

mod net;

use kvs_core::model::Member;

use self::net::{EPOCH, Net, member};
use crate::number;

/// Returns `KVS_SIM_MEMBERS`, or `usual` if it is not set.
fn nodes(usual: u16) -> u16 {
    u16::try_from(number("KVS_SIM_MEMBERS").unwrap_or(usual.into()))
        .expect("ports are numbered by nodes")
}

/// Without connections, each node pings all the others, which only a small cluster can afford.
fn heal(net: &mut Net) {
    if net.ports().len() <= 50 { net.heal() } else { net.reconnect() }
}

fn seeds() -> impl Iterator<Item = u64> {
    let first = number("KVS_SIM_FIRST").unwrap_or(0);
    let count = number("KVS_SIM_SEEDS").unwrap_or(1);
    assert!(count > 0, "without a seed the test proves nothing");
    first..first + count
}

/// Returns the seconds it takes a node to find that it is isolated, probing one member per period.
fn until_alone(nodes: u16) -> u64 {
    u64::from(nodes) + 100
}

/// The fraction of datagrams to drop.
const LOSS: f64 = 0.2;

/// Returns every past and present member, like the list a node saves for its next start.
fn all_of(net: &Net) -> Vec<Member> {
    net.machine(1).members().into_iter().map(|(member, _)| member).collect()
}

#[test]
#[ignore = "slow"]
fn slow_presets_two_hundred_nodes_know_each_other_in_15_seconds() {
    for seed in seeds() {
        let mut net = Net::new(seed, LOSS);
        for port in 1..=200 {
            net.start(port, port, &[1, 2, 3], &[]);
        }
        let took = net.run_until(15, "all are members to all", Net::is_full);
        println!("seed {seed}: full after {took:?}");
    }
}

#[test]
#[ignore = "slow"]
fn no_healthy_node_is_declared_down_in_ten_minutes() {
    for seed in seeds() {
        let mut net = Net::cluster(nodes(40), seed, LOSS);
        net.all_must_stay();
        net.run(600);
    }
}

#[test]
#[ignore = "slow"]
fn slow_presets_a_killed_node_is_down_to_all_in_20_probe_periods() {
    for (seed, loss) in seeds().flat_map(|seed| [(seed, 0.0), (seed, LOSS)]) {
        let mut net = Net::cluster(nodes(50), seed, loss);
        net.all_must_stay();
        net.kill(7);
        let took = net.run_until(20, "the killed node is down to all", Net::is_full);
        println!("seed {seed}, loss {loss}: down after {took:?}");
        net.run(20);
        assert!(net.is_full(), "it stays down");
    }
}

#[test]
fn slow_presets_halves_find_together_in_30_seconds() {
    for seed in seeds() {
        let count = nodes(30);
        let mut net = Net::cluster(count, seed, LOSS);
        let half: Vec<u16> = (1..=count / 2).collect();
        net.part(&half);
        net.run(60);
        assert_eq!(net.active_at(1).len(), half.len(), "each half is alone");
        net.heal();
        let took = net.run_until(30, "all are members to all", Net::is_full);
        println!("seed {seed}: healed after {took:?}");
    }
}

#[test]
fn total_isolation_and_return_of_one_node() {
    let long = until_alone(nodes(20));
    for (seed, cut) in seeds().flat_map(|seed| [(seed, 10), (seed, long)]) {
        let mut net = Net::cluster(nodes(20), seed, LOSS);
        net.part(&[9]);
        net.run(cut);
        assert!(cut < long || net.active_at(9).len() == 1, "it is alone");
        heal(&mut net);
        let took = net.run_until(30, "all are members to all", Net::is_full);
        println!("seed {seed}, {cut} s away: back after {took:?}");
    }
}

#[test]
fn total_isolation_and_return_of_all_nodes() {
    for seed in seeds() {
        let mut net = Net::cluster(nodes(30), seed, LOSS);
        for port in net.ports() {
            net.part(&[port]);
        }
        net.run(until_alone(nodes(30)));
        assert!(net.ports().iter().all(|port| net.active_at(*port).len() == 1), "all are alone");
        net.heal();
        let took = net.run_until(30, "all are members to all", Net::is_full);
        println!("seed {seed}: full after {took:?}");
    }
}

/// Indirect probes bypass the cut, so neither node may be declared down.
#[test]
fn a_one_way_cut_between_two_nodes_kills_neither() {
    for seed in seeds() {
        let mut net = Net::cluster(nodes(20), seed, LOSS);
        net.all_must_stay();
        net.cut(1, 2);
        net.cut(4, 3);
        net.run(120);
    }
}

#[test]
fn a_node_that_hears_nobody_or_that_nobody_hears_comes_back() {
    for (seed, deaf) in seeds().flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut net = Net::cluster(nodes(20), seed, LOSS);
        for other in net.ports().into_iter().filter(|port| *port != 5) {
            if deaf { net.cut(other, 5) } else { net.cut(5, other) }
        }
        let before = net.incarnations();
        net.run(60);
        // The deaf node declares the others down, and each refutes that with a new generation.
        // After that it is alone and causes no more churn.
        let renewed = net.incarnations().iter().zip(&before).map(|(now, then)| now - then).max();
        assert!(renewed <= Some(1), "{renewed:?} renewals");
        let others = net.ports().into_iter().filter(|port| *port != 5);
        let lacking: Vec<u16> =
            others.filter(|port| net.active_at(*port).len() + 1 < net.ports().len()).collect();
        assert!(lacking.is_empty(), "the nodes at {lacking:?} lost more than the one");
        heal(&mut net);
        let took = net.run_until(30, "all are members to all", Net::is_full);
        println!("seed {seed}, deaf {deaf}: back after {took:?}");
    }
}

#[test]
fn rolling_partitions_heal_in_30_seconds() {
    for seed in seeds() {
        let mut net = Net::cluster(nodes(20), seed, LOSS);
        let ports = net.ports();
        for away in ports.chunks(ports.len().div_ceil(6)) {
            net.heal();
            net.part(away);
            net.run(15);
        }
        net.heal();
        let took = net.run_until(30, "all are members to all", Net::is_full);
        println!("seed {seed}: healed after {took:?}");
    }
}

/// See memberlist PR 345: every node remembers the others' earlier generations.
#[test]
#[ignore = "slow"]
fn a_mass_restart_of_all_nodes_at_once() {
    for (seed, back) in seeds().flat_map(|seed| [(seed, false), (seed, true)]) {
        let mut net = Net::cluster(nodes(50), seed, LOSS);
        let (ports, known) = (net.ports(), all_of(&net));
        ports.iter().for_each(|port| net.kill(*port));
        for port in ports {
            // Optionally set half of the clocks back.
            let wall = if back && port % 2 == 0 { EPOCH - 7 } else { net.wall() };
            net.start_at(port, port, &[1, 2, 3], &known, wall);
        }
        let took = net.run_until(15, "all are members to all", Net::is_full);
        println!("seed {seed}, clocks set back {back}: full after {took:?}");
        // A node whose clock went back renews its identity when a late datagram mentions the old
        // one.
        net.run(if back { 20 } else { 0 });
        net.all_must_stay();
        net.run(30);
    }
}

/// See foca issues 19, 31 and 32: only a node's latest generation may be retained.
#[test]
fn members_do_not_grow_and_no_stale_identity_stays() {
    for seed in seeds() {
        let count = nodes(20);
        let mut net = Net::cluster(count, seed, LOSS);
        for round in 0..10 {
            for port in 4..=count {
                if (port + round) % 3 == 0 {
                    net.kill(port);
                    // Every other node must renew its identity, because its peers know a later
                    // generation.
                    let wall = if port % 2 == 0 { EPOCH - 7 } else { net.wall() };
                    net.start_at(port, port, &[1, 2, 3], &[], wall);
                }
            }
            net.run(5);
        }
        net.run_until(30, "all are members to all", Net::is_full);
        net.run(20);
        net.all_must_stay();
        for port in net.ports() {
            let members: Vec<Member> =
                net.machine(port).members().into_iter().map(|(member, _)| member).collect();
            assert_eq!(members, net.latest(), "to the node at {port}");
        }
    }
}

#[test]
fn a_replaced_node_with_the_old_address() {
    for seed in seeds() {
        let mut net = Net::cluster(nodes(30), seed, LOSS);
        net.kill(7);
        net.all_must_stay();
        net.start(1007, 7, &[1, 2, 3], &[]);
        let took = net.run_until(20, "the old one is down, the new one is a member", Net::is_full);
        println!("seed {seed}: replaced after {took:?}");
        net.all_must_stay();
        net.run(60);
        assert!(net.is_full(), "it stays so");
    }
}

/// Every node moves to an address that another node used before.
#[test]
fn all_nodes_swap_their_addresses_and_know_the_old_ones() {
    for seed in seeds() {
        let count = nodes(20);
        let mut net = Net::cluster(count, seed, LOSS);
        let (ports, known) = (net.ports(), all_of(&net));
        ports.iter().for_each(|port| net.kill(*port));
        for port in ports {
            net.start(port % count + 1, port, &[1, 2, 3], &known);
        }
        let took = net.run_until(30, "all are members to all", Net::is_full);
        println!("seed {seed}: full after {took:?}");
        net.all_must_stay();
        net.run(30);
    }
}

/// The only link between the clusters is one old address, retried occasionally over a lossy
/// network.
#[test]
fn two_clusters_with_old_peer_lists_become_one() {
    for seed in seeds() {
        let count = nodes(30);
        let half: Vec<u16> = (1..=count / 2).collect();
        let mut net = Net::new(seed, LOSS);
        for port in 1..=count {
            // One node in the second half remembers a node in the first.
            let known = if port == count { vec![member(2, 2, net.now)] } else { Vec::new() };
            let seed = if half.contains(&port) { 1 } else { count - 1 };
            net.start(port, port, &[seed], &known);
        }
        net.part(&half);
        net.run(60);
        assert_eq!(net.active_at(1).len(), half.len(), "each half is alone");
        heal(&mut net);
        let took = net.run_until(60, "all are members to all", Net::is_full);
        println!("seed {seed}: one cluster after {took:?}");
    }
}

/// Counts encrypted bytes, excluding IP and UDP headers.
#[test]
#[ignore = "slow"]
fn the_traffic_of_a_node_is_bounded() {
    for count in [3, nodes(50)] {
        for (loss, bytes_max) in [(0.0, 2_000), (LOSS, 15_000)] {
            let mut net = Net::cluster(count, 0, loss);
            heal(&mut net);
            // The news of 200 joins takes a while to die down.
            net.run(20);
            let before = net.sent;
            net.run(60);
            let node_seconds = u64::from(count) * 60;
            let datagrams = (net.sent.datagrams - before.datagrams) / node_seconds;
            let bytes = (net.sent.bytes - before.bytes) / node_seconds;
            println!("{count} nodes, loss {loss}: {datagrams} datagrams, {bytes} B a second");
            assert!(bytes <= bytes_max, "{bytes} B a second from each of {count} nodes");
        }
    }
}

#[test]
fn the_same_seed_gives_the_same_datagrams() {
    let trace = |seed| Net::cluster(10, seed, 0.2).trace();
    assert_eq!(trace(1), trace(1));
    assert_ne!(trace(1), trace(2));
}
