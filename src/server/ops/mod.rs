//! What a client can do, without HTTP.
//!
//! Each operation takes a `Caller` and enforces every rule about it: rights, limits, waiting and the
//! audit log. A front end only translates, and cannot reach the store in any other way.
//!
//! Every module here is an operation, or a family of them, except for `shared`, their machinery.
//!
//! [`Ops`] has the state that all requests share, and the basic operations on keys:
//! - Reads: `read` (one key), `history` (revisions) and `watch`.
//! - Writes: `write`, `txn` and `delete` (prefixes). `copies` waits until other nodes have them.
//! - `batch` makes many reads or writes that are independent of each other.
//! - Logs: `log` appends, reads and acknowledges entries. `complete` tells whether sites have more.
//! - `health` takes the heartbeats of a site's followers, and checks the site.
//!
//! Everything else has a handle of its own, which builds on an `Ops`:
//! - `Lists` reads prefixes, and `Reports` the writes that were lost.
//! - `RolloutReader` compares a prefix with its manifest and the followers' statuses.
//! - `NodeStatus` describes the node, `Admin` changes it, and `Backups` copies it.
//! - [`Consul`] has the operations of Consul's API.

mod admin;
mod backup;
mod batch;
mod complete;
pub mod consul;
mod copies;
mod delete;
mod health;
mod history;
mod list;
mod log;
mod past;
mod read;
mod reports;
mod restored;
mod rollout;
mod shared;
mod status;
mod txn;
mod watch;
mod write;

use std::sync::Arc;

use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) use admin::Admin;
pub(crate) use backup::Backups;
pub(crate) use batch::{Batch, BatchDone, KeyDone};
pub use consul::Consul;
use consul::Rechecks;
pub(crate) use kvs_cluster::peer::{Tunnel, websocket_accept};
pub(crate) use list::{ITEMS_MAX, Listing, Lists, RangeConditions, Scan, ScanStream};
pub(crate) use log::LogOptions;
pub(crate) use read::{Read, ReadConditions, ReadOutcome, ResponseContent};
pub(crate) use reports::{NamedReport, Reports};
pub(crate) use rollout::RolloutReader;
use shared::access::{AccessControl, WritesInFlight};
pub(crate) use shared::access::{Caller, ClientConnection, Right, Rights};
pub use shared::access::{
    Claims, PublicKeys, SigningKey, TokenError, TokenScope, read_token, sign_token,
};
pub(crate) use shared::authenticator::Authenticator;
use shared::commit::SwapQueues;
pub(crate) use shared::commit::WriteOptions;
pub(crate) use shared::error::{Error, Extra, FailedCondition};
use shared::forwarded::SiteLimits;
pub use shared::handles::{BackupState, Handles, LeaveRequest};
use shared::lock_queues::LockQueues;
use shared::memory::RequestMemory;
pub(crate) use shared::memory::{BodyPermit, Reserved, compute, json_body_bytes};
pub(crate) use shared::seen::Seen;
pub(crate) use shared::strong::Consistency;
use shared::waiting::WaitLimits;
pub(crate) use status::{MetricsFormat, NodeStatus};
pub(crate) use txn::check_list_length;
pub(crate) use watch::{Event, NOWHERE, WatchOptions};
pub(crate) use write::Intent;

use kvs_client::api::code::Code;
use kvs_core::model::{Member, NodeId};
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::Store;
use kvs_store::feed::FeedPosition;

/// The operations of one node, and the limits that all requests share.
pub struct Ops {
    node: Handles,
    access: AccessControl,
    memory: RequestMemory,
    waits: WaitLimits,
    in_flight: WritesInFlight,
    swap_queues: SwapQueues,
    lock_queues: LockQueues,
    rechecks: Rechecks,
    site_limits: SiteLimits,
    followers: health::Followers,
    gap_timers: Arc<log::GapTimers>,
    /// Locked while the sites are checked for a client, which takes time for each.
    checking_sites: Mutex<()>,
    /// Locked during an atomic prefix delete.
    atomic_delete: Arc<Mutex<()>>,
    admin_queues: admin::Queues,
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

impl Ops {
    /// Sets up the limits and the access control that the node's configuration asks for.
    pub fn new(node: Handles) -> Arc<Self> {
        let Handles { config, clock, store, keys, .. } = &node;
        Arc::new(Self {
            access: AccessControl::new(
                keys.clone(),
                store.system_set().watch(),
                config,
                clock,
                node.site.is_some(),
            ),
            memory: RequestMemory::new(&config.limits),
            waits: WaitLimits::new(&config.limits),
            in_flight: WritesInFlight::default(),
            swap_queues: SwapQueues::new(clock.clone()),
            lock_queues: LockQueues::default(),
            rechecks: Rechecks::default(),
            followers: health::Followers::default(),
            gap_timers: Arc::default(),
            checking_sites: Mutex::default(),
            site_limits: SiteLimits::new(),
            atomic_delete: Arc::default(),
            admin_queues: admin::Queues::default(),
            detached: TaskTracker::new(),
            stop: CancellationToken::new(),
            node,
        })
    }

    /// The rest of the node. No key can be written through these.
    pub fn handles(&self) -> &Handles {
        &self.node
    }

    pub(crate) fn config(&self) -> &Arc<Config> {
        &self.node.config
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.node.clock
    }

    pub(crate) fn site_listener(&self) -> Option<&Arc<kvs_cluster::peer::SiteListener>> {
        self.node.site_listener.as_ref()
    }

    pub(crate) fn metrics(&self) -> &Arc<Metrics> {
        &self.node.metrics
    }

    pub(crate) fn authenticator(&self) -> Authenticator<'_> {
        Authenticator::new(self)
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

    /// Ends all watches and waiting requests.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits for the writes whose clients have disconnected. Call this after the last request.
    pub async fn finish_writes(&self) {
        self.detached.close();
        self.detached.wait().await;
    }

    fn store(&self) -> &Store {
        &self.node.store
    }

    fn check_running(&self) -> Result<(), Error> {
        if self.stop.is_cancelled() { Err(Error::SHUTTING_DOWN) } else { self.check_serving() }
    }

    /// Fails with `syncing` unless this node's own copy is fit to be used.
    fn check_serving(&self) -> Result<(), Error> {
        self.check_serving_by(None)
    }

    /// Like [`Self::check_serving`], but the quorum's answers do not have to wait for a catch-up.
    fn check_serving_by(&self, by: Option<Consistency>) -> Result<(), Error> {
        if by != Some(Consistency::Quorum) {
            self.node.check_caught_up()?;
        }
        if let Some(advice) = self.store().votes().foreign_quorum() {
            return Err(Error::new(Code::Syncing, advice));
        }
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

#[cfg(test)]
impl Ops {
    /// Takes `bytes` of the memory for responses until the result is dropped.
    pub(crate) async fn occupy_response_memory(&self, bytes: usize) -> Result<impl Sized, Error> {
        self.memory.responses.permit(None, bytes).await
    }
}
