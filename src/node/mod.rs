//! The composition root: opens the store and the sockets, connects the parts with bounded channels,
//! owns their tasks, and stops them in order.
//!
//! Promises that the ready line appears only once the node serves, and that a signal or the end of
//! any part stops all of them. Knows every part and contains the logic of none.

mod backups;
mod certificates;
mod error;
mod gossip_keys;
mod leaving;
pub mod members;
mod mode;
mod news;
mod parts;
mod process;
mod ready;
mod signals;
mod sockets;
mod supervisor;
mod tokens;
mod views;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};

use crate::clock::{Clock, EARLIEST};
use crate::config::{Config, Durability};
use crate::gossip::Gossip;
use crate::http;
use crate::model::{Member, Timestamp};
use crate::peer::Endpoint;
use crate::proto::reconcile::SessionLimits;
use crate::replication::Replication;
use crate::store::identity::OpenError;
use crate::store::rocks::{Rocks, RocksSettings, database_dir};
use crate::store::writer::Writer;
use crate::store::{self, Store};
use crate::telemetry::Metrics;
pub use error::NodeError;
use gossip_keys::KeyKeeper;
use news::News;
use parts::{RunningPart, first_ended, shut_down, spawn_writer, start};
use signals::Signals;
pub use sockets::read_secret;
use sockets::{ClusterSockets, bind_cluster, bind_http};
use views::{Views, alone};

/// Streams that peers opened and that may wait for replication.
const INCOMING_MAX: usize = 64;
/// Requests for sessions that may wait for replication.
const SYNC_REQUESTS_MAX: usize = 16;
/// The names of parts in [`NodeError::Ended`].
const WRITER: &str = "the writer";
const GOSSIP: &str = "gossip";

/// Runs a node until SIGTERM, SIGINT or a failure. Returns when all parts have stopped and the
/// database is closed; after a failure of the writer, or a second signal, without waiting for that.
///
/// # Errors
/// Why the node cannot start, or which part ended by itself.
pub async fn run(mut config: Config) -> Result<(), NodeError> {
    let limits = &mut config.limits;
    let descriptors = process::share_descriptors(limits.connections_max)?;
    // of fewer connections, each address gets the same share
    let of_one = limits.connections_per_address_max * descriptors.connections_max;
    limits.connections_per_address_max = (of_one / limits.connections_max).max(1);
    limits.connections_max = descriptors.connections_max;
    let mut signals = Signals::new().map_err(NodeError::System)?;
    let (config, data_files_max) = (&Arc::new(config), descriptors.data_files_max);
    let (clock, metrics) = (Clock::system(), Metrics::new());
    let https = certificates::open_https(config, &clock)?;
    let sockets = bind_cluster(config, &clock).await?;
    let listener = bind_http(config).await?;
    let (store, writer) = open_store(config, data_files_max, &clock, &metrics, sockets.as_ref())?;
    let http_address = listener.local_addr().map_err(NodeError::System)?;
    let me = describe(config, &store, clock.now(), http_address, sockets.as_ref())?;
    let bound = sockets.as_ref().map(ClusterSockets::addresses).transpose()?;
    let mut writer = spawn_writer(writer)?;
    mode::start(config, &store).await?;
    let mut parts = store_parts(config, &store, &clock);
    let cluster_id = sockets.as_ref().map(|sockets| sockets.secret.cluster_id());
    let (https, shown) = certificates::follow(https, sockets.as_ref(), &metrics, &mut parts)?;
    let views = if let Some(sockets) = sockets {
        start_cluster(config, &clock, &metrics, &store, &me, sockets, &mut parts)?
    } else {
        alone(&me)
    };
    let told = (views.syncing.clone(), views.outlook.waits_for.clone());
    let state = http::State {
        store: store.clone(),
        config: config.clone(),
        metrics,
        clock,
        me: me.clone(),
        cluster_id,
        members: views.members,
        peers: views.peers,
        sync: views.sync,
        syncing: views.syncing.clone(),
        leave: views.leave,
        outlook: http::Outlook { certificates: shown, ..views.outlook },
        https,
        keys: tokens::start(config, &store, &mut parts)?,
    };
    start(&mut parts, "the HTTP front end", |stop| http::serve(listener, state, stop));
    start(&mut parts, "the word to the service manager", |stop| supervisor::tell(told, stop));
    let addresses = ready::listening(config, &me, http_address, bound);
    start(&mut parts, "the ready line", |stop| ready::announce(addresses, views.syncing, stop));
    let ended = tokio::select! {
        biased;
        () = signals.stop() => Ok(()),
        () = views.left.notified() => Ok(()),
        _ = &mut writer => Err(NodeError::Ended(WRITER)),
        name = first_ended(&mut parts) => Err(NodeError::Ended(name)),
    };
    drop(store);
    tracing::info!("stopping; a second signal stops immediately");
    tokio::select! {
        biased;
        () = signals.stop() => ended,
        stopped = shut_down(parts, writer, ended.is_ok()) => stopped.and(ended),
    }
}

fn open_store(
    config: &Config,
    data_files_max: u32,
    clock: &Clock,
    metrics: &Arc<Metrics>,
    sockets: Option<&ClusterSockets>,
) -> Result<(Store, Writer), NodeError> {
    let dir = &config.node.data_dir;
    let path = dir.display().to_string();
    std::fs::create_dir_all(dir)
        .map_err(|error| NodeError::DataDir { path: path.clone(), error })?;
    let sync = config.storage.durability == Durability::Sync;
    let open = || -> Result<_, OpenError> {
        // one half for blocks as the engine reads them, the other for single records
        let cache_bytes = config.storage.cache_bytes / 2;
        let settings = RocksSettings { cache_bytes, data_files_max, sync };
        let engine = Rocks::open_with(&database_dir(dir)?, settings)?;
        let settings = store::Settings {
            blob_threshold_bytes: config.storage.blob_threshold_bytes,
            clock_drift_max: config.sync.clock_drift_max,
            clock_min: EARLIEST,
            name: config.node.name.clone(),
            tombstones_kept: config.storage.tombstones_kept,
            dead_bytes_max: config.storage.dead_bytes_max,
            feed_entries_max: config.sync.push_queue_max,
            feed_bytes_max: config.storage.feed_bytes_max as u64,
            superseded_bytes_max: config.storage.superseded_bytes_max as u64,
            free_bytes_min: config.storage.free_bytes_min,
            boot: (!sync).then(|| process::boot_id(clock)),
            recent_bytes_max: cache_bytes,
            // a node without a cluster compares digests with no other
            digest_key: sockets.map_or([0; 32], |s| s.secret.digest_key()),
            cluster: sockets.map(|s| s.secret.cluster_id()),
            history_depth: config.history_depth(),
            idempotency_bytes_max: config.limits.idempotency_bytes_max,
            audit_bytes_max: config.audit.enabled.then_some(config.audit.bytes_max),
            compared_bytes_max: config.limits.body_bytes_max,
        };
        Store::open(Arc::new(engine), clock.clone(), metrics.clone(), &settings)
    };
    let opened = open().map_err(|error| NodeError::Open { path, error })?;
    process::warn_if_open(dir, "all data of this node, deleted values included");
    Ok(opened)
}

/// This node as the cluster will know it. Unset advertised addresses follow the bound ones.
fn describe(
    config: &Config,
    store: &Store,
    started_at: Timestamp,
    http: SocketAddr,
    sockets: Option<&ClusterSockets>,
) -> Result<Member, NodeError> {
    let (gossip, peer) = match sockets {
        Some(sockets) => {
            let gossip = sockets.gossip.local_addr().map_err(NodeError::System)?;
            (config.gossip.advertise.unwrap_or(gossip), sockets.peer.local_addr())
        }
        None => (config.gossip.listen, config.peer.listen),
    };
    let peer = config.peer.advertise.unwrap_or(peer);
    let http_ip = if http.ip().is_unspecified() { gossip.ip() } else { http.ip() };
    Ok(Member {
        id: store.identity().node,
        name: config.node.name.clone(),
        joined_at: store.identity().joined_at,
        started_at,
        gossip,
        peer,
        http: SocketAddr::new(http_ip, http.port()),
        software: env!("KVS_VERSION").to_owned(),
    })
}

/// Starts what the store does by itself.
fn store_parts(config: &Arc<Config>, store: &Store, clock: &Clock) -> Vec<RunningPart> {
    let (mut parts, audit_dir) = (Vec::new(), config.node.data_dir.join("audit"));
    start(&mut parts, "the audit log", |stop| store.clone().keep_audited(audit_dir, stop));
    start(&mut parts, "the sweep", |stop| store.clone().keep_swept(stop));
    start(&mut parts, "the watchers", |stop| store.clone().keep_watched(stop));
    start(&mut parts, "the watch on the disk", |stop| store.clone().watch_disk(stop));
    let (config, clock) = (Arc::clone(config), clock.clone());
    start(&mut parts, "the backups", |stop| backups::keep(config, store.clone(), clock, stop));
    parts
}

/// Starts gossip, the peer endpoint and replication.
fn start_cluster(
    config: &Arc<Config>,
    clock: &Clock,
    metrics: &Arc<Metrics>,
    store: &Store,
    me: &Member,
    sockets: ClusterSockets,
    parts: &mut Vec<RunningPart>,
) -> Result<Views, NodeError> {
    let (known_sender, known) = watch::channel(members::known(store));
    let (members_sender, members) = watch::channel(members::at_start(me, &known.borrow()));
    let (since_sender, since) = watch::channel(BTreeMap::new());
    let (peers_sender, peers) = watch::channel(BTreeMap::new());
    let waits = !config.gossip.seeds.is_empty() && !store.is_filled();
    let (syncing_sender, syncing) = watch::channel(waits);
    let (syncing_members_sender, syncing_members) = watch::channel(BTreeSet::new());
    let (seeds_sender, seeds) = watch::channel(Vec::new());
    let (waits_for_sender, waits_for) = watch::channel(String::new());
    let (sync, requests) = mpsc::channel(SYNC_REQUESTS_MAX);
    let kept = members_sender.clone();
    let keys = KeyKeeper::new(config, store, (clock, metrics), &sockets.secret, members.clone());
    let gossip = Gossip {
        socket: Box::new(sockets.gossip),
        me: me.clone(),
        keys: keys.shown(),
        settings: config.gossip.clone(),
        known: known_sender,
        clock: clock.clone(),
        metrics: metrics.clone(),
        members: members_sender,
        since: since_sender,
        syncing: syncing.clone(),
        syncing_members: syncing_members_sender,
        seeds: seeds_sender,
    };
    let (streams, incoming) = mpsc::channel(INCOMING_MAX);
    let endpoint = Arc::new(Endpoint::new(
        sockets.peer,
        me.clone(),
        sockets.secret.peer_key(),
        clock.clone(),
        metrics.clone(),
        streams,
        members.clone(),
    )?);
    let replication = Replication {
        store: store.clone(),
        dialer: endpoint.clone(),
        incoming,
        members: members.clone(),
        me: me.clone(),
        settings: config.sync.clone(),
        limits: SessionLimits::STANDARD,
        clock: clock.clone(),
        metrics: metrics.clone(),
        peers: peers_sender,
        requests,
        seeds: seeds.clone(),
        syncing: syncing_sender,
        syncing_members,
        waits_for: waits_for_sender,
    };
    let gossip_key = keys.news();
    let outlook = http::Outlook { waits_for, since, seeds, gossip_key, ..Default::default() };
    start(parts, GOSSIP, |stop| gossip.run(stop));
    start(parts, "the gossip keys", |stop| keys.run(stop));
    start(parts, "the peer endpoint", |stop| async move { endpoint.run(stop).await });
    start(parts, "replication", |stop| replication.run(stop));
    start(parts, "the member table", |stop| members::persist(store.clone(), known, stop));
    let (leave, left) = leaving::start(store, &sync, clock, parts);
    let views = Views { members, peers, sync, syncing, leave, left, outlook, _members: kept };
    let news = News::new(config, clock, metrics, me.id, &views);
    start(parts, "the news of members", |stop| news.tell(stop));
    Ok(views)
}
