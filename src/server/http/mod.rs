//! The HTTP API: an axum front end to [`ops`](crate::ops).
//!
//! A request passes through these modules in order:
//! - `server` accepts its connection.
//! - `layers` run the steps that all requests share.
//! - `extract` parses it into the arguments of a handler.
//! - `routes` has the handlers. They translate, and leave every rule to `ops`.
//! - `respond` builds the response.
//!
//! `ui` has the page for people, and `consul` a second router for programs written for Consul.
//! `forward` and `relay` carry a site's requests for strong keys to its hub.
//!
//! To add a route, write a handler in `routes`, and list and describe it in `openapi/endpoints.rs`.

mod consul;
mod extract;
mod fallback;
mod forward;
mod layers;
mod openapi;
mod relay;
mod respond;
mod routes;
mod server;
#[cfg(test)]
pub(crate) mod tests;
mod ui;

use std::sync::Arc;

use axum::middleware::from_fn_with_state;
use axum::routing::{MethodRouter, get};
use axum::{Extension, Router};
use tokio::net::{TcpListener, UnixListener};
use tokio_util::sync::CancellationToken;

pub use forward::serve_sites;
use openapi::ROUTES;
pub use openapi::reference;
pub(crate) use server::SURPLUS_MAX;
pub use server::{Https, check_https_files};
use server::{Listener, Server};

use crate::ops::Ops;

/// Returns the whole API as a service.
pub fn router(ops: Arc<Ops>) -> Router {
    let described = ROUTES.iter().fold(Router::new(), |router, route| {
        let handlers = (route.handlers)();
        if route.base() == route.template {
            router.route(route.template, handlers)
        } else {
            router.merge(route_subtree(route.base(), handlers))
        }
    });
    let mut routes = described
        .merge(route_subtree("/ui", get(ui::file)))
        .nest(consul::BASE, consul::router())
        .method_not_allowed_fallback(fallback::method_not_allowed)
        .fallback(fallback::no_such_route);
    if ops.is_site() {
        routes = routes.layer(from_fn_with_state(Arc::clone(&ops), forward::divert));
    }
    layers::wrap(routes.with_state(Arc::clone(&ops)), ops)
}

/// Routes `base` and every path under it. A wildcard alone would not match an empty key or prefix.
fn route_subtree(base: &str, methods: MethodRouter<Arc<Ops>>) -> Router<Arc<Ops>> {
    Router::new()
        .route(base, methods.clone())
        .route(&format!("{base}/"), methods.clone())
        .route(&format!("{base}/{{*rest}}"), methods)
}

/// Serves the API on `listener` and `socket` until `stop` is cancelled.
///
/// It then stops accepting connections, waits up to `limits.shutdown_wait` for requests in
/// progress, and aborts any that remain.
pub async fn serve(
    listener: TcpListener,
    socket: Option<UnixListener>,
    ops: Arc<Ops>,
    https: Option<Https>,
    stop: CancellationToken,
) {
    let router = router(Arc::clone(&ops));
    // It has its own limit on connections, so that no other user can crowd its clients out.
    let local = async {
        let Some(socket) = socket else { return };
        let trusting = router.clone().layer(Extension(extract::OnSocket));
        Server::new(&ops, None, stop.clone()).serve(Listener::Unix(socket), trusting).await;
    };
    let remote =
        Server::new(&ops, https, stop.clone()).serve(Listener::Tcp(listener), router.clone());
    futures_util::future::join(remote, local).await;
    // A strong write can take until `quorum.timeout`, which is not worth waiting for.
    let _ = tokio::time::timeout(ops.config().limits.shutdown_wait, ops.finish_writes()).await;
}
