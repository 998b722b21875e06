//! Connects the parts of a node with bounded channels, and owns their tasks.
//!
//! The store, the clock and the transport come from the caller, so `kvs serve` and the simulator run
//! the same node.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::gossip_keys::{KeyRotation, SecretFile};
use super::{NodeError, catch_up, members, tasks};
use crate::http;
use crate::ops::{Backups, Consul, Handles, Ops, PublicKeys, Reports};
use kvs_cluster::HubLinks;
use kvs_cluster::gossip::{Datagrams, Gossip};
use kvs_cluster::peer::{Dialer, Endpoint, HubDialer, Link};
use kvs_cluster::quorum::Quorum;
use kvs_cluster::replication::Replication;
use kvs_cluster::site::{Forwarded, Hub, HubParts, Site, SiteParts};
use kvs_core::model::member::{CertificateLife, Connected};
use kvs_core::model::{CaHash, Member, MemberState};
use kvs_core::proto::reconcile::SessionLimits;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::site::Join;
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::{Holds, Store};

/// The capacity of the queues of accepted connections and of members to dial.
pub(super) const INCOMING_MAX: usize = 64;
/// The capacity of the queue of sync requests.
const SYNC_REQUESTS_MAX: usize = 16;
/// The capacity of the queue of requests that sites have forwarded.
const FORWARDED_MAX: usize = 1024;
/// These parts are told to stop at once. Gossip then announces the departure before the last request,
/// and the requests of sites and members drain at the same time as the clients'.
const GOSSIP: &str = "gossip";
const MEMBER_REQUESTS: &str = "the members' strong requests";
const SITE_REQUESTS: &str = "the sites' requests";

/// What a node is made from.
pub struct NodeParts {
    /// The node's configuration.
    pub config: Arc<Config>,
    /// The source of time and randomness.
    pub clock: Clock,
    /// The registry behind `/metrics`.
    pub metrics: Arc<Metrics>,
    /// The open store. The caller runs its writer.
    pub store: Store,
    /// The node's membership record.
    pub me: Member,
    /// How it reaches other nodes.
    pub transport: Transport,
    /// The keys that verify tokens, if it asks for any.
    pub keys: Option<watch::Receiver<Arc<PublicKeys>>>,
    /// The certificates whose expiry it reports.
    pub certificates: Vec<watch::Receiver<CertificateLife>>,
    /// Whether this process was serving just before, and so has no reason to catch up first.
    pub was_serving: bool,
}

/// How a node reaches others. This also decides what kind of node it is.
pub enum Transport {
    /// It is on its own.
    Standalone,
    /// It is a member of a cluster.
    Member(Box<MemberTransport>),
    /// It is the site with this join string.
    Site(Join, Arc<dyn HubDialer>),
}

/// The sockets of a member, and the secret that protects them.
pub struct MemberTransport {
    /// The secret at the start.
    pub secret: Secret,
    /// Reads it again, to find a new gossip key.
    pub secret_file: SecretFile,
    /// Carries the gossip.
    pub gossip: Box<dyn Datagrams>,
    /// Opens connections to members.
    pub dialer: Arc<dyn Dialer>,
    /// The connections that members have opened.
    pub incoming: mpsc::Receiver<Arc<dyn Link>>,
    /// Tells the transport who is connected.
    pub connected: watch::Sender<Connected>,
    /// The CAs that sites should trust.
    pub authorities: watch::Receiver<Vec<CaHash>>,
    /// What is behind the above, unless it is simulated. The node runs it, and lets its sites in.
    pub endpoint: Option<Arc<Endpoint>>,
    /// Batch sizes for sessions.
    pub limits: SessionLimits,
}

/// Why a node has to stop, although nothing has gone wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// It has left its cluster.
    Left,
    /// A repair has replaced its database. It should start again.
    Repaired,
}

/// A running node, without its HTTP server. Dropping it aborts all its tasks.
pub struct Node {
    /// What clients can do.
    pub ops: Arc<Ops>,
    /// The strong keys, without any check of rights.
    pub quorum: Quorum,
    /// The running parts. A caller can add its own.
    pub tasks: Tasks,
    store: Store,
    has_departed: CancellationToken,
}

impl Node {
    /// Starts a node's parts. They stop before those that are already among the `tasks`.
    pub fn start(parts: NodeParts, mut tasks: Tasks) -> Self {
        let NodeParts {
            config,
            clock,
            metrics,
            store,
            me,
            transport,
            keys,
            certificates,
            was_serving,
        } = parts;
        let is_member = matches!(transport, Transport::Member(_));
        if is_member {
            // The hub narrows this once it has heard from the other nodes.
            store.maintenance().hold(Holds::all());
        }
        start_maintenance(&store, &mut tasks);
        let members = watch::Sender::new(vec![(me.clone(), MemberState::Alive)]);
        let has_departed = CancellationToken::new();
        let has_sources = !config.gossip.seeds.is_empty() || store.sessions().must_sync();
        let syncing =
            watch::Sender::new(is_member && has_sources && !store.sessions().is_bootstrapped());
        let (quorum, runner) =
            Quorum::new(&store, &me, &config, &clock, &metrics, syncing.subscribe());
        if !matches!(transport, Transport::Site(..)) {
            tasks.start("the quorum", |stop| runner.run(stop));
        }
        // This describes a standalone node until `start_member` or `start_site` connects the rest.
        let mut state = Handles {
            members: members.subscribe(),
            certificates,
            keys,
            ..Handles::standalone(store.clone(), quorum.clone(), config, metrics, clock, me)
        };
        let (forward, forwarded) = mpsc::channel(FORWARDED_MAX);
        match transport {
            Transport::Standalone => {}
            Transport::Member(transport) => {
                let (authorities, endpoint) =
                    (transport.authorities.clone(), transport.endpoint.clone());
                let has_departed = has_departed.clone();
                let hubs = HubLinks::default();
                let channels =
                    MemberChannels { members, syncing, has_departed, hubs: hubs.clone() };
                start_member(&mut state, &store, &quorum, *transport, channels, &mut tasks);
                if !was_serving && let Some(wait) = catch_up::start_catch_up(&mut state) {
                    tasks.start("the wait to catch up", |stop| async move {
                        stop.run_until_cancelled(wait).await;
                        stop.cancelled().await;
                    });
                }
                start_hub(
                    &mut state,
                    &store,
                    endpoint.as_deref(),
                    (authorities, hubs),
                    forward,
                    &mut tasks,
                );
            }
            Transport::Site(join, dialer) => {
                start_site(&mut state, &store, join, dialer, &mut tasks);
                start_leave_handler(&mut state, &store, &quorum, has_departed.clone(), &mut tasks);
            }
        }
        let ops = Ops::new(state);
        let shared = ops.clone();
        tasks.start("the backups", |stop| async move {
            stop.run_until_cancelled(Backups::new(&shared).run_schedule()).await;
        });
        let shared = ops.clone();
        tasks.start("the timers of Consul's sessions", |stop| async move {
            stop.run_until_cancelled(Consul::new(&shared).run_session_expiry()).await;
        });
        let shared = ops.clone();
        tasks.start("the eviction of reports", |stop| async move {
            stop.run_until_cancelled(Reports::new(&shared).run_eviction()).await;
        });
        if let Some(site) = ops.handles().site.clone() {
            let shared = ops.clone();
            tasks.start("the site's health", |stop| async move {
                stop.run_until_cancelled(shared.watch_health(site)).await;
            });
        }
        tasks.start(SITE_REQUESTS, |stop| http::serve_sites(forwarded, ops.clone(), stop));
        Self { ops, quorum, tasks, store, has_departed }
    }

    /// Waits until the node cannot go on. The caller must then [shut it down](Self::shut_down).
    /// Cancel safe.
    ///
    /// # Errors
    /// Fails if it is a duplicate, or if one of its parts has exited.
    pub async fn ended(&mut self) -> Result<StopReason, NodeError> {
        let ending = tokio::select! {
            biased;
            () = self.has_departed.cancelled() => Ok(StopReason::Left),
            () = self.store.repaired() => Ok(StopReason::Repaired),
            name = self.tasks.first_ended() => Err(NodeError::Ended(name)),
        };
        if self.tasks.is_duplicate.is_cancelled() {
            return Err(NodeError::Duplicate(self.ops.handles().me.name.clone()));
        }
        ending
    }

    /// Stops the parts in reverse start order, so that requests can drain while what they need is
    /// still running.
    pub async fn shut_down(self) {
        let Self { ops, tasks: Tasks { mut parts, is_duplicate }, store, .. } = self;
        // Blocking requests end first, because a site only leaves once it has all its responses.
        ops.stop();
        if let Some(hub) = &ops.handles().hub {
            is_duplicate.run_until_cancelled(hub.clone().drain_sites()).await;
        }
        let first = parts
            .iter()
            .filter(|part| [GOSSIP, MEMBER_REQUESTS, SITE_REQUESTS].contains(&part.name));
        first.for_each(|part| part.stop.cancel());
        while let Some(part) = parts.pop() {
            part.stop.cancel();
            if part.task.is_finished() {
                // `ended` may have awaited this task already, and awaiting it twice would panic.
                continue;
            }
            if let Err(error) = part.task.await
                && error.is_panic()
            {
                tracing::error!(%error, "{} panicked; this is a bug, please report it", part.name);
            }
        }
        if is_duplicate.is_cancelled()
            && let Err(error) = store.give_up_identity().await
        {
            tracing::error!(%error, "cannot mark this data directory as a copy; do not start it again");
        }
    }
}

/// The running parts of a node, in the order in which they were started.
#[derive(Default)]
pub struct Tasks {
    parts: Vec<RunningPart>,
    /// Ends every part at once, as a crash would. In an orderly shutdown, a duplicate would go on voting
    /// and proposing while its requests drain.
    is_duplicate: CancellationToken,
}

struct RunningPart {
    name: &'static str,
    task: AbortOnDropHandle<()>,
    stop: CancellationToken,
}

impl Tasks {
    /// Starts a part that runs until its token is cancelled.
    pub(super) fn start<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &'static str,
        run: impl FnOnce(CancellationToken) -> F,
    ) {
        let stop = CancellationToken::new();
        let (part, is_duplicate) = (run(stop.clone()), self.is_duplicate.clone());
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                () = is_duplicate.cancelled() => {}
                () = part => {}
            }
        });
        self.parts.push(RunningPart { name, task: AbortOnDropHandle::new(task), stop });
    }

    /// Waits until one of the parts ends, and returns its name.
    async fn first_ended(&mut self) -> &'static str {
        let tasks = self.parts.iter_mut().map(|RunningPart { name, task, .. }| task.map(|_| *name));
        futures_util::future::select_all(tasks).await.0
    }
}

fn start_maintenance(store: &Store, tasks: &mut Tasks) {
    tasks.start("the audit log", |stop| store.maintenance().run_audit_log(stop));
    tasks.start("the sweep", |stop| store.maintenance().run_gc(stop));
    tasks.start("the review of tombstones", |stop| store.maintenance().run_reviewer(stop));
    tasks.start("the Merkle tree saver", |stop| store.maintenance().run_tree_saver(stop));
    tasks.start("the conflict log", |stop| store.maintenance().log_lost_writes(stop));
    tasks.start("the migration", |stop| store.maintenance().run_migration(stop));
    tasks.start("the watchers", |stop| store.maintenance().run_watch_dispatcher(stop));
    tasks.start("the space reclaimer", |stop| store.maintenance().run_reclaimer(stop));
    tasks.start("the idle compactor", |stop| store.maintenance().run_idle_compactor(stop));
    tasks.start("the scrub", |stop| store.maintenance().run_scrubber(stop));
    tasks.start("the disk monitor", |stop| store.maintenance().watch_disk(stop));
    tasks.start("the wiper", |stop| store.maintenance().run_wiper(stop));
}

/// A member's ends of the channels that every node has.
struct MemberChannels {
    members: watch::Sender<Vec<(Member, MemberState)>>,
    syncing: watch::Sender<bool>,
    has_departed: CancellationToken,
    hubs: HubLinks,
}

fn start_leave_handler(
    state: &mut Handles,
    store: &Store,
    quorum: &Quorum,
    has_departed: CancellationToken,
    tasks: &mut Tasks,
) {
    let (leave, requests) = mpsc::channel(1);
    state.leave = leave;
    tasks.start("the leave handler", |stop| {
        tasks::serve_leave(state, store.clone(), quorum.clone(), requests, has_departed, stop)
    });
}

/// Starts gossip and replication, and subscribes `state` to their outputs.
fn start_member(
    state: &mut Handles,
    store: &Store,
    quorum: &Quorum,
    transport: MemberTransport,
    MemberChannels { members, syncing, has_departed, hubs }: MemberChannels,
    tasks: &mut Tasks,
) {
    let MemberTransport { secret, secret_file, connected, .. } = transport;
    let Handles { config, clock, metrics, me, .. } = &*state;
    let (known_sender, known) = watch::channel(members::load_known(store));
    members.send_replace(members::initial_members(me, &known.borrow()));
    let keys = KeyRotation::new(state, store, &secret, secret_file, connected.subscribe());
    let (found_sender, found) = mpsc::channel(INCOMING_MAX);
    let (retire, retired) = mpsc::channel(INCOMING_MAX);
    let (sync, requests) = mpsc::channel(SYNC_REQUESTS_MAX);
    let gossip = Gossip {
        retired,
        connected: connected.subscribe(),
        found: found_sender,
        socket: transport.gossip,
        me: me.clone(),
        keys: keys.watch_keyring(),
        settings: config.gossip.clone(),
        known: known_sender,
        clock: clock.clone(),
        metrics: metrics.clone(),
        members: members.clone(),
        since: watch::Sender::default(),
        syncing: syncing.subscribe(),
        syncing_members: watch::Sender::default(),
        seeds: watch::Sender::default(),
    };
    let replication = Replication {
        store: store.clone(),
        quorum: quorum.clone(),
        hubs,
        dialer: transport.dialer,
        incoming: transport.incoming,
        found,
        connected,
        probe_period: config.gossip.probe_period,
        members: state.members.clone(),
        me: me.clone(),
        settings: config.sync.clone(),
        limits: transport.limits,
        clock: clock.clone(),
        metrics: metrics.clone(),
        peers: watch::Sender::default(),
        requests,
        seeds: gossip.seeds.subscribe(),
        syncing,
        syncing_members: gossip.syncing_members.subscribe(),
        waits_for: watch::Sender::default(),
        is_duplicate: tasks.is_duplicate.clone(),
    };

    state.cluster_id = Some(secret.cluster_id());
    state.sync = sync;
    state.retire = retire;
    state.peers = replication.peers.subscribe();
    state.syncing = replication.syncing.subscribe();
    state.syncing_members = gossip.syncing_members.subscribe();
    state.waits_for = replication.waits_for.subscribe();
    state.since = gossip.since.subscribe();
    state.seeds = gossip.seeds.subscribe();
    state.gossip_key = keys.watch_status();

    tasks.start(GOSSIP, |stop| gossip.run(stop));
    tasks.start("gossip key rotation", |stop| keys.run(stop));
    if let Some(endpoint) = transport.endpoint {
        tasks.start("the peer endpoint", |stop| async move { endpoint.run(stop).await });
    }
    tasks.start("replication", |stop| async move {
        replication.run(stop).await;
        // Replication would end if the channel closed with gossip, which stops first.
        drop(members);
    });
    let (voter, within) = (quorum.clone(), state.config.limits.shutdown_wait);
    tasks.start(MEMBER_REQUESTS, |stop| async move {
        stop.cancelled().await;
        voter.drain(within).await;
    });
    tasks.start("the member table", |stop| members::persist(store.clone(), known, stop));
    start_leave_handler(state, store, quorum, has_departed, tasks);
    tasks.start("the membership log", |stop| members::log_changes(state, store.clone(), stop));
}

/// Lets sites connect to this member.
fn start_hub(
    state: &mut Handles,
    store: &Store,
    endpoint: Option<&Endpoint>,
    (authorities, links): (watch::Receiver<Vec<CaHash>>, HubLinks),
    forwarded: mpsc::Sender<Forwarded>,
    tasks: &mut Tasks,
) {
    let (hub, runner) = Hub::new(HubParts {
        store: store.clone(),
        me: state.me.clone(),
        clock: state.clock.clone(),
        metrics: state.metrics.clone(),
        settings: state.config.sync.clone(),
        tombstones_kept: state.config.storage.tombstones_kept,
        members: state.members.clone(),
        since: state.since.clone(),
        peers: state.peers.clone(),
        syncing: state.syncing.clone(),
        sync: state.sync.clone(),
        links,
        authorities,
        forwarded,
    });
    if let Some(endpoint) = endpoint {
        endpoint.serve_sites(Arc::new(hub.clone()));
        state.site_listener = Some(endpoint.site_listener());
    }
    state.hub = Some(hub);
    tasks.start("the hub", |stop| runner.run(stop));
}

/// Starts to dial this site's hubs.
fn start_site(
    state: &mut Handles,
    store: &Store,
    join: Join,
    dialer: Arc<dyn HubDialer>,
    tasks: &mut Tasks,
) {
    state.cluster_id = Some(join.cluster);
    let site = SiteParts {
        store: store.clone(),
        join,
        dialer,
        clock: state.clock.clone(),
        metrics: state.metrics.clone(),
        settings: state.config.sync.clone(),
        software: state.me.software.clone(),
        syncing: watch::Sender::new(!store.sessions().is_bootstrapped()),
        waits_for: watch::Sender::default(),
    };
    state.syncing = site.syncing.subscribe();
    state.waits_for = site.waits_for.subscribe();
    let (site, runner) = Site::new(site);
    state.site = Some(site);
    tasks.start("the connection to the hub", |stop| runner.run(stop));
}
