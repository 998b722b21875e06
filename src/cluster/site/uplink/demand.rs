//! Decides when waiting clients may cause a sync session. Nothing here reads a clock.
//!
//! A client can wait for writes that will never come, and repeat its request for ever. So the backoff
//! belongs to the *token*, which names those writes, and outlasts the request. All tokens also share
//! a budget, of which a wait that succeeds uses nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::pacing::Backoff;
use kvs_core::model::Dot;
use kvs_core::proto::context::{Run, SITE_RUNS_MAX};

/// The bounds on the pause between the sessions for one token. The site's routine sessions go on.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A session for a small token costs this much of the budget, which time refills.
const COST: Duration = Duration::from_secs(2);
const BUDGET: Duration = Duration::from_secs(512);
/// Any session asks about a token of up to this many runs. Larger ones cost more.
const SMALL_RUNS_MAX: usize = 16;
/// How many tokens are remembered while nobody waits for them.
const IDLE_MAX: usize = 256;

pub(super) type Token = Vec<(Dot, Dot)>;

pub(super) fn token_of(runs: &[Run]) -> Token {
    runs.iter().map(|Run(first, last)| (*first, *last)).collect()
}

#[derive(Default)]
struct Wait {
    requests: usize,
    backoff: Backoff,
    next_at: Option<Instant>,
    /// What its sessions have cost, and whether the latest has yet to begin.
    spent: Duration,
    has_paid: bool,
}

#[derive(Default)]
pub(super) struct Demand {
    waits: BTreeMap<Token, Wait>,
    idle: usize,
    /// When the budget will be full again.
    refilled_at: Option<Instant>,
}

impl Demand {
    pub(super) fn begin_wait(&mut self, token: &Token) {
        let wait = self.waits.entry(token.clone()).or_default();
        self.idle -= usize::from(wait.requests == 0 && wait.next_at.is_some());
        wait.requests += 1;
    }

    pub(super) fn end_wait(&mut self, token: &Token, has_succeeded: bool) {
        let Some(wait) = self.waits.get_mut(token) else { return };
        wait.requests -= 1;
        if has_succeeded {
            let spent = std::mem::take(&mut wait.spent).min(BUDGET);
            self.refilled_at = self.refilled_at.and_then(|at| at.checked_sub(spent));
        }
        if wait.requests > 0 {
            return;
        }
        if has_succeeded || wait.next_at.is_none() || self.idle == IDLE_MAX {
            self.waits.remove(token);
        } else {
            self.idle += 1;
        }
    }

    /// Pays for a session on behalf of a waiting token, or returns when to ask again.
    pub(super) fn pay(&mut self, token: &Token, now: Instant) -> Result<(), Instant> {
        let Some(wait) = self.waits.get_mut(token) else { unreachable!("its wait has begun") };
        let units = token.len().div_ceil(SMALL_RUNS_MAX).max(1);
        let cost = COST * u32::try_from(units).unwrap_or(u32::MAX);
        let owed = self.refilled_at.map_or(Duration::ZERO, |at| at - now) + cost;
        let due = (now + owed.saturating_sub(BUDGET)).max(wait.next_at.unwrap_or(now));
        if due > now {
            return Err(due);
        }
        self.refilled_at = Some(now + owed);
        wait.next_at = Some(now + wait.backoff.next(PAUSE_MIN, PAUSE_MAX));
        wait.spent += cost;
        wait.has_paid = true;
        Ok(())
    }

    /// Returns the writes that a new session should ask about. A token has all its runs among them
    /// or none, and the small ones come first, so that large ones cannot push them out.
    pub(super) fn begin_session(&mut self, now: Instant) -> Vec<Run> {
        let is_stale = |wait: &Wait| wait.next_at.is_some_and(|at| at + PAUSE_MAX < now);
        self.waits.retain(|_, wait| wait.requests > 0 || !is_stale(wait));
        self.idle = self.waits.values().filter(|wait| wait.requests == 0).count();
        let mut waits: Vec<_> = self.waits.iter_mut().filter(|(_, it)| it.requests > 0).collect();
        waits.retain(|(token, wait)| wait.has_paid || token.len() <= SMALL_RUNS_MAX);
        waits.sort_by_key(|(token, wait)| (token.len(), !wait.has_paid));
        let mut runs = Vec::new();
        for (token, wait) in waits {
            if runs.len() + token.len() > SITE_RUNS_MAX {
                break;
            }
            wait.has_paid = false;
            runs.extend(token.iter().map(|(first, last)| Run(*first, *last)));
        }
        runs
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_runtime::clock::Clock;

    const SECOND: Duration = Duration::from_secs(1);

    fn token(actor: u64, runs: u64) -> Token {
        (1..=runs).map(|n| (Dot::new(actor, 2 * n), Dot::new(actor, 2 * n))).collect()
    }

    /// For an hour, makes one futile request a second, and an honest one beside it. Returns the runs
    /// of each session that the futile ones have caused, and how many honest ones had no session.
    fn play(futile: impl Fn(u64) -> Token) -> (Vec<usize>, usize) {
        let (mut demand, began) = (Demand::default(), Clock::system().instant());
        let (mut sessions, mut unserved) = (Vec::new(), 0);
        for second in 0..3600 {
            let now = began + SECOND * second;
            let (futile, honest) = (futile(second.into()), token(u64::MAX, 1));
            demand.begin_wait(&futile);
            demand.begin_wait(&honest);
            let has_session = demand.pay(&futile, now).is_ok();
            let is_served = has_session || demand.pay(&honest, now).is_ok();
            if is_served {
                let asked = demand.begin_session(now);
                assert!(asked.iter().any(|run| run.0.actor == u64::MAX));
                sessions.extend(has_session.then_some(asked.len()));
            }
            unserved += usize::from(!is_served);
            demand.end_wait(&honest, is_served);
            demand.end_wait(&futile, false);
            assert!(demand.waits.len() <= IDLE_MAX);
        }
        (sessions, unserved)
    }

    #[test]
    fn a_request_that_is_repeated_in_vain_costs_few_sessions_and_delays_no_other() {
        for runs in [1, 256] {
            let (sessions, unserved) = play(|_| token(1, runs));
            assert!(sessions.len() < 30 && unserved == 0, "{sessions:?}, {unserved}");
        }
    }

    #[test]
    fn ever_new_tokens_share_one_budget() {
        let (sessions, _) = play(|second| token(second, 1));
        assert!(sessions.len() <= 256 + 1800, "{}", sessions.len());
        let (sessions, unserved) = play(|second| token(second, 256));
        assert!(sessions.len() <= 16 + 113 && unserved < 300, "{}, {unserved}", sessions.len());
    }
}
