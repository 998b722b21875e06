//! How much each client may ask in a second, and how many wrong tokens it may show.
//!
//! A client is its token, by `jti`: `sub` is free text, which many tokens share. Without one it is
//! its address. Promises that limits by address touch neither loopback nor a trusted proxy, behind
//! which many clients may be.

use std::net::IpAddr;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use tokio::time::Instant;

use super::token::Token;
use crate::clock::Clock;
use crate::config::LimitsConfig;
use crate::http::answer::error::Error;
use crate::http::answer::rate_limit::RateLimit;

/// How many wrong tokens one address may show in a second before new ones wait.
const WRONG_TOKENS_MAX: usize = 10;
/// Beyond that, one new token of so many is checked all the same, by chance. So the checks cost
/// less than the requests that bring them, and an honest client at the same address gets through
/// after some tries. A token that was right before always passes.
const CHECKED_ONE_OF: u8 = 8;

/// The limits of all clients.
pub(crate) struct ClientRates {
    /// Keeps clients from choosing their places in the tables.
    secret: [u8; 32],
    requests: Option<Meter>,
    bytes: Option<Meter>,
    wrong_tokens: Meter,
    clock: Clock,
}

impl ClientRates {
    pub(super) fn new(limits: &LimitsConfig, clock: &Clock) -> Self {
        let meter = |most: usize| (most > 0).then(|| Meter::new(most, clock));
        Self {
            secret: clock.random(),
            requests: meter(limits.requests_per_second),
            bytes: meter(limits.bytes_per_second),
            wrong_tokens: Meter::new(WRONG_TOKENS_MAX, clock),
            clock: clock.clone(),
        }
    }

    /// Counts a request with this token, or else from this address. Returns what counts its body,
    /// where that is limited.
    ///
    /// # Errors
    /// `rate_limited`.
    pub(super) fn count(
        &self,
        token: Option<&Token>,
        address: Option<IpAddr>,
    ) -> Result<Option<u64>, Error> {
        if self.requests.is_none() && self.bytes.is_none() {
            return Ok(None);
        }
        let client = match (token, address) {
            (Some(token), _) => self.client(&format!("token {}", token.claims.jti)),
            (None, Some(address)) => self.client(&address.to_string()),
            (None, None) => return Ok(None),
        };
        let refuse = |limit| move |wait| Error::RateLimited(limit, wait);
        if let Some(bytes) = &self.bytes {
            bytes.take(client, 0).map_err(refuse(RateLimit::Bytes))?;
        }
        if let Some(requests) = &self.requests {
            requests.take(client, 1).map_err(refuse(RateLimit::Requests))?;
        }
        Ok(Some(client))
    }

    /// Charges body bytes to a client id returned by [`Self::count`].
    pub(crate) fn charge_bytes(&self, client: u64, bytes: usize) {
        if let Some(meter) = &self.bytes {
            meter.charge(client, bytes);
        }
    }

    /// Asks whether a new token from this address may be checked, which takes time.
    ///
    /// # Errors
    /// `rate_limited`.
    pub(super) fn check_new_token(&self, address: Option<IpAddr>) -> Result<(), Error> {
        let Some(address) = address else { return Ok(()) };
        let refused = self.wrong_tokens.take(self.client(&address.to_string()), 0);
        let [chance] = self.clock.random();
        match refused {
            Err(wait) if !chance.is_multiple_of(CHECKED_ONE_OF) => {
                Err(Error::RateLimited(RateLimit::WrongTokens, wait))
            }
            _ => Ok(()),
        }
    }

    /// A token from this address was wrong.
    pub(super) fn note_wrong_token(&self, address: Option<IpAddr>) {
        if let Some(address) = address {
            // beyond the limit nothing adds up: a flood is forgotten a second after its end
            let _ = self.wrong_tokens.take(self.client(&address.to_string()), 1);
        }
    }

    /// The number of a client in the tables.
    fn client(&self, name: &str) -> u64 {
        let hash = blake3::keyed_hash(&self.secret, name.as_bytes());
        hash.as_bytes().iter().take(8).fold(0, |number, byte| (number << 8) | u64::from(*byte))
    }
}

/// How many clients can be short of a whole second at once.
const SLOTS: usize = 1 << 14;
/// How many slots are looked at for one client.
const SLOTS_PER_BUCKET: usize = 16;
const SECOND: u64 = 1_000_000_000;

/// A limit a second for each client.
struct Meter {
    per_second: u64,
    clock: Clock,
    began: Instant,
    slots: Box<[Slot]>,
}

#[derive(Default)]
struct Slot {
    client: AtomicU64,
    /// When its client has its whole second again, in nanoseconds.
    refilled_at: AtomicU64,
}

impl Meter {
    fn new(per_second: usize, clock: &Clock) -> Self {
        assert!(per_second > 0, "a limit of nothing serves nobody");
        let slots = std::iter::repeat_with(Slot::default).take(SLOTS).collect();
        let (clock, began) = (clock.clone(), clock.instant());
        Self { per_second: per_second as u64, clock, began, slots }
    }

    /// Takes `units` from `client`, as long as it has one left. It may go into debt with the rest.
    ///
    /// # Errors
    /// How long it must wait for the next one.
    fn take(&self, client: u64, units: usize) -> Result<(), Duration> {
        let (now, one, cost) = (self.now(), self.cost(1), self.cost(units));
        let Some(slot) = self.slot(client, now) else { return Ok(()) };
        let taken = slot.refilled_at.fetch_update(SeqCst, SeqCst, |refilled_at| {
            let refilled_at = refilled_at.max(now);
            (refilled_at.saturating_add(one) <= now + SECOND)
                .then(|| refilled_at.saturating_add(cost))
        });
        let wait = |refilled_at: u64| refilled_at.saturating_add(one) - (now + SECOND);
        taken.map(drop).map_err(|refilled_at| Duration::from_nanos(wait(refilled_at)))
    }

    /// Takes `units` from `client`, whether it has them or not.
    fn charge(&self, client: u64, units: usize) {
        let (now, cost) = (self.now(), self.cost(units));
        if let Some(slot) = self.slot(client, now) {
            // it always has a new value
            let _ = slot.refilled_at.fetch_update(SeqCst, SeqCst, |refilled_at| {
                Some(refilled_at.max(now).saturating_add(cost))
            });
        }
    }

    fn now(&self) -> u64 {
        let passed = self.clock.instant() - self.began;
        u64::try_from(passed.as_nanos()).unwrap_or(u64::MAX / 2)
    }

    /// The share of a second that so many units are.
    fn cost(&self, units: usize) -> u64 {
        (units as u64).saturating_mul(SECOND) / self.per_second
    }

    /// The slot of `client`, or a free one, which it gets.
    fn slot(&self, client: u64, now: u64) -> Option<&Slot> {
        let bucket = usize::try_from(client % (SLOTS / SLOTS_PER_BUCKET) as u64).ok()?;
        let bucket = self.slots.chunks_exact(SLOTS_PER_BUCKET).nth(bucket)?;
        let is_owned = |slot: &&Slot| slot.client.load(SeqCst) == client;
        let claim = |slot: &&Slot| {
            let other = slot.client.load(SeqCst);
            let is_free = slot.refilled_at.load(SeqCst) <= now;
            let swap = || slot.client.compare_exchange(other, client, SeqCst, SeqCst).is_ok();
            // another request of the client may just have got it
            (is_free && swap()) || is_owned(slot)
        };
        bucket.iter().find(is_owned).or_else(|| bucket.iter().find(claim))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::clock::Fixed;

    fn meter(per_second: usize) -> (Meter, Arc<Fixed>) {
        let source = Fixed::still(0, 1);
        (Meter::new(per_second, &Clock::from_source(source.clone())), source)
    }

    #[test]
    fn a_client_gets_what_the_limit_says_and_no_more() {
        for per_second in [1, 3, 10, 700] {
            let (meter, time) = meter(per_second);
            let count = |tries: usize| (0..tries).filter(|_| meter.take(7, 1).is_ok()).count();
            assert_eq!(count(per_second + 50), per_second, "at once");
            let wait = meter.take(7, 1).unwrap_err();
            time.pass(wait.saturating_sub(Duration::from_micros(2)));
            assert_eq!(count(1), 0, "before the time that was told");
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
    fn a_debt_is_paid_before_the_client_goes_on() {
        let (meter, time) = meter(1000);
        assert!(meter.take(7, 0).is_ok());
        meter.charge(7, 5000);
        let wait = meter.take(7, 0).unwrap_err();
        assert_eq!(wait, Duration::from_millis(4001));
        assert!(meter.take(8, 0).is_ok(), "another client");
        time.pass(wait);
        assert!(meter.take(7, 0).is_ok());
        // beyond all time, and without a panic
        (0..20).for_each(|_| meter.charge(7, usize::MAX));
        assert!(meter.take(7, 0).is_err());
    }

    #[test]
    fn requests_at_once_share_one_limit() {
        let (meter, _time) = meter(1000);
        let passed: usize = std::thread::scope(|scope| {
            let one = || (0..1000).filter(|_| meter.take(7, 1).is_ok()).count();
            let all: Vec<_> = (0..4).map(|_| scope.spawn(one)).collect();
            all.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        assert_eq!(passed, 1000);
    }

    #[test]
    fn a_flood_of_clients_shuts_nobody_out_and_leaves_no_trace() {
        let (meter, time) = meter(1);
        let flood = || (1..10 * SLOTS as u64).filter(|client| meter.take(*client, 1).is_err());
        assert_eq!(flood().count(), 0, "each of them came once");
        assert!(flood().count() >= SLOTS / 2, "those that have a slot are limited");
        assert!(meter.take(u64::MAX, 1).is_ok(), "a client without a slot passes");
        time.pass(Duration::from_secs(2));
        assert!(meter.take(u64::MAX, 1).is_ok() && meter.take(u64::MAX, 1).is_err());
    }
}
