//! Strong keys: who answers their reads, and when a request that waits has to ask again.

use std::time::Duration;

use super::access::Caller;
use super::error::Error;
use crate::ops::Ops;
use kvs_client::api::code::Code;
use kvs_cluster::quorum::QuorumError;
use kvs_core::model::{Header, Key};
use kvs_store::WriteError;

/// The shortest pause before a strong key whose value is about to expire is read again.
const READ_AGAIN_MIN: Duration = Duration::from_millis(5);

pub(in crate::ops) const NO_VOTERS_HERE: &str =
    ", and its hub asks the voters for it; run `kvs quorum` on a member";

/// Who answers a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// This node, from its own data.
    Local,
    /// A majority of the voters.
    Quorum,
}

impl Consistency {
    /// Decides who answers a read, which is `self` unless the client has `asked` otherwise. Returns
    /// `None` for ordinary keys, which leave no choice.
    pub(in crate::ops) fn unless_overridden(
        self,
        asked: Option<Self>,
        is_strong: bool,
    ) -> Result<Option<Self>, Error> {
        if is_strong {
            return Ok(Some(asked.unwrap_or(self)));
        }
        if asked == Some(Self::Quorum) {
            return Err(Error::bad(
                "`consistency=quorum` only works under `strong/`; to read your own writes of other \
                 keys on any node, send their `Kvs-Seen` header",
            ));
        }
        Ok(None)
    }

    /// Returns who decides the writes of `key`, if it is strong.
    pub(crate) fn of_writes(key: &Key) -> Option<Self> {
        key.is_strong().then_some(Self::Quorum)
    }
}

impl Ops {
    /// Returns how long a waiting request may wait for a route to the majority, if it needs one. Any
    /// longer would keep its client from trying another node.
    pub(in crate::ops) fn route_wait(&self, by: Option<Consistency>) -> Option<Duration> {
        (by == Some(Consistency::Quorum)).then_some(self.config().quorum.timeout)
    }

    /// Limits a read from the majority to half of `quorum.timeout`.
    ///
    /// A failed read is all that tells a holder on a cut-off node to stop, and Consul's clients try
    /// four times. With the whole timeout for each, a holder could outlast its session.
    pub(in crate::ops) async fn with_short_timeout<T, E: Into<Error>>(
        &self,
        read: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Error> {
        match tokio::time::timeout(self.config().quorum.timeout / 2, read).await {
            Ok(result) => result.map_err(Into::into),
            Err(_) => Err(Error::fixed(
                Code::NoQuorum,
                "no majority of the voters answered in time (`kvs quorum` shows them); under /v1, \
                 `?stale` reads this node's copy",
            )),
        }
    }
}

/// Returns when a request that waits for a strong key has to read it again, even if this node's
/// replica does not change. The replica may miss a write, and it expires values by another clock.
pub(in crate::ops) fn poll_interval(ops: &Ops, current: Option<&Header>) -> Duration {
    let interval = ops.config().sync.interval;
    match current.and_then(|header| header.expires_at) {
        // Once the value is overdue, the pauses grow again.
        Some(at) => at.distance(ops.clock().now()).max(READ_AGAIN_MIN).min(interval),
        None => interval,
    }
}

/// Removes the keys that the caller may not read from an error.
pub(in crate::ops) fn redact_keys(mut error: QuorumError, caller: &Caller) -> QuorumError {
    if let QuorumError::Rejected(WriteError::RegisterFull(keys)) = &mut error {
        keys.retain(|key| caller.may_read(key));
    }
    error
}
