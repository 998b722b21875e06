//! Starts the anti-entropy sessions with one peer when its pacer says that they are due.
//!
//! A sync session runs after each connect, after a missed push, and on request. A session that the
//! peer starts serves just as well. A failed session needs no cleanup, because the next one finds
//! whatever still differs.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rand::rngs::StdRng;
use tokio::time::timeout_at;

use super::connection::PeerConnection;
use super::pacer::{NextSession, SessionEnd};
use super::session::pull;
use super::shared::ReplicationShared;
use kvs_core::model::member::SyncResult;

/// Runs the sessions that are due, until the task is aborted.
pub(super) async fn run_anti_entropy(
    shared: Arc<ReplicationShared>,
    connection: Arc<PeerConnection>,
) -> ! {
    let mut rng = shared.clock.rng();
    loop {
        match next_session(&shared, &connection) {
            NextSession::Now => initiate_session(&shared, &connection, &mut rng).await,
            NextSession::At(at) => {
                let _ = timeout_at(at, connection.schedule_changed.notified()).await;
            }
            NextSession::NotDue => connection.schedule_changed.notified().await,
        }
    }
}

fn next_session(shared: &ReplicationShared, connection: &PeerConnection) -> NextSession {
    let waiters = shared.waiters.count(connection.peer().id);
    connection.pacer().next_session(shared.clock.instant(), waiters)
}

async fn initiate_session(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    rng: &mut StdRng,
) {
    // This is set while waiting for the lock too. Otherwise each side could hold its own lock and
    // wait for the other's.
    connection.is_initiating.store(true, Ordering::Relaxed);
    let _running = connection.session.lock().await;
    // If the peer's session had the lock, it may have served the requests.
    if next_session(shared, connection) == NextSession::Now {
        // Later orders need a session that covers the writes made in the meantime.
        let waiters = shared.waiters.count(connection.peer().id);
        let (result, end) = pull(shared, connection).await;
        connection.pacer().attempt_ended(shared.clock.instant(), end, waiters, rng);
        report_failure(shared, connection, end, &result);
        if end != SessionEnd::Busy {
            shared.waiters.answer(waiters, &result);
        }
    }
    connection.is_initiating.store(false, Ordering::Relaxed);
}

/// Shows why a session did not succeed, in the peer's status and in the log.
fn report_failure(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    end: SessionEnd,
    result: &SyncResult,
) {
    let reason = match end {
        SessionEnd::Done | SessionEnd::Busy => return,
        SessionEnd::Failed => "session",
        SessionEnd::Paused | SessionEnd::PeerPaused => "storage_full",
        SessionEnd::WrongClock => "clock",
    };
    let why = result.error.as_deref().unwrap_or_default();
    shared.statuses.set_error(result.id, why);
    if end != SessionEnd::Failed || connection.pacer().keeps_failing() {
        shared.statuses.on_sync_failed(connection.peer(), why, reason);
    }
}
