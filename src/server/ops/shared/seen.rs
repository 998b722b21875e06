//! Reading your own writes on any node.
//!
//! Each write returns a `Kvs-Seen` token with its dots (write ids). A request that sends the token
//! waits until this node has seen those dots, so the request finds that write or a later one.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::access::Caller;
use super::commit::StoreReader;
use super::error::Error;
use super::waiting::check_wait;
use crate::ops::Ops;
use kvs_client::api::code::Code;
use kvs_core::model::Dot;
use kvs_core::proto::context::Run;
use kvs_core::proto::wire;

/// The most tokens in one request.
const TOKENS_MAX: usize = 16;
/// The most actors in one token.
const RUNS_MAX: usize = 16;
const TOKEN_BYTES_MAX: usize = 1024;
pub(in crate::ops) const DEFAULT_WAIT: Duration = Duration::from_secs(5);
/// The context changes with every commit, which would wake every waiter. So they poll it, and each
/// pause is half as long again as the one before.
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(100);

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
    pub(in crate::ops) fn all_own_writes(store: &StoreReader) -> Self {
        Self(store.writes_so_far().into_iter().collect())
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
                Some(runs) if count < TOKENS_MAX => all.extend(runs),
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
        let context = self.store().context();
        seen.0.iter().all(|run| context.covers(*run))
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
        let poll = async {
            if let Some(site) = &self.node.site {
                return site.await_seen(&seen.0).await;
            }
            let mut pause = POLL_MIN;
            while !self.has_seen(seen) {
                tokio::time::sleep(pause).await;
                pause = POLL_MAX.min(pause + pause / 2);
            }
        };
        tokio::select! {
            biased;
            () = poll => self.recheck(caller),
            why = self.await_abort(caller) => Err(why),
            () = tokio::time::sleep_until(until) => Err(Error::new(
                Code::NotSeenYet,
                "this node has not yet received the writes in `Kvs-Seen`, and nothing was read or \
                 written; try again, or use the node that took them",
            )),
        }
    }
}
