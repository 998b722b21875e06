//! Enforces the total and per-address connection limits.
//!
//! At a limit, the connection that has been idle longest is evicted, so unused connections cannot
//! lock out new clients. If none is idle, the new connection is *surplus* and gets a single
//! response: the usual one for `/health/*`, and `overloaded` for anything else.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use super::activity::{Activity, ConnectionState};
use crate::clock::Clock;
use crate::config::{Config, TrustedProxies};
use crate::http::access::address::ClientAddress;
use crate::model::client_network;
use crate::telemetry::Metrics;

/// Surplus connections allowed on top of `limits.connections_max`.
pub(crate) const SURPLUS_MAX: usize = 64;
const SURPLUS_PER_ADDRESS_MAX: usize = 16;

/// The open connections.
pub(crate) struct Crowd {
    max: usize,
    per_address_max: usize,
    proxies: TrustedProxies,
    clock: Clock,
    metrics: Arc<Metrics>,
    next_id: AtomicU64,
    open: Mutex<HashMap<u64, Arc<ConnectionState>>>,
}

/// Keeps a connection registered until dropped.
pub(crate) struct Seat {
    crowd: Arc<Crowd>,
    id: u64,
    pub(crate) conn: Arc<ConnectionState>,
}

impl Crowd {
    pub(crate) fn new(config: &Config, clock: Clock, metrics: Arc<Metrics>) -> Arc<Self> {
        let max = config.limits.connections_max;
        assert!(max > 0, "the connection limit must be positive");
        let per_address_max = config.limits.connections_per_address_max;
        let proxies = config.http.trusted_proxies.clone();
        let (next_id, open) = Default::default();
        Arc::new(Self { max, per_address_max, proxies, clock, metrics, next_id, open })
    }

    /// The maximum number of connections, including surplus ones.
    pub(crate) fn capacity(&self) -> usize {
        self.max.saturating_add(SURPLUS_MAX)
    }

    /// Registers a connection. Returns `None` if its address already has too many surplus ones.
    pub(crate) fn enter(self: &Arc<Self>, peer: IpAddr) -> Option<Seat> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let network = ClientAddress(peer.to_canonical()).limited(&self.proxies);
        let is_own = |conn: &ConnectionState| Some(client_network(conn.peer)) == network;
        // Check the address limit first, so a greedy client cannot evict anyone else.
        let fits = (network.is_none() || make_room(&open, self.per_address_max, is_own))
            && make_room(&open, self.max, |_| true);
        let surplus = open.values().filter(|conn| conn.is_surplus() && is_own(conn));
        if !fits && surplus.count() >= SURPLUS_PER_ADDRESS_MAX {
            self.metrics.http_bad_connections.inc();
            return None;
        }
        let conn = Arc::new(ConnectionState::new(self.clock.clone(), peer, !fits));
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        open.insert(id, Arc::clone(&conn));
        self.metrics.http_connections.inc();
        Some(Seat { crowd: Arc::clone(self), id, conn })
    }

    /// Tries to evict one connection, for example to free a file descriptor.
    pub(crate) fn make_room(&self) {
        if let Ok(open) = self.open.lock() {
            make_room(&open, open.values().filter(|conn| !conn.is_surplus()).count(), |_| true);
        }
    }
}

/// Returns whether `group` has room for another connection, evicting an idle one if necessary.
/// Surplus connections do not count towards `max`, so closing one frees nothing.
fn make_room(
    open: &HashMap<u64, Arc<ConnectionState>>,
    max: usize,
    group: impl Fn(&ConnectionState) -> bool,
) -> bool {
    let served = || open.values().filter(|conn| !conn.is_surplus() && group(conn));
    let leaving = served().filter(|conn| conn.activity() == Activity::Leaving);
    // Skip the scan when the total is below the limit.
    if open.len() < max || leaving.count() + max > served().count() {
        return true;
    }
    // Retry, because the chosen connection may have just received a request.
    for _ in 0..3 {
        let idle = served().filter(|conn| conn.activity() == Activity::Idle);
        match idle.min_by_key(|conn| conn.since()) {
            Some(longest) if longest.evict_idle() => return true,
            Some(_) => {}
            None => break,
        }
    }
    let all = open.values().filter(|conn| group(conn));
    let slow = all.filter(|conn| conn.has_slow_head()).min_by_key(|conn| conn.since());
    if let Some(slowest) = slow {
        // Too late for this connection, but it frees a slot for the next.
        slowest.evict_slow();
    }
    false
}

impl Drop for Seat {
    fn drop(&mut self) {
        if let Ok(mut open) = self.crowd.open.lock() {
            open.remove(&self.id);
        }
        self.crowd.metrics.http_connections.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn crowd(max: usize) -> Arc<Crowd> {
        let mut config = Config::defaults().unwrap();
        config.limits.connections_max = max;
        config.limits.connections_per_address_max = 2;
        Crowd::new(&config, Clock::system(), Metrics::new())
    }

    fn enter(crowd: &Arc<Crowd>) -> Seat {
        crowd.enter(HERE).expect("loopback has no limit of its own")
    }

    #[tokio::test(start_paused = true)]
    async fn one_address_takes_its_share_and_no_more() {
        let crowd = crowd(100);
        let from = |address: &str| crowd.enter(address.parse().unwrap());
        let (first, second) = (from("2001:db8::1").unwrap(), from("2001:db8::2").unwrap());
        second.conn.begin();
        assert!(!from("2001:db8::3").unwrap().conn.is_surplus());
        assert_eq!(first.conn.activity(), Activity::Leaving, "its own idle one makes room");
        first.conn.cancel_eviction();
        first.conn.begin();
        let surplus: Vec<_> = std::iter::repeat_with(|| from("2001:db8::4")).take(20).collect();
        assert!(surplus.iter().flatten().all(|seat| seat.conn.is_surplus()));
        assert_eq!(surplus.iter().flatten().count(), SURPLUS_PER_ADDRESS_MAX);
        for other in ["2001:db8:0:1::1", "192.0.2.1", "127.0.0.1"] {
            assert!(!from(other).unwrap().conn.is_surplus(), "{other}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_longest_idle_connection_makes_room() {
        let crowd = crowd(3);
        let mut seats = Vec::new();
        for _ in 0..3 {
            tokio::time::advance(std::time::Duration::from_secs(1)).await;
            seats.push(enter(&crowd));
        }
        seats[0].conn.begin();
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        let fourth = enter(&crowd);
        assert!(!fourth.conn.is_surplus());
        let activities: Vec<_> = seats.iter().map(|seat| seat.conn.activity()).collect();
        assert_eq!(activities, [Activity::Handling, Activity::Leaving, Activity::Idle]);
        drop(seats.remove(1));
        let fifth = enter(&crowd);
        assert!(!fifth.conn.is_surplus());
        assert_eq!(seats[1].conn.activity(), Activity::Leaving);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_surplus_while_all_are_busy() {
        let crowd = crowd(2);
        let seats = [enter(&crowd), enter(&crowd)];
        for seat in &seats {
            seat.conn.begin();
        }
        assert!(enter(&crowd).conn.is_surplus());
        // An idle surplus connection is not evicted and does not free a slot.
        let answered = enter(&crowd);
        assert_eq!(answered.conn.activity(), Activity::Idle);
        assert!(enter(&crowd).conn.is_surplus());
        assert_eq!(answered.conn.activity(), Activity::Idle);
        drop((seats, answered));
        assert!(!enter(&crowd).conn.is_surplus());
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_that_is_slow_ends_and_a_fresh_one_does_not() {
        let crowd = crowd(1);
        let seat = enter(&crowd);
        seat.conn.on_read();
        assert!(enter(&crowd).conn.is_surplus());
        assert!(futures_util::poll!(std::pin::pin!(seat.conn.eviction())).is_pending());
        tokio::time::advance(std::time::Duration::from_secs(2)).await;
        assert!(enter(&crowd).conn.is_surplus());
        seat.conn.eviction().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_came_first_keeps_its_connection() {
        let crowd = crowd(1);
        let seat = enter(&crowd);
        let other = enter(&crowd);
        assert_eq!(seat.conn.activity(), Activity::Leaving);
        seat.conn.cancel_eviction();
        assert_eq!(seat.conn.activity(), Activity::Idle);
        assert!(seat.conn.evict_idle());
        seat.conn.on_read();
        assert_eq!(seat.conn.activity(), Activity::Head);
        drop(other);
    }
}
