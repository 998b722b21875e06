//! Resolves the seeds, schedules announcements to them, and tracks which ones respond.
//!
//! Seeds given as IP addresses bypass the resolver. A slow DNS lookup cannot delay them, and the
//! simulator stays deterministic.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture, join_all};
use tokio::time::{sleep, timeout};

use crate::clock::Clock;
use crate::model::member::SeedAnswer;

/// The number of probe periods between attempts once another member is alive. Attempts never stop,
/// because a seed may be the only bridge to another part of the cluster.
const PERIODS_BETWEEN: u32 = 30;
/// The maximum number of addresses used per host name.
const ADDRESSES_MAX: usize = 8;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// A seed is reported as unresponsive after this many consecutive unanswered attempts.
const ATTEMPTS_MAX: u32 = 3;

pub(super) struct Seeds {
    all: Vec<Seed>,
    own: SocketAddr,
    period: Duration,
    clock: Clock,
    /// Fires at the end of the probe period. It is stored here, like `lookup`, because every
    /// incoming datagram cancels [`Seeds::next`].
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
        let tick = Box::pin(sleep(Duration::ZERO));
        Self { all: seeds.collect(), own, period, clock, tick, ticks: 0, lookup: None }
    }

    /// Waits until an announcement is due and returns the addresses to send it to. Cancel-safe.
    ///
    /// The first one is due immediately. After that, one is due every probe period if `eager`, and
    /// every 30th otherwise. Resolved host names are returned by a later call.
    pub(super) async fn next(&mut self, eager: bool) -> Vec<SocketAddr> {
        loop {
            tokio::select! { biased;
                Some(found) = OptionFuture::from(self.lookup.as_mut()) => {
                    self.lookup = None;
                    return self.take(found);
                }
                () = &mut self.tick => {
                    self.tick = Box::pin(self.clock.tick(self.period));
                    let due = eager || self.ticks.is_multiple_of(PERIODS_BETWEEN);
                    self.ticks = self.ticks.wrapping_add(1);
                    if due {
                        return self.begin();
                    }
                }
            }
        }
    }

    /// Starts the DNS lookups and returns the addresses that don't need one.
    fn begin(&mut self) -> Vec<SocketAddr> {
        for seed in &mut self.all {
            seed.attempts = seed.attempts.saturating_add(1);
            if seed.locked_for == 1 {
                seed.problem = None;
            }
            seed.locked_for = seed.locked_for.saturating_sub(1);
        }
        let names = self.all.iter().enumerate().filter(|(_, seed)| seed.is_name);
        let names: Vec<_> = names.map(|(at, seed)| (at, seed.text.clone())).collect();
        if self.lookup.is_none() && !names.is_empty() {
            let all = names.into_iter().map(|(at, name)| look_up(at, name));
            self.lookup = Some(Box::pin(join_all(all)));
        }
        let known = self.all.iter().filter(|seed| !seed.is_name);
        known.flat_map(|seed| seed.addresses.clone()).collect()
    }

    fn take(&mut self, found: Vec<(usize, LookedUp)>) -> Vec<SocketAddr> {
        let mut all = Vec::new();
        for (at, looked_up) in found {
            let Some(seed) = self.all.get_mut(at) else { continue };
            match looked_up {
                Ok(addresses) => {
                    seed.names_own = addresses.contains(&self.own);
                    let others = addresses.into_iter().filter(|address| *address != self.own);
                    seed.addresses = others.take(ADDRESSES_MAX).collect();
                    seed.problem = None;
                    all.extend(&seed.addresses);
                }
                Err(problem) => seed.problem = Some(problem),
            }
        }
        all
    }

    /// Records a datagram from `from`. `problem` is set if it was dropped.
    pub(super) fn heard(&mut self, from: SocketAddr, problem: Option<&str>) {
        for seed in self.all.iter_mut().filter(|seed| seed.addresses.contains(&from)) {
            seed.problem = problem.map(|why| format!("its datagram was dropped: {why}"));
            seed.locked_for = problem.map_or(0, |_| ATTEMPTS_MAX);
            if problem.is_none() {
                (seed.has_answered, seed.attempts) = (true, 0);
            }
        }
    }

    /// Returns the status of every seed other than this node.
    pub(super) fn answers(&self) -> Vec<SeedAnswer> {
        let answer = |seed: &Seed| {
            let mut addresses = seed.addresses.clone();
            // A name like `localhost` resolves to both an IPv4 and an IPv6 address for the same
            // node.
            addresses.retain(|address| address.is_ipv4() == self.own.is_ipv4());
            let is_other = !seed.names_own || !addresses.is_empty();
            let (error, is_locked) = (seed.error(), seed.locked_for > 0);
            is_other.then(|| SeedAnswer { seed: seed.text.clone(), addresses, error, is_locked })
        };
        self.all.iter().filter_map(answer).collect()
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

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    #[tokio::test]
    async fn a_seed_answers_until_it_leaves_three_attempts_without_one() {
        let list = ["10.0.0.1:1", "10.0.0.1:2", "10.0.0.1:3"].map(str::to_owned).to_vec();
        let mut seeds = Seeds::new(list, address(1), Duration::from_secs(1), Clock::system());
        let errors = |seeds: &Seeds| -> Vec<_> {
            seeds.answers().into_iter().map(|answer| answer.error).collect()
        };
        assert_eq!(seeds.begin(), [address(2), address(3)], "not the node itself");
        seeds.heard(address(2), None);
        seeds.heard(address(3), Some("another key"));
        let dropped = Some("its datagram was dropped: another key".to_owned());
        assert_eq!(errors(&seeds), [None, dropped]);
        assert!(seeds.answers()[1].is_locked);
        for _ in 0..ATTEMPTS_MAX {
            seeds.begin();
        }
        assert_eq!(errors(&seeds)[0].as_deref(), Some("no answer"));
        assert!(!seeds.answers()[1].is_locked, "it may be gone");
    }
}
