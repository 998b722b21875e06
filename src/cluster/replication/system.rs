//! Replicates the system set immediately, so that revocations take effect everywhere.
//!
//! Each end of a connection keeps one stream open. It sends the full set first and changes
//! afterwards, and the peer acknowledges each with an empty frame. Nothing is sent twice on a
//! stream, so nodes that cap or refuse different entries do not keep exchanging them.

use std::sync::Arc;

use tokio::time::timeout;

use super::connection::PeerConnection;
use super::shared::ReplicationShared;
use super::stream::{StreamError, receive, send};
use super::timing::LONG_PAUSE;
use crate::peer::{Stream, StreamKind};
use kvs_core::model::Member;
use kvs_core::proto::system::SystemSet;
use kvs_core::proto::wire;

/// Sends the system set to the peer until the task is aborted.
pub(super) async fn run_sender(
    shared: Arc<ReplicationShared>,
    connection: Arc<PeerConnection>,
) -> ! {
    loop {
        let Err(error) = send_updates(&shared, &connection).await;
        let peer = &connection.peer().name;
        tracing::debug!(%peer, %error, "cannot send the system set; trying again");
        tokio::time::sleep(LONG_PAUSE).await;
    }
}

async fn send_updates(
    shared: &ReplicationShared,
    connection: &PeerConnection,
) -> Result<!, StreamError> {
    let mut changes = shared.store.system_set().watch();
    let mut stream = connection.link.open(StreamKind::System).await?;
    let mut sent = Arc::<SystemSet>::default();
    loop {
        // Mark before reading, or a change between the two would not be sent.
        changes.mark_unchanged();
        let current = shared.store.system_set().current();
        send(&mut stream, &current.since(&sent)).await?;
        sent = current;
        receive(&mut stream).await?;
        tokio::select! {
            biased;
            // The peer has nothing to say now, so this only returns when the stream has ended.
            _ = stream.receive() => return Err(StreamError::Ended),
            _ = changes.changed() => {}
        }
    }
}

/// Serves a system stream opened by a peer.
pub(super) async fn merge_updates(
    shared: &ReplicationShared,
    from: &Member,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let ReplicationShared { store, clock, settings, .. } = shared;
    loop {
        let then = clock.now();
        let waiting_since = clock.instant();
        if let Ok(received) = timeout(settings.interval, stream.receive()).await {
            let Some(frame) = received? else { return Ok(()) };
            let members = shared.members.borrow().iter().map(|(member, _)| member.id).collect();
            store.system_set().learn(&wire::decode(&frame)?, &from.name, &members).await?;
            send(stream, &()).await?;
        }
        // A slow clock caps dates too early. Once it is corrected, a new stream brings them again.
        if clock.now().since(then) > clock.instant() - waiting_since + settings.clock_drift_max {
            return Ok(());
        }
    }
}
