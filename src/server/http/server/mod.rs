//! Connections and TLS for any tower service.
//!
//! `axum::serve` has no limits on connections, no timeouts for slow clients, and loses responses
//! when it closes a connection with unread input.
//!
//! - [`listener`] accepts connections and [`connections`] limits them.
//! - [`exchange`] passes each request to the service, and [`activity`] tracks how far it has got.
//! - [`socket`] and [`https`] handle I/O and TLS.

mod activity;
mod connections;
mod exchange;
mod https;
mod listener;
mod socket;

pub(crate) use connections::SURPLUS_MAX;
pub(super) use connections::TOO_MANY_CONNECTIONS;
pub(super) use exchange::ConnectionInfo;
pub use https::{Https, check_https_files};
pub(super) use listener::{Listener, Server};
pub(super) use socket::BYTE_TIME;
