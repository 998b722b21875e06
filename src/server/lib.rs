//! A node, as its clients see it.
//!
//! - [`envelope`]: turns stored records into the JSON types of `kvs_client::api`.
//! - [`ops`]: what a client can do, with every rule about rights, limits and waiting.
//! - [`http`]: the axum front end to `ops`, and the page.
//! - [`node`]: connects the parts, owns their tasks and shuts them down in order.

pub mod envelope;
pub mod http;
pub mod node;
pub mod ops;

/// The version of this build. A release build adds its commit, as in `0.6.0+a1b2c3d4e5f6`.
pub const VERSION: &str = env!("KVS_VERSION");
