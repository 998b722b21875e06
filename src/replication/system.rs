//! Replicates the system set immediately, so that revocations take effect everywhere.
//!
//! The dialer keeps one stream open per connection. It sends the full set first and changes
//! afterwards. The peer replies in the same way. Nothing is sent twice on a stream, so nodes that
//! cap or refuse different entries do not keep exchanging them.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::shared::Shared;
use super::stream::{RESPONSE_TIMEOUT, StreamError, receive, send};
use crate::model::{Member, Timestamp};
use crate::peer::{Link, Stream, StreamKind};
use crate::proto::system::SystemSet;
use crate::proto::wire;

/// The delay before reopening a failed stream.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Exchanges the system set with the peer `to` until the connection ends.
pub(super) async fn exchange(shared: Shared, link: Arc<dyn Link>, to: Member) -> Infallible {
    loop {
        let Err(error) = tell(&shared, &to, link.as_ref()).await;
        tracing::debug!(peer = %to.name, %error, "cannot exchange the system set; trying again");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn tell(shared: &Shared, to: &Member, link: &dyn Link) -> Result<Infallible, StreamError> {
    let mut changes = shared.store.watch_system();
    let mut stream = link.open(StreamKind::System).await?;
    let mut exchange = SystemExchange::new(shared, to);
    loop {
        changes.mark_unchanged();
        exchange.send_changes(&mut stream).await?;
        exchange.learn(&receive(&mut stream, RESPONSE_TIMEOUT).await?).await?;
        // Poll even without local changes, because a peer that cannot dial us can only send updates
        // in replies.
        _ = timeout(shared.settings.interval, changes.changed()).await;
    }
}

/// Serves a system stream opened by a peer.
pub(super) async fn answer(
    shared: &Shared,
    from: &Member,
    stream: &mut Stream,
) -> Result<(), StreamError> {
    let mut exchange = SystemExchange::new(shared, from);
    // No timeout is needed, because QUIC detects dead peers.
    while let Some(frame) = stream.receive().await? {
        exchange.learn(&frame).await?;
        exchange.send_changes(stream).await?;
    }
    Ok(())
}

/// One side of a system stream.
struct SystemExchange<'a> {
    shared: &'a Shared,
    peer: &'a Member,
    sent: Arc<SystemSet>,
    /// Both clocks at the previous message.
    previous: (Timestamp, Instant),
}

impl<'a> SystemExchange<'a> {
    fn new(shared: &'a Shared, peer: &'a Member) -> Self {
        let previous = (shared.clock.now(), shared.clock.instant());
        Self { shared, peer, sent: Arc::default(), previous }
    }

    async fn send_changes(&mut self, stream: &mut Stream) -> Result<(), StreamError> {
        let set = self.shared.store.system();
        send(stream, &set.since(&self.sent)).await?;
        self.sent = set;
        Ok(())
    }

    async fn learn(&mut self, frame: &[u8]) -> Result<(), StreamError> {
        let Shared { store, clock, settings, members, .. } = self.shared;
        let (now, instant) = (clock.now(), clock.instant());
        let (then, then_instant) = std::mem::replace(&mut self.previous, (now, instant));
        let members = members.borrow().iter().map(|(member, _)| member.id).collect();
        store.learn_system(&wire::decode(frame)?, &self.peer.name, &members).await?;
        // A slow clock caps dates too early. Once it is corrected, a new stream brings them again.
        if now.since(then) > instant - then_instant + settings.clock_drift_max {
            return Err(StreamError::Ended);
        }
        Ok(())
    }
}
