//! How the memory for request bodies and responses is divided into budgets.
//!
//! To avoid deadlock, a request holds at most one permit per budget and acquires them in a fixed
//! order: body, parsing, response. Body permits can grow, which [`BodyMemory`] handles separately.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use bytes::Bytes;
use tokio::time::timeout;

use super::budget::{Budget, PERMIT_WAIT, Permit, Shares};
use super::error::Error;
use kvs_core::model::{Header, with_guard};
use kvs_runtime::blocking;
use kvs_runtime::config::LimitsConfig;
use kvs_store::{CURRENT_BYTES_MAX, Entry};

/// Content of at least this size counts against a budget and is processed on a blocking thread.
pub(in crate::ops) const LARGE_BYTES_MIN: usize = 64 << 10;
/// Histories, reports and events leave out larger values.
#[expect(clippy::cast_possible_truncation, reason = "it is 64 KiB")]
pub(in crate::ops) const SHOWN_BYTES_MAX: usize = CURRENT_BYTES_MAX as usize;

/// Memory for an envelope as a multiple of the value's size: the value plus its JSON or base64.
pub(in crate::ops) const CONTENT_FACTOR: usize = 3;
/// The maximum size of a page item without its value, assuming a fully escaped key and type.
pub(in crate::ops) const ITEM_BYTES_MAX: usize = 8 << 10;
/// The maximum size of a revision or `get` result without its key and value.
pub(in crate::ops) const REVISION_BYTES_MAX: usize = 2 << 10;
/// In the worst case, JSON escapes each byte of a key as six characters.
pub(in crate::ops) const KEY_TEXT_FACTOR: usize = 6;

/// Extra memory needed to parse a JSON body, as a multiple of its size.
const PARSING_FACTOR: usize = 2;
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
const RESPONSE_CLASSES: [(usize, usize); 3] = [(12 << 20, 14), (512 << 10, 15), (0, 16)];
/// Bodies that declare at most this size can fall back on memory that larger ones cannot use.
const MEDIUM_BYTES_MAX: usize = 1 << 20;

/// An address must wait once it is using a quarter of the memory for bodies or for responses.
const ADDRESS_PART: usize = 4;
/// The limits that a read of unknown size tries first. Most such reads are small, and reserving the
/// maximum for each would make them queue for memory.
const TRIAL_BYTES: [usize; 2] = [16 << 10, 1 << 20];

/// The memory that all requests share.
pub(crate) struct RequestMemory {
    bodies: BodyMemory,
    /// A request that already has memory for its body could deadlock if it waited for more of it.
    parsing: Budget,
    /// Kept separate so that slow readers cannot block writers.
    pub(in crate::ops) responses: ResponseMemory,
}

impl RequestMemory {
    pub(in crate::ops) fn new(limits: &LimitsConfig) -> Self {
        let json_bytes_max = json_body_bytes(limits.body_bytes_max, LISTS_MAX, limits);
        let body_bytes_max = limits.value_bytes_max.max(json_bytes_max);
        Self {
            bodies: BodyMemory::new(limits.body_memory_bytes_max, body_bytes_max),
            parsing: Budget::new(PARSED_AT_ONCE * PARSING_FACTOR * limits.body_bytes_max),
            responses: ResponseMemory::new(limits.answer_memory_bytes_max),
        }
    }

    /// Reserves memory for a request body to grow to `bytes`, or fails with `overloaded`.
    pub(crate) async fn grow_body(&self, body: &mut BodyPermit, bytes: usize) -> Result<(), Error> {
        self.bodies.grow(body, bytes).await
    }

    /// Runs `parse` on a body of `bytes`, once there is memory for that.
    pub(crate) async fn parse<T: Send + 'static>(
        &self,
        bytes: usize,
        parse: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        if bytes < LARGE_BYTES_MIN {
            return parse();
        }
        let _permit = self.parsing.acquire(PARSING_FACTOR * bytes).await?;
        compute(bytes, parse).await
    }
}

/// Runs `work` inline if `bytes` is small, or else on a blocking thread so that it does not stall
/// other requests.
pub(crate) async fn compute<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if bytes < LARGE_BYTES_MIN { work() } else { blocking::run(work).await }
}

/// Estimates the memory for a JSON body of `size` bytes that has up to `lists` lists.
pub(crate) fn json_body_bytes(size: usize, lists: usize, limits: &LimitsConfig) -> usize {
    let entries = (lists * limits.txn_operations_max).min(size / ENTRY_TEXT_BYTES_MIN);
    entries * ENTRY_BYTES + if size < LARGE_BYTES_MIN { size } else { BODY_FACTOR * size }
}

/// Estimates the serialized size of an envelope whose value has `bytes`.
pub(in crate::ops) fn envelope_bytes(bytes: usize) -> usize {
    bytes / 3 * 4 + 1024
}

/// Returns the size of a record's value, or 0 for a tombstone.
pub(in crate::ops) fn value_bytes(header: &Header) -> usize {
    usize::try_from(header.content.size()).unwrap_or(usize::MAX)
}

/// What an operation has read, with the memory that was reserved for the response.
pub(crate) struct Reserved<T> {
    pub(crate) value: T,
    /// The estimated size of the value as JSON.
    pub(in crate::ops) text_bytes: usize,
    permit: Option<ResponsePermit>,
}

impl<T> Reserved<T> {
    pub(in crate::ops) fn new(value: T, text_bytes: usize, permit: Option<ResponsePermit>) -> Self {
        Self { value, text_bytes, permit }
    }

    /// Converts the value to one of about the same size.
    pub(in crate::ops) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Reserved<U> {
        Reserved::new(convert(self.value), self.text_bytes, self.permit)
    }

    /// Serializes the value, on a blocking thread if it is large. The text keeps as much of the
    /// reserved memory as it needs until its last clone is dropped.
    pub(crate) async fn render(
        self,
        render: impl FnOnce(&T, &mut Vec<u8>) -> Result<(), Error> + Send + 'static,
    ) -> Result<Bytes, Error>
    where
        T: Send + 'static,
    {
        compute(self.text_bytes, move || self.render_inline(render)).await
    }

    fn render_inline(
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
    pub(in crate::ops) fn entry(entry: Entry, permit: Option<ResponsePermit>) -> Self {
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

/// Memory for responses that have not been sent yet.
pub(in crate::ops) struct ResponseMemory {
    /// Each budget applies to the responses above its size. The last one applies to all.
    classes: [(usize, Budget); RESPONSE_CLASSES.len()],
    addresses: AddressShares,
}

/// Memory reserved for one response. Released on drop.
#[derive(Debug)]
pub(in crate::ops) struct ResponsePermit(Vec<Permit>);

impl ResponseMemory {
    fn new(bytes_max: usize) -> Self {
        let classes = RESPONSE_CLASSES
            .map(|(size, sixteenths)| (size, Budget::new(bytes_max * sixteenths / 16)));
        Self { classes, addresses: AddressShares::new(bytes_max) }
    }

    fn budgets(&self, bytes: usize) -> impl Iterator<Item = &Budget> {
        self.classes.iter().filter(move |(size, _)| bytes > *size).map(|(_, budget)| budget)
    }

    /// Returns whether a response of this size would get its memory without waiting for others.
    pub(in crate::ops) fn has_room(&self, bytes: usize) -> bool {
        self.budgets(bytes).all(|budget| budget.try_acquire(bytes).is_some())
    }

    /// Reserves memory for a response, failing with `overloaded` after [`PERMIT_WAIT`]. Small
    /// responses need no permit.
    pub(in crate::ops) async fn permit(
        &self,
        client: Option<IpAddr>,
        bytes: usize,
    ) -> Result<Option<ResponsePermit>, Error> {
        if bytes < LARGE_BYTES_MIN {
            return Ok(None);
        }
        // The address comes first, so that a client beyond its share waits without holding up others.
        let mut permits = vec![self.addresses.acquire(client, bytes).await?];
        let reserve = async {
            for budget in self.budgets(bytes) {
                permits.push(budget.acquire(bytes).await?);
            }
            Ok::<(), Error>(())
        };
        timeout(PERMIT_WAIT, reserve).await.map_err(|_| Error::OUT_OF_MEMORY)??;
        Ok(Some(ResponsePermit(permits)))
    }

    /// Reserves `bytes`, then reads. If the data has grown in the meantime, so that it `needs`
    /// more, this starts again.
    pub(in crate::ops) async fn read<T, E: Into<Error>, F: Future<Output = Result<T, E>>>(
        &self,
        client: Option<IpAddr>,
        mut bytes: usize,
        read: impl Fn() -> F,
        needs: impl Fn(&T) -> usize,
    ) -> Result<(T, Option<ResponsePermit>), Error> {
        loop {
            let permit = self.permit(client, bytes).await?;
            let found = read().await.map_err(Into::into)?;
            if needs(&found) <= bytes {
                return Ok((found, permit));
            }
            bytes = needs(&found);
        }
    }

    /// Reads something whose size is not known beforehand. It calls `read` with growing `limits`,
    /// each once it has the memory that this limit `needs`, until that returns something. Returns
    /// `None` if even the largest limit is too small.
    pub(in crate::ops) async fn read_within<T, F: Future<Output = Result<Option<T>, Error>>>(
        &self,
        client: Option<IpAddr>,
        limits: RangeInclusive<usize>,
        needs: impl Fn(usize) -> usize,
        read: impl Fn(usize) -> F,
    ) -> Result<Option<(T, Option<ResponsePermit>)>, Error> {
        let (least, most) = limits.into_inner();
        let trials = TRIAL_BYTES.into_iter().filter(|bytes| (least..most).contains(bytes));
        for limit in trials.chain([most]) {
            let permit = self.permit(client, needs(limit)).await?;
            if let Some(found) = read(limit).await? {
                return Ok(Some((found, permit)));
            }
        }
        Ok(None)
    }
}

impl ResponsePermit {
    /// Releases everything beyond `bytes`.
    pub(in crate::ops) fn shrink(&mut self, bytes: usize) {
        for permit in &mut self.0 {
            permit.shrink(bytes);
        }
    }
}

/// Memory for request bodies, reserved as their bytes arrive.
///
/// Small and medium bodies have their own budgets so that large ones cannot starve them. Large bodies
/// could deadlock, each holding some memory while waiting for more. To prevent that, one waiting
/// body at a time gets the whole reserve until it is done.
///
/// For the same reason, a large body counts against its address at its maximum size from the start.
struct BodyMemory {
    small: Budget,
    medium: Budget,
    large: Budget,
    reserve: Budget,
    addresses: AddressShares,
}

/// Memory reserved for one request body. Released on drop.
#[derive(Debug, Default)]
pub(crate) struct BodyPermit {
    small: Permit,
    large: Permit,
    /// Enough for the rest of the body, from the medium budget or the reserve.
    rest: Permit,
    address: Permit,
    client: Option<IpAddr>,
    bytes_max: usize,
    /// The size of the body, once it is complete.
    pub(in crate::ops) size: usize,
}

impl BodyPermit {
    /// Creates an empty permit that may grow to `bytes_max`. `client` is
    /// [`Caller::address`](crate::ops::Caller::address).
    pub(crate) fn new(client: Option<IpAddr>, bytes_max: usize) -> Self {
        Self { client, bytes_max, ..Self::default() }
    }

    /// Records the `size` of the complete body, and releases everything beyond the `bytes` that
    /// it needs.
    pub(crate) fn complete(&mut self, size: usize, bytes: usize) {
        debug_assert!(bytes <= self.bytes_max, "the address was charged too little");
        self.size = size;
        if bytes == self.bytes_max {
            return;
        }
        self.small.shrink(bytes);
        self.large.shrink(bytes);
        self.address.shrink(bytes);
    }
}

impl BodyMemory {
    /// `bytes_max` is the total budget, and `body_bytes_max` is the most that one body can need.
    fn new(bytes_max: usize, body_bytes_max: usize) -> Self {
        let small = bytes_max / 8;
        let medium = bytes_max / 16;
        let rest = bytes_max - small - medium;
        let reserve = body_bytes_max.min(rest / 2);
        assert!(reserve < rest, "no memory is left for large bodies");
        Self {
            small: Budget::new(small),
            medium: Budget::new(medium),
            large: Budget::new(rest - reserve),
            reserve: Budget::new(reserve),
            addresses: AddressShares::new(bytes_max),
        }
    }

    /// Grows `permit` to cover `bytes`, failing with `overloaded` after [`PERMIT_WAIT`].
    async fn grow(&self, permit: &mut BodyPermit, bytes: usize) -> Result<(), Error> {
        if !permit.rest.is_empty() || bytes <= permit.small.amount().max(permit.large.amount()) {
            return Ok(());
        }
        if bytes <= LARGE_BYTES_MIN {
            let more = self.small.acquire(bytes - permit.small.amount()).await?;
            permit.small.merge(more);
            return Ok(());
        }
        if permit.address.is_empty() {
            permit.address = self.addresses.acquire(permit.client, permit.bytes_max).await?;
        }
        let missing = bytes - permit.large.amount();
        if let Some(more) = self.large.try_acquire(missing) {
            permit.large.merge(more);
        } else {
            let is_medium = (bytes..=MEDIUM_BYTES_MAX).contains(&permit.bytes_max);
            tokio::select! {
                biased;
                Ok(rest) = self.medium.acquire(permit.bytes_max), if is_medium => {
                    permit.rest = rest;
                }
                more = self.large.acquire(missing) => permit.large.merge(more?),
                Ok(rest) = self.reserve.acquire(usize::MAX) => permit.rest = rest,
            }
        }
        // The new permits cover the whole body, including its first bytes.
        permit.small = Permit::default();
        Ok(())
    }
}

/// Keeps one client with many slow connections from taking all memory.
///
/// An address that is below its share may add a request of any size. Otherwise its large requests
/// would have to wait until all of its others had ended.
struct AddressShares {
    /// Each has room for the largest request exactly while its address is below its share.
    shares: Shares<IpAddr>,
    largest: usize,
}

impl AddressShares {
    fn new(bytes_max: usize) -> Self {
        // No permit can be larger.
        let largest = bytes_max.min(u32::MAX as usize);
        Self { shares: Shares::new(bytes_max / ADDRESS_PART + largest - 1), largest }
    }

    /// Waits until the address is below its share, then charges `bytes` to it. `None` is exempt.
    async fn acquire(&self, client: Option<IpAddr>, bytes: usize) -> Result<Permit, Error> {
        let Some(address) = client else { return Ok(Permit::default()) };
        let mut permit = self.shares.budget_for(address).acquire(self.largest).await?;
        permit.shrink(bytes);
        Ok(permit)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use kvs_runtime::config::TrustedProxies;

    const MIB: usize = 1 << 20;

    fn bodies() -> Arc<BodyMemory> {
        Arc::new(BodyMemory::new(64 * MIB, 16 * MIB))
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
        let parts = [&budget.small, &budget.medium, &budget.large, &budget.reserve];
        assert_eq!(parts.map(Budget::available).iter().sum::<usize>(), 64 * MIB);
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
        let budget = ResponseMemory::new(64 * MIB);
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
        let budget = ResponseMemory::new(256 * MIB);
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
        let budget = BodyMemory::new(64 * MIB, 16 * MIB);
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
    async fn requests_wait_for_the_share_of_their_address_in_order() {
        let shares = AddressShares::new(ADDRESS_PART);
        let first = shares.acquire(client("2001:db8::1"), 9).await.unwrap();
        let mut second = std::pin::pin!(shares.acquire(client("2001:db8::2"), 9));
        let mut third = std::pin::pin!(shares.acquire(client("2001:db8::3"), 9));
        assert!(futures_util::poll!(&mut second).is_pending());
        assert!(futures_util::poll!(&mut third).is_pending());
        drop(first);
        assert!(futures_util::poll!(&mut third).is_pending());
        drop(second.await.unwrap());
        drop(third.await.unwrap());
    }
}
