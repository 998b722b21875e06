//! The protocols between nodes, written as state machines without I/O.
//!
//! Callers supply the time and the input, then drain the output. This lets the node, the simulator
//! and the fuzzer run the same code.
//!
//! - [`merkle`] and [`element`]: the Merkle tree used to compare two stores.
//! - [`sketch`]: compact summaries for finding the difference between large sets.
//! - [`reconcile`]: sync sessions that exchange differing records.
//! - [`wire`]: the messages between peers.
//! - [`unit`](mod@unit): the records that a node stores in one commit.
//! - [`release`]: which protocol two nodes use.
//! - [`site`]: the join string, and the messages between a site and its hub.
//! - [`probe`]: how a site finds out whether a hub is there.
//! - [`context`]: the set of writes that a node has seen.
//! - [`membership`]: failure detection.
//! - [`seal`]: the encryption of gossip datagrams.
//! - [`quorum`]: the registers, votes and configurations behind the strong keys.
//! - [`system`]: cluster-wide metadata, such as revoked tokens.
//! - [`secret`]: the cluster secret and the keys derived from it.

pub mod context;
pub mod element;
pub mod list;
pub mod membership;
pub mod merkle;
pub mod probe;
pub mod quorum;
pub mod reconcile;
pub mod release;
pub mod seal;
pub mod secret;
pub mod site;
pub mod sketch;
pub mod system;
#[cfg(test)]
mod tests;
pub mod unit;
pub mod wire;
