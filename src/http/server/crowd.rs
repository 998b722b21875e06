//! All open connections, and which of them makes room for a new one.
//!
//! At the limit the longest idle connection ends, so that clients that keep connections open
//! without using them never shut others out. Where none is idle, a new connection becomes
//! *surplus*: it is answered once, `/health/*` as usual and anything else with `overloaded`. So a
//! busy node always answers, and says what it is. The same holds within the limit of each address.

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

/// How many surplus connections may be open beside `limits.connections_max`.
pub(crate) const SURPLUS_MAX: usize = 64;
/// How many of them one address may have.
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

/// The place of one connection in the crowd; dropping it leaves.
pub(crate) struct Seat {
    crowd: Arc<Crowd>,
    id: u64,
    /// The connection.
    pub(crate) seen: Arc<ConnectionState>,
}

impl Crowd {
    /// A crowd as large as the configuration says.
    pub(crate) fn new(config: &Config, clock: Clock, metrics: Arc<Metrics>) -> Arc<Self> {
        let max = config.limits.connections_max;
        assert!(max > 0, "a crowd of nobody serves nobody");
        let per_address_max = config.limits.connections_per_address_max;
        let proxies = config.http.trusted_proxies.clone();
        let (next_id, open) = Default::default();
        Arc::new(Self { max, per_address_max, proxies, clock, metrics, next_id, open })
    }

    /// The most connections at once, surplus ones included.
    pub(crate) fn capacity(&self) -> usize {
        self.max.saturating_add(SURPLUS_MAX)
    }

    /// Takes in a new connection from `peer`; at a limit another makes room, or this one is
    /// surplus. `None` if its address has too many of those, too.
    pub(crate) fn enter(self: &Arc<Self>, peer: IpAddr) -> Option<Seat> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        let network = ClientAddress(peer.to_canonical()).limited(&self.proxies);
        let is_own = |seen: &ConnectionState| Some(client_network(seen.peer)) == network;
        // first its own limit, so that nobody makes room for an address that has too many
        let fits = (network.is_none() || make_room(&open, self.per_address_max, is_own))
            && make_room(&open, self.max, |_| true);
        let surplus = open.values().filter(|seen| seen.is_surplus() && is_own(seen));
        if !fits && surplus.count() >= SURPLUS_PER_ADDRESS_MAX {
            self.metrics.http_bad_connections.inc();
            return None;
        }
        let seen = Arc::new(ConnectionState::new(self.clock.clone(), peer, !fits));
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        open.insert(id, Arc::clone(&seen));
        self.metrics.http_connections.inc();
        Some(Seat { crowd: Arc::clone(self), id, seen })
    }

    /// Ends one connection that may end, as when the process has no descriptor left.
    pub(crate) fn make_room(&self) {
        if let Ok(open) = self.open.lock() {
            make_room(&open, open.values().filter(|seen| !seen.is_surplus()).count(), |_| true);
        }
    }
}

/// Ends connections of `group` so that one more fits below `max`; `false` if all are busy. A
/// surplus connection, which ends by itself after its answer, leaves no room to another.
fn make_room(
    open: &HashMap<u64, Arc<ConnectionState>>,
    max: usize,
    group: impl Fn(&ConnectionState) -> bool,
) -> bool {
    let served = || open.values().filter(|seen| !seen.is_surplus() && group(seen));
    let leaving = served().filter(|seen| seen.activity() == Activity::Leaving);
    // looking at all of them takes a while
    if open.len() < max || leaving.count() + max > served().count() {
        return true;
    }
    // one that is found idle may just have got a request
    for _ in 0..3 {
        let idle = served().filter(|seen| seen.activity() == Activity::Idle);
        match idle.min_by_key(|seen| seen.since()) {
            Some(longest) if longest.tell() => return true,
            Some(_) => {}
            None => break,
        }
    }
    let all = open.values().filter(|seen| group(seen));
    let slow = all.filter(|seen| seen.has_slow_head()).min_by_key(|seen| seen.since());
    if let Some(slowest) = slow {
        // makes room for the next one
        slowest.tell_in_head();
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
        second.seen.begin();
        assert!(!from("2001:db8::3").unwrap().seen.is_surplus());
        assert_eq!(first.seen.activity(), Activity::Leaving, "its own idle one makes room");
        first.seen.stay();
        first.seen.begin();
        let surplus: Vec<_> = std::iter::repeat_with(|| from("2001:db8::4")).take(20).collect();
        assert!(surplus.iter().flatten().all(|seat| seat.seen.is_surplus()));
        assert_eq!(surplus.iter().flatten().count(), SURPLUS_PER_ADDRESS_MAX);
        for other in ["2001:db8:0:1::1", "192.0.2.1", "127.0.0.1"] {
            assert!(!from(other).unwrap().seen.is_surplus(), "{other}");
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
        seats[0].seen.begin();
        tokio::time::advance(std::time::Duration::from_secs(1)).await;
        let fourth = enter(&crowd);
        assert!(!fourth.seen.is_surplus());
        let activities: Vec<_> = seats.iter().map(|seat| seat.seen.activity()).collect();
        assert_eq!(activities, [Activity::Handling, Activity::Leaving, Activity::Idle]);
        drop(seats.remove(1));
        let fifth = enter(&crowd);
        assert!(!fifth.seen.is_surplus());
        assert_eq!(seats[1].seen.activity(), Activity::Leaving);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_surplus_while_all_are_busy() {
        let crowd = crowd(2);
        let seats = [enter(&crowd), enter(&crowd)];
        for seat in &seats {
            seat.seen.begin();
        }
        assert!(enter(&crowd).seen.is_surplus());
        // one that has got its answer and has not ended yet leaves no room
        let answered = enter(&crowd);
        assert_eq!(answered.seen.activity(), Activity::Idle);
        assert!(enter(&crowd).seen.is_surplus());
        assert_eq!(answered.seen.activity(), Activity::Idle);
        drop((seats, answered));
        assert!(!enter(&crowd).seen.is_surplus());
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_that_is_slow_ends_and_a_fresh_one_does_not() {
        let crowd = crowd(1);
        let seat = enter(&crowd);
        seat.seen.has_read();
        assert!(enter(&crowd).seen.is_surplus());
        assert!(futures_util::poll!(std::pin::pin!(seat.seen.told())).is_pending());
        tokio::time::advance(std::time::Duration::from_secs(2)).await;
        assert!(enter(&crowd).seen.is_surplus());
        seat.seen.told().await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_came_first_keeps_its_connection() {
        let crowd = crowd(1);
        let seat = enter(&crowd);
        let other = enter(&crowd);
        assert_eq!(seat.seen.activity(), Activity::Leaving);
        seat.seen.stay();
        assert_eq!(seat.seen.activity(), Activity::Idle);
        assert!(seat.seen.tell());
        seat.seen.has_read();
        assert_eq!(seat.seen.activity(), Activity::Head);
        drop(other);
    }
}
