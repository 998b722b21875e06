//! Per-client rate limits for requests and invalid tokens.
//!
//! A client is identified by its token's `jti` (many tokens may share a `sub`), or by its address
//! if it has no token. Per-address limits do not apply to loopback or trusted proxies.

use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::time::Instant;

use super::token::Token;
use crate::ops::shared::error::{Error, Extra};
use kvs_client::api::code::Code;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::LimitsConfig;

/// Invalid tokens allowed per second and address before verification is throttled.
const WRONG_TOKENS_MAX: usize = 10;
/// While throttled, one in this many unknown tokens is still verified, at random. This keeps a
/// flood cheap while letting a legitimate client at the same address in after a few retries. Cached
/// tokens are never throttled.
const CHECKED_ONE_OF: u8 = 8;

const TOO_MANY_REQUESTS: &str =
    "this token or address exceeded limits.requests_per_second; see Retry-After";
const TOO_MANY_WRONG_TOKENS: &str = "too many invalid tokens from your address; try again later. \
                                     Tokens that this node has already verified still work";

fn rate_limited_error(detail: &'static str, wait: Duration) -> Error {
    Error::new(Code::RateLimited, detail).with(Extra::RetryIn(wait))
}

pub(super) struct ClientRates {
    /// Hash key that prevents clients from choosing their slots.
    secret: [u8; 32],
    requests: Option<RateLimiter>,
    wrong_tokens: RateLimiter,
    clock: Clock,
}

impl ClientRates {
    pub(super) fn new(limits: &LimitsConfig, clock: &Clock) -> Self {
        Self {
            secret: clock.random(),
            requests: match limits.requests_per_second {
                0 => None,
                most => Some(RateLimiter::new(most, clock)),
            },
            wrong_tokens: RateLimiter::new(WRONG_TOKENS_MAX, clock),
            clock: clock.clone(),
        }
    }

    /// Counts a request against its token or address, failing with `rate_limited` if it is over the
    /// limit.
    pub(super) fn count(
        &self,
        token: Option<&Token>,
        address: Option<IpAddr>,
    ) -> Result<(), Error> {
        let Some(requests) = &self.requests else { return Ok(()) };
        let client = match (token, address) {
            (Some(token), _) => self.client_hash(&format!("token {}", token.claims.jti)),
            (None, Some(address)) => self.client_hash(&address.to_string()),
            (None, None) => return Ok(()),
        };
        requests.try_acquire(client, 1).map_err(|wait| rate_limited_error(TOO_MANY_REQUESTS, wait))
    }

    /// Fails with `rate_limited` if signature checks for this address are being throttled.
    pub(super) fn check_new_token(&self, address: Option<IpAddr>) -> Result<(), Error> {
        let Some(address) = address else { return Ok(()) };
        let taken = self.wrong_tokens.try_acquire(self.client_hash(&address.to_string()), 0);
        let [chance] = self.clock.random();
        match taken {
            Err(wait) if !chance.is_multiple_of(CHECKED_ONE_OF) => {
                Err(rate_limited_error(TOO_MANY_WRONG_TOKENS, wait))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn record_wrong_token(&self, address: Option<IpAddr>) {
        if let Some(address) = address {
            // No debt accrues once over the limit, so a flood is forgotten after a second.
            let _ = self.wrong_tokens.try_acquire(self.client_hash(&address.to_string()), 1);
        }
    }

    fn client_hash(&self, name: &str) -> u64 {
        let hash = blake3::keyed_hash(&self.secret, name.as_bytes());
        hash.as_bytes().iter().take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte))
    }
}

/// The number of clients that can be tracked at once.
const SLOTS: usize = 1 << 14;
const SLOTS_PER_BUCKET: usize = 16;
const SECOND: u64 = 1_000_000_000;

/// A lock-free rate limiter based on the generic cell rate algorithm.
///
/// Each client may use one second's allowance in a burst. The table has a fixed size, and a slot
/// can be reused as soon as its allowance has refilled. Clients that find no free slot are not
/// limited, so a flood from many addresses cannot lock anyone out.
struct RateLimiter {
    per_second: u64,
    clock: Clock,
    began: Instant,
    slots: Box<[RateSlot]>,
}

#[derive(Default)]
struct RateSlot {
    client: AtomicU64,
    /// When the allowance will be full again, in nanoseconds since the meter was created.
    refilled_at: AtomicU64,
}

impl RateLimiter {
    fn new(per_second: usize, clock: &Clock) -> Self {
        assert!(per_second > 0, "the rate must be positive");
        let slots = std::iter::repeat_with(RateSlot::default).take(SLOTS).collect();
        Self { per_second: per_second as u64, clock: clock.clone(), began: clock.instant(), slots }
    }

    /// Deducts `units` if the client has at least one left. Otherwise
    /// returns how long the client must wait.
    fn try_acquire(&self, client: u64, units: usize) -> Result<(), Duration> {
        let now = self.now();
        let one = self.cost(1);
        let cost = self.cost(units);
        let Some(slot) = self.slot(client, now) else { return Ok(()) };
        let taken = slot.refilled_at.try_update(SeqCst, SeqCst, |refilled_at| {
            let refilled_at = refilled_at.max(now);
            (refilled_at.saturating_add(one) <= now + SECOND)
                .then(|| refilled_at.saturating_add(cost))
        });
        let wait = |refilled_at: u64| refilled_at.saturating_add(one) - (now + SECOND);
        taken.map(drop).map_err(|refilled_at| Duration::from_nanos(wait(refilled_at)))
    }

    fn now(&self) -> u64 {
        let passed = self.clock.instant() - self.began;
        u64::try_from(passed.as_nanos()).unwrap_or(u64::MAX / 2)
    }

    /// Returns the nanoseconds needed to refill `units`.
    fn cost(&self, units: usize) -> u64 {
        (units as u64).saturating_mul(SECOND) / self.per_second
    }

    /// Finds the client's slot or claims a free one.
    fn slot(&self, client: u64, now: u64) -> Option<&RateSlot> {
        let bucket = usize::try_from(client % (SLOTS / SLOTS_PER_BUCKET) as u64).ok()?;
        let bucket = self.slots.as_chunks::<SLOTS_PER_BUCKET>().0.get(bucket)?;
        let is_owned = |slot: &&RateSlot| slot.client.load(SeqCst) == client;
        let claim = |slot: &&RateSlot| {
            let other = slot.client.load(SeqCst);
            let is_free = slot.refilled_at.load(SeqCst) <= now;
            let swap = || slot.client.compare_exchange(other, client, SeqCst, SeqCst).is_ok();
            // A concurrent request from the same client may have just claimed it.
            (is_free && swap()) || is_owned(slot)
        };
        bucket.iter().find(is_owned).or_else(|| bucket.iter().find(claim))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use kvs_runtime::clock::Fixed;

    fn meter(per_second: usize) -> (RateLimiter, Arc<Fixed>) {
        let source = Fixed::still(0, 1);
        (RateLimiter::new(per_second, &Clock::from_source(source.clone())), source)
    }

    #[test]
    fn a_client_gets_what_the_limit_says_and_no_more() {
        for per_second in [1, 3, 10, 700] {
            let (meter, time) = meter(per_second);
            let count =
                |tries: usize| (0..tries).filter(|_| meter.try_acquire(7, 1).is_ok()).count();
            assert_eq!(count(per_second + 50), per_second, "at once");
            let wait = meter.try_acquire(7, 1).unwrap_err();
            time.pass(wait.saturating_sub(Duration::from_micros(2)));
            assert_eq!(count(1), 0, "before the wait is over");
            time.pass(Duration::from_micros(3));
            assert_eq!(count(2), 1, "after it");
            let in_a_milli = |_| {
                time.pass(Duration::from_millis(1));
                count(2)
            };
            let passed: usize = (0..10_000).map(in_a_milli).sum();
            assert!(passed.abs_diff(10 * per_second) <= 1, "{passed} in 10 s at {per_second}");
            time.pass(Duration::from_secs(3600));
            assert_eq!(count(per_second + 50), per_second, "a pause saves up one second");
        }
    }

    #[test]
    fn requests_at_once_share_one_limit() {
        let (meter, _time) = meter(1000);
        let passed: usize = std::thread::scope(|scope| {
            let one = || (0..1000).filter(|_| meter.try_acquire(7, 1).is_ok()).count();
            let all: Vec<_> = (0..4).map(|_| scope.spawn(one)).collect();
            all.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert_eq!(passed, 1000);
    }

    #[test]
    fn a_flood_of_clients_shuts_nobody_out_and_leaves_no_trace() {
        let (meter, time) = meter(1);
        let flood =
            || (1..10 * SLOTS as u64).filter(|client| meter.try_acquire(*client, 1).is_err());
        assert_eq!(flood().count(), 0, "first requests always pass");
        assert!(flood().count() >= SLOTS / 2, "those that have a slot are limited");
        assert!(meter.try_acquire(u64::MAX, 1).is_ok(), "a client without a slot passes");
        time.pass(Duration::from_secs(2));
        assert!(meter.try_acquire(u64::MAX, 1).is_ok() && meter.try_acquire(u64::MAX, 1).is_err());
    }
}
