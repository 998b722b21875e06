//! The per-peer task, which maintains a connection, pushes writes and schedules sessions.
//!
//! A session runs after each connect, after a missed push, and on request, but only one runs at a
//! time. A failed session needs no cleanup, because the next one finds whatever still differs.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, Sleep};

use super::session::pull;
use super::shared::Shared;
use super::stream::SessionEnd;
use super::{push, system};
use crate::model::Member;
use crate::model::member::SyncReport;
use crate::peer::{self, PeerError};
use crate::proto::wire::Stop;
use crate::telemetry::PeerLabels;

/// The initial retry delay, which doubles after each failure.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(2);
/// The retry delay when the peer is busy or its clock disagrees.
const BUSY_WAIT: Duration = Duration::from_secs(1);
/// The retry delays while merging is paused locally or on the peer. A node starts its own sessions
/// when it recovers, so its peers don't need to poll often.
const PAUSED_WAIT: Duration = Duration::from_secs(1);
const PEER_PAUSED_WAIT: Duration = Duration::from_secs(10);

/// The minimum interval between warnings about the same outage.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The number of consecutive failed sessions that counts as an outage. A single failure is normal
/// when a peer stops.
const SESSIONS_FAILED_MAX: u32 = 2;

/// Requests a session now. The sender, if there is one, receives its report.
pub(super) type Order = Option<oneshot::Sender<SyncReport>>;

pub(super) struct PeerLink {
    shared: Shared,
    member: Member,
    orders: mpsc::Receiver<Order>,
    /// The current retry delay.
    retry: Duration,
    outage: Option<Outage>,
    sessions_failed: u32,
}

/// An ongoing failure to sync, as reported in the log and the `peer_unreached` metric.
struct Outage {
    why: String,
    since: Instant,
    logged_at: Instant,
    labels: PeerLabels,
}

impl PeerLink {
    pub(super) fn new(shared: Shared, member: Member, orders: mpsc::Receiver<Order>) -> Self {
        Self { shared, member, orders, retry: RETRY_MIN, outage: None, sessions_failed: 0 }
    }

    /// Keeps reconnecting until the task is aborted.
    pub(super) async fn run(mut self) {
        loop {
            match self.shared.dialer.clone().dial(&self.member).await {
                Ok(link) => {
                    tracing::debug!(peer = %self.member.name, "connected");
                    self.count_dial("connected");
                    self.shared.dialed(self.member.id, None);
                    self.serve(link).await;
                }
                Err(error) => {
                    self.dial_failed(&error);
                    self.refuse_orders(&error.to_string());
                }
            }
            tokio::time::sleep(self.retry).await;
            self.retry = (self.retry * 2).min(RETRY_MAX);
        }
    }

    fn refuse_orders(&mut self, why: &str) {
        while let Ok(order) = self.orders.try_recv() {
            if let Some(answer) = order {
                let _ = answer.send(SyncReport::failed(self.member.id, why.to_owned()));
            }
        }
    }

    /// Uses one connection until it breaks or a session fails.
    async fn serve(&mut self, link: Arc<dyn peer::Link>) {
        let (lost, mut lost_pushes) = mpsc::channel(1);
        // Subscribe before the first session reads the store, so that no commit is missed by both.
        let feed = self.shared.store.read_feed_from_now();
        let pushing = push::push(self.shared.clone(), link.clone(), self.member.id, feed, lost);
        let telling = system::exchange(self.shared.clone(), link.clone(), self.member.clone());
        tokio::pin!(pushing, telling);
        let (mut session, mut waiting) = (None, Vec::new());
        let mut again: Option<Pin<Box<Sleep>>> = None;
        let mut due: Option<Vec<oneshot::Sender<SyncReport>>> = Some(Vec::new());
        loop {
            if session.is_none()
                && let Some(orders) = due.take()
            {
                waiting = orders;
                session = Some(pull(self.shared.clone(), link.clone(), self.member.id).boxed());
            }
            tokio::select! {
                biased;
                () = link.closed() => break,
                Some((report, end)) = OptionFuture::from(session.as_mut()) => {
                    session = None;
                    for waiting in waiting.drain(..) {
                        let _ = waiting.send(report.clone());
                    }
                    self.note(end, report.error);
                    // Reconnect, in case the connection is at fault.
                    if end == SessionEnd::Failed {
                        break;
                    }
                    // This also cancels any retry left over from an earlier session.
                    again = self.wait_after(end).map(|wait| Box::pin(tokio::time::sleep(wait)));
                    self.retry = RETRY_MIN;
                }
                Some(()) = OptionFuture::from(again.as_mut()) => {
                    again = None;
                    due.get_or_insert_default();
                }
                Some(answer) = self.orders.recv() => {
                    due.get_or_insert_default().extend(answer);
                }
                Some(()) = lost_pushes.recv() => {
                    due.get_or_insert_default();
                }
                never = &mut telling => match never {},
                Err(error) = &mut pushing => {
                    tracing::debug!(peer = %self.member.name, %error, "push ended");
                    break;
                }
            }
        }
        let why = "the connection was lost".to_owned();
        for waiting in waiting.into_iter().chain(due.unwrap_or_default()) {
            let _ = waiting.send(SyncReport::failed(self.member.id, why.clone()));
        }
    }

    /// Updates the peer's status and outage after a session.
    fn note(&mut self, end: SessionEnd, error: Option<String>) {
        let reason = match end {
            SessionEnd::Done | SessionEnd::Busy => None,
            SessionEnd::Failed => Some("session"),
            SessionEnd::Paused => Some("storage_full"),
            SessionEnd::Stopped(Stop::Clocks) => Some("clock"),
            SessionEnd::Stopped(Stop::LetGo) => Some("let_go"),
            SessionEnd::Stopped(Stop::Damaged) => Some("damaged"),
        };
        let failed = end == SessionEnd::Failed;
        self.sessions_failed = if failed { self.sessions_failed.saturating_add(1) } else { 0 };
        self.shared.set_error(self.member.id, reason.and(error.clone()));
        match reason {
            None => self.end_outage(),
            Some(_) if failed && self.sessions_failed < SESSIONS_FAILED_MAX => {}
            Some(reason) => self.log_outage(error.unwrap_or_default(), reason),
        }
    }

    /// Returns the delay before retrying, if this outcome calls for a retry.
    fn wait_after(&self, end: SessionEnd) -> Option<Duration> {
        match end {
            SessionEnd::Done | SessionEnd::Failed => None,
            SessionEnd::Busy | SessionEnd::Stopped(Stop::Clocks) => Some(BUSY_WAIT),
            SessionEnd::Paused if self.shared.store.merge_pause().is_some() => Some(PAUSED_WAIT),
            SessionEnd::Paused | SessionEnd::Stopped(Stop::LetGo | Stop::Damaged) => {
                Some(PEER_PAUSED_WAIT)
            }
        }
    }

    fn dial_failed(&mut self, error: &PeerError) {
        let reason = match error {
            PeerError::Unreachable(_) => "unreachable",
            PeerError::Refused(_) => "refused",
            PeerError::Malformed(_) => "malformed",
        };
        self.count_dial(reason);
        self.shared.dialed(self.member.id, Some(&error.to_string()));
        self.log_outage(error.to_string(), reason);
    }

    fn count_dial(&self, outcome: &'static str) {
        self.shared.metrics.peer_dials.get_or_create(&[("outcome", outcome)]).inc();
    }

    fn log_outage(&mut self, why: String, reason: &'static str) {
        let now = self.shared.clock.instant();
        let told = self.outage.as_ref().is_some_and(|current| {
            current.why == why || now.saturating_duration_since(current.logged_at) < LOG_INTERVAL
        });
        if told {
            return;
        }
        tracing::warn!(
            "cannot sync with {} at {}: {why}; trying again",
            self.member.name,
            self.member.peer
        );
        let since = self.outage.take().map_or(now, |before| {
            self.shared.metrics.peer_unreached.remove(&before.labels);
            before.since
        });
        let labels = [
            ("peer", self.member.name.clone()),
            ("address", self.member.peer.to_string()),
            ("reason", reason.to_owned()),
        ];
        self.shared.metrics.peer_unreached.get_or_create(&labels).set(1);
        self.outage = Some(Outage { why, since, logged_at: now, labels });
    }

    fn end_outage(&mut self) {
        let Some(ended) = self.outage.take() else { return };
        self.shared.metrics.peer_unreached.remove(&ended.labels);
        let lasted = self.shared.clock.instant().saturating_duration_since(ended.since).as_secs();
        tracing::info!(
            "resumed syncing with {} at {} after {lasted} s",
            self.member.name,
            self.member.peer
        );
    }
}

impl Drop for PeerLink {
    fn drop(&mut self) {
        if let Some(ended) = self.outage.take() {
            self.shared.metrics.peer_unreached.remove(&ended.labels);
        }
    }
}
