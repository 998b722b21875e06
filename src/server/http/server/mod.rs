//! Connections and TLS for the router.
//!
//! `axum::serve` has no limits on connections, no timeouts for slow clients, and loses responses
//! when it closes a connection with unread input.
//!
//! - [`listener`] accepts connections and [`connections`] limits them.
//! - [`service`] passes each request to the router, and [`state`] tracks how far it has got.
//! - [`socket`] and [`https`] handle I/O and TLS.

mod connections;
mod https;
mod listener;
mod service;
mod socket;
mod state;

pub(crate) use connections::SURPLUS_MAX;
pub(super) use connections::TOO_MANY_CONNECTIONS;
pub use https::{Https, check_https_files};
pub(super) use listener::{Listener, Server};
pub(super) use service::{ConnectionInfo, Upgrade};
pub(super) use socket::BYTE_TIME;
