//! A test harness that runs the API on a real store without a listener.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use axum::http::header::HOST;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::http::openapi::{ApiEndpoint, ROUTES};
use crate::http::router;
use crate::ops::{Caller, Handles, LeaveRequest, Ops};
use kvs_cluster::quorum::Quorum;
use kvs_cluster::site::{Hub, HubParts};
use kvs_core::model::{Member, Timestamp};
use kvs_runtime::clock::Clock;
use kvs_runtime::config::Config;
use kvs_runtime::telemetry::Metrics;
use kvs_store::audit::{AuditSettings, Author};
use kvs_store::engine::Engine;
use kvs_store::memory::Memory;
use kvs_store::{Pinned, Settings, Store};

/// Creates a node on `engine`, applying `change` to the default configuration.
pub(crate) fn ops(engine: Arc<dyn Engine>, change: impl FnOnce(&mut Config)) -> Arc<Ops> {
    Ops::new(handles(engine, Clock::system(), change))
}

pub(crate) fn handles(
    engine: Arc<dyn Engine>,
    clock: Clock,
    change: impl FnOnce(&mut Config),
) -> Handles {
    handles_in(None, engine, clock, change)
}

fn handles_in(
    cluster: Option<uuid::Uuid>,
    engine: Arc<dyn Engine>,
    clock: Clock,
    change: impl FnOnce(&mut Config),
) -> Handles {
    let mut config = Config::defaults().unwrap();
    // The writer is a real thread, which a busy machine can stall.
    config.quorum.timeout = Duration::from_secs(60);
    change(&mut config);
    let audit = if config.audit.enabled {
        let data_dir = Pinned::open(&config.node.data_dir).unwrap();
        Some(AuditSettings { data_dir, bytes_max: config.audit.bytes_max })
    } else {
        None
    };
    let settings = Settings {
        clock_drift_max: Duration::from_secs(60),
        feed_entries_max: 16,
        feed_bytes_max: 1 << 20,
        superseded_bytes_max: 1 << 20,
        free_bytes_min: 0,
        boot: None,
        recent_bytes_max: 0,
        merkle_key: [5; 32],
        cluster,
        history_depth: config.history_depth(),
        idempotency_bytes_max: config.limits.idempotency_bytes_max,
        audit,
        compared_bytes_max: config.limits.body_bytes_max,
        ..Settings::default()
    };
    let metrics = Metrics::new();
    let (store, writer) = Store::open(engine, clock.clone(), metrics.clone(), &settings).unwrap();
    // The thread exits when the last store handle is dropped.
    std::thread::spawn(move || writer.run_blocking());
    let (leave, mut requests) = mpsc::channel::<LeaveRequest>(1);
    // Approve every request to leave.
    std::thread::spawn(move || {
        while let Some(request) = requests.blocking_recv() {
            let _ = request.reply.send(Ok(()));
        }
    });
    let at = config.http.listen;
    let me = Member {
        id: store.identity().node,
        name: "n1".to_owned(),
        joined_at: Timestamp::ZERO,
        started_at: Timestamp::ZERO,
        gossip: at,
        peer: at,
        http: at,
        software: String::new(),
    };
    let (quorum, runner) =
        Quorum::new(&store, &me, &config, &clock, &metrics, tokio::sync::watch::channel(false).1);
    // Tests without a runtime use no strong keys.
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn(runner.run(CancellationToken::new()));
    }
    Handles { leave, ..Handles::standalone(store, quorum, Arc::new(config), metrics, clock, me) }
}

/// Creates the only member of a cluster, to which sites can be added.
pub(crate) fn hub() -> Arc<Ops> {
    let cluster = Some(uuid::Uuid::from_u128(1));
    let node = handles_in(cluster, Arc::new(Memory::default()), Clock::system(), |_| {});
    let (hub, runner) = Hub::new(HubParts {
        links: kvs_cluster::HubLinks::default(),
        store: node.store.clone(),
        me: node.me.clone(),
        clock: node.clock.clone(),
        metrics: node.metrics.clone(),
        settings: node.config.sync.clone(),
        tombstones_kept: node.config.storage.tombstones_kept,
        members: node.members.clone(),
        since: tokio::sync::watch::Sender::default().subscribe(),
        peers: node.peers.clone(),
        syncing: node.syncing.clone(),
        sync: node.sync.clone(),
        authorities: tokio::sync::watch::channel(Vec::new()).1,
        forwarded: mpsc::channel(1).0,
    });
    tokio::spawn(runner.run(CancellationToken::new()));
    Ops::new(Handles { hub: Some(hub), ..node })
}

/// Returns a caller of a node without authentication.
pub(crate) fn caller(ops: &Ops) -> Caller {
    ops.authenticator().authenticate(None, false, Author::default(), None).unwrap()
}

/// Sends a request. Panics if the endpoint returns an error that it does not declare.
pub(crate) async fn send(ops: &Arc<Ops>, request: Request<Body>) -> Response {
    let endpoint = endpoint_of(&request);
    let response = router(Arc::clone(ops)).oneshot(request).await.unwrap();
    if !(response.status().is_client_error() || response.status().is_server_error()) {
        return response;
    }
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    if let Some(endpoint) = endpoint
        && let Ok(problem) = serde_json::from_slice::<serde_json::Value>(&body)
    {
        let declared = endpoint.all_errors().any(|code| problem["code"] == code.info().name);
        assert!(declared, "{} does not declare {problem}", endpoint.id);
    }
    Response::from_parts(parts, Body::from(body))
}

fn endpoint_of(request: &Request<Body>) -> Option<&'static ApiEndpoint> {
    let path = request.uri().path();
    let is_under = |base: &str| path.strip_prefix(base).is_some_and(|rest| rest.starts_with('/'));
    let route = ROUTES.iter().find(|route| {
        let is_site = route.template == "/sites/{name}" && is_under("/sites");
        is_site
            || path == route.base()
            || (route.template != route.base() && is_under(route.base()))
    })?;
    route.endpoints.iter().find(|(method, _)| request.method() == *method).map(|(_, it)| *it)
}

pub(crate) fn request(method: &str, path: &str, body: impl Into<Body>) -> Request<Body> {
    Request::builder().method(method).uri(path).header(HOST, "localhost").body(body.into()).unwrap()
}

pub(crate) async fn body(response: Response) -> Bytes {
    response.into_body().collect().await.unwrap().to_bytes()
}

pub(crate) async fn json(response: Response) -> serde_json::Value {
    serde_json::from_slice(&body(response).await).unwrap()
}
