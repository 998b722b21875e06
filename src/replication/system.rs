//! Brings the system set to the peers: at once, as a revoked token must end everywhere.
//!
//! The side that dialed opens one stream a connection and keeps it. It sends what the peer may
//! lack: all at first, then each change. The peer answers with what the sender lacks.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::shared::Shared;
use super::stream::{ANSWER_WAIT, StreamError, receive, send};
use crate::model::Member;
use crate::peer::{Link, Stream, StreamKind};
use crate::proto::system::SystemSet;
use crate::proto::wire;

/// The pause before a stream that ended is opened again.
const AGAIN: Duration = Duration::from_secs(10);

/// Exchanges the system set with the peer `to` until the connection ends.
pub(super) async fn exchange(shared: Shared, link: Arc<dyn Link>, to: Member) -> Infallible {
    loop {
        let Err(error) = tell(&shared, link.as_ref()).await;
        tracing::debug!(peer = %to.name, %error, "cannot exchange the system set; trying again");
        tokio::time::sleep(AGAIN).await;
    }
}

async fn tell(shared: &Shared, link: &dyn Link) -> Result<Infallible, StreamError> {
    let mut changes = shared.store.watch_system();
    let mut stream = link.open(StreamKind::System).await?;
    let mut known = SystemSet::default();
    loop {
        let now = changes.borrow_and_update().clone();
        send(&mut stream, &now.without(&known)).await?;
        let theirs = wire::decode(&receive(&mut stream, ANSWER_WAIT).await?)?;
        learn(shared, &theirs).await?;
        known = SystemSet::clone(&now);
        known.unite(&theirs);
        // also without a change: a peer that cannot dial this node tells its news in its answers
        _ = timeout(shared.settings.interval, changes.changed()).await;
    }
}

/// Answers the stream that a peer opened.
pub(super) async fn answer(shared: &Shared, stream: &mut Stream) -> Result<(), StreamError> {
    let mut known = SystemSet::default();
    // silent between two intervals; the connection notices a peer that is gone
    while let Some(frame) = stream.receive().await? {
        let theirs = wire::decode(&frame)?;
        learn(shared, &theirs).await?;
        known.unite(&theirs);
        let now = shared.store.system();
        send(stream, &now.without(&known)).await?;
        known = SystemSet::clone(&now);
    }
    Ok(())
}

/// Keeps what a peer told.
async fn learn(shared: &Shared, theirs: &SystemSet) -> Result<(), StreamError> {
    shared.store.change_system(|set, _| set.unite(theirs)).await?;
    Ok(())
}
