//! Memory budgets for request bodies and responses.
//!
//! To avoid deadlock, a request holds at most one permit per budget and acquires them in a fixed
//! order: body, parsing, response. Body permits can grow, which [`BodyBudget`] handles separately.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit as Permit, Semaphore, watch};
use tokio::time::timeout;

use super::error::Error;
use crate::config::LimitsConfig;
use crate::model::{Header, with_guard};
use crate::store::{CURRENT_BYTES_MAX, Entry, StorageError, lock};

/// Content of at least this size counts against a budget and is processed on a blocking thread.
pub(super) const LARGE_BYTES_MIN: usize = 64 << 10;
/// Histories, reports and events leave out larger values.
#[expect(clippy::cast_possible_truncation, reason = "it is 64 KiB")]
pub(super) const SHOWN_BYTES_MAX: usize = CURRENT_BYTES_MAX as usize;

/// Memory for an envelope as a multiple of the value's size: the value plus its JSON or base64.
pub(super) const CONTENT_FACTOR: usize = 3;
/// The maximum size of a page item without its value, assuming a fully escaped key and type.
pub(super) const ITEM_BYTES_MAX: usize = 8 << 10;
/// The maximum size of a revision or `get` result without its key and value.
pub(super) const REVISION_BYTES_MAX: usize = 2 << 10;

/// Extra memory needed to parse a JSON body, as a multiple of its size.
pub(super) const PARSING_FACTOR: usize = 2;
/// How many maximum-size JSON bodies can be parsed concurrently.
const PARSED_AT_ONCE: usize = 2;
/// Total memory for a large JSON body, as a multiple of its size. Decoded base64 is kept alongside
/// the body until the request ends.
const BODY_FACTOR: usize = 2;
/// The length of the shortest list entry, `{"get":{"key":"a"}},`.
const ENTRY_TEXT_BYTES_MIN: usize = 20;
/// Memory overhead per parsed list entry.
const ENTRY_BYTES: usize = 512;
/// A transaction has the most lists: `compare`, `success` and `failure`.
const LISTS_MAX: usize = 3;

/// Responses above each size may together use only so many sixteenths of their budget. This keeps
/// room for smaller ones, however many clients read slowly.
const RESPONSE_CLASSES: [(usize, usize); 2] = [(12 << 20, 14), (512 << 10, 15)];
/// Bodies that declare at most this size can fall back on memory that larger ones cannot use.
const MEDIUM_BYTES_MAX: usize = 1 << 20;

/// The granularity of a budget.
const UNIT_BYTES: usize = 1024;

/// Estimates the memory for a JSON body of `size` bytes that has up to `lists` lists.
pub(crate) fn json_body_bytes(size: usize, lists: usize, limits: &LimitsConfig) -> usize {
    let entries = (lists * limits.txn_operations_max).min(size / ENTRY_TEXT_BYTES_MIN);
    entries * ENTRY_BYTES + if size < LARGE_BYTES_MIN { size } else { BODY_FACTOR * size }
}

/// Estimates the serialized size of an envelope whose value has `bytes`.
pub(super) fn envelope_bytes(bytes: usize) -> usize {
    bytes / 3 * 4 + 1024
}

/// Returns the size of a record's value, or 0 for a tombstone.
pub(super) fn value_bytes(header: &Header) -> usize {
    usize::try_from(header.content.size()).unwrap_or(usize::MAX)
}

/// What an operation has read, with the memory that was reserved for the response.
pub(crate) struct Reserved<T> {
    pub(crate) value: T,
    /// The estimated size of the value as JSON.
    pub(super) text_bytes: usize,
    permit: Option<ResponsePermit>,
}

impl<T> Reserved<T> {
    pub(super) fn new(value: T, text_bytes: usize, permit: Option<ResponsePermit>) -> Self {
        Self { value, text_bytes, permit }
    }

    /// Converts the value to one of about the same size.
    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Reserved<U> {
        Reserved::new(convert(self.value), self.text_bytes, self.permit)
    }

    pub(super) fn render(
        self,
        render: impl FnOnce(&T, &mut Vec<u8>) -> Result<(), Error>,
    ) -> Result<Bytes, Error> {
        let mut text = Vec::with_capacity(self.text_bytes);
        render(&self.value, &mut text)?;
        drop(self.value);
        let Some(mut permit) = self.permit else { return Ok(text.into()) };
        permit.shrink(text.capacity());
        Ok(with_guard(text.into(), permit))
    }
}

impl Reserved<Entry> {
    pub(super) fn entry(entry: Entry, permit: Option<ResponsePermit>) -> Self {
        let text_bytes = envelope_bytes(entry.content_bytes());
        Self::new(entry, text_bytes, permit)
    }

    /// Returns the value's bytes, which keep the memory until their last clone is dropped.
    pub(crate) fn into_bytes(self) -> Bytes {
        let bytes = self.value.body.unwrap_or_default();
        match self.permit {
            Some(permit) => with_guard(bytes, permit),
            None => bytes,
        }
    }
}

/// A pool of memory shared between requests.
pub(super) struct Budget {
    units: Arc<Semaphore>,
    units_max: u32,
    wait: Duration,
}

/// Memory for responses that have not been sent yet.
pub(super) struct ResponseBudget {
    /// Each budget applies to the responses above its size. The last one applies to all.
    classes: Vec<(usize, Budget)>,
    shares: Shares,
}

/// Memory reserved for one response. Released on drop.
#[derive(Debug)]
pub(super) struct ResponsePermit {
    permits: Vec<Permit>,
    held: Option<Held>,
}

impl Budget {
    /// Rounds `bytes_max` down to whole KiB, with a minimum of one. Requests wait for up to `wait`.
    fn new(bytes_max: usize, wait: Duration) -> Self {
        let units_max = u32::try_from(bytes_max / UNIT_BYTES).unwrap_or(u32::MAX).max(1);
        Self { units: Arc::new(Semaphore::new(units_max as usize)), units_max, wait }
    }

    pub(super) fn for_parsing(limits: &LimitsConfig) -> Self {
        Self::new(PARSED_AT_ONCE * PARSING_FACTOR * limits.body_bytes_max, PERMIT_WAIT)
    }

    fn units(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX).clamp(1, self.units_max)
    }

    /// Reserves `bytes`, capped at the size of the budget. Fails with `overloaded` on timeout.
    pub(super) async fn permit(&self, bytes: usize) -> Result<Permit, Error> {
        if let Some(permit) = self.permit_now(bytes) {
            return Ok(permit);
        }
        let acquired = Arc::clone(&self.units).acquire_many_owned(self.units(bytes));
        match timeout(self.wait, acquired).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(Error::OUT_OF_MEMORY),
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
}

/// Releases everything beyond `bytes`.
fn shrink(permit: &mut Permit, bytes: usize) {
    let excess = permit.num_permits().saturating_sub(bytes.div_ceil(UNIT_BYTES).max(1));
    drop(permit.split(excess));
}

impl ResponseBudget {
    pub(super) fn new(bytes_max: usize) -> Self {
        let shares = Shares::new(bytes_max);
        let class = |(size, sixteenths): (usize, usize)| {
            (size, Budget::new(bytes_max * sixteenths / 16, PERMIT_WAIT))
        };
        Self { classes: RESPONSE_CLASSES.into_iter().chain([(0, 16)]).map(class).collect(), shares }
    }

    fn budgets(&self, bytes: usize) -> impl Iterator<Item = &Budget> {
        self.classes.iter().filter(move |(size, _)| bytes > *size).map(|(_, budget)| budget)
    }

    /// Returns whether a response of this size would get its memory without waiting for others.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.budgets(bytes).all(|budget| budget.permit_now(bytes).is_some())
    }

    /// Reserves memory for a response, failing with `overloaded` after [`PERMIT_WAIT`]. Small
    /// responses need no permit.
    pub(super) async fn permit(
        &self,
        client: Option<IpAddr>,
        bytes: usize,
    ) -> Result<Option<ResponsePermit>, Error> {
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
        timeout(PERMIT_WAIT, reserve).await.map_err(|_| Error::OUT_OF_MEMORY)??;
        Ok(Some(ResponsePermit { permits, held }))
    }

    /// Reserves `bytes`, then reads. If the data has grown in the meantime, so that it `needs`
    /// more, this starts again.
    pub(super) async fn read<T, F: Future<Output = Result<T, StorageError>>>(
        &self,
        client: Option<IpAddr>,
        mut bytes: usize,
        read: impl Fn() -> F,
        needs: impl Fn(&T) -> usize,
    ) -> Result<(T, Option<ResponsePermit>), Error> {
        loop {
            let permit = self.permit(client, bytes).await?;
            let found = read().await?;
            if needs(&found) <= bytes {
                return Ok((found, permit));
            }
            bytes = needs(&found);
        }
    }
}

impl ResponsePermit {
    /// Releases everything beyond `bytes`.
    fn shrink(&mut self, bytes: usize) {
        for permit in &mut self.permits {
            shrink(permit, bytes);
        }
        if let Some(held) = &mut self.held {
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
pub(super) struct BodyBudget {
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
    client: Option<IpAddr>,
    bytes_max: usize,
    /// The size of the body, once it is complete.
    pub(super) size: usize,
}

impl BodyPermit {
    /// Creates an empty permit that may grow to `bytes_max`. `client` is
    /// [`Caller::address`](super::Caller::address).
    pub(crate) fn new(client: Option<IpAddr>, bytes_max: usize) -> Self {
        Self { client, bytes_max, ..Self::default() }
    }

    /// Records the `size` of the complete body, and releases everything beyond the `bytes` that
    /// it needs.
    pub(crate) fn complete(&mut self, size: usize, bytes: usize) {
        self.size = size;
        if bytes == self.bytes_max {
            return;
        }
        if let (Some(large), None) = (&mut self.large, &self.turn) {
            shrink(large, bytes);
        }
        if let Some(small) = &mut self.small {
            shrink(small, bytes);
        }
        if let Some(held) = &mut self.held {
            held.shrink(bytes);
        }
    }
}

impl BodyBudget {
    pub(super) fn for_limits(limits: &LimitsConfig) -> Self {
        let json_bytes_max = json_body_bytes(limits.body_bytes_max, LISTS_MAX, limits);
        Self::new(limits.body_memory_bytes_max, limits.value_bytes_max.max(json_bytes_max))
    }

    /// `bytes_max` is the total budget, and `body_bytes_max` is the most that one body can need.
    fn new(bytes_max: usize, body_bytes_max: usize) -> Self {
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
            shares: Shares::new(bytes_max),
        }
    }

    /// Grows `permit` to cover `bytes`, failing with `overloaded` after [`PERMIT_WAIT`].
    pub(super) async fn grow(&self, permit: &mut BodyPermit, bytes: usize) -> Result<(), Error> {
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
const PERMIT_WAIT: Duration = Duration::from_secs(5);

/// An address must wait once it is using a quarter of the budget.
const ADDRESS_PART: usize = 4;

/// Limits each address's share of a budget, so that one client with many slow connections cannot
/// take all of it.
struct Shares {
    bytes_max: usize,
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
    fn new(budget_bytes: usize) -> Self {
        let bytes_max = (budget_bytes / ADDRESS_PART).max(1);
        Self { bytes_max, open: Mutex::default() }
    }

    /// Waits until the address is below its share, then charges `bytes` to it. The charge may
    /// exceed the share, or a small budget could never serve a large value.
    ///
    /// Returns `None` for exempt clients. Fails with `overloaded` after [`PERMIT_WAIT`].
    async fn hold(&self, client: Option<IpAddr>, bytes: usize) -> Result<Option<Held>, Error> {
        let Some(address) = client else { return Ok(None) };
        let share = self.share(address);
        let counted = async {
            let _turn = share.turn.lock().await;
            // Cannot fail, because `share` owns the sender.
            let _ = share.bytes.subscribe().wait_for(|held| *held < self.bytes_max).await;
            share.bytes.send_modify(|held| *held += bytes);
        };
        timeout(PERMIT_WAIT, counted).await.map_err(|_| Error::OUT_OF_MEMORY)?;
        Ok(Some(Held { share, bytes }))
    }

    fn share(&self, address: IpAddr) -> Arc<Share> {
        let mut open = lock(&self.open);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::code::Code;
    use crate::config::TrustedProxies;

    #[tokio::test]
    async fn a_budget_is_shared_waited_for_and_returned() {
        let budget = Budget::new(10 * UNIT_BYTES, Duration::from_millis(1));
        let mut most = budget.permit(9 * UNIT_BYTES).await.unwrap();
        let rejected = budget.permit(2 * UNIT_BYTES).await;
        assert!(matches!(rejected, Err(Error { code: Code::Overloaded, .. })));
        let one = budget.permit(0).await.unwrap();
        shrink(&mut most, UNIT_BYTES + 1);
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
        Arc::new(BodyBudget::new(64 * MIB, 16 * MIB))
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

    fn client(address: &str) -> Option<IpAddr> {
        let proxies = TrustedProxies::try_from(vec!["198.51.100.1".to_owned()]).unwrap();
        proxies.limited_network(address.parse().unwrap())
    }

    /// Time is paused, so blocked requests time out immediately.
    #[tokio::test(start_paused = true)]
    async fn slow_readers_of_one_address_leave_memory_for_the_responses_of_others() {
        let budget = ResponseBudget::new(64 * MIB);
        let mut unread = Vec::new();
        while let Ok(permit) = budget.permit(client("192.0.2.1"), 5 * MIB).await {
            unread.push(permit.unwrap());
        }
        assert_eq!(unread.len(), 4, "a quarter of the budget, rounded up");
        for other in ["192.0.2.2", "127.0.0.1", "198.51.100.1"] {
            drop(budget.permit(client(other), 40 * MIB).await.unwrap());
        }
        unread[0].shrink(1000);
        budget.permit(client("192.0.2.1"), 5 * MIB).await.expect("less than its share is unread");
        drop(unread);
        let all = [(); 7].map(|()| budget.permit(client("127.0.0.1"), 8 * MIB));
        let all = futures_util::future::join_all(all).await;
        assert!(all.iter().all(Result::is_ok), "loopback has no limit of its own");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_readers_leave_memory_for_smaller_responses() {
        let budget = ResponseBudget::new(256 * MIB);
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
        let budget = BodyBudget::new(64 * MIB, 16 * MIB);
        let send = async |address: &str| {
            let mut permit = BodyPermit::new(client(address), 8 * MIB);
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
        let mut small = BodyPermit::new(client("192.0.2.1"), 1000);
        budget.grow(&mut small, 1000).await.expect("small bodies are not counted");
        let mut other = send("192.0.2.2").await.unwrap();
        budget.grow(&mut other, 8 * MIB).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn requests_wait_for_the_share_of_their_address_in_order_and_it_is_forgotten() {
        let shares = Shares::new(ADDRESS_PART);
        let first = shares.hold(client("2001:db8::1"), 9).await.unwrap();
        let (second, third) =
            (shares.hold(client("2001:db8::2"), 9), shares.hold(client("2001:db8::3"), 9));
        let (mut second, mut third) = (std::pin::pin!(second), std::pin::pin!(third));
        assert!(futures_util::poll!(&mut second).is_pending());
        assert!(futures_util::poll!(&mut third).is_pending());
        drop(first);
        assert!(futures_util::poll!(&mut third).is_pending());
        drop(second.await.unwrap());
        drop(third.await.unwrap());
        drop(shares.hold(client("192.0.2.1"), 9).await.unwrap());
        assert_eq!(shares.open.lock().unwrap().len(), 1);
    }
}
