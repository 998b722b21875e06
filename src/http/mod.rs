//! The HTTP API.
//!
//! - `server`: connections, memory budgets and the steps common to all requests.
//! - `access`: tokens, scopes and rate limits.
//! - `request`: parsers for paths, queries, headers and bodies.
//! - `resources`: the routing table, the handlers and the API description.
//! - `answer`: responses and errors.
//! - `state`: state shared by all handlers.
//!
//! `server` reads a request, assigns it an id and asks `access` to authorize it. `resources` then
//! routes it to a handler, which calls the store and builds the response.
//!
//! The API talks to gossip and replication only through the channels in [`State`].

mod access;
mod answer;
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
pub(crate) use answer::envelope::ContentForm;
pub use resources::reference::reference;
pub(crate) use server::crowd::SURPLUS_MAX;
pub use server::front::HeadCheck;
pub use server::https::{Https, check_https_files};
pub use server::listener::serve;
pub use state::{LeaveRequest, State};

/// Returns the API as an in-process service. Unlike [`serve`], it does not check access, add node
/// and request ids, count requests or catch panics.
pub fn router(state: State) -> axum::Router {
    resources::describe();
    let stop = tokio_util::sync::CancellationToken::new();
    let app = Arc::new(state::App::new(state, stop));
    axum::Router::new().fallback(async move |request: axum::extract::Request| {
        resources::answer_trusted(&app, request).await
    })
}
