//! Carries the traffic between the nodes of `deploy/local.sh`, so that it can cut them apart.
//!
//! `kvs-relay FIRST_PORT NODES FILE`: each node listens on two ports of 127.0.0.2, and advertises
//! the same ones on 127.0.0.1, where this program listens. FILE lists the nodes on one side of the
//! cut, such as `1,2`. Once that is in force, it is copied to `FILE.applied`.

#![allow(clippy::expect_used, reason = "local.sh checks the arguments and the ports")]
#![allow(
    clippy::disallowed_methods,
    clippy::indexing_slicing,
    reason = "the relay is shared with the tests"
)]

#[expect(dead_code, unreachable_pub, reason = "the tests use the rest")]
#[path = "../support/relay.rs"]
mod relay;

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;

use relay::{Link, Route, Wire, forward};

const HOME: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let [first_port, nodes, file] = &arguments[..] else {
        eprintln!("kvs-relay is started by deploy/local.sh");
        std::process::exit(2);
    };
    let [first_port, nodes]: [u16; 2] = [first_port, nodes].map(|it| it.parse().expect("a number"));
    let ports_of = |node: u16| [0, 1].map(|offset| first_port + 2 * (node - 1) + offset);
    let route =
        |wire: &Wire| Route { via: Ipv4Addr::LOCALHOST, out: wire.clone(), back: wire.clone() };
    let mut wires = Vec::new();
    for to in 1..=nodes {
        let mut routes = BTreeMap::new();
        for from in 1..=nodes {
            let wire = Wire::new(0);
            routes
                .extend(ports_of(from).map(|port| (SocketAddr::from((HOME, port)), route(&wire))));
            wires.push((from, to, wire));
        }
        for port in ports_of(to) {
            let face = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).await.expect("a free port");
            // Any other sender is a site, which is on neither side.
            let (routes, open) = (routes.clone(), route(&Wire::new(0)));
            let route_of = move |sender| Some(routes.get(&sender).unwrap_or(&open).clone());
            tokio::spawn(forward(face, (HOME, port).into(), route_of));
        }
    }
    let mut applied = None;
    // Without the file, the cluster has been deleted.
    while let Ok(cut) = fs::read_to_string(file) {
        if applied.as_ref() != Some(&cut) {
            let is_listed = |node: &u16| cut.trim().split(',').any(|it| it == node.to_string());
            for (from, to, wire) in &wires {
                let loss = if is_listed(from) == is_listed(to) { 0.0 } else { 1.0 };
                wire.set(Link { loss, ..Link::default() });
            }
            fs::write(format!("{file}.applied"), &cut).expect("a writable directory");
            applied = Some(cut);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
