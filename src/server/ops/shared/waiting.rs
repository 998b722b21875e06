//! Requests that wait for a change, and the limits on them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture, select_all};
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

use super::access::{Caller, TokenError};
use super::budget::{Budget, Permit, Shares};
use super::error::Error;
use super::memory::LARGE_BYTES_MIN;
use crate::ops::Ops;
use kvs_client::api::code::Code;
use kvs_core::model::{Key, NodeId};
use kvs_runtime::config::LimitsConfig;
use kvs_store::feed::{Scope, Subscription};

const WAIT_MAX: Duration = Duration::from_secs(300);
/// Estimated memory use of a waiting request, excluding its body.
const REQUEST_BYTES: usize = 2048;
/// This is below a connection's limit on streams, so that waiters cannot block a lock's release.
const SITE_WAITING_MAX: usize = 48;

const TOO_MANY: Error = Error::fixed(
    Code::Overloaded,
    "too many requests are waiting or watching (limits.waiting_max, \
     waiting_bytes_max or connections_max); try again, or omit `wait`",
);
const SHARE_USED: Error = Error::fixed(
    Code::Overloaded,
    "too many requests are waiting or watching for this address or token (its \
     share of limits.waiting_max, waiting_bytes_max or connections_max); try \
     again, or omit `wait`",
);
/// Sent to a client that has half-closed the connection and may still be reading.
pub(super) const CLIENT_LEFT: Error = Error::fixed(
    Code::BadRequest,
    "the request was cancelled because the client closed its side of the connection; keep it open \
     until the response arrives",
);

/// What a waiting request has found when it polled its data.
pub(in crate::ops) enum Poll<T> {
    Ready(T),
    /// Nothing that it waits for. The value is the result if time runs out before the next poll.
    Pending(T, Wake),
}

/// When to poll again, besides after a change in the request's scope.
#[derive(Default)]
pub(in crate::ops) struct Wake {
    pub(in crate::ops) after: Option<Duration>,
    pub(in crate::ops) when: Option<BoxFuture<'static, ()>>,
    /// Other keys that the data depends on.
    pub(in crate::ops) keys: BTreeSet<Key>,
    /// Whether to sleep through the changes in the scope, because another request acts on them.
    pub(in crate::ops) ignores_scope: bool,
}

impl<T> Poll<T> {
    /// The result for a request that does not wait.
    pub(in crate::ops) fn into_value(self) -> T {
        let (Self::Ready(value) | Self::Pending(value, _)) = self;
        value
    }
}

impl Wake {
    pub(in crate::ops) fn after(pause: Duration) -> Self {
        Self { after: Some(pause), ..Self::default() }
    }
}

/// Repeats `poll` whenever `scope` changes, until it is done or the time is up.
///
/// `abort` ends the waiting with its error. It is only awaited between polls, so it never cuts off
/// a write, and it does not start unless the request has to wait.
///
/// A node that has long been cut off refuses strong requests at once. A poll that needs the quorum
/// therefore gives the route `route_wait` to come back first.
pub(in crate::ops) async fn long_poll<T, E, F: Future<Output = Result<Poll<T>, E>>>(
    ops: &Ops,
    scope: Scope,
    (until, route_wait): (Instant, Option<Duration>),
    abort: impl Future<Output = E>,
    mut poll: impl FnMut() -> F,
) -> Result<T, E> {
    // Subscribe before the first poll, or a change right after it would be missed.
    let subscribe = || ops.store().feed().changes(scope.clone());
    let mut changes = subscribe();
    let mut followed: BTreeMap<Key, Subscription> = BTreeMap::new();
    let mut abort = pin!(abort);
    loop {
        if let Some(wait) = route_wait {
            let until = until.min(ops.clock().instant() + wait);
            tokio::select! {
                biased;
                _ = tokio::time::timeout_at(until, ops.node.quorum.await_route()) => {}
                why = &mut abort => return Err(why),
            }
        }
        let (unchanged, wake) = match poll().await? {
            Poll::Ready(value) => return Ok(value),
            Poll::Pending(value, wake) => (value, wake),
        };
        // Changes that leave the data as it is must not keep a request waiting beyond its time.
        let now = ops.clock().instant();
        if now >= until {
            return Ok(unchanged);
        }
        followed.retain(|key, _| wake.keys.contains(key));
        if followed.len() < wake.keys.len() {
            for key in wake.keys {
                followed
                    .entry(key.clone())
                    .or_insert_with(|| ops.store().feed().changes(Scope::Key(key)));
            }
            // A key that was not followed yet may have changed since the poll.
            continue;
        }
        let mut signals = vec![Box::pin(changes.next())];
        for subscription in followed.values_mut() {
            signals.push(Box::pin(subscription.next()));
        }
        let wake_at = wake.after.map_or(until, |pause| until.min(now + pause));
        tokio::select! {
            biased;
            why = &mut abort => return Err(why),
            _ = select_all(signals), if !wake.ignores_scope => {}
            Some(()) = OptionFuture::from(wake.when) => {}
            () = tokio::time::sleep_until(wake_at) => {
                if wake_at == until {
                    return Ok(unchanged);
                }
            }
        }
        if wake.ignores_scope {
            // The next poll sees the changes so far, so they need not cause another one.
            changes = subscribe();
        }
    }
}

impl Ops {
    /// Occupies a place for a waiting read, and returns the error once it may wait no longer.
    pub(in crate::ops) async fn hold_wait_slot(&self, caller: &Caller) -> Error {
        match self.reserve_wait(caller, 0) {
            Ok(_place) => self.await_abort(caller).await,
            Err(overloaded) => overloaded,
        }
    }

    /// Like [`Self::await_interruption`], but also ends when the node stops.
    pub(crate) async fn await_abort(&self, caller: &Caller) -> Error {
        let interrupted = self.stop.run_until_cancelled(self.await_interruption(caller));
        interrupted.await.unwrap_or(Error::SHUTTING_DOWN)
    }

    /// Reserves a place for a waiting request with a body of `bytes`, or fails with `overloaded`.
    pub(in crate::ops) fn reserve_wait(
        &self,
        caller: &Caller,
        bytes: usize,
    ) -> Result<WaitSlot, Error> {
        let bytes = Some(REQUEST_BYTES + bytes);
        let mut permits = self.waits.reserve(caller.address, caller.token_id(), bytes)?;
        if let Some(site) = caller.site() {
            permits.push(self.waits.reserve_for_site(site.id)?);
        }
        Ok(WaitSlot::new(permits, &self.metrics().http_waiting))
    }

    /// Reserves a place for a watch, or fails with `overloaded`.
    pub(in crate::ops) fn reserve_watch(&self, caller: &Caller) -> Result<WaitSlot, Error> {
        let permits = self.waits.reserve(caller.address, caller.token_id(), None)?;
        Ok(WaitSlot::new(permits, &self.metrics().watchers))
    }

    /// Waits until this site loses a part of the caller's scope. It is about to drop those keys, and
    /// a waiting request would take them for deleted.
    pub(in crate::ops) async fn await_scope_narrowed(&self, caller: &Caller) {
        match caller.own_scope() {
            Some(scope) => Box::pin(self.store().site().await_narrower_scope(scope)).await,
            None => pending().await,
        }
    }

    /// Waits until the client disconnects or loses some of its rights, and returns the error.
    pub(in crate::ops) async fn await_interruption(&self, caller: &Caller) -> Error {
        let closed = async {
            match &caller.connection {
                Some(connection) => connection.closed().await,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            () = closed => CLIENT_LEFT,
            () = self.await_scope_narrowed(caller) => {
                let detail = "the site's scope changed while the request was waiting; try again";
                Error::fixed(Code::Syncing, detail)
            }
            why = self.access.await_invalidation(caller) => invalidated_error(&why),
        }
    }

    /// Fails if the caller's token has become invalid since the request began.
    pub(crate) fn recheck(&self, caller: &Caller) -> Result<(), Error> {
        // A new member only learns of a restore during its initial sync.
        self.check_issued_since_restore(caller)?;
        self.access.recheck(caller).map_err(|why| invalidated_error(&why))
    }
}

fn invalidated_error(why: &TokenError) -> Error {
    let what = match why {
        TokenError::Revoked => "was revoked",
        TokenError::UnknownKey => "had its public key removed",
        _ => "expired",
    };
    Error::invalid_token(format!(
        "the token {what} while the request was in progress; create a new one with `kvs token new`"
    ))
}

pub(in crate::ops) fn check_wait(wait: Option<Duration>) -> Result<Option<Duration>, Error> {
    if wait > Some(WAIT_MAX) {
        return Err(Error::bad(
            "`wait` can be at most 5 minutes; repeat the request to wait longer",
        ));
    }
    Ok(wait)
}

/// The capacity that one waiting request or watch uses. Released on drop.
pub(in crate::ops) struct WaitSlot {
    _permits: Vec<Permit>,
    gauge: Gauge,
}

impl WaitSlot {
    fn new(permits: Vec<Permit>, gauge: &Gauge) -> Self {
        gauge.inc();
        Self { _permits: permits, gauge: gauge.clone() }
    }
}

impl Drop for WaitSlot {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

/// Limits on waiting requests and watches.
pub(in crate::ops) struct WaitLimits {
    connections: WaitLimit,
    requests: WaitLimit,
    bytes: WaitLimit,
    sites: Shares<NodeId>,
}

/// No client may take all of a limit: an address gets a quarter, and a token, which many hosts may
/// share, gets half. Large requests together get three quarters, so that even exempt clients cannot
/// use up the memory with a few connections.
struct WaitLimit {
    addresses: Shares<IpAddr>,
    tokens: Shares<String>,
    large: Budget,
    all: Budget,
}

impl WaitLimit {
    fn new(size: usize) -> Self {
        Self {
            addresses: Shares::new(size / 4),
            tokens: Shares::new(size / 2),
            large: Budget::new(size * 3 / 4),
            all: Budget::new(size),
        }
    }
}

impl WaitLimits {
    pub(in crate::ops) fn new(limits: &LimitsConfig) -> Self {
        Self {
            // Leave some connections for ordinary requests.
            connections: WaitLimit::new(limits.connections_max / 4 * 3),
            requests: WaitLimit::new(limits.waiting_max),
            bytes: WaitLimit::new(limits.waiting_bytes_max),
            sites: Shares::new(SITE_WAITING_MAX),
        }
    }

    /// Reserves a place for a waiting request of `bytes`, or with `None`, for a watch. Fails with
    /// `overloaded`.
    fn reserve(
        &self,
        address: Option<IpAddr>,
        token_id: Option<&str>,
        bytes: Option<usize>,
    ) -> Result<Vec<Permit>, Error> {
        let mut needs = vec![(&self.connections, 1)];
        if let Some(bytes) = bytes {
            needs.extend([(&self.requests, 1), (&self.bytes, bytes)]);
        }
        let mut permits = Vec::new();
        for (limit, need) in needs {
            if let Some(address) = address {
                permits
                    .push(limit.addresses.budget_for(address).try_acquire(need).ok_or(SHARE_USED)?);
            }
            if let Some(id) = token_id {
                permits.push(
                    limit.tokens.budget_for(id.to_owned()).try_acquire(need).ok_or(SHARE_USED)?,
                );
            }
            if bytes.is_some_and(|bytes| bytes >= LARGE_BYTES_MIN) {
                permits.push(limit.large.try_acquire(need).ok_or(TOO_MANY)?);
            }
            permits.push(limit.all.try_acquire(need).ok_or(TOO_MANY)?);
        }
        Ok(permits)
    }

    fn reserve_for_site(&self, site: NodeId) -> Result<Permit, Error> {
        self.sites.budget_for(site).try_acquire(1).ok_or_else(|| {
            let detail = format!(
                "this site already has {SITE_WAITING_MAX} requests waiting at its hub; try again, \
                 or omit `wait`"
            );
            Error::new(Code::Overloaded, detail)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn addresses_and_tokens_get_a_share_of_each_limit() {
        let waits = WaitLimits {
            connections: WaitLimit::new(80),
            requests: WaitLimit::new(40),
            bytes: WaitLimit::new(16 * MIB),
            sites: Shares::new(1),
        };
        let address = "192.0.2.1".parse().ok();
        for (bytes, expected) in
            [(None, [20, 40, 80]), (Some(1), [10, 20, 40]), (Some(MIB), [4, 8, 12])]
        {
            let places = [(address, None), (None, Some("a")), (None, None)].map(|(address, id)| {
                let mut held = Vec::new();
                while let Ok(place) = waits.reserve(address, id, bytes) {
                    held.push(place);
                }
                held.len()
            });
            assert_eq!(places, expected, "{bytes:?}");
        }
    }
}
