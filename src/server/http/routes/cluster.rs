//! `/cluster`, `/health/*` and `/metrics`.
//!
//! Health checks and metrics accept any query, because some load balancers and scrapers add their
//! own parameters.

use std::sync::Arc;

use axum::extract::State;
use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{Json, Response};

use crate::http::extract::{NoParams, Params};
use crate::http::respond::{self, OPEN_METRICS, PROMETHEUS};
use crate::ops::{Caller, Error, MetricsFormat, NodeStatus, Ops};
use kvs_client::api::{Cluster, Health};

pub(in crate::http) async fn cluster(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    _: Params<NoParams>,
) -> Result<Json<Cluster>, Error> {
    NodeStatus::new(&ops).cluster(&caller).await.map(Json)
}

pub(in crate::http) async fn live() -> Json<Health> {
    Json(Health { status: "live".to_owned(), unready: None, mode: None, replication: None })
}

pub(in crate::http) async fn ready(State(ops): State<Arc<Ops>>) -> Result<Json<Health>, Error> {
    NodeStatus::new(&ops).check_ready().map(Json)
}

pub(in crate::http) async fn strong(State(ops): State<Arc<Ops>>) -> Result<Json<Health>, Error> {
    NodeStatus::new(&ops).check_strong_ready().map(Json)
}

pub(in crate::http) async fn readable(State(ops): State<Arc<Ops>>) -> Result<Json<Health>, Error> {
    NodeStatus::new(&ops).check_readable().map(Json)
}

pub(in crate::http) async fn metrics(
    State(ops): State<Arc<Ops>>,
    caller: Caller,
    headers: HeaderMap,
) -> Result<Response, Error> {
    let mut accepted = headers.get_all(ACCEPT).iter().flat_map(HeaderValue::to_str);
    let (format, media_type) = if accepted.any(|it| it.contains("application/openmetrics-text")) {
        (MetricsFormat::OpenMetrics, OPEN_METRICS)
    } else {
        (MetricsFormat::Prometheus, PROMETHEUS)
    };
    Ok(respond::ok(media_type, NodeStatus::new(&ops).metrics_text(&caller, format).await?))
}
