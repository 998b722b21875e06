//! What a client can do, without HTTP.
//!
//! Each operation is a method of [`Ops`] that takes a `Caller` and enforces every rule about it:
//! rights, limits, waiting and the audit log. A front end only translates, and cannot reach the
//! store in any other way.
//!
//! - Reads: `read` (one key), `list` and `gather` (prefixes), `history` (revisions), `superseded`
//!   (lost writes) and `watch`.
//! - Writes: `write` and `txn`. Every one of them ends in `Ops::commit`.
//! - Other nodes: `strong` (keys that the quorum decides) and `seen` (reading your writes anywhere).
//! - Sites: `uplink` (on a site) and `forwarded` (the requests that a hub runs for one).
//! - Consul's API: `consul`, which builds on all of the above.
//! - The node itself: `status`, `admin` and `sites`.
//! - Shared rules: `access`, `memory`, `waiting`, `turns`, `detached` and `error`.

mod access;
mod admin;
mod budget;
pub(crate) mod consul;
mod delete;
mod detached;
mod error;
mod forwarded;
mod gather;
mod handles;
mod history;
mod list;
mod memory;
mod read;
mod seen;
mod sites;
mod status;
mod strong;
mod superseded;
mod turns;
mod txn;
mod uplink;
mod waiting;
mod watch;
mod write;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use crate::peer::{Tunnel, websocket_accept};
use access::{AccessControl, Bounds, WritesInFlight};
pub(crate) use access::{Admin, Caller, ClientConnection, Rights};
pub use access::{Claims, PublicKeys, SigningKey, TokenError, TokenScope, read_token, sign_token};
pub use consul::Consul;
pub(crate) use error::{Error, Extra, FailedCondition};
use forwarded::Visitors;
pub use handles::{Handles, LeaveRequest};
pub(crate) use list::{ITEMS_MAX, Listing, Lists, RangeConditions, Scan, ScanStream};
use memory::RequestMemory;
pub(crate) use memory::{BodyPermit, Reserved, json_body_bytes};
pub(crate) use read::{Load, Read, ReadConditions, ReadOutcome};
pub(crate) use seen::Seen;
pub(crate) use status::MetricsFormat;
pub(crate) use strong::Consistency;
pub(crate) use superseded::{Report, ReportCursor};
use turns::Turns;
pub(crate) use txn::check_list_length;
pub(crate) use uplink::HubStream;
use waiting::WaitLimits;
pub(crate) use watch::Event;
pub(crate) use write::{Intent, WriteOptions};

use crate::api::code::Code;
use crate::clock::Clock;
use crate::config::Config;
use crate::model::{Member, NodeId};
use crate::store::audit::{Author, RejectedAccess};
use crate::store::feed::FeedPosition;
use crate::store::{SiteReports, Store};
use crate::telemetry::Metrics;

/// Longer paths are truncated in the audit log.
const AUDITED_PATH_CHARS_MAX: usize = 256;

/// The operations of one node, and the limits that all requests share.
pub struct Ops {
    node: Handles,
    access: AccessControl,
    memory: RequestMemory,
    waits: WaitLimits,
    in_flight: WritesInFlight,
    turns: Turns,
    visitors: Visitors,
    /// Locked during an atomic prefix delete.
    atomic_delete: Arc<Mutex<()>>,
    site_reports: Arc<Mutex<SiteReports>>,
    /// Writes that keep running after their client has disconnected.
    detached: TaskTracker,
    /// Ends watches and waiting requests on shutdown.
    stop: CancellationToken,
}

/// The result of a read.
pub(crate) struct Answered<T> {
    pub(crate) value: T,
    /// A watch from here sees every later change.
    pub(crate) position: FeedPosition,
    /// Who has answered, if the keys are strong.
    pub(crate) by: Option<Consistency>,
}

impl fmt::Debug for Ops {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ops").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Ops {
    /// Cancelling `stop` ends all watches and waiting requests.
    #[must_use]
    pub fn new(node: Handles, stop: CancellationToken) -> Arc<Self> {
        let Handles { config, clock, store, keys, .. } = &node;
        Arc::new(Self {
            access: AccessControl::new(keys.clone(), store.watch_system(), config, clock),
            memory: RequestMemory::new(store.clone(), &config.limits),
            waits: WaitLimits::new(&config.limits),
            in_flight: WritesInFlight::default(),
            turns: Turns::new(clock.clone()),
            visitors: Visitors::new(),
            atomic_delete: Arc::default(),
            site_reports: Arc::default(),
            detached: TaskTracker::new(),
            stop,
            node,
        })
    }

    pub(crate) fn config(&self) -> &Arc<Config> {
        &self.node.config
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.node.clock
    }

    pub(crate) fn site_door(&self) -> Option<&Arc<crate::peer::SiteDoor>> {
        self.node.site_door.as_ref()
    }

    pub(crate) fn metrics(&self) -> &Arc<Metrics> {
        &self.node.metrics
    }

    pub(crate) fn memory(&self) -> &RequestMemory {
        &self.memory
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.node.me.id
    }

    pub(crate) fn member(&self) -> &Member {
        &self.node.me
    }

    /// Identifies the sender of a request. `author` has its address, method and route.
    ///
    /// # Errors
    /// `rate_limited`, or `unauthenticated` if the token is invalid, or missing on a node without
    /// anonymous access.
    pub(crate) fn authenticate(
        &self,
        token: Option<&str>,
        author: Author,
        connection: Option<Arc<dyn ClientConnection>>,
    ) -> Result<Caller, Error> {
        let mut caller = self.access.authenticate(token, author.address)?;
        caller.connection = connection;
        if self.is_site() {
            // In this order, a site that has finished syncing is certain to have its scope.
            let syncing = self.check_serving().err();
            let scope = self.store().site_scope().unwrap_or_default();
            caller.bounds = Some(Arc::new(Bounds::Own { scope, syncing }));
        }
        Ok(self.attribute(caller, author))
    }

    /// Names the caller's writes in the audit log, if there is one.
    pub(crate) fn attribute(&self, mut caller: Caller, author: Author) -> Caller {
        if self.is_audited() {
            caller.author = Some(Arc::new(with_claims(author, caller.claims())));
        }
        caller
    }

    /// Admits a request that needs no token, or fails with `rate_limited`.
    pub(crate) fn admit_anyone(&self, address: Option<IpAddr>) -> Result<(), Error> {
        self.access.admit_anyone(address)
    }

    pub(crate) fn asks_for_tokens(&self) -> bool {
        self.node.keys.is_some()
    }

    pub(crate) fn is_audited(&self) -> bool {
        self.node.store.is_audited()
    }

    /// Writes a request to the audit log if `error` denies it access.
    pub(crate) fn audit_denial(&self, error: &Error, token: Option<&str>, by: Author, path: &str) {
        if !error.code.is_denial() {
            return;
        }
        // The closure only runs while the address is within its rate, as it checks a signature.
        self.node.store.note_rejection(by.address, || {
            let claims = token.and_then(|token| self.access.claims(token));
            RejectedAccess {
                status: error.code.info().status,
                code: error.code.info().name,
                missing_scope: match &error.extra {
                    Extra::MissingScope(scope) => Some(scope.clone()),
                    _ => None,
                },
                author: with_claims(by, claims.as_ref()),
                path: path.chars().take(AUDITED_PATH_CHARS_MAX).collect(),
            }
        });
    }

    /// Counts received bytes against `limits.bytes_per_second`.
    pub(crate) fn charge_bytes(&self, caller: &Caller, bytes: usize) {
        self.access.charge_bytes(caller, bytes);
    }

    /// Waits for the writes whose clients have disconnected. Call this after the last request.
    pub async fn finish_writes(&self) {
        self.detached.close();
        self.detached.wait().await;
    }

    fn store(&self) -> &Store {
        &self.node.store
    }

    /// Fails with `syncing` until the initial sync completes.
    fn check_serving(&self) -> Result<(), Error> {
        if !*self.node.syncing.borrow() {
            return Ok(());
        }
        let detail = match self.node.waits_for.borrow().as_str() {
            "" => "this node is waiting for its initial sync; try again".to_owned(),
            why => format!("this node is waiting for its initial sync: {why}; try again"),
        };
        Err(Error::new(Code::Syncing, detail))
    }
}

fn with_claims(mut author: Author, claims: Option<&Claims>) -> Author {
    author.sub = claims.map(|claims| claims.sub.clone());
    author.jti = claims.map(|claims| claims.jti.clone());
    author
}

#[cfg(test)]
impl Ops {
    /// Takes `bytes` of the memory for responses until the result is dropped.
    pub(crate) async fn occupy_response_memory(&self, bytes: usize) -> Result<impl Sized, Error> {
        self.memory.responses.permit(None, bytes).await
    }

    pub(crate) fn handles(&self) -> &Handles {
        &self.node
    }

    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }
}
