//! The tasks that use one connection.
//!
//! Both ends run the same tasks, whichever of them dialed. A connection ends only when it falls
//! silent, is replaced, or the peer closes it. A stream that fails is simply opened again.

use std::sync::Arc;

use tokio::task::JoinSet;

use super::connection::PeerConnection;
use super::pacer::Liveness;
use super::shared::ReplicationShared;
use super::stream::{StreamError, send};
use super::{log_panic, offers, push, push_receiver, schedule, session, system};
use crate::lanes::Lane;
use crate::peer::{Closed, PeerError, Stream, StreamKind};
use crate::quorum::QuorumLink;
use kvs_core::proto::reconcile::SessionError;
use kvs_core::proto::wire::Response;

/// Uses the connection until it ends.
pub(super) async fn run(shared: Arc<ReplicationShared>, connection: Arc<PeerConnection>) {
    if run_tasks(&shared, &connection).await == Closed::Duplicate {
        shared.is_duplicate.cancel();
        let (peer, name) = (&connection.peer().name, &shared.me.name);
        tracing::warn!("{peer} is connected to another {name}, so this one stops at once");
    }
}

async fn run_tasks(shared: &Arc<ReplicationShared>, connection: &Arc<PeerConnection>) -> Closed {
    let _ending = ConnectionGuard { connection, shared };
    let mut tasks = JoinSet::new();
    tasks.spawn(push::run_push(shared.clone(), connection.clone()));
    tasks.spawn(system::run_sender(shared.clone(), connection.clone()));
    tasks.spawn(schedule::run_anti_entropy(shared.clone(), connection.clone()));
    for lane in Lane::ALL {
        tasks.spawn(offers::run_sender(shared.clone(), connection.clone(), lane));
    }
    let (quorum, run_quorum) = shared.quorum.connect(connection.link.clone());
    tasks.spawn(run_quorum);
    tokio::select! {
        biased;
        closed = serve_streams(shared, connection, &quorum) => return closed,
        () = watch_silence(shared, connection, &quorum) => {}
        // These only end with a panic. The next connection starts them again.
        Some(ended) = tasks.join_next() => log_panic(ended),
    }
    Closed::Lost
}

async fn serve_streams(
    shared: &Arc<ReplicationShared>,
    connection: &Arc<PeerConnection>,
    quorum: &QuorumLink,
) -> Closed {
    let mut streams = JoinSet::new();
    loop {
        let (kind, stream) = match connection.link.accept().await {
            Ok(accepted) => accepted,
            Err(closed) => return closed,
        };
        streams.spawn(serve_stream(
            shared.clone(),
            connection.clone(),
            quorum.clone(),
            kind,
            stream,
        ));
        std::iter::from_fn(|| streams.try_join_next()).for_each(log_panic);
    }
}

/// Sends heartbeats while nothing arrives, and returns when it is time to give up.
async fn watch_silence(
    shared: &ReplicationShared,
    connection: &PeerConnection,
    quorum: &QuorumLink,
) {
    let interval = connection.pacer().tick_interval();
    let mut previous = Liveness::Heard;
    loop {
        shared.clock.tick(interval).await;
        let liveness = connection.pacer().tick(connection.link.received(), connection.round_trip());
        match liveness {
            Liveness::Heard => shared.statuses.on_heard(connection.peer().id),
            Liveness::Quiet => {}
            Liveness::Overdue | Liveness::Silent => connection.heartbeat_due.notify_one(),
            Liveness::Lost => return,
        }
        if (liveness == Liveness::Silent) != (previous == Liveness::Silent) {
            quorum.set_silent(liveness == Liveness::Silent);
            shared.connections_changed.notify_one();
            connection.schedule_changed.notify_one();
        }
        previous = liveness;
    }
}

/// Closes and unregisters a connection however its task ends.
struct ConnectionGuard<'a> {
    connection: &'a PeerConnection,
    shared: &'a ReplicationShared,
}

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        let Self { connection, shared } = *self;
        tracing::debug!(peer = %connection.peer().name, "a connection ended");
        connection.link.close(Closed::Lost);
        // If it has been replaced, the new connection serves the orders.
        if shared.connections().remove(connection) {
            shared.connections_changed.notify_one();
            shared.waiters.fail(connection.peer().id, "the connection was lost");
        }
    }
}

/// Serves an incoming stream until it closes. If a session fails, sends the reason to the peer.
async fn serve_stream(
    shared: Arc<ReplicationShared>,
    connection: Arc<PeerConnection>,
    quorum: QuorumLink,
    kind: StreamKind,
    mut stream: Stream,
) {
    let from = connection.peer();
    let result = match kind {
        StreamKind::Push => {
            unless_foreign(&quorum, push_receiver::merge_pushes(&shared, &connection, &mut stream))
                .await
        }
        StreamKind::Offer => {
            unless_foreign(&quorum, offers::merge_offer(&shared, &connection, &mut stream)).await
        }
        StreamKind::Session => {
            unless_foreign(&quorum, session::respond(&shared, &connection, &mut stream)).await
        }
        StreamKind::Deliveries => return shared.hubs.hand_over(stream),
        StreamKind::System => system::merge_updates(&shared, from, &mut stream).await,
        StreamKind::Quorum => quorum.serve_requests(&mut stream).await.map_err(StreamError::from),
        StreamKind::Forward => quorum.serve_forwards(&mut stream).await.map_err(StreamError::from),
        StreamKind::CatchUp => quorum.serve_catch_up(&mut stream).await.map_err(StreamError::from),
    };
    let Err(error) = result else { return };
    if matches!(error, StreamError::Clocks) {
        // Start an outgoing session so that the problem also appears in this node's status and log.
        shared.request_session(from.id);
        return send_and_finish(&mut stream, &Response::WrongClock).await;
    }
    let response = match error {
        // The initiator ends a session early when it has to wait for its turn.
        StreamError::Ended => return,
        StreamError::Peer(PeerError::Unreachable(why)) => {
            return tracing::debug!(peer = %from.name, why, "a stream ended");
        }
        StreamError::Session(SessionError::Busy) => Response::Busy,
        StreamError::OtherQuorum(why) => {
            shared.statuses.set_error(from.id, &why);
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
        send_and_finish(&mut stream, &response).await;
    }
}

/// Runs `merge`, unless the peer belongs to another quorum.
async fn unless_foreign(
    quorum: &QuorumLink,
    merge: impl Future<Output = Result<(), StreamError>>,
) -> Result<(), StreamError> {
    quorum.unless_foreign(merge).await.map_err(StreamError::OtherQuorum)?
}

async fn send_and_finish(stream: &mut Stream, response: &Response) {
    let _ = send(stream, response).await;
    let _ = stream.finish().await;
}
