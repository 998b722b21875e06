//! Decides when to start a session with one peer.
//!
//! A session runs after each connect, after a missed push, and on request. One that the peer starts
//! serves just as well. A failed session needs no cleanup, because the next one finds whatever
//! still differs.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use tokio::time::{sleep, timeout};

use super::connection::Connection;
use super::lock;
use super::session::pull;
use super::shared::Shared;
use super::stream::SessionEnd;
use crate::model::member::SyncReport;

/// How long the accepting end leaves the first session to the dialer, besides two round trips.
const DIALER_HEAD_START: Duration = Duration::from_millis(20);
/// The delay after a session that failed or had to wait. It doubles each time.
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(4);
/// The delay while the clocks disagree, or merging is paused on this node.
const STOPPED_WAIT: Duration = Duration::from_secs(1);
/// The delay while the peer has a problem. It starts its own sessions when it recovers.
const PEER_STOPPED_WAIT: Duration = Duration::from_secs(10);
/// The number of consecutive failed sessions that counts as an outage. A single failure is normal
/// when a peer stops.
const SESSIONS_FAILED_MAX: u32 = 2;

/// Runs the sessions that are due, until the task is aborted.
pub(super) async fn keep_synced(shared: Arc<Shared>, connection: Arc<Connection>) -> Infallible {
    let id = connection.peer().id;
    let orders = || lock(&shared.orders).get(&id).map_or(0, Vec::len);
    let is_due = || {
        let state = connection.state();
        (connection.is_dialed || state.has_greeted)
            && (state.requests > state.requests_served || orders() > 0)
    };
    if !connection.is_dialed && orders() == 0 {
        // The dialer starts the first session. Two at once would cost a brief contact a round trip.
        sleep(DIALER_HEAD_START + 2 * connection.round_trip()).await;
    }
    let mut rng = shared.clock.rng();
    let mut retry = RETRY_MIN;
    let mut failures = 0;
    loop {
        while !is_due() {
            connection.session_due.notified().await;
        }
        // This is set while waiting for the lock too. Otherwise each side could hold its own lock
        // and wait for the other's.
        connection.is_initiating.store(true, Ordering::Relaxed);
        let running = connection.session.lock().await;
        // Later orders need a session that covers the writes made in the meantime.
        let ordered = orders();
        let outcome = if is_due() { Some(pull(&shared, &connection).await) } else { None };
        connection.is_initiating.store(false, Ordering::Relaxed);
        drop(running);
        let Some((report, end)) = outcome else { continue };

        failures = if end == SessionEnd::Failed { failures + 1 } else { 0 };
        note_failure(&shared, &connection, end, &report, failures);
        if end != SessionEnd::Busy {
            answer_orders(&shared, ordered, &report);
        }
        let wait = match end {
            SessionEnd::Done => {
                retry = RETRY_MIN;
                continue;
            }
            // Jitter keeps nodes that turn each other away from doing so again.
            SessionEnd::Busy | SessionEnd::Failed => {
                retry = (retry * 2).min(RETRY_MAX);
                retry.mul_f64(rng.random_range(0.5..1.0))
            }
            SessionEnd::Paused if shared.store.disk().merge_pause().is_none() => PEER_STOPPED_WAIT,
            SessionEnd::Paused | SessionEnd::WrongClock => STOPPED_WAIT,
        };
        // An operator does not have to wait, unless it is for another session.
        let is_ordered = async {
            while orders() <= if end == SessionEnd::Busy { ordered } else { 0 } {
                connection.session_due.notified().await;
            }
        };
        let _ = timeout(wait, is_ordered).await;
    }
}

/// Sends `report` to the oldest `count` orders for its peer.
fn answer_orders(shared: &Shared, count: usize, report: &SyncReport) {
    let mut all = lock(&shared.orders);
    let mut orders = all.remove(&report.id).unwrap_or_default().into_iter();
    for order in orders.by_ref().take(count) {
        let _ = order.send(report.clone());
    }
    if orders.len() > 0 {
        all.insert(report.id, orders.collect());
    }
}

/// Shows why a session did not succeed, in the peer's status and in the log.
fn note_failure(
    shared: &Shared,
    connection: &Connection,
    end: SessionEnd,
    report: &SyncReport,
    failures: u32,
) {
    let reason = match end {
        SessionEnd::Done | SessionEnd::Busy => return,
        SessionEnd::Failed => "session",
        SessionEnd::Paused => "storage_full",
        SessionEnd::WrongClock => "clock",
    };
    let why = report.error.as_deref().unwrap_or_default();
    shared.set_error(report.id, why);
    if end != SessionEnd::Failed || failures >= SESSIONS_FAILED_MAX {
        lock(&shared.outages).begin(connection.peer(), why, reason, shared.clock.instant());
    }
}
