//! The state that the streams of one connection share, and the monitoring of the hub.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Site;
use super::downloads::Downloads;
use super::pacer::{Liveness, Pacer, SyncError, TICK};
use super::searches::Order;
use crate::lanes::{Lane, PerLane};
use crate::peer::{Closed, HubPeer, Link, Stream, StreamKind, printable};
use crate::site::queue::KeyQueue;
use crate::site::{LinkError, clock_skew_reason, receive, send, shutdown_reason};
use kvs_core::model::member::SyncResult;
use kvs_core::model::{Dot, Key, Share, Timestamp};
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::site::{
    CloseReason, Difference, HeldRecord, HubResponse, Progress, SiteRequest, Subjects, Welcome,
};
use kvs_store::{ClockReading, HubMergeResult, Txns};

/// How long after a hub has announced its stop a request may wait for the next hub.
const MOVE_WAIT: Duration = Duration::from_secs(4);
/// How much of that may go to the requests that the old hub still has.
const DRAIN_WAIT: Duration = Duration::from_secs(2);

pub(super) type HubLink = Arc<dyn Link<HubPeer>>;

pub(super) struct Connection {
    pub site: Site,
    pub link: HubLink,
    pub welcome: Welcome,
    /// What the hub had of the site's values when the connection began.
    pub uploaded: PerLane<Progress>,
    pub share: Arc<Share>,
    pub hub_clock: Mutex<ClockReading>,
    pub heartbeat_due: Notify,
    pub ended: CancellationToken,
    /// The forwarded requests in progress.
    pub forwards: TaskTracker,
    work: Mutex<Work>,
    changed: Notify,
}

#[derive(Default)]
pub(super) struct Work {
    pub downloads: Downloads,
    pub order: Order,
    /// The writes of each large transaction, by its first dot, until the hub has answered.
    pub large_txns: PerLane<BTreeMap<Dot, Vec<(Dot, Key)>>>,
    /// The keys whose records need no order and which the hub may lack, and those whose large values it does lack.
    pub to_push: KeyQueue,
    pub to_upload: PerLane<KeyQueue>,
    /// The writes that the hub has acknowledged since the session began.
    pub pushed: CausalContext,
    /// The site's dots that the hub is known to have seen. It may never have had their records.
    pub seen: CausalContext,
    /// Each waits for a session that has yet to begin.
    pub sync_waiters: Vec<oneshot::Sender<SyncResult>>,
    /// Whether a push has begun a download. The hub learns of its end only from a session.
    pub owes_session: bool,
    /// Whether the hub's transactions are stored in pieces. It is decided when the first is deferred.
    pub is_hurried: Option<bool>,
    /// Whether the writes that the scope forbids become reports, instead of waiting.
    pub accepts_loss: bool,
    pub pacer: Pacer,
    pub traffic: Traffic,
}

/// What has travelled since the session began.
#[derive(Clone, Copy, Default)]
pub(super) struct Traffic {
    pub rounds: u64,
    pub records_sent: u64,
    pub records_received: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
}

impl Connection {
    pub(super) fn new(
        site: Site,
        link: HubLink,
        welcome: Welcome,
        uploaded: PerLane<Progress>,
        downloads: Downloads,
    ) -> Self {
        let scope = welcome.terms.scope.clone();
        let downloads = downloads.resume(&scope, welcome.id);
        let pacer = Pacer::new(site.settings());
        Self {
            share: Arc::new(Share::new(site.0.node.join.id, scope)),
            hub_clock: Mutex::new((welcome.now, site.clock().instant())),
            site,
            link,
            welcome,
            uploaded,
            heartbeat_due: Notify::new(),
            ended: CancellationToken::new(),
            forwards: TaskTracker::new(),
            work: Mutex::new(Work { downloads, pacer, ..Work::default() }),
            changed: Notify::new(),
        }
    }

    /// Takes over the hub's time and terms, and corrects the writes that need it.
    pub(super) async fn open(self: &Arc<Self>, hello_at: Instant) -> Result<(), LinkError> {
        let site = &self.site;
        let store = self.site.store();
        let Welcome { protocol, name, id, terms, seen, .. } = &self.welcome;
        self.adopt_hub_time(hello_at).await?;
        store.sessions().open(self.hub_time()).await?.ok_or_else(clock_skew_reason)?;
        let seen: CausalContext = seen.iter().copied().collect();
        self.set_seen(seen.clone()).await?;
        store.site().accept_terms(site.0.join_hash, terms.clone(), seen).await?;
        let name = printable(name);
        let address = &self.link.peer().address;
        tracing::info!(protocol, "connected to the hub {name} at {address}");
        site.set_error(None);
        let mut state = site.state();
        state.terms = terms.clone();
        state.connection = Some(self.clone());
        // A wider scope may have keys that those writes changed.
        state.synced_dots = CausalContext::default();
        // The last hub may have lost its disk. The first session confirms the writes again.
        state.confirmed = CausalContext::default();
        let uplink = &mut state.uplink;
        uplink.hub = Some(name);
        uplink.hub_id = Some(*id);
        uplink.address = Some(address.clone());
        uplink.last_contact_at = Some(site.clock().now());
        uplink.has_wrong_clock = false;
        Ok(())
    }

    /// Follows the hub's clock, whose last reading answered a message that was sent at `asked_at`.
    pub(super) async fn adopt_hub_time(&self, asked_at: Instant) -> Result<(), LinkError> {
        let reading @ (_, at) = *self.hub_clock.lock();
        Ok(self.site.store().site().sync_to_hub_clock(reading, at - asked_at).await?)
    }

    /// Takes note of all the hub's runs of this site.
    pub(super) async fn set_seen(&self, seen: CausalContext) -> Result<(), LinkError> {
        self.work().seen.unite(&seen);
        if self.site.store().site().advance_actor_past(seen).await? {
            return Ok(());
        }
        let why = "someone else with this site's join string has used up its write ids; remove the \
                   site, and add it again";
        Err(CloseReason::Refused(why.to_owned()).into())
    }

    /// Holds new requests for the next hub, and waits for those already sent to this one. Returns the
    /// reason to end the connection.
    pub(super) async fn drain(&self) -> LinkError {
        {
            let mut state = self.site.state();
            state.connection = None;
            state.moves_until = Some(self.site.clock().instant() + MOVE_WAIT);
        }
        self.forwards.close();
        let _ = timeout(DRAIN_WAIT + self.link.round_trip(), self.forwards.wait()).await;
        shutdown_reason().into()
    }

    pub(super) fn close(&self) {
        self.site.state().connection = None;
        self.ended.cancel();
        self.link.close(Closed::Lost);
    }

    fn hub_time(&self) -> Timestamp {
        let (reading, at) = *self.hub_clock.lock();
        reading.plus(self.site.clock().instant() - at)
    }

    /// Use [`Self::update_work`] instead if another stream may be waiting for the change.
    pub(super) fn work(&self) -> MutexGuard<'_, Work> {
        self.work.lock()
    }

    pub(super) fn update_work<T>(&self, change: impl FnOnce(&mut Work) -> T) -> T {
        let result = change(&mut self.work());
        self.changed.notify_waiters();
        result
    }

    /// Waits until `holds`. Cancel-safe.
    pub(super) async fn wait_until(&self, holds: impl Fn(&Work) -> bool) {
        loop {
            let changed = self.changed.notified();
            if holds(&self.work()) {
                return;
            }
            changed.await;
        }
    }

    pub(super) fn is_up_to_date(&self) -> bool {
        let work = self.work();
        work.pacer.is_up_to_date()
            && work.downloads.is_idle()
            && work.downloads.deferred.is_empty()
            && self.site.store().site().unsent() == 0
    }

    pub(super) fn expect_answer(&self) {
        self.work().pacer.on_sent(self.link.received());
    }

    /// Asks for heartbeats while nothing arrives, and fails when it is time to give up.
    pub(super) async fn watch_liveness(&self) -> Result<!, LinkError> {
        let Self { site, link, .. } = self;
        let mut has_stepped = false;
        loop {
            site.clock().tick(TICK).await;
            if !site.store().clocks().accepts_push(self.hub_time()) {
                return Err(clock_skew_reason().into());
            }
            // The machine may have been paused, or set wrong. A session ends with the hub's time.
            let was_noticed =
                std::mem::replace(&mut has_stepped, site.store().site().has_machine_stepped());
            if has_stepped && !was_noticed {
                self.update_work(|work| work.pacer.request_session());
            }
            let was_silent = self.work().pacer.is_silent();
            if !was_silent {
                site.store().site().keep_hub_time();
            }
            let liveness = self.work().pacer.tick(link.received(), link.round_trip());
            match liveness {
                Liveness::Heard => site.state().uplink.last_contact_at = Some(site.clock().now()),
                Liveness::Quiet => {}
                Liveness::HeartbeatDue => self.heartbeat_due.notify_one(),
                Liveness::Lost => return Err(LinkError::Silent),
            }
            if self.work().pacer.is_silent() != was_silent {
                self.changed.notify_waiters();
            }
        }
    }

    /// Applies the hub's decisions, and queues what follows from them. If they answer a request, and
    /// were not merely pushed, `listed` has the records that the site named in the request. A newer
    /// record on the site then means that the hub lacks it.
    ///
    /// What belongs to a transaction is not stored, but returned with the other results.
    pub(super) async fn merge_from_hub(
        &self,
        mut differences: Vec<Difference>,
        listed: Option<&[HeldRecord]>,
    ) -> Result<HubMergeResult, LinkError> {
        let count = differences.iter().filter(|it| it.held.is_some()).count() as u64;
        let store = self.site.store();
        let checked = store
            .blocking(|_| differences.iter().all(Difference::is_intact).then_some(differences));
        differences =
            checked.await.ok_or_else(|| LinkError::malformed("a value does not match its hash"))?;
        self.work().downloads.deferred.complete(&mut differences);
        let followed =
            store.site().apply_differences(&self.share, differences, Txns::Defer).await?;
        self.count_records("received", count);
        self.follow_up(&followed, listed, count);
        Ok(followed)
    }

    /// Stores what has been deferred, in one commit.
    pub(super) async fn store_unit(&self, unit: Vec<Difference>) -> Result<(), LinkError> {
        let stored = self.site.store().site().apply_differences(&self.share, unit, Txns::Store);
        self.follow_up(&stored.await?, None, 0);
        Ok(())
    }

    fn follow_up(&self, followed: &HubMergeResult, listed: Option<&[HeldRecord]>, count: u64) {
        self.update_work(|work| {
            work.traffic.records_received += count;
            work.owes_session |= listed.is_none() && !followed.lacking.is_empty();
            for (key, size) in &followed.lacking {
                work.downloads.lacking[Lane::of(*size)].push(key.clone());
            }
            if followed.is_full {
                work.pacer.on_error(SyncError::DiskFull);
                work.downloads.deferred.since = None;
            }
            if let Some(listed) = listed {
                if !followed.lacking.is_empty() {
                    work.downloads.await_lacking();
                }
                work.to_push.extend(followed.newer.iter().cloned());
                if let Some(key) = followed.waiting.clone() {
                    work.pacer.on_error(SyncError::OutOfScope(key));
                }
                // Any other record has come from this hub since, and has overtaken the answer.
                if followed.kept.iter().any(|kept| listed.contains(kept)) {
                    work.pacer.on_error(SyncError::HubBehind);
                }
            }
        });
    }

    pub(super) fn count_records(&self, direction: &'static str, count: u64) {
        let records = &self.site.0.node.metrics.sync_records;
        records.get_or_create(&[("direction", direction)]).inc_by(count);
    }
}

/// A stream of requests. It is only opened for the first one, since many are never needed.
pub(super) struct Requests<'a> {
    connection: &'a Connection,
    stream: Option<Stream>,
}

impl<'a> Requests<'a> {
    pub(super) fn new(connection: &'a Connection) -> Self {
        Self { connection, stream: None }
    }

    pub(super) async fn send(&mut self, request: &SiteRequest) -> Result<(), LinkError> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            none => none.insert(self.connection.link.open(StreamKind::Session).await?),
        };
        let before = stream.bytes_sent();
        self.connection.expect_answer();
        send(stream, request).await?;
        self.connection.work().traffic.bytes_sent += stream.bytes_sent() - before;
        Ok(())
    }

    /// Says who has written the records of the next request.
    pub(super) async fn send_subjects(&mut self, subjects: Subjects) -> Result<(), LinkError> {
        if subjects.is_empty() {
            return Ok(());
        }
        self.send(&SiteRequest::Subjects(subjects)).await
    }

    /// Cancel-safe.
    pub(super) async fn receive(&mut self) -> Result<HubResponse, LinkError> {
        let Some(stream) = &mut self.stream else { return std::future::pending().await };
        let before = stream.bytes_received();
        let response = receive(stream).await?;
        self.connection.work().traffic.bytes_received += stream.bytes_received() - before;
        Ok(response)
    }
}
