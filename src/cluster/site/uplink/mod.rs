//! A site's side: it keeps a connection to one hub, and syncs over it.
//!
//! `search` finds the hub. On the `connection`, `ordered` sends the site's small writes in order, and
//! `large_txns` and `push` send the others. `receive` merges the hub's writes, `session` finds what
//! both have missed, and `deferred` holds the hub's transactions until they are whole. Each kind of
//! traffic has a stream of its own, and they share the link equally. The `pacer` decides whether the
//! hub is alive, and when a sync session is due. Each session begins with the `outbox`. `copies`
//! remembers which writes the hub has stored, and `demand` limits the sessions that waiting clients
//! cause.

mod connection;
mod copies;
mod deferred;
mod demand;
mod downloads;
mod large_txns;
mod ordered;
mod outbox;
mod pacer;
mod push;
mod receive;
mod search;
mod searches;
mod session;
mod unit;

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{try_join_all, try_join3, try_join5};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{HANDOVER_POLL, LinkError, send};
use crate::lanes::Lane;
use crate::peer::{HubDialer, Stream, StreamKind};
use connection::Connection;
use demand::{Demand, token_of};
use downloads::Downloads;
use kvs_core::model::member::SyncResult;
use kvs_core::model::{HubAddress, Key, NodeId, Timestamp};
use kvs_core::proto::context::{CausalContext, Run};
use kvs_core::proto::element::ShortId;
use kvs_core::proto::site::{FAULTS_MAX, Join, SiteFault, SiteRequest, Terms};
use kvs_runtime::clock::Clock;
use kvs_runtime::config::SyncConfig;
use kvs_runtime::telemetry::Metrics;
use kvs_store::Store;
use push::Backlog;
use search::{Greeting, Search};

/// How long to wait for the hub's reason after it has closed a stream, besides a round trip.
const CLOSE_WAIT: Duration = Duration::from_secs(1);
/// How long a site that leaves waits for a session.
const LEAVE_WAIT: Duration = Duration::from_secs(10);

/// What a site needs from the rest of the node.
pub struct SiteParts {
    /// The local store.
    pub store: Store,
    /// The join string.
    pub join: Join,
    /// Opens connections to hubs.
    pub dialer: Arc<dyn HubDialer>,
    /// The source of time and randomness.
    pub clock: Clock,
    /// Counts sessions and records.
    pub metrics: Arc<Metrics>,
    /// The `[sync]` settings.
    pub settings: SyncConfig,
    /// This node's software version.
    pub software: String,
    /// Whether this node is still in its initial sync. Its first session clears this.
    pub syncing: watch::Sender<bool>,
    /// Publishes what is blocking the initial sync, or an empty string.
    pub waits_for: watch::Sender<String>,
}

/// The state of a site's connection.
#[derive(Clone, Debug, Default)]
pub struct Uplink {
    /// Whether a hub is answering.
    pub is_connected: bool,
    /// The name of the current or last hub.
    pub hub: Option<String>,
    /// That hub's id.
    pub hub_id: Option<NodeId>,
    /// The address at which it was reached.
    pub address: Option<HubAddress>,
    /// When a hub was last heard.
    pub last_contact_at: Option<Timestamp>,
    /// When the last complete session ended.
    pub last_sync_at: Option<Timestamp>,
    /// Whether the last session on this connection was complete, and nothing is waiting to travel.
    pub is_up_to_date: bool,
    /// Whether a hub has turned the site away because of its clock.
    pub has_wrong_clock: bool,
    /// Why the site is not connected, or cannot sync everything.
    pub error: Option<String>,
    /// If that is because writes are outside its scope, the key of one of them.
    pub waiting: Option<Key>,
}

/// A handle to this site's connection. Cheap to clone.
#[derive(Clone)]
pub struct Site(Arc<SiteShared>);

struct SiteShared {
    node: SiteParts,
    join_hash: [u8; 32],
    /// See [`Hello::process`](kvs_core::proto::site::Hello::process).
    process: u64,
    /// `None` until the node has looked.
    faults: watch::Sender<Option<Vec<SiteFault>>>,
    state: Mutex<State>,
    /// See [`Site::next_progress`].
    progress: Notify,
}

#[derive(Default)]
struct State {
    uplink: Uplink,
    terms: Terms,
    connection: Option<Arc<Connection>>,
    /// Until when requests wait for a connection, because the last hub has sent the site away.
    moves_until: Option<Instant>,
    /// The hub's tag for the revocations that this process has received.
    revocations: ShortId,
    demand: Demand,
    /// Other nodes' writes that the site is known to show.
    synced_dots: CausalContext,
    /// The site's own writes that the current or last hub has stored.
    confirmed: CausalContext,
    /// Includes every write that an operator has told this process to give up. No hub will get it.
    abandoned: CausalContext,
    /// Whether this process will take no more writes. A hub may have been told so.
    has_stopped_writes: bool,
}

/// A stream for a request that the hub runs.
pub struct HubStream {
    /// Nothing has been sent on it yet.
    pub stream: Stream,
    /// Cancelled when the connection ends.
    pub ended: CancellationToken,
    /// Keeps the site from leaving a hub that is about to stop.
    _in_progress: TaskTrackerToken,
}

/// Runs the connection behind a [`Site`].
pub struct SiteRunner(Site);

impl Site {
    /// The site does not dial until the runner runs.
    pub fn new(node: SiteParts) -> (Self, SiteRunner) {
        let join_hash = blake3::hash(node.join.to_text().as_bytes()).into();
        // A new join string is the way back for a site that has missed a change of the CA.
        let terms = node.store.site().terms(join_hash).unwrap_or_default();
        let first = || Terms { authorities: node.join.authorities.clone(), ..Terms::default() };
        let state = State { terms: terms.unwrap_or_else(first), ..State::default() };
        let process = node.clock.actor(node.clock.instant());
        node.metrics.syncing.set(i64::from(*node.syncing.borrow()));
        let faults = watch::Sender::default();
        let (state, progress) = (state.into(), Notify::new());
        let site = Self(Arc::new(SiteShared { node, join_hash, process, faults, state, progress }));
        (site.clone(), SiteRunner(site))
    }

    /// The current state of the connection.
    pub fn status(&self) -> Uplink {
        let connection = self.connection().ok();
        Uplink {
            is_connected: connection.is_some(),
            is_up_to_date: connection.is_some_and(|it| it.is_up_to_date()),
            ..self.state().uplink.clone()
        }
    }

    /// Whether the site is connected, and knows of nothing that it has yet to fetch or compare.
    pub fn has_finished_downloads(&self) -> bool {
        self.connection().is_ok_and(|connection| {
            let downloads = &connection.work().downloads;
            downloads.is_idle() && downloads.ranges.is_empty() && downloads.deferred.is_empty()
        })
    }

    /// Tells the hub what is wrong with this site, now or on the next connection.
    pub fn set_faults(&self, mut faults: Vec<SiteFault>) {
        faults.sort();
        faults.truncate(FAULTS_MAX);
        self.0.faults.send_if_modified(|old| old.replace(faults.clone()) != Some(faults));
    }

    /// Waits for a session that begins after this call.
    ///
    /// # Errors
    /// Fails if the site is not connected, or the connection ends.
    pub async fn sync(&self) -> Result<SyncResult, String> {
        let (waiter, report) = oneshot::channel();
        self.connection()?.update_work(|work| {
            work.sync_waiters.retain(|waiter| !waiter.is_closed());
            work.sync_waiters.push(waiter);
        });
        report.await.map_err(|_| "the connection to the hub was lost".to_owned())
    }

    /// Stops taking writes, delivers all, and tells the hub that none will follow. The caller must stop
    /// the node afterwards.
    ///
    /// # Errors
    /// Says why some writes may be unsent. The site then takes writes again, unless a hub may have
    /// been told that it does not.
    pub async fn leave(&self) -> Result<(), String> {
        let admission = self.store().admission();
        let deliver = || async {
            // Writes that are under way commit before this.
            self.store().feed().position_after_barrier().await;
            let report = timeout(LEAVE_WAIT, self.sync()).await;
            let report = report.map_err(|_| "it is offline, or still sending".to_owned())??;
            let is_sent = self.store().site().unsent() == 0;
            report.error.or((!is_sent).then(|| "some are unsent".to_owned())).map_or(Ok(()), Err)
        };
        if admission.stop_writes() {
            let prepare = async {
                deliver().await?;
                // A write after a reboot would otherwise be unknown to the hub.
                self.store().site().require_hub_at_next_start().await.map_err(|it| it.to_string())
            };
            prepare.await.inspect_err(|_| admission.resume_writes())?;
            self.state().has_stopped_writes = true;
        }
        deliver()
            .await
            .map_err(|why| format!("{why}; it takes no writes until it is restarted online"))
    }

    /// Whether the site is known to show these writes, or what has replaced them.
    pub fn has_seen(&self, runs: &[Run]) -> bool {
        runs.iter().all(|run| {
            self.store().site().has_written_as(run.0.actor) || self.state().synced_dots.covers(*run)
        })
    }

    /// Keeps asking for sessions on behalf of a client that waits for these writes. Only a session
    /// shows that the site has another node's write, or confirms one that was replaced before it left.
    /// `has_succeeded` is asked when the future is dropped.
    pub async fn keep_syncing(&self, runs: &[Run], has_succeeded: impl Fn() -> bool) -> ! {
        let token = token_of(runs);
        self.state().demand.begin_wait(&token);
        let waiting = DropGuard::new(token, |token| {
            let has_succeeded = has_succeeded();
            self.state().demand.end_wait(&token, has_succeeded);
        });
        loop {
            let progress = self.next_progress();
            // A new connection begins with a session anyway.
            if self.connection().is_err() {
                progress.await;
                continue;
            }
            let paid = self.state().demand.pay(&waiting, self.clock().instant());
            match paid {
                Ok(()) => drop(self.sync().await),
                Err(due) => sleep_until(due).await,
            }
        }
    }

    /// Completes when, after this call, the hub confirms writes or the site is known to show more.
    pub fn next_progress(&self) -> Notified<'_> {
        self.0.progress.notified()
    }

    /// Opens a stream for a request that the hub runs.
    ///
    /// # Errors
    /// Fails if the site is not connected. Nothing has been sent then.
    pub async fn open_forward_stream(&self) -> Result<HubStream, String> {
        let (connection, in_progress) = loop {
            match self.connection() {
                Ok(connection) => {
                    // The token comes first, so a drain either waits for it or has closed the tracker.
                    let in_progress = connection.forwards.token();
                    if !connection.forwards.is_closed() {
                        break (connection, in_progress);
                    }
                }
                Err(_) if self.is_moving() => {}
                Err(why) => return Err(why),
            }
            sleep(HANDOVER_POLL).await;
        };
        let stream = connection.link.open(StreamKind::Forward).await.map_err(|e| e.to_string())?;
        connection.expect_answer();
        Ok(HubStream { stream, ended: connection.ended.clone(), _in_progress: in_progress })
    }

    /// Notes whether the hub has missed the quorum for a request. If so, the site tries another.
    pub fn set_missed_quorum(&self, has_missed: bool) {
        if let Ok(connection) = self.connection() {
            connection.update_work(|work| work.pacer.set_missed_quorum(has_missed));
        }
    }

    fn is_moving(&self) -> bool {
        self.state().moves_until.is_some_and(|until| self.clock().instant() <= until)
    }

    fn connection(&self) -> Result<Arc<Connection>, String> {
        let connection = self.state().connection.clone();
        let connection = connection.filter(|it| !it.work().pacer.is_silent());
        connection.ok_or_else(|| "this site is not connected to a hub".to_owned())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock()
    }

    fn store(&self) -> &Store {
        &self.0.node.store
    }

    fn clock(&self) -> &Clock {
        &self.0.node.clock
    }

    fn settings(&self) -> &SyncConfig {
        &self.0.node.settings
    }

    /// Shows a problem in the status, and logs it if it is new.
    fn set_error(&self, error: Option<String>) {
        self.state().uplink.waiting = None;
        if std::mem::replace(&mut self.state().uplink.error, error.clone()) == error {
            return;
        }
        if let Some(error) = &error {
            tracing::warn!("{error}");
        }
        if *self.0.node.syncing.borrow() {
            self.0.node.waits_for.send_replace(error.unwrap_or_default());
        }
    }

    async fn run_dialer(&self) -> ! {
        let search = Search::new(self);
        let mut found = None;
        let mut downloads = Downloads::default();
        loop {
            let (link, greeting) = search.connect(found.take()).await;
            let Greeting { stream: mut message, welcome, uploaded, hello_at } = greeting;
            let connection =
                Arc::new(Connection::new(self.clone(), link, welcome, uploaded, downloads));
            // The runner may be dropped at any point.
            let closing = DropGuard::new(&connection, |it| it.close());
            let leave = async {
                let better = search.await_better_hub(&connection).await;
                if !connection.work().pacer.is_silent() {
                    // Otherwise the requests that this hub is running would have unknown outcomes.
                    connection.drain().await;
                }
                better
            };
            tokio::select! {
                biased;
                Err(error) = run_connection(&connection, &mut message, hello_at) => {
                    search.on_closed(&connection, &error);
                }
                better = leave => found = Some(better),
            }
            drop(closing);
            downloads = std::mem::take(&mut connection.work().downloads);
            // If storage has failed, reopening it has the same effect.
            let _ = self.store().site().forget_hub_clock().await;
        }
    }
}

async fn run_connection(
    connection: &Arc<Connection>,
    message: &mut Stream,
    hello_at: Instant,
) -> Result<!, LinkError> {
    // The stream has to stay open for as long as the connection, or the hub would end that.
    let mut reporting = Box::pin(report_faults(connection)).fuse();
    let error = tokio::select! {
        biased;
        // If this fails, so does the rest, and that knows why.
        Ok(never) = &mut reporting => never,
        Err(error) = run_sync(connection, message, hello_at) => error,
    };
    if matches!(error, LinkError::Write(_)) {
        // A site whose storage fails never gets any further, and the hub has to learn why.
        let _ = timeout(CLOSE_WAIT + connection.link.round_trip(), reporting).await;
    }
    Err(error)
}

/// This has a stream of its own and needs no write, so it works whatever the disk does.
async fn report_faults(connection: &Connection) -> Result<!, LinkError> {
    let mut faults = connection.site.0.faults.subscribe();
    let mut stream = connection.link.open(StreamKind::Session).await?;
    loop {
        let latest = faults.borrow_and_update().clone();
        if let Some(latest) = latest {
            send(&mut stream, &SiteRequest::Health(latest)).await?;
        }
        faults.changed().await.map_err(|_| LinkError::Closed)?;
    }
}

async fn run_sync(
    connection: &Arc<Connection>,
    message: &mut Stream,
    hello_at: Instant,
) -> Result<!, LinkError> {
    connection.open(hello_at).await?;
    // The feed begins before the search for unsent writes, so none is missed by both.
    let feed = connection.site.store().feed().read_from_now();
    let requests = Box::pin(try_join5(
        try_join3(
            ordered::watch_writes(connection, feed),
            ordered::run_sender(connection),
            try_join_all(Lane::ALL.map(|lane| large_txns::run_sender(connection, lane))),
        ),
        push::run_backlog(connection, Backlog::Records),
        try_join_all(Lane::ALL.map(|lane| push::run_backlog(connection, Backlog::Values(lane)))),
        session::run_anti_entropy(connection),
        try_join_all(Lane::ALL.map(|lane| receive::run_pull(connection, lane))),
    ));
    let mut listening = Box::pin(receive::receive_messages(connection, message));
    let error = tokio::select! {
        biased;
        failed = &mut listening => return failed,
        failed = connection.watch_liveness() => return failed,
        Err(error) = requests => error,
    };
    if matches!(error, LinkError::Peer(_) | LinkError::Closed)
        && let Ok(reason) = timeout(CLOSE_WAIT + connection.link.round_trip(), listening).await
    {
        return reason;
    }
    Err(error)
}

impl SiteRunner {
    /// Keeps the site connected until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(Box::pin(self.0.run_dialer())).await;
    }
}
