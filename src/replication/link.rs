//! The tasks that use one connection.
//!
//! Both ends run the same tasks, whichever of them dialed. A connection ends only when it falls
//! silent, is replaced, or the peer closes it. A stream that fails is simply opened again.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::connection::Connection;
use super::shared::Shared;
use super::stream::{StreamError, send};
use super::{log_panic, push, schedule, session, system};
use crate::peer::{Closed, PeerError, Stream, StreamKind};
use crate::proto::reconcile::SessionError;
use crate::proto::wire::Response;
use crate::quorum::QuorumLink;

/// Silence is measured in quarters of the heartbeat interval.
const TICKS_PER_HEARTBEAT: u32 = 4;
/// A busy machine can stall for a moment, so a shorter silence never ends a connection.
const CLOSED_AFTER_MIN: Duration = Duration::from_secs(10);

/// Uses the connection until it ends.
pub(super) async fn run(shared: Arc<Shared>, connection: Arc<Connection>) {
    let _ending = Ending { connection: &connection, shared: &shared };
    let mut tasks = JoinSet::new();
    tasks.spawn(push::keep_pushing(shared.clone(), connection.clone()));
    tasks.spawn(system::keep_telling(shared.clone(), connection.clone()));
    tasks.spawn(schedule::keep_synced(shared.clone(), connection.clone()));
    let (quorum, keep_quorum) = shared.quorum.connect(connection.link.clone());
    tasks.spawn(keep_quorum);
    tokio::select! {
            biased;
            () = serve_streams(&shared, &connection, &quorum) => {}
            () = watch_silence(&shared, &connection) => {}
            // These only end with a panic. The next connection starts them again.
            Some(ended) = tasks.join_next() => log_panic(ended),
    }
}

async fn serve_streams(shared: &Arc<Shared>, connection: &Arc<Connection>, quorum: &QuorumLink) {
    let mut streams = JoinSet::new();
    while let Ok((kind, stream)) = connection.link.accept().await {
        streams.spawn(serve(shared.clone(), connection.clone(), quorum.clone(), kind, stream));
        std::iter::from_fn(|| streams.try_join_next()).for_each(log_panic);
    }
}

/// Sends heartbeats while nothing arrives, and returns when it is time to give up.
async fn watch_silence(shared: &Shared, connection: &Connection) {
    let mut was_silent = false;
    loop {
        let heartbeat = connection.heartbeat;
        let tick = heartbeat / TICKS_PER_HEARTBEAT;
        shared.clock.tick(tick).await;
        let silence = connection.measure_silence(tick);
        // One heartbeat and its acknowledgement serve both ends, so only the dialer sends one
        // as a rule.
        let due = if connection.is_dialed { heartbeat.saturating_sub(tick) } else { heartbeat };
        if silence >= due {
            connection.heartbeat_due.notify_one();
        }
        let patience = heartbeat + tick / 2 + 2 * connection.round_trip();
        let is_silent = silence >= patience;
        if std::mem::replace(&mut was_silent, is_silent) != is_silent {
            shared.change_connections(|all| all.set_silent(connection, is_silent));
            if !is_silent {
                // The peer's clock was forgotten in the meantime.
                connection.request_session();
            }
        }
        if silence.is_zero() {
            shared.heard(connection.peer().id);
        }
        if silence >= (2 * patience).max(CLOSED_AFTER_MIN) {
            return;
        }
    }
}

/// Closes and unregisters a connection however its task ends.
struct Ending<'a> {
    connection: &'a Connection,
    shared: &'a Shared,
}

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        let Self { connection, shared } = *self;
        tracing::debug!(peer = %connection.peer().name, "a connection ended");
        connection.link.close(Closed::Lost);
        if shared.change_connections(|all| all.remove(connection)) {
            shared.fail_orders(connection.peer().id, "the connection was lost");
        }
    }
}

/// Serves an incoming stream until it closes. If a session fails, sends the reason to the peer.
async fn serve(
    shared: Arc<Shared>,
    connection: Arc<Connection>,
    quorum: QuorumLink,
    kind: StreamKind,
    mut stream: Stream,
) {
    let from = connection.peer();
    let result = match kind {
        StreamKind::Push => {
            let merge = push::merge_pushes(&shared, &connection, &mut stream);
            quorum
                .unless_foreign(merge)
                .await
                .unwrap_or_else(|why| Err(StreamError::OtherQuorum(why)))
        }
        StreamKind::System => system::learn(&shared, from, &mut stream).await,
        StreamKind::Quorum => quorum.answer(&mut stream).await.map_err(StreamError::from),
        StreamKind::Forward => quorum.serve_forwards(&mut stream).await.map_err(StreamError::from),
        StreamKind::Session => {
            let respond = session::respond(&shared, &connection, &mut stream);
            quorum
                .unless_foreign(respond)
                .await
                .unwrap_or_else(|why| Err(StreamError::OtherQuorum(why)))
        }
    };
    let Err(error) = result else { return };
    if matches!(error, StreamError::Clocks) {
        // Start an outgoing session so that the problem also appears in this node's status and log.
        shared.session_due(from.id);
        return end_with(&mut stream, &Response::WrongClock).await;
    }
    let response = match error {
        // The initiator ends a session early when it has to wait for its turn.
        StreamError::Ended => return,
        StreamError::Peer(PeerError::Unreachable(why)) => {
            return tracing::debug!(peer = %from.name, why, "a stream ended");
        }
        StreamError::Session(SessionError::Busy) => Response::Busy,
        StreamError::OtherQuorum(why) => {
            shared.set_error(from.id, &why);
            Response::Failed(why)
        }
        StreamError::Refused(why) => {
            // `note_rivals` has already logged this.
            shared.metrics.peer_refused.get_or_create(&[("reason", "name")]).inc();
            Response::Failed(why)
        }
        error => {
            // `peer::framing` has already counted truncated and oversized frames.
            if error.is_malformed() {
                shared.metrics.peer_refused.get_or_create(&[("reason", "malformed")]).inc();
            }
            tracing::warn!(peer = %from.name, %error, "closed a stream from this peer");
            Response::Failed(error.to_string())
        }
    };
    if kind == StreamKind::Session {
        end_with(&mut stream, &response).await;
    }
}

async fn end_with(stream: &mut Stream, response: &Response) {
    let _ = send(stream, response).await;
    let _ = stream.finish().await;
}
