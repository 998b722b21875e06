//! Enforces the total and per-address connection limits.
//!
//! At a limit, the connection that has been idle longest is evicted, so unused connections cannot
//! lock out new clients. If none is idle, the new connection is *surplus* and gets a single
//! response: the usual one for `/health/*`, and `overloaded` for anything else.
//!
//! An evicted connection needs a moment to close, and stays if a request arrives first. So each
//! limit has a small allowance for those, and beyond it a place is free only once it is closed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::state::{ConnectionState, Phase, Status};
use crate::ops::Error;
use kvs_client::api::code::Code;
use kvs_core::model::client_network;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::{Config, TrustedProxies};
use kvs_runtime::telemetry::Metrics;

/// Surplus connections allowed on top of `limits.connections_max`.
pub(crate) const SURPLUS_MAX: usize = 64;
const SURPLUS_PER_ADDRESS_MAX: usize = 16;
/// How many evicted connections that are still open may exceed a limit.
const CLOSING_MAX: usize = 32;
/// How long a client may spend on a request head before it can be evicted.
const HEAD_WAIT_MIN: Duration = Duration::from_secs(1);

pub(in crate::http) const TOO_MANY_CONNECTIONS: Error = Error::fixed(
    Code::Overloaded,
    "too many connections (limits.connections_max or limits.connections_per_address_max); try again",
);

/// The open connections.
pub(super) struct OpenConnections {
    max: usize,
    per_address_max: usize,
    proxies: TrustedProxies,
    clock: Clock,
    metrics: Arc<Metrics>,
    next_id: AtomicU64,
    open: Mutex<HashMap<u64, Arc<ConnectionState>>>,
}

/// Keeps a connection registered until dropped.
pub(super) struct ConnectionSlot {
    connections: Arc<OpenConnections>,
    id: u64,
    pub(super) conn: Arc<ConnectionState>,
}

impl OpenConnections {
    pub(super) fn new(config: &Config, clock: Clock, metrics: Arc<Metrics>) -> Arc<Self> {
        let max = config.limits.connections_max;
        assert!(max > 0, "the connection limit must be positive");
        let per_address_max = config.limits.connections_per_address_max;
        let proxies = config.http.trusted_proxies.clone();
        Arc::new(Self {
            max,
            per_address_max,
            proxies,
            clock,
            metrics,
            next_id: AtomicU64::new(0),
            open: Mutex::default(),
        })
    }

    /// The maximum number of connections, including surplus ones.
    pub(super) fn capacity(&self) -> usize {
        self.max.saturating_add(SURPLUS_MAX)
    }

    /// Registers a connection. Returns `None` if its address already has too many surplus ones.
    pub(super) fn register(self: &Arc<Self>, peer: IpAddr) -> Option<ConnectionSlot> {
        let mut open = self.open.lock();
        let network = self.proxies.limited_network(peer);
        let is_own = |conn: &ConnectionState| Some(client_network(conn.peer)) == network;
        // Check the address limit first, so a greedy client cannot evict anyone else.
        let fits = (network.is_none() || make_room(&open, self.per_address_max, is_own))
            && make_room(&open, self.max, |_| true);
        let surplus = open.values().filter(|conn| conn.is_surplus && is_own(conn));
        if !fits && surplus.count() >= SURPLUS_PER_ADDRESS_MAX {
            self.metrics.http_bad_connections.inc();
            return None;
        }
        let conn = Arc::new(ConnectionState::new(self.clock.clone(), peer, !fits));
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        open.insert(id, Arc::clone(&conn));
        self.metrics.http_connections.inc();
        Some(ConnectionSlot { connections: Arc::clone(self), id, conn })
    }

    /// Tries to evict one connection, for example to free a file descriptor.
    pub(super) fn make_room(&self) {
        let open = self.open.lock();
        make_room(&open, open.values().filter(|conn| !conn.is_surplus).count(), |_| true);
    }
}

/// Returns whether `group` has room for another connection, evicting an idle one if necessary.
/// Surplus connections do not count towards `max`, so closing one frees nothing.
fn make_room(
    open: &HashMap<u64, Arc<ConnectionState>>,
    max: usize,
    group: impl Fn(&ConnectionState) -> bool,
) -> bool {
    let served = || open.values().filter(|conn| !conn.is_surplus && group(conn));
    let staying = || served().filter(|conn| !conn.status().is_evicted).count();
    let fits = || staying() < max && served().count() < max + CLOSING_MAX;
    // Skip the scan when the total is below the limit.
    if open.len() < max || fits() {
        return true;
    }
    // Retry, because the chosen connection may have just received a request.
    for _ in 0..3 {
        match longest_in(Phase::Idle, served()) {
            Some((conn, status)) if conn.evict(status) && staying() < max => return fits(),
            Some(_) => {}
            None => break,
        }
    }
    let all = open.values().filter(|conn| group(conn));
    if let Some((conn, status)) = longest_in(Phase::ReadingHead, all)
        && conn.clock.instant() - status.since >= HEAD_WAIT_MIN
    {
        // Too late for this connection, but it frees a slot for the next.
        conn.evict(status);
    }
    false
}

/// Returns the connection that has been in `phase` longest, among those not yet evicted.
fn longest_in<'a>(
    phase: Phase,
    connections: impl Iterator<Item = &'a Arc<ConnectionState>>,
) -> Option<(&'a Arc<ConnectionState>, Status)> {
    connections
        .map(|conn| (conn, conn.status()))
        .filter(|(_, status)| status.phase == phase && !status.is_evicted)
        .min_by_key(|(_, status)| status.since)
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.connections.open.lock().remove(&self.id);
        self.connections.metrics.http_connections.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn connections(max: usize) -> Arc<OpenConnections> {
        let mut config = Config::defaults().unwrap();
        config.limits.connections_max = max;
        config.limits.connections_per_address_max = 2;
        OpenConnections::new(&config, Clock::system(), Metrics::new())
    }

    fn register(connections: &Arc<OpenConnections>) -> ConnectionSlot {
        connections.register(HERE).expect("loopback has no limit of its own")
    }

    fn is_evicted(slot: &ConnectionSlot) -> bool {
        slot.conn.status().is_evicted
    }

    #[tokio::test(start_paused = true)]
    async fn one_address_takes_its_share_and_no_more() {
        let connections = connections(100);
        let from = |address: &str| connections.register(address.parse().unwrap());
        let first = from("2001:db8::1").unwrap();
        let second = from("2001:db8::2").unwrap();
        second.conn.on_request();
        assert!(!from("2001:db8::3").unwrap().conn.is_surplus);
        assert!(is_evicted(&first), "its own idle one makes room");
        first.conn.on_request();
        let surplus: Vec<_> = std::iter::repeat_with(|| from("2001:db8::4")).take(20).collect();
        assert!(surplus.iter().flatten().all(|slot| slot.conn.is_surplus));
        assert_eq!(surplus.iter().flatten().count(), SURPLUS_PER_ADDRESS_MAX);
        for other in ["2001:db8:0:1::1", "192.0.2.1", "127.0.0.1"] {
            assert!(!from(other).unwrap().conn.is_surplus, "{other}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn evicted_connections_that_stay_open_do_not_lift_the_limit() {
        for is_withdrawn in [false, true] {
            let connections = connections(100);
            let mut slots: Vec<ConnectionSlot> = Vec::new();
            while let Some(slot) = connections.register("192.0.2.1".parse().unwrap()) {
                if is_withdrawn {
                    slots.iter().filter(|it| is_evicted(it)).for_each(|it| it.conn.on_read());
                }
                slots.push(slot);
                assert!(slots.len() <= 2 + CLOSING_MAX + SURPLUS_PER_ADDRESS_MAX);
            }
            assert!(!register(&connections).conn.is_surplus);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_longest_idle_connection_makes_room() {
        let connections = connections(3);
        let mut slots = Vec::new();
        for _ in 0..3 {
            tokio::time::advance(Duration::from_secs(1)).await;
            slots.push(register(&connections));
        }
        slots[0].conn.on_request();
        tokio::time::advance(Duration::from_secs(1)).await;
        let fourth = register(&connections);
        assert!(!fourth.conn.is_surplus);
        assert_eq!(slots.iter().map(is_evicted).collect::<Vec<_>>(), [false, true, false]);
        drop(slots.remove(1));
        let fifth = register(&connections);
        assert!(!fifth.conn.is_surplus);
        assert!(is_evicted(&slots[1]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_surplus_while_all_are_busy() {
        let connections = connections(2);
        let slots = [register(&connections), register(&connections)];
        for slot in &slots {
            slot.conn.on_request();
        }
        assert!(register(&connections).conn.is_surplus);
        // An idle surplus connection is not evicted and does not free a slot.
        let answered = register(&connections);
        assert!(!is_evicted(&answered));
        assert!(register(&connections).conn.is_surplus);
        assert!(!is_evicted(&answered));
        drop((slots, answered));
        assert!(!register(&connections).conn.is_surplus);
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_that_is_slow_ends_and_a_fresh_one_does_not() {
        let connections = connections(1);
        let slot = register(&connections);
        slot.conn.on_read();
        assert!(register(&connections).conn.is_surplus);
        assert!(!is_evicted(&slot));
        tokio::time::advance(Duration::from_secs(2)).await;
        assert!(register(&connections).conn.is_surplus);
        assert!(is_evicted(&slot));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_came_first_keeps_its_connection() {
        let connections = connections(1);
        let slot = register(&connections);
        let idle = slot.conn.status();
        let _other = register(&connections);
        assert!(is_evicted(&slot));
        slot.conn.on_read();
        assert!(!is_evicted(&slot) && !slot.conn.evict(idle));
    }
}
