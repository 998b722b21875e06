//! The HTTP server: connection handling and the steps shared by every request.
//!
//! - [`listener`] accepts connections, [`crowd`] limits them and [`activity`] tracks their state.
//! - [`connection`] and [`https`] handle socket I/O and TLS.
//! - [`short`] answers plain reads and writes itself and leaves all other requests to hyper.
//! - [`front`] wraps each handler with load shedding ([`pressure`]), cross-site protection
//!   ([`browsers`]), metrics ([`counts`]) and auditing ([`audit`]).
//! - Handlers use [`limits`] for memory, [`hold`] for long polling, [`turns`] for contended swaps
//!   and [`detached`] for writes that must outlive their client.

mod activity;
mod audit;
mod browsers;
mod connection;
pub(crate) mod counts;
pub(crate) mod crowd;
pub(crate) mod detached;
pub(crate) mod front;
pub(crate) mod hold;
pub(crate) mod https;
pub(crate) mod limits;
pub(crate) mod listener;
mod pressure;
mod short;
pub(crate) mod turns;
