//! A member as the *hub* of *sites*, the untrusted nodes that replicate only some prefixes. It
//! admits them, answers their requests and pushes new writes to them.
//!
//! - `directory` stores which sites exist, and `editions` merges concurrent changes to one.
//! - `admission` keeps out a second machine, and the sites that a restore has closed.
//! - `status` stores what the members know about each site, and `health` finds problems in it.
//! - `deliveries` works out up to when this member has all of a site's writes, and `inquiries` asks
//!   the other hubs for that.
//! - `connection` serves one site, with its `requests` and its `push_queue`.
//! - `staging` keeps the large units that sites are sending.
//! - `downloads` bounds the memory for the large values that sites are fetching.
//! - `holds` tells the store which tombstones the sites and the other members may still need.
//! - `site_table` keeps the state that must outlast a connection.

mod admission;
mod connection;
mod deliveries;
mod directory;
mod downloads;
mod editions;
mod health;
mod holds;
mod inquiries;
mod push_queue;
mod requests;
mod site_table;
mod staging;
mod status;
mod status_record;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::hub_links::HubLinks;
use crate::peer::{Link, SiteGate, SitePeer, Stream};
use crate::replication::{SyncRequest, log_panic};
use crate::site::{HANDOVER_POLL, HANDOVER_WAIT};
use crate::units::{Change, Grouper, Unit};
use directory::Directory;
pub use directory::{SiteChange, SiteError};
use downloads::Downloads;
pub use health::{Health, describe_fault};
use kvs_core::model::member::{PeerStatus, Reach};
use kvs_core::model::site::HUBS_MAX;
use kvs_core::model::{CaHash, HubAddress, Member, MemberState, NodeId, SiteRecord, Timestamp};
use kvs_core::proto::site::CloseReason;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::SyncConfig;
use kvs_runtime::telemetry::Metrics;
use kvs_store::feed::{Cause, FeedEntry, FeedReader};
use kvs_store::{NotReady, ReadyFor, StorageFault, Store};
use site_table::{SiteConnection, SiteTable};
pub use status::{SiteState, SiteView};

/// The limit on connections that are waiting for their task.
const ARRIVALS_MAX: usize = 1024;
/// How many threads read the store for sites at once. Sites are served in order of arrival.
const READERS_MAX: usize = 2;
/// The memory for large values that are arriving. Each site sends one at a time.
const INCOMING_BYTES_MAX: usize = 128 << 20;
/// The memory for the answers to the last step of sites' sessions.
const CHANGES_BYTES_MAX: usize = 64 << 20;
/// The pause after reading the feed, so that a busy writer does not wake this task for each commit.
const FEED_PAUSE: Duration = Duration::from_millis(5);
const FEED_ENTRIES_MAX: usize = 8192;
/// How often the connections are checked.
const TICK: Duration = Duration::from_secs(1);
/// How long a shutdown waits to record that the sites are away.
const STOP_WAIT: Duration = Duration::from_millis(500);

/// What a hub needs from the rest of the node.
pub struct HubParts {
    /// The local store.
    pub store: Store,
    /// This node.
    pub me: Member,
    /// The source of time and randomness.
    pub clock: Clock,
    /// Counts refusals.
    pub metrics: Arc<Metrics>,
    /// The `[sync]` settings.
    pub settings: SyncConfig,
    /// `storage.tombstones_kept`.
    pub tombstones_kept: Duration,
    /// All members and their states, from gossip.
    pub members: watch::Receiver<Vec<(Member, MemberState)>>,
    /// When each member entered its state.
    pub since: watch::Receiver<BTreeMap<NodeId, Timestamp>>,
    /// The replication status of each member.
    pub peers: watch::Receiver<BTreeMap<NodeId, PeerStatus>>,
    /// Whether this node is still in its initial sync.
    pub syncing: watch::Receiver<bool>,
    /// Asks for a session with every member.
    pub sync: mpsc::Sender<SyncRequest>,
    /// The connections to the other hubs.
    pub links: HubLinks,
    /// The CAs in `peer.ca`.
    pub authorities: watch::Receiver<Vec<CaHash>>,
    /// Receives the requests that this node runs for a site.
    pub forwarded: mpsc::Sender<Forwarded>,
}

/// A stream on which a site forwards a request.
pub struct Forwarded {
    /// The site.
    pub site: Arc<SiteRecord>,
    /// Where it has connected from.
    pub address: SocketAddr,
    /// Nothing has been read from it yet.
    pub stream: Stream,
    /// Cancelled when the connection ends, as it does when the site is changed or removed.
    pub ended: CancellationToken,
}

/// A handle to this member's sites. Cheap to clone.
#[derive(Clone)]
pub struct Hub(Arc<HubShared>);

struct HubShared {
    node: HubParts,
    /// Lock this before `site_table`.
    directory: Mutex<Directory>,
    site_table: Mutex<SiteTable>,
    /// Held while an operator's change is decided and written.
    editing: tokio::sync::Mutex<()>,
    /// Held from reading a record until the directory has it, so that no older one can follow.
    updating: tokio::sync::Mutex<()>,
    arrivals: mpsc::Sender<Arc<dyn Link<SitePeer>>>,
    /// The sites whose key was refused, and the reasons.
    denials: mpsc::Sender<(Arc<SiteRecord>, String)>,
    status_due: Notify,
    /// When the members were last asked for sessions on a site's behalf.
    asked_at: Mutex<Option<Instant>>,
    // These limits are the sites' own, so that they cannot hold up the members.
    readers: Arc<Semaphore>,
    incoming_budget: Arc<Semaphore>,
    changes_budget: Arc<Semaphore>,
    stagings: staging::Stagings,
    downloads: Downloads,
}

/// Runs the tasks behind a [`Hub`].
pub struct HubRunner {
    hub: Hub,
    arrivals: mpsc::Receiver<Arc<dyn Link<SitePeer>>>,
    denials: mpsc::Receiver<(Arc<SiteRecord>, String)>,
    feed: FeedReader,
}

impl Hub {
    /// Reads the sites' records. No site is served until the runner runs.
    pub fn new(node: HubParts) -> (Self, HubRunner) {
        let (sender, arrivals) = mpsc::channel(ARRIVALS_MAX);
        let (deny, denials) = mpsc::channel(ARRIVALS_MAX);
        let feed = node.store.feed().read_from_now();
        let hub = Self(Arc::new(HubShared {
            directory: Directory::load(&node.store).into(),
            downloads: Downloads::new(node.clock.clone()),
            node,
            site_table: Mutex::default(),
            editing: tokio::sync::Mutex::default(),
            updating: tokio::sync::Mutex::default(),
            arrivals: sender,
            denials: deny,
            status_due: Notify::new(),
            asked_at: Mutex::default(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            incoming_budget: Arc::new(Semaphore::new(INCOMING_BYTES_MAX)),
            changes_budget: Arc::new(Semaphore::new(CHANGES_BYTES_MAX)),
            stagings: staging::Stagings::default(),
        }));
        (hub.clone(), HubRunner { hub, arrivals, denials, feed })
    }

    /// The CAs that sites should trust.
    pub fn authorities(&self) -> Vec<CaHash> {
        self.0.node.authorities.borrow().clone()
    }

    /// Where a site should dial, in order of preference.
    pub fn hubs_for(&self, site: &SiteRecord) -> Vec<HubAddress> {
        if !site.hubs.is_empty() {
            return site.hubs.clone();
        }
        let members = self.0.node.members.borrow();
        let addresses = members.iter().map(|(member, _)| member.peer);
        let mut hubs: Vec<HubAddress> =
            addresses.filter(|it| !it.ip().is_unspecified()).map(Into::into).collect();
        // Each site prefers another member, which spreads the load.
        let rank =
            |hub: &HubAddress| *blake3::hash(format!("{}{hub}", site.id).as_bytes()).as_bytes();
        hubs.sort_by_cached_key(rank);
        hubs.dedup();
        hubs.truncate(HUBS_MAX);
        hubs
    }

    /// The number of all sites, and of those that are connected to this member.
    pub fn counts(&self) -> (usize, usize) {
        (self.directory().records().count(), self.site_table().connections().count())
    }

    /// Asks the sites to move to other hubs, and waits for them to leave. Call this while the node
    /// still serves: a site cannot know what became of a write that raced with the shutdown.
    pub async fn drain_sites(self) {
        self.site_table().is_closed = true;
        self.announce_hubs();
        self.site_table()
            .connections()
            .for_each(|connection| connection.push_queue.announce_stop());
        let until = self.clock().instant() + HANDOVER_WAIT;
        while self.site_table().connections().next().is_some() && self.clock().instant() < until {
            sleep(HANDOVER_POLL).await;
        }
    }

    /// Lets the sites learn of new members before the ones that they know are gone.
    fn announce_hubs(&self) {
        let connections: Vec<_> = self.site_table().connections().cloned().collect();
        for connection in connections {
            connection.push_queue.announce_hubs(self.hubs_for(&connection.site));
        }
    }

    fn store(&self) -> &Store {
        &self.0.node.store
    }

    /// Calls [`Store::read`] with this hub.
    async fn read<T: Send + 'static>(&self, work: impl Fn(&Self) -> T + Send + 'static) -> T {
        let hub = self.clone();
        self.store().read(move |_| work(&hub)).await
    }

    fn clock(&self) -> &Clock {
        &self.0.node.clock
    }

    fn directory(&self) -> MutexGuard<'_, Directory> {
        self.0.directory.lock()
    }

    fn site_table(&self) -> MutexGuard<'_, SiteTable> {
        self.0.site_table.lock()
    }

    /// Fails if sites would be better off with another member. They are told no details.
    fn check_fit(&self) -> Result<(), CloseReason> {
        let is_syncing = *self.0.node.syncing.borrow();
        let why = match self.store().check_readiness(ReadyFor::Sites, is_syncing) {
            Ok(()) if !self.directory().is_stale => return Ok(()),
            Err(NotReady::Syncing | NotReady::Foreign(_)) => "it is still syncing",
            Err(NotReady::Storage(StorageFault::Full | StorageFault::Low { .. })) => {
                "its disk is full"
            }
            Ok(()) | Err(NotReady::Storage(_) | NotReady::Hanging | NotReady::Unreadable) => {
                "its storage has failed"
            }
            Err(NotReady::Clock(_)) => "its clock is in doubt",
            Err(NotReady::Leaving) => "it is leaving the cluster",
        };
        Err(CloseReason::Refused(format!("it serves no sites, because {why}")))
    }

    /// Returns for each other member whether `holds` is true of it. A name counts, not an id, because
    /// a member that has lost its disk comes back with a new id.
    fn test_other_members(&self, holds: impl Fn(&PeerStatus) -> bool) -> Vec<bool> {
        let HubParts { members, peers, me, .. } = &self.0.node;
        let members = members.borrow().clone();
        let mut by_name = BTreeMap::<_, bool>::new();
        for (member, _) in members.iter().filter(|(member, _)| member.name != me.name) {
            *by_name.entry(&member.name).or_default() |=
                peers.borrow().get(&member.id).is_some_and(&holds);
        }
        by_name.into_values().collect()
    }

    fn is_cut_off(&self) -> bool {
        let reached = self.test_other_members(|peer| peer.reach == Reach::Reached);
        !reached.is_empty() && !reached.contains(&true)
    }

    /// Whether this node could catch up with every member now.
    fn reaches_all(&self) -> bool {
        self.holds_for_all(|peer| peer.reach == Reach::Reached)
    }

    /// Whether this node has seen all that any member had at the instant `since`.
    fn is_caught_up(&self, since: Instant) -> bool {
        self.holds_for_all(|peer| peer.synced_from >= Some(since.into_std()))
    }

    fn holds_for_all(&self, holds: impl Fn(&PeerStatus) -> bool) -> bool {
        let each = self.test_other_members(holds);
        // A member that has forgotten the others may have been cut off for weeks.
        if each.is_empty() { !self.store().clocks().has_had_peer() } else { !each.contains(&false) }
    }

    /// Asks for a session with every member, at most once in `sync.interval`.
    fn request_catch_up(&self) {
        self.request_catch_up_after(self.0.node.settings.interval);
    }

    fn request_catch_up_after(&self, pause: Duration) {
        let now = self.clock().instant();
        let mut asked_at = self.0.asked_at.lock();
        if asked_at.is_none_or(|at| now >= at + pause) {
            *asked_at = Some(now);
            let _ = self.0.node.sync.try_send(oneshot::channel().0);
        }
    }

    async fn run_feed_dispatch(&self, mut feed: FeedReader) -> ! {
        let mut grouper = Grouper::default();
        loop {
            if let Ok(first) = feed.next().await {
                let rest = std::iter::from_fn(|| feed.try_next()).take(FEED_ENTRIES_MAX);
                let entries: Vec<_> = std::iter::once(first).chain(rest).collect();
                for entry in entries {
                    self.update_directory(&entry.key).await;
                    match grouper.group(entry) {
                        Some(Change::Single(entry) | Change::Part(entry)) => self.dispatch(&entry),
                        Some(Change::Unit(unit)) => self.dispatch_unit(&unit),
                        None => {}
                    }
                }
            } else {
                self.reload_directory().await;
                self.site_table()
                    .connections()
                    .for_each(|connection| connection.push_queue.request_session());
            }
            sleep(FEED_PAUSE).await;
        }
    }

    fn dispatch(&self, entry: &FeedEntry) {
        for connection in self.site_table().readers(&entry.key) {
            if !self.is_news(connection, entry) {
                continue;
            }
            if entry.is_write() && !entry.header.is_in_txn() {
                connection.push_queue.push(entry, self.clock().instant());
            } else {
                connection.push_queue.request_session();
            }
        }
    }

    /// Gives each site its part of a unit.
    fn dispatch_unit(&self, unit: &Unit) {
        let site_table = self.site_table();
        let mut parts = BTreeMap::new();
        for entry in unit {
            for connection in site_table.readers(&entry.key).filter(|it| self.is_news(it, entry)) {
                let (_, part) = parts.entry(connection.id).or_insert((connection, Unit::new()));
                if part.last().is_none_or(|last| !Arc::ptr_eq(last, entry)) {
                    part.push(entry.clone());
                }
            }
        }
        for (connection, part) in parts.into_values() {
            connection.push_queue.push_unit(part, self.clock().instant());
        }
    }

    /// Whether a site that holds the key has to be told of a change now.
    fn is_news(&self, connection: &SiteConnection, entry: &FeedEntry) -> bool {
        // A record of its own that comes through another hub may be from a copy of the site.
        let is_own = entry.cause == Cause::Client && connection.share.owns(entry.header.dot.actor);
        let is_change = !is_own && (entry.is_write() || entry.cause == Cause::ObservedRemove);
        if is_change && !self.0.node.settings.push {
            connection.push_queue.mark_gap();
        }
        is_change && self.0.node.settings.push
    }

    async fn watch_connections(&self) -> ! {
        let mut members = self.0.node.members.clone();
        loop {
            self.clock().tick(TICK).await;
            if members.borrow_and_update().has_changed() {
                self.announce_hubs();
            }
            if self.directory().is_stale {
                self.reload_directory().await;
            }
            let connections: Vec<_> = self.site_table().connections().cloned().collect();
            if connections.is_empty() {
                continue;
            }
            let fit = self.check_fit();
            let authorities = self.authorities();
            let is_cut_off = self.is_cut_off();
            let system = self.store().system_set().current();
            for connection in connections {
                connection.push_queue.announce_state(is_cut_off, &system);
                self.record_progress(&connection);
                if let Err(unfit) = &fit {
                    connection.close_with(unfit.clone().into());
                } else if let Err(why) = connection.check(self, &authorities) {
                    connection.close_with(why);
                }
            }
        }
    }
}

impl SiteGate for Hub {
    fn admit(&self, link: Arc<dyn Link<SitePeer>>) -> Result<(), String> {
        // A member that is syncing may not have the site's record yet.
        self.check_fit().map_err(|unfit| unfit.to_string())?;
        let found = self.directory().authenticate(link.peer().key);
        if let Err((site, why)) = found {
            if let Some(site) = site {
                // If the queue is full, the site's next attempt is noted instead.
                let _ = self.0.denials.try_send((site, why.clone()));
            }
            return Err(why);
        }
        self.0.arrivals.try_send(link).map_err(|_| "it is too busy for more sites".to_owned())
    }
}

impl HubRunner {
    /// Serves sites until `stop`. Dropping the future ends all their connections.
    pub async fn run(self, stop: CancellationToken) {
        let Self { hub, mut arrivals, mut denials, feed } = self;
        let mut connections = JoinSet::new();
        let accept = async {
            while let Some(link) = arrivals.recv().await {
                connections.spawn(connection::run(hub.clone(), link));
                std::iter::from_fn(|| connections.try_join_next()).for_each(log_panic);
            }
        };
        let note_denials = async {
            while let Some((site, why)) = denials.recv().await {
                hub.load_status(&site).await;
                hub.record_error(&site, &why);
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            never = hub.run_feed_dispatch(feed) => never,
            never = hub.watch_connections() => never,
            never = hub.run_status_writer() => never,
            never = hub.run_hold_rounds() => never,
            never = hub.run_write_back() => never,
            () = hub.answer_hubs() => {}
            () = accept => {}
            () = note_denials => {}
        }
        connections.shutdown().await;
        // If this fails, the member list still shows that the sites are no longer connected here.
        let _ = timeout(STOP_WAIT, hub.write_status()).await;
    }
}

#[cfg(test)]
mod tests {
    use kvs_core::proto::system::SystemSet;

    #[test]
    fn the_schema_is_pinned() {
        kvs_schema::Schema::default()
            .json::<super::status_record::Status>()
            .bincode::<super::inquiries::Question>()
            .bincode::<super::deliveries::Answer>()
            .value(
                "tag of no revocations",
                super::push_queue::revocations_tag(&SystemSet::default()),
            )
            .check("hub");
    }
}
