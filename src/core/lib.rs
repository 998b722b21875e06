//! The rules of kvs. This crate does no I/O, reads no clock and has no async runtime.
//!
//! - [`model`]: keys, records, versions and the conflict rule.
//! - `proto`: the protocols between nodes, as state machines. It needs the feature of that name.

pub mod model;
#[cfg(feature = "proto")]
pub mod proto;
