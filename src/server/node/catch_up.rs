//! Keeps a member that has restarted from serving its old copy of the local keys.
//!
//! A client that built on an old value would overwrite the newer one. But a member has to work
//! offline, so unlike the initial sync, this wait always ends. Other nodes do not learn of it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::ops::Handles;
use kvs_core::model::Member;
use kvs_core::model::member::{MemberState, PeerStatus, Reach};

/// A member that cannot be reached is worth this share of `sync.catch_up_wait`.
const UNREACHED_DIVISOR: u32 = 10;
const POLL_EVERY: Duration = Duration::from_millis(10);

/// How far this node has come with another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Unreached,
    Syncing,
    /// A session is complete, but that member may itself have been behind.
    SyncedWithStarting,
    Synced,
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    CaughtUp,
    Alone,
    TimedOut,
}

/// Returns why the wait is over, or `None` if it goes on.
fn outcome(others: &[Progress], waited: Duration, limit: Duration) -> Option<Outcome> {
    use Progress::{Synced, SyncedWithStarting, Syncing};

    // A member only pushes its writes over a connection of its own, so each one is worth a moment.
    if others.iter().all(|it| *it >= SyncedWithStarting) {
        Some(Outcome::CaughtUp)
    } else if waited < limit / UNREACHED_DIVISOR {
        None
    } else if others.contains(&Syncing) && !others.contains(&Synced) {
        (waited >= limit).then_some(Outcome::TimedOut)
    } else if others.iter().any(|it| *it >= SyncedWithStarting) {
        Some(Outcome::CaughtUp)
    } else {
        Some(Outcome::Alone)
    }
}

/// `settled_after` is the uptime from which the member cannot have been catching up itself.
fn progress(
    member: &Member,
    state: MemberState,
    status: &PeerStatus,
    settled_after: Duration,
) -> Progress {
    let summary = status.summary.map(|held| held.summary);
    let is_settled =
        summary.is_some_and(|it| !it.syncing && it.now.since(member.started_at) >= settled_after);
    match status.last_sync_at {
        Some(_) if is_settled => Progress::Synced,
        Some(_) => Progress::SyncedWithStarting,
        None if status.cannot_sync => Progress::Unreached,
        None if status.reach == Reach::Reached => Progress::Syncing,
        // On a slow link, gossip arrives seconds before a connection is ready.
        None if status.reach == Reach::Untried && state.is_up() => Progress::Syncing,
        None => Progress::Unreached,
    }
}

/// Starts the wait of a member that has data, unless it is alone. The returned future ends the wait.
pub(super) fn start_catch_up(node: &mut Handles) -> Option<impl Future<Output = ()> + use<>> {
    let (members, peers, name) = (node.members.clone(), node.peers.clone(), node.me.name.clone());
    let (clock, limit) = (node.clock.clone(), node.config.sync.catch_up_wait);
    let others = move |waited| {
        // A name counts, not an id, because a member that has lost its disk returns with a new id.
        let mut by_name = BTreeMap::new();
        for (member, state) in members.borrow().iter().filter(|(member, _)| member.name != name) {
            let status = peers.borrow().get(&member.id).cloned().unwrap_or_default();
            let best = by_name.entry(member.name.clone()).or_insert(Progress::Unreached);
            *best = progress(member, *state, &status, limit + waited).max(*best);
        }
        by_name.into_values().collect::<Vec<_>>()
    };
    if *node.syncing.borrow() || outcome(&others(Duration::ZERO), Duration::ZERO, limit).is_some() {
        return None;
    }
    let (catching_up, began) = (watch::Sender::new(true), clock.instant());
    node.catching_up = catching_up.subscribe();
    tracing::info!("catching up with the other members before serving local keys");
    Some(async move {
        loop {
            sleep(POLL_EVERY).await;
            let waited = clock.instant() - began;
            match outcome(&others(waited), waited, limit) {
                None => continue,
                Some(Outcome::CaughtUp) => tracing::info!(?waited, "caught up"),
                Some(Outcome::Alone) => tracing::info!(
                    "cannot reach any member, so serving this node's own copy, which may be old"
                ),
                Some(Outcome::TimedOut) => tracing::warn!(
                    "still syncing after sync.catch_up_wait, so serving this node's own copy, \
                     which may be old until the sync ends"
                ),
            }
            catching_up.send_replace(false);
            return;
        }
    })
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Alone, CaughtUp, TimedOut};
    use super::Progress::{Synced, SyncedWithStarting, Syncing, Unreached};
    use super::*;

    #[test]
    fn the_wait_ends_as_soon_as_no_member_is_worth_waiting_for() {
        let cases: [(&[_], _, _); 7] = [
            (&[], 0, CaughtUp),
            (&[Synced, SyncedWithStarting], 0, CaughtUp),
            (&[Synced, Syncing], 3, CaughtUp),
            (&[SyncedWithStarting, Unreached], 3, CaughtUp),
            (&[Unreached, Unreached], 3, Alone),
            (&[SyncedWithStarting, Syncing], 30, TimedOut),
            (&[Syncing, Unreached], 30, TimedOut),
        ];
        for (others, seconds, expected) in cases {
            let after = |it| outcome(others, Duration::from_secs(it), Duration::from_secs(30));
            let first = (0..60).find_map(|it| Some((it, after(it)?)));
            assert_eq!(first, Some((seconds, expected)), "{others:?}");
        }
    }
}
