//! A test harness that runs the API on a real store without a listener.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::clock::Clock;
use crate::config::Config;
use crate::http::resources;
use crate::http::state::{App, LeaveRequest, State};
use crate::model::{Member, NodeId, Timestamp};
use crate::store::engine::Engine;
use crate::store::{Settings, Store};
use crate::telemetry::Metrics;

/// Creates an app on `engine`, applying `change` to the default configuration.
pub(crate) fn app(engine: Arc<dyn Engine>, change: impl FnOnce(&mut Config)) -> Arc<App> {
    let mut config = Config::defaults().unwrap();
    change(&mut config);
    let settings = Settings {
        blob_threshold_bytes: config.storage.blob_threshold_bytes,
        clock_drift_max: Duration::from_secs(60),
        feed_entries_max: 16,
        feed_bytes_max: 1 << 20,
        superseded_bytes_max: 1 << 20,
        free_bytes_min: 0,
        boot: None,
        recent_bytes_max: 0,
        digest_key: [5; 32],
        cluster: None,
        history_depth: config.history_depth(),
        idempotency_bytes_max: config.limits.idempotency_bytes_max,
        audit_bytes_max: config.audit.enabled.then_some(config.audit.bytes_max),
        compared_bytes_max: config.limits.body_bytes_max,
        ..Settings::default()
    };
    let (clock, metrics) = (Clock::system(), Metrics::new());
    let (store, writer) = Store::open(engine, clock.clone(), metrics.clone(), &settings).unwrap();
    // The thread exits when the last store handle is dropped.
    std::thread::spawn(move || writer.run_blocking());
    let (leave, mut requests) = mpsc::channel::<LeaveRequest>(1);
    // Approve every request to leave.
    std::thread::spawn(move || {
        while let Some(request) = requests.blocking_recv() {
            let _ = request.answer.send(Ok(Ok(())));
        }
    });
    let at = config.http.listen;
    let me = Member { id: store.identity().node, gossip: at, peer: at, http: at, ..member(1) };
    let state = State { leave, ..State::standalone(store, Arc::new(config), metrics, clock, me) };
    resources::describe();
    Arc::new(App::new(state, CancellationToken::new()))
}

/// Creates a member named `n{id}`.
pub(crate) fn member(id: u128) -> Member {
    let at = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
    Member {
        id: NodeId::from_u128(id),
        name: format!("n{id}"),
        joined_at: Timestamp::ZERO,
        started_at: Timestamp::ZERO,
        gossip: at,
        peer: at,
        http: at,
        software: String::new(),
    }
}

/// Routes a request. Panics if the operation returns an error that it does not declare.
pub(crate) async fn send(app: &Arc<App>, request: Request<Body>) -> Response {
    let operation = resources::find(request.uri().path())
        .and_then(|at| resources::RESOURCES[at].operation(request.method()));
    let response = resources::answer_trusted(app, request).await;
    if !(response.status().is_client_error() || response.status().is_server_error()) {
        return response;
    }
    let (parts, body) = response.into_parts();
    let body = body.collect().await.unwrap().to_bytes();
    if let Some(operation) = operation
        && let Ok(problem) = serde_json::from_slice::<serde_json::Value>(&body)
    {
        let declared = operation.all_errors().any(|code| problem["code"] == code.info().name);
        assert!(declared, "{} does not declare {problem}", operation.id);
    }
    Response::from_parts(parts, Body::from(body))
}

pub(crate) fn request(method: &str, path: &str, body: impl Into<Body>) -> Request<Body> {
    Request::builder().method(method).uri(path).body(body.into()).unwrap()
}

pub(crate) async fn body(response: Response) -> Bytes {
    response.into_body().collect().await.unwrap().to_bytes()
}

pub(crate) async fn json(response: Response) -> serde_json::Value {
    serde_json::from_slice(&body(response).await).unwrap()
}
