//! API tests that use an in-memory store and no listener.

mod memory;
mod mistakes;
mod openapi;
mod operations;
pub(crate) mod rig;
mod schemas;
