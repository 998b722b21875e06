//! Reading your own writes on any node.
//!
//! Each write returns a `Kvs-Seen` token with its dots (write ids). A request that sends the token
//! waits until this node has seen those dots, so the request finds that write or a later one.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::sync::futures::Notified;

use super::access::Caller;
use super::error::Error;
use super::waiting::check_wait;
use crate::ops::Ops;
use kvs_client::api::code::Code;
use kvs_core::model::Dot;
use kvs_core::proto::context::Run;
use kvs_core::proto::wire;
use kvs_runtime::clock::Clock;
use kvs_store::Store;

/// The most tokens in one request.
const TOKENS_MAX: usize = 16;
/// The most actors in one token.
const RUNS_MAX: usize = 16;
const TOKEN_BYTES_MAX: usize = 1024;
pub(in crate::ops) const DEFAULT_WAIT: Duration = Duration::from_secs(5);
/// A busy node makes progress with every commit, which would wake every waiter. So a request that
/// has waited for longer than this rests after each check, for an eighth of its wait so far.
const PROMPT: Duration = Duration::from_millis(20);
const REST_MAX: Duration = Duration::from_secs(1);

/// Some writes, as an opaque token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Seen(Vec<Run>);

impl Seen {
    pub(crate) fn of(dot: Dot) -> Self {
        Self(vec![Run(dot, dot)])
    }

    /// Names these writes, and those of the same actors between them.
    pub(in crate::ops) fn of_all(dots: Vec<Dot>) -> Self {
        let mut runs: Vec<Run> = Vec::new();
        for dot in dots {
            match runs.iter_mut().find(|Run(first, _)| first.actor == dot.actor) {
                Some(Run(first, last)) => {
                    *first = dot.min(*first);
                    *last = dot.max(*last);
                }
                None => runs.push(Run(dot, dot)),
            }
        }
        runs.truncate(RUNS_MAX);
        Self(runs)
    }

    /// Names every write that this process has made.
    pub(in crate::ops) fn all_own_writes(store: &Store) -> Self {
        Self(store.sessions().writes_so_far().into_iter().collect())
    }

    /// Whether this token names the write.
    pub(in crate::ops) fn contains(&self, dot: Dot) -> bool {
        self.0.iter().any(|Run(first, last)| (*first..=*last).contains(&dot))
    }

    pub(in crate::ops) fn runs(&self) -> &[Run] {
        &self.0
    }

    /// Parses a list of tokens into one.
    pub(crate) fn parse<'a>(tokens: impl Iterator<Item = &'a str>) -> Result<Self, Error> {
        let mut all = Vec::new();
        for (count, token) in tokens.enumerate() {
            let bytes = URL_SAFE_NO_PAD.decode(token).ok().filter(|it| it.len() <= TOKEN_BYTES_MAX);
            match bytes.and_then(|bytes| wire::decode::<Vec<(Dot, u64)>>(&bytes).ok()) {
                Some(runs) if count < TOKENS_MAX && runs.len() <= RUNS_MAX => all.extend(runs),
                _ => {
                    return Err(Error::bad(format!(
                        "`Kvs-Seen` must list up to {TOKENS_MAX} tokens from the `Kvs-Seen` headers \
                         of earlier writes, separated by commas"
                    )));
                }
            }
        }
        let run = |(first, last): (Dot, u64)| Run(first, Dot::new(first.actor, last));
        Ok(Self(all.into_iter().map(run).collect()))
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Each run has a single actor, and naming it once keeps the header short.
        let runs: Vec<_> = self.0.iter().map(|Run(first, last)| (first, last.counter)).collect();
        f.write_str(&URL_SAFE_NO_PAD.encode(wire::encode(&runs)))
    }
}

impl Ops {
    /// Whether this node has the writes, or what has replaced them.
    pub(in crate::ops) fn has_seen(&self, seen: &Seen) -> bool {
        if let Some(site) = &self.node.site {
            return site.has_seen(&seen.0);
        }
        let context = self.store().sessions().context();
        seen.0.iter().all(|run| context.covers(*run))
    }

    /// Repeats `check` until it succeeds, whenever this node or its peers may have more writes.
    pub(in crate::ops) async fn await_progress<T>(&self, check: impl Fn() -> Option<T>) -> T {
        let next = || match &self.node.site {
            Some(site) => site.next_progress(),
            None => self.store().next_progress(),
        };
        check_after_each(next, check, self.clock()).await
    }

    /// Waits until this node has seen the writes.
    ///
    /// # Errors
    /// `not_seen_yet` after `wait`, besides the errors of any waiting request.
    pub(crate) async fn await_seen(
        &self,
        caller: &Caller,
        seen: &Seen,
        wait: Option<Duration>,
    ) -> Result<(), Error> {
        let until = self.clock().instant() + check_wait(wait)?.unwrap_or(DEFAULT_WAIT);
        if self.has_seen(seen) {
            return Ok(());
        }
        let _place = self.reserve_wait(caller, 0)?;
        let sessions = async {
            match &self.node.site {
                Some(site) => site.keep_syncing(&seen.0, || self.has_seen(seen)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.await_progress(|| self.has_seen(seen).then_some(())) => return self.recheck(caller),
            never = sessions => never,
            why = self.await_abort(caller) => return Err(why),
            () = tokio::time::sleep_until(until) => {}
        }
        if self.has_seen(seen) {
            return self.recheck(caller);
        }
        Err(Error::new(
            Code::NotSeenYet,
            "this node has not yet received the writes in `Kvs-Seen`, and nothing was read or \
             written; try again, or use the node that took them",
        ))
    }
}

async fn check_after_each<'a, T>(
    next_change: impl Fn() -> Notified<'a>,
    check: impl Fn() -> Option<T>,
    clock: &Clock,
) -> T {
    let began = clock.instant();
    loop {
        // This comes before the check, so that it misses no change.
        let change = next_change();
        if let Some(found) = check() {
            return found;
        }
        let waited = clock.instant() - began;
        if waited > PROMPT {
            tokio::time::sleep(REST_MAX.min(waited / 8)).await;
        }
        change.await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::sync::Notify;
    use tokio::time::{sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_waiter_checks_only_after_a_change_and_ever_more_rarely() {
        let (changes, checks, clock) = (Notify::new(), Cell::new(0), Clock::system());
        let check = || {
            checks.set(checks.get() + 1);
            None::<()>
        };
        let wait = || {
            timeout(Duration::from_secs(30), check_after_each(|| changes.notified(), check, &clock))
        };
        assert!(wait().await.is_err());
        assert_eq!(checks.take(), 1, "nothing has changed");
        let busy = async {
            for _ in 0..30_000 {
                sleep(Duration::from_millis(1)).await;
                changes.notify_waiters();
            }
        };
        assert!(tokio::join!(wait(), busy).0.is_err());
        assert!((30..120).contains(&checks.get()), "{checks:?}");
    }

    #[test]
    fn a_token_with_more_runs_than_a_node_puts_into_one_is_refused() {
        let token = |runs| Seen((1..=runs).map(|it| Run::up_to(Dot::new(it, 1))).collect());
        let parse = |runs| Seen::parse([token(runs).to_string().as_str()].into_iter());
        assert_eq!(parse(16).ok(), Some(token(16)));
        assert!(parse(17).is_err());
    }
}
