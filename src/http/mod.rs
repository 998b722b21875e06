//! The HTTP API: axum in front of the store. This file is the map of its rooms.
//!
//! - `resources`: one file a resource. Each describes its operations once, in a table that
//!   routing, metrics, parsers and tests read.
//! - `access`: tokens, and what they allow.
//! - `request`: what comes in: paths, queries, headers, bodies.
//! - `answer`: what goes out: values, JSON bodies, and the one table of error codes.
//! - `server`: connections, what all requests have in common, memory budgets.
//! - `state`: what the handlers share.
//!
//! A request passes `server/listener` and `server/connection` (bytes), `server/front` (request id,
//! counting), `resources` (routing), the resource's file, and comes back through `answer`.
//!
//! Rooms to come: `ui` (static files).
//!
//! Of gossip and replication the API knows only the values that [`State`] carries. Files of these
//! rooms import each other without circles.

mod access;
mod answer;
pub(crate) mod bodies;
mod request;
mod resources;
mod server;
mod state;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use access::scope::TokenScope;
pub use access::token::{Claims, TokenError, read as read_token, sign as sign_token};
pub use access::{PublicKeys, SigningKey};
pub use resources::reference::reference;
pub(crate) use server::crowd::SURPLUS_MAX;
pub use server::front::HeadCheck;
pub use server::https::{Https, HttpsRenewal, check_https_files};
pub use server::listener::serve;
pub use state::{LeaveRequest, Outlook, State};

/// The resources as a service, for requests that are made inside this process. The parts that
/// [`serve`] adds to every answer are missing: node and request ids, counts, the catch of panics.
pub fn router(state: State) -> axum::Router {
    resources::describe();
    let stop = tokio_util::sync::CancellationToken::new();
    let app = Arc::new(state::App::new(state, stop));
    axum::Router::new().fallback(async move |request: axum::extract::Request| {
        resources::answer_trusted(&app, request).await
    })
}
