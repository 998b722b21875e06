//! Request metrics by method, route and status.
//!
//! Label values come from fixed lists, so clients cannot inflate cardinality.

use std::sync::{Arc, OnceLock};

use axum::http::{Method, StatusCode};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

use crate::http::openapi::{ROUTES, route_index};
use crate::http::respond::{METHODS, method_name};
use kvs_runtime::telemetry::Metrics;

/// The `route` label for unknown paths.
const NO_ROUTE: &str = "none";
/// Labels for the routes that are not in `/openapi.json`. Each matches by its prefix before
/// `/{`, and the first match wins.
const UNDESCRIBED: &[&str] =
    &["/ui/{file}", "/v1/kv/{key}", "/v1/txn", "/v1/session/{action}", "/v1/{other}"];
const STATUSES: [u16; 24] = [
    101, 200, 201, 204, 206, 304, 307, 400, 401, 403, 404, 405, 408, 409, 412, 413, 415, 416, 421,
    429, 500, 501, 503, 504,
];
const OTHER: &str = "other";

/// Caches the counter for each label set, to avoid allocating and hashing labels per request.
pub(super) struct RequestMetrics {
    metrics: Arc<Metrics>,
    requests: Vec<OnceLock<Counter>>,
    seconds: Vec<Histogram>,
}

impl RequestMetrics {
    /// Creates the histograms up front. Counters are created on first use.
    pub(super) fn new(metrics: &Arc<Metrics>) -> Self {
        let sets = (labels().count() + 1) * (METHODS.len() + 1) * (STATUSES.len() + 1);
        let routes = (0..labels().count()).map(Some).chain([None]);
        let histogram = |route| {
            metrics.http_request_seconds.get_or_create(&[("route", route_label(route))]).clone()
        };
        Self {
            metrics: Arc::clone(metrics),
            requests: (0..sets).map(|_| OnceLock::new()).collect(),
            seconds: routes.map(histogram).collect(),
        }
    }

    /// Records a response. Unknown methods and statuses are labelled `other`.
    pub(super) fn count(
        &self,
        method: &Method,
        route: Option<usize>,
        status: StatusCode,
        seconds: f64,
    ) {
        let known_status = STATUSES.iter().position(|known| status.as_u16() == *known);
        // Each list has one more place, for everything that is not in it.
        let route_at = route.unwrap_or(self.seconds.len() - 1);
        let method_at = METHODS.iter().position(|it| method == *it).unwrap_or(METHODS.len());
        let status_at = known_status.unwrap_or(STATUSES.len());
        let at = (route_at * (METHODS.len() + 1) + method_at) * (STATUSES.len() + 1) + status_at;
        if let Some(counter) = self.requests.get(at) {
            let labels = || {
                let status = known_status.map_or(OTHER.to_owned(), |_| status.as_str().to_owned());
                [
                    ("method", method_name(method).to_owned()),
                    ("route", route_label(route).to_owned()),
                    ("status", status),
                ]
            };
            counter
                .get_or_init(|| self.metrics.http_requests.get_or_create(&labels()).clone())
                .inc();
        }
        if let Some(histogram) = self.seconds.get(route_at) {
            histogram.observe(seconds);
        }
    }
}

fn labels() -> impl Iterator<Item = &'static str> {
    ROUTES.iter().map(|route| route.template).chain(UNDESCRIBED.iter().copied())
}

/// Returns the index of the label for a path pattern of the router.
pub(super) fn label_index(matched: &str) -> Option<usize> {
    let fits = |label: &&str| matched.starts_with(label.split("/{").next().unwrap_or(label));
    route_index(matched).or_else(|| Some(ROUTES.len() + UNDESCRIBED.iter().position(fits)?))
}

/// Returns the `route` label for a [`label_index`].
pub(super) fn route_label(route: Option<usize>) -> &'static str {
    route.and_then(|at| labels().nth(at)).unwrap_or(NO_ROUTE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_client::api::code::Code;

    #[test]
    fn clients_cannot_create_label_sets() {
        let metrics = Metrics::new();
        let counts = RequestMetrics::new(&metrics);
        for name in ["GET", "BREW", "X1", "X2"] {
            let method = Method::from_bytes(name.as_bytes()).unwrap();
            counts.count(&method, None, StatusCode::NOT_FOUND, 0.1);
            counts.count(&method, Some(0), StatusCode::IM_A_TEAPOT, 0.1);
        }
        let text = metrics.text();
        assert!(
            text.contains(r#"kvs_http_requests_total{method="other",route="none",status="404"} 3"#)
        );
        assert!(text.contains(
            r#"kvs_http_requests_total{method="GET",route="/kv/{key}",status="other"} 1"#
        ));
        assert!(!text.contains("BREW"));
    }

    #[test]
    fn every_status_that_the_api_gives_has_a_label() {
        let errors = Code::ALL.iter().map(|code| code.info().status);
        let operations =
            ROUTES.iter().flat_map(|route| route.endpoints).map(|(_, endpoint)| endpoint);
        let replies = operations.flat_map(|op| op.replies).map(|reply| reply.status);
        for status in errors.chain(replies) {
            assert!(STATUSES.contains(&status), "{status}");
        }
    }
}
