//! What a hub keeps in memory about the sites that have connected to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::deliveries::Deliveries;
use super::push_queue::PushQueue;
use super::status_record::Status;
use super::{Hub, TICK};
use crate::lanes::PerLane;
use crate::pacing::Silence;
use crate::peer::{Link, SitePeer};
use crate::site::chunks::IncomingValue;
use crate::site::{LinkError, idle_timeout};
use kvs_core::model::{CaHash, Key, Share, SiteNumber, SiteRecord};
use kvs_core::proto::context::Run;
use kvs_core::proto::site::{CloseReason, Hello, OutboxState};
use kvs_core::proto::wire::RUNS_MAX;
use kvs_store::ClockReading;

/// A site's connection, once it has been welcomed.
pub(super) struct SiteConnection {
    pub id: u64,
    pub link: Arc<dyn Link<SitePeer>>,
    pub site: Arc<SiteRecord>,
    pub share: Arc<Share>,
    pub hello: Hello,
    /// The newest protocol that both ends speak.
    pub protocol: u32,
    pub first_request_at: OnceLock<Instant>,
    /// A time before the site began its present or next session.
    pub before_session: Mutex<Instant>,
    /// What the site has last said about its writes.
    pub outbox: Mutex<Option<OutboxState>>,
    /// When it was last asked for a session because a client is waiting for its writes.
    pub hurried_at: Mutex<Option<Instant>>,
    /// The CAs that the site was told of.
    pub authorities: Vec<CaHash>,
    pub push_queue: PushQueue,
    pub site_clock: Mutex<ClockReading>,
    pub silence: Mutex<Silence>,
    /// Held during each request's work. It adds up the time for which the site has yet to rest.
    pub busy: tokio::sync::Mutex<Duration>,
    /// Held while a value of the large lane is sent, so that a site ties up the memory of only one.
    pub fetching: tokio::sync::Mutex<()>,
    /// The same for the answer to the last step of a session.
    pub changing: tokio::sync::Mutex<()>,
    pub ended: CancellationToken,
    pub ending: Mutex<Option<LinkError>>,
}

impl SiteConnection {
    pub(super) fn close_with(&self, why: LinkError) {
        self.ending.lock().get_or_insert(why);
        self.ended.cancel();
    }

    pub(super) fn site_clock(&self) -> ClockReading {
        *self.site_clock.lock()
    }

    /// Whether the hub has seen all that the site can have got from other members. Call this only for
    /// a request: between its hello and its first request, a site may still be using its old hub.
    pub(super) fn has_caught_up(&self, hub: &Hub) -> bool {
        hub.is_caught_up(*self.first_request_at.get_or_init(|| hub.clock().instant()))
    }

    /// The site's dots that the hub has seen. Leaving out the oldest only makes the site send more.
    pub(super) fn seen_runs(&self, hub: &Hub) -> Vec<Run> {
        let mut runs: Vec<_> =
            hub.store().sessions().context().runs_of(self.site.number()).collect();
        runs.split_off(runs.len().saturating_sub(RUNS_MAX))
    }

    /// Fails if the connection has to end. Call this once in each [`TICK`].
    pub(super) fn check(&self, hub: &Hub, authorities: &[CaHash]) -> Result<(), LinkError> {
        let silence = self.silence.lock().tick(TICK, self.link.received());
        if silence > idle_timeout(self.hello.is_metered) + 4 * self.link.round_trip() {
            return Err(LinkError::Silent);
        }
        if self.authorities != authorities {
            return Err(CloseReason::Changed.into());
        }
        let (shown, at) = self.site_clock();
        Ok(hub.check_clock(shown.plus(hub.clock().instant() - at))?)
    }

    fn prefixes(&self) -> impl Iterator<Item = String> {
        let lost = self.share.number().lost_prefix().to_string();
        self.share.scope.prefixes().map(str::to_owned).chain([lost])
    }
}

/// One site.
#[derive(Default)]
pub(super) struct SiteEntry {
    pub connection: Option<Arc<SiteConnection>>,
    /// Ends the connection that has not been welcomed yet. There is only one at a time.
    pub greeting: CancellationToken,
    /// The earliest time for its next welcome.
    pub next_welcome: Option<Instant>,
    /// The last process that another one has pushed out.
    pub displaced: Option<u64>,
    /// Each site has its own, so that none can resume or spoil another's value.
    pub incoming: PerLane<IncomingValue>,
    /// The memory for the value in the large lane.
    pub incoming_permit: Option<OwnedSemaphorePermit>,
    /// `None` until it has been read.
    pub status: Option<Status>,
    pub deliveries: Deliveries,
}

#[derive(Default)]
pub(super) struct SiteTable {
    all: BTreeMap<SiteNumber, SiteEntry>,
    /// The connected sites by their prefixes.
    by_prefix: BTreeMap<String, BTreeSet<SiteNumber>>,
    /// The sites whose status has changed since it was written.
    pub unwritten: BTreeMap<SiteNumber, Arc<SiteRecord>>,
    /// Set once the hub has sent its sites away.
    pub is_closed: bool,
}

impl SiteTable {
    pub(super) fn entry(&mut self, site: &SiteRecord) -> &mut SiteEntry {
        self.all.entry(site.number()).or_default()
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = &Arc<SiteConnection>> {
        self.all.values().filter_map(|entry| entry.connection.as_ref())
    }

    /// The connections of the sites that hold `key`, some of them more than once.
    pub(super) fn readers<'a>(
        &'a self,
        key: &'a Key,
    ) -> impl Iterator<Item = &'a Arc<SiteConnection>> {
        let text = key.as_str();
        let folders = text.match_indices('/').map(|(at, _)| text.split_at(at).0);
        let sites = folders.chain(["", text]).filter_map(|prefix| self.by_prefix.get(prefix));
        let connections =
            sites.flatten().filter_map(|site| self.all.get(site)?.connection.as_ref());
        connections.filter(|connection| connection.share.holds(key))
    }

    /// Adds a connection, and returns the one that it replaces.
    pub(super) fn insert(
        &mut self,
        connection: &Arc<SiteConnection>,
    ) -> Option<Arc<SiteConnection>> {
        let old = self.entry(&connection.site).connection.clone();
        if let Some(old) = &old {
            self.remove(old);
        }
        for prefix in connection.prefixes() {
            self.by_prefix.entry(prefix).or_default().insert(connection.site.number());
        }
        self.entry(&connection.site).connection = Some(connection.clone());
        old
    }

    /// Removes a connection. Returns `false` if it has been replaced already.
    pub(super) fn remove(&mut self, connection: &Arc<SiteConnection>) -> bool {
        if self
            .entry(&connection.site)
            .connection
            .take_if(|it| Arc::ptr_eq(it, connection))
            .is_none()
        {
            return false;
        }
        for prefix in connection.prefixes() {
            let mut sites = self.by_prefix.remove(&prefix).unwrap_or_default();
            sites.remove(&connection.site.number());
            if !sites.is_empty() {
                self.by_prefix.insert(prefix, sites);
            }
        }
        true
    }

    /// Drops the least advanced value of a site that is away. Returns whether there was one.
    pub(super) fn evict_partial_value(&mut self) -> bool {
        let away = self
            .all
            .values_mut()
            .filter(|it| it.connection.is_none() && it.incoming_permit.is_some());
        let Some(entry) = away.min_by_key(|it| it.incoming.large.progress().offset) else {
            return false;
        };
        entry.incoming.large = IncomingValue::default();
        entry.incoming_permit = None;
        true
    }
}
