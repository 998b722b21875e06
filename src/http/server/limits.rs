//! Budgets of memory, which requests share, wait for, and give back; and the pace of bodies.
//!
//! A request holds at most one permit of each budget, and takes them in one order: body, parsing,
//! answer. So no two requests can wait for each other. The permit of a body grows with its bytes;
//! [`BodyBudget`] says why that cannot lock either.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit as Permit, Semaphore, watch};
use tokio::time::timeout;

use crate::config::{LimitsConfig, TrustedProxies};
use crate::http::access::address::ClientAddress;
use crate::http::answer::error::{Error, Unavailable};

/// The time that a client may take for a byte on average, of a body or of an answer: 1,000 bytes a
/// second.
pub(crate) const BYTE_TIME: Duration = Duration::from_millis(1);

/// From this size on, content counts against a budget and is worked on outside of the reactor.
pub(crate) const LARGE_BYTES_MIN: usize = 64 << 10;

/// The granularity of a budget.
const UNIT_BYTES: usize = 1024;

/// Memory that many requests share.
pub(crate) struct Budget {
    units: Arc<Semaphore>,
    units_max: u32,
    wait: Duration,
}

/// Memory for answers until they are sent.
pub(crate) struct AnswerBudget {
    all: Budget,
    shares: Shares,
}

/// The memory that one answer holds; dropping it returns it.
#[derive(Debug)]
pub(crate) struct AnswerPermit {
    permit: Permit,
    held: Option<Held>,
}

impl Budget {
    /// A budget of `bytes_max`, rounded down to KiB but at least one. Requests wait up to `wait`.
    pub(crate) fn new(bytes_max: usize, wait: Duration) -> Self {
        let units_max = u32::try_from(bytes_max / UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        Self { units: Arc::new(Semaphore::new(units_max as usize)), units_max, wait }
    }

    fn units(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX).clamp(1, self.units_max)
    }

    /// Waits for a permit of `bytes`; a request for more than the whole budget gets the whole.
    ///
    /// # Errors
    /// `overloaded` after the budget's wait.
    pub(crate) async fn permit(&self, bytes: usize) -> Result<Permit, Error> {
        if let Some(permit) = self.permit_now(bytes) {
            return Ok(permit);
        }
        let acquired = Arc::clone(&self.units).acquire_many_owned(self.units(bytes));
        match timeout(self.wait, acquired).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(Unavailable::Overloaded.into()),
        }
    }

    /// A permit of `bytes`, `None` if it would have to be waited for.
    fn permit_now(&self, bytes: usize) -> Option<Permit> {
        Arc::clone(&self.units).try_acquire_many_owned(self.units(bytes)).ok()
    }

    /// A permit of at most `bytes`, as far as there are some left; `None` if there are none.
    fn rest(&self, bytes: usize) -> Option<Permit> {
        let left = u32::try_from(self.units.available_permits()).unwrap_or(u32::MAX);
        let units = self.units(bytes).min(left);
        let taken = Arc::clone(&self.units).try_acquire_many_owned(units).ok()?;
        (units > 0).then_some(taken)
    }

    /// Returns all of `permit` that `bytes` do not need.
    pub(crate) fn shrink(&self, permit: &mut Permit, bytes: usize) {
        let excess = permit.num_permits().saturating_sub(self.units(bytes) as usize);
        drop(permit.split(excess));
    }
}

impl AnswerBudget {
    /// A budget of `bytes_max`, of which each address has a share.
    pub(crate) fn new(bytes_max: usize, proxies: &TrustedProxies) -> Self {
        let shares = Shares::new(bytes_max, proxies);
        Self { all: Budget::new(bytes_max, PERMIT_WAIT), shares }
    }

    /// Waits for the memory of an answer of `bytes` to `client`; small answers are not counted.
    ///
    /// # Errors
    /// `overloaded` when there is none for [`PERMIT_WAIT`].
    pub(crate) async fn permit(
        &self,
        client: Option<ClientAddress>,
        bytes: usize,
    ) -> Result<Option<AnswerPermit>, Error> {
        if bytes < LARGE_BYTES_MIN {
            return Ok(None);
        }
        let held = self.shares.hold(client, bytes).await?;
        Ok(Some(AnswerPermit { permit: self.all.permit(bytes).await?, held }))
    }

    /// Returns all of `permit` that `bytes` do not need.
    pub(crate) fn shrink(&self, permit: &mut AnswerPermit, bytes: usize) {
        self.all.shrink(&mut permit.permit, bytes);
        if let Some(held) = &mut permit.held {
            held.shrink(bytes);
        }
    }
}

/// Memory for the bodies of requests, taken as their bytes come: a client holds no more than it has
/// sent.
///
/// Small bodies have a part of their own, so that large ones cannot keep them out. Large bodies
/// that grow at once could each hold a part and wait for the rest for ever; so one of those that
/// wait gets a turn, and with it a part that is kept for it, until it is done.
///
/// In the share of its address, a large body counts from the start with all that it may become.
/// Bodies that had a part and waited for more there could lock in the same way.
pub(crate) struct BodyBudget {
    small: Budget,
    large: Budget,
    reserve: Budget,
    turn: Arc<Semaphore>,
    shares: Shares,
}

/// The memory that one body holds; dropping it returns it.
#[derive(Debug, Default)]
pub(crate) struct BodyPermit {
    small: Option<Permit>,
    large: Option<Permit>,
    turn: Option<Permit>,
    reserve: Option<Permit>,
    held: Option<Held>,
    /// Who sends it.
    pub(crate) client: Option<ClientAddress>,
    bytes_max: usize,
}

impl BodyPermit {
    /// For a body of `client` that may come to need `bytes_max`.
    pub(crate) fn new(client: Option<ClientAddress>, bytes_max: usize) -> Self {
        Self { client, bytes_max, ..Self::default() }
    }
}

impl BodyBudget {
    /// A budget of `bytes_max`, of which one body needs at most `body_bytes_max`, and each address
    /// has a share.
    pub(crate) fn new(bytes_max: usize, body_bytes_max: usize, proxies: &TrustedProxies) -> Self {
        let small = bytes_max / 8;
        let reserve = body_bytes_max.min((bytes_max - small) / 2);
        assert!(small + reserve < bytes_max, "no part is left for large bodies");
        Self {
            small: Budget::new(small, PERMIT_WAIT),
            large: Budget::new(bytes_max - small - reserve, PERMIT_WAIT),
            reserve: Budget::new(reserve, PERMIT_WAIT),
            turn: Arc::new(Semaphore::new(1)),
            shares: Shares::new(bytes_max, proxies),
        }
    }

    /// Waits until `permit` covers `bytes`.
    ///
    /// # Errors
    /// `overloaded` after the budget's wait.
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
        if more == 0 {
            return Ok(());
        }
        if permit.turn.is_none() {
            if let Some(more) = self.large.permit_now(more) {
                add(&mut permit.large, more);
            } else {
                tokio::select! {
                    biased;
                    more = self.large.permit(more) => add(&mut permit.large, more?),
                    // the semaphore is never closed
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

    /// Returns what `bytes` do not need.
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

/// How many bytes the permits lack to cover `bytes`.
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

/// How long a request waits for a permit before it is refused as `overloaded`.
pub(crate) const PERMIT_WAIT: Duration = Duration::from_secs(5);

/// An address waits once it holds this part of the budget.
const ADDRESS_PART: usize = 4;

/// The shares of all addresses in one budget.
struct Shares {
    bytes_max: usize,
    proxies: TrustedProxies,
    open: Mutex<HashMap<IpAddr, Weak<Share>>>,
}

/// What one address holds.
#[derive(Debug, Default)]
struct Share {
    /// Keeps requests in order, and lets only one at a time look for room.
    turn: tokio::sync::Mutex<()>,
    bytes: watch::Sender<usize>,
}

/// Bytes that count for an address until this is dropped.
#[derive(Debug)]
struct Held {
    share: Arc<Share>,
    bytes: usize,
}

impl Shares {
    /// The shares in a budget of `budget_bytes`.
    fn new(budget_bytes: usize, proxies: &TrustedProxies) -> Self {
        let bytes_max = (budget_bytes / ADDRESS_PART).max(1);
        Self { bytes_max, proxies: proxies.clone(), open: Mutex::default() }
    }

    /// Waits until the address of `client` holds less than its share, and counts `bytes` for it.
    /// That may exceed the share: otherwise a small budget would refuse large values for ever.
    /// `None` for clients that have no limits by address.
    ///
    /// # Errors
    /// `overloaded` after [`PERMIT_WAIT`].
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
            // fails only without a sender
            let _ = share.bytes.subscribe().wait_for(|held| *held < self.bytes_max).await;
            share.bytes.send_modify(|held| *held += bytes);
        };
        timeout(PERMIT_WAIT, counted).await.map_err(|_| Unavailable::Overloaded)?;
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
    /// Returns all that `bytes` do not need.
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

/// The limits of all requests that wait.
pub(crate) struct Waits {
    count: Arc<Semaphore>,
    bytes: Budget,
    /// Connections that watches and waiting requests may hold: some stay free for others.
    connections: Arc<Semaphore>,
}

impl Waits {
    pub(crate) fn new(limits: &LimitsConfig) -> Self {
        Self {
            count: Arc::new(Semaphore::new(limits.waiting_max)),
            bytes: Budget::new(limits.waiting_bytes_max, Duration::ZERO),
            connections: Arc::new(Semaphore::new((limits.connections_max / 4 * 3).max(1))),
        }
    }

    /// Takes a connection for as long as a client may wait or watch.
    ///
    /// # Errors
    /// `overloaded` when these have their share of connections.
    pub(crate) fn connection(&self) -> Result<Permit, Error> {
        let taken = Arc::clone(&self.connections).try_acquire_owned();
        taken.map_err(|_| Unavailable::Crowded.into())
    }

    /// Room for a request that waits and holds so many bytes.
    ///
    /// # Errors
    /// `overloaded` when too many wait, or hold too much.
    pub(crate) async fn place(&self, bytes: usize) -> Result<[Permit; 3], Error> {
        let count = Arc::clone(&self.count).try_acquire_owned();
        let count = count.map_err(|_| Unavailable::Waiting)?;
        let connection = self.connection()?;
        let bytes = self.bytes.permit(bytes).await.map_err(|_| Unavailable::Waiting)?;
        Ok([count, connection, bytes])
    }
}

/// Counts one in a gauge for as long as it lives.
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
        assert!(matches!(refused, Err(Error::Unavailable(Unavailable::Overloaded))));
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
        for part in [&budget.small, &budget.large, &budget.reserve] {
            assert_eq!(part.units.available_permits(), part.units_max as usize);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn large_bodies_keep_no_small_one_out() {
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
        }
    }

    fn client(address: &str) -> ClientAddress {
        ClientAddress(address.parse().unwrap())
    }

    fn proxies() -> TrustedProxies {
        TrustedProxies::try_from(vec!["198.51.100.1".to_owned()]).unwrap()
    }

    /// Paused time: waits that nothing ends time out at once.
    #[tokio::test(start_paused = true)]
    async fn slow_readers_of_one_address_leave_memory_for_the_answers_of_others() {
        let budget = AnswerBudget::new(64 * MIB, &proxies());
        let mut unread = Vec::new();
        while let Ok(permit) = budget.permit(Some(client("192.0.2.1")), 5 * MIB).await {
            unread.push(permit.unwrap());
        }
        assert_eq!(unread.len(), 4, "a quarter, and what the last one takes beyond it");
        for other in ["192.0.2.2", "127.0.0.1", "198.51.100.1"] {
            drop(budget.permit(Some(client(other)), 40 * MIB).await.unwrap());
        }
        budget.shrink(&mut unread[0], 1000);
        budget
            .permit(Some(client("192.0.2.1")), 5 * MIB)
            .await
            .expect("less than its share is unread");
        drop(unread);
        let all = [(); 8].map(|()| budget.permit(Some(client("127.0.0.1")), 8 * MIB));
        let all = futures_util::future::join_all(all).await;
        assert!(all.iter().all(Result::is_ok), "loopback has no limit of its own");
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
        assert_eq!(unfinished.len(), 2, "they count with all that they may become");
        for permit in &mut unfinished {
            budget.grow(permit, 8 * MIB).await.expect("who has begun may go on");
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
}
