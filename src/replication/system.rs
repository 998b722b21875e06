//! Replicates the system set immediately, so that revocations take effect everywhere.
//!
//! The dialer keeps one stream open per connection. It sends the full set first and changes
//! afterwards. The peer replies with anything the dialer is missing.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::shared::Shared;
use super::stream::{RESPONSE_TIMEOUT, StreamError, receive, send};
use crate::model::Member;
use crate::peer::{Link, Stream, StreamKind};
use crate::proto::system::SystemSet;
use crate::proto::wire;

/// The delay before reopening a failed stream.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Exchanges the system set with the peer `to` until the connection ends.
pub(super) async fn exchange(shared: Shared, link: Arc<dyn Link>, to: Member) -> Infallible {
    loop {
        let Err(error) = tell(&shared, link.as_ref()).await;
        tracing::debug!(peer = %to.name, %error, "cannot exchange the system set; trying again");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn tell(shared: &Shared, link: &dyn Link) -> Result<Infallible, StreamError> {
    let mut changes = shared.store.watch_system();
    let mut stream = link.open(StreamKind::System).await?;
    let mut known = SystemSet::default();
    loop {
        let now = changes.borrow_and_update().clone();
        send(&mut stream, &now.without(&known)).await?;
        let theirs = wire::decode(&receive(&mut stream, RESPONSE_TIMEOUT).await?)?;
        learn(shared, &theirs).await?;
        known = SystemSet::clone(&now);
        known.unite(&theirs);
        // Poll even without local changes, because a peer that cannot dial us can only send updates
        // in replies.
        _ = timeout(shared.settings.interval, changes.changed()).await;
    }
}

/// Serves a system stream opened by a peer.
pub(super) async fn answer(shared: &Shared, stream: &mut Stream) -> Result<(), StreamError> {
    let mut known = SystemSet::default();
    // No timeout is needed, because QUIC detects dead peers.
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

async fn learn(shared: &Shared, theirs: &SystemSet) -> Result<(), StreamError> {
    shared.store.change_system(|set, _| set.unite(theirs)).await?;
    Ok(())
}
