//! Requests that wait for a change, and the limits on them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::pending;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::select_all;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{OwnedSemaphorePermit as Permit, Semaphore};
use tokio::time::Instant;

use super::Ops;
use super::access::{Caller, TokenError};
use super::error::Error;
use super::memory::LARGE_BYTES_MIN;
use crate::api::code::Code;
use crate::config::LimitsConfig;
use crate::model::Key;
use crate::store::feed::{Changes, Scope};
use crate::store::lock;

const WAIT_MAX: Duration = Duration::from_secs(300);
/// Estimated memory use of a waiting request, excluding its body.
const REQUEST_BYTES: usize = 2048;

const TOO_MANY: &str = "too many requests are waiting or watching (limits.waiting_max, \
                        waiting_bytes_max or connections_max); try again, or omit `wait`";
const SHARE_USED: &str = "too many requests are waiting or watching for this address or token (its \
                          share of limits.waiting_max, waiting_bytes_max or connections_max); try \
                          again, or omit `wait`";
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
        if let Some(visit) = caller.visit() {
            permits.push(visit.reserve_wait()?);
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
///
/// No client may take all the places: an address gets a quarter of each limit, and a token, which
/// many hosts may share, gets half. Large requests together get three quarters, so that even exempt
/// clients cannot use up the memory with a few connections.
pub(super) struct WaitLimits {
    /// The number of connections, waiting requests and bytes, in this order.
    limits: [usize; 3],
    /// What is left of each share that is in use, by owner and index into `limits`.
    shares: Mutex<HashMap<(String, usize), Weak<Semaphore>>>,
}

impl WaitLimits {
    pub(super) fn new(limits: &LimitsConfig) -> Self {
        // Leave some connections for ordinary requests.
        let connections = limits.connections_max / 4 * 3;
        let limits = [connections, limits.waiting_max, limits.waiting_bytes_max];
        Self { limits, shares: Mutex::default() }
    }

    /// Reserves a place for a waiting request of `bytes`, or with `None`, for a watch. Fails with
    /// `overloaded`.
    fn reserve(
        &self,
        address: Option<IpAddr>,
        token_id: Option<&str>,
        bytes: Option<usize>,
    ) -> Result<Vec<Permit>, Error> {
        let needs = [Some(1), bytes.and(Some(1)), bytes];
        let is_large = bytes.is_some_and(|bytes| bytes >= LARGE_BYTES_MIN);
        let owners = [
            address.map(|address| (address.to_string(), 1, SHARE_USED)),
            token_id.map(|id| (format!("token {id}"), 2, SHARE_USED)),
            is_large.then(|| ("large".to_owned(), 3, TOO_MANY)),
            Some(("all".to_owned(), 4, TOO_MANY)),
        ];
        let mut permits = Vec::new();
        for (owner, quarters, detail) in owners.into_iter().flatten() {
            for (index, (limit, need)) in self.limits.into_iter().zip(needs).enumerate() {
                let Some(need) = need else { continue };
                let size = (limit * quarters / 4).max(1);
                // A request larger than a share takes all of it.
                let need = u32::try_from(need.min(size)).unwrap_or(u32::MAX);
                let share = self.share((owner.clone(), index), size);
                let permit = share.try_acquire_many_owned(need);
                permits.push(permit.map_err(|_| Error::fixed(Code::Overloaded, detail))?);
            }
        }
        Ok(permits)
    }

    fn share(&self, name: (String, usize), size: usize) -> Arc<Semaphore> {
        let mut shares = lock(&self.shares);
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

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn addresses_and_tokens_get_a_share_of_each_limit() {
        let waits = WaitLimits { limits: [80, 40, 16 * MIB], shares: Mutex::default() };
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
        for id in 0..1000 {
            waits.reserve(None, Some(&id.to_string()), None).unwrap();
        }
        assert!(waits.shares.lock().unwrap().len() < 100);
    }
}
