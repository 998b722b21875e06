//! API tests that use an in-memory store. Only `timeouts` has a listener.

mod access;
mod conditions;
mod formats;
mod listing;
mod memory;
mod mistakes;
mod openapi;
mod operations;
pub(crate) mod rig;
mod schemas;
mod sites;
mod timeouts;
mod txn;
mod whole;
