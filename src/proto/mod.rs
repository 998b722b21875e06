//! HOW nodes talk: protocol machines without input and output (sans-IO).
//!
//! A machine takes `now` and an input, and its caller drains the outputs. The node, the simulator
//! and the fuzzer run the same code. Must not know sockets, clocks, entropy nor async; it may know
//! [`model`](crate::model).
//!
//! - [`digest`] (with [`element`]): the tree of sums that compares two stores.
//! - [`sketch`]: a few bytes that tell in which elements two large sets differ.
//! - [`reconcile`]: one session in which two nodes exchange the records in which they differ.
//! - [`wire`]: the bytes of the frames between peers.
//! - [`context`]: which writes a node has seen.
//! - [`membership`]: which nodes are alive.
//! - [`system`]: what all nodes know besides the data, such as revoked tokens.
//! - [`secret`]: the file with the cluster's secret, and the keys derived from it.

pub mod context;
pub mod digest;
pub mod element;
mod list;
pub mod membership;
pub mod reconcile;
pub mod secret;
pub mod sketch;
pub mod system;
pub mod wire;
