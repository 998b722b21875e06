//! The machinery that the operations share. Nothing here is a request that a client can make.
//!
//! - Callers: `authenticator` turns a token into a `Caller`, and `access` has its rights and rate
//!   limits.
//! - Writes: every one ends in `commit`, and `detached` lets it outlive its client. Those that
//!   wait for a lock take turns in `lock_queues`.
//! - Reads: `range` reads a whole prefix, and `waiting` repeats a read until something changes.
//! - Limits: `memory`, `waiting` and `forwarded` (a hub's limits for each site) use `budget`.
//! - Other nodes: `strong` (keys that the quorum decides), `seen` (reading your writes anywhere)
//!   and `uplink` (on a site).
//! - `handles` leads to the rest of the node, and `error` says why an operation has failed.

pub(super) mod access;
pub(super) mod authenticator;
pub(super) mod budget;
pub(super) mod commit;
pub(super) mod detached;
pub(super) mod error;
pub(super) mod forwarded;
pub(super) mod handles;
pub(super) mod lock_queues;
pub(super) mod memory;
pub(super) mod range;
pub(super) mod seen;
pub(super) mod site_errors;
pub(super) mod strong;
pub(super) mod uplink;
pub(super) mod waiting;
