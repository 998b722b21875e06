//! QUIC between a site and its hub. It shares the peer port with the members, and nothing else.
//!
//! - [`dialer`] is the site's end. It sends each hub a [`probe`] until one answers.
//! - [`listener`] is the hub's end.
//! - [`identity`] says how the two recognize each other, and [`link`] wraps their connection.
//! - [`congestion`] limits how much is in flight.
//! - [`tunnel`] carries the same packets over a WebSocket where UDP is blocked.

mod congestion;
mod dialer;
mod identity;
mod link;
mod listener;
mod probe;
mod tunnel;
mod window;

pub use dialer::SiteDialer;
pub use identity::site_key;
pub(super) use listener::{SITE_CONNECTIONS_MAX, is_site};
pub use listener::{SiteListener, Tunnel};
pub(super) use probe::AnsweringSocket;
pub use tunnel::websocket_accept;
