//! Requests that wait for a change, and the limits on them.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::select_all;
use prometheus_client::metrics::gauge::Gauge;
use tokio::time::Instant;

use super::Ops;
use super::access::{Caller, TokenError};
use super::budget::{Budget, Permit, Shares};
use super::error::Error;
use super::memory::LARGE_BYTES_MIN;
use crate::api::code::Code;
use crate::config::LimitsConfig;
use crate::model::{Key, NodeId};
use crate::store::feed::{Changes, Scope};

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
const CLIENT_LEFT: &str = "the waiting request was cancelled because the client closed its side of \
                           the connection; keep it open until the response arrives";

impl Ops {
    /// Subscribes to changes if the read may wait. Call this before reading, so that none are
    /// missed.
    pub(super) fn wait_for_change<'a>(
        &'a self,
        caller: &'a Caller,
        wait: Option<Duration>,
        scope: impl FnOnce() -> Scope,
    ) -> Result<Option<ChangeWaiter<'a>>, Error> {
        Ok(check_wait(wait)?.map(|wait| self.change_waiter(caller, wait, scope())))
    }

    /// Like [`Self::wait_for_change`], but the caller has to limit `wait`.
    pub(super) fn change_waiter<'a>(
        &'a self,
        caller: &'a Caller,
        wait: Duration,
        scope: Scope,
    ) -> ChangeWaiter<'a> {
        ChangeWaiter {
            ops: self,
            caller,
            until: self.clock().instant() + wait,
            changes: self.store().changes(scope),
            followed: BTreeMap::new(),
            place: None,
        }
    }

    /// Reserves a place for a waiting request with a body of `bytes`, or fails with `overloaded`.
    pub(super) fn reserve_wait(&self, caller: &Caller, bytes: usize) -> Result<Place, Error> {
        let bytes = Some(REQUEST_BYTES + bytes);
        let mut permits = self.waits.reserve(caller.address, caller.token_id(), bytes)?;
        if let Some(site) = caller.site() {
            permits.push(self.waits.reserve_for_site(site.id)?);
        }
        Ok(Place::new(permits, &self.metrics().http_waiting))
    }

    /// Reserves a place for a watch, or fails with `overloaded`.
    pub(super) fn reserve_watch(&self, caller: &Caller) -> Result<Place, Error> {
        let permits = self.waits.reserve(caller.address, caller.token_id(), None)?;
        Ok(Place::new(permits, &self.metrics().watchers))
    }

    /// Waits until the client disconnects or its token becomes invalid, and returns the error.
    pub(super) async fn interrupted(&self, caller: &Caller) -> Error {
        let closed = async {
            match &caller.connection {
                Some(connection) => connection.closed().await,
                None => pending().await,
            }
        };
        let why = tokio::select! {
            biased;
            () = closed => return Error::bad(CLIENT_LEFT),
            why = self.access.invalidated(caller) => why,
        };
        let what = match why {
            TokenError::Revoked => "was revoked",
            TokenError::UnknownKey => "had its public key removed",
            _ => "expired",
        };
        Error::invalid_token(format!(
            "the token {what} while the request was waiting; create a new one with `kvs token new`"
        ))
    }
}

pub(super) fn check_wait(wait: Option<Duration>) -> Result<Option<Duration>, Error> {
    if wait > Some(WAIT_MAX) {
        return Err(Error::bad(
            "`wait` can be at most 5 minutes; repeat the request to wait longer",
        ));
    }
    Ok(wait)
}

/// Delays the response to a read until the data changes.
pub(super) struct ChangeWaiter<'a> {
    ops: &'a Ops,
    caller: &'a Caller,
    until: Instant,
    changes: Changes,
    /// Keys outside of the scope that the data depends on.
    followed: BTreeMap<Key, Changes>,
    /// Reserved only once the read turns out to have to wait.
    place: Option<Place>,
}

impl ChangeWaiter<'_> {
    /// Also wakes for these keys from now on, and returns whether any of them is new.
    pub(super) fn follow(&mut self, keys: BTreeSet<Key>) -> bool {
        self.followed.retain(|key, _| keys.contains(key));
        let known = self.followed.len();
        for key in keys {
            let subscribe = |key: &Key| self.ops.store().changes(Scope::Key(key.clone()));
            self.followed.entry(key).or_insert_with_key(subscribe);
        }
        self.followed.len() > known
    }

    /// Returns `true` when the data may have changed or it is time to `look_again`, or `false` on
    /// timeout.
    ///
    /// # Errors
    /// `overloaded` if too many requests are waiting, `shutting_down`, or [`Ops::interrupted`].
    pub(super) async fn changed(&mut self, look_again: Option<Duration>) -> Result<bool, Error> {
        if self.place.is_none() {
            self.place = Some(self.ops.reserve_wait(self.caller, 0)?);
        }
        // Changes that leave the data as it is must not keep a request waiting beyond its time.
        if self.ops.clock().instant() >= self.until {
            return Ok(false);
        }
        let look_at = look_again.map(|pause| self.ops.clock().instant() + pause);
        let look_at = look_at.filter(|at| *at < self.until);
        let mut changes = Vec::new();
        for subscription in self.followed.values_mut().chain([&mut self.changes]) {
            changes.push(Box::pin(subscription.next()));
        }
        tokio::select! {
            biased;
            () = self.ops.stop.cancelled() => Err(Error::SHUTTING_DOWN),
            _ = select_all(changes) => Ok(true),
            // Boxed to keep the future of an ordinary read small.
            why = Box::pin(self.ops.interrupted(self.caller)) => Err(why),
            () = tokio::time::sleep_until(look_at.unwrap_or(self.until)) => Ok(look_at.is_some()),
        }
    }
}

/// The capacity that one waiting request or watch uses. Released on drop.
pub(super) struct Place {
    _permits: Vec<Permit>,
    gauge: Gauge,
}

impl Place {
    fn new(permits: Vec<Permit>, gauge: &Gauge) -> Self {
        gauge.inc();
        Self { _permits: permits, gauge: gauge.clone() }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.gauge.dec();
    }
}

/// Limits on waiting requests and watches.
pub(super) struct WaitLimits {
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
    pub(super) fn new(limits: &LimitsConfig) -> Self {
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
                permits.push(limit.addresses.of(address).try_take(need).ok_or(SHARE_USED)?);
            }
            if let Some(id) = token_id {
                permits.push(limit.tokens.of(id.to_owned()).try_take(need).ok_or(SHARE_USED)?);
            }
            if bytes.is_some_and(|bytes| bytes >= LARGE_BYTES_MIN) {
                permits.push(limit.large.try_take(need).ok_or(TOO_MANY)?);
            }
            permits.push(limit.all.try_take(need).ok_or(TOO_MANY)?);
        }
        Ok(permits)
    }

    fn reserve_for_site(&self, site: NodeId) -> Result<Permit, Error> {
        self.sites.of(site).try_take(1).ok_or_else(|| {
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
