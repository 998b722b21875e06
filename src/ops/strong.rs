//! Strong keys: their writes, which the quorum decides, and its voters. `read` and `list` ask the
//! quorum themselves.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};

use super::Ops;
use super::access::{Admin, Caller};
use super::detached::run_to_completion;
use super::error::Error;
use crate::api::code::Code;
use crate::model::condition::Current;
use crate::model::{Condition, Header, Member, Receipt};
use crate::quorum::{Pages, QuorumError, QuorumStatus};
use crate::store::audit::Author;
use crate::store::feed::Scope;
use crate::store::{Entry, Wait, Write, WriteError};

/// The shortest pause before a strong key whose value is about to expire is read again.
const READ_AGAIN_MIN: Duration = Duration::from_millis(5);
/// How long a recovery waits until every peer has either synced or been marked as down.
const RECOVERY_SYNC_WAIT: Duration = Duration::from_secs(60);
const RECOVERY_SYNC_PAUSE: Duration = Duration::from_secs(1);

/// Who answers a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// This node, from its own data.
    Local,
    /// A majority of the voters.
    Quorum,
}

impl Consistency {
    /// Fails if the quorum is asked for keys that it does not decide.
    pub(super) fn check(self, is_strong: bool) -> Result<(), Error> {
        if self == Self::Quorum && !is_strong {
            return Err(Error::bad(
                "`consistency=quorum` only works under `strong/`; to read your own writes of other \
                 keys on any node, send their `Kvs-Seen` header",
            ));
        }
        Ok(())
    }
}

impl Ops {
    /// Limits a read from the majority to half of `quorum.timeout`.
    ///
    /// A failed read is all that tells a holder on a cut-off node to stop, and Consul's clients try
    /// four times. With the whole timeout for each, a holder could outlast its session.
    pub(super) async fn promptly<T, E: Into<Error>>(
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

    /// Starts to read the values in `scope` from the majority, in no order.
    pub(super) async fn strong_pages(&self, scope: &Scope) -> Result<Pages<'_>, Error> {
        let quorum = &self.node.quorum;
        match scope {
            Scope::Key(key) => {
                let found = self.promptly(quorum.read(key)).await?;
                let page = Vec::from_iter(found.map(|entry| (key.clone(), entry)));
                Ok(stream::iter([Ok(page)]).boxed())
            }
            Scope::Below(prefix) => self.promptly(quorum.pages(prefix.into())).await,
            Scope::Starting(prefix) => self.promptly(quorum.pages(prefix.clone())).await,
        }
    }

    /// Has the quorum decide a write. With `wait`, it is tried again whenever a read shows that its
    /// conditions hold.
    pub(super) async fn write_strong(
        &self,
        write: Write,
        author: Option<Arc<Author>>,
        wait: Option<Wait>,
    ) -> Result<Receipt, QuorumError> {
        let quorum = &self.node.quorum;
        let Some(Wait { until, stop }) = wait else { return quorum.write(write, author).await };
        let conditions: Arc<[_]> =
            write.conditions.iter().cloned().chain(write.change.tests()).collect();
        let mut changes = self.store().changes(Scope::Key(write.key.clone()));
        loop {
            let result = quorum.write(write.clone(), author.clone()).await;
            let Err(QuorumError::Rejected(
                WriteError::PreconditionFailed { current } | WriteError::TestFailed { current, .. },
            )) = &result
            else {
                return result;
            };
            let mut current = current.as_ref().map(|entry| entry.header.clone());
            let is_past = |header| conditions.iter().any(|condition| condition.is_past(header));
            if self.clock().instant() >= until || current.as_ref().is_some_and(is_past) {
                return result;
            }
            while self.clock().instant() < until {
                let look_at = self.clock().instant() + self.until_next_look(current.as_ref());
                tokio::select! {
                    biased;
                    () = stop.cancelled() => return Err(WriteError::ShuttingDown.into()),
                    () = changes.next() => {}
                    () = tokio::time::sleep_until(until.min(look_at)) => {}
                }
                let found = quorum.read(&write.key).await?;
                current = found.as_ref().map(|entry| entry.header.clone());
                let conditions = Arc::clone(&conditions);
                // Even on a small value, a patch can take seconds.
                if self.store().blocking(move |_| is_decided(&conditions, found.as_ref())).await {
                    break;
                }
            }
        }
    }

    /// Returns when a request that waits for a strong key has to read it again, even if this node's
    /// copy does not change. The copy may miss a write, and it expires values by another clock.
    pub(super) fn until_next_look(&self, current: Option<&Header>) -> Duration {
        let interval = self.config().sync.interval;
        match current.and_then(|header| header.expires_at) {
            // Once the value is overdue, the pauses grow again.
            Some(at) => at.distance(self.clock().now()).max(READ_AGAIN_MIN).min(interval),
            None => interval,
        }
    }

    pub(crate) async fn quorum(&self, caller: &Caller) -> Result<QuorumStatus, Error> {
        caller.check_token()?;
        Ok(self.node.quorum.status().await?)
    }

    /// Changes the voters and returns once all of them vote. With `recover`, the strong keys continue
    /// from this node's copy.
    pub(crate) async fn set_voters(
        self: &Arc<Self>,
        _: &Admin,
        names: Vec<String>,
        recover: bool,
    ) -> Result<QuorumStatus, Error> {
        Member::check_voters(&names).map_err(|why| Error::bad(why).at("voters"))?;
        self.check_serving()?;
        let ops = Arc::clone(self);
        let change = run_to_completion(&self.detached, async move {
            let quorum = &ops.node.quorum;
            let change = async {
                if recover {
                    // The second round hands what the first has collected to the new voters.
                    let sync = async {
                        ops.sync_for_recovery().await?;
                        ops.sync_for_recovery().await
                    };
                    quorum.recover(&names, sync).await
                } else {
                    quorum.set_voters(&names).await
                }
            };
            ops.stop.run_until_cancelled(change).await.unwrap_or(Err(QuorumError::OutcomeUnknown))
        });
        change.await.map_err(|error| match error {
            QuorumError::OutcomeUnknown => Error::new(
                Code::OutcomeUnknown,
                "the change has begun, but not all voters have confirmed it; follow it with `kvs \
                 quorum`",
            ),
            error => error.into(),
        })
    }

    /// A recovery overwrites the copies of all peers, so it must first have what they have. A peer
    /// that has just died fails its sync until gossip marks it as down.
    async fn sync_for_recovery(&self) -> Result<(), String> {
        let deadline = self.clock().instant() + RECOVERY_SYNC_WAIT;
        loop {
            let reports = self.sync_with_peers().await.map_err(|_| "this node is stopping")?;
            let failed = reports.iter().find_map(|it| Some((it.id, it.error.as_ref()?)));
            let Some((id, error)) = failed else { return Ok(()) };
            if self.clock().instant() >= deadline {
                return Err(format!(
                    "cannot fetch the strong keys of {id} ({error}); try again once that is fixed, \
                     or once `kvs members` shows it as down"
                ));
            }
            tokio::time::sleep(RECOVERY_SYNC_PAUSE).await;
        }
    }
}

/// Whether waiting is over, because the conditions hold or never will.
fn is_decided(conditions: &[Condition], found: Option<&Entry>) -> bool {
    let current = found.map(|Entry { header, body }| Current {
        header,
        displaced_twin: false,
        body: body.as_deref(),
    });
    let is_past = |condition: &Condition| found.is_some_and(|it| condition.is_past(&it.header));
    conditions.iter().all(|condition| condition.holds(current)) || conditions.iter().any(is_past)
}
