//! Both ends of the connection between a site and its hub.
//!
//! `uplink` runs on the site. It dials, and drives everything but the hub's pushes. `hub` runs on
//! every member. The hub answers each request independently and keeps no state for a sync session,
//! so a site can neither confuse it nor make it wait. What is merged is decided in `store/sites`,
//! and the messages are in [`proto::site`](kvs_core::proto::site).
//!
//! Streams have no timeouts. A site has only a few, and a connection ends when it falls silent.

mod chunks;
mod hub;
mod queue;
mod uplink;

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::peer::{PeerError, Stream};
pub use hub::{
    Forwarded, Health, Hub, HubParts, HubRunner, SiteChange, SiteError, SiteState, SiteView,
    describe_fault,
};
use kvs_core::proto::site::CloseReason;
use kvs_core::proto::wire::{self, WireError};
use kvs_store::{StorageError, WriteError};
pub use uplink::{HubStream, Site, SiteParts, SiteRunner, Uplink};

/// How long a hub that is about to stop waits for its sites to leave. A site only reads the notice
/// once it has received and stored the pushes before it.
const HANDOVER_WAIT: Duration = Duration::from_secs(5);
const HANDOVER_POLL: Duration = Duration::from_millis(10);

const AT_CAP: &str = "writes are waiting until the members can compact their record of this site's \
                      writes; if this lasts, start any member that is down or retire it (see \
                      `kvs leave --help`), and check that the site runs on only one machine";
const OUT_OF_SCOPE: &str = "writes are waiting on the site, because it may not make them. If you \
                            have taken their prefix away by mistake, give it back. If the site \
                            never had it, they may be an attack, so do not let them in. To turn \
                            them into reports, use --accept-loss (see `kvs site set --help`)";

/// How long a site lets its connection be idle. NAT routers forget a flow after 30 s at the earliest.
fn heartbeat_interval(is_metered: bool) -> Duration {
    Duration::from_secs(if is_metered { 25 } else { 4 })
}

/// How long a connection may be silent.
fn idle_timeout(is_metered: bool) -> Duration {
    heartbeat_interval(is_metered) + Duration::from_secs(12)
}

/// Why a connection between a site and its hub has ended.
#[derive(Debug, thiserror::Error)]
enum LinkError {
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("the connection was closed")]
    Closed,
    #[error("it has stopped answering")]
    Silent,
    #[error(transparent)]
    Malformed(#[from] WireError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    ClosedByHub(#[from] CloseReason),
}

impl LinkError {
    fn malformed(what: &str) -> Self {
        WireError(what.to_owned()).into()
    }

    fn unexpected() -> Self {
        Self::malformed("it was not expected")
    }
}

impl From<StorageError> for LinkError {
    fn from(error: StorageError) -> Self {
        Self::Write(error.into())
    }
}

async fn send(stream: &mut Stream, message: &impl Serialize) -> Result<(), LinkError> {
    Ok(stream.send(&wire::encode(message)).await?)
}

/// Cancel-safe.
async fn receive<T: DeserializeOwned>(stream: &mut Stream) -> Result<T, LinkError> {
    Ok(wire::decode(&stream.receive().await?.ok_or(LinkError::Closed)?)?)
}

fn shutdown_reason() -> CloseReason {
    CloseReason::Refused("it is stopping".to_owned())
}

/// One of the clocks has jumped or drifted. The next connection sets the site's again.
fn clock_skew_reason() -> CloseReason {
    let why = "the clocks have moved apart; if this lasts, give the site and the members the same \
               sync.clock_drift_max";
    CloseReason::Refused(why.to_owned())
}
