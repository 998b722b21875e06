//! API tests that use an in-memory store and no listener.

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
mod txn;
