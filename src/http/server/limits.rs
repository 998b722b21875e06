//! Memory budgets for request bodies, responses and waiting requests.
//!
//! To avoid deadlock, a request holds at most one permit per budget and acquires them in a fixed
//! order: body, parsing, response. Body permits can grow, which [`BodyBudget`] handles separately.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit as Permit, Semaphore, watch};
use tokio::time::timeout;

use crate::config::{LimitsConfig, TrustedProxies};
use crate::http::access::address::ClientAddress;
use crate::http::answer::error::Error;

/// The average time a client may take to send or read one byte (1,000 bytes per second).
pub(crate) const BYTE_TIME: Duration = Duration::from_millis(1);

/// Content of at least this size counts against a budget and is processed on a blocking thread.
pub(crate) const LARGE_BYTES_MIN: usize = 64 << 10;

/// Responses above each size may together use only so many sixteenths of their budget. This keeps
/// room for smaller ones, however many clients read slowly.
const ANSWER_CLASSES: [(usize, usize); 2] = [(12 << 20, 14), (512 << 10, 15)];
/// Bodies that declare at most this size can fall back on memory that larger ones cannot use.
const MEDIUM_BYTES_MAX: usize = 1 << 20;

/// The granularity of a budget.
const UNIT_BYTES: usize = 1024;

/// A pool of memory shared between requests.
pub(crate) struct Budget {
    units: Arc<Semaphore>,
    units_max: u32,
    wait: Duration,
}

/// Memory for responses that have not been sent yet.
pub(crate) struct AnswerBudget {
    /// Each budget applies to the responses above its size. The last one applies to all.
    classes: Vec<(usize, Budget)>,
    shares: Shares,
}

/// Memory reserved for one response. Released on drop.
#[derive(Debug)]
pub(crate) struct AnswerPermit {
    permits: Vec<Permit>,
    held: Option<Held>,
}

impl Budget {
    /// Rounds `bytes_max` down to whole KiB, with a minimum of one. Requests wait for up to `wait`.
    pub(crate) fn new(bytes_max: usize, wait: Duration) -> Self {
        let units_max = u32::try_from(bytes_max / UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        Self { units: Arc::new(Semaphore::new(units_max as usize)), units_max, wait }
    }

    fn units(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX).clamp(1, self.units_max)
    }

    /// Reserves `bytes`, capped at the size of the budget. Fails with `overloaded` on timeout.
    pub(crate) async fn permit(&self, bytes: usize) -> Result<Permit, Error> {
        if let Some(permit) = self.permit_now(bytes) {
            return Ok(permit);
        }
        let acquired = Arc::clone(&self.units).acquire_many_owned(self.units(bytes));
        match timeout(self.wait, acquired).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(Error::OutOfMemory),
        }
    }

    /// Reserves `bytes` if they are available immediately.
    fn permit_now(&self, bytes: usize) -> Option<Permit> {
        Arc::clone(&self.units).try_acquire_many_owned(self.units(bytes)).ok()
    }

    /// Reserves whatever is available, up to `bytes`.
    fn rest(&self, bytes: usize) -> Option<Permit> {
        let left = u32::try_from(self.units.available_permits()).unwrap_or(u32::MAX);
        let units = self.units(bytes).min(left);
        let taken = Arc::clone(&self.units).try_acquire_many_owned(units).ok()?;
        (units > 0).then_some(taken)
    }

    /// Releases everything beyond `bytes`.
    pub(crate) fn shrink(&self, permit: &mut Permit, bytes: usize) {
        let excess = permit.num_permits().saturating_sub(self.units(bytes) as usize);
        drop(permit.split(excess));
    }
}

impl AnswerBudget {
    pub(crate) fn new(bytes_max: usize, proxies: &TrustedProxies) -> Self {
        let shares = Shares::new(bytes_max, proxies);
        let class = |(size, sixteenths): (usize, usize)| {
            (size, Budget::new(bytes_max * sixteenths / 16, PERMIT_WAIT))
        };
        Self { classes: ANSWER_CLASSES.into_iter().chain([(0, 16)]).map(class).collect(), shares }
    }

    fn budgets(&self, bytes: usize) -> impl Iterator<Item = &Budget> {
        self.classes.iter().filter(move |(size, _)| bytes > *size).map(|(_, budget)| budget)
    }

    /// Returns whether a response of this size would get its memory without waiting for others.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.budgets(bytes).all(|budget| budget.permit_now(bytes).is_some())
    }

    /// Reserves memory for a response, failing with `overloaded` after [`PERMIT_WAIT`]. Small
    /// responses need no permit.
    pub(crate) async fn permit(
        &self,
        client: Option<ClientAddress>,
        bytes: usize,
    ) -> Result<Option<AnswerPermit>, Error> {
        if bytes < LARGE_BYTES_MIN {
            return Ok(None);
        }
        let held = self.shares.hold(client, bytes).await?;
        let mut permits = Vec::new();
        let reserve = async {
            for budget in self.budgets(bytes) {
                permits.push(budget.permit(bytes).await?);
            }
            Ok::<(), Error>(())
        };
        timeout(PERMIT_WAIT, reserve).await.map_err(|_| Error::OutOfMemory)??;
        Ok(Some(AnswerPermit { permits, held }))
    }

    /// Releases everything beyond `bytes`.
    pub(crate) fn shrink(&self, permit: &mut AnswerPermit, bytes: usize) {
        for ((_, budget), permit) in self.classes.iter().rev().zip(permit.permits.iter_mut().rev())
        {
            budget.shrink(permit, bytes);
        }
        if let Some(held) = &mut permit.held {
            held.shrink(bytes);
        }
    }
}

/// Memory for request bodies, reserved as their bytes arrive.
///
/// Small and medium bodies have their own pools so that large ones cannot starve them. Large bodies
/// could deadlock, each holding some memory while waiting for more. To prevent that, one waiting
/// body at a time gets a turn to use the reserve until it is done.
///
/// For the same reason, a large body counts against its address at its maximum size from the start.
pub(crate) struct BodyBudget {
    small: Budget,
    medium: Budget,
    large: Budget,
    reserve: Budget,
    turn: Arc<Semaphore>,
    shares: Shares,
}

/// Memory reserved for one request body. Released on drop.
#[derive(Debug, Default)]
pub(crate) struct BodyPermit {
    small: Option<Permit>,
    /// Covers the whole body.
    medium: Option<Permit>,
    large: Option<Permit>,
    turn: Option<Permit>,
    reserve: Option<Permit>,
    held: Option<Held>,
    pub(crate) client: Option<ClientAddress>,
    bytes_max: usize,
}

impl BodyPermit {
    /// Creates an empty permit that may grow to `bytes_max`.
    pub(crate) fn new(client: Option<ClientAddress>, bytes_max: usize) -> Self {
        Self { client, bytes_max, ..Self::default() }
    }
}

impl BodyBudget {
    /// `bytes_max` is the total budget, and `body_bytes_max` is the most that one body can need.
    pub(crate) fn new(bytes_max: usize, body_bytes_max: usize, proxies: &TrustedProxies) -> Self {
        let small = bytes_max / 8;
        let medium = bytes_max / 16;
        let rest = bytes_max - small - medium;
        let reserve = body_bytes_max.min(rest / 2);
        assert!(reserve < rest, "no memory is left for large bodies");
        Self {
            small: Budget::new(small, PERMIT_WAIT),
            medium: Budget::new(medium, PERMIT_WAIT),
            large: Budget::new(rest - reserve, PERMIT_WAIT),
            reserve: Budget::new(reserve, PERMIT_WAIT),
            turn: Arc::new(Semaphore::new(1)),
            shares: Shares::new(bytes_max, proxies),
        }
    }

    /// Reserves memory for a complete small body, if it is available immediately.
    pub(crate) fn small_now(&self, bytes: usize) -> Option<Permit> {
        self.small.permit_now(bytes)
    }

    /// Grows `permit` to cover `bytes`, failing with `overloaded` after [`PERMIT_WAIT`].
    pub(crate) async fn grow(&self, permit: &mut BodyPermit, bytes: usize) -> Result<(), Error> {
        if bytes <= LARGE_BYTES_MIN && permit.large.is_none() && permit.turn.is_none() {
            let more = missing(bytes, &[permit.small.as_ref()]);
            if more > 0 {
                add(&mut permit.small, self.small.permit(more).await?);
            }
            return Ok(());
        }
        if permit.held.is_none() {
            permit.held = self.shares.hold(permit.client, permit.bytes_max).await?;
        }
        let more = missing(bytes, &[permit.large.as_ref(), permit.reserve.as_ref()]);
        if more == 0 || permit.medium.is_some() {
            return Ok(());
        }
        if permit.turn.is_none() {
            if let Some(more) = self.large.permit_now(more) {
                add(&mut permit.large, more);
            } else {
                let is_medium = (bytes..=MEDIUM_BYTES_MAX).contains(&permit.bytes_max);
                tokio::select! {
                    biased;
                    Ok(all) = self.medium.permit(permit.bytes_max), if is_medium => {
                        permit.medium = Some(all);
                    }
                    more = self.large.permit(more) => add(&mut permit.large, more?),
                    // The semaphore is never closed.
                    Ok(turn) = Arc::clone(&self.turn).acquire_owned() => permit.turn = Some(turn),
                }
            }
        }
        if permit.turn.is_some()
            && let Some(more) = self.reserve.rest(more)
        {
            add(&mut permit.reserve, more);
        }
        permit.small = None;
        Ok(())
    }

    /// Releases everything beyond `bytes`.
    pub(crate) fn shrink(&self, permit: &mut BodyPermit, bytes: usize) {
        if let (Some(large), None) = (&mut permit.large, &permit.turn) {
            self.large.shrink(large, bytes);
        }
        if let Some(small) = &mut permit.small {
            self.small.shrink(small, bytes);
        }
        if let Some(held) = &mut permit.held {
            held.shrink(bytes);
        }
    }
}

/// Returns how much of `bytes` the permits do not cover.
fn missing(bytes: usize, permits: &[Option<&Permit>]) -> usize {
    let held: usize = permits.iter().flatten().map(|permit| permit.num_permits()).sum();
    bytes.saturating_sub(held * UNIT_BYTES)
}

fn add(permit: &mut Option<Permit>, more: Permit) {
    match permit {
        Some(permit) => permit.merge(more),
        None => *permit = Some(more),
    }
}

/// How long a request waits for memory before failing with `overloaded`.
pub(crate) const PERMIT_WAIT: Duration = Duration::from_secs(5);

/// An address must wait once it is using a quarter of the budget.
const ADDRESS_PART: usize = 4;

/// Limits each address's share of a budget, so that one client with many slow connections cannot
/// take all of it.
struct Shares {
    bytes_max: usize,
    proxies: TrustedProxies,
    open: Mutex<HashMap<IpAddr, Weak<Share>>>,
}

/// The memory in use by one address.
#[derive(Debug, Default)]
struct Share {
    /// Admits waiting requests one at a time, in arrival order.
    turn: tokio::sync::Mutex<()>,
    bytes: watch::Sender<usize>,
}

/// Bytes charged to an address. Released on drop.
#[derive(Debug)]
struct Held {
    share: Arc<Share>,
    bytes: usize,
}

impl Shares {
    fn new(budget_bytes: usize, proxies: &TrustedProxies) -> Self {
        let bytes_max = (budget_bytes / ADDRESS_PART).max(1);
        Self { bytes_max, proxies: proxies.clone(), open: Mutex::default() }
    }

    /// Waits until the address is below its share, then charges `bytes` to it. The charge may
    /// exceed the share, or a small budget could never serve a large value.
    ///
    /// Returns `None` for exempt clients. Fails with `overloaded` after [`PERMIT_WAIT`].
    async fn hold(
        &self,
        client: Option<ClientAddress>,
        bytes: usize,
    ) -> Result<Option<Held>, Error> {
        let Some(address) = client.and_then(|client| client.limited(&self.proxies)) else {
            return Ok(None);
        };
        let share = self.share(address);
        let counted = async {
            let _turn = share.turn.lock().await;
            // Cannot fail, because `share` owns the sender.
            let _ = share.bytes.subscribe().wait_for(|held| *held < self.bytes_max).await;
            share.bytes.send_modify(|held| *held += bytes);
        };
        timeout(PERMIT_WAIT, counted).await.map_err(|_| Error::OutOfMemory)?;
        Ok(Some(Held { share, bytes }))
    }

    fn share(&self, address: IpAddr) -> Arc<Share> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = open.get(&address).and_then(Weak::upgrade) {
            return share;
        }
        open.retain(|_, share| share.strong_count() > 0);
        let share = Arc::default();
        open.insert(address, Arc::downgrade(&share));
        share
    }
}

impl Held {
    fn shrink(&mut self, bytes: usize) {
        let excess = self.bytes.saturating_sub(bytes);
        self.bytes -= excess;
        self.share.bytes.send_modify(|held| *held -= excess);
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.shrink(0);
    }
}

/// Limits on waiting requests and watches.
///
/// No client may take all the places: an address gets a quarter of each limit, and a token, which
/// many hosts may share, gets half. Large requests together get three quarters, so that even exempt
/// clients cannot use up the memory with a few connections.
pub(crate) struct Waits {
    /// The number of connections, waiting requests and bytes, in this order.
    limits: [usize; 3],
    /// What is left of each share that is in use, by owner and index into `limits`.
    shares: Mutex<HashMap<(String, usize), Weak<Semaphore>>>,
}

impl Waits {
    pub(crate) fn new(limits: &LimitsConfig) -> Self {
        // Leave some connections for ordinary requests.
        let connections = limits.connections_max / 4 * 3;
        let limits = [connections, limits.waiting_max, limits.waiting_bytes_max];
        Self { limits, shares: Mutex::default() }
    }

    /// Reserves a place for a waiting request of `bytes`, or with `None`, for a watch. Fails with
    /// `overloaded`.
    pub(crate) fn place(
        &self,
        address: Option<IpAddr>,
        token_id: Option<&str>,
        bytes: Option<usize>,
    ) -> Result<Vec<Permit>, Error> {
        let needs = [Some(1), bytes.and(Some(1)), bytes];
        let is_large = bytes.is_some_and(|bytes| bytes >= LARGE_BYTES_MIN);
        let owners = [
            address.map(|address| (address.to_string(), 1, Error::WAITING_SHARE_USED)),
            token_id.map(|id| (format!("token {id}"), 2, Error::WAITING_SHARE_USED)),
            is_large.then(|| ("large".to_owned(), 3, Error::TOO_MANY_WAITERS)),
            Some(("all".to_owned(), 4, Error::TOO_MANY_WAITERS)),
        ];
        let mut permits = Vec::new();
        for (owner, quarters, refusal) in owners.into_iter().flatten() {
            for (index, (limit, need)) in self.limits.into_iter().zip(needs).enumerate() {
                let Some(need) = need else { continue };
                let size = (limit * quarters / 4).max(1);
                // A request larger than a share takes all of it.
                let need = u32::try_from(need.min(size)).unwrap_or(u32::MAX);
                let share = self.share((owner.clone(), index), size);
                let Ok(permit) = share.try_acquire_many_owned(need) else { return Err(refusal) };
                permits.push(permit);
            }
        }
        Ok(permits)
    }

    fn share(&self, name: (String, usize), size: usize) -> Arc<Semaphore> {
        let mut shares = self.shares.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(share) = shares.get(&name).and_then(Weak::upgrade) {
            return share;
        }
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| share.strong_count() > 0);
            // Make sure that the next sweep is far away.
            let in_use = shares.len();
            shares.reserve(in_use);
        }
        let share = Arc::new(Semaphore::new(size));
        shares.insert(name, Arc::downgrade(&share));
        share
    }
}

/// Increments a gauge and decrements it again on drop.
pub(crate) struct Counted(Gauge);

impl Counted {
    pub(crate) fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.dec();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_budget_is_shared_waited_for_and_returned() {
        let budget = Budget::new(10 * UNIT_BYTES, Duration::from_millis(1));
        let mut most = budget.permit(9 * UNIT_BYTES).await.unwrap();
        let refused = budget.permit(2 * UNIT_BYTES).await;
        assert!(matches!(refused, Err(Error::OutOfMemory)));
        let one = budget.permit(0).await.unwrap();
        budget.shrink(&mut most, UNIT_BYTES + 1);
        assert_eq!(most.num_permits(), 2);
        drop(one);
        drop(most);
        let all = budget.permit(100 * UNIT_BYTES).await.unwrap();
        assert_eq!(all.num_permits(), 10, "never more than the budget");
        drop(all);
        assert_eq!(budget.units.available_permits(), 10);
    }

    const MIB: usize = 1 << 20;

    fn bodies() -> Arc<BodyBudget> {
        Arc::new(BodyBudget::new(64 * MIB, 16 * MIB, &TrustedProxies::default()))
    }

    #[tokio::test(start_paused = true)]
    async fn large_bodies_that_grow_at_once_all_end() {
        let budget = bodies();
        let mut growing = tokio::task::JoinSet::new();
        for _ in 0..12 {
            let budget = Arc::clone(&budget);
            growing.spawn(async move {
                let mut permit = BodyPermit::default();
                for size in 1..=16 {
                    budget.grow(&mut permit, size * MIB).await.unwrap();
                    tokio::task::yield_now().await;
                }
            });
        }
        while let Some(grown) = growing.join_next().await {
            grown.unwrap();
        }
        for part in [&budget.small, &budget.medium, &budget.large, &budget.reserve] {
            assert_eq!(part.units.available_permits(), part.units_max as usize);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_bodies_do_not_starve_small_ones() {
        let budget = bodies();
        let mut held = Vec::new();
        for _ in 0..20 {
            let mut permit = BodyPermit::default();
            let grown = budget.grow(&mut permit, 4 * MIB).await;
            held.push((grown.is_ok(), permit));
        }
        assert!(held.iter().any(|(grown, _)| !grown), "the memory for large bodies is taken");
        for _ in 0..1000 {
            let mut small = BodyPermit::default();
            budget.grow(&mut small, 2000).await.unwrap();
            budget.grow(&mut small, LARGE_BYTES_MIN).await.unwrap();
            let mut medium = BodyPermit::new(None, MIB);
            budget.grow(&mut medium, 70_000).await.unwrap();
            budget.grow(&mut medium, MIB).await.unwrap();
        }
    }

    fn client(address: &str) -> ClientAddress {
        ClientAddress(address.parse().unwrap())
    }

    fn proxies() -> TrustedProxies {
        TrustedProxies::try_from(vec!["198.51.100.1".to_owned()]).unwrap()
    }

    /// Time is paused, so blocked requests time out immediately.
    #[tokio::test(start_paused = true)]
    async fn slow_readers_of_one_address_leave_memory_for_the_answers_of_others() {
        let budget = AnswerBudget::new(64 * MIB, &proxies());
        let mut unread = Vec::new();
        while let Ok(permit) = budget.permit(Some(client("192.0.2.1")), 5 * MIB).await {
            unread.push(permit.unwrap());
        }
        assert_eq!(unread.len(), 4, "a quarter of the budget, rounded up");
        for other in ["192.0.2.2", "127.0.0.1", "198.51.100.1"] {
            drop(budget.permit(Some(client(other)), 40 * MIB).await.unwrap());
        }
        budget.shrink(&mut unread[0], 1000);
        budget
            .permit(Some(client("192.0.2.1")), 5 * MIB)
            .await
            .expect("less than its share is unread");
        drop(unread);
        let all = [(); 7].map(|()| budget.permit(Some(client("127.0.0.1")), 8 * MIB));
        let all = futures_util::future::join_all(all).await;
        assert!(all.iter().all(Result::is_ok), "loopback has no limit of its own");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_readers_leave_memory_for_smaller_answers() {
        let budget = AnswerBudget::new(256 * MIB, &proxies());
        let mut unread = Vec::new();
        for (bytes, expected) in [(16 * MIB, 14), (MIB, 16), (128 << 10, 128)] {
            let before = unread.len();
            while let Ok(permit) = budget.permit(None, bytes).await {
                unread.push(permit);
            }
            assert_eq!(unread.len() - before, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_senders_of_one_address_leave_memory_for_the_bodies_of_others() {
        let budget = BodyBudget::new(64 * MIB, 16 * MIB, &proxies());
        let send = async |address: &str| {
            let mut permit = BodyPermit::new(Some(client(address)), 8 * MIB);
            budget.grow(&mut permit, MIB).await.map(|()| permit)
        };
        let mut unfinished = Vec::new();
        while let Ok(permit) = send("192.0.2.1").await {
            unfinished.push(permit);
        }
        assert_eq!(unfinished.len(), 2, "each counts at its maximum size");
        for permit in &mut unfinished {
            budget.grow(permit, 8 * MIB).await.expect("an admitted body can finish");
        }
        let mut small = BodyPermit::new(Some(client("192.0.2.1")), 1000);
        budget.grow(&mut small, 1000).await.expect("small bodies are not counted");
        let mut other = send("192.0.2.2").await.unwrap();
        budget.grow(&mut other, 8 * MIB).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_for_the_share_of_their_address_in_order_and_it_is_forgotten() {
        let shares = Shares::new(ADDRESS_PART, &proxies());
        let first = shares.hold(Some(client("2001:db8::1")), 9).await.unwrap();
        let (second, third) = (
            shares.hold(Some(client("2001:db8::2")), 9),
            shares.hold(Some(client("2001:db8::3")), 9),
        );
        let (mut second, mut third) = (std::pin::pin!(second), std::pin::pin!(third));
        assert!(futures_util::poll!(&mut second).is_pending());
        assert!(futures_util::poll!(&mut third).is_pending());
        drop(first);
        assert!(futures_util::poll!(&mut third).is_pending());
        drop(second.await.unwrap());
        drop(third.await.unwrap());
        drop(shares.hold(Some(client("192.0.2.1")), 9).await.unwrap());
        assert_eq!(shares.open.lock().unwrap().len(), 1);
    }

    #[test]
    fn each_limit_on_waiting_is_shared_out_and_unused_shares_are_forgotten() {
        let waits = Waits { limits: [80, 40, 16 * MIB], shares: Mutex::default() };
        let address = Some(client("192.0.2.1").0);
        for (bytes, expected) in
            [(None, [20, 40, 80]), (Some(1), [10, 20, 40]), (Some(MIB), [4, 8, 12])]
        {
            let places = [(address, None), (None, Some("a")), (None, None)].map(|(address, id)| {
                let mut held = Vec::new();
                while let Ok(place) = waits.place(address, id, bytes) {
                    held.push(place);
                }
                held.len()
            });
            assert_eq!(places, expected, "{bytes:?}");
        }
        for id in 0..1000 {
            waits.place(None, Some(&id.to_string()), None).unwrap();
        }
        assert!(waits.shares.lock().unwrap().len() < 100);
    }
}
