//! Resolves the seeds, schedules discovery pings to them, and tracks which ones respond.
//!
//! Seeds given as IP addresses bypass the resolver. A slow DNS lookup cannot delay them, and the
//! simulator stays deterministic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture, join_all};
use tokio::time::{sleep, timeout};

use kvs_core::model::member::SeedAnswer;
use kvs_core::model::{Member, NodeId};
use kvs_runtime::clock::Clock;

/// For this many probe periods after the start, every seed is tried in every period. Later they
/// are tried round-robin.
const STARTING_PERIODS: u32 = 10;
/// The number of probe periods between attempts while this node has no connection, and while it has
/// one. Attempts never stop, because a seed may be the only bridge to another part of the cluster.
const PERIODS_BETWEEN: (u32, u32) = (2, 30);
/// The maximum number of addresses used per host name.
const ADDRESSES_MAX: usize = 8;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// A seed is reported as unresponsive after this many consecutive unanswered attempts.
const ATTEMPTS_MAX: u32 = 3;

pub(super) struct Seeds {
    all: Vec<Seed>,
    own: SocketAddr,
    /// Seed addresses at which this node has answered its own ping.
    aliases: BTreeSet<SocketAddr>,
    /// The member that last answered at each address.
    members: BTreeMap<SocketAddr, NodeId>,
    /// Picks the next address to try.
    round_robin: usize,
    period: Duration,
    clock: Clock,
    /// Fires at the end of the probe period. It is stored here, like `lookup`, because every
    /// incoming datagram cancels [`Seeds::next_pings`].
    tick: BoxFuture<'static, ()>,
    ticks: u32,
    lookup: Option<BoxFuture<'static, Vec<(usize, LookedUp)>>>,
}

type LookedUp = Result<Vec<SocketAddr>, String>;

#[derive(Default)]
struct Seed {
    text: String,
    is_name: bool,
    /// Whether the latest lookup included this node's own address.
    names_own: bool,
    /// The literal address, or the result of the latest lookup.
    addresses: Vec<SocketAddr>,
    /// Why the latest lookup failed or the seed's latest datagram was dropped.
    problem: Option<String>,
    /// After a dropped datagram, the number of unanswered attempts left until the seed is presumed
    /// gone.
    locked_for: u32,
    has_answered: bool,
    /// Attempts since the last response.
    attempts: u32,
}

impl Seed {
    /// A name like `localhost` resolves to both an IPv4 and an IPv6 address for the same node.
    fn addresses_in_family_of(&self, own: SocketAddr) -> Vec<SocketAddr> {
        self.addresses.iter().copied().filter(|it| it.is_ipv4() == own.is_ipv4()).collect()
    }

    fn on_answer(&mut self) {
        self.problem = None;
        self.locked_for = 0;
        self.has_answered = true;
        self.attempts = 0;
    }

    fn error(&self) -> Option<String> {
        if self.has_answered && self.attempts < ATTEMPTS_MAX {
            return None;
        }
        Some(self.problem.clone().unwrap_or_else(|| "no answer".to_owned()))
    }
}

impl Seeds {
    /// Takes seeds in `host:port` form and skips this node's `own` address.
    pub(super) fn new(seeds: Vec<String>, own: SocketAddr, period: Duration, clock: Clock) -> Self {
        let seed = |text: String| {
            let address = text.parse::<SocketAddr>().ok();
            let addresses = address.into_iter().collect();
            Seed { text, is_name: address.is_none(), addresses, ..Seed::default() }
        };
        let seeds = seeds.into_iter().map(seed).filter(|seed| !seed.addresses.contains(&own));
        Self {
            all: seeds.collect(),
            own,
            aliases: BTreeSet::new(),
            members: BTreeMap::new(),
            round_robin: 0,
            period,
            clock,
            tick: Box::pin(sleep(Duration::ZERO)),
            ticks: 0,
            lookup: None,
        }
    }

    /// Waits until pings are due and returns their addresses. They are more frequent if `eager`,
    /// and skip the members that this node `is_connected` to. Cancel-safe.
    pub(super) async fn next_pings(
        &mut self,
        eager: bool,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Vec<SocketAddr> {
        loop {
            let due = tokio::select! { biased;
                Some(found) = OptionFuture::from(self.lookup.as_mut()) => {
                    self.lookup = None;
                    self.apply_lookups(found)
                }
                () = &mut self.tick => {
                    self.tick = Box::pin(self.clock.tick(self.period));
                    self.begin_period(eager, &is_connected)
                }
            };
            if !due.is_empty() {
                self.count_attempts(&due);
                return due;
            }
        }
    }

    /// Starts the DNS lookups if they are due, and returns the addresses to ping.
    fn begin_period(
        &mut self,
        eager: bool,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Vec<SocketAddr> {
        let members = self.members.iter().filter(|(_, id)| is_connected(**id));
        let connected: Vec<_> = members.map(|(address, _)| *address).collect();
        // These get no pings, so the connection has to count as their answer.
        for seed in &mut self.all {
            let addresses = seed.addresses_in_family_of(self.own);
            if !addresses.is_empty() && addresses.iter().all(|it| connected.contains(it)) {
                seed.on_answer();
            }
        }
        let ticks = self.ticks;
        self.ticks = ticks.wrapping_add(1);
        let is_starting = eager && ticks < STARTING_PERIODS;
        let (often, rarely) = PERIODS_BETWEEN;
        if !is_starting && !ticks.is_multiple_of(if eager { often } else { rarely }) {
            return Vec::new();
        }
        let has_failed = self.all.iter().any(|seed| seed.addresses.is_empty() && !seed.names_own);
        // A lookup costs more than a ping, so one that has succeeded is rarely repeated.
        if is_starting || has_failed || ticks.is_multiple_of(rarely) {
            self.look_up_names();
        }
        let mut addresses: Vec<_> = self.all.iter().flat_map(|it| it.addresses.clone()).collect();
        self.members.retain(|address, _| addresses.contains(address));
        addresses.retain(|address| !connected.contains(address));
        if is_starting || addresses.is_empty() {
            return addresses;
        }
        self.round_robin = self.round_robin.wrapping_add(1);
        vec![addresses.swap_remove(self.round_robin % addresses.len())]
    }

    fn look_up_names(&mut self) {
        let names = self.all.iter().enumerate().filter(|(_, seed)| seed.is_name);
        let lookups: Vec<_> = names.map(|(at, seed)| look_up(at, seed.text.clone())).collect();
        if self.lookup.is_none() && !lookups.is_empty() {
            self.lookup = Some(Box::pin(join_all(lookups)));
        }
    }

    fn count_attempts(&mut self, at: &[SocketAddr]) {
        for seed in
            self.all.iter_mut().filter(|seed| seed.addresses.iter().any(|it| at.contains(it)))
        {
            seed.attempts = seed.attempts.saturating_add(1);
            if seed.locked_for == 1 {
                seed.problem = None;
            }
            seed.locked_for = seed.locked_for.saturating_sub(1);
        }
    }

    /// Stores the results of the lookups, and returns the addresses that are new.
    fn apply_lookups(&mut self, found: Vec<(usize, LookedUp)>) -> Vec<SocketAddr> {
        let is_own = |address: &SocketAddr| *address == self.own || self.aliases.contains(address);
        let mut new = Vec::new();
        for (at, looked_up) in found {
            let Some(seed) = self.all.get_mut(at) else { continue };
            match looked_up {
                Ok(mut addresses) => {
                    seed.names_own = addresses.iter().any(is_own);
                    addresses.retain(|address| !is_own(address));
                    addresses.truncate(ADDRESSES_MAX);
                    new.extend(addresses.iter().filter(|it| !seed.addresses.contains(it)));
                    seed.addresses = addresses;
                    if seed.locked_for == 0 {
                        seed.problem = None;
                    }
                }
                Err(problem) => seed.problem = Some(problem),
            }
        }
        new
    }

    /// Records that `member`, which may be this node, has answered a ping to `address`.
    pub(super) fn on_answer_from(&mut self, address: SocketAddr, member: &Member, is_own: bool) {
        for seed in self.all.iter_mut().filter(|seed| seed.addresses.contains(&address)) {
            if is_own {
                seed.names_own = true;
                seed.addresses.retain(|other| *other != address);
                self.aliases.insert(address);
                continue;
            }
            // A ping that was replayed to another member must not make that one pass for the seed.
            if member.gossip == address {
                self.members.insert(address, member.id);
            }
            seed.on_answer();
        }
    }

    /// Records that a datagram from `from` was dropped.
    pub(super) fn on_dropped_datagram(&mut self, from: SocketAddr, why: &str) {
        for seed in self.all.iter_mut().filter(|seed| seed.addresses.contains(&from)) {
            seed.problem = Some(format!("its datagram was dropped: {why}"));
            seed.locked_for = ATTEMPTS_MAX;
        }
    }

    /// Returns the status of every seed other than this node.
    pub(super) fn statuses(&self) -> Vec<SeedAnswer> {
        let mut answers = Vec::new();
        for seed in &self.all {
            let addresses = seed.addresses_in_family_of(self.own);
            if !seed.names_own || !addresses.is_empty() {
                answers.push(SeedAnswer {
                    seed: seed.text.clone(),
                    addresses,
                    error: seed.error(),
                    is_locked: seed.locked_for > 0,
                });
            }
        }
        answers
    }
}

/// Resolves `name`, passing the seed's index through.
async fn look_up(at: usize, name: String) -> (usize, LookedUp) {
    let looked_up = match timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host(&name)).await {
        Ok(Ok(found)) => Ok(found.collect()),
        Ok(Err(error)) => Err(format!("its name cannot be resolved: {error}")),
        Err(_) => Err(format!("its name did not resolve within {LOOKUP_TIMEOUT:?}")),
    };
    (at, looked_up)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::tests::member;

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    fn seeds() -> Seeds {
        let list = ["10.0.0.1:1", "10.0.0.1:2", "10.0.0.1:3"].map(str::to_owned).to_vec();
        Seeds::new(list, address(1), Duration::from_secs(1), Clock::system())
    }

    #[tokio::test(start_paused = true)]
    async fn a_seed_is_unresponsive_after_three_unanswered_pings() {
        let mut seeds = seeds();
        let errors = |seeds: &Seeds| -> Vec<_> {
            seeds.statuses().into_iter().map(|answer| answer.error).collect()
        };
        assert_eq!(
            seeds.next_pings(true, |_| false).await,
            [address(2), address(3)],
            "not this node"
        );
        seeds.on_answer_from(address(2), &member(2, address(2)), false);
        seeds.on_dropped_datagram(address(3), "another key");
        let dropped = Some("its datagram was dropped: another key".to_owned());
        assert_eq!(errors(&seeds), [None, dropped]);
        assert!(seeds.statuses()[1].is_locked);
        for _ in 0..ATTEMPTS_MAX {
            seeds.next_pings(true, |_| false).await;
        }
        assert_eq!(errors(&seeds)[0].as_deref(), Some("no answer"));
        assert!(!seeds.statuses()[1].is_locked, "it may be gone");
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_counts_as_an_answer() {
        let mut seeds = seeds();
        seeds.all[0].addresses.push("[::1]:2".parse().unwrap());
        // The second seed also names another node, which is down and may have data.
        seeds.all[1].addresses.push(address(4));
        seeds.on_answer_from(address(2), &member(2, address(2)), false);
        seeds.on_answer_from(address(3), &member(3, address(3)), false);
        for is_connected in [false, true] {
            for _ in 0..ATTEMPTS_MAX {
                seeds.next_pings(true, |_| is_connected).await;
            }
            let answering: Vec<_> = seeds.statuses().iter().map(|it| it.error.is_none()).collect();
            assert_eq!(answering, [is_connected, false]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn seeds_are_tried_round_robin_after_the_start_unless_they_are_connected_or_this_node() {
        let mut seeds = seeds();
        for _ in 0..STARTING_PERIODS {
            seeds.next_pings(true, |_| false).await;
        }
        assert_eq!(seeds.next_pings(true, |_| false).await, [address(3)]);
        assert_eq!(seeds.next_pings(true, |_| false).await, [address(2)]);
        seeds.on_answer_from(address(3), &member(3, address(3)), false);
        for _ in 0..2 {
            assert_eq!(seeds.next_pings(false, |_| true).await, [address(2)]);
        }
        seeds.on_answer_from(address(2), &member(1, address(2)), true);
        assert_eq!(seeds.statuses().len(), 1);
    }
}
