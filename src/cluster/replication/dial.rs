//! Dials the members that gossip finds, and backs off from those that keep failing.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{AbortHandle, Abortable, Aborted, BoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::Instant;

use super::shared::ReplicationShared;
use crate::peer::{Dialed, Dialer, Link, PeerError};
use kvs_core::model::member::Found;
use kvs_core::model::{Member, NodeId};
use kvs_core::proto::membership::MEMBERS_MAX;

/// A dial may take this long, plus [`PINGS_PER_DIAL`] times what the discovery ping before it took.
const DIAL_WAIT: Duration = Duration::from_secs(5);
const PINGS_PER_DIAL: u32 = 10;
/// The pause after a failed dial is the duration of the failure divided by this, up to
/// [`PAUSE_MAX`].
const FAILURE_PER_PAUSE: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The attempts to connect to one member at one address, since the last success.
struct Attempts {
    member: Member,
    since: Instant,
    /// `None` while a dial is under way.
    next_at: Option<Instant>,
    /// Ends the latest dial, if that was *blind*: no answered ping came before it.
    blind: Option<AbortHandle>,
}

pub(super) struct Dials {
    shared: Arc<ReplicationShared>,
    dialer: Arc<dyn Dialer>,
    attempts: BTreeMap<(NodeId, SocketAddr), Attempts>,
    under_way: FuturesUnordered<Abortable<BoxFuture<'static, (Member, Dialed)>>>,
}

impl Dials {
    pub(super) fn new(shared: Arc<ReplicationShared>, dialer: Arc<dyn Dialer>) -> Self {
        Self { shared, dialer, attempts: BTreeMap::new(), under_way: FuturesUnordered::new() }
    }

    /// Dials a member that gossip has found, unless it is too soon after a failure.
    pub(super) fn on_found(&mut self, Found { member, round_trip, .. }: Found) {
        let now = self.shared.clock.instant();
        if round_trip.is_some() {
            self.give_up_blind_dials(member.id);
        }
        let attempts = self.attempts.get(&(member.id, member.peer));
        // A member that has restarted may have been repaired.
        if !attempts.is_some_and(|it| it.member == member && it.next_at > Some(now)) {
            self.dial(member, round_trip);
        }
    }

    /// A blind dial may have begun in a partition that has just ended. QUIC doubles the pause before
    /// each retransmission, so a new dial gets through sooner.
    fn give_up_blind_dials(&mut self, member: NodeId) {
        for attempts in self.attempts.values_mut().filter(|it| it.member.id == member) {
            if let Some(dial) = attempts.blind.take() {
                dial.abort();
                attempts.next_at = Some(attempts.since);
            }
        }
    }

    /// Dials a member for an operator, who should not have to wait for a pause.
    pub(super) fn dial_now(&mut self, member: Member) {
        self.dial(member, None);
    }

    /// Does nothing if the member has this node's name, is connected, or is being dialed. Two
    /// connections in the same direction could each replace the other.
    fn dial(&mut self, member: Member, round_trip: Option<Duration>) {
        if member.name == self.shared.me.name {
            return;
        }
        let old = self.shared.connections().get(member.id).cloned();
        if old.is_some_and(|old| old.peer().started_at == member.started_at && !old.is_stale()) {
            return;
        }
        let key = (member.id, member.peer);
        if self.attempts.iter().any(|((id, _), it)| *id == member.id && it.next_at.is_none()) {
            return;
        }
        let since = match self.attempts.get(&key) {
            Some(earlier) if earlier.member == member => earlier.since,
            _ => self.shared.clock.instant(),
        };
        if self.attempts.len() >= 2 * MEMBERS_MAX {
            self.attempts.retain(|_, attempts| attempts.next_at.is_none());
        }
        let (dialer, to) = (self.dialer.clone(), member.clone());
        let dial = async move {
            let within = DIAL_WAIT + round_trip.unwrap_or_default() * PINGS_PER_DIAL;
            let result = dialer.dial(&to, within).await;
            (to, result)
        };
        let (dial, abort) = abortable(dial.boxed());
        let blind = round_trip.is_none().then_some(abort);
        self.attempts.insert(key, Attempts { member, since, next_at: None, blind });
        self.under_way.push(dial);
        debug_assert_eq!(
            self.attempts.values().filter(|it| it.next_at.is_none()).count(),
            self.under_way.iter().filter(|it| !it.is_aborted()).count(),
            "an attempt without a dial would keep its member from being dialed again"
        );
    }

    /// Waits for a dial to succeed. Returns `None` once none is under way. Cancel-safe.
    pub(super) async fn next_link(&mut self) -> Option<Arc<dyn Link>> {
        loop {
            match self.under_way.next().await? {
                Ok((member, Ok(link))) => {
                    self.count_dial("connected");
                    self.attempts.remove(&(member.id, member.peer));
                    return Some(link);
                }
                Ok((member, Err(error))) => self.on_failure(&member, &error),
                Err(Aborted) => {}
            }
        }
    }

    fn on_failure(&mut self, member: &Member, error: &PeerError) {
        let reason = match error {
            PeerError::Unreachable(_) => "unreachable",
            PeerError::Rejected(_) => "refused",
            PeerError::Malformed(_) => "malformed",
        };
        self.count_dial(reason);
        let key = (member.id, member.peer);
        let old = self.shared.connections().get(member.id).cloned();
        if old.is_some_and(|old| !old.is_stale()) {
            // The member has dialed this node in the meantime.
            self.attempts.remove(&key);
            return;
        }
        let now = self.shared.clock.instant();
        if let Some(attempts) = self.attempts.get_mut(&key) {
            attempts.next_at =
                Some(now + PAUSE_MAX.min((now - attempts.since) / FAILURE_PER_PAUSE));
        }
        let why = error.to_string();
        self.shared.statuses.on_dial_failed(member, &why, reason);
        self.shared.waiters.fail(member.id, &why);
    }

    fn count_dial(&self, outcome: &'static str) {
        self.shared.metrics.peer_dials.get_or_create(&[("outcome", outcome)]).inc();
    }
}
